//! A thread pool that runs attempts, with one thread per slot.
//!
//! For short tasks, spawning a thread would cost more than the rest of the agent's per-task work, so threads are
//! reused. Each thread takes its next attempt directly from a shared queue, because even a handoff from another thread
//! would be a significant cost.

use std::cell::Cell;
use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use titan_platform::machine;
use titan_platform::sync::lock;
use titan_proto::id::AttemptId;
use titan_proto::message::AttemptOutcome;

use crate::capacity::{self, ResourceShortage};

/// Interval at which an idle thread checks whether a start deadline that has passed was extended.
const DEADLINE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long an attempt waits for system resources while no running attempt could free any. After this time, the attempt
/// is *starved* and fails.
const STARVATION_TIMEOUT: Duration = Duration::from_secs(30);

/// A closure that runs one attempt on a pool thread.
type SlotWork = Box<dyn FnOnce(&SlotContext<'_>) + Send>;

/// Gives a running attempt access to its slot and to the pool.
pub(crate) struct SlotContext<'a> {
    /// The 1-based slot number, which is unique among concurrently running attempts.
    pub(crate) slot: u32,
    shared: &'a SlotPoolShared,
    /// Whether the thread exits after this attempt.
    is_retiring: Cell<bool>,
    /// Whether the attempt was starved and failed without starting. If so, its completion frees no resources, and does
    /// not clear the shortage.
    has_given_up: Cell<bool>,
}

/// A pool of threads that run attempts. Dropping it discards the queued work and stops the idle threads.
pub(crate) struct SlotPool {
    shared: Arc<SlotPoolShared>,
}

/// A handle for checking whether a [`SlotPool`] has queued work.
#[derive(Clone)]
pub(crate) struct SlotBacklog(Arc<SlotPoolShared>);

struct SlotPoolShared {
    /// Derives a thread's name from its slot number.
    thread_name: fn(u32) -> String,
    stack_bytes: usize,
    state: Mutex<SlotPoolState>,
    state_changed: Condvar,
}

#[derive(Default)]
struct SlotPoolState {
    /// Work that no thread has started, in FIFO order.
    queue: VecDeque<(AttemptId, SlotWork)>,
    /// Number of threads that are waiting for work, including those that were woken but have not taken any yet.
    idle_thread_count: usize,
    /// The slot numbers of all live threads.
    thread_slots: BTreeSet<u32>,
    max_threads: usize,
    /// The system uptime after which no work starts, if any. This is when the agent's lease expires.
    start_deadline: Option<Duration>,
    /// The resource shortage that last prevented work from starting. Cleared when an attempt finishes.
    active_shortage: Option<ActiveShortage>,
    is_shut_down: bool,
}

/// A resource shortage that has not been resolved yet.
struct ActiveShortage {
    shortage: ResourceShortage,
    /// When the pool became idle during this shortage, or `None` if attempts were running when it last occurred.
    idle_since: Option<Instant>,
    /// Whether [`SlotPool::take_shortage`] has returned this shortage.
    is_reported: bool,
}

impl ActiveShortage {
    /// Returns true if the shortage has outlasted [`STARVATION_TIMEOUT`] with no attempt running.
    fn has_timed_out(&self) -> bool {
        self.idle_since.is_some_and(|idle_since| idle_since.elapsed() >= STARVATION_TIMEOUT)
    }
}

impl SlotPool {
    /// Creates a pool of at most `max_threads` threads, which are spawned on demand.
    pub(crate) fn new(max_threads: u32, thread_name: fn(u32) -> String, stack_bytes: usize) -> Self {
        let state = Mutex::new(SlotPoolState { max_threads: max_threads as usize, ..SlotPoolState::default() });
        Self { shared: Arc::new(SlotPoolShared { thread_name, stack_bytes, state, state_changed: Condvar::new() }) }
    }

