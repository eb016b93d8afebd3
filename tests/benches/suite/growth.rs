//! Measures how the manager's cost per event scales, from 10 to 10,000 workers. The manager is real; workers and time
//! are simulated.
//!
//! The manager runs in this process, so the section needs Cargo's optimized `bench` profile.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::io;
use std::time::{Duration, Instant};

use titan_bench::workloads::ARRAY_TASK_COUNT;
use titan_bench::{MetricSpec, Threshold};
use titan_manager::{HostId, JobSpec, Manager, ManagerConfig, ManagerEffect, ManagerEvent, WorkerCapacity, WorkerId};
use titan_proto::id::AttemptId;
use titan_proto::message::{AttemptOutcome, JobPayload, ResultSummary, ToAgent, ToManager};
use titan_proto::time::Timestamp;

use crate::suite::Suite;

const BASELINE_WORKER_COUNT: u32 = 10;
const WORKER_COUNTS: [u32; 3] = [100, 1_000, 10_000];
const SLOTS_PER_WORKER: u32 = 4;

/// A simulated worker.
#[derive(Default)]
struct SimWorker {
    running_count: u32,
    /// Attempts that are waiting for a free slot.
    queue: VecDeque<AttemptId>,
}

/// The real manager, driven by simulated workers.
struct ManagerSimulation {
    manager: Manager,
    now: Timestamp,
    workers: Vec<SimWorker>,
    /// The finish time, worker index and ID of each running attempt, earliest first.
    completions: BinaryHeap<Reverse<(Timestamp, u32, AttemptId)>>,
    /// Messages that the manager has not handled yet, each with the index of the worker that sent it.
    inbox: VecDeque<(u32, ToManager)>,
    /// Real time that the manager took to handle each event.
    event_times_ns: Vec<u32>,
    completed_count: u32,
    is_finished: bool,
}

pub(crate) fn measure(suite: &mut Suite<'_>) -> io::Result<()> {
    let task_count = suite.scaled(ARRAY_TASK_COUNT);
    let baseline_runs = suite.repeat(|| Ok(measure_event_micros(BASELINE_WORKER_COUNT, task_count)))?;
    for worker_count in WORKER_COUNTS.map(|count| suite.scaled(count)) {
        let runs = suite.repeat(|| Ok(measure_event_micros(worker_count, task_count)))?;
        for (index, statistic) in ["mean", "99.9th percentile"].into_iter().enumerate() {
            let samples: Vec<_> =
                runs.iter().zip(&baseline_runs).map(|(run, base)| (run[index], base[index])).collect();
            let name = format!("Time per event, {statistic}, {worker_count} workers");
            let baseline_name = format!("{BASELINE_WORKER_COUNT} workers");
            suite.add(MetricSpec::new(name, "µs", baseline_name, Threshold::Informational), &samples);
        }
    }
    Ok(())
}

/// Runs a batch, and returns the mean and the 99.9th percentile of the time to handle an event.
fn measure_event_micros(worker_count: u32, task_count: u32) -> [f64; 2] {
    let mut simulation = ManagerSimulation::new(worker_count, task_count);
    while !simulation.is_finished {
        simulation.step();
    }
    assert_eq!(simulation.completed_count, task_count);
    let mut times_ns = simulation.event_times_ns;
    times_ns.sort_unstable();
    let mean_ns = times_ns.iter().copied().map(f64::from).sum::<f64>() / times_ns.len() as f64;
    [mean_ns / 1e3, f64::from(times_ns[times_ns.len() * 999 / 1000]) / 1e3]
}

