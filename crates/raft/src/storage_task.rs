//! The storage task, which runs a [`RaftNode`]. After a disk error or a resignation as leader, the task withdraws the
//! replica from the group, and periodically tries to rejoin.

use std::io;
use std::sync::Arc;

use crate::context::ReplicaContext;
use crate::log::LogStore;
use crate::node::{MAX_ELECTION_TICKS, RaftNode};
use crate::queue::StorageInbox;

/// Ticks between attempts to rejoin. It exceeds the election timeout, so that another replica takes over first.
const REJOIN_BACKOFF_TICKS: usize = MAX_ELECTION_TICKS + 5;

/// A file that is filled and then truncated to test for free disk space.
const PROBE_FILE: &str = "raft.probe";
/// The free disk space that a replica needs to join the group.
const PROBE_BYTES: usize = 256 << 10;

pub(crate) struct StorageTask {
    context: Arc<ReplicaContext>,
    participation: Participation,
}

enum Participation {
    Active(Box<RaftNode>),
    /// The replica ignores all messages, and tries to rejoin after `remaining_ticks`.
    Withdrawn {
        remaining_ticks: usize,
    },
}

impl StorageTask {
    pub(crate) fn start(context: Arc<ReplicaContext>) -> io::Result<Self> {
        // On a full disk, even creating the files can fail. That is not fatal, because `try_join` loads the log again.
        if let Err(error) = context.log.load(&context.config, &*context.environment)
            && !matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
        {
            return Err(error);
        }
        let mut task = Self { context, participation: Participation::Withdrawn { remaining_ticks: 0 } };
        task.try_join();
        Ok(task)
    }

    pub(crate) async fn run(mut self) {
        // Process an empty inbox first, so that a new group starts its election without waiting for a tick.
        let mut inbox = StorageInbox::default();
        while !inbox.is_closed {
            self.process_inbox(inbox);
            inbox = self.context.inbox.wait_for(StorageInbox::take).await;
        }
    }

    fn process_inbox(&mut self, inbox: StorageInbox) {
        match &mut self.participation {
            Participation::Active(node) => {
                if let Err(reason) = node.process_inbox(inbox) {
                    node.step_down(reason.clone());
                    self.withdraw(&reason);
                }
            }
            Participation::Withdrawn { .. } if !inbox.has_tick => {}
            Participation::Withdrawn { remaining_ticks: 0 } => self.try_join(),
            Participation::Withdrawn { remaining_ticks } => *remaining_ticks -= 1,
        }
    }

    fn try_join(&mut self) {
        match self.open_store() {
            Ok(store) => {
                tracing::info!(replica = self.context.config.id, "joined the Raft group");
                self.participation = Participation::Active(Box::new(RaftNode::new(self.context.clone(), store)));
                self.publish_status(None);
            }
            Err(error) => self.withdraw(&error),
        }
    }

    /// Opens the log for writing. Fails unless the disk has [`PROBE_BYTES`] of free space.
    fn open_store(&self) -> io::Result<LogStore> {
        let ReplicaContext { config, environment, log, .. } = &*self.context;
        log.load(config, &**environment)?;
        // Open the store first: it truncates unsynced writes, which may free the space that the probe needs.
        let store = LogStore::open(log.clone(), config)?;
        let probe = environment.open(PROBE_FILE)?;
        let write_result = probe.append(&vec![0; PROBE_BYTES]);
        write_result.and(probe.truncate(0))?;
        Ok(store)
    }

    fn withdraw(&mut self, reason: &io::Error) {
        self.participation = Participation::Withdrawn { remaining_ticks: REJOIN_BACKOFF_TICKS };
        let reason = reason.to_string();
        if self.context.status.borrow().withdrawal_reason.as_ref() != Some(&reason) {
            tracing::info!(replica = self.context.config.id, reason, "withdrew from the Raft group");
        }
        self.publish_status(Some(reason));
    }

    fn publish_status(&self, withdrawal_reason: Option<String>) {
        let (term, committed) = self.context.log.term_and_committed_count();
        self.context.update_status(|status| {
            status.term = term;
            status.leader = None;
            status.committed_count = committed;
            status.withdrawal_reason = withdrawal_reason;
        });
    }
}

impl Drop for StorageTask {
    fn drop(&mut self) {
        if let Participation::Active(node) = &mut self.participation {
            node.revoke_leadership(Arc::new(io::Error::other("the replica has stopped")));
        }
        self.context.update_status(|status| status.leader = None);
    }
}
