//! Fuzz targets that feed arbitrary events to the manager and arbitrary frames to a worker session.

use titan_fuzz::{arbitrary, check, draw, with_memory_limit};
use titan_proto::codec;
use titan_proto::frame::{Frame, FrameKind};
use titan_proto::session::Session;

use super::services::{Port, ReplicaCount};
use super::*;
use crate::control::{ControlCommand, RequestId};
use crate::event::ServiceSpec;
use crate::worker_session::{ResultStore, ResultStoreError, WorkerSession};

/// Memory limit for one test case, which has only a few tasks.
const MEMORY_LIMIT_BYTES: usize = 4 << 20;
/// Number of hosts in a test case.
const HOST_COUNT: u32 = 3;
/// Exclusive upper bound for generated attempt numbers. It exceeds the numbers that the manager assigns in these tests.
const ATTEMPT_NUMBER_LIMIT: usize = 40;

fn arbitrary_attempt() -> AttemptId {
    AttemptId { epoch: Epoch(draw::below(3) as u32), number: draw::below(ATTEMPT_NUMBER_LIMIT) as u32 }
}

fn arbitrary_message() -> ToManager {
    let attempt = arbitrary_attempt();
    match draw::below(7) {
        0 => ToManager::Started { attempt },
        1 => ToManager::Recalled { attempt },
        2 => ToManager::AlreadyStarted { attempt },
        3 => arbitrary::value(),
        4 => ToManager::ReplicaReady { attempt, endpoint: arbitrary::value() },
        _ => ToManager::Finished { attempt, outcome: arbitrary::value(), process: arbitrary::value() },
    }
}

fn arbitrary_drain_event() -> ManagerEvent {
    ManagerEvent::Drain { hosts: (1..=HOST_COUNT).filter(|_| draw::one_in(3)).map(HostId).collect() }
}

fn arbitrary_control_event() -> ManagerEvent {
    let task = TaskId { job: JobId(draw::below(2) as u32), index: draw::below(10) as u32 };
    let hosts = vec![HostId(1 + draw::below(HOST_COUNT as usize) as u32)];
    let control = match draw::below(12) {
        0 => ControlCommand::Cancel(vec![task]),
        1 => ControlCommand::Pause,
        2 => ControlCommand::Unpause,
        3 => ControlCommand::Drain(hosts),
        4 => ControlCommand::Undrain(hosts),
        5 => ControlCommand::DeclareDead(hosts),
        6 => ControlCommand::SetSlots(hosts, 1 + draw::below(4) as u32),
        7..9 => ControlCommand::Retry((0..10).map(|index| TaskId { index, ..task }).collect()),
        _ => return ManagerEvent::Reopened { task },
    };
    ManagerEvent::Control { request: RequestId(draw::number()), control }
}

/// Returns an arbitrary event. If a new worker joins, `worker_count` is incremented.
fn arbitrary_event(worker_count: &mut u32) -> ManagerEvent {
    let worker = WorkerId(draw::below(*worker_count as usize + 1) as u32);
    match draw::below(20) {
        0 if *worker_count < HOST_COUNT => {
            *worker_count += 1;
            let held_attempts = (0..draw::below(4)).map(|_| {
                let task = TaskId { job: JobId(draw::below(3) as u32), index: draw::below(12) as u32 };
                HeldAttempt {
                    attempt: arbitrary_attempt(),
                    task,
                    state: arbitrary::value(),
                    first_offset: draw::number(),
                }
            });
            let held_attempts = held_attempts.collect();
            let host = HostId(*worker_count);
            let worker = WorkerId(*worker_count);
            // A real agent never holds more attempts than its capacity allows. `held_attempts` has at most three
            // entries, which fit into two slots and the worker's queue.
            let capacity = capacity(SlotCount(2 + draw::below(4) as u32));
            ManagerEvent::WorkerJoined { host, worker, capacity, is_host_clean: draw::one_in(2), held_attempts }
        }
        1 => ManagerEvent::SessionLost { worker, is_dead: draw::one_in(2) },
        2 => ManagerEvent::Heartbeat { worker },
        3 if draw::one_in(10) => ManagerEvent::Cancel,
        4 if draw::one_in(4) => ManagerEvent::CancelTask {
            task: TaskId { job: JobId(draw::below(2) as u32), index: draw::below(10) as u32 },
        },
        3..6 => ManagerEvent::Tick,
        6 => arbitrary_drain_event(),
        7 => arbitrary_control_event(),
        8..11 => {
            let cached_bytes = (1..=HOST_COUNT).map(|host| (HostId(host), (draw::below(3) as u64) << 28)).collect();
            ManagerEvent::InputsElsewhere { worker, attempt: arbitrary_attempt(), cached_bytes }
        }
        _ => ManagerEvent::Message { worker, message: arbitrary_message() },
    }
}

