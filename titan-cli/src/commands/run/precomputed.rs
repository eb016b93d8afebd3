//! Passes what planning has computed, such as a reference orbit, to the agents on this machine, so that they need not compute it again.

use std::fs;
use std::path::{Path, PathBuf};

use kernels::Plan;
use titan_agent::PRECOMPUTED_VARIABLE;
use titan_config::cluster::{Cluster, Host, Reach};

/// Name of the file in the batch's directory.
const FILE: &str = "precomputed";

/// The file with the data. It is removed on drop.
pub(super) struct Precomputed(PathBuf);

impl Precomputed {
    /// Writes the plan's data and tells local hosts where it is. If that fails, agents compute the data themselves.
    #[expect(clippy::needless_pass_by_value, reason = "frees the plan's copy of the data")]
    pub(super) fn share(plan: Box<dyn Plan>, directory: &Path, cluster: &mut Cluster) -> Option<Self> {
        let is_local = |host: &Host| matches!(host.reach, Reach::Local);
        let data = cluster.hosts.iter().any(is_local).then(|| plan.precomputed())??;
        let file = Self(std::path::absolute(directory.join(FILE)).ok()?);
        fs::write(&file.0, data).ok()?;
        for host in cluster.hosts.iter_mut().filter(|host| is_local(host)) {
            host.env.insert(PRECOMPUTED_VARIABLE.to_owned(), file.0.to_str()?.to_owned());
        }
        Some(file)
    }
}

impl Drop for Precomputed {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}
