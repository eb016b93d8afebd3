//! Tests for scheduling by resource requests, labels, load limits and start delays.

use std::collections::VecDeque;

use titan_proto::message::{GpuStatus, SlotLimit};

use super::row_limits::job_with_sizes;
use super::services::Port;
use super::*;
use crate::config::LoadLimit;
use crate::event::{LabelConstraint, ServiceSpec};

fn job_requesting(task_count: TaskCount, request: ResourceRequest) -> JobSpec {
    JobSpec { request, ..test_job(task_count) }
}

fn service_requesting(cores: u32) -> JobSpec {
    let service = Some(ServiceSpec { min_ready: 1, ..ServiceSpec::default() });
    JobSpec { service, ..job_requesting(TaskCount(1), ResourceRequest { is_slotless: true, ..cpus(cores) }) }
}

fn cpus(cpus: u32) -> ResourceRequest {
    ResourceRequest { cpus, ..ResourceRequest::default() }
}

fn gpus(count: u32) -> ResourceRequest {
    ResourceRequest { resources: [("gpu".to_owned(), count)].into(), ..ResourceRequest::default() }
}

fn slot_limit(shared_slots: u32, dedicated_attempt: AttemptId) -> ToAgent {
    ToAgent::LimitSlots(Some(SlotLimit { shared_slots, dedicated_attempts: [dedicated_attempt].into() }))
}

fn labeled_capacity(slots: SlotCount, labels: &[(&str, &str)]) -> WorkerCapacity {
    let labels = labels.iter().map(|&(label, value)| (label.to_owned(), value.to_owned()));
    WorkerCapacity { labels: labels.collect(), ..capacity(slots) }
}

#[test]
fn tasks_without_core_request_count_as_one_core() {
    let mut harness = ManagerHarness::new();
    harness.submit_tasks(1).submit(job_requesting(TaskCount(5), cpus(2))).join(WORKER_1, SlotCount(6));
    assert_eq!(harness.assignments().len(), 3, "three tasks use 1 + 2 + 2 of the 6 cores, and no task is queued");
    harness.complete(WORKER_1, attempt(1));
    assert_eq!(harness.assignments().len(), 1);
}

#[test]
fn memory_and_custom_resources_limit_concurrency_and_prevent_queuing() {
    let memory_request = ResourceRequest { memory_bytes: 3 << 30, ..ResourceRequest::default() };
    let two_gpu_capacity = WorkerCapacity { resources: [("gpu".to_owned(), 2)].into(), ..capacity(SlotCount(4)) };
    for (request, capacity) in [(memory_request, capacity(SlotCount(8))), (gpus(1), two_gpu_capacity)] {
        let mut harness = ManagerHarness::new();
        harness.submit(job_requesting(TaskCount(9), request)).join_with_capacity(WORKER_1, capacity);
        assert_eq!(harness.assignments().len(), 2);
        harness.complete(WORKER_1, attempt(1));
        assert_eq!(harness.assignments().len(), 1);
    }
}

#[test]
fn assigned_attempt_holds_resources_until_it_finishes() {
    let one_gpu_capacity = || WorkerCapacity { resources: [("gpu".to_owned(), 1)].into(), ..capacity(SlotCount(4)) };
    let mut harness = ManagerHarness::new();
    harness
        .submit(job_requesting(TaskCount(2), gpus(1)))
        .join_with_capacity(WORKER_1, one_gpu_capacity())
        .start(WORKER_1, attempt(1));
    // Worker 1 becomes unresponsive, but its task cannot move because the other task holds worker 2's GPU.
    harness.advance(secs(15)).join_with_capacity(WORKER_2, one_gpu_capacity()).advance(secs(15));
    assert_eq!(harness.assignments().len(), 1, "only the other task is assigned");
    harness.heartbeat(WORKER_1).complete(WORKER_1, attempt(1));
    assert!(!harness.assigned_workers().contains(&WORKER_2));
}

#[test]
fn label_constraints_select_matching_worker() {
    let gpu_constraint = LabelConstraint { label: "gpu".into(), value: None, negated: false };
    let no_gpu_constraint = LabelConstraint { negated: true, ..gpu_constraint.clone() };
    let linux_constraint = LabelConstraint { label: "os".into(), value: Some("linux".into()), negated: false };
    let mut harness = ManagerHarness::new();
    harness
        .join_with_capacity(WORKER_1, labeled_capacity(SlotCount(2), &[("os", "linux")]))
        .join_with_capacity(WORKER_2, labeled_capacity(SlotCount(2), &[("os", "linux"), ("gpu", "")]));
    let linux_with_gpu =
        ResourceRequest { constraints: vec![gpu_constraint, linux_constraint.clone()], ..ResourceRequest::default() };
    harness.submit(job_requesting(TaskCount(1), linux_with_gpu));
    assert_eq!(harness.assigned_workers()[0], WORKER_2);
    let linux_without_gpu =
        ResourceRequest { constraints: vec![no_gpu_constraint, linux_constraint], ..ResourceRequest::default() };
    harness.submit(job_requesting(TaskCount(1), linux_without_gpu));
    assert_eq!(harness.assigned_workers()[0], WORKER_1);
}

