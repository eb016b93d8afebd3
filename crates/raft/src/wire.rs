//! Messages between replicas: their encoding, their validation, and their conversion to and from raft-rs types.

use std::io;

use bytes::Bytes;
use raft::eraftpb::{self, MessageType};
use serde::{Deserialize, Serialize};

use crate::ReplicaId;
use crate::log::{MAX_RECORD_BYTES, MAX_TERM_OR_INDEX, OVERHEAD_BYTES};

/// Maximum length of an encoded message. The longest is an append with a single record.
pub(crate) const MAX_MESSAGE_BYTES: usize = MAX_RECORD_BYTES + 1024;
/// The `context` value with which raft-rs marks a vote request that follows a handover (leadership transfer).
const HANDOVER_CONTEXT: &[u8] = b"CampaignTransfer";

/// One of the two connections to a peer. Control messages have their own connection, so that log entries never delay an
/// election or a lease renewal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lane {
    /// Carries votes, heartbeats and all responses.
    Control,
    /// Carries log entries and handovers.
    Bulk,
}

impl Lane {
    pub(crate) const ALL: [Self; 2] = [Self::Control, Self::Bulk];

    /// Returns the first bytes of a connection: the protocol version and the lane.
    pub(crate) fn greeting(self) -> [u8; 2] {
        [1, self as u8]
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RaftMessage {
    pub(crate) term: u64,
    pub(crate) body: MessageBody,
}

/// Identifies a log entry. Both fields are zero for the position before the first entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EntryId {
    index: u64,
    term: u64,
}

/// A log entry in an append message. Its index follows from its position in the message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WireEntry {
    term: u64,
    header: Bytes,
    body: Bytes,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum MessageBody {
    Append {
        /// The entry that precedes `entries` in the leader's log.
        previous_entry: EntryId,
        commit_index: u64,
        entries: Vec<WireEntry>,
    },
    AppendResponse {
        /// The index of the last entry that matches the leader's log, or the previous index of a rejected append.
        index: u64,
        commit_index: u64,
        /// Set if the append was rejected: the latest entry at which the two logs may still agree.
        conflict: Option<EntryId>,
    },
    /// `sent_ns` is the leader's uptime when it sent the heartbeat. The response echoes it, which lets the leader renew
    /// its lease.
    Heartbeat {
        commit_index: u64,
        sent_ns: u64,
    },
    HeartbeatResponse {
        commit_index: u64,
        sent_ns: u64,
    },
    VoteRequest {
        is_pre_vote: bool,
        /// Whether the election was triggered by a [`Self::Handover`].
        is_handover: bool,
        last_entry: EntryId,
        last_committed: EntryId,
    },
    VoteResponse {
        is_pre_vote: bool,
        is_granted: bool,
        last_committed: EntryId,
    },
    /// Transfers leadership by asking the receiver to start an election immediately.
    Handover,
}

impl RaftMessage {
    pub(crate) fn lane(&self) -> Lane {
        match self.body {
            // A handover shares the lane of the appends, so that it cannot overtake the entries that its receiver needs
            // to win the election.
            MessageBody::Append { .. } | MessageBody::Handover => Lane::Bulk,
            _ => Lane::Control,
        }
    }

    /// Estimates the memory usage of the message.
    pub(crate) fn memory_bytes(&self) -> usize {
        let entries = if let MessageBody::Append { entries, .. } = &self.body { &entries[..] } else { &[] };
        OVERHEAD_BYTES
            + entries.iter().map(|entry| OVERHEAD_BYTES + entry.header.len() + entry.body.len()).sum::<usize>()
    }

    /// Encodes the message, prefixed with its length as a little-endian `u32`.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut frame = Vec::with_capacity(self.memory_bytes());
        frame.extend_from_slice(&[0; 4]);
        postcard::to_extend(self, &mut frame).expect("a vector accepts any message");
        let length = frame.len() as u32 - 4;
        frame[..4].copy_from_slice(&length.to_le_bytes());
        frame
    }

