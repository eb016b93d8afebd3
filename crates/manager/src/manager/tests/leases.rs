//! Tests of the lease that grows with the age of a worker's oldest attempt.

use super::*;
use crate::saved_state::SavedState;

const MAX_LEASE: Duration = secs(600);

impl ManagerHarness {
    /// Returns the leases that the most recent effects grant.
    fn grants(&self) -> Vec<Duration> {
        let granted_lease = |effect: &ManagerEffect| match effect {
            ManagerEffect::Send { message: ToAgent::SetLease { lease_ms }, .. } => {
                Some(Duration::from_millis(*lease_ms))
            }
            _ => None,
        };
        self.effects.iter().filter_map(granted_lease).collect()
    }

    fn journaled_lease(&self) -> Option<Duration> {
        self.journal.iter().rev().find_map(|entry| match entry {
            JournalEntry::Manager { record: ManagerRecord::Saved(SavedState::Lease { lease, .. }), .. } => Some(*lease),
            _ => None,
        })
    }

    /// Keeps worker 1 in contact for `duration`, and returns the leases that it is granted and confirms meanwhile.
    fn confirm_grants_for(&mut self, duration: Duration) -> Vec<Duration> {
        let mut leases = Vec::new();
        for _ in 0..duration.as_secs() / TICK_INTERVAL.as_secs() {
            for lease in self.advance_with_heartbeats(&[WORKER_1], TICK_INTERVAL).grants() {
                assert!(self.journaled_lease() >= Some(lease));
                self.receive(WORKER_1, ToManager::LeaseSet);
                leases.push(lease);
            }
        }
        leases
    }

    /// Returns how long it takes until a task is assigned to the idle worker 2.
    fn time_until_rerun(&mut self) -> Duration {
        let start = self.now;
        while self.advance_with_heartbeats(&[WORKER_2], TICK_INTERVAL).assignments().is_empty() {
            assert!(self.now.since(start) < MAX_LEASE * 2, "the task does not run again");
        }
        self.now.since(start)
    }
}

/// Submits fenced tasks, and starts the first on worker 1.
fn start_task(max_lease: Option<Duration>, task_count: TaskCount) -> ManagerHarness {
    let mut harness = ManagerHarness::with_config(ManagerConfig { max_lease, ..test_config() });
    harness.submit(fenced_job(task_count)).reconnect_idle(WORKER_1).start(WORKER_1, attempt(1));
    harness
}

#[test]
fn lease_doubles_up_to_its_limit() {
    let mut harness = start_task(Some(MAX_LEASE), TaskCount(1));
    assert_eq!(harness.confirm_grants_for(secs(45)), []);
    assert_eq!(harness.confirm_grants_for(secs(3600)), [secs(120), secs(240), secs(480), MAX_LEASE]);
}

#[test]
fn configured_lease_is_fixed() {
    assert_eq!(start_task(None, TaskCount(1)).confirm_grants_for(secs(3600)), []);
}

#[test]
fn decrease_is_journaled_only_after_the_agent_has_confirmed_it() {
    let mut harness = start_task(Some(MAX_LEASE), TaskCount(2));
    assert_eq!(harness.confirm_grants_for(secs(200)), [secs(120), secs(240)]);
    harness.complete(WORKER_1, attempt(1)).advance_with_heartbeats(&[WORKER_1], TICK_INTERVAL);
    assert_eq!((harness.grants(), harness.journaled_lease()), (vec![secs(60)], Some(secs(240))));
    assert_eq!(harness.receive(WORKER_1, ToManager::LeaseSet).journaled_lease(), Some(secs(60)));
}

#[test]
fn closed_connection_does_not_shorten_a_grant() {
    let mut harness = start_task(Some(MAX_LEASE), TaskCount(1));
    harness.confirm_grants_for(secs(200));
    harness.heartbeat(WORKER_1).disconnect(WORKER_1).reconnect_idle(WORKER_2);
    assert!((secs(240)..secs(300)).contains(&harness.time_until_rerun()));
}

#[test]
fn later_manager_with_a_fixed_lease_waits_out_the_grant() {
    let mut harness = start_task(Some(MAX_LEASE), TaskCount(1));
    harness.confirm_grants_for(secs(200));
    harness.manager.config.max_lease = None;
    harness.fail_over().fail_launch(HOST_1).reconnect_idle(WORKER_2);
    assert!((secs(240)..secs(300)).contains(&harness.time_until_rerun()));
}
