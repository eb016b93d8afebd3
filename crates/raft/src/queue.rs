//! The bounded queues between the network task and the storage task. Raft tolerates lost messages, so a full queue
//! drops them.

use std::collections::VecDeque;

use crate::ReplicaId;
use crate::wire::{Lane, Message};

/// Returns the capacity of a queue. That of the bulk lane holds a full replication window of large records.
fn capacity_bytes(lane: Lane) -> usize {
    match lane {
        Lane::Control => 256 << 10,
        Lane::Bulk => 20 << 20,
    }
}

/// Everything that has happened since the storage task last checked.
#[derive(Debug, Default)]
pub(crate) struct Inbox {
    pub(crate) messages: Vec<(ReplicaId, Message)>,
    lane_bytes: [usize; 2],
    /// Ticks do not accumulate: a burst after a slow sync would start a needless election.
    pub(crate) has_tick: bool,
    /// A connection to a peer was established or lost.
    pub(crate) has_link_change: bool,
    /// The leadership has proposals, or has resigned.
    pub(crate) has_request: bool,
    /// The network task has been dropped.
    pub(crate) is_closed: bool,
}

impl Inbox {
    pub(crate) fn push(&mut self, from: ReplicaId, message: Message) {
        let lane = message.lane();
        let weight_bytes = message.weight_bytes();
        if self.lane_bytes[lane as usize] + weight_bytes <= capacity_bytes(lane) {
            self.lane_bytes[lane as usize] += weight_bytes;
            self.messages.push((from, message));
        }
    }

    /// Takes the content, if there is any.
    pub(crate) fn take(&mut self) -> Option<Self> {
        let has_event = self.has_tick || self.has_link_change || self.has_request || self.is_closed;
        (has_event || !self.messages.is_empty()).then(|| std::mem::take(self))
    }
}

/// Messages that wait for one connection. It holds none while the connection is down.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    messages: VecDeque<Message>,
    bytes: usize,
    is_connected: bool,
}

impl Outbox {
    /// Returns false if the message was dropped.
    pub(crate) fn push(&mut self, message: Message) -> bool {
        let bytes = self.bytes + message.weight_bytes();
        let is_accepted = self.is_connected && bytes <= capacity_bytes(message.lane());
        if is_accepted {
            self.bytes = bytes;
            self.messages.push_back(message);
        }
        is_accepted
    }

    pub(crate) fn pop(&mut self) -> Option<Message> {
        self.messages.pop_front().inspect(|message| self.bytes -= message.weight_bytes())
    }

    /// Drops all messages and records the state of the connection.
    pub(crate) fn reset(&mut self, is_connected: bool) {
        *self = Self { is_connected, ..Self::default() };
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.is_connected
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }
}
