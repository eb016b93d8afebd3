//! One term as leader: its proposals, its lease and its end.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use tokio::sync::{Notify, watch};

use crate::log::OVERHEAD_BYTES;
use crate::queue::Inbox;
use crate::shared::Shared;
use crate::signal::Signal;
use crate::{Environment, MAX_RECORD_BYTES, Record};

/// How long the lease lasts after the leader sent a heartbeat that a majority has answered. So an old leader loses
/// its lease at most this long after a new one is elected.
pub const LEASE: Duration = Duration::from_secs(1);

const MAX_UNCOMMITTED_BYTES: usize = 256 << 20;
/// A larger proposal does not wait for a group commit, because its sender waits for it before sending more.
const MAX_DELAYED_BYTES: usize = 16 << 10;

/// The right to append to the log during one term. Dropping it does not resign.
#[derive(Clone)]
pub struct Leadership(Arc<Inner>);

struct Inner {
    environment: Arc<dyn Environment>,
    inbox: Arc<Signal<Inbox>>,
    proposed: Arc<Notify>,
    term: Signal<Term>,
    /// Only changed while `term` is locked, so that an error is final.
    committed: watch::Sender<Result<u64, Arc<io::Error>>>,
}

#[derive(Default)]
struct Term {
    /// Records that the storage task has not appended yet.
    queued: VecDeque<Record>,
    uncommitted: VecDeque<Proposal>,
    uncommitted_bytes: usize,
    last_sequence: u64,
    /// Log index of the last proposed record. It is known in advance because nothing else appends during the term.
    last_index: u64,
    lease_end: Duration,
    end: Option<End>,
}

struct Proposal {
    sequence: u64,
    last_index: u64,
    bytes: usize,
}

struct End {
    reason: Arc<io::Error>,
    is_resignation: bool,
}

impl Leadership {
    /// Queues records for the log without blocking, and returns the proposal's sequence number, starting at 1.
    ///
    /// Records are appended in order and without gaps. If the leadership is lost, any prefix of the uncommitted records
    /// may survive, even part of a proposal. The leader resigns if a record exceeds [`MAX_RECORD_BYTES`] or more than
    /// 256 MiB are uncommitted.
    pub fn propose(&self, records: Vec<Record>) -> u64 {
        let bytes = OVERHEAD_BYTES + records.iter().map(|record| OVERHEAD_BYTES + record.bytes()).sum::<usize>();
        if records.iter().any(|record| record.bytes() > MAX_RECORD_BYTES) {
            self.resign(io::Error::new(io::ErrorKind::InvalidInput, "a record is too long for the replicated log"));
        }
        let mut term = self.0.term.lock();
        term.last_sequence += 1;
        let sequence = term.last_sequence;
        if term.end.is_some() {
            return sequence;
        }
        let last_index = term.last_index + records.len() as u64;
        term.last_index = last_index;
        term.queued.extend(records);
        term.uncommitted.push_back(Proposal { sequence, last_index, bytes });
        term.uncommitted_bytes += bytes;
        let is_overloaded = term.uncommitted_bytes > MAX_UNCOMMITTED_BYTES;
        drop(term);
        if is_overloaded {
            self.resign(io::Error::other(format!("more than {} MiB are uncommitted", MAX_UNCOMMITTED_BYTES >> 20)));
        }
        match bytes {
            ..=MAX_DELAYED_BYTES => self.0.proposed.notify_one(),
            _ => self.wake_storage_task(),
        }
        sequence
    }

    /// Returns a channel with the highest committed sequence number, or with the reason once the leadership is lost.
    pub fn committed(&self) -> watch::Receiver<Result<u64, Arc<io::Error>>> {
        self.0.committed.subscribe()
    }

    /// Waits until this replica holds the lease. Never returns once the leadership is lost.
    pub async fn lease(&self) {
        let is_held = |term: &Term| term.end.is_none() && self.0.environment.uptime() < term.lease_end;
        self.0.term.wait_for(|term| is_held(term).then_some(())).await;
    }

    /// Waits until the leadership is lost, and returns the reason.
    pub async fn lost(&self) -> Arc<io::Error> {
        self.0.term.wait_for(|term| term.end.as_ref().map(|end| end.reason.clone())).await
    }

    /// Ends the leadership before returning, and makes the replica withdraw. Does nothing if it is already lost.
    pub fn resign(&self, reason: io::Error) {
        self.end(End { reason: Arc::new(reason), is_resignation: true });
        self.wake_storage_task();
    }

    /// Starts a leadership whose first record will follow `last_index`.
    pub(crate) fn new(shared: &Shared, last_index: u64) -> Self {
        let environment = shared.environment.clone();
        let inbox = shared.inbox.clone();
        let proposed = shared.proposed.clone();
        let term = Signal::new(Term { last_index, ..Term::default() });
        Self(Arc::new(Inner { environment, inbox, proposed, term, committed: watch::Sender::new(Ok(0)) }))
    }

    /// Takes about `max_bytes` of queued records. If some remain, the storage task runs again.
    pub(crate) fn take_records(&self, max_bytes: usize) -> Vec<Record> {
        let mut term = self.0.term.lock();
        let mut records = Vec::new();
        let mut bytes = 0;
        while let Some(record) = term.queued.pop_front_if(|_| bytes < max_bytes) {
            bytes += OVERHEAD_BYTES + record.bytes();
            records.push(record);
        }
        let has_more = !term.queued.is_empty();
        drop(term);
        if has_more {
            self.wake_storage_task();
        }
        records
    }

    /// Acknowledges the proposals up to a log index.
    pub(crate) fn commit(&self, index: u64) {
        let mut term = self.0.term.lock();
        let mut sequence = None;
        while let Some(proposal) = term.uncommitted.pop_front_if(|proposal| proposal.last_index <= index) {
            term.uncommitted_bytes -= proposal.bytes;
            sequence = Some(proposal.sequence);
        }
        if let Some(sequence) = sequence {
            self.0.committed.send_modify(|committed| *committed = Ok(sequence));
        }
    }

    /// Extends the lease, given an uptime at which a majority still followed this leader.
    pub(crate) fn renew(&self, confirmed: Duration) {
        if self.0.term.lock().lease_end < confirmed + LEASE {
            self.0.term.update(|term| term.lease_end = confirmed + LEASE);
        }
    }

    /// Ends the leadership without a withdrawal.
    pub(crate) fn revoke(&self, reason: Arc<io::Error>) {
        self.end(End { reason, is_resignation: false });
    }

    pub(crate) fn is_lost(&self) -> bool {
        self.0.term.lock().end.is_some()
    }

    /// Fails with the reason if the leader has resigned.
    pub(crate) fn check_resignation(&self) -> Result<(), Arc<io::Error>> {
        match &self.0.term.lock().end {
            Some(End { reason, is_resignation: true }) => Err(reason.clone()),
            _ => Ok(()),
        }
    }

    fn end(&self, end: End) {
        self.0.term.update(|term| {
            if term.end.is_none() {
                self.0.committed.send_modify(|committed| *committed = Err(end.reason.clone()));
                *term = Term { last_sequence: term.last_sequence, end: Some(end), ..Term::default() };
            }
        });
    }

    fn wake_storage_task(&self) {
        self.0.inbox.update(|inbox| inbox.has_request = true);
    }
}

impl fmt::Debug for Leadership {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Leadership").field("is_lost", &self.is_lost()).finish_non_exhaustive()
    }
}
