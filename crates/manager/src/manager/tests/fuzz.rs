//! Fuzz targets: workers that say whatever they like.

use titan_fuzz::{arbitrary, check, draw, with_memory_limit};

use super::*;
use crate::control::{Control, RequestId};
use crate::event::Serves;
use crate::session_state::{Results, SessionState, StoreError};
use titan_proto::codec;
use titan_proto::frame::{Frame, FrameKind};
use titan_proto::session::Session;

/// Most memory that a manager of a few tasks takes, in bytes.
const BOUND_BYTES: usize = 4 << 20;
/// Most workers in a case.
const WORKERS: u32 = 3;
/// Bound for the numbers of attempts, above any that these cases reach.
const ATTEMPTS: usize = 40;

fn any_attempt() -> AttemptId {
    AttemptId { epoch: Epoch(draw::below(3) as u32), number: draw::below(ATTEMPTS) as u32 }
}

fn message() -> ToManager {
    let attempt = any_attempt();
    match draw::below(7) {
        0 => ToManager::Started { attempt },
        1 => ToManager::Recalled { attempt },
        2 => ToManager::AlreadyStarted { attempt },
        3 => arbitrary::value(),
        4 => ToManager::Ready { attempt, endpoint: arbitrary::value() },
        _ => ToManager::Finished { attempt, outcome: arbitrary::value(), process: arbitrary::value() },
    }
}

fn drain() -> Event {
    Event::Drain { hosts: (1..=WORKERS).filter(|_| draw::one_in(3)).map(HostId).collect() }
}

fn control() -> Event {
    let task = TaskId { job: JobId(draw::below(2) as u32), index: draw::below(10) as u32 };
    let hosts = vec![HostId(1 + draw::below(WORKERS as usize) as u32)];
    let control = match draw::below(12) {
        0 => Control::Cancel(vec![task]),
        1 => Control::Pause,
        2 => Control::Unpause,
        3 => Control::Drain(hosts),
        4 => Control::Undrain(hosts),
        5 => Control::Down(hosts),
        6 => Control::Slots(hosts, 1 + draw::below(4) as u32),
        7..9 => Control::Retry((0..10).map(|index| TaskId { index, ..task }).collect()),
        _ => return Event::Reopened { task },
    };
    Event::Control { request: RequestId(draw::number()), control }
}

fn event(workers: &mut u32) -> Event {
    let worker = WorkerId(draw::below(*workers as usize + 1) as u32);
    match draw::below(20) {
        0 if *workers < WORKERS => {
            *workers += 1;
            let held = (0..draw::below(4)).map(|_| {
                let task = TaskId { job: JobId(draw::below(3) as u32), index: draw::below(12) as u32 };
                Held { attempt: any_attempt(), task, state: arbitrary::value(), from: draw::number() }
            });
            let held = held.collect();
            let host = HostId(*workers);
            let worker = WorkerId(*workers);
            // No agent holds more from an earlier manager than it may hold at all.
            let capacity = capacity(2 + draw::below(4) as u32);
            Event::WorkerJoined { host, worker, capacity, is_alone: draw::one_in(2), held }
        }
        1 => Event::SessionLost { worker, is_dead: draw::one_in(2) },
        2 => Event::Heard { worker },
        3 if draw::one_in(10) => Event::Cancel,
        4 if draw::one_in(4) => {
            Event::CancelTask { task: TaskId { job: JobId(draw::below(2) as u32), index: draw::below(10) as u32 } }
        }
        3..6 => Event::Tick,
        6 => drain(),
        7 => control(),
        _ => Event::Message { worker, message: message() },
    }
}

#[test]
fn strange_workers() {
    check!(|| with_memory_limit(BOUND_BYTES, || {
        let mut cluster = Cluster::with(Config { epoch: Epoch(2), ..config() });
        for host in 1..=WORKERS {
            cluster.starting(host);
        }
        let mut jobs = [Rerun::Anytime, Rerun::Lost].map(|rerun| JobSpec { rerun, ..spec(10) }).to_vec();
        if draw::one_in(2) {
            let request = Request { is_beside: true, ..Request::default() };
            jobs.push(JobSpec {
                service: Some(Serves { enough: 1, ..Serves::default() }),
                request,
                priority: i32::MAX,
                ..spec(2)
            });
            jobs.push(JobSpec { after: after(2, false, false), ..spec(5) });
        }
        cluster.on(Event::Submit(jobs));
        let mut workers = 0;
        for _ in 0..draw::below(60) {
            let event = event(&mut workers);
            cluster.on(event);
            cluster.now = cluster.now + Duration::from_millis(draw::below(20_000) as u64);
        }
    }));
}

