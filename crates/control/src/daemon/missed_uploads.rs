//! Copies a client's upload to the other replicas, and lets a replica catch up on the uploads that it has missed.
//!
//! Any replica may become the leader, so each needs every file. Once the batch runs, a majority is enough to accept an
//! upload. Its members then also keep the files in [`MISSED_DIR`], from which a new leader fetches them. A leader has
//! the votes of a majority, so it reaches at least one of them.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use fs_err as fs;
use titan_raft::BoxedStream;
use tokio::task::JoinSet;

use super::Daemon;
use super::upload::install_upload;
use crate::membership::NodeId;
use crate::protocol::DaemonCall;
use crate::transfer::{self, UploadEntry};
use crate::upload::upload_in_full;
use crate::wire;

const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The subdirectory of a replica's base directory that holds the uploads which another replica may lack. Each has a
/// numbered directory, because a later upload may replace the files of an earlier one.
const MISSED_DIR: &str = "missed";

/// Copies an upload to the other replicas.
pub(super) async fn distribute(daemon: &Daemon, incoming_dir: &Path) -> io::Result<()> {
    let membership = daemon.membership()?;
    let mut peers: Vec<NodeId> = membership.replicas.iter().copied().filter(|id| *id != membership.id).collect();
    let peer_count = peers.len();
    let entries = UploadEntry::list_tree(incoming_dir, Path::new(""))?;
    copy_to(daemon, &mut peers, &entries).await?;
    let base_dir = daemon.directory.base_dir();
    let last_number = missed_numbers(&base_dir).pop_last();
    // After one missed upload, all later ones are kept too, so that a replica which catches up ends with the latest
    // files.
    if peers.len() < peer_count || last_number.is_some() {
        let upload_dir = missed_upload_dir(last_number.map_or(0, |number| number + 1));
        copy_to(daemon, &mut peers, &UploadEntry::list_tree(incoming_dir, &upload_dir)?).await?;
        let incoming_dir = incoming_dir.to_owned();
        daemon.run_blocking(move || install_upload(&incoming_dir, &base_dir.join(upload_dir))).await?;
    }
    Ok(())
}

/// Returns the directory of a missed upload, relative to the base directory.
fn missed_upload_dir(number: u64) -> PathBuf {
    Path::new(MISSED_DIR).join(number.to_string())
}

fn missed_numbers(base_dir: &Path) -> BTreeSet<u64> {
    let entries = fs::read_dir(base_dir.join(MISSED_DIR)).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect()
}

/// Adds fetched uploads to those that this replica has, and installs all of them in their original order.
fn install_missed_uploads(incoming_dir: &Path, base_dir: &Path) -> io::Result<()> {
    install_upload(incoming_dir, &base_dir.join(MISSED_DIR))?;
    for number in missed_numbers(base_dir) {
        install_upload(&base_dir.join(missed_upload_dir(number)), base_dir)?;
    }
    Ok(())
}

/// Uploads to `peers`, and removes those for which that fails. Fails if the remaining replicas are not enough.
async fn copy_to(daemon: &Daemon, peers: &mut Vec<NodeId>, entries: &[UploadEntry]) -> io::Result<()> {
    let membership = daemon.membership()?;
    for id in peers.clone() {
        let copy = async { upload_in_full(&mut daemon.network.connect(id).await?, entries).await };
        let Err(error) = copy.await else { continue };
        peers.retain(|peer| *peer != id);
        // Before the batch runs, there is no leader yet. The current leader does not catch up until it is elected
        // again.
        let leader = daemon.raft().ok().and_then(|raft| raft.status().borrow().leader);
        let has_majority = (peers.len() + 1) * 2 > membership.replicas.len();
        if !has_majority || leader.is_none_or(|leader| leader == id) {
            let host = membership.host_name(id);
            return Err(io::Error::other(format!("cannot copy files to the manager replica on {host}: {error}")));
        }
    }
    Ok(())
}

/// Lists the files that another replica may lack.
pub(super) fn list(daemon: &Daemon) -> Vec<UploadEntry> {
    // The directory exists only if an upload was missed.
    UploadEntry::list_tree(&daemon.directory.base_dir().join(MISSED_DIR), Path::new("")).unwrap_or_default()
}

/// Fetches the uploads that this replica may have missed, from enough peers to form a majority with them. Keeps trying,
/// because a leader that cannot reach them loses its leadership.
pub(super) async fn catch_up(daemon: &Daemon) {
    let Ok(membership) = daemon.membership() else { return };
    let mut up_to_date_with = BTreeSet::from([membership.id]);
    let is_majority = |ids: &BTreeSet<NodeId>| ids.len() * 2 > membership.replicas.len();
    while !is_majority(&up_to_date_with) {
        // Connecting to a dead peer takes long, so connect to all of them, and use those that respond first.
        let mut connections = JoinSet::new();
        for id in membership.replicas.iter().copied().filter(|id| !up_to_date_with.contains(id)) {
            let network = Arc::clone(&daemon.network);
            connections.spawn(async move { (id, network.connect(id).await) });
        }
        while let Some(Ok((id, stream))) = connections.join_next().await {
            match async { fetch(daemon, stream?).await }.await {
                Ok(()) => {
                    up_to_date_with.insert(id);
                }
                Err(error) => tracing::debug!(%error, "cannot fetch missed uploads"),
            }
            if is_majority(&up_to_date_with) {
                return;
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn fetch(daemon: &Daemon, mut stream: BoxedStream) -> io::Result<()> {
    let _guard = daemon.upload_lock.lock().await;
    let incoming_dir = daemon.directory.incoming_dir();
    let base_dir = daemon.directory.base_dir();
    let _ = fs::remove_dir_all(&incoming_dir);
    wire::send(&mut stream, &DaemonCall::MissedUploads).await?;
    transfer::receive(&mut stream, &incoming_dir).await??;
    if fs::read_dir(&incoming_dir).is_ok_and(|mut entries| entries.next().is_some()) {
        let incoming_dir = incoming_dir.clone();
        daemon.run_blocking(move || install_missed_uploads(&incoming_dir, &base_dir)).await?;
    }
    let _ = fs::remove_dir_all(&incoming_dir);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latest_version_wins_whichever_replica_has_it() {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).and_then(|()| fs::write(path, text)).unwrap();
        };
        write("base/missed/10/config", "new");
        write("incoming/9/config", "old");
        write("incoming/9/data", "missed");
        install_missed_uploads(&root.path().join("incoming"), &root.path().join("base")).unwrap();
        let read = |name| fs::read_to_string(root.path().join("base").join(name)).unwrap();
        assert_eq!([read("config"), read("data")], ["new", "missed"]);
    }
}
