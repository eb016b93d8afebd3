//! Copies the checkpoints of tasks from the leader to the other replicas, so that the next leader has them.
//!
//! They are not in the replicated log, which would keep every version. A replica may lag behind by the duration of a transfer. An
//! empty file replaces the checkpoint of a task that has completed.

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use futures_util::future::join_all;
use titan_collections::{SortedMap, SortedSet};
use titan_config::paths::folder_of;
use titan_proto::id::TaskId;
use titan_store::{checkpoints, make_file, make_folders};
use tokio::sync::watch;
use tokio::time::sleep;

use super::Daemon;
use crate::connection;
use crate::membership::NodeId;
use crate::transfer::Source;

const RETRY_DELAY: Duration = Duration::from_secs(5);

pub(super) struct Replicator<'a> {
    daemon: &'a Daemon,
    /// The tasks whose checkpoint each of the other replicas lacks.
    pending: SortedMap<NodeId, watch::Sender<SortedSet<TaskId>>>,
}

impl<'a> Replicator<'a> {
    pub(super) fn new(daemon: &'a Daemon) -> io::Result<Self> {
        let membership = daemon.membership()?;
        let others = membership.replicas.iter().filter(|id| **id != membership.id);
        Ok(Self { daemon, pending: others.map(|id| (*id, watch::Sender::default())).collect() })
    }

    /// Publishes the checkpoint that a task has in the manager's directory.
    pub(super) fn save(&self, work: &Path, task: TaskId) {
        self.replace(task, |new| fs::hard_link(checkpoints::path(work, task), new));
    }

    pub(super) fn remove(&self, task: TaskId) {
        if checkpoints::path(&self.daemon.directory.base(), task).exists() {
            self.replace(task, |new| make_file(new).map(drop));
        }
    }

    fn replace(&self, task: TaskId, create: impl FnOnce(&Path) -> io::Result<()>) {
        let base = self.daemon.directory.base();
        let path = checkpoints::path(&base, task);
        let new = base.join("checkpoint.new");
        let _ = fs::remove_file(&new);
        match make_folders(folder_of(&path)).and_then(|()| create(&new)).and_then(|()| fs::rename(&new, &path)) {
            Ok(()) => self.pending.values().for_each(|pending| pending.send_modify(|tasks| tasks.extend([task]))),
            Err(error) => tracing::warn!(%task, %error, "cannot store a checkpoint"),
        }
    }

    /// Copies checkpoints as they change. `scratch` is a directory for temporary links.
    pub(super) async fn run(&self, scratch: &Path) -> Infallible {
        join_all(
            self.pending.iter().map(|(id, pending)| self.copy_to(*id, pending, scratch.join(format!("replica-{id}")))),
        )
        .await;
        std::future::pending().await
    }

    async fn copy_to(&self, id: NodeId, pending: &watch::Sender<SortedSet<TaskId>>, links: PathBuf) {
        while pending.subscribe().wait_for(|tasks| !tasks.is_empty()).await.is_ok() {
            let tasks = pending.send_replace(SortedSet::new());
            let copied = self.upload(id, &tasks, &links).await;
            let _ = fs::remove_dir_all(&links);
            if let Err(error) = copied {
                tracing::debug!(%error, "cannot copy checkpoints to a replica");
                pending.send_modify(|pending| pending.extend(tasks));
                sleep(RETRY_DELAY).await;
            }
        }
    }

    async fn upload(&self, id: NodeId, tasks: &SortedSet<TaskId>, links: &Path) -> io::Result<()> {
        // The links keep these versions while newer ones arrive.
        make_folders(&links.join(checkpoints::DIRECTORY))?;
        let base = self.daemon.directory.base();
        tasks
            .iter()
            .try_for_each(|task| fs::hard_link(checkpoints::path(&base, *task), checkpoints::path(links, *task)))?;
        let sources = Source::below(links, Path::new(""))?;
        connection::upload(&mut self.daemon.platform.connect(id).await?, &sources).await
    }
}

/// Lists the checkpoints of the tasks that have not completed.
pub(super) fn list(base: &Path) -> Vec<Source> {
    let sources = Source::below(&base.join(checkpoints::DIRECTORY), Path::new("")).unwrap_or_default();
    sources.into_iter().filter(|source| source.bytes() > 0).collect()
}
