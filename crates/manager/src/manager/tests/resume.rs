//! Tests for resuming a batch from its journal after the manager has crashed.
//!
//! A reconnecting agent offers the attempts that it still holds, and the new manager *adopts* (takes over) those that
//! it needs. A *fenced* task is one whose attempts must never overlap.

use super::*;
use crate::journal::RecoveredState;

/// Extra time that a fenced task waits after the lease of its previous agent has expired.
const LEASE_MARGIN: Duration = secs(10);

/// How a resumed batch treats its FAILED tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FailedTaskPolicy {
    /// They stay FAILED.
    Keep,
    /// They run again.
    Retry,
}

impl ManagerHarness {
    /// Replaces the manager with one in epoch 2 that resumes from the journal. The test must resubmit its jobs.
    pub(super) fn crash_and_resume(self) -> Self {
        self.crash_and_resume_with(FailedTaskPolicy::Keep)
    }

    pub(super) fn crash_and_resume_with(self, policy: FailedTaskPolicy) -> Self {
        let epoch = Epoch(2);
        let mut journal = self.journal;
        journal.push(manager_started(epoch.0, policy == FailedTaskPolicy::Retry));
        let mut recovered = RecoveredState::from_entries(journal.clone());
        // The state has the epoch of the new start entry, but `Manager::resumed` expects that of the previous manager.
        recovered.epoch = Epoch(1);
        // These are the unreported failures of tasks that are now retried. They need not be delivered again, because
        // these tests leave no partially printed output.
        recovered.superseded_failures.clear();
        let manager = Manager::resumed(ManagerConfig { epoch, ..test_config() }, recovered);
        Self { manager, journal, ..self }
    }

    /// Like [`Self::crash_and_resume`], but also launches all hosts of the previous manager.
    pub(super) fn crash_and_relaunch_hosts(self) -> Self {
        let hosts: Vec<HostId> = self.manager.hosts.keys().copied().collect();
        let mut resumed_harness = self.crash_and_resume();
        for host in hosts {
            resumed_harness.launch_host(host);
        }
        resumed_harness
    }

    /// Journals that the task's outcome has been shown to the user.
    fn mark_reported(&mut self, task: TaskId) -> &mut Self {
        self.journal.push(JournalEntry::TaskReported { task });
        self
    }
}

#[test]
fn resume_skips_completed_tasks_and_redelivers_unreported_outcomes() {
    let mut harness = ManagerHarness::new();
    harness
        .join(WORKER_1, SlotCount(2))
        .submit(job_without_retries(TaskCount(4)))
        .complete(WORKER_1, attempt(1))
        .complete(WORKER_1, attempt(2))
        .mark_reported(task(0));
    let mut harness = harness.crash_and_resume();
    harness.submit(job_without_retries(TaskCount(4)));
    let redelivered_tasks: Vec<TaskId> = harness.delivered_outcomes().iter().map(|outcome| outcome.task).collect();
    assert_eq!(redelivered_tasks, [task(1)]);
    harness.join(WORKER_2, SlotCount(4));
    assert_eq!(harness.assigned_tasks(), [task(2), task(3)]);
    for number in [1, 2] {
        harness.complete(WORKER_2, epoch_2_attempt(number));
    }
    assert_eq!(harness.completion(), Some(BatchCompletion { completed: 4, ..DONE_DEFAULTS }));
}

#[test]
fn resume_commits_accepted_result_without_worker() {
    let job = || JobSpec { commits_outputs: true, ..job_without_retries(TaskCount(1)) };
    let mut harness = ManagerHarness::new();
    harness.join(WORKER_1, SlotCount(1)).submit(job()).complete(WORKER_1, attempt(1));
    let mut harness = harness.crash_and_resume();
    harness.submit(job());
    assert!(harness.effects.contains(&ManagerEffect::Commit { task: task(0) }));
    harness.handle(ManagerEvent::Committed { task: task(0), error: None });
    let [outcome] = &harness.delivered_outcomes()[..] else { panic!("{:?}", harness.effects) };
    assert_eq!(outcome.attempt, Some(attempt(1)));
    assert_eq!(outcome.host, Some(HOST_1));
    assert_eq!(outcome.state, TaskLifecycle::Completed);
    assert_eq!(harness.completion(), Some(BatchCompletion { completed: 1, ..DONE_DEFAULTS }));
}

