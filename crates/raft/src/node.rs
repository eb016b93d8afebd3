//! Drives the raft-rs state machine: feeds it messages, ticks and proposals, then persists entries, sends messages and
//! publishes the resulting status.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use raft::eraftpb::{self, MessageType};
use raft::{INVALID_ID, RawNode, StateRole};
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

use crate::context::ReplicaContext;
use crate::log::LogStore;
use crate::queue::StorageInbox;
use crate::wire::{Lane, MessageBody, RaftMessage};
use crate::{Leadership, LogRecord, ReplicaId};

const HEARTBEAT_TICKS: usize = 3;
/// Ticks without contact with a majority after which a leader steps down. A follower that has not heard from the leader
/// for this long starts granting votes.
const QUORUM_TICKS: usize = 15;
/// Minimum election timeout. It exceeds [`QUORUM_TICKS`], so that the other followers already grant votes when the
/// first candidate requests them.
const MIN_ELECTION_TICKS: usize = 17;
pub(crate) const MAX_ELECTION_TICKS: usize = 25;
/// Minimum number of ticks before a candidate retries after a vote was rejected.
const MIN_SPLIT_VOTE_TICKS: usize = 3;

/// Maximum size of an append message, unless it holds a single larger record.
const MAX_APPEND_BYTES: u64 = 512 << 10;
const MAX_INFLIGHT_APPENDS: usize = 8;
/// Maximum number of proposed bytes per sync. This limits how long a sync can delay heartbeats.
const MAX_BATCH_BYTES: usize = 4 << 20;

/// A replica that is participating in its group. It must be dropped after an error.
pub(crate) struct RaftNode {
    context: Arc<ReplicaContext>,
    raw_node: RawNode<LogStore>,
    leader_state: Option<LeaderState>,
    rng: SplitMix64,
    election_timeout_ticks: usize,
}

/// The state that exists only while this replica is the leader.
struct LeaderState {
    term: u64,
    /// The send time of the latest heartbeat that each peer has acknowledged.
    heartbeat_acks: Vec<(ReplicaId, Duration)>,
    /// The commit index at the previous tick, which has already been announced to the followers.
    announced_commit_index: u64,
    /// Set once an entry of this term is committed.
    leadership: Option<Leadership>,
}

impl LeaderState {
    /// Returns the latest uptime at which a majority is known to have followed this leader.
    fn quorum_confirmed_at(&self, replica_count: usize, now: Duration) -> Option<Duration> {
        let mut confirmation_times: Vec<_> =
            self.heartbeat_acks.iter().map(|&(_, sent_at)| sent_at.min(now)).chain([now]).collect();
        confirmation_times.sort_unstable();
        confirmation_times.into_iter().nth_back(replica_count / 2)
    }
}

impl RaftNode {
    pub(crate) fn new(context: Arc<ReplicaContext>, store: LogStore) -> Self {
        let config = raft::Config {
            id: context.config.id.into(),
            heartbeat_tick: HEARTBEAT_TICKS,
            election_tick: QUORUM_TICKS,
            min_election_tick: MIN_ELECTION_TICKS,
            max_election_tick: MAX_ELECTION_TICKS,
            max_size_per_msg: MAX_APPEND_BYTES,
            max_inflight_msgs: MAX_INFLIGHT_APPENDS,
            check_quorum: true,
            pre_vote: true,
            // Followers learn the commit index from the next append or tick.
            skip_bcast_commit: true,
            ..raft::Config::default()
        };
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let raw_node = RawNode::new(&config, store, &logger).expect("the configuration is valid");
        let rng = SplitMix64::seed_from_u64(context.config.seed ^ (config.id << 48) ^ (raw_node.raft.term << 24));
        Self { context, raw_node, leader_state: None, rng, election_timeout_ticks: MIN_ELECTION_TICKS }
    }