#[test]
fn small_tasks_do_not_starve_large_task() {
    let mut harness = ManagerHarness::new();
    harness.join(WORKER_1, SlotCount(2)).submit_tasks(1).submit(job_requesting(TaskCount(1), cpus(2))).submit_tasks(50);
    assert_eq!(harness.assignments(), [], "the free slot is reserved for the large task");
    harness.complete(WORKER_1, attempt(1));
    assert_eq!(harness.assignments()[0], assignment(WORKER_1, attempt(2), task_in(JOB_1, 0)));
    assert_eq!(harness.manager.jobs[task_in(JOB_1, 0)].attempt_count, 1);
    assert_eq!(harness.assignments().len(), 1, "the large task has both cores");
}

#[test]
fn queue_takes_slot_of_large_task_only_if_no_other_waits() {
    let one_gpu_capacity = WorkerCapacity { resources: [("gpu".to_owned(), 1)].into(), ..capacity(SlotCount(2)) };
    let mut harness = ManagerHarness::new();
    harness.submit_all(vec![job_requesting(TaskCount(2), gpus(1)), test_job(TaskCount(2))]);
    assert!(harness.join_with_capacity(WORKER_1, one_gpu_capacity).has_sent(&slot_limit(1, attempt(1))));
    assert_eq!(harness.assigned_tasks(), [task(0), task_in(JOB_1, 0), task_in(JOB_1, 1)]);
    assert!(harness.complete(WORKER_1, attempt(1)).has_sent(&slot_limit(1, attempt(4))));
    assert!(harness.complete(WORKER_1, attempt(4)).has_sent(&ToAgent::LimitSlots(None)));
}

#[test]
fn reservation_blocks_only_one_worker() {
    // A task that fits nowhere reserves one worker, which gets no smaller tasks until the reserving task fits.
    let mut harness = ManagerHarness::new();
    harness
        .join(WORKER_1, SlotCount(2))
        .join(WORKER_2, SlotCount(2))
        .submit_tasks(4)
        .submit(job_requesting(TaskCount(1), cpus(2)))
        .submit_tasks(50)
        .complete(WORKER_1, attempt(1));
    let earlier_assignment_count = harness.assignments().len();
    harness.complete(WORKER_2, attempt(2));
    assert_eq!(
        earlier_assignment_count + harness.assignments().len(),
        1,
        "only the worker without the reservation gets a new task"
    );
}

#[test]
fn unsatisfiable_request_fails_and_names_largest_host() {
    let mut harness = ManagerHarness::new();
    harness
        .launch_host(HOST_2)
        .submit(job_requesting(TaskCount(2), cpus(16)))
        .submit_tasks(1)
        .join_with_capacity(WORKER_1, labeled_capacity(SlotCount(4), &[("name", "render1")]));
    assert_eq!(harness.manager.counts().failed, 0, "host 2 is still launching and may have enough cores");
    harness.join_with_capacity(WORKER_2, labeled_capacity(SlotCount(2), &[("name", "render2")]));
    let outcome = &harness.delivered_outcomes()[0];
    let expected_reason =
        "no host meets the task's requirements (16 cores); the largest host, render1, has 4 cores, 4 GiB of memory";
    assert_eq!(outcome.state, TaskLifecycle::Failed);
    assert_eq!(outcome.reason.as_deref(), Some(expected_reason));
    assert_eq!(outcome.attempt_count, 0);
    harness.complete(WORKER_1, attempt(1));
    assert_eq!(harness.completion(), Some(BatchCompletion { completed: 1, failed: 2, ..DONE_DEFAULTS }));
}

#[test]
fn overloaded_worker_gets_no_tasks_until_load_drops() {
    let mut harness =
        ManagerHarness::with_config(ManagerConfig { max_load: Some(LoadLimit::PercentOfCores(100)), ..test_config() });
    // With two cores, the limit is a load average of 2.00.
    let load_report = |load_hundredths| ToManager::Load { load_hundredths, free_memory_bytes: 0 };
    harness.join(WORKER_1, SlotCount(2)).submit_tasks(3);
    assert_eq!(harness.assignments(), [], "the worker has not reported its load yet");
    harness.receive(WORKER_1, load_report(10));
    assert_eq!(harness.assignments().len(), 2, "both slots are filled, and no task is queued");
    harness.receive(WORKER_1, load_report(201)).complete(WORKER_1, attempt(1));
    assert_eq!(harness.assignments(), []);
    harness.receive(WORKER_1, load_report(200));
    assert_eq!(harness.assignments().len(), 1);
}

