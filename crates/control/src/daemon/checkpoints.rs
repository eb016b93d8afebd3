//! Copies task checkpoints from the leader to the other replicas, so that the next leader has them.
//!
//! Checkpoints are not stored in the replicated log, because the log would retain every version. They are files in each
//! daemon's *base directory*, which holds the batch's uploaded files, and are copied in the background. As a result, a
//! replica may lag behind by the duration of one transfer. When a task completes, its checkpoint is replaced with an
//! empty file, which acts as a tombstone.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use futures_util::future::join_all;
use titan_fs::{create_private_dir_all, create_private_file, parent_dir};
use titan_proto::id::TaskId;
use titan_store::checkpoints;
use tokio::sync::watch;
use tokio::time::sleep;

use super::Daemon;
use crate::membership::NodeId;
use crate::transfer::UploadEntry;
use crate::upload::upload_in_full;

const RETRY_DELAY: Duration = Duration::from_secs(5);

pub(super) struct CheckpointReplicator<'a> {
    daemon: &'a Daemon,
    /// For each of the other replicas, the tasks whose latest checkpoint has not been copied to it yet.
    pending_by_replica: BTreeMap<NodeId, watch::Sender<BTreeSet<TaskId>>>,
}

impl<'a> CheckpointReplicator<'a> {
    pub(super) fn new(daemon: &'a Daemon) -> io::Result<Self> {
        let membership = daemon.membership()?;
        let peers = membership.replicas.iter().filter(|id| **id != membership.id);
        Ok(Self { daemon, pending_by_replica: peers.map(|id| (*id, watch::Sender::default())).collect() })
    }

    /// Stores the checkpoint of `task` from the manager's `work_dir`, and queues it for replication.
    pub(super) fn save(&self, work_dir: &Path, task: TaskId) {
        self.replace(task, |temp_path| fs::hard_link(checkpoints::checkpoint_path(work_dir, task), temp_path));
    }

    pub(super) fn replace_with_tombstone(&self, task: TaskId) {
        if checkpoints::checkpoint_path(&self.daemon.directory.base_dir(), task).exists() {
            self.replace(task, |temp_path| create_private_file(temp_path).map(drop));
        }
    }

    /// Atomically replaces the stored checkpoint of `task` with the file that `create_file` creates at the given path,
    /// and queues the checkpoint for replication.
    fn replace(&self, task: TaskId, create_file: impl FnOnce(&Path) -> io::Result<()>) {
        let base_dir = self.daemon.directory.base_dir();
        let path = checkpoints::checkpoint_path(&base_dir, task);
        let temp_path = base_dir.join("checkpoint.new");
        match create_private_dir_all(parent_dir(&path))
            .and_then(|()| titan_fs::replace_with(&path, &temp_path, create_file))
        {
            Ok(()) => {
                for pending_tasks in self.pending_by_replica.values() {
                    pending_tasks.send_modify(|tasks| tasks.extend([task]));
                }
            }
            Err(error) => tracing::warn!(%task, %error, "cannot store a checkpoint"),
        }
    }

    /// Copies checkpoints to the other replicas as they change. `scratch_dir` holds temporary hard links.
    pub(super) async fn run(&self, scratch_dir: &Path) -> ! {
        join_all(self.pending_by_replica.iter().map(|(id, pending_tasks)| {
            self.replicate_to(*id, pending_tasks, scratch_dir.join(format!("replica-{id}")))
        }))
        .await;
        std::future::pending().await
    }

    async fn replicate_to(
        &self,
        replica_id: NodeId,
        pending_tasks: &watch::Sender<BTreeSet<TaskId>>,
        link_dir: PathBuf,
    ) {
        while pending_tasks.subscribe().wait_for(|tasks| !tasks.is_empty()).await.is_ok() {
            let tasks = pending_tasks.send_replace(BTreeSet::new());
            let result = self.upload(replica_id, &tasks, &link_dir).await;
            let _ = fs::remove_dir_all(&link_dir);
            if let Err(error) = result {
                tracing::debug!(%error, "cannot copy checkpoints to a replica");
                pending_tasks.send_modify(|pending| pending.extend(tasks));
                sleep(RETRY_DELAY).await;
            }
        }
    }

    async fn upload(&self, replica_id: NodeId, tasks: &BTreeSet<TaskId>, link_dir: &Path) -> io::Result<()> {
        // Upload from hard links, which keep their content even if newer checkpoints replace the originals.
        create_private_dir_all(&link_dir.join(checkpoints::CHECKPOINTS_DIR))?;
        let base_dir = self.daemon.directory.base_dir();
        for task in tasks {
            fs::hard_link(
                checkpoints::checkpoint_path(&base_dir, *task),
                checkpoints::checkpoint_path(link_dir, *task),
            )?;
        }
        let entries = UploadEntry::list_tree(link_dir, Path::new(""))?;
        upload_in_full(&mut self.daemon.network.connect(replica_id).await?, &entries).await
    }
}

/// Lists the checkpoints of the tasks that have not completed, by skipping the tombstones.
pub(super) fn list_checkpoints(base_dir: &Path) -> Vec<UploadEntry> {
    let entries =
        UploadEntry::list_tree(&base_dir.join(checkpoints::CHECKPOINTS_DIR), Path::new("")).unwrap_or_default();
    entries.into_iter().filter(|entry| entry.size_bytes() > 0).collect()
}
