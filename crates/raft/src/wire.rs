//! Messages between replicas: their encoding, their validation, and their conversion to and from raft-rs types.

use std::io;

use bytes::Bytes;
use raft::eraftpb::{self, MessageType};
use serde::{Deserialize, Serialize};

use crate::ReplicaId;
use crate::log::{MAX_COUNTER, MAX_RECORD_BYTES, OVERHEAD_BYTES};

/// Maximum length of an encoded message. The longest is an append with a single record.
pub(crate) const MAX_MESSAGE_BYTES: usize = MAX_RECORD_BYTES + 1024;
/// The context by which raft-rs marks a vote request that follows a handover.
const HANDOVER: &[u8] = b"CampaignTransfer";

/// One of the two connections to a peer. They are separate so that bulk data never delays an election or the lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lane {
    Control,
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
pub(crate) struct Message {
    pub(crate) term: u64,
    pub(crate) body: Body,
}

/// Identifies a log entry. Both fields are zero before the first entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EntryId {
    index: u64,
    term: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Entry {
    term: u64,
    header: Bytes,
    body: Bytes,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Body {
    Append {
        previous: EntryId,
        commit: u64,
        entries: Vec<Entry>,
    },
    AppendResponse {
        index: u64,
        commit: u64,
        conflict: Option<EntryId>,
    },
    /// `sent_ns` is the leader's uptime. The response repeats it, which renews the lease.
    Heartbeat {
        commit: u64,
        sent_ns: u64,
    },
    HeartbeatResponse {
        commit: u64,
        sent_ns: u64,
    },
    Vote {
        is_pre_vote: bool,
        is_handover: bool,
        last: EntryId,
        commit: EntryId,
    },
    VoteResponse {
        is_pre_vote: bool,
        is_granted: bool,
        commit: EntryId,
    },
    /// Asks the receiver to start an election at once.
    Handover,
}

impl Message {
    pub(crate) fn lane(&self) -> Lane {
        match self.body {
            // A handover must not overtake the entries that its receiver needs to win.
            Body::Append { .. } | Body::Handover => Lane::Bulk,
            _ => Lane::Control,
        }
    }

    /// Estimates the memory that the message takes.
    pub(crate) fn weight_bytes(&self) -> usize {
        let entries = if let Body::Append { entries, .. } = &self.body { &entries[..] } else { &[] };
        OVERHEAD_BYTES
            + entries.iter().map(|entry| OVERHEAD_BYTES + entry.header.len() + entry.body.len()).sum::<usize>()
    }

    /// Encodes the message after its length, a little-endian u32.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut frame = Vec::with_capacity(self.weight_bytes());
        frame.extend_from_slice(&[0; 4]);
        let mut frame = postcard::to_extend(self, frame).expect("a vector accepts any message");
        let length = frame.len() as u32 - 4;
        frame[..4].copy_from_slice(&length.to_le_bytes());
        frame
    }

    /// Decodes the bytes after the length, and rejects a message that no correct replica sends.
    pub(crate) fn decode(bytes: &[u8]) -> io::Result<Self> {
        let message = postcard::from_bytes(bytes).ok().filter(Self::is_valid);
        message.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "invalid Raft message"))
    }

    fn is_valid(&self) -> bool {
        let is_possible =
            |id: &EntryId| id.index < MAX_COUNTER && id.term <= self.term && (id.index == 0) == (id.term == 0);
        let is_body_valid = match &self.body {
            Body::Append { previous, entries, .. } => {
                let terms = entries.iter().map(|entry| entry.term);
                is_possible(previous)
                    && [previous.term.max(1)].into_iter().chain(terms).chain([self.term]).is_sorted()
                    && entries.iter().all(|entry| entry.header.len() + entry.body.len() <= MAX_RECORD_BYTES)
            }
            Body::AppendResponse { conflict, .. } => conflict.as_ref().is_none_or(is_possible),
            Body::Vote { last, commit, .. } => is_possible(last) && is_possible(commit),
            Body::VoteResponse { commit, .. } => is_possible(commit),
            Body::Heartbeat { .. } | Body::HeartbeatResponse { .. } | Body::Handover => true,
        };
        is_body_valid && (1..MAX_COUNTER).contains(&self.term)
    }

    /// Converts an outgoing message. Returns `None` for the features of raft-rs that are not used.
    pub(crate) fn from_raft(message: eraftpb::Message, now_ns: u64) -> Option<Self> {
        let eraftpb::Message { msg_type, term, index, commit, reject, .. } = message;
        let entry = EntryId { index, term: message.log_term };
        let committed = EntryId { index: commit, term: message.commit_term };
        let body = match msg_type {
            MessageType::MsgAppend => {
                let convert =
                    |entry: eraftpb::Entry| Entry { term: entry.term, header: entry.context, body: entry.data };
                Body::Append { previous: entry, commit, entries: message.entries.into_iter().map(convert).collect() }
            }
            MessageType::MsgAppendResponse => {
                let conflict = reject.then_some(EntryId { index: message.reject_hint, ..entry });
                Body::AppendResponse { index, commit, conflict }
            }
            MessageType::MsgHeartbeat => Body::Heartbeat { commit, sent_ns: now_ns },
            MessageType::MsgHeartbeatResponse => {
                Body::HeartbeatResponse { commit, sent_ns: u64::from_le_bytes(message.context[..].try_into().ok()?) }
            }
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => Body::Vote {
                is_pre_vote: msg_type == MessageType::MsgRequestPreVote,
                is_handover: message.context == HANDOVER,
                last: entry,
                commit: committed,
            },
            MessageType::MsgRequestVoteResponse | MessageType::MsgRequestPreVoteResponse => Body::VoteResponse {
                is_pre_vote: msg_type == MessageType::MsgRequestPreVoteResponse,
                is_granted: !reject,
                commit: committed,
            },
            _ => return None,
        };
        Some(Self { term, body })
    }

    pub(crate) fn into_raft(self, from: ReplicaId, to: ReplicaId) -> eraftpb::Message {
        let mut message = eraftpb::Message { from: from.into(), to: to.into(), term: self.term, ..Default::default() };
        message.msg_type = match self.body {
            Body::Append { previous, commit, entries } => {
                message.index = previous.index;
                message.log_term = previous.term;
                message.commit = commit;
                let convert = |(Entry { term, header, body }, index)| eraftpb::Entry {
                    index,
                    term,
                    context: header,
                    data: body,
                    ..Default::default()
                };
                message.entries = entries.into_iter().zip(previous.index + 1..).map(convert).collect();
                MessageType::MsgAppend
            }
            Body::AppendResponse { index, commit, conflict } => {
                message.index = index;
                message.commit = commit;
                if let Some(conflict) = conflict {
                    message.reject = true;
                    message.reject_hint = conflict.index;
                    message.log_term = conflict.term;
                }
                MessageType::MsgAppendResponse
            }
            Body::Heartbeat { commit, sent_ns } => {
                // raft-rs copies the context into its response.
                message.commit = commit;
                message.context = Bytes::copy_from_slice(&sent_ns.to_le_bytes());
                MessageType::MsgHeartbeat
            }
            Body::HeartbeatResponse { commit, .. } => {
                message.commit = commit;
                MessageType::MsgHeartbeatResponse
            }
            Body::Vote { is_pre_vote, is_handover, last, commit } => {
                message.index = last.index;
                message.log_term = last.term;
                message.commit = commit.index;
                message.commit_term = commit.term;
                if is_handover {
                    message.context = Bytes::from_static(HANDOVER);
                }
                if is_pre_vote { MessageType::MsgRequestPreVote } else { MessageType::MsgRequestVote }
            }
            Body::VoteResponse { is_pre_vote, is_granted, commit } => {
                message.reject = !is_granted;
                message.commit = commit.index;
                message.commit_term = commit.term;
                if is_pre_vote { MessageType::MsgRequestPreVoteResponse } else { MessageType::MsgRequestVoteResponse }
            }
            Body::Handover => MessageType::MsgTimeoutNow,
        };
        message
    }
}
