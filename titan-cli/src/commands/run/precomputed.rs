//! Shares data that a kernel computed during planning, such as a Mandelbrot reference orbit, with local agents so that
//! they do not recompute it.

use std::fs;
use std::path::{Path, PathBuf};

use kernels::KernelPlan;
use titan_agent::PRECOMPUTED_VARIABLE;
use titan_config::cluster::{Cluster, ConnectionMethod, Host};

/// Name of the file in the batch's directory.
const FILE_NAME: &str = "precomputed";

/// A file that holds the precomputed data. It is removed on drop.
pub(super) struct PrecomputedFile(PathBuf);

impl PrecomputedFile {
    /// Writes the plan's precomputed data to a file, and passes the path to local hosts in an environment variable.
    ///
    /// Returns `None` if there is nothing to share or the write fails. Agents then compute the data themselves.
    #[expect(clippy::needless_pass_by_value, reason = "frees the plan's copy of the data")]
    pub(super) fn share(plan: Box<dyn KernelPlan>, batch_dir: &Path, cluster: &mut Cluster) -> Option<Self> {
        let is_local = |host: &Host| matches!(host.reach, ConnectionMethod::Local);
        if !cluster.hosts.iter().any(is_local) {
            return None;
        }
        let data = plan.precomputed_data()?;
        let file = Self(std::path::absolute(batch_dir.join(FILE_NAME)).ok()?);
        fs::write(&file.0, data).ok()?;
        for host in cluster.hosts.iter_mut().filter(|host| is_local(host)) {
            host.env.insert(PRECOMPUTED_VARIABLE.to_owned(), file.0.to_str()?.to_owned());
        }
        Some(file)
    }
}

impl Drop for PrecomputedFile {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}
