//! Tests for the commands with which the user changes a running batch.

use super::resume::FailedTaskPolicy;
use super::*;
use crate::control::{ControlCommand, RequestId};
use crate::journal::RecoveredState;

impl ManagerHarness {
    /// Sends a control command, using the journal's length as a unique request ID.
    fn apply(&mut self, control: ControlCommand) -> &mut Self {
        self.handle(ManagerEvent::Control { request: RequestId(self.journal.len() as u64), control })
    }

    /// Confirms that the previous result of a retried task has been dropped, which allows the task to run again.
    fn confirm_reopen(&mut self, task: TaskId) -> &mut Self {
        self.handle(ManagerEvent::Reopened { task })
    }
}

#[test]
fn cancelled_task_reruns_on_resume_only_when_retrying_failures() {
    let cases = [(FailedTaskPolicy::Keep, vec![task(1)]), (FailedTaskPolicy::Retry, vec![task(0), task(1)])];
    for (policy, expected_tasks) in cases {
        let mut harness = ManagerHarness::new();
        harness
            .join(WORKER_1, SlotCount(2))
            .submit_tasks(2)
            .start(WORKER_1, attempt(1))
            .start(WORKER_1, attempt(2))
            .apply(ControlCommand::Cancel(vec![task(0)]));
        assert!(harness.has_sent(&ToAgent::Cancel { attempt: attempt(1) }));
        assert!(!harness.has_sent(&ToAgent::Cancel { attempt: attempt(2) }));
        let mut harness = harness.crash_and_resume_with(policy);
        assert_eq!(harness.submit_tasks(2).join(WORKER_1, SlotCount(2)).assigned_tasks(), expected_tasks);
    }
}

#[test]
fn host_of_cancelled_task_is_unconfirmed_until_it_reports_the_stop() {
    let mut harness = ManagerHarness::new();
    let unconfirmed_count =
        |harness: &ManagerHarness| RecoveredState::from_entries(harness.journal.clone()).assigned_attempts.len();
    harness.join(WORKER_1, SlotCount(1)).submit_tasks(2).start(WORKER_1, attempt(1));
    harness.apply(ControlCommand::Cancel(vec![task(0)]));
    let count_before = unconfirmed_count(&harness);
    harness.apply(ControlCommand::Pause).finish(WORKER_1, attempt(1), AttemptOutcome::Cancelled);
    assert_eq!(unconfirmed_count(&harness), count_before - 1);
}

#[test]
fn task_cancelled_while_waiting_for_dependency_never_starts() {
    let mut harness = ManagerHarness::new();
    let dependent = JobSpec { dependencies: vec![after_job(JOB_0)], ..fenced_job_without_retries(TaskCount(2)) };
    harness.join(WORKER_1, SlotCount(2)).submit_all(vec![fenced_job_without_retries(TaskCount(1)), dependent]);
    harness.apply(ControlCommand::Cancel(vec![task_in(JOB_1, 0)])).complete(WORKER_1, attempt(1));
    assert_eq!(harness.assigned_tasks(), [task_in(JOB_1, 1)]);
}

#[test]
fn cancelled_task_does_not_trigger_halt() {
    let mut harness = ManagerHarness::with_config(halt_now_config(HaltCondition::Failed(1)));
    harness.join(WORKER_1, SlotCount(2)).submit_tasks(2).apply(ControlCommand::Cancel(vec![task(0)]));
    harness.complete(WORKER_1, attempt(2));
    assert_eq!(harness.completion(), Some(BatchCompletion { completed: 1, cancelled: 1, ..DONE_DEFAULTS }));
}

#[test]
fn pause_recalls_queued_attempts_and_survives_resume() {
    let mut harness = ManagerHarness::new();
    harness.join(WORKER_1, SlotCount(1)).submit_tasks(4).start(WORKER_1, attempt(1)).apply(ControlCommand::Pause);
    assert!(harness.has_sent(&ToAgent::Recall { attempt: attempt(2) }));
    assert_eq!(harness.confirm_recall(WORKER_1, attempt(2)).complete(WORKER_1, attempt(1)).assignments(), []);
    let mut harness = harness.crash_and_resume();
    assert_eq!(harness.submit_tasks(4).join(WORKER_1, SlotCount(1)).assignments(), []);
    assert!(harness.manager.wait_reasons()[0].text.starts_with("the batch is paused"));
    assert_eq!(harness.apply(ControlCommand::Unpause).assigned_tasks()[0], task(1));
}