    /// Processes a batch of inputs with one sync of the log. If this fails, the replica must withdraw (leave the group
    /// temporarily).
    pub(crate) fn process_inbox(&mut self, inbox: StorageInbox) -> Result<(), Arc<io::Error>> {
        self.leadership().map_or(Ok(()), Leadership::check_resignation)?;
        let has_no_messages = inbox.messages.is_empty();
        for (from, message) in inbox.messages {
            self.receive(from, message);
        }
        if inbox.has_connection_change {
            self.handle_connection_change();
        }
        if inbox.has_tick {
            self.tick();
        }
        // Do not campaign in response to a message, because that would repeat the campaign on every round trip.
        if (has_no_messages || inbox.has_tick) && self.should_campaign_early() {
            let _ = self.raw_node.campaign();
        }
        self.update_role()?;
        if inbox.has_leader_request {
            self.append_proposals();
        }
        while self.raw_node.has_ready() {
            self.handle_ready()?;
        }
        self.publish_status();
        if inbox.has_tick {
            self.raw_node.mut_store().write_commit_if_idle()?;
        }
        Ok(self.raw_node.store().take_read_error()?)
    }

    /// Ends the leadership, if any, and asks the most up-to-date follower to take over.
    pub(crate) fn step_down(&mut self, reason: Arc<io::Error>) {
        self.revoke_leadership(reason);
        let raft = &self.raw_node.raft;
        let matched_index = |id: ReplicaId| raft.prs().get(id.into()).map(|progress| progress.matched);
        let successor =
            self.context.peers.iter().filter(|peer| peer.is_reachable()).max_by_key(|peer| matched_index(peer.id));
        if raft.state == StateRole::Leader
            && let Some(peer) = successor
        {
            let message = RaftMessage { term: raft.term, body: MessageBody::Handover };
            peer.link(message.lane()).outbox.update(|outbox| outbox.push(message));
        }
    }

    pub(crate) fn revoke_leadership(&self, reason: Arc<io::Error>) {
        if let Some(leadership) = self.leadership() {
            leadership.revoke(reason);
        }
    }

    fn leadership(&self) -> Option<&Leadership> {
        self.leader_state.as_ref()?.leadership.as_ref()
    }

    fn receive(&mut self, from: ReplicaId, message: RaftMessage) {
        let raft = &mut self.raw_node.raft;
        let last_index = raft.raft_log.last_index();
        let is_current_term = message.term == raft.term;
        match message.body {
            // Drop three kinds of message on which raft-rs would panic: a heartbeat or an append response whose index
            // is beyond this replica's log, and a vote response while the log is not fully persisted. They occur only
            // if a peer is faulty or this replica has lost its files.
            MessageBody::Heartbeat { commit_index, .. } if message.term >= raft.term && commit_index > last_index => {
                return;
            }
            MessageBody::AppendResponse { index, .. } if is_current_term && index > last_index => return,
            MessageBody::VoteResponse { .. } if raft.raft_log.persisted < last_index => return,
            // A rejection may indicate a split vote. Advance the election timer to retry early, because a second full
            // timeout would double the time without a leader.
            MessageBody::VoteResponse { is_pre_vote: false, is_granted: false, .. }
                if is_current_term && raft.state == StateRole::Candidate =>
            {
                raft.election_elapsed = MIN_ELECTION_TICKS - MIN_SPLIT_VOTE_TICKS;
                self.election_timeout_ticks = random_election_ticks(&mut self.rng);
            }
            MessageBody::HeartbeatResponse { sent_ns, .. } if is_current_term => {
                if let Some(leader_state) =
                    self.leader_state.as_mut().filter(|leader_state| leader_state.term == message.term)
                {
                    leader_state.heartbeat_acks.retain(|&(peer, _)| peer != from);
                    leader_state.heartbeat_acks.push((from, Duration::from_nanos(sent_ns)));
                }
                // raft-rs would respond with another append. If the connection for appends (the bulk lane) is down or
                // backlogged, that only adds duplicates, so just mark the peer as active.
                let outbox = self.context.peer(from).map(|peer| peer.link(Lane::Bulk).outbox.lock());
                if outbox.is_some_and(|outbox| !outbox.is_connected() || outbox.queued_bytes() > 0)
                    && let Some(progress) = raft.mut_prs().get_mut(from.into())
                {
                    progress.recent_active = true;
                    return;
                }
            }
            _ => {}
        }
        // An error only means that the message was ignored.
        let _ = self.raw_node.step(message.into_raft(from, self.context.config.id));
    }