#[test]
fn failed_tasks_rerun_only_when_resume_retries_them() {
    let fail_one_task_and_cancel = || {
        let mut harness = ManagerHarness::new();
        harness.join(WORKER_1, SlotCount(4)).submit(job_without_retries(TaskCount(4)));
        harness.fail(WORKER_1, attempt(1), "exit 1").mark_reported(task(0)).handle(ManagerEvent::Cancel);
        harness
    };
    let mut harness = fail_one_task_and_cancel().crash_and_resume();
    harness.submit(job_without_retries(TaskCount(4))).join(WORKER_2, SlotCount(4));
    assert_eq!(harness.manager.lifecycle(task(0)), TaskLifecycle::Failed);
    assert_eq!(harness.manager.counts().scheduled, 3);
    let mut harness = fail_one_task_and_cancel().crash_and_resume_with(FailedTaskPolicy::Retry);
    harness.submit(job_without_retries(TaskCount(4))).join(WORKER_2, SlotCount(4));
    assert_eq!(harness.manager.counts().scheduled, 4);
}

#[test]
fn failed_attempts_count_against_retries_after_resume() {
    let mut harness = ManagerHarness::new();
    let job = || JobSpec { retries: 1, ..test_job(TaskCount(1)) };
    harness.join(WORKER_1, SlotCount(1)).submit(job()).fail(WORKER_1, attempt(1), "exit 1");
    let mut harness = harness.crash_and_resume();
    harness.submit(job()).join(WORKER_2, SlotCount(1)).fail(WORKER_2, epoch_2_attempt(1), "exit 1");
    assert_eq!(harness.completion(), Some(BatchCompletion { failed: 1, ..DONE_DEFAULTS }));
    assert_eq!(harness.delivered_outcomes()[0].attempt_count, 2);
}

#[test]
fn journaled_failure_counts_once_when_agent_reports_it_again() {
    let mut harness = ManagerHarness::new();
    let job = || JobSpec { retries: 1, ..test_job(TaskCount(1)) };
    harness.join(WORKER_1, SlotCount(1)).submit(job()).fail(WORKER_1, attempt(1), "exit 1");
    let mut harness = harness.crash_and_resume();
    let held_attempts = vec![finished_attempt(attempt(1), task(0))];
    harness
        .submit(job())
        .join_with(WorkerBuilder::new(WORKER_1, SlotCount(1)).with_clean_host().with_held_attempts(held_attempts));
    assert!(harness.has_sent(&ToAgent::Forget { attempt: attempt(1) }));
    harness.complete(WORKER_1, epoch_2_attempt(1));
    assert_eq!(harness.completion(), Some(BatchCompletion { completed: 1, ..DONE_DEFAULTS }));
}

#[test]
fn fenced_tasks_wait_for_lease_of_previous_agent() {
    let job = || fenced_job_without_retries(TaskCount(2));
    let mut harness = ManagerHarness::new();
    harness.join(WORKER_1, SlotCount(2)).submit(job()).start(WORKER_1, attempt(1));
    let mut harness = harness.crash_and_resume();
    harness.submit(job());
    // Both tasks must wait: one was running, and the other may have started without the manager's knowledge.
    let lease_wait_duration = test_config().lease + LEASE_MARGIN;
    let report_delay = secs(10);
    let lease_wait_report =
        ManagerReport::TasksHeld { host: HOST_1, task_count: 2, max_delay: lease_wait_duration - report_delay };
    assert!(
        !harness.has_reported(&lease_wait_report),
        "the report is delayed because the host usually reconnects quickly"
    );
    harness.join(WORKER_2, SlotCount(4));
    assert_eq!(harness.assignments(), []);
    assert!(harness.advance(report_delay).has_reported(&lease_wait_report));
    harness.advance(lease_wait_duration - report_delay).join(WORKER_3, SlotCount(4));
    assert_eq!(harness.assignments().len(), 2);
}

