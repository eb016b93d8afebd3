//! Remembers how to reach the hosts that a batch has used, so that their tasks can be collected or stopped after the
//! batch was resumed with other hosts.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use titan_config::cluster::Host;
use titan_spec::batch::Batch;

/// The file in a batch directory. It exists only if the batch was resumed with hosts that it did not start with.
const KNOWN_HOSTS_FILE: &str = "hosts.json";

/// Returns the hosts that earlier resumes have recorded.
pub fn read(batch_dir: &Path) -> Vec<Host> {
    // Without the file, the tasks of a former host wait for its lease.
    let bytes = std::fs::read(batch_dir.join(KNOWN_HOSTS_FILE)).unwrap_or_default();
    serde_json::from_slice(&bytes).unwrap_or_default()
}

/// Records the hosts with which a batch is resumed, and returns all known hosts with their latest settings.
pub fn record(batch_dir: &Path, original_hosts: &[Host], current_hosts: &[Host]) -> io::Result<Vec<Host>> {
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

/// Returns the names of the Kubernetes pods that any run of the batch could use. Their files cannot be fetched.
pub fn pod_names(batch_dir: &Path, batch: &Batch) -> BTreeSet<String> {
    let recorded_hosts = read(batch_dir);
    let pods = recorded_hosts.iter().chain(&batch.cluster.hosts).filter(|host| host.pod().is_some());
    pods.map(|host| host.name.clone()).collect()
}
