//! Remembers how to reach the hosts that a batch has used, so that their tasks can be collected or stopped after the
//! batch was resumed with other hosts.

use std::io;
use std::path::Path;

use titan_config::cluster::Host;
use titan_manager::journal::RecoveredState;
use titan_spec::batch::Batch;

/// The file in a batch directory. It exists only if the batch was resumed with hosts that it did not start with.
const KNOWN_HOSTS_FILE: &str = "hosts.json";

/// Returns the hosts that earlier resumes have recorded.
pub(crate) fn read(batch_dir: &Path) -> Vec<Host> {
    // Without the file, the tasks of a former host wait for its lease.
    let bytes = std::fs::read(batch_dir.join(KNOWN_HOSTS_FILE)).unwrap_or_default();
    serde_json::from_slice(&bytes).unwrap_or_default()
}

/// Records the hosts with which a batch is resumed, and returns all known hosts with their latest settings.
pub(crate) fn record(batch_dir: &Path, original_hosts: &[Host], current_hosts: &[Host]) -> io::Result<Vec<Host>> {
    let mut hosts = current_hosts.to_vec();
    for host in read(batch_dir).into_iter().chain(original_hosts.iter().cloned()) {
        if hosts.iter().all(|known_host| known_host.name != host.name) {
            hosts.push(host);
        }
    }
    if hosts.len() > original_hosts.len() {
        titan_fs::replace_and_sync(&batch_dir.join(KNOWN_HOSTS_FILE), &serde_json::to_vec(&hosts)?)?;
    }
    Ok(hosts)
}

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
