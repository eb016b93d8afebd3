//! Tests for dependencies between jobs and between their tasks.

use super::*;

/// Returns a job without retries that has one dependency.
fn dependent_job(task_count: TaskCount, dependency: JobDependency) -> JobSpec {
    JobSpec { dependencies: vec![dependency], ..job_without_retries(task_count) }
}

#[test]
fn job_dependency_waits_for_all_upstream_tasks() {
    let mut harness = ManagerHarness::new();
    harness.join(WORKER_1, SlotCount(4)).submit_tasks(2).submit(dependent_job(TaskCount(2), after_job(JOB_0)));
    assert_eq!(harness.assigned_tasks(), []);
    harness.complete(WORKER_1, attempt(1));
    assert_eq!(harness.assigned_tasks(), []);
    harness.complete(WORKER_1, attempt(2));
    assert_eq!(harness.assigned_tasks(), [task_in(JOB_1, 0), task_in(JOB_1, 1)]);
}

#[test]
fn per_task_dependency_waits_only_for_matching_task() {
    let mut harness = ManagerHarness::new();
    harness
        .join(WORKER_1, SlotCount(3))
        .submit_tasks(3)
        .submit(dependent_job(TaskCount(3), after_matching_task(JOB_0)))
        .complete(WORKER_1, attempt(2));
    assert_eq!(harness.assigned_tasks(), [task_in(JOB_1, 1)]);
    harness.complete(WORKER_1, attempt(1));
    assert_eq!(harness.assigned_tasks(), [task_in(JOB_1, 0)]);
}

#[test]
fn failure_cancels_dependents_transitively() {
    let mut harness = ManagerHarness::new();
    harness
        .submit(job_without_retries(TaskCount(3)))
        .submit(dependent_job(TaskCount(3), after_matching_task(JOB_0)))
        .submit(dependent_job(TaskCount(3), after_matching_task(JOB_1)))
        .submit(dependent_job(TaskCount(1), after_any_outcome(JOB_2)))
        .submit(dependent_job(TaskCount(1), after_job(JOB_2)))
        .join(WORKER_1, SlotCount(3));
    harness.fail(WORKER_1, attempt(2), "no");
    let outcomes = harness.delivered_outcomes();
    let reasons: Vec<_> = outcomes.iter().map(|outcome| (outcome.task.job, outcome.reason.as_deref())).collect();
    // Every job is named "job", and messages number tasks from 1.
    let expected_reasons = [
        (JOB_0, Some("no")),
        (JOB_1, Some("task job:2 FAILED")),
        (JOB_2, Some("task job:2 CANCELLED")),
        (JobId(4), Some("task job:2 CANCELLED")),
    ];
    assert_eq!(reasons, expected_reasons);
    // Complete the two remaining tasks of each of jobs 0, 1 and 2.
    for number in [1, 3, 4, 5, 6, 7] {
        harness.complete(WORKER_1, attempt(number));
    }
    assert_eq!(harness.assigned_tasks(), [task_in(JOB_3, 0)], "job 3 accepts any outcome of job 2");
    harness.complete(WORKER_1, attempt(8));
    assert_eq!(harness.completion(), Some(BatchCompletion { completed: 7, failed: 1, cancelled: 3, ..DONE_DEFAULTS }));
}

#[test]
fn dependency_on_open_job_waits_until_job_closes() {
    let mut harness = ManagerHarness::new();
    harness.submit(open_job(TaskCount(1))).submit(dependent_job(TaskCount(1), after_job(JOB_0)));
    harness.join(WORKER_1, SlotCount(1)).complete(WORKER_1, attempt(1));
    assert_eq!(harness.assigned_tasks(), []);
    harness.handle(ManagerEvent::Grow { job: JOB_0, new_task_count: 1 }).complete(WORKER_1, attempt(2));
    assert_eq!(harness.assigned_tasks(), []);
    harness.handle(ManagerEvent::Close { job: JOB_0 });
    assert_eq!(harness.assigned_tasks(), [task_in(JOB_1, 0)]);
}