#[test]
fn fenced_task_waits_until_attempt_on_late_host_stops() {
    let job = || fenced_job_without_retries(TaskCount(1));
    let mut harness = ManagerHarness::new();
    harness.join(WORKER_1, SlotCount(1)).submit(job()).start(WORKER_1, attempt(1));
    let mut harness = harness.crash_and_resume();
    let lease_wait_duration = test_config().lease + LEASE_MARGIN;
    harness.submit(job()).advance(lease_wait_duration).join(WORKER_2, SlotCount(1));
    assert_eq!(harness.assignments().len(), 1);
    // Host 1 was suspended, so its agent has not noticed yet that the lease has expired.
    let held_attempts = vec![running_attempt(attempt(1), task(0))];
    harness.join_with(WorkerBuilder::new(WORKER_3, SlotCount(1)).on_host(HOST_1).with_held_attempts(held_attempts));
    assert!(harness.has_sent(&ToAgent::Cancel { attempt: attempt(1) }));
    harness.confirm_recall(WORKER_2, epoch_2_attempt(1));
    assert_eq!(harness.assignments(), []);
    harness.finish(WORKER_3, attempt(1), AttemptOutcome::Cancelled);
    assert_eq!(harness.assignments().len(), 1);
}

#[test]
fn joining_on_clean_host_releases_fenced_tasks() {
    let job = || fenced_job_without_retries(TaskCount(2));
    let mut harness = ManagerHarness::new();
    harness.join(WORKER_1, SlotCount(2)).submit(job());
    let mut harness = harness.crash_and_resume();
    harness.submit(job()).join(WORKER_2, SlotCount(4));
    assert_eq!(harness.assignments(), []);
    // A clean host is one on which all earlier attempts are known to have exited.
    harness.join_with(WorkerBuilder::new(WORKER_3, SlotCount(1)).on_host(HOST_1).with_clean_host());
    assert_eq!(harness.assignments().len(), 2);
}

#[test]
fn resume_adopts_running_attempts_and_drops_obsolete_ones() {
    let job = || fenced_job_without_retries(TaskCount(3));
    let mut harness = ManagerHarness::new();
    harness
        .join(WORKER_1, SlotCount(3))
        .submit(job())
        .start(WORKER_1, attempt(1))
        .start(WORKER_1, attempt(2))
        .complete(WORKER_1, attempt(3));
    let mut harness = harness.crash_and_resume();
    harness.submit(job());
    let held_attempts = vec![
        running_attempt(attempt(1), task(0)),
        running_attempt(attempt(3), task(2)),
        running_attempt(attempt(9), task(77)),
    ];
    harness.join_with(
        WorkerBuilder::new(WORKER_2, SlotCount(3)).on_host(HOST_1).with_clean_host().with_held_attempts(held_attempts),
    );
    assert!(harness.has_sent(&ToAgent::Adopt { attempt: attempt(1), task: task(0), received_bytes: 0 }));
    // The task of attempt 3 has already completed, so the attempt is cancelled. The task of attempt 9 does not exist.
    assert!(harness.has_sent(&ToAgent::Cancel { attempt: attempt(3) }));
    assert!(harness.has_sent(&ToAgent::Cancel { attempt: attempt(9) }));
    // The agent no longer holds the attempt of task 1, so that task restarts immediately.
    assert_eq!(harness.assignments(), [assignment(WORKER_2, epoch_2_attempt(1), task(1))]);
    harness.complete(WORKER_2, attempt(1));
    assert_eq!(harness.manager.lifecycle(task(0)), TaskLifecycle::Completed);
    assert_eq!(harness.delivered_outcomes()[0].attempt, Some(attempt(1)));
}

#[test]
fn duplicate_attempt_on_same_host_is_cancelled() {
    let mut harness = ManagerHarness::new();
    harness.join(WORKER_1, SlotCount(2)).submit_tasks(1);
    let mut harness = harness.crash_and_resume();
    let held_attempts = vec![running_attempt(attempt(1), task(0)), running_attempt(attempt(2), task(0))];
    harness
        .submit_tasks(1)
        .join_with(WorkerBuilder::new(WORKER_2, SlotCount(2)).on_host(HOST_1).with_held_attempts(held_attempts));
    assert!(harness.has_sent(&ToAgent::Adopt { attempt: attempt(1), task: task(0), received_bytes: 0 }));
    assert!(harness.has_sent(&ToAgent::Cancel { attempt: attempt(2) }));
}

