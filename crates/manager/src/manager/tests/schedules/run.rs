//! Runs a mix on the real manager in virtual time, and checks the rules of backfilling after every event.

use titan_proto::message::SlotLimit;

use super::*;
use crate::scheduler::Reservation;
use crate::state::queue::QueueEntry;

/// When and where a task runs.
#[derive(Debug, Clone, Copy)]
pub(super) struct TaskRun {
    pub(super) host: usize,
    pub(super) start_ms: u64,
    pub(super) end_ms: u64,
}

pub(super) type Schedule = BTreeMap<TaskId, TaskRun>;

enum Event {
    Manager(ManagerEvent),
    Worker(WorkerId, WorkerEvent),
}

enum WorkerEvent {
    Start(AttemptId, TaskId),
    Recall(AttemptId),
    LimitSlots(Option<SlotLimit>),
    InputsFetched,
    Exited(AttemptId),
}

/// Like an agent, a worker counts only slots, and starts its attempts in order once they have their inputs.
#[derive(Default)]
struct VirtualWorker {
    /// Each attempt's task, and the time at which its inputs arrive.
    queued: BTreeMap<AttemptId, (TaskId, u64)>,
    running: BTreeMap<AttemptId, TaskId>,
    limit: Option<SlotLimit>,
}

impl VirtualWorker {
    fn is_within_limit(&self, attempt: AttemptId) -> bool {
        self.limit.as_ref().is_none_or(|SlotLimit { shared_slots, dedicated_attempts }| {
            let shared_count = self.running.keys().filter(|other| !dedicated_attempts.contains(other)).count();
            dedicated_attempts.contains(&attempt) || shared_count < *shared_slots as usize
        })
    }
}

struct MixRun<'a> {
    mix: &'a Mix,
    harness: ManagerHarness,
    workers: Vec<VirtualWorker>,
    now_ms: u64,
    events: BTreeMap<u64, Vec<Event>>,
    schedule: Schedule,
    /// The last attempt that each worker has got from each entry of the queue.
    newest_attempts: BTreeMap<(WorkerId, QueueEntry), AttemptId>,
}

pub(super) fn run(mix: &Mix) -> Schedule {
    // The workers send no heartbeats.
    let config = ManagerConfig { policy: mix.policy, unhealthy_after: secs(86_400), ..test_config() };
    let workers = mix.hosts.iter().map(|_| VirtualWorker::default()).collect();
    let harness = ManagerHarness::with_config(config);
    let mut run = MixRun {
        mix,
        harness,
        workers,
        now_ms: 0,
        events: BTreeMap::new(),
        schedule: Schedule::new(),
        newest_attempts: BTreeMap::new(),
    };
    for number in 0..mix.hosts.len() as u32 {
        run.harness.launch_host(HostId(number));
    }
    run.harness.submit_all(mix.specs());
    for (worker, host) in (0..).map(WorkerId).zip(&mix.hosts) {
        run.on_manager_event(WorkerBuilder::with_capacity(worker, host.capacity()).into_event());
        run.on_manager_event(ManagerEvent::RoundTripMeasured {
            worker,
            round_trip: Duration::from_millis(2 * mix.latency_ms),
        });
    }
    while let Some((now_ms, events)) = run.events.pop_first() {
        run.now_ms = now_ms;
        for event in events {
            match event {
                Event::Manager(event) => run.on_manager_event(event),
                Event::Worker(worker, event) => run.on_worker_event(worker, event),
            }
        }
    }
    assert_eq!(run.harness.manager.counts().completed, mix.tasks().count() as u64, "completed tasks");
    run.schedule
}

pub(super) fn makespan_ms(schedule: &Schedule) -> u64 {
    schedule.values().map(|run| run.end_ms).max().unwrap_or(0)
}

