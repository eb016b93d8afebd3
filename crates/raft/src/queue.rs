//! The bounded queues between the network task and the storage task, which runs the consensus algorithm. Raft tolerates
//! lost messages, so a full queue drops them.

use std::collections::VecDeque;

use crate::ReplicaId;
use crate::wire::{Lane, RaftMessage};

/// Returns the queue capacity for a lane (a class of messages with its own connection). The bulk lane carries log
/// entries, and can hold the maximum number of in-flight appends, even if their records are large.
fn capacity_bytes(lane: Lane) -> usize {
    match lane {
        Lane::Control => 256 << 10,
        Lane::Bulk => 20 << 20,
    }
}

/// The messages and events that the storage task has not processed yet.
#[derive(Debug, Default)]
pub(crate) struct StorageInbox {
    pub(crate) messages: Vec<(ReplicaId, RaftMessage)>,
    queued_bytes_by_lane: [usize; 2],
    /// Whether a tick is due. Ticks are coalesced, because a burst of them after a slow sync would trigger a spurious
    /// election.
    pub(crate) has_tick: bool,
    /// Whether a connection to a peer was established or lost.
    pub(crate) has_connection_change: bool,
    /// Whether the leader has queued proposals or resigned.
    pub(crate) has_leader_request: bool,
    /// Whether the network task has been dropped.
    pub(crate) is_closed: bool,
}

impl StorageInbox {
    pub(crate) fn push(&mut self, from: ReplicaId, message: RaftMessage) {
        let lane = message.lane();
        let message_bytes = message.memory_bytes();
        if self.queued_bytes_by_lane[lane as usize] + message_bytes <= capacity_bytes(lane) {
            self.queued_bytes_by_lane[lane as usize] += message_bytes;
            self.messages.push((from, message));
        }
    }

    /// Takes all pending messages and events. Returns `None` if there are none.
    pub(crate) fn take(&mut self) -> Option<Self> {
        let has_event = self.has_tick || self.has_connection_change || self.has_leader_request || self.is_closed;
        if !has_event && self.messages.is_empty() {
            return None;
        }
        Some(std::mem::take(self))
    }
}

/// The send queue of one connection. It stays empty while the connection is down.
#[derive(Debug, Default)]
pub(crate) struct PeerOutbox {
    messages: VecDeque<RaftMessage>,
    queued_bytes: usize,
    is_connected: bool,
}

impl PeerOutbox {
    /// Queues a message. Returns false if the message was dropped because the queue is full or the connection is down.
    pub(crate) fn push(&mut self, message: RaftMessage) -> bool {
        let total_bytes = self.queued_bytes + message.memory_bytes();
        let is_accepted = self.is_connected && total_bytes <= capacity_bytes(message.lane());
        if is_accepted {
            self.queued_bytes = total_bytes;
            self.messages.push_back(message);
        }
        is_accepted
    }

    pub(crate) fn pop(&mut self) -> Option<RaftMessage> {
        self.messages.pop_front().inspect(|message| self.queued_bytes -= message.memory_bytes())
    }

    /// Drops all messages and records the state of the connection.
    pub(crate) fn reset(&mut self, is_connected: bool) {
        *self = Self { is_connected, ..Self::default() };
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.is_connected
    }

    pub(crate) fn queued_bytes(&self) -> usize {
        self.queued_bytes
    }
}
