//! Drives raft-rs: feeds it messages, ticks and proposals, then persists, sends and publishes what it produces.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use raft::eraftpb::{self, MessageType};
use raft::{INVALID_ID, RawNode, StateRole};
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{RngCore, SeedableRng};

use crate::log::Store;
use crate::queue::Inbox;
use crate::shared::Shared;
use crate::wire::{Body, Lane, Message};
use crate::{Leadership, Record, ReplicaId};

const HEARTBEAT_TICKS: usize = 3;
/// Ticks without contact after which a leader steps down, and a follower is willing to vote.
const QUORUM_TICKS: usize = 15;
/// Above [`QUORUM_TICKS`], so that the first candidate finds the other followers willing.
const MIN_ELECTION_TICKS: usize = 17;
pub(crate) const MAX_ELECTION_TICKS: usize = 25;
/// Minimum ticks before a candidate that was refused a vote tries again.
const MIN_SPLIT_VOTE_TICKS: usize = 3;

/// Size of an append message, unless it holds a single larger record.
const MAX_APPEND_BYTES: u64 = 512 << 10;
const MAX_INFLIGHT_APPENDS: usize = 8;
/// Proposed bytes per sync. It limits how long heartbeats wait for the disk.
const MAX_BATCH_BYTES: usize = 4 << 20;

/// A replica that takes part in its group. After an error it must be dropped.
pub(crate) struct Node {
    shared: Arc<Shared>,
    raw: RawNode<Store>,
    leader: Option<Leader>,
    random: SplitMix64,
    election_ticks: usize,
}

/// The state that exists only while this replica leads.
struct Leader {
    term: u64,
    /// For each peer that has answered, when the latest heartbeat that it answered was sent.
    answered: Vec<(ReplicaId, Duration)>,
    /// The commit index at the previous tick.
    announced_commit: u64,
    /// Set once an entry of this term is committed.
    leadership: Option<Leadership>,
}

impl Leader {
    /// Returns the latest uptime at which a majority is known to have followed this leader.
    fn confirmed(&self, replicas: usize, now: Duration) -> Option<Duration> {
        let mut times: Vec<_> = self.answered.iter().map(|&(_, sent)| sent.min(now)).chain([now]).collect();
        times.sort_unstable();
        times.into_iter().nth_back(replicas / 2)
    }
}