    fn handle_connection_change(&mut self) {
        for peer in self.context.peers.iter().filter(|peer| !peer.is_reachable()) {
            self.raw_node.report_unreachable(peer.id.into());
        }
        // Send heartbeats now, because replication to a peer resumes when it responds to one.
        self.raw_node.ping();
    }

    fn tick(&mut self) {
        // raft-rs picks its election timeout with an unseeded RNG. It reads the timeout only during a tick, so
        // overriding it here keeps elections deterministic.
        if self.raw_node.raft.election_elapsed == 0 {
            self.election_timeout_ticks = random_election_ticks(&mut self.rng);
        }
        self.raw_node.raft.set_randomized_election_timeout(self.election_timeout_ticks);
        self.raw_node.tick();
        // If the commit index has advanced, announce it with a heartbeat, unless this tick has just sent one.
        let committed = self.raw_node.raft.raft_log.committed;
        if let Some(leader_state) = &mut self.leader_state {
            let has_advanced = leader_state.announced_commit_index < committed;
            leader_state.announced_commit_index = committed;
            if has_advanced && self.raw_node.raft.heartbeat_elapsed() > 0 {
                self.raw_node.ping();
            }
        }
    }

    /// Returns true if this replica should campaign without waiting for the election timeout. The first replica in the
    /// configuration does so if the group is new or has only one member, because there is then no leader to wait for.
    fn should_campaign_early(&self) -> bool {
        let raft = &self.raw_node.raft;
        let config = &self.context.config;
        let is_new_group = raft.raft_log.last_index() == 0 && [INVALID_ID, raft.id].contains(&raft.vote);
        // A candidate is waiting for its peers to sync their votes, and a new campaign would discard those votes.
        let has_leader_or_is_candidate = raft.leader_id != INVALID_ID || raft.state == StateRole::Candidate;
        let is_first_replica = config.replicas[0] == config.id;
        let is_only_replica = config.replicas.len() == 1;
        is_first_replica && (is_new_group || is_only_replica) && !has_leader_or_is_candidate
    }

    /// Updates `self.leader_state` to match the current role in raft-rs. Fails if this replica has just stopped being
    /// the leader and had also resigned.
    fn update_role(&mut self) -> Result<(), Arc<io::Error>> {
        let term = self.raw_node.raft.term;
        let is_leader = self.raw_node.raft.state == StateRole::Leader;
        if let Some(LeaderState { term: old_term, leadership: Some(leadership), .. }) =
            self.leader_state.take_if(|leader_state| !is_leader || leader_state.term != term)
        {
            let reason = if term == old_term { "lost contact with a majority" } else { "been replaced" };
            leadership.revoke(Arc::new(io::Error::other(format!("the leader has {reason}"))));
            leadership.check_resignation()?;
        }
        if is_leader && self.leader_state.is_none() {
            self.leader_state =
                Some(LeaderState { term, heartbeat_acks: Vec::new(), announced_commit_index: 0, leadership: None });
            // Acquire the lease without waiting for the first regular heartbeat.
            self.raw_node.ping();
        }
        Ok(())
    }

    fn append_proposals(&mut self) {
        let records = self.leadership().map(|leadership| leadership.take_records(MAX_BATCH_BYTES)).unwrap_or_default();
        if records.is_empty() {
            return;
        }
        let to_entry =
            |LogRecord { header, body }| eraftpb::Entry { context: header, data: body, ..Default::default() };
        let proposal = eraftpb::Message {
            msg_type: MessageType::MsgPropose,
            from: self.raw_node.raft.id,
            entries: records.into_iter().map(to_entry).collect(),
            ..Default::default()
        };
        self.raw_node.step(proposal).expect("no size limit or leadership transfer is configured to reject proposals");
    }