impl ManagerSimulation {
    fn new(worker_count: u32, task_count: u32) -> Self {
        let mut simulation = Self {
            manager: Manager::new(ManagerConfig::default()),
            now: Timestamp::default(),
            workers: (0..worker_count).map(|_| SimWorker::default()).collect(),
            completions: BinaryHeap::new(),
            inbox: VecDeque::new(),
            event_times_ns: Vec::with_capacity(task_count as usize * 3),
            completed_count: 0,
            is_finished: false,
        };
        for index in 0..worker_count {
            simulation.handle(ManagerEvent::HostStarting { host: HostId(index) });
        }
        let capacity = WorkerCapacity {
            slots: SLOTS_PER_WORKER,
            cores: SLOTS_PER_WORKER,
            memory_bytes: 16 << 30,
            ..WorkerCapacity::default()
        };
        for index in 0..worker_count {
            let host = HostId(index);
            let worker = WorkerId(index);
            let capacity = capacity.clone();
            simulation.handle(ManagerEvent::WorkerJoined {
                host,
                worker,
                capacity,
                is_host_clean: true,
                held_attempts: Vec::new(),
            });
        }
        simulation.handle(ManagerEvent::Submit(vec![noop_job(task_count)]));
        simulation
    }

    fn handle(&mut self, event: ManagerEvent) {
        let mut effects = Vec::new();
        let started_at = Instant::now();
        self.manager.handle(self.now, event, &mut effects);
        self.event_times_ns.push(started_at.elapsed().as_nanos().min(u32::MAX.into()) as u32);
        for effect in effects {
            match effect {
                ManagerEffect::Send { worker, message } => self.deliver_to_worker(worker.0, &message),
                ManagerEffect::Start { worker, attempt, .. } => {
                    self.workers[worker.0 as usize].queue.push_back(attempt);
                    self.start_queued_attempts(worker.0);
                }
                ManagerEffect::Finished(_) => self.is_finished = true,
                _ => {}
            }
        }
    }

    fn deliver_to_worker(&mut self, worker_index: u32, message: &ToAgent) {
        let sim_worker = &mut self.workers[worker_index as usize];
        if let ToAgent::Recall { attempt } = *message {
            let queue_position = sim_worker.queue.iter().position(|queued| *queued == attempt);
            self.inbox.push_back(match queue_position {
                Some(index) => {
                    sim_worker.queue.remove(index);
                    (worker_index, ToManager::Recalled { attempt })
                }
                None => (worker_index, ToManager::AlreadyStarted { attempt }),
            });
        }
    }

    /// Starts queued attempts until all of the worker's slots are busy. Each task takes about a second.
    fn start_queued_attempts(&mut self, worker_index: u32) {
        let sim_worker = &mut self.workers[worker_index as usize];
        while sim_worker.running_count < SLOTS_PER_WORKER {
            let Some(attempt) = sim_worker.queue.pop_front() else { return };
            sim_worker.running_count += 1;
            let jitter_ms = titan_random::SeededRng::new(attempt.number.into()).between(0, 1_023);
            self.completions.push(Reverse((self.now + Duration::from_millis(500 + jitter_ms), worker_index, attempt)));
            self.inbox.push_back((worker_index, ToManager::Started { attempt }));
        }
    }

    /// Processes the next pending message or, if there is none, finishes the next running attempt.
    fn step(&mut self) {
        if let Some((worker_index, message)) = self.inbox.pop_front() {
            self.handle(ManagerEvent::Message { worker: WorkerId(worker_index), message });
            return;
        }
        let Reverse((finished_at, worker_index, attempt)) =
            self.completions.pop().expect("an unfinished batch has a running attempt");
        self.now = finished_at;
        self.completed_count += 1;
        self.workers[worker_index as usize].running_count -= 1;
        let summary = ResultSummary { size_bytes: 0, crc: 0, run_time_us: 1_000_000 };
        let message = ToManager::Finished { attempt, outcome: AttemptOutcome::Completed(summary), process: None };
        self.start_queued_attempts(worker_index);
        self.inbox.push_back((worker_index, message));
    }
}

fn noop_job(task_count: u32) -> JobSpec {
    let payload = JobPayload::Kernel { name: "noop".to_owned(), params: Vec::new(), timeout_ms: 0 };
    JobSpec::new("noop", payload, task_count)
}
