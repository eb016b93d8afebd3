//! A real Kubernetes cluster with RBAC and one node, in namespaces of its own. `kubernetes.sh` sets it up.
//!
//! The node `node-1` advertises 64 CPUs, 256 GiB and two `nvidia.com/gpu`. Pods are scheduled by their requests, but their limits are not
//! enforced. The only controller is that of resource quotas, so there are no Jobs, no service accounts and no garbage collection.

use std::io::Write;
use std::ops::Deref;
use std::path::PathBuf;

use tempfile::NamedTempFile;

use crate::sandbox::{self, Sandbox};

/// The control plane is about as busy as this many hosts while it starts.
const BUDGET_UNITS: usize = 5;

/// A running cluster. Its daemons and pods are killed when this is dropped.
///
/// In its commands, kubectl acts as the administrator unless the caller sets `KUBECONFIG`.
pub struct Kubernetes {
    sandbox: Sandbox,
}

impl Kubernetes {
    /// The only image on the node: BusyBox, and the libraries of a dynamically linked titan. Its default command sleeps.
    pub const IMAGE: &str = sandbox::IMAGE;

    /// Starts a cluster, and waits until its node is ready. None if the test is skipped.
    pub fn start() -> Option<Self> {
        let sandbox = Sandbox::start(include_str!("kubernetes.sh"), "kubernetes/bin/kubelet", BUDGET_UNITS)?;
        Some(Self { sandbox })
    }

    /// Runs kubectl as the administrator, asserts that it succeeds, and returns its stdout.
    #[track_caller]
    pub fn kubectl(&self, arguments: &[&str]) -> String {
        self.sandbox.output("kubectl", arguments)
    }

    /// Applies a YAML or JSON manifest as the administrator.
    #[track_caller]
    pub fn apply(&self, manifest: &str) {
        let mut file = NamedTempFile::new_in(self.sandbox.path("")).expect("the directory is writable");
        file.write_all(manifest.as_bytes()).expect("the directory is writable");
        self.kubectl(&["apply", "--filename", &file.path().to_string_lossy()]);
    }

    /// [`Self::IMAGE`] in the format of `docker save`.
    pub fn image_archive(&self) -> PathBuf {
        self.sandbox.path("box.tar")
    }

    /// The kubeconfig of the user `alice`, who has no permissions until a test binds a role to her.
    pub fn user_config(&self) -> PathBuf {
        self.sandbox.path("alice")
    }
}

impl Deref for Kubernetes {
    type Target = Sandbox;

    fn deref(&self) -> &Sandbox {
        &self.sandbox
    }
}