#[test]
fn worker_low_on_memory_gets_no_tasks() {
    let mut harness =
        ManagerHarness::with_config(ManagerConfig { min_free_memory_bytes: Some(1 << 30), ..test_config() });
    harness
        .join(WORKER_1, SlotCount(1))
        .receive(WORKER_1, ToManager::Load { load_hundredths: 0, free_memory_bytes: 1 << 29 })
        .submit_tasks(1);
    assert_eq!(harness.assignments(), []);
    harness
        .join(WORKER_2, SlotCount(1))
        .receive(WORKER_2, ToManager::Load { load_hundredths: 0, free_memory_bytes: 1 << 31 });
    assert_eq!(harness.assignments(), [assignment(WORKER_2, attempt(1), task(0))]);
}

#[test]
fn start_delay_spaces_out_task_starts() {
    let mut harness = ManagerHarness::with_config(ManagerConfig { start_delay: secs(5), ..test_config() });
    harness.join(WORKER_1, SlotCount(4)).submit_tasks(3);
    assert_eq!(harness.assignments().len(), 1);
    assert_eq!(harness.manager.next_wakeup(), Some(harness.now + secs(5)));
    harness.effects.clear();
    harness.advance(secs(5));
    assert_eq!(harness.assignments().len(), 1);
    harness.effects.clear();
    harness.advance(secs(5));
    assert_eq!(harness.assignments().len(), 1);
    assert_eq!(harness.manager.next_wakeup(), None);
}

#[test]
fn start_delay_schedules_no_wakeup_while_workers_are_full() {
    let mut harness = ManagerHarness::with_config(ManagerConfig { start_delay: secs(5), ..test_config() });
    harness.join(WORKER_1, SlotCount(1)).submit_tasks(3).advance(secs(5));
    assert_eq!(harness.manager.next_wakeup(), None);
}

#[test]
fn tasks_are_not_recalled_endlessly_for_unsuitable_idle_host() {
    let mut harness = ManagerHarness::new();
    harness.join(WORKER_1, SlotCount(1)).join(WORKER_2, SlotCount(1)).submit_tasks(40);
    // Worker 1 rejects every attempt immediately, and worker 2 never finishes its first one. Both confirm recalls.
    let mut pending_effects = VecDeque::from(std::mem::take(&mut harness.effects));
    for _ in 0..10_000 {
        let (worker, reply) = match pending_effects.pop_front() {
            Some(ManagerEffect::Start { worker: WORKER_1, attempt, .. }) => (
                WORKER_1,
                ToManager::Finished { attempt, outcome: AttemptOutcome::host_unsuitable("no disk"), process: None },
            ),
            Some(ManagerEffect::Send { worker, message: ToAgent::Recall { attempt } }) => {
                (worker, ToManager::Recalled { attempt })
            }
            Some(_) => continue,
            None => return,
        };
        pending_effects.extend(harness.receive(worker, reply).effects.drain(..));
    }
    panic!("tasks keep moving between the two workers");
}

#[test]
fn tasks_leave_cores_to_service_but_keep_one_slot() {
    for (service_cpus, expected_slots) in [(2, 2), (4, 1)] {
        let mut harness = ManagerHarness::new();
        harness.submit_all(vec![service_requesting(service_cpus), test_job(TaskCount(9))]).join(WORKER_1, SlotCount(4));
        assert!(harness.has_sent(&slot_limit(expected_slots, attempt(1))));
    }
}

#[test]
fn service_waits_for_task_that_cannot_run_beside_it() {
    let user = JobSpec { dependencies: vec![after_job(JOB_0), after_job(JOB_1)], ..test_job(TaskCount(1)) };
    let mut harness = ManagerHarness::new();
    harness.submit_all(vec![service_requesting(2), job_requesting(TaskCount(1), cpus(4)), user]);
    assert_eq!(harness.join(WORKER_1, SlotCount(4)).assigned_tasks(), [task_in(JOB_1, 0)]);
    assert_eq!(harness.complete(WORKER_1, attempt(1)).assigned_tasks(), [task(0)]);
}

#[test]
fn service_waits_for_large_task_that_is_not_ready_yet() {
    let large = JobSpec { dependencies: vec![after_job(JOB_1)], ..job_requesting(TaskCount(1), cpus(4)) };
    let user = JobSpec { dependencies: vec![after_job(JOB_0), after_job(JOB_2)], ..test_job(TaskCount(1)) };
    let mut harness = ManagerHarness::new();
    harness.submit_all(vec![service_requesting(2), test_job(TaskCount(1)), large, user]);
    assert_eq!(harness.join(WORKER_1, SlotCount(4)).assigned_tasks(), [task_in(JOB_1, 0)]);
    assert_eq!(harness.complete(WORKER_1, attempt(1)).assigned_tasks(), [task_in(JOB_2, 0)]);
    assert_eq!(harness.complete(WORKER_1, attempt(2)).assigned_tasks(), [task(0)]);
}