    /// Decodes a message without its length prefix. Rejects messages that a correct replica would never send.
    pub(crate) fn decode(bytes: &[u8]) -> io::Result<Self> {
        let message = postcard::from_bytes(bytes).ok().filter(Self::is_valid);
        message.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "invalid Raft message"))
    }

    fn is_valid(&self) -> bool {
        let is_valid_id =
            |id: &EntryId| id.index < MAX_TERM_OR_INDEX && id.term <= self.term && (id.index == 0) == (id.term == 0);
        let is_body_valid = match &self.body {
            MessageBody::Append { previous_entry, entries, .. } => {
                // Terms start at 1, never decrease along the log, and never exceed the sender's term.
                let terms = entries.iter().map(|entry| entry.term);
                let are_terms_ordered =
                    [previous_entry.term.max(1)].into_iter().chain(terms).chain([self.term]).is_sorted();
                let do_entries_fit =
                    entries.iter().all(|entry| entry.header.len() + entry.body.len() <= MAX_RECORD_BYTES);
                is_valid_id(previous_entry) && are_terms_ordered && do_entries_fit
            }
            MessageBody::AppendResponse { conflict, .. } => conflict.as_ref().is_none_or(is_valid_id),
            MessageBody::VoteRequest { last_entry, last_committed, .. } => {
                is_valid_id(last_entry) && is_valid_id(last_committed)
            }
            MessageBody::VoteResponse { last_committed, .. } => is_valid_id(last_committed),
            MessageBody::Heartbeat { .. } | MessageBody::HeartbeatResponse { .. } | MessageBody::Handover => true,
        };
        is_body_valid && (1..MAX_TERM_OR_INDEX).contains(&self.term)
    }

    /// Converts an outgoing raft-rs message. Returns `None` for message types that this crate does not use.
    pub(crate) fn from_raft(message: eraftpb::Message, now_ns: u64) -> Option<Self> {
        let eraftpb::Message { msg_type, term, index, commit: commit_index, reject, .. } = message;
        let entry_id = EntryId { index, term: message.log_term };
        let commit_id = EntryId { index: commit_index, term: message.commit_term };
        let body = match msg_type {
            MessageType::MsgAppend => {
                let convert =
                    |entry: eraftpb::Entry| WireEntry { term: entry.term, header: entry.context, body: entry.data };
                MessageBody::Append {
                    previous_entry: entry_id,
                    commit_index,
                    entries: message.entries.into_iter().map(convert).collect(),
                }
            }
            MessageType::MsgAppendResponse => {
                let conflict = reject.then_some(EntryId { index: message.reject_hint, ..entry_id });
                MessageBody::AppendResponse { index, commit_index, conflict }
            }
            MessageType::MsgHeartbeat => MessageBody::Heartbeat { commit_index, sent_ns: now_ns },
            MessageType::MsgHeartbeatResponse => MessageBody::HeartbeatResponse {
                commit_index,
                sent_ns: u64::from_le_bytes(message.context[..].try_into().ok()?),
            },
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => MessageBody::VoteRequest {
                is_pre_vote: msg_type == MessageType::MsgRequestPreVote,
                is_handover: message.context == HANDOVER_CONTEXT,
                last_entry: entry_id,
                last_committed: commit_id,
            },
            MessageType::MsgRequestVoteResponse | MessageType::MsgRequestPreVoteResponse => MessageBody::VoteResponse {
                is_pre_vote: msg_type == MessageType::MsgRequestPreVoteResponse,
                is_granted: !reject,
                last_committed: commit_id,
            },
            _ => return None,
        };
        Some(Self { term, body })
    }

    pub(crate) fn into_raft(self, from: ReplicaId, to: ReplicaId) -> eraftpb::Message {
        let mut message = eraftpb::Message { from: from.into(), to: to.into(), term: self.term, ..Default::default() };
        message.msg_type = match self.body {
            MessageBody::Append { previous_entry, commit_index, entries } => {
                message.index = previous_entry.index;
                message.log_term = previous_entry.term;
                message.commit = commit_index;
                let convert = |(WireEntry { term, header, body }, index)| eraftpb::Entry {
                    index,
                    term,
                    context: header,
                    data: body,
                    ..Default::default()
                };
                message.entries = entries.into_iter().zip(previous_entry.index + 1..).map(convert).collect();
                MessageType::MsgAppend
            }
            MessageBody::AppendResponse { index, commit_index, conflict } => {
                message.index = index;
                message.commit = commit_index;
                if let Some(conflict) = conflict {
                    message.reject = true;
                    message.reject_hint = conflict.index;
                    message.log_term = conflict.term;
                }
                MessageType::MsgAppendResponse
            }
            MessageBody::Heartbeat { commit_index, sent_ns } => {
                // raft-rs copies `message.context` into its response, which is how `sent_ns` is echoed.
                message.commit = commit_index;
                message.context = Bytes::copy_from_slice(&sent_ns.to_le_bytes());
                MessageType::MsgHeartbeat
            }
            MessageBody::HeartbeatResponse { commit_index, .. } => {
                message.commit = commit_index;
                MessageType::MsgHeartbeatResponse
            }
            MessageBody::VoteRequest { is_pre_vote, is_handover, last_entry, last_committed } => {
                message.index = last_entry.index;
                message.log_term = last_entry.term;
                message.commit = last_committed.index;
                message.commit_term = last_committed.term;
                if is_handover {
                    message.context = Bytes::from_static(HANDOVER_CONTEXT);
                }
                if is_pre_vote { MessageType::MsgRequestPreVote } else { MessageType::MsgRequestVote }
            }
            MessageBody::VoteResponse { is_pre_vote, is_granted, last_committed } => {
                message.reject = !is_granted;
                message.commit = last_committed.index;
                message.commit_term = last_committed.term;
                if is_pre_vote { MessageType::MsgRequestPreVoteResponse } else { MessageType::MsgRequestVoteResponse }
            }
            MessageBody::Handover => MessageType::MsgTimeoutNow,
        };
        message
    }
}