#[test]
fn manager_survives_arbitrary_events() {
    check!(|| with_memory_limit(MEMORY_LIMIT_BYTES, || {
        let mut harness = ManagerHarness::with_config(ManagerConfig {
            epoch: Epoch(2),
            policy: Placement::Locality,
            ..test_config()
        });
        for host in 1..=HOST_COUNT {
            harness.launch_host(HostId(host));
        }
        let mut jobs = [RerunPolicy::Anytime, RerunPolicy::Lost]
            .map(|rerun| JobSpec { rerun, ..test_job(TaskCount(10)) })
            .to_vec();
        if draw::one_in(2) {
            let request = ResourceRequest { is_slotless: true, ..ResourceRequest::default() };
            jobs.push(JobSpec {
                service: Some(ServiceSpec { min_ready: 1, ..ServiceSpec::default() }),
                request,
                priority: i32::MAX,
                ..test_job(TaskCount(2))
            });
            jobs.push(JobSpec { dependencies: vec![after_job(JOB_2)], ..test_job(TaskCount(5)) });
        }
        harness.submit_all(jobs);
        let mut worker_count = 0;
        for _ in 0..draw::below(60) {
            harness.handle(arbitrary_event(&mut worker_count));
            harness.advance_without_ticks(Duration::from_millis(draw::below(20_000) as u64));
        }
    }));
}

/// Returns an event that is plausible in the manager's current state. Fully arbitrary events would rarely reach the
/// later steps of a rolling update or of a replica's replacement.
fn arbitrary_service_event(harness: &ManagerHarness, service_job: &JobSpec) -> ManagerEvent {
    let attempts = harness.manager.workers.attempts();
    let Some((&attempt, assignment)) = attempts.iter().nth(draw::below(attempts.len().max(1))) else {
        return arbitrary_drain_event();
    };
    let from_worker = |message| ManagerEvent::Message { worker: assignment.worker, message };
    match draw::below(24) {
        0 => arbitrary_drain_event(),
        1 | 2 => ManagerEvent::UpdateService { job: JOB_0, spec: Box::new(service_job.clone()) },
        3 => ManagerEvent::SessionLost { worker: assignment.worker, is_dead: draw::one_in(2) },
        4 if draw::one_in(10) => ManagerEvent::Cancel,
        4..7 => from_worker(ToManager::Finished { attempt, outcome: success(), process: None }),
        7..10 => from_worker(ToManager::Finished { attempt, outcome: arbitrary::value(), process: None }),
        10 => from_worker(ToManager::Started { attempt }),
        11 => from_worker(ToManager::Recalled { attempt }),
        12..17 => ManagerEvent::Tick,
        _ => {
            from_worker(ToManager::ReplicaReady { attempt, endpoint: services::endpoint(Port(draw::below(3) as u16)) })
        }
    }
}