#[test]
fn task_fails_if_it_cannot_run_beside_its_own_service() {
    let user = |cores| JobSpec { dependencies: vec![after_job(JOB_0)], ..job_requesting(TaskCount(1), cpus(cores)) };
    let mut harness = ManagerHarness::new();
    harness.submit_all(vec![service_requesting(2), user(4), user(2)]).join(WORKER_1, SlotCount(4));
    harness.start(WORKER_1, attempt(1)).mark_ready(WORKER_1, attempt(1), Port(80));
    assert_eq!(harness.assigned_tasks(), [task_in(JOB_2, 0)]);
    assert_eq!(harness.manager.counts().failed, 0, "the user can still add a host");
    harness.complete(WORKER_1, attempt(2));
    let expected_reason = "no host meets the task's requirements (4 cores) while the services are running";
    assert_eq!(harness.delivered_outcomes()[1].reason.as_deref(), Some(expected_reason));
    assert!(harness.has_sent_retire(attempt(1)));
}

#[test]
fn service_fails_if_it_cannot_run_beside_another() {
    let user = JobSpec { dependencies: vec![after_job(JOB_0), after_job(JOB_1)], ..test_job(TaskCount(1)) };
    let mut harness = ManagerHarness::new();
    harness.submit_all(vec![service_requesting(3), service_requesting(3), user]).join(WORKER_1, SlotCount(4));
    harness.start(WORKER_1, attempt(1)).mark_ready(WORKER_1, attempt(1), Port(80));
    let reason = harness.delivered_outcomes().pop().and_then(|outcome| outcome.reason).unwrap();
    assert!(reason.contains("failed permanently: no host meets the task's requirements (3 cores) while"), "{reason}");
    assert!(harness.has_sent_retire(attempt(1)));
}

#[test]
fn small_tasks_do_not_starve_service() {
    let service = JobSpec { dependencies: vec![after_job(JOB_0)], ..service_requesting(3) };
    let mut harness = ManagerHarness::new();
    harness.submit_all(vec![test_job(TaskCount(1)), service, test_job(TaskCount(99))]).join(WORKER_1, SlotCount(4));
    let mut has_started = false;
    for number in 1..=8 {
        has_started = harness.complete(WORKER_1, attempt(number)).assigned_tasks().contains(&task_in(JOB_1, 0));
        if has_started {
            break;
        }
    }
    assert!(has_started, "the service waits only for the tasks that were running or queued");
}

#[test]
fn service_waits_for_largest_row_and_last_memory_size() {
    let request = ResourceRequest { memory_bytes: 2 << 30, is_slotless: true, ..ResourceRequest::default() };
    let cases: [&[&[u64]]; 2] = [&[&[1], &[3]], &[&[1, 3]]];
    for rows in cases {
        let mut harness = ManagerHarness::new();
        harness.submit_all(vec![JobSpec { request: request.clone(), ..service_requesting(0) }, job_with_sizes(rows)]);
        assert!(!harness.join(WORKER_1, SlotCount(4)).assigned_tasks().contains(&task(0)));
        assert!(harness.manager.wait_reasons()[0].text.contains("waiting for tasks that cannot run beside it"));
    }
}

#[test]
fn wait_reason_names_services_that_hold_resources() {
    let mut harness = ManagerHarness::new();
    harness.submit_all(vec![service_requesting(2), test_job(TaskCount(1))]).join(WORKER_1, SlotCount(4));
    harness.submit(job_requesting(TaskCount(1), cpus(4)));
    let expected = "task job:1 (4 cores) fits on no host while the services are running";
    assert_eq!(harness.manager.wait_reasons(), [expected]);
}

#[test]
fn worker_gets_no_tasks_before_its_gpus_are_known() {
    let gpu_job =
        job_requesting(TaskCount(2), ResourceRequest { gpu_thousandths: 1_000, ..ResourceRequest::default() });
    let mut harness = ManagerHarness::new();
    assert_eq!(
        harness.submit_all(vec![test_job(TaskCount(9)), gpu_job]).join(WORKER_1, SlotCount(2)).assigned_tasks(),
        []
    );
    harness.receive(WORKER_1, ToManager::Gpus(GpuStatus { total: 1, occupied: 0, reason: String::new() }));
    assert_eq!(harness.assigned_tasks(), [task_in(JOB_1, 0), task(0), task(1)]);
}
