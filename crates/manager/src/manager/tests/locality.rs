//! Tests for the policy that runs a task on the host that has its inputs.

use super::*;
use crate::event::CachedBytes;

/// The bytes that are transferred in one second before any rate is measured.
const ONE_SECOND_BYTES: u64 = 12_500_000;

/// Returns a harness with three idle single-slot workers.
fn three_workers(policy: Placement) -> ManagerHarness {
    let mut harness = ManagerHarness::with_config(ManagerConfig { policy, ..test_config() });
    // An open job keeps the batch from finishing.
    harness.submit(open_job(TaskCount(0)));
    harness.join(WORKER_1, SlotCount(1)).join(WORKER_2, SlotCount(1)).join(WORKER_3, SlotCount(1));
    harness
}

/// Returns a job whose tasks cannot be queued on a busy worker.
fn unqueueable_job(task_count: TaskCount) -> JobSpec {
    JobSpec { request: ResourceRequest { memory_bytes: 1, ..ResourceRequest::default() }, ..test_job(task_count) }
}

/// Returns a harness in which worker 1 runs `attempt(1)`, and the first task of `job` is `attempt(2)` on worker 2.
fn busy_worker_1(job: JobSpec) -> ManagerHarness {
    let mut harness = three_workers(Placement::Locality);
    harness.submit(test_job(TaskCount(1))).start(WORKER_1, attempt(1)).submit(job);
    harness
}

/// Returns the inputs that each host has, given as their transfer time in seconds.
fn cached(seconds_by_host: &[(HostId, u64)]) -> CachedBytes {
    seconds_by_host.iter().map(|&(host, seconds)| (host, seconds * ONE_SECOND_BYTES)).collect()
}

impl ManagerHarness {
    /// Returns a staged attempt to the manager, as the driver does.
    fn locate(&mut self, worker: WorkerId, attempt: AttemptId, cached_bytes: CachedBytes) -> &mut Self {
        assert!(self.manager.prefers_other_host(attempt, &cached_bytes));
        self.handle(ManagerEvent::InputsElsewhere { worker, attempt, cached_bytes })
    }

    /// Asserts that the next wakeup is due after `delay`, and sends its tick.
    fn wake_up_after(&mut self, delay: Duration) -> &mut Self {
        assert_eq!(self.manager.next_wakeup(), Some(self.now + delay));
        self.advance_without_ticks(delay).handle(ManagerEvent::Tick)
    }
}

#[test]
fn task_moves_once_to_host_that_lacks_fewest_bytes() {
    let mut harness = three_workers(Placement::Locality);
    harness.submit_tasks(1).locate(WORKER_1, attempt(1), cached(&[(HOST_2, 1), (HOST_3, 2)]));
    assert_eq!(harness.assigned_workers(), [WORKER_3]);
    assert_eq!(harness.manager.jobs[task_in(JOB_1, 0)].attempt_count, 1);
    assert!(!harness.manager.prefers_other_host(attempt(2), &cached(&[(HOST_2, 9)])));
    assert_eq!(harness.start(WORKER_3, attempt(2)).manager.next_wakeup(), None);
}

#[test]
fn released_policies_ignore_where_inputs_are() {
    for policy in [Placement::LeastLoaded, Placement::RoundRobin, Placement::BinPacking] {
        let mut harness = three_workers(policy);
        assert!(!harness.submit_tasks(1).manager.prefers_other_host(attempt(1), &cached(&[(HOST_3, 9)])));
    }
}

#[test]
fn task_stays_unless_usable_host_has_much_more() {
    let mut harness = three_workers(Placement::Locality);
    harness.submit_tasks(1).kill(WORKER_3);
    for cached_bytes in [cached(&[(HOST_1, 1), (HOST_2, 1)]), [(HOST_2, 1_000)].into(), cached(&[(HOST_3, 9)])] {
        assert!(!harness.manager.prefers_other_host(attempt(1), &cached_bytes), "{cached_bytes:?}");
    }
}

#[test]
fn task_waits_for_busy_host_as_long_as_the_transfer_takes() {
    let mut harness = busy_worker_1(unqueueable_job(TaskCount(1)));
    harness.locate(WORKER_2, attempt(2), cached(&[(HOST_1, 3), (HOST_3, 1)]));
    assert_eq!(harness.assignments(), []);
    assert_eq!(harness.wake_up_after(secs(2)).assigned_workers(), [WORKER_3]);
}

#[test]
fn task_is_queued_on_busy_host_and_recalled_after_the_wait() {
    let mut harness = busy_worker_1(test_job(TaskCount(1)));
    harness.locate(WORKER_2, attempt(2), cached(&[(HOST_1, 3)]));
    assert_eq!(harness.assigned_workers(), [WORKER_1]);
    let recall = ToAgent::Recall { attempt: attempt(3) };
    assert!(!harness.has_sent(&recall));
    assert!(harness.wake_up_after(secs(3)).has_sent(&recall));
    assert_eq!(harness.confirm_recall(WORKER_1, attempt(3)).assigned_workers(), [WORKER_2]);
}

#[test]
fn waiting_task_leaves_idle_workers_to_other_tasks() {
    let mut harness = busy_worker_1(unqueueable_job(TaskCount(3)));
    harness.locate(WORKER_2, attempt(2), cached(&[(HOST_1, 3)]));
    assert_eq!(harness.assignments(), [assignment(WORKER_2, attempt(4), task_in(JOB_2, 2))]);
    harness.complete(WORKER_1, attempt(1));
    assert_eq!(harness.assignments(), [assignment(WORKER_1, attempt(5), task_in(JOB_2, 0))]);
}

#[test]
fn wait_ends_when_preferred_host_is_lost() {
    let mut harness = busy_worker_1(unqueueable_job(TaskCount(1)));
    harness.locate(WORKER_2, attempt(2), cached(&[(HOST_1, 3)])).kill(WORKER_1);
    assert!(harness.assigned_tasks().contains(&task_in(JOB_2, 0)));
}

#[test]
fn free_worker_takes_its_own_task_before_an_overdue_one() {
    let mut harness = busy_worker_1(unqueueable_job(TaskCount(4)));
    harness.locate(WORKER_2, attempt(2), cached(&[(HOST_1, 1)]));
    harness.locate(WORKER_3, attempt(3), cached(&[(HOST_2, 1)]));
    harness.wake_up_after(secs(1)).complete(WORKER_2, attempt(4));
    assert_eq!(harness.assigned_tasks(), [task_in(JOB_2, 1)]);
}

#[test]
fn wait_follows_combined_rate_of_concurrent_results() {
    let mut harness = busy_worker_1(test_job(TaskCount(2)));
    harness.start(WORKER_2, attempt(2)).start(WORKER_3, attempt(3)).advance_without_ticks(secs(9));
    // Both tasks ran for one second, so 2 MB took eight seconds.
    let summary = ResultSummary { size_bytes: 1_000_000, crc: 0, run_time_us: 1_000_000 };
    harness.finish(WORKER_2, attempt(2), AttemptOutcome::Completed(summary));
    harness.finish(WORKER_3, attempt(3), AttemptOutcome::Completed(summary));
    harness.submit_tasks(1).locate(WORKER_2, attempt(4), [(HOST_1, 1_000_000)].into());
    let wait = harness.manager.next_wakeup().unwrap().since(harness.now);
    assert!(wait.abs_diff(secs(4)) < Duration::from_millis(200), "{wait:?}");
}