impl MixRun<'_> {
    fn push(&mut self, delay_ms: u64, event: Event) {
        self.events.entry(self.now_ms + delay_ms).or_default().push(event);
    }

    fn send(&mut self, worker: WorkerId, message: ToManager) {
        self.push(self.mix.latency_ms, Event::Manager(ManagerEvent::Message { worker, message }));
    }

    fn on_manager_event(&mut self, event: ManagerEvent) {
        let (earlier_reservations, earlier_wakeup) = (self.reservations(), self.harness.manager.next_wakeup());
        self.harness.now = Timestamp::default() + Duration::from_millis(self.now_ms);
        self.harness.handle(event);
        for Assignment { worker, attempt, task } in self.harness.assignments() {
            self.newest_attempts.insert((worker, self.harness.manager.queue.entry_of(task)), attempt);
        }
        self.check_ended_reservations(&earlier_reservations);
        match self.harness.manager.next_wakeup() {
            None => self.check_waiting_tasks(),
            // A finished task keeps its resources until then.
            Some(wakeup) if Some(wakeup) != earlier_wakeup => {
                self.push(wakeup.since(self.harness.now).as_millis() as u64 + 1, Event::Manager(ManagerEvent::Tick));
            }
            Some(_) => {}
        }
        for effect in std::mem::take(&mut self.harness.effects) {
            if let ManagerEffect::Send { worker, message } = effect {
                let event = match message {
                    ToAgent::Recall { attempt } => WorkerEvent::Recall(attempt),
                    ToAgent::LimitSlots(limit) => WorkerEvent::LimitSlots(limit),
                    _ => continue,
                };
                self.push(self.mix.latency_ms, Event::Worker(worker, event));
            } else if let ManagerEffect::Start { worker, attempt, task, .. } = effect {
                self.push(self.mix.latency_ms, Event::Worker(worker, WorkerEvent::Start(attempt, task)));
            } else if let ManagerEffect::Commit { task } = effect {
                self.push(self.mix.commit_ms, Event::Manager(ManagerEvent::Committed { task, error: None }));
            }
        }
    }

    fn on_worker_event(&mut self, id: WorkerId, event: WorkerEvent) {
        let worker = &mut self.workers[id.0 as usize];
        match event {
            WorkerEvent::Start(attempt, task) => {
                worker.queued.insert(attempt, (task, self.now_ms + self.mix.upload_ms));
                self.push(self.mix.upload_ms, Event::Worker(id, WorkerEvent::InputsFetched));
            }
            WorkerEvent::Recall(attempt) => {
                let was_queued = worker.queued.remove(&attempt).is_some();
                self.send(
                    id,
                    if was_queued { ToManager::Recalled { attempt } } else { ToManager::AlreadyStarted { attempt } },
                );
            }
            WorkerEvent::Exited(attempt) => {
                let run_time_us = self.mix.duration_ms(worker.running.remove(&attempt).unwrap()) * 1_000;
                let outcome = AttemptOutcome::Completed(ResultSummary { run_time_us, ..RESULT_SUMMARY });
                self.send(id, ToManager::Finished { attempt, outcome, process: None });
            }
            WorkerEvent::LimitSlots(limit) => worker.limit = limit,
            WorkerEvent::InputsFetched => {}
        }
        self.start_attempts(id);
    }

    fn start_attempts(&mut self, id: WorkerId) {
        let (mix, host) = (self.mix, id.0 as usize);
        while self.workers[host].running.len() < mix.hosts[host].cores as usize {
            let worker = &mut self.workers[host];
            let mut fetched = worker.queued.iter().filter(|(_, (_, arrival_ms))| *arrival_ms <= self.now_ms);
            let Some((&attempt, &(task, _))) = fetched.find(|(attempt, _)| worker.is_within_limit(**attempt)) else {
                return;
            };
            worker.queued.remove(&attempt);
            let running_needs = worker.running.values().map(|task| mix.needs(*task));
            assert!(mix.hosts[host].fits(mix.needs(task), running_needs), "{task} overcommits {id:?}");
            worker.running.insert(attempt, task);
            let run = TaskRun { host, start_ms: self.now_ms, end_ms: self.now_ms + mix.duration_ms(task) };
            assert!(self.schedule.insert(task, run).is_none(), "{task} runs twice");
            self.send(id, ToManager::Started { attempt });
            self.push(mix.duration_ms(task), Event::Worker(id, WorkerEvent::Exited(attempt)));
        }
    }

    /// Returns the reservations, each with its worker and the task that waits for it.
    fn reservations(&self) -> Vec<(WorkerId, Reservation, TaskId)> {
        let Manager { scheduler, queue, .. } = &self.harness.manager;
        let holder = |reservation: &Reservation| queue.head_of(reservation.entry).expect("only waiting tasks reserve");
        scheduler
            .reservations()
            .map(|(worker, reservation)| (worker, reservation.clone(), holder(reservation)))
            .collect()
    }

    /// A worker's oldest reservation lasts until its task starts, unless a task has a higher priority or is as large.
    fn check_ended_reservations(&self, earlier_reservations: &[(WorkerId, Reservation, TaskId)]) {
        let Manager { jobs, workers, queue, .. } = &self.harness.manager;
        let concurrency =
            |task| workers.values().map(|worker| worker.capacity.concurrency(&jobs.request(task))).sum::<u64>();
        let current = self.reservations();
        for (worker, reservation, holder) in earlier_reservations.chunk_by(|a, b| a.0 == b.0).map(|all| &all[0]) {
            let has_priority = |task: TaskId| self.mix.job_of(task).priority > self.mix.job_of(*holder).priority;
            let is_kept_or_replaced = current.iter().any(|(id, other, task)| {
                (id, other.entry, other.last_earlier_attempt)
                    == (worker, reservation.entry, reservation.last_earlier_attempt)
                    || has_priority(*task)
            });
            let is_used = self.harness.assignments().iter().any(|Assignment { task, worker: id, .. }| {
                let is_as_large = concurrency(*task) <= concurrency(*holder) || workers.len() < self.mix.hosts.len();
                let is_reserving = task == holder || queue.entry_of(*task) == reservation.entry;
                is_reserving || has_priority(*task) || (id == worker && is_as_large)
            });
            let has_started_task =
                self.newest_attempts.get(&(*worker, reservation.entry)).copied() > reservation.last_earlier_attempt;
            // A job's rows start in order, also if an earlier one becomes ready later.
            let follows_earlier_row =
                jobs.rows_differ(holder.job) && queue.head_of(reservation.entry).is_some_and(|head| head < *holder);
            assert!(
                is_kept_or_replaced || is_used || has_started_task || follows_earlier_row,
                "{holder} has lost its reservation on {worker:?}"
            );
        }
    }

    /// A reserving task waits only for earlier attempts, and no task waits beside resources that it could use.
    fn check_waiting_tasks(&self) {
        let Manager { workers, queue, .. } = &self.harness.manager;
        for (id, worker) in workers.iter() {
            let host = self.mix.hosts[id.0 as usize];
            let mut reservations = self.reservations();
            reservations.retain(|(worker, ..)| *worker == id);
            for (_, reservation, holder) in &reservations {
                let needs = self.mix.needs(*holder);
                let is_attainable = host.fits(needs, vec![needs; reservation.task_count - 1]);
                assert!(is_attainable, "{holder} reserves {id:?} for more tasks than it can run");
            }
            // The others also wait for this one, and then take its place.
            let first = reservations.iter().min_by_key(|(.., holder)| -self.mix.job_of(*holder).priority);
            if let Some((_, reservation, holder)) = first {
                let has_earlier_attempt =
                    worker.attempts.iter().any(|attempt| Some(*attempt) <= reservation.last_earlier_attempt);
                assert!(has_earlier_attempt, "{holder} waits for later attempts on {id:?}");
            }
            let needs_after = |last_attempt: Option<AttemptId>| {
                let attempts = worker.attempts.iter().filter(|attempt| Some(**attempt) > last_attempt);
                let (mut shared, dedicated): (Vec<_>, Vec<_>) = attempts
                    .map(|attempt| self.mix.needs(workers.attempt(*attempt).task))
                    .partition(|needs| needs.request().needs_only_slot());
                // The others are queued.
                shared.truncate(worker.usage.shared_slots as usize);
                shared.into_iter().chain(dedicated)
            };
            for task in self.harness.manager.jobs.ids().filter_map(|job| queue.first_fresh(job)) {
                let needs = self.mix.needs(task);
                let leaves_room = reservations.iter().all(|(_, reservation, holder)| {
                    let reserved = self.mix.needs(*holder);
                    let later_needs = || needs_after(reservation.last_earlier_attempt);
                    let started_count = later_needs().filter(|other| *other == reserved).count();
                    let other_reserving = vec![reserved; reservation.task_count.saturating_sub(started_count + 1)];
                    host.fits(reserved, later_needs().chain(other_reserving).chain([needs]))
                });
                assert!(
                    !(host.fits(needs, needs_after(None)) && leaves_room),
                    "{task} waits although it could use {id:?}"
                );
            }
        }
    }
}
