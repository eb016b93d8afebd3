//! A real single-node Kubernetes cluster with RBAC, isolated in Linux namespaces. `kubernetes.sh` sets it up.
//!
//! The node `node-1` advertises 64 CPUs, 256 GiB and two `nvidia.com/gpu`. Pods are scheduled by their requests, but
//! their limits are not enforced. Only the resource quota controller runs, so there are no Jobs, no service accounts
//! and no garbage collection.

use std::io::Write;
use std::ops::Deref;
use std::path::PathBuf;

use tempfile::NamedTempFile;

use crate::sandbox::{self, Sandbox};

/// This cluster's share of the [budget](crate::budget) for heavy tests. During startup, the control plane uses about as
/// much CPU as this many simulated hosts.
const BUDGET_UNITS: usize = 5;

/// A running cluster. Its daemons and pods are killed on drop.
///
/// The cluster dereferences to its [`Sandbox`], which runs commands inside the cluster's namespaces. In those commands,
/// kubectl acts as the administrator unless the caller sets `KUBECONFIG`.
pub struct KubernetesCluster {
    sandbox: Sandbox,
}

impl KubernetesCluster {
    /// The only image on the node. It contains BusyBox and the shared libraries that titan needs, and its default
    /// command sleeps.
    pub const IMAGE: &str = sandbox::IMAGE;

    /// Starts a cluster and waits until its node is ready. Returns `None` if the test is skipped.
    pub fn start() -> Option<Self> {
        let sandbox = Sandbox::start(include_str!("kubernetes.sh"), "kubernetes/bin/kubelet", BUDGET_UNITS)?;
        Some(Self { sandbox })
    }

    /// Runs kubectl as the administrator, asserts that it succeeds, and returns its stdout.
    #[track_caller]
    pub fn kubectl(&self, args: &[&str]) -> String {
        self.sandbox.run_client("kubectl", args)
    }

    /// Applies a YAML or JSON manifest as the administrator.
    #[track_caller]
    pub fn apply(&self, manifest: &str) {
        let mut file = NamedTempFile::new_in(self.sandbox.path("")).expect("the directory is writable");
        file.write_all(manifest.as_bytes()).expect("the directory is writable");
        self.kubectl(&["apply", "--filename", &file.path().to_string_lossy()]);
    }

    /// Returns the path of an archive of [`Self::IMAGE`] in `docker save` format.
    pub fn image_archive(&self) -> PathBuf {
        self.sandbox.path("box.tar")
    }

    /// Returns the path of the kubeconfig for the user `alice`, who has no permissions until a test binds a role to
    /// her.
    pub fn user_kubeconfig(&self) -> PathBuf {
        self.sandbox.path("alice")
    }
}

impl Deref for KubernetesCluster {
    type Target = Sandbox;

    fn deref(&self) -> &Sandbox {
        &self.sandbox
    }
}
