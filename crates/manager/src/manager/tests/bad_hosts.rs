//! Tests that a job avoids a host only if the host, and not the job, is to blame for its failures.

use super::*;

const TASK_COUNT: u32 = 120;
const SLOTS: u32 = 2;
const WORKERS: [WorkerId; 3] = [WORKER_1, WORKER_2, WORKER_3];

#[derive(Debug, Default)]
struct RunSummary {
    failed_count: u32,
    avoided_hosts: Vec<HostId>,
    elapsed: Duration,
}

/// Runs a job without retries. An attempt for which `fails` holds fails at once, and the others take one tick.
fn run_job(config: ManagerConfig, workers: &[WorkerId], fails: impl Fn(Assignment) -> bool) -> RunSummary {
    let mut harness = ManagerHarness::with_config(config);
    for &worker in workers {
        harness.join(worker, SlotCount(SLOTS));
    }
    harness.submit(job_without_retries(TaskCount(TASK_COUNT)));
    let mut summary = RunSummary::default();
    let mut queues: BTreeMap<WorkerId, Vec<Assignment>> = BTreeMap::new();
    let mut running: Vec<(Assignment, Timestamp)> = Vec::new();
    while harness.completion().is_none() {
        for assigned in harness.assignments() {
            queues.entry(assigned.worker).or_default().push(assigned);
        }
        for effect in &harness.effects {
            if let ManagerEffect::Report(ManagerReport::HostAvoided { host, .. }) = effect {
                summary.avoided_hosts.push(*host);
            }
        }
        let has_free_slot =
            |worker| running.iter().filter(|(assigned, _)| assigned.worker == worker).count() < SLOTS as usize;
        if let Some((_, queue)) = queues.iter_mut().find(|(worker, queue)| !queue.is_empty() && has_free_slot(**worker))
        {
            let assigned = queue.remove(0);
            running.push((assigned, harness.now + if fails(assigned) { Duration::ZERO } else { TICK_INTERVAL }));
            harness.start(assigned.worker, assigned.attempt);
        } else if let Some(index) = running.iter().position(|(_, ends_at)| *ends_at <= harness.now) {
            let (assigned, _) = running.remove(index);
            summary.failed_count += u32::from(fails(assigned));
            let outcome = if fails(assigned) { AttemptOutcome::failed("missing library") } else { success() };
            harness.finish(assigned.worker, assigned.attempt, outcome);
        } else {
            harness.advance_with_heartbeats(workers, TICK_INTERVAL);
            summary.elapsed += TICK_INTERVAL;
            assert!(summary.elapsed < secs(3600), "the job is stuck");
        }
    }
    summary
}

fn config_without_avoidance() -> ManagerConfig {
    ManagerConfig { quarantine_duration: Duration::ZERO, ..test_config() }
}

#[test]
fn bad_host_is_reported_once_and_then_only_probed() {
    let summary = run_job(test_config(), &WORKERS, |assigned| assigned.worker == WORKER_2);
    assert_eq!(summary.avoided_hosts, [HOST_2]);
    let probe_count = (summary.elapsed.as_secs() / 5).ilog2() + 1;
    assert!((6..=SLOTS + 5 + probe_count).contains(&summary.failed_count), "{summary:?}");
}

#[test]
fn zero_quarantine_turns_avoidance_off() {
    let summary = run_job(config_without_avoidance(), &WORKERS, |assigned| assigned.worker == WORKER_2);
    assert!(summary.avoided_hosts.is_empty() && summary.failed_count > TASK_COUNT / 2, "{summary:?}");
}

#[test]
fn job_that_fails_everywhere_is_not_delayed() {
    for workers in [&WORKERS[..1], &WORKERS] {
        let summary = run_job(test_config(), workers, |_| true);
        assert_eq!(
            (summary.failed_count, summary.elapsed, summary.avoided_hosts),
            (TASK_COUNT, Duration::ZERO, vec![])
        );
    }
}

#[test]
fn job_that_fails_for_half_of_its_values_is_not_delayed() {
    let fails = |assigned: Assignment| assigned.task.index.is_multiple_of(2);
    let summary = run_job(test_config(), &WORKERS, fails);
    assert_eq!(summary.avoided_hosts, []);
    assert!(summary.elapsed <= run_job(config_without_avoidance(), &WORKERS, fails).elapsed, "{summary:?}");
}
