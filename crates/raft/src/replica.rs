//! The storage task: runs a [`Node`] while the disk works, withdraws when it does not, and rejoins.

use std::io;
use std::sync::Arc;

use crate::log::Store;
use crate::node::{MAX_ELECTION_TICKS, Node};
use crate::queue::Inbox;
use crate::shared::Shared;

/// Ticks between attempts to rejoin. It exceeds the election timeout, so that another replica takes over first.
const BACKOFF_TICKS: usize = MAX_ELECTION_TICKS + 5;

const PROBE_FILE: &str = "raft.probe";
/// Free space that a replica needs to join.
const PROBE_BYTES: usize = 256 << 10;

pub(crate) struct Replica {
    shared: Arc<Shared>,
    status: Status,
}

enum Status {
    Active(Box<Node>),
    Withdrawn { ticks_left: usize },
}

impl Replica {
    pub(crate) fn start(shared: Arc<Shared>) -> io::Result<Self> {
        // On a full disk even creating the files can fail. Joining tries again.
        if let Err(error) = shared.log.load(&shared.config, &*shared.environment)
            && !matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
        {
            return Err(error);
        }
        let mut replica = Self { shared, status: Status::Withdrawn { ticks_left: 0 } };
        replica.join();
        Ok(replica)
    }

    pub(crate) async fn run(mut self) {
        // The first round has no input: it lets a new group start its election.
        let mut inbox = Inbox::default();
        while !inbox.is_closed {
            self.handle(inbox);
            inbox = self.shared.inbox.wait_for(Inbox::take).await;
        }
    }

    fn handle(&mut self, inbox: Inbox) {
        match &mut self.status {
            Status::Active(node) => {
                if let Err(reason) = node.handle(inbox) {
                    node.step_down(reason.clone());
                    self.withdraw(&reason);
                }
            }
            Status::Withdrawn { .. } if !inbox.has_tick => {}
            Status::Withdrawn { ticks_left: 0 } => self.join(),
            Status::Withdrawn { ticks_left } => *ticks_left -= 1,
        }
    }

    fn join(&mut self) {
        match self.open_store() {
            Ok(store) => {
                tracing::info!(replica = self.shared.config.id, "joined the Raft group");
                self.status = Status::Active(Box::new(Node::new(self.shared.clone(), store)));
                self.publish(None);
            }
            Err(error) => self.withdraw(&error),
        }
    }

    fn open_store(&self) -> io::Result<Store> {
        let Shared { config, environment, log, .. } = &*self.shared;
        log.load(config, &**environment)?;
        // Opening cuts off unsynced writes, which may free the space that the probe needs.
        let store = Store::open(log.clone(), config)?;
        let probe = environment.open(PROBE_FILE)?;
        let written = probe.append(&vec![0; PROBE_BYTES]);
        written.and(probe.truncate(0))?;
        Ok(store)
    }

    fn withdraw(&mut self, reason: &io::Error) {
        self.status = Status::Withdrawn { ticks_left: BACKOFF_TICKS };
        let reason = reason.to_string();
        if self.shared.state.borrow().error.as_ref() != Some(&reason) {
            tracing::info!(replica = self.shared.config.id, reason, "withdrew from the Raft group");
        }
        self.publish(Some(reason));
    }

    fn publish(&self, error: Option<String>) {
        let (term, committed) = self.shared.log.term_and_committed();
        self.shared.publish(|state| {
            state.term = term;
            state.leader = None;
            state.committed = committed;
            state.error = error;
        });
    }
}

impl Drop for Replica {
    fn drop(&mut self) {
        if let Status::Active(node) = &mut self.status {
            node.revoke(Arc::new(io::Error::other("the replica has stopped")));
        }
        self.shared.publish(|state| state.leader = None);
    }
}