#[test]
fn user_drain_survives_handover_and_resume() {
    // A handover, which moves the batch to another manager, has its own set of draining hosts. `draining_attempt_count`
    // covers only that set.
    let mut harness = ManagerHarness::new();
    harness
        .join(WORKER_1, SlotCount(1))
        .submit_tasks(1)
        .start(WORKER_1, attempt(1))
        .apply(ControlCommand::Drain(vec![HOST_1]));
    assert_eq!(
        harness.manager.draining_attempt_count(),
        0,
        "a handover need not wait, because the next manager can adopt the task"
    );
    let mut harness = harness.crash_and_resume();
    harness.submit_tasks(1).join(WORKER_1, SlotCount(1));
    // Clearing the handover's set of draining hosts does not end the drain that the user requested.
    assert_eq!(harness.handle(ManagerEvent::Drain { hosts: BTreeSet::new() }).assignments(), []);
    assert_eq!(harness.manager.wait_reasons(), ["every host is being drained"]);
    assert_eq!(harness.apply(ControlCommand::Undrain(vec![HOST_1])).assigned_tasks(), [task(0)]);
}

#[test]
fn slot_override_applies_immediately_and_to_later_workers() {
    // A halt policy stops attempts from being queued on workers, so only free slots get attempts.
    let mut harness = ManagerHarness::with_config(halt_now_config(HaltCondition::Failed(1)));
    harness.join(WORKER_1, SlotCount(1)).submit_tasks(9).apply(ControlCommand::SetSlots(vec![HOST_1], 3));
    assert!(harness.has_sent(&ToAgent::SetSlots { slots: 3 }));
    assert_eq!(harness.assigned_tasks(), [task(1), task(2)]);
    harness
        .start(WORKER_1, attempt(1))
        .start(WORKER_1, attempt(2))
        .start(WORKER_1, attempt(3))
        .apply(ControlCommand::SetSlots(vec![HOST_1], 2));
    assert_eq!(harness.complete(WORKER_1, attempt(1)).assignments(), []);
    assert_eq!(harness.complete(WORKER_1, attempt(2)).assigned_tasks(), [task(3)]);
    let mut harness = harness.crash_and_resume();
    assert!(harness.submit_tasks(9).join(WORKER_1, SlotCount(8)).has_sent(&ToAgent::SetSlots { slots: 2 }));
}

#[test]
fn task_on_oversubscribed_host_still_fits_after_slots_are_lowered() {
    let oversubscribed = || WorkerCapacity { cores: 2, ..capacity(SlotCount(4)) };
    let job =
        || JobSpec { request: ResourceRequest { cpus: 4, ..ResourceRequest::default() }, ..test_job(TaskCount(2)) };
    let mut harness = ManagerHarness::new();
    harness.join_with_capacity(WORKER_1, oversubscribed()).submit(job()).start(WORKER_1, attempt(1));
    harness.apply(ControlCommand::SetSlots(vec![HOST_1], 2));
    assert_eq!(harness.complete(WORKER_1, attempt(1)).assigned_tasks(), [task(1)]);
    let mut harness = harness.crash_and_resume();
    assert_eq!(harness.submit(job()).join_with_capacity(WORKER_1, oversubscribed()).assigned_tasks(), [task(1)]);
}

#[test]
fn declaring_host_dead_skips_lease_wait() {
    let harness_with_unresponsive_host = || {
        let mut harness = ManagerHarness::new();
        harness
            .join(WORKER_1, SlotCount(1))
            .submit(fenced_job_without_retries(TaskCount(1)))
            .start(WORKER_1, attempt(1))
            .join(WORKER_2, SlotCount(1))
            .advance_with_heartbeats(&[WORKER_2], secs(35));
        assert!(harness.manager.lease_wait().is_some());
        harness
    };
    let declare_dead = ControlCommand::DeclareDead(vec![HOST_1]);
    let rerun = assignment(WORKER_2, attempt(2), task(0));
    assert_eq!(harness_with_unresponsive_host().apply(declare_dead.clone()).assignments(), [rerun]);
    assert_eq!(
        harness_with_unresponsive_host().disconnect(WORKER_1).apply(declare_dead.clone()).assignments(),
        [rerun]
    );

    // The declaration also survives a resume.
    let mut harness = harness_with_unresponsive_host();
    harness.apply(ControlCommand::Pause).disconnect(WORKER_1).apply(declare_dead);
    let mut harness = harness.crash_and_resume();
    harness
        .submit(fenced_job_without_retries(TaskCount(1)))
        .join(WORKER_2, SlotCount(1))
        .apply(ControlCommand::Unpause);
    assert_eq!(harness.assigned_tasks(), [task(0)]);
}