impl Node {
    pub(crate) fn new(shared: Arc<Shared>, store: Store) -> Self {
        let config = raft::Config {
            id: shared.config.id.into(),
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
        let raw = RawNode::new(&config, store, &logger).expect("the configuration is valid");
        let random = SplitMix64::seed_from_u64(shared.config.seed ^ (config.id << 48) ^ (raw.raft.term << 24));
        Self { shared, raw, leader: None, random, election_ticks: MIN_ELECTION_TICKS }
    }

    /// Handles a batch of inputs with one sync of the log. An error is the reason to withdraw.
    pub(crate) fn handle(&mut self, inbox: Inbox) -> Result<(), Arc<io::Error>> {
        self.leadership().map_or(Ok(()), Leadership::check_resignation)?;
        let is_network_idle = inbox.messages.is_empty();
        for (from, message) in inbox.messages {
            self.receive(from, message);
        }
        if inbox.has_link_change {
            self.handle_link_change();
        }
        if inbox.has_tick {
            self.tick();
        }
        // Campaigning in response to a message would loop at the speed of the network.
        if (is_network_idle || inbox.has_tick) && self.should_campaign_early() {
            let _ = self.raw.campaign();
        }
        self.track_role()?;
        if inbox.has_request {
            self.append_proposals();
        }
        while self.raw.has_ready() {
            self.handle_ready()?;
        }
        self.publish();
        if inbox.has_tick {
            self.raw.mut_store().write_commit_if_idle()?;
        }
        Ok(self.raw.store().take_read_error()?)
    }

    /// Ends the leadership, if any, and asks the most up-to-date follower to take over.
    pub(crate) fn step_down(&mut self, reason: Arc<io::Error>) {
        self.revoke(reason);
        let raft = &self.raw.raft;
        let progress = |id: ReplicaId| raft.prs().get(id.into()).map(|progress| progress.matched);
        let successor =
            self.shared.peers.iter().filter(|peer| peer.is_reachable()).max_by_key(|peer| progress(peer.id));
        if let Some(peer) = successor.filter(|_| raft.state == StateRole::Leader) {
            let message = Message { term: raft.term, body: Body::Handover };
            peer.link(message.lane()).outbox.update(|outbox| outbox.push(message));
        }
    }

    pub(crate) fn revoke(&self, reason: Arc<io::Error>) {
        if let Some(leadership) = self.leadership() {
            leadership.revoke(reason);
        }
    }

    fn leadership(&self) -> Option<&Leadership> {
        self.leader.as_ref()?.leadership.as_ref()
    }

    fn receive(&mut self, from: ReplicaId, message: Message) {
        let raft = &mut self.raw.raft;
        let last_index = raft.raft_log.last_index();
        let is_current = message.term == raft.term;
        match message.body {
            // raft-rs panics on these. They come only from a faulty peer, or if this replica has lost its files.
            Body::Heartbeat { commit, .. } if message.term >= raft.term && commit > last_index => return,
            Body::AppendResponse { index, .. } if is_current && index > last_index => return,
            Body::VoteResponse { .. } if raft.raft_log.persisted < last_index => return,
            // The vote may be split. A second full timeout would double the time without a leader.
            Body::VoteResponse { is_pre_vote: false, is_granted: false, .. }
                if is_current && raft.state == StateRole::Candidate =>
            {
                raft.election_elapsed = MIN_ELECTION_TICKS - MIN_SPLIT_VOTE_TICKS;
                self.election_ticks = draw_election_ticks(&mut self.random);
            }
            Body::HeartbeatResponse { sent_ns, .. } if is_current => {
                if let Some(leader) = self.leader.as_mut().filter(|leader| leader.term == message.term) {
                    leader.answered.retain(|&(peer, _)| peer != from);
                    leader.answered.push((from, Duration::from_nanos(sent_ns)));
                }
                // raft-rs would respond with another append, which only adds duplicates to a slow connection.
                let outbox = self.shared.peer(from).map(|peer| peer.link(Lane::Bulk).outbox.lock());
                if outbox.is_some_and(|outbox| !outbox.is_connected() || outbox.bytes() > 0)
                    && let Some(progress) = raft.mut_prs().get_mut(from.into())
                {
                    progress.recent_active = true;
                    return;
                }
            }
            _ => {}
        }
        // An error only means that the message was ignored.
        let _ = self.raw.step(message.into_raft(from, self.shared.config.id));
    }

    fn handle_link_change(&mut self) {
        for peer in self.shared.peers.iter().filter(|peer| !peer.is_reachable()) {
            self.raw.report_unreachable(peer.id.into());
        }
        // The response to a heartbeat resumes replication.
        self.raw.ping();
    }

    fn tick(&mut self) {
        // raft-rs draws its timeout from an unseeded generator, but reads it only during a tick.
        if self.raw.raft.election_elapsed == 0 {
            self.election_ticks = draw_election_ticks(&mut self.random);
        }
        self.raw.raft.set_randomized_election_timeout(self.election_ticks);
        self.raw.tick();
        let committed = self.raw.raft.raft_log.committed;
        if let Some(leader) = &mut self.leader
            && std::mem::replace(&mut leader.announced_commit, committed) < committed
            && self.raw.raft.heartbeat_elapsed() > 0
        {
            self.raw.ping();
        }
    }

    /// Returns true if there is no leader to wait for: the group is new, or has a single replica.
    fn should_campaign_early(&self) -> bool {
        let raft = &self.raw.raft;
        let config = &self.shared.config;
        let is_new = raft.raft_log.last_index() == 0 && [INVALID_ID, raft.id].contains(&raft.vote);
        // A candidate is waiting for votes to be synced, and starting over would discard them.
        let is_waiting = raft.leader_id != INVALID_ID || raft.state == StateRole::Candidate;
        config.replicas[0] == config.id && (is_new || config.replicas.len() == 1) && !is_waiting
    }

    /// Brings `self.leader` in line with the role in raft-rs.
    fn track_role(&mut self) -> Result<(), Arc<io::Error>> {
        let term = self.raw.raft.term;
        let is_leader = self.raw.raft.state == StateRole::Leader;
        if let Some(Leader { term: old_term, leadership: Some(leadership), .. }) =
            self.leader.take_if(|leader| !is_leader || leader.term != term)
        {
            let reason = if term == old_term { "lost contact with a majority" } else { "been replaced" };
            leadership.revoke(Arc::new(io::Error::other(format!("the leader has {reason}"))));
            leadership.check_resignation()?;
        }
        if is_leader && self.leader.is_none() {
            self.leader = Some(Leader { term, answered: Vec::new(), announced_commit: 0, leadership: None });
            // Acquire the lease without waiting for the first regular heartbeat.
            self.raw.ping();
        }
        Ok(())
    }

    fn append_proposals(&mut self) {
        let records = self.leadership().map(|leadership| leadership.take_records(MAX_BATCH_BYTES)).unwrap_or_default();
        if records.is_empty() {
            return;
        }
        let entry = |Record { header, body }| eraftpb::Entry { context: header, data: body, ..Default::default() };
        let proposal = eraftpb::Message {
            msg_type: MessageType::MsgPropose,
            from: self.raw.raft.id,
            entries: records.into_iter().map(entry).collect(),
            ..Default::default()
        };
        self.raw.step(proposal).expect("a leader without a size limit or a transfer accepts every proposal");
    }

    fn handle_ready(&mut self) -> io::Result<()> {
        let mut ready = self.raw.ready();
        // These are a leader's messages, which let its followers sync in parallel with it.
        let mut unreachable = self.send(ready.take_messages());
        if ready.must_sync() {
            // Earlier entries are acknowledged without waiting for this sync.
            self.publish_commit();
            let hard_state = self.raw.raft.hard_state();
            self.raw.mut_store().persist(&hard_state, ready.take_entries())?;
        }
        unreachable.extend(self.send(ready.take_persisted_messages()));
        let mut rest = self.raw.advance_append(ready);
        self.raw.advance_apply();
        unreachable.extend(self.send(rest.take_messages()));
        // The node must not be stepped between `ready` and `advance_append`.
        for peer in unreachable {
            self.raw.report_unreachable(peer);
        }
        Ok(())
    }

    /// Queues messages, and returns the peers for which an append was dropped.
    fn send(&self, messages: Vec<eraftpb::Message>) -> Vec<u64> {
        let now_ns = self.shared.environment.uptime().as_nanos() as u64;
        let mut unreachable = Vec::new();
        for message in messages {
            let Some(peer) = self.shared.peer(message.to as ReplicaId) else { continue };
            let Some(message) = Message::from_raft(message, now_ns) else { continue };
            let lane = message.lane();
            if !peer.link(lane).outbox.update(|outbox| outbox.push(message)) && lane == Lane::Bulk {
                unreachable.push(peer.id.into());
            }
        }
        unreachable
    }

    /// Makes committed entries readable, and only then acknowledges them.
    fn publish_commit(&self) {
        let log = &self.raw.raft.raft_log;
        let committed = self.shared.log.commit(log.committed.min(log.persisted));
        self.shared.publish(|state| state.committed = committed);
        if let Some(leadership) = self.leadership() {
            leadership.commit(committed);
        }
    }

    fn publish(&mut self) {
        self.publish_commit();
        let Shared { config, environment, unclaimed, .. } = &*self.shared;
        let raft = &self.raw.raft;
        let term = raft.term;
        let leader = (raft.leader_id != INVALID_ID).then_some(raft.leader_id as ReplicaId);
        let mut previous = (term, leader);
        self.shared.publish(|state| {
            previous = (state.term, state.leader);
            state.term = term;
            state.leader = leader;
        });
        match leader {
            _ if previous == (term, leader) => {}
            Some(leader) => tracing::info!(replica = config.id, term, leader, "a leader is elected"),
            None => tracing::info!(replica = config.id, term, role = ?raft.state, "waiting for an election"),
        }
        let Some(leader) = &mut self.leader else { return };
        if leader.leadership.is_none() && raft.commit_to_current_term() {
            leader.leadership = Some(Leadership::new(&self.shared, raft.raft_log.last_index()));
            unclaimed.update(|unclaimed| unclaimed.clone_from(&leader.leadership));
        }
        if let Some(leadership) = &leader.leadership
            && let Some(confirmed) = leader.confirmed(config.replicas.len(), environment.uptime())
        {
            leadership.renew(confirmed);
        }
    }
}

fn draw_election_ticks(random: &mut SplitMix64) -> usize {
    MIN_ELECTION_TICKS + (random.next_u64() % (MAX_ELECTION_TICKS - MIN_ELECTION_TICKS) as u64) as usize
}