/// Returns a new agent that offers the results of some of the `previous` attempts on its host.
fn arbitrary_successor(worker: WorkerId, host: HostId, previous: &[Assignment]) -> ManagerEvent {
    let offers =
        previous.iter().filter(|_| !draw::one_in(4)).map(|assigned| finished_attempt(assigned.attempt, assigned.task));
    let successor = WorkerBuilder::new(worker, SlotCount(2)).on_host(host).with_held_attempts(offers.collect());
    WorkerBuilder { is_host_clean: !draw::one_in(8), ..successor }.into_event()
}

#[test]
fn manager_stays_consistent_while_agents_are_replaced() {
    check!(|| {
        let config = ManagerConfig { max_lease: Some(secs(600)), crash_limit: 2, ..test_config() };
        let mut harness = ManagerHarness::with_config(config);
        let jobs = [RerunPolicy::Anytime, RerunPolicy::Unresponsive, RerunPolicy::Lost];
        harness.submit_all(jobs.map(|rerun| JobSpec { rerun, ..test_job(TaskCount(10)) }).to_vec());
        // The latest worker of each host, and all attempts that it has been given.
        let mut agents: BTreeMap<HostId, (WorkerId, Vec<Assignment>)> = BTreeMap::new();
        for step in 1..draw::below(120) as u32 {
            let host = HostId(1 + draw::below(3) as u32);
            let (worker, assigned) = agents.entry(host).or_insert((WorkerId(0), Vec::new()));
            let attempt = assigned
                .get(draw::below(assigned.len() + 1))
                .map_or_else(arbitrary_attempt, |assigned| assigned.attempt);
            let from_worker = |message| ManagerEvent::Message { worker: *worker, message };
            let finished = |outcome| from_worker(ToManager::Finished { attempt, outcome, process: None });
            let event = match draw::below(20) {
                0..4 if harness.manager.workers.get(*worker).is_none() => {
                    *worker = WorkerId(step);
                    arbitrary_successor(*worker, host, assigned)
                }
                0 => ManagerEvent::AgentReplaced { worker: *worker },
                1 => ManagerEvent::SessionLost { worker: *worker, is_dead: draw::one_in(2) },
                2 => from_worker(if draw::one_in(2) { ToManager::Draining } else { ToManager::LeaseSet }),
                3 => arbitrary_control_event(),
                4 => ManagerEvent::LaunchFailed { host },
                5 => ManagerEvent::Slept { duration: secs(100) },
                6..9 => from_worker(ToManager::Started { attempt }),
                9 | 10 => finished(success()),
                11 | 12 => finished(AttemptOutcome::failed("exit code 1")),
                13 | 14 => finished(AttemptOutcome::Cancelled),
                15 => from_worker(ToManager::Recalled { attempt }),
                _ => ManagerEvent::Tick,
            };
            harness.advance_without_ticks(Duration::from_millis(draw::below(10_000) as u64)).handle(event);
            for (worker, assigned) in agents.values_mut() {
                assigned.extend(harness.assignments().into_iter().filter(|assignment| assignment.worker == *worker));
                assigned.drain(..assigned.len().saturating_sub(3));
            }
        }
    });
}

