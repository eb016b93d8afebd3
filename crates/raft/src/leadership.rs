//! The leader's API for one term: proposing records, holding the lease and resigning.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use tokio::sync::{Notify, watch};

use crate::context::ReplicaContext;
use crate::log::OVERHEAD_BYTES;
use crate::queue::StorageInbox;
use crate::watch_cell::WatchCell;
use crate::{LogRecord, MAX_RECORD_BYTES, ReplicaEnvironment};

/// The duration of the leader lease, measured from when the leader sent a heartbeat that a majority acknowledged.
///
/// An old leader therefore loses its lease at most this long after a new leader is elected.
pub const LEASE_DURATION: Duration = Duration::from_secs(1);

const MAX_UNCOMMITTED_BYTES: usize = 256 << 20;
/// Maximum size of a proposal that is delayed for a group commit. Larger proposals are appended immediately, because
/// their proposer waits for the commit before it proposes more.
const MAX_DELAYED_PROPOSAL_BYTES: usize = 16 << 10;

/// The right to append to the log during one term. Dropping it does not resign.
#[derive(Clone)]
pub struct Leadership(Arc<LeadershipInner>);

struct LeadershipInner {
    environment: Arc<dyn ReplicaEnvironment>,
    /// The input of the storage task, which appends the proposed records to the log.
    inbox: Arc<WatchCell<StorageInbox>>,
    /// Notified to wake the storage task after the group commit delay.
    proposal_queued: Arc<Notify>,
    state: WatchCell<TermState>,
    /// The sequence number of the latest committed proposal. It changes only while `state` is locked, so that a commit
    /// cannot overwrite an error.
    committed_sequence: watch::Sender<Result<u64, Arc<io::Error>>>,
}

#[derive(Default)]
struct TermState {
    /// Records that the storage task has not appended yet.
    queued_records: VecDeque<LogRecord>,
    uncommitted_proposals: VecDeque<UncommittedProposal>,
    uncommitted_bytes: usize,
    /// The sequence number of the latest proposal.
    last_sequence: u64,
    /// Log index of the last proposed record. It is known in advance because nothing else appends during the term.
    last_index: u64,
    /// The uptime (see [`ReplicaEnvironment::uptime`]) at which the lease expires.
    lease_expiry: Duration,
    loss: Option<LeadershipLoss>,
}

struct UncommittedProposal {
    sequence: u64,
    /// Log index of the proposal's last record.
    last_index: u64,
    size_bytes: usize,
}

struct LeadershipLoss {
    reason: Arc<io::Error>,
    is_resignation: bool,
}

impl Leadership {
    /// Queues records for the log without blocking, and returns the proposal's sequence number, starting at 1.
    ///
    /// Records are appended in order and without gaps. If the leadership is lost, any prefix of the uncommitted records
    /// may survive, even part of a proposal. The leader resigns if a record exceeds [`MAX_RECORD_BYTES`] or more than
    /// 256 MiB are uncommitted.
    pub fn propose(&self, records: Vec<LogRecord>) -> u64 {
        let size_bytes =
            OVERHEAD_BYTES + records.iter().map(|record| OVERHEAD_BYTES + record.size_bytes()).sum::<usize>();
        if records.iter().any(|record| record.size_bytes() > MAX_RECORD_BYTES) {
            self.resign(io::Error::new(io::ErrorKind::InvalidInput, "a record is too long for the replicated log"));
        }
        let mut state = self.0.state.lock();
        state.last_sequence += 1;
        let sequence = state.last_sequence;
        if state.loss.is_some() {
            return sequence;
        }
        let last_index = state.last_index + records.len() as u64;
        state.last_index = last_index;
        state.queued_records.extend(records);
        state.uncommitted_proposals.push_back(UncommittedProposal { sequence, last_index, size_bytes });
        state.uncommitted_bytes += size_bytes;
        let is_overloaded = state.uncommitted_bytes > MAX_UNCOMMITTED_BYTES;
        drop(state);
        if is_overloaded {
            self.resign(io::Error::other(format!("more than {} MiB are uncommitted", MAX_UNCOMMITTED_BYTES >> 20)));
        }
        match size_bytes {
            ..=MAX_DELAYED_PROPOSAL_BYTES => self.0.proposal_queued.notify_one(),
            _ => self.wake_storage_task(),
        }
        sequence
    }

    /// Subscribes to the highest committed sequence number. The value becomes an error once the leadership is lost.
    pub fn committed(&self) -> watch::Receiver<Result<u64, Arc<io::Error>>> {
        self.0.committed_sequence.subscribe()
    }