/// Returns a plausible event in the life of a service, so that cases get deep into updates and replacements.
fn service_event(cluster: &Cluster, web: &JobSpec) -> Event {
    let attempts = cluster.manager.workers.attempts();
    let Some((&attempt, held)) = attempts.iter().nth(draw::below(attempts.len().max(1))) else { return drain() };
    let says = |message| Event::Message { worker: held.worker, message };
    match draw::below(24) {
        0 => drain(),
        1 | 2 => Event::Change { job: JobId(0), spec: Box::new(web.clone()) },
        3 => Event::SessionLost { worker: held.worker, is_dead: draw::one_in(2) },
        4 if draw::one_in(10) => Event::Cancel,
        4..7 => says(ToManager::Finished { attempt, outcome: completed(), process: None }),
        7..10 => says(ToManager::Finished { attempt, outcome: arbitrary::value(), process: None }),
        10 => says(ToManager::Started { attempt }),
        11 => says(ToManager::Recalled { attempt }),
        12..17 => Event::Tick,
        _ => says(ToManager::Ready { attempt, endpoint: services::endpoint(draw::below(3) as u16) }),
    }
}

#[test]
fn services_stay_consistent_through_updates_drains_and_a_failover() {
    check!(|| with_memory_limit(BOUND_BYTES, || {
        let web = services::service("web", 1 + draw::below(3) as u32, 1, vec![]);
        let web = JobSpec { retries: draw::below(3) as u32, ..web };
        let mut jobs = vec![web.clone()];
        jobs.extend(draw::one_in(2).then(|| services::needing(6, 0)));
        let mut cluster = Cluster::new();
        let mut survivors: SortedMap<HostId, Vec<Held>> = SortedMap::new();
        // Most cases are short, to keep the default run quick.
        let steps = if draw::one_in(12) { 80 } else { draw::below(15) };
        let mut workers = 0;
        for is_resumed in [false, true] {
            if is_resumed {
                for (&attempt, held) in cluster.manager.workers.attempts() {
                    let host = cluster.manager.workers[&held.worker].host;
                    let state = if draw::one_in(4) { arbitrary::value() } else { HeldState::Runs };
                    survivors.entry(host).or_default().push(Held { attempt, task: held.task, state, from: 0 });
                }
                cluster = cluster.dies_with_hosts();
            }
            cluster.submit_all(jobs.clone());
            for _ in 0..steps {
                let host = HostId(1 + draw::below(WORKERS as usize) as u32);
                let is_up = cluster.manager.workers().any(|worker| worker.host == host);
                let event = if !is_up && draw::one_in(2) {
                    workers += 1;
                    joins(host.0, workers, capacity(2), false, survivors.remove(&host).unwrap_or_default())
                } else {
                    service_event(&cluster, &web)
                };
                if matches!(event, Event::Change { .. }) {
                    cluster.journal.push(Entry::Changed { job: JobId(0), service: Vec::new() });
                }
                cluster.on(event);
                let _ = (cluster.manager.waits(), cluster.manager.replicas(), cluster.manager.lease_wait());
                cluster.now = cluster.now + Duration::from_millis(draw::below(4_000) as u64);
            }
        }
    }));
}

/// Store that keeps nothing, and sometimes says that it can't keep something.
struct Fickle;

impl Results for Fickle {
    fn append_checkpoint(&mut self, _: AttemptId, _: &[u8]) {}

    fn finish_checkpoint(&mut self, _: AttemptId, _: TaskId, _: Option<(u64, u32)>) -> std::io::Result<bool> {
        if draw::one_in(8) { Err(std::io::Error::other("no space")) } else { Ok(true) }
    }

    fn append(&mut self, _: AttemptId, _: &[u8]) -> Result<(), StoreError> {
        match draw::below(8) {
            0 => Err(StoreError::Local(std::io::Error::other("no room"))),
            1 => Err(StoreError::Sender("too much".into())),
            _ => Ok(()),
        }
    }

    fn finish(&mut self, _: AttemptId, outcome: Outcome, _: ResultSummary) -> Outcome {
        outcome
    }

    fn abandon(&mut self, _: AttemptId) {}
}

#[test]
fn strange_sessions() {
    check!(|| with_memory_limit(BOUND_BYTES, || {
        let mut session_state = SessionState::new(Session::new(Timestamp::default(), Duration::from_secs(10)));
        for sequence in 1..=draw::below(20) as u64 {
            let said = match draw::below(3) {
                0 => ToAgent::Acknowledge { attempt: any_attempt() },
                1 => ToAgent::Start { attempt: any_attempt(), task: task(0), tried: 1, part: Part::OfJob },
                _ => arbitrary::value(),
            };
            let _ = session_state.say(&said, &mut Fickle);
            let (kind, payload) = match draw::below(3) {
                0 => (FrameKind::Bulk, [&any_attempt().stream().to_le_bytes()[..], b"some"].concat()),
                1 => (FrameKind::Control, draw::bytes(40)),
                _ => (FrameKind::Control, codec::encode(&message()).unwrap_or_default()),
            };
            let frame = Frame { kind, sequence, acknowledged: 0, payload: payload.into() };
            if session_state.on_frame(Timestamp::default(), frame, &mut Fickle).is_err() {
                return;
            }
        }
    }));
}