#[test]
fn resume_does_not_wait_for_attempts_of_dead_worker() {
    let job = || fenced_job_without_retries(TaskCount(4));
    let mut harness = ManagerHarness::new();
    harness.join(WORKER_1, SlotCount(4)).submit(job()).kill(WORKER_1);
    let mut harness = harness.crash_and_resume();
    harness.submit(job()).join(WORKER_2, SlotCount(4));
    assert_eq!(harness.assignments().len(), 4);
}

#[test]
fn resume_restores_dependency_progress() {
    let jobs = || {
        vec![
            job_without_retries(TaskCount(2)),
            JobSpec { dependencies: vec![after_job(JOB_0)], ..test_job(TaskCount(1)) },
        ]
    };

    // One of the two upstream tasks completes before the crash.
    let mut harness = ManagerHarness::new();
    harness.join(WORKER_1, SlotCount(2)).submit_all(jobs()).complete(WORKER_1, attempt(1));
    let mut harness = harness.crash_and_resume();
    harness.submit_all(jobs()).join(WORKER_2, SlotCount(4));
    assert_eq!(harness.assignments(), [assignment(WORKER_2, epoch_2_attempt(1), task(1))]);
    harness.complete(WORKER_2, epoch_2_attempt(1));
    assert_eq!(harness.assignments(), [assignment(WORKER_2, epoch_2_attempt(2), task_in(JOB_1, 0))]);

    // Both upstream tasks complete before the crash.
    let mut harness = ManagerHarness::new();
    harness
        .join(WORKER_1, SlotCount(2))
        .submit_all(jobs())
        .complete(WORKER_1, attempt(1))
        .complete(WORKER_1, attempt(2));
    let mut harness = harness.crash_and_resume();
    harness.submit_all(jobs()).join(WORKER_2, SlotCount(4));
    assert_eq!(harness.assignments(), [assignment(WORKER_2, epoch_2_attempt(1), task_in(JOB_1, 0))]);
}

#[test]
fn unschedulable_adopted_task_fails_without_affecting_other_tasks() {
    let dependent = JobSpec { dependencies: vec![after_matching_task(JOB_0)], ..test_job(TaskCount(1)) };
    let jobs = vec![test_job(TaskCount(1)), dependent, test_job(TaskCount(3))];
    let mut harness = ManagerHarness::new().crash_and_resume();
    harness.submit_all(jobs);
    // The journal has no result for the upstream task, so that task reruns while the dependent's attempt is adopted.
    let held_attempts = vec![running_attempt(attempt(1), task_in(JOB_1, 0))];
    harness
        .join(WORKER_2, SlotCount(1))
        .join_with(WorkerBuilder::new(WORKER_1, SlotCount(1)).with_held_attempts(held_attempts));
    // The full disk excludes host 1 for the dependent task, and host 2 goes down, so no host can run that task.
    harness.finish(WORKER_1, attempt(1), AttemptOutcome::host_degraded("its disk is full")).mark_host_down(HOST_2);
    // Complete the other tasks' attempts until the batch finishes.
    let completion = (2..20).find_map(|number| harness.complete(WORKER_1, epoch_2_attempt(number)).completion());
    assert_eq!(completion, Some(BatchCompletion { completed: 4, failed: 1, ..DONE_DEFAULTS }));
}

#[test]
fn resuming_completed_batch_finishes_immediately() {
    let mut harness = ManagerHarness::new();
    harness.join(WORKER_1, SlotCount(4)).submit(job_without_retries(TaskCount(4)));
    for number in 1..=4 {
        harness.complete(WORKER_1, attempt(number)).mark_reported(task(number - 1));
    }
    let mut harness = harness.crash_and_resume();
    harness.submit(job_without_retries(TaskCount(4)));
    assert_eq!(harness.completion(), Some(BatchCompletion { completed: 4, ..DONE_DEFAULTS }));
}