#[test]
fn per_task_dependency_applies_to_tasks_added_later() {
    let mut harness = ManagerHarness::new();
    harness.submit_tasks(2).submit(JobSpec {
        is_closed: false,
        dependencies: vec![after_matching_task(JOB_0)],
        ..test_job(TaskCount(0))
    });
    harness
        .join(WORKER_1, SlotCount(2))
        .complete(WORKER_1, attempt(1))
        .handle(ManagerEvent::Grow { job: JOB_1, new_task_count: 3 });
    assert_eq!(harness.assigned_tasks(), [task_in(JOB_1, 0)]);
    assert_eq!(harness.delivered_outcomes()[0].reason.as_deref(), Some("job has no task 3"));
    harness.complete(WORKER_1, attempt(2));
    assert_eq!(harness.assigned_tasks(), [task_in(JOB_1, 1)]);
}

#[test]
fn dependency_on_finished_job_resolves_immediately() {
    let mut harness = ManagerHarness::new();
    harness.join(WORKER_1, SlotCount(1)).submit(open_job(TaskCount(0)));
    harness.submit(job_without_retries(TaskCount(1))).fail(WORKER_1, attempt(1), "no");
    harness.submit(dependent_job(TaskCount(2), after_job(JOB_1)));
    assert_eq!(harness.delivered_outcomes().len(), 2);
    harness.submit(dependent_job(TaskCount(1), after_any_outcome(JOB_1)));
    assert_eq!(harness.assigned_tasks(), [task_in(JOB_3, 0)]);
}

#[test]
fn per_task_dependency_scales_to_million_tasks() {
    let mut harness = ManagerHarness::new();
    for job in [test_job(TaskCount(1_000_000)), dependent_job(TaskCount(1_000_000), after_matching_task(JOB_0))] {
        harness.handle_unchecked(ManagerEvent::Submit(vec![job]));
    }
    harness.handle_unchecked(WorkerBuilder::new(WORKER_1, SlotCount(4)).into_event());
    let message = ToManager::Finished { attempt: attempt(1), outcome: success(), process: None };
    harness.handle_unchecked(ManagerEvent::Message { worker: WORKER_1, message });
    // The finished task has unblocked one dependent task, so a million tasks are still runnable. Four of them have
    // left the manager's queue, and fill the worker's slots.
    assert_eq!(harness.manager.queue.len(), 1_000_000 - 4);
}

#[test]
fn per_task_dependency_waits_for_entire_group() {
    let mut harness = ManagerHarness::new();
    harness
        .submit(JobSpec { group_size: 2, ..test_job(TaskCount(4)) })
        .submit(dependent_job(TaskCount(2), after_matching_task(JOB_0)))
        .join(WORKER_1, SlotCount(4));
    harness.complete(WORKER_1, attempt(1));
    assert_eq!(harness.assignments(), [], "the second task of the first group has not finished");
    harness.complete(WORKER_1, attempt(2));
    assert_eq!(harness.assigned_tasks(), [task_in(JOB_1, 0)], "the first group has finished");
}

#[test]
fn wait_reasons_name_unmet_dependencies() {
    let mut harness = ManagerHarness::new();
    let named_job = |name: &str, dependencies| JobSpec { name: name.into(), dependencies, ..test_job(TaskCount(2)) };
    harness.submit(named_job("first", vec![])).submit(named_job("second", vec![after_job(JOB_0)]));
    assert_eq!(harness.manager.dependency_wait_reasons(), ["second is waiting for first"]);
    assert_eq!(harness.manager.wait_reasons(), ["no host is up; waiting for one to connect"]);
    harness.submit(named_job("third", vec![after_matching_task(JOB_0)])).join(WORKER_1, SlotCount(4));
    assert_eq!(
        harness.manager.dependency_wait_reasons(),
        ["second is waiting for first", "third is waiting for the corresponding tasks of first"]
    );
    harness.complete(WORKER_1, attempt(1)).complete(WORKER_1, attempt(2));
    assert_eq!(harness.manager.dependency_wait_reasons(), [] as [&str; 0]);
}