#[test]
fn services_stay_consistent_through_updates_drains_and_failover() {
    check!(|| with_memory_limit(MEMORY_LIMIT_BYTES, || {
        let web = services::service("web", ReplicaCount(1 + draw::below(3) as u32));
        let web = JobSpec { retries: draw::below(3) as u32, ..web };
        let mut jobs = vec![web.clone()];
        jobs.extend(draw::one_in(2).then(|| services::client_job(TaskCount(6), JOB_0)));
        let mut harness = ManagerHarness::new();
        let mut held_attempts_by_host: BTreeMap<HostId, Vec<HeldAttempt>> = BTreeMap::new();
        // Most cases are short, to keep the default run quick.
        let step_count = if draw::one_in(12) { 80 } else { draw::below(15) };
        let mut worker_count = 0;
        // The second round runs on a new manager, to which the hosts offer the attempts that remain from the first.
        for is_resumed in [false, true] {
            if is_resumed {
                for (&attempt, assignment) in harness.manager.workers.attempts() {
                    let host = harness.manager.workers[&assignment.worker].host;
                    let state = if draw::one_in(4) { arbitrary::value() } else { HeldAttemptState::Running };
                    held_attempts_by_host.entry(host).or_default().push(HeldAttempt {
                        attempt,
                        task: assignment.task,
                        state,
                        first_offset: 0,
                    });
                }
                harness = harness.crash_and_relaunch_hosts();
            }
            harness.submit_all(jobs.clone());
            for _ in 0..step_count {
                let host = HostId(1 + draw::below(HOST_COUNT as usize) as u32);
                let has_worker = harness.manager.workers().any(|worker| worker.host == host);
                let event = if !has_worker && draw::one_in(2) {
                    worker_count += 1;
                    let held_attempts = held_attempts_by_host.remove(&host).unwrap_or_default();
                    WorkerBuilder::new(WorkerId(worker_count), SlotCount(2))
                        .on_host(host)
                        .with_held_attempts(held_attempts)
                        .into_event()
                } else {
                    arbitrary_service_event(&harness, &web)
                };
                if matches!(event, ManagerEvent::UpdateService { .. }) {
                    harness.journal.push(JournalEntry::ServiceUpdated { job: JOB_0, definition: Vec::new() });
                }
                harness.handle(event);
                // These queries must not panic in any state.
                let _ = (harness.manager.wait_reasons(), harness.manager.replicas(), harness.manager.lease_wait());
                harness.advance_without_ticks(Duration::from_millis(draw::below(4_000) as u64));
            }
        }
    }));
}

/// A result store that discards all data and fails at random.
struct FlakyResultStore;

impl ResultStore for FlakyResultStore {
    fn append_checkpoint(&mut self, _: AttemptId, _: &[u8]) {}

    fn finish_checkpoint(&mut self, _: AttemptId, _: TaskId, _: Option<(u64, u32)>) -> std::io::Result<bool> {
        if draw::one_in(8) { Err(std::io::Error::other("no space")) } else { Ok(true) }
    }

    fn append(&mut self, _: AttemptId, _: &[u8]) -> Result<(), ResultStoreError> {
        match draw::below(8) {
            0 => Err(ResultStoreError::Local(std::io::Error::other("no room"))),
            1 => Err(ResultStoreError::Protocol("too much".into())),
            _ => Ok(()),
        }
    }

    fn finish(&mut self, _: AttemptId, outcome: AttemptOutcome, _: ResultSummary) -> AttemptOutcome {
        outcome
    }

    fn abandon(&mut self, _: AttemptId) {}
}

#[test]
fn worker_session_survives_arbitrary_frames() {
    check!(|| with_memory_limit(MEMORY_LIMIT_BYTES, || {
        let mut session = WorkerSession::new(Session::new(Timestamp::default(), secs(10)));
        for sequence in 1..=draw::below(20) as u64 {
            let outgoing_message = match draw::below(3) {
                0 => ToAgent::Acknowledge { attempt: arbitrary_attempt() },
                1 => ToAgent::Start {
                    attempt: arbitrary_attempt(),
                    task: task(0),
                    attempt_count: 1,
                    payload: TaskPayload::Kernel,
                },
                _ => arbitrary::value(),
            };
            let _ = session.send(&outgoing_message, &mut FlakyResultStore);
            let (kind, payload) = match draw::below(3) {
                0 => (FrameKind::Bulk, [&arbitrary_attempt().stream_id().to_le_bytes()[..], b"some"].concat()),
                1 => (FrameKind::Control, draw::bytes(40)),
                _ => (FrameKind::Control, codec::encode(&arbitrary_message()).unwrap_or_default()),
            };
            let frame = Frame { kind, sequence, ack_sequence: 0, payload: payload.into() };
            if session.on_frame(Timestamp::default(), frame, &mut FlakyResultStore).is_err() {
                return;
            }
        }
    }));
}