    /// Queues work for the next idle thread, and spawns a thread if none is idle and the limit allows it.
    pub(crate) fn submit(&self, attempt: AttemptId, work: impl FnOnce(&SlotContext<'_>) + Send + 'static) {
        self.submit_without_waking(attempt, work);
        self.shared.state_changed.notify_one();
    }

    /// Like [`SlotPool::submit`], but does not wake an idle thread. Call [`SlotPool::wake_all`] after the last
    /// submission.
    pub(crate) fn submit_without_waking(
        &self,
        attempt: AttemptId,
        work: impl FnOnce(&SlotContext<'_>) + Send + 'static,
    ) {
        let mut state = lock(&self.shared.state);
        state.queue.push_back((attempt, Box::new(work)));
        if state.idle_thread_count < state.queue.len() {
            self.shared.spawn_thread(&mut state);
        }
    }

    /// Wakes all idle threads.
    pub(crate) fn wake_all(&self) {
        self.shared.state_changed.notify_all();
    }

    /// Removes an attempt from the queue. Returns false if it was not queued, for example because it has started.
    pub(crate) fn withdraw(&self, attempt: AttemptId) -> bool {
        let mut state = lock(&self.shared.state);
        let Some(index) = state.queue.iter().position(|(queued_attempt, _)| *queued_attempt == attempt) else {
            return false;
        };
        state.queue.remove(index);
        true
    }

    /// Tries to spawn a thread if there is more queued work than idle threads. The event loop calls this periodically.
    pub(crate) fn replenish_threads(&self) {
        let mut state = lock(&self.shared.state);
        if state.queue.len() > state.idle_thread_count {
            self.shared.spawn_thread(&mut state);
        } else if state.active_shortage.is_some() {
            // `SlotContext::requeue` does not wake any thread, so wake the idle ones here to retry the work.
            self.shared.state_changed.notify_all();
        }
    }

    /// Returns the resource shortage, if one has occurred since the last call.
    ///
    /// Each shortage is reported only once, because resources may become available again before any running attempt
    /// finishes.
    pub(crate) fn take_shortage(&self) -> Option<ResourceShortage> {
        let mut state = lock(&self.shared.state);
        let active = state.active_shortage.as_mut()?;
        let was_reported = std::mem::replace(&mut active.is_reported, true);
        (!was_reported).then(|| active.shortage.clone())
    }

    /// Removes all queued attempts if a shortage has timed out with no attempt running, and returns their outcomes.
    ///
    /// `host_name` is used in the failure message.
    pub(crate) fn take_starved(&self, host_name: &str) -> Vec<(AttemptId, AttemptOutcome)> {
        let mut state = lock(&self.shared.state);
        let has_busy_threads = state.thread_slots.len() > state.idle_thread_count;
        let active = state.active_shortage.as_ref().filter(|active| !has_busy_threads && active.has_timed_out());
        let Some(outcome) = active.map(|active| capacity::starvation_outcome(host_name, &active.shortage.reason))
        else {
            return Vec::new();
        };
        let unstarted_work = std::mem::take(&mut state.queue);
        drop(state);
        unstarted_work.into_iter().map(|(attempt, _)| (attempt, outcome.clone())).collect()
    }

    /// Changes the thread limit. Additional threads are spawned on demand, and surplus threads exit once they are idle.
    pub(crate) fn set_max_threads(&self, max_threads: u32) {
        lock(&self.shared.state).max_threads = max_threads as usize;
        self.shared.state_changed.notify_all();
    }

    /// Sets the system uptime after which no work starts.
    pub(crate) fn set_start_deadline(&self, deadline: Option<Duration>) {
        lock(&self.shared.state).start_deadline = deadline;
    }

    pub(crate) fn backlog(&self) -> SlotBacklog {
        SlotBacklog(Arc::clone(&self.shared))
    }
}

impl Drop for SlotPool {
    fn drop(&mut self) {
        let mut state = lock(&self.shared.state);
        state.is_shut_down = true;
        let unstarted_work = std::mem::take(&mut state.queue);
        drop(state);
        self.shared.state_changed.notify_all();
        drop(unstarted_work);
    }
}

impl SlotContext<'_> {
    /// Makes the current thread exit after this attempt. This is needed if the attempt has changed per-thread settings,
    /// such as the CPU affinity.
    ///
    /// Call this before reporting that the attempt has finished. The event loop then spawns the replacement thread,
    /// because a thread that is spawned from this one would inherit the settings.
    pub(crate) fn retire_thread(&self) {
        if !self.is_retiring.replace(true) {
            let mut state = lock(&self.shared.state);
            state.thread_slots.remove(&self.slot);
            if !self.has_given_up.get() {
                state.active_shortage = None;
            }
        }
    }

    /// Returns true, and records that the attempt gives up, if an attempt that lacks resources must fail instead of
    /// being requeued.
    ///
    /// That is the case once the shortage has timed out and no other attempt is running that could free resources.
    pub(crate) fn give_up_if_starved(&self) -> bool {
        let state = lock(&self.shared.state);
        let is_only_busy_thread = state.thread_slots.len() <= state.idle_thread_count + 1;
        self.has_given_up
            .set(is_only_busy_thread && state.active_shortage.as_ref().is_some_and(ActiveShortage::has_timed_out));
        self.has_given_up.get()
    }

    /// Puts work that could not start for lack of resources back at the front of the queue.
    ///
    /// The work is retried when another attempt finishes, or on the next call to [`SlotPool::replenish_threads`]. The
    /// current thread exits to free its own resources.
    pub(crate) fn requeue(
        &self,
        attempt: AttemptId,
        error: &io::Error,
        work: impl FnOnce(&SlotContext<'_>) + Send + 'static,
    ) {
        self.is_retiring.set(true);
        let mut state = lock(&self.shared.state);
        state.thread_slots.remove(&self.slot);
        state.queue.push_front((attempt, Box::new(work)));
        state.record_shortage(error);
    }
}

impl SlotBacklog {
    /// Returns true if there is more queued work than idle threads.
    pub(crate) fn has_queued_work(&self) -> bool {
        let state = lock(&self.0.state);
        state.queue.len() > state.idle_thread_count
    }
}

impl SlotPoolState {
    fn record_shortage(&mut self, error: &io::Error) {
        let running_tasks = self.thread_slots.len().saturating_sub(self.idle_thread_count) as u32;
        let previous_idle_since = self.active_shortage.take().and_then(|active| active.idle_since);
        let idle_since = (running_tasks == 0).then(|| previous_idle_since.unwrap_or_else(Instant::now));
        self.active_shortage = Some(ActiveShortage {
            shortage: ResourceShortage { running_tasks, reason: error.to_string() },
            idle_since,
            is_reported: false,
        });
    }
}

impl SlotPoolShared {
    /// Spawns a thread unless the pool is at its limit.
    ///
    /// If spawning fails, the work stays queued for an existing thread or a later one.
    fn spawn_thread(self: &Arc<Self>, state: &mut SlotPoolState) {
        if state.thread_slots.len() >= state.max_threads {
            return;
        }
        let slot = (1..).find(|slot| !state.thread_slots.contains(slot)).expect("some slot number is unused");
        let shared = Arc::clone(self);
        let thread_main = move || shared.run_thread(slot);
        match thread::Builder::new().name((self.thread_name)(slot)).stack_size(self.stack_bytes).spawn(thread_main) {
            Ok(_) => {
                state.thread_slots.insert(slot);
            }
            Err(error) => state.record_shortage(&error),
        }
    }

    /// The main loop of a pool thread.
    fn run_thread(self: &Arc<Self>, slot: u32) {
        let mut has_freed_resources = false;
        while let Some(work) = self.next_work(slot, has_freed_resources) {
            let context =
                SlotContext { slot, shared: self, is_retiring: Cell::new(false), has_given_up: Cell::new(false) };
            work(&context);
            if context.is_retiring.get() {
                return;
            }
            has_freed_resources = !context.has_given_up.get();
        }
        lock(&self.state).thread_slots.remove(&slot);
    }

    /// Blocks until there is work for this thread. Returns `None` if the thread should exit.
    ///
    /// `has_freed_resources` is true if the thread has just finished an attempt, which clears any shortage.
    fn next_work(&self, slot: u32, has_freed_resources: bool) -> Option<SlotWork> {
        let mut state = lock(&self.state);
        if has_freed_resources {
            state.active_shortage = None;
        }
        loop {
            if state.is_shut_down || slot as usize > state.max_threads {
                return None;
            }
            let may_start = state.start_deadline.is_none_or(|deadline| machine::uptime() < deadline);
            if may_start && let Some((_, work)) = state.queue.pop_front() {
                return Some(work);
            }
            state.idle_thread_count += 1;
            state = if may_start {
                self.state_changed.wait(state).unwrap_or_else(PoisonError::into_inner)
            } else {
                self.state_changed.wait_timeout(state, DEADLINE_POLL_INTERVAL).unwrap_or_else(PoisonError::into_inner).0
            };
            state.idle_thread_count -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::thread::ThreadId;

    use titan_proto::id::Epoch;

    use super::*;

    const RETIRE_THREAD: bool = true;
    const KEEP_THREAD: bool = false;

    fn new_pool(max_threads: u32) -> SlotPool {
        SlotPool::new(max_threads, |slot| format!("crew-{slot}"), 64 << 10)
    }

    fn attempt(number: u32) -> AttemptId {
        AttemptId { epoch: Epoch(1), number }
    }

    /// Runs work on the pool, and returns the ID and slot number of the thread that ran it.
    fn run_and_identify_thread(pool: &SlotPool, retire_thread: bool) -> (ThreadId, u32) {
        let (sender, receiver) = mpsc::channel();
        let work = move |context: &SlotContext<'_>| {
            if retire_thread {
                context.retire_thread();
            }
            sender.send((thread::current().id(), context.slot)).unwrap();
        };
        pool.submit(attempt(1), work);
        receiver.recv().unwrap()
    }

    /// Submits work that blocks until the returned sender is dropped.
    ///
    /// The returned receiver yields the slot number when the work starts.
    fn submit_blocking(pool: &SlotPool, number: u32) -> (mpsc::Sender<()>, mpsc::Receiver<u32>) {
        let (release_tx, release_rx) = mpsc::channel::<()>();
        let (started_tx, started_rx) = mpsc::channel();
        let work = move |context: &SlotContext<'_>| {
            started_tx.send(context.slot).unwrap();
            let _ = release_rx.recv();
        };
        pool.submit(attempt(number), work);
        (release_tx, started_rx)
    }

    #[test]
    fn thread_is_reused_until_retired() {
        let pool = new_pool(1);
        let (first_thread, first_slot) = run_and_identify_thread(&pool, KEEP_THREAD);
        assert_eq!(run_and_identify_thread(&pool, RETIRE_THREAD), (first_thread, first_slot));
        let (second_thread, second_slot) = run_and_identify_thread(&pool, KEEP_THREAD);
        assert!(second_thread != first_thread && second_slot == 1, "{second_thread:?} in slot {second_slot}");
    }

    #[test]
    fn retired_thread_is_replaced_when_work_is_queued() {
        let pool = new_pool(1);
        let (release_tx, release_rx) = mpsc::channel::<()>();
        let (finished_tx, finished_rx) = mpsc::channel::<()>();
        let work = move |context: &SlotContext<'_>| {
            let _ = release_rx.recv();
            context.retire_thread();
            drop(finished_tx);
        };
        pool.submit(attempt(1), work);
        let (_release_tx, started_rx) = submit_blocking(&pool, 2);
        drop(release_tx);
        assert!(finished_rx.recv().is_err());
        pool.replenish_threads();
        assert_eq!(started_rx.recv().unwrap(), 1);
    }

    #[test]
    fn concurrent_work_gets_distinct_slots_and_excess_is_queued() {
        let pool = new_pool(2);
        let running = [1, 2].map(|number| submit_blocking(&pool, number));
        let mut slots = running.each_ref().map(|(_, started_rx)| started_rx.recv().unwrap());
        slots.sort_unstable();
        assert_eq!(slots, [1, 2]);
        let [(_release_3, started_3), (_release_4, started_4)] = [3, 4].map(|number| submit_blocking(&pool, number));
        assert!(pool.backlog().has_queued_work());
        assert!(pool.withdraw(attempt(3)) && !pool.withdraw(attempt(3)) && !pool.withdraw(attempt(1)));
        drop(running);
        started_4.recv().unwrap();
        assert!(started_3.recv().is_err(), "attempt 3 was withdrawn");
        assert!(!pool.backlog().has_queued_work());
    }

    #[test]
    fn surplus_threads_exit_when_idle() {
        let pool = new_pool(2);
        let running = [1, 2].map(|number| submit_blocking(&pool, number));
        for (_, started_rx) in &running {
            assert!(started_rx.recv().unwrap() > 0);
        }
        pool.set_max_threads(1);
        drop(running);
        for _ in 0..10 {
            assert_eq!(run_and_identify_thread(&pool, KEEP_THREAD).1, 1);
        }
        pool.set_max_threads(2);
        let second_round = [3, 4].map(|number| submit_blocking(&pool, number));
        for (_, started_rx) in &second_round {
            assert!(started_rx.recv().unwrap() > 0);
        }
    }

    #[test]
    fn requeued_work_runs_first_once_thread_is_free() {
        let pool = new_pool(2);
        let (release_tx, started_rx) = submit_blocking(&pool, 1);
        started_rx.recv().unwrap();
        let (order_tx, order_rx) = mpsc::channel();
        let later_order_tx = order_tx.clone();
        let eagain = io::Error::from_raw_os_error(11);
        pool.submit(attempt(2), move |context| {
            context.requeue(attempt(2), &eagain, move |_| order_tx.send(2).unwrap());
        });
        let polls = std::iter::repeat_with(|| {
            thread::yield_now();
            pool.take_shortage()
        });
        assert_eq!(polls.flatten().next().unwrap().running_tasks, 1);
        assert!(pool.take_shortage().is_none(), "a shortage is reported only once");
        pool.set_max_threads(1);
        pool.submit(attempt(3), move |_| later_order_tx.send(3).unwrap());
        assert!(order_rx.try_recv().is_err() && pool.take_starved("h").is_empty(), "attempt 1 is still running");
        drop(release_tx);
        assert_eq!([order_rx.recv().unwrap(), order_rx.recv().unwrap()], [2, 3]);
    }

    #[test]
    fn dropping_pool_discards_queued_work() {
        let pool = new_pool(1);
        let (release_tx, started_rx) = submit_blocking(&pool, 1);
        started_rx.recv().unwrap();
        let (_release_tx, never_started_rx) = submit_blocking(&pool, 2);
        drop(pool);
        drop(release_tx);
        assert!(never_started_rx.recv().is_err());
    }

    #[test]
    fn no_work_starts_after_deadline() {
        let pool = new_pool(1);
        let now = machine::uptime();
        pool.set_start_deadline(Some(now));
        let (_release_tx, started_rx) = submit_blocking(&pool, 1);
        assert!(started_rx.recv_timeout(DEADLINE_POLL_INTERVAL * 2).is_err());
        pool.set_start_deadline(Some(now + Duration::from_secs(3_600)));
        started_rx.recv().unwrap();
    }
}