#[test]
fn retried_task_starts_after_reopen_and_survives_crash() {
    let mut harness = ManagerHarness::new();
    harness.join(WORKER_1, SlotCount(2)).submit(fenced_job_without_retries(TaskCount(2))).fail(
        WORKER_1,
        attempt(1),
        "exit 1",
    );
    let request = RequestId(harness.journal.len() as u64);
    assert_eq!(harness.apply(ControlCommand::Retry(vec![task(0)])).assignments(), []);
    assert!(harness.effects.contains(&ManagerEffect::Reopen { task: task(0) }));
    assert_eq!(harness.confirm_reopen(task(0)).assignments(), [assignment(WORKER_1, attempt(3), task(0))]);
    let mut harness = harness.crash_and_resume();
    harness
        .submit(fenced_job_without_retries(TaskCount(2)))
        .join_with(WorkerBuilder::new(WORKER_1, SlotCount(2)).with_clean_host());
    assert_eq!(harness.assigned_tasks(), [task(0), task(1)]);
    assert!(harness.manager.controls().has_applied(request));
}

#[test]
fn retry_restores_compacted_task_of_open_job() {
    let mut harness = ManagerHarness::new();
    harness
        .join(WORKER_1, SlotCount(3))
        .submit(JobSpec { is_closed: false, ..fenced_job_without_retries(TaskCount(3)) });
    harness.complete(WORKER_1, attempt(1)).fail(WORKER_1, attempt(2), "exit 1").fail(WORKER_1, attempt(3), "exit 1");
    // Growing the job compacts the state of its finished tasks.
    harness
        .handle(ManagerEvent::Grow { job: JOB_0, new_task_count: 1 })
        .apply(ControlCommand::Retry(vec![task(1)]))
        .confirm_reopen(task(1));
    assert_eq!(harness.assigned_tasks(), [task(1)]);
    assert_eq!(harness.manager.failed_tasks().collect::<Vec<_>>(), [task(2)]);
    assert_eq!(harness.manager.lifecycle(task(0)), TaskLifecycle::Completed);
}

/// Returns a command that adds one task for each of the parameter values.
fn add_values_command(values: &[&str]) -> ControlCommand {
    ControlCommand::AddValues(values.iter().map(|value| vec![value.as_bytes().to_vec()]).collect())
}

#[test]
fn added_values_extend_closed_job_immediately() {
    let mut harness = ManagerHarness::new();
    harness.join(WORKER_1, SlotCount(3)).submit(fenced_job_without_retries(TaskCount(1)));
    assert_eq!(harness.apply(add_values_command(&["a", "b"])).assigned_tasks(), [task(1), task(2)]);
    harness.complete(WORKER_1, attempt(1)).complete(WORKER_1, attempt(2)).complete(WORKER_1, attempt(3));
    assert_eq!(harness.completion(), Some(BatchCompletion { completed: 3, ..DONE_DEFAULTS }));
}

#[test]
fn added_values_wait_until_job_closes_and_survive_crash() {
    let job = JobSpec { is_closed: false, ..fenced_job_without_retries(TaskCount(1)) };
    let mut harness = ManagerHarness::new();
    assert_eq!(harness.submit(job.clone()).apply(add_values_command(&["a"])).manager.counts().total, 1);
    let wait_reason = "1 added task is waiting until the map has read all of its own input".into();
    assert!(harness.manager.wait_reasons().contains(&wait_reason));
    let mut harness = harness.crash_and_resume();
    harness
        .submit(job)
        .handle(ManagerEvent::Grow { job: JOB_0, new_task_count: 1 })
        .handle(ManagerEvent::Close { job: JOB_0 });
    assert_eq!(harness.manager.counts().total, 3);
    assert!(!harness.manager.wait_reasons().contains(&wait_reason));
    let mut recovered = RecoveredState::from_entries(harness.journal.clone());
    assert_eq!(recovered.take_values(task(2)), Some(vec![b"a".to_vec()]));
    assert_eq!(recovered.controls.pending_values().count(), 0);
}

#[test]
fn follower_keeps_attempt_count_of_cancelled_task() {
    let mut leader = ManagerHarness::new();
    leader.join(WORKER_1, SlotCount(1)).submit(fenced_job_without_retries(TaskCount(2))).start(WORKER_1, attempt(1));
    let outcome = leader.apply(ControlCommand::Cancel(vec![task(0)])).delivered_outcomes()[0].clone();
    assert_eq!(outcome.attempt_count, 1);
    let mut follower = ManagerHarness::with_config(ManagerConfig { is_follower: true, ..test_config() });
    follower.submit(fenced_job_without_retries(TaskCount(2)));
    follower.handle(ManagerEvent::Replicated(ManagerRecord::TaskFinished { outcome, summary: None }));
    assert_eq!(follower.delivered_outcomes()[0].attempt_count, 1);
}