    /// Waits until this replica holds the lease. Never returns once the leadership is lost.
    pub async fn wait_for_lease(&self) {
        let is_held = |state: &TermState| state.loss.is_none() && self.0.environment.uptime() < state.lease_expiry;
        self.0.state.wait_for(|state| is_held(state).then_some(())).await;
    }

    /// Waits until the leadership is lost, and returns the reason.
    pub async fn lost(&self) -> Arc<io::Error> {
        self.0.state.wait_for(|state| state.loss.as_ref().map(|loss| loss.reason.clone())).await
    }

    /// Gives up the leadership immediately, and makes the replica withdraw (leave the group temporarily). Does nothing
    /// if the leadership is already lost.
    pub fn resign(&self, reason: io::Error) {
        self.record_loss(LeadershipLoss { reason: Arc::new(reason), is_resignation: true });
        self.wake_storage_task();
    }

    /// Starts a leadership whose first record will follow `last_index`.
    pub(crate) fn new(context: &ReplicaContext, last_index: u64) -> Self {
        let environment = context.environment.clone();
        let inbox = context.inbox.clone();
        let proposal_queued = context.proposal_queued.clone();
        let state = WatchCell::new(TermState { last_index, ..TermState::default() });
        Self(Arc::new(LeadershipInner {
            environment,
            inbox,
            proposal_queued,
            state,
            committed_sequence: watch::Sender::new(Ok(0)),
        }))
    }

    /// Takes about `max_bytes` of queued records, and wakes the storage task again if more remain.
    pub(crate) fn take_records(&self, max_bytes: usize) -> Vec<LogRecord> {
        let mut state = self.0.state.lock();
        let mut records = Vec::new();
        let mut taken_bytes = 0;
        while let Some(record) = state.queued_records.pop_front_if(|_| taken_bytes < max_bytes) {
            taken_bytes += OVERHEAD_BYTES + record.size_bytes();
            records.push(record);
        }
        let has_more = !state.queued_records.is_empty();
        drop(state);
        if has_more {
            self.wake_storage_task();
        }
        records
    }

    /// Marks as committed the proposals whose records all lie at or before a log index, and notifies the subscribers.
    pub(crate) fn commit(&self, index: u64) {
        let mut state = self.0.state.lock();
        let mut committed_sequence = None;
        while let Some(proposal) = state.uncommitted_proposals.pop_front_if(|proposal| proposal.last_index <= index) {
            state.uncommitted_bytes -= proposal.size_bytes;
            committed_sequence = Some(proposal.sequence);
        }
        if let Some(committed_sequence) = committed_sequence {
            self.0.committed_sequence.send_modify(|committed| *committed = Ok(committed_sequence));
        }
    }

    /// Extends the lease. `confirmed_at` is an uptime at which a majority still followed this leader.
    pub(crate) fn renew_lease(&self, confirmed_at: Duration) {
        if self.0.state.lock().lease_expiry < confirmed_at + LEASE_DURATION {
            self.0.state.update(|state| state.lease_expiry = confirmed_at + LEASE_DURATION);
        }
    }

    /// Ends the leadership without making the replica withdraw.
    pub(crate) fn revoke(&self, reason: Arc<io::Error>) {
        self.record_loss(LeadershipLoss { reason, is_resignation: false });
    }

    pub(crate) fn is_lost(&self) -> bool {
        self.0.state.lock().loss.is_some()
    }

    /// Fails with the reason for the resignation if the leader has resigned.
    pub(crate) fn check_resignation(&self) -> Result<(), Arc<io::Error>> {
        match &self.0.state.lock().loss {
            Some(LeadershipLoss { reason, is_resignation: true }) => Err(reason.clone()),
            _ => Ok(()),
        }
    }

    fn record_loss(&self, loss: LeadershipLoss) {
        self.0.state.update(|state| {
            if state.loss.is_none() {
                self.0.committed_sequence.send_modify(|committed| *committed = Err(loss.reason.clone()));
                *state = TermState { last_sequence: state.last_sequence, loss: Some(loss), ..TermState::default() };
            }
        });
    }

    fn wake_storage_task(&self) {
        self.0.inbox.update(|inbox| inbox.has_leader_request = true);
    }
}

impl fmt::Debug for Leadership {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Leadership").field("is_lost", &self.is_lost()).finish_non_exhaustive()
    }
}
