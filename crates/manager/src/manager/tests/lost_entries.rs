//! Tests which attempts a manager adopts after the end of the journal was lost.

use super::*;
use crate::journal::RecoveredState;

impl ManagerHarness {
    /// Replaces the manager with one that has only the first `entry_count` entries, and resubmits `jobs`.
    fn recover(&mut self, entry_count: usize, jobs: Vec<JobSpec>) -> &mut Self {
        self.journal.truncate(entry_count);
        self.journal.push(JournalEntry::EntriesLost);
        self.manager.config.epoch = RecoveredState::from_entries(self.journal.clone()).epoch;
        self.fail_over_with(jobs).clean_unused_host()
    }

    /// The harness's journal lists host 0, which could otherwise be running any task.
    fn clean_unused_host(&mut self) -> &mut Self {
        self.handle(ManagerEvent::HostCleanedUp { host: HostId(0) })
    }

    /// Completes the attempt that the most recent effects assign.
    fn complete_assigned(&mut self) -> &mut Self {
        let [Assignment { worker, attempt, .. }] = self.assignments()[..] else { panic!("{:?}", self.effects) };
        self.complete(worker, attempt)
    }
}

/// Returns a job, and a fenced job that depends on it.
fn pipeline() -> Vec<JobSpec> {
    vec![test_job(TaskCount(1)), JobSpec { dependencies: vec![after_job(JOB_0)], ..fenced_job(TaskCount(1)) }]
}

const SUCCESSOR: TaskId = TaskId { job: JOB_1, index: 0 };

#[test]
fn attempt_is_adopted_only_if_the_journal_has_the_results_that_it_has_read() {
    for held_attempt in [running_attempt, finished_attempt].map(|held| held(attempt(2), SUCCESSOR)) {
        for entry_count in 1.. {
            let mut harness = ManagerHarness::new();
            harness.submit_all(pipeline()).reconnect_idle(WORKER_1).complete_assigned();
            if entry_count > harness.journal.len() {
                break;
            }
            let has_result = RecoveredState::from_entries(harness.journal[..entry_count].to_vec()).has_completed(JOB_0);
            harness.recover(entry_count, pipeline()).reconnect(WORKER_1, held_attempt);
            assert_eq!(harness.manager.is_live(attempt(2)), has_result, "{entry_count} entries");
        }
    }
}

#[test]
fn stale_attempt_is_not_adopted_after_its_predecessor_has_run_again() {
    let mut harness = ManagerHarness::new();
    harness.submit_all(pipeline()).reconnect_idle(WORKER_1).complete_assigned();
    harness.recover(1, pipeline()).reconnect_idle(WORKER_2).advance_with_heartbeats(&[WORKER_2], secs(120));
    let rerun = harness.first_attempt_on(WORKER_2).unwrap();
    harness.handle(ManagerEvent::Drain { hosts: [HOST_2].into() }).complete(WORKER_2, rerun);
    harness.fail_over().clean_unused_host().reconnect(WORKER_1, running_attempt(attempt(2), SUCCESSOR));
    assert!(harness.has_sent(&ToAgent::Cancel { attempt: attempt(2) }));
    assert_eq!(harness.assignments(), []);
    assert_eq!(harness.complete(WORKER_1, attempt(2)).assigned_tasks(), [SUCCESSOR]);
}

#[test]
fn lost_rows_run_as_soon_as_their_old_attempts_have_stopped() {
    let mut jobs = pipeline();
    jobs[1].awaits_rows = true;
    let rows = [0, 1].map(|index| task_in(JOB_1, index));
    let mut harness = ManagerHarness::new();
    harness.submit_all(jobs.clone()).reconnect_idle(WORKER_1).complete_assigned();
    let held_attempts = vec![running_attempt(attempt(2), rows[0]), running_attempt(attempt(3), rows[1])];
    harness.recover(harness.journal.len(), jobs);
    harness.join_with(WorkerBuilder::new(WORKER_1, SlotCount(2)).with_clean_host().with_held_attempts(held_attempts));
    assert!(!harness.complete(WORKER_1, attempt(2)).manager.needs_rows(JOB_1));
    assert!(harness.complete(WORKER_1, attempt(3)).effects.contains(&ManagerEffect::ReadRows { job: JOB_1 }));
    harness.handle(ManagerEvent::RowsRead { job: JOB_1, task_count: 2, joins: Default::default() });
    assert_eq!(BTreeSet::from_iter(harness.assigned_tasks()), rows.into());
}

#[test]
fn task_with_lost_values_runs_as_soon_as_its_old_attempt_has_stopped() {
    let job = JobSpec { is_closed: false, ..fenced_job(TaskCount(0)) };
    for is_grown_first in [false, true] {
        let mut harness = ManagerHarness::new();
        harness.launch_host(HOST_1).recover(1, vec![job.clone()]);
        let mut events = [
            WorkerBuilder::new(WORKER_1, SlotCount(2))
                .with_clean_host()
                .with_held_attempts(vec![running_attempt(attempt(1), task(0))])
                .into_event(),
            ManagerEvent::Grow { job: JOB_0, new_task_count: 1 },
        ];
        if is_grown_first {
            events.reverse();
        }
        for event in events {
            harness.handle(event);
        }
        assert!(harness.first_attempt_on(WORKER_1).is_none_or(|held| !harness.manager.is_live(held)));
        assert_eq!(harness.complete(WORKER_1, attempt(1)).assigned_tasks(), [task(0)]);
    }
}