#[test]
fn work_per_event_is_independent_of_job_count() {
    let mut harness = ManagerHarness::new();
    // The jobs form chains of three.
    let chained_job = |index: u32| {
        let dependencies = if index.is_multiple_of(3) { vec![] } else { vec![after_job(JobId(index - 1))] };
        JobSpec { dependencies, ..test_job(TaskCount(1)) }
    };
    harness.handle_unchecked(ManagerEvent::Submit((0..3_000).map(chained_job).collect()));
    harness.join(WORKER_1, SlotCount(2));
    let mut attempt_count = 0;
    while harness.completion().is_none() {
        assert!(harness.manager.queue.heads().count() <= 1, "the queue offers one candidate for all similar jobs");
        assert!(harness.manager.jobs.pop_finish_event().is_none());
        attempt_count += 1;
        let message = ToManager::Finished { attempt: attempt(attempt_count), outcome: success(), process: None };
        harness.effects.clear();
        harness.handle_unchecked(ManagerEvent::Message { worker: WORKER_1, message });
    }
    assert_eq!(harness.completion(), Some(BatchCompletion { completed: 3_000, ..DONE_DEFAULTS }));
    assert_eq!(attempt_count, 3_000);
}

#[test]
fn failure_tolerant_dependency_does_not_override_strict_one() {
    let mut harness = ManagerHarness::new();
    let jobs = vec![
        job_without_retries(TaskCount(1)),
        JobSpec { dependencies: vec![after_job(JOB_0)], ..test_job(TaskCount(2)) },
        JobSpec { dependencies: vec![after_any_outcome(JOB_0), after_job(JOB_1)], ..test_job(TaskCount(2)) },
    ];
    harness.submit_all(jobs).join(WORKER_1, SlotCount(1)).fail(WORKER_1, attempt(1), "no");
    assert_eq!(harness.assignments(), []);
    assert_eq!(harness.completion(), Some(BatchCompletion { failed: 1, cancelled: 4, ..DONE_DEFAULTS }));
}

#[test]
fn tasks_that_only_lack_a_slot_do_not_wait_for_their_dependency() {
    let mut harness = ManagerHarness::new();
    let request = ResourceRequest { memory_bytes: 1, ..ResourceRequest::default() };
    let first = JobSpec { priority: 1, request: request.clone(), ..test_job(TaskCount(3)) };
    let second = JobSpec { dependencies: vec![after_matching_task(JOB_0)], request, ..test_job(TaskCount(3)) };
    harness.submit(first).submit(second).join(WORKER_1, SlotCount(1));
    for (finished_attempt, task_count) in [(1, 3), (2, 2), (3, 1)] {
        let wait = DependencyWait { jobs: [JOB_0].into(), task_count, is_per_task: true };
        assert_eq!([JOB_0, JOB_1].map(|job| harness.manager.dependency_wait(job)), [None, Some(wait)]);
        harness.complete(WORKER_1, attempt(finished_attempt));
    }
    assert_eq!(harness.manager.dependency_wait(JOB_1), None);
}

#[test]
fn job_waits_for_entire_jobs_and_for_matching_tasks_alike() {
    let mut harness = ManagerHarness::new();
    let last = JobSpec { dependencies: vec![after_matching_task(JOB_0), after_job(JOB_1)], ..test_job(TaskCount(2)) };
    harness.submit_all(vec![test_job(TaskCount(2)), test_job(TaskCount(1)), last]);
    let wait = DependencyWait { jobs: [JOB_0, JOB_1].into(), task_count: 2, is_per_task: false };
    assert_eq!(harness.manager.dependency_wait(JOB_2), Some(wait));
}