    /// Carries out the work that raft-rs has pending (a `Ready`): sends messages and persists entries.
    fn handle_ready(&mut self) -> io::Result<()> {
        let mut ready = self.raw_node.ready();
        // Only a leader has messages at this point. Sending them before the sync lets the followers sync in parallel.
        let mut unreachable_peers = self.queue_messages(ready.take_messages());
        if ready.must_sync() {
            // Publish the entries that are already committed, so that their proposers do not wait for this sync.
            self.publish_commit();
            let hard_state = self.raw_node.raft.hard_state();
            self.raw_node.mut_store().persist(&hard_state, ready.take_entries())?;
        }
        unreachable_peers.extend(self.queue_messages(ready.take_persisted_messages()));
        let mut light_ready = self.raw_node.advance_append(ready);
        self.raw_node.advance_apply();
        unreachable_peers.extend(self.queue_messages(light_ready.take_messages()));
        // Report unreachable peers last, because raft-rs must not receive input between `ready` and `advance_append`.
        for peer in unreachable_peers {
            self.raw_node.report_unreachable(peer);
        }
        Ok(())
    }

    /// Queues messages, and returns the peers for which an append was dropped.
    fn queue_messages(&self, messages: Vec<eraftpb::Message>) -> Vec<u64> {
        let now_ns = self.context.environment.uptime().as_nanos() as u64;
        let mut unreachable_peers = Vec::new();
        for message in messages {
            let Some(peer) = self.context.peer(message.to as ReplicaId) else { continue };
            let Some(message) = RaftMessage::from_raft(message, now_ns) else { continue };
            let lane = message.lane();
            let is_queued = peer.link(lane).outbox.update(|outbox| outbox.push(message));
            if !is_queued && lane == Lane::Bulk {
                unreachable_peers.push(peer.id.into());
            }
        }
        unreachable_peers
    }

    /// Makes committed entries readable, and only then reports the commit to their proposers.
    fn publish_commit(&self) {
        let log = &self.raw_node.raft.raft_log;
        let committed = self.context.log.commit(log.committed.min(log.persisted));
        self.context.update_status(|status| status.committed_count = committed);
        if let Some(leadership) = self.leadership() {
            leadership.commit(committed);
        }
    }

    /// Publishes the commit index, term and leader. On the leader, this also creates the [`Leadership`] once an entry
    /// of the term is committed, and renews the lease.
    fn publish_status(&mut self) {
        self.publish_commit();
        let ReplicaContext { config, environment, unclaimed_leadership, .. } = &*self.context;
        let raft = &self.raw_node.raft;
        let term = raft.term;
        let leader = (raft.leader_id != INVALID_ID).then_some(raft.leader_id as ReplicaId);
        let mut previous = (term, leader);
        self.context.update_status(|status| {
            previous = (status.term, status.leader);
            status.term = term;
            status.leader = leader;
        });
        match leader {
            _ if previous == (term, leader) => {}
            Some(leader) => tracing::info!(replica = config.id, term, leader, "a leader is elected"),
            None => tracing::info!(replica = config.id, term, role = ?raft.state, "waiting for an election"),
        }
        let Some(leader_state) = &mut self.leader_state else { return };
        if leader_state.leadership.is_none() && raft.commit_to_current_term() {
            leader_state.leadership = Some(Leadership::new(&self.context, raft.raft_log.last_index()));
            unclaimed_leadership.update(|unclaimed| unclaimed.clone_from(&leader_state.leadership));
        }
        if let Some(leadership) = &leader_state.leadership
            && let Some(confirmed_at) = leader_state.quorum_confirmed_at(config.replicas.len(), environment.uptime())
        {
            leadership.renew_lease(confirmed_at);
        }
    }
}

fn random_election_ticks(rng: &mut SplitMix64) -> usize {
    MIN_ELECTION_TICKS + (rng.next_u64() % (MAX_ELECTION_TICKS - MIN_ELECTION_TICKS) as u64) as usize
}
