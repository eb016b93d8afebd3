//! Tests that a host which returns first after the manager's outage does not rerun the tasks of the others.

use super::*;

/// The time for which host 1 stays away after host 2 is back.
const DELAY: Duration = secs(25);

const RERUN_POLICIES: [RerunPolicy; 2] = [RerunPolicy::Unresponsive, RerunPolicy::Lost];

/// Starts the only task on worker 1. The idle worker 2 sends its last heartbeat `offset` after worker 1.
fn start_task(rerun: RerunPolicy, offset: Duration) -> ManagerHarness {
    let mut harness = ManagerHarness::new();
    harness.submit(JobSpec { rerun, ..test_job(TaskCount(1)) }).reconnect_idle(WORKER_1).start(WORKER_1, attempt(1));
    harness.reconnect_idle(WORKER_2).advance(offset).heartbeat(WORKER_2);
    harness
}

fn outage_durations() -> impl Iterator<Item = Duration> {
    (20..100).step_by(5).map(secs)
}

impl ManagerHarness {
    /// Lets time pass while the launches on all disconnected hosts fail, and only `responding` workers are in contact.
    fn advance_with_failed_launches(&mut self, responding: &[WorkerId], duration: Duration) -> &mut Self {
        for _ in 0..duration.as_secs() / TICK_INTERVAL.as_secs() {
            for host in [HOST_1, HOST_2] {
                if self.manager.hosts.worker_on(host).is_none() {
                    self.fail_launch(host);
                }
            }
            self.advance_with_heartbeats(responding, TICK_INTERVAL);
        }
        self
    }

    fn has_rerun(&self) -> bool {
        self.journal.iter().any(|entry| {
            matches!(entry, JournalEntry::Manager { record: ManagerRecord::AttemptAssigned { host: HOST_2, .. }, .. })
        })
    }

    /// Ends the outage for host 2, and checks that the task waits for host 1, but not indefinitely.
    fn assert_task_waits_for_its_host(&mut self, case: &str) {
        let worker = self.manager.hosts.worker_on(HOST_2).unwrap_or_else(|| {
            self.join_with(WorkerBuilder::new(WORKER_3, SlotCount(2)).on_host(HOST_2).with_clean_host());
            WORKER_3
        });
        assert!(!self.advance_with_failed_launches(&[worker], DELAY).has_rerun(), "{case}");
        assert!(self.advance_with_failed_launches(&[worker], secs(60)).has_rerun(), "{case}");
    }
}

#[test]
fn task_waits_for_its_host_after_a_network_outage() {
    for rerun in RERUN_POLICIES {
        for offset in [0, 5, 10].map(secs) {
            for duration in outage_durations() {
                let mut harness = start_task(rerun, offset);
                harness.advance_with_failed_launches(&[], duration);
                harness.assert_task_waits_for_its_host(&format!("{rerun:?}, offset {offset:?}, {duration:?}"));
            }
        }
    }
}

#[test]
fn task_waits_for_a_late_launch_on_its_host() {
    for duration in (65..100).step_by(5).map(secs) {
        let mut harness = start_task(RerunPolicy::Lost, Duration::ZERO);
        harness.advance_with_failed_launches(&[], duration);
        harness.join_with(WorkerBuilder::new(WORKER_3, SlotCount(2)).on_host(HOST_2).with_clean_host());
        // This launch started during the outage.
        harness.fail_launch(HOST_1);
        assert!(!harness.advance_with_heartbeats(&[WORKER_3], secs(90)).has_rerun(), "{duration:?}");
        assert!(harness.fail_launch(HOST_1).has_rerun(), "{duration:?}");
    }
}

#[test]
fn task_waits_for_its_host_after_a_sleep() {
    let sleeps: [fn(&mut ManagerHarness) -> &mut ManagerHarness; 2] = [
        |harness| harness.handle(ManagerEvent::Slept { duration: secs(3600) }),
        |harness| harness.advance_without_ticks(secs(3600)),
    ];
    for rerun in RERUN_POLICIES {
        for (index, sleep) in sleeps.into_iter().enumerate() {
            for network_delay in (0..100).step_by(5).map(secs) {
                let mut harness = start_task(rerun, secs(10));
                sleep(&mut harness).advance_with_failed_launches(&[], network_delay);
                harness.assert_task_waits_for_its_host(&format!("{rerun:?}, sleep {index}, {network_delay:?}"));
            }
        }
    }
}

#[test]
fn task_waits_for_its_host_if_the_batch_is_resumed_during_an_outage() {
    for rerun in RERUN_POLICIES {
        for duration in outage_durations() {
            let mut harness = start_task(rerun, Duration::ZERO).crash_and_relaunch_hosts();
            harness.submit(JobSpec { rerun, ..test_job(TaskCount(1)) }).advance_with_failed_launches(&[], duration);
            harness.assert_task_waits_for_its_host(&format!("{rerun:?}, {duration:?}"));
        }
    }
}

#[test]
fn outage_makes_no_task_a_straggler() {
    let mut harness = ManagerHarness::new();
    harness.submit(test_job(TaskCount(9))).join(WORKER_1, SlotCount(9)).join(WORKER_2, SlotCount(1));
    for number in 1..=9 {
        harness.start(WORKER_1, attempt(number));
    }
    for number in 2..=9 {
        harness.complete(WORKER_1, attempt(number));
    }
    harness.handle(ManagerEvent::Tick).advance_without_ticks(secs(3600)).advance(TICK_INTERVAL);
    assert!(!harness.advance_with_heartbeats(&[WORKER_2], secs(10)).has_rerun());
    assert!(harness.advance_with_heartbeats(&[WORKER_1, WORKER_2], secs(30)).has_rerun());
}
