//! Finds the former hosts of a resumed batch whose tasks must be collected or stopped.

use titan_config::cluster::Host;
use titan_manager::journal::RecoveredState;
use titan_spec::batch::Batch;
pub(crate) use titan_store::known_hosts::{read, record};

/// Returns the known hosts that no longer belong to the batch, but may have attempts or their results.
///
/// Slurm nodes and pods are left out, because reaching one would request a new allocation.
pub(crate) fn retired(mut known_hosts: Vec<Host>, batch: &Batch, recovered: &RecoveredState) -> Vec<Host> {
    let unconfirmed_hosts = recovered.unconfirmed_hosts();
    known_hosts.retain(|host| {
        unconfirmed_hosts.contains(host.name.as_str())
            && batch.cluster.find_host(&host.name).is_none()
            && host.pool().is_none()
    });
    known_hosts
}