#[test]
fn follower_appends_values_once_even_after_last_task_finishes() {
    let mut leader = ManagerHarness::new();
    leader
        .join(WORKER_1, SlotCount(2))
        .submit(fenced_job_without_retries(TaskCount(1)))
        .apply(add_values_command(&["a"]))
        .complete(WORKER_1, attempt(1));
    let records = leader.journal.into_iter().filter_map(|entry| match entry {
        JournalEntry::Manager { record, .. } => Some(record),
        _ => None,
    });
    let (finish_records, other_records): (Vec<_>, Vec<_>) =
        records.partition(|record| matches!(record, ManagerRecord::TaskFinished { .. }));
    // A follower schedules nothing, and only replays the leader's journal records.
    let mut follower = ManagerHarness::with_config(ManagerConfig { is_follower: true, ..test_config() });
    follower.submit(fenced_job_without_retries(TaskCount(1)));
    // The original task finishes first. The records that add the value then arrive twice.
    for record in finish_records.iter().chain(&other_records).chain(&other_records) {
        follower.handle(ManagerEvent::Replicated(record.clone()));
    }
    assert_eq!(follower.manager.counts().total, 2);
    assert_eq!(follower.manager.counts().completed, 1);
    assert_eq!(RecoveredState::from_entries(follower.journal).controls.pending_values().count(), 0);
}

#[test]
fn retry_restores_dependents_cancelled_by_failure() {
    for dependency_on in [after_job, after_matching_task] {
        let mut harness = ManagerHarness::new();
        let job_depending_on =
            |job| JobSpec { dependencies: vec![dependency_on(job)], ..fenced_job_without_retries(TaskCount(1)) };
        let jobs = vec![
            fenced_job_without_retries(TaskCount(1)),
            job_depending_on(JOB_0),
            job_depending_on(JOB_1),
            fenced_job_without_retries(TaskCount(1)),
        ];
        harness.join(WORKER_1, SlotCount(2)).submit_all(jobs).fail(WORKER_1, attempt(1), "exit 1");
        assert_eq!(harness.manager.counts().cancelled, 2);
        harness
            .apply(ControlCommand::Retry(vec![task(0)]))
            .confirm_reopen(task_in(JOB_2, 0))
            .confirm_reopen(task_in(JOB_1, 0));
        assert_eq!(harness.confirm_reopen(task(0)).assigned_tasks(), [task(0)]);
        assert_eq!(harness.complete(WORKER_1, attempt(3)).assigned_tasks(), [task_in(JOB_1, 0)]);
        assert_eq!(harness.complete(WORKER_1, attempt(4)).assigned_tasks(), [task_in(JOB_2, 0)]);
        harness.complete(WORKER_1, attempt(5)).complete(WORKER_1, attempt(2));
        assert_eq!(harness.completion(), Some(BatchCompletion { completed: 4, ..DONE_DEFAULTS }));
    }
}

#[test]
fn dependents_stay_cancelled_while_another_failure_remains() {
    let mut harness = ManagerHarness::new();
    let dependent = JobSpec { dependencies: vec![after_job(JOB_0)], ..fenced_job_without_retries(TaskCount(1)) };
    harness.join(WORKER_1, SlotCount(3)).submit_all(vec![fenced_job_without_retries(TaskCount(3)), dependent]);
    harness
        .fail(WORKER_1, attempt(1), "exit 1")
        .fail(WORKER_1, attempt(2), "exit 1")
        .apply(ControlCommand::Retry(vec![task(0)]))
        .confirm_reopen(task_in(JOB_1, 0));
    assert_eq!(harness.manager.lifecycle(task_in(JOB_1, 0)), TaskLifecycle::Cancelled);
    let last_outcome = harness.delivered_outcomes().into_iter().rfind(|outcome| outcome.task.job == JOB_1).unwrap();
    assert_eq!(last_outcome.reason.as_deref(), Some("task job:2 FAILED"), "the reason is the failure that remains");
    harness.apply(ControlCommand::Retry(vec![task(1)]));
    assert_eq!(harness.manager.lifecycle(task_in(JOB_1, 0)), TaskLifecycle::Pending);
}

#[test]
fn task_failed_by_crash_limit_is_retried_after_lease() {
    let mut harness = ManagerHarness::with_config(ManagerConfig { crash_limit: 1, ..test_config() });
    harness
        .join(WORKER_1, SlotCount(1))
        .join(WORKER_2, SlotCount(1))
        .submit(fenced_job_without_retries(TaskCount(2)))
        .start(WORKER_1, attempt(1))
        .start(WORKER_2, attempt(2))
        .join(WORKER_3, SlotCount(1))
        .disconnect(WORKER_1);
    assert_eq!(harness.apply(ControlCommand::Retry(vec![task(0)])).confirm_reopen(task(0)).assignments(), []);
    // The lost attempt may run until its lease of 60 s expires, so the retry waits for the lease plus a margin.
    harness.advance_with_heartbeats(&[WORKER_2, WORKER_3], secs(60));
    assert_eq!(harness.manager.lifecycle(task(0)), TaskLifecycle::Pending);
    harness.advance_with_heartbeats(&[WORKER_2, WORKER_3], secs(15));
    assert_eq!(harness.manager.lifecycle(task(0)), TaskLifecycle::Scheduled);
}
