//! A change of manager changes nothing, in whatever state the batch is and however late a healthy host reports.

use super::resumes::runs;
use super::services::{endpoint, needing, service};
use super::*;
use crate::config::{Halt, HaltWhy};
use crate::journal::{Boot, Past};

impl Cluster {
    /// Replaces the manager with a leader that has the same settings, hosts and jobs. No host has reported to it yet.
    fn fails_over(&mut self) -> &mut Self {
        let epoch = self.manager.config.epoch;
        let mut entry = began(epoch.0 + 1, false);
        if let Entry::Began { boot, .. } = &mut entry {
            *boot = Boot::Replicated;
        }
        self.journal.push(entry);
        let mut past = Past::of(self.journal.clone());
        past.epoch = epoch;
        let config = Config { epoch: Epoch(epoch.0 + 1), ..self.manager.config.clone() };
        let old = std::mem::replace(&mut self.manager, Manager::resumed(config, past));
        for host in old.hosts.keys() {
            self.starting(host.0);
        }
        self.submit_all(old.jobs().cloned().collect())
    }

    fn reports(&mut self, host: u32, held: &[Held]) -> &mut Self {
        self.on(joins(host, host, capacity(2), true, held.to_vec()))
    }
}

fn ended(number: u32, task: TaskId) -> Held {
    Held { state: HeldState::Ended, ..runs(number, task) }
}

/// Runs the first two of nine tasks on hosts 1 and 2.
fn with_halt(now: bool, why: HaltWhy, rerun: Rerun) -> Cluster {
    let mut cluster = Cluster::with(Config { halt: Some(Halt { now, why }), ..config() });
    cluster.submit_all(vec![JobSpec { retries: 0, rerun, ..spec(9) }]).join(1, 1).join(2, 1).begins(1, 1).begins(2, 2);
    cluster
}

#[test]
fn no_task_is_repeated_while_its_host_reconnects() {
    for rerun in [Rerun::Anytime, Rerun::Unresponsive, Rerun::Lost] {
        let mut cluster = Cluster::new();
        cluster.submit_all(vec![JobSpec { rerun, ..spec(1) }]).join(1, 1).join(2, 1).begins(1, 1);
        assert_eq!(cluster.fails_over().fails_to_start(1).reports(2, &[]).later(25).starts(), []);
        assert_eq!(cluster.reports(1, &[runs(1, task(0))]).starts(), []);
        assert_eq!(cluster.ends(1, 1, completed()).verdict(), verdict(End::Done, 1, 0, 0));
    }
}

#[test]
fn a_host_that_stays_away_delays_only_its_own_tasks_and_only_until_it_is_unhealthy() {
    let mut cluster = Cluster::new();
    cluster.starting(2).submit(2).join(1, 1).begins(1, 1);
    assert_eq!(cluster.fails_over().reports(2, &[]).tasks_started(), [(0, 1)]);
    assert_eq!(cluster.later_hearing(&[2], 30).tasks_started(), [(0, 0)]);
}

#[test]
fn running_tasks_finish_after_halt_soon() {
    for rerun in [Rerun::Anytime, Rerun::Lost] {
        let mut cluster = with_halt(false, HaltWhy::Failed(1), rerun);
        cluster.ends(1, 1, Outcome::failed("no")).fails_over().reports(1, &[]).fails_over();
        assert!(!cluster.reports(2, &[runs(2, task(1))]).sent(&ToAgent::Cancel { attempt: attempt(2) }));
        assert_eq!(cluster.ends(2, 2, completed()).verdict(), verdict(End::Halted(false), 1, 1, 7));
    }
}

#[test]
fn running_tasks_are_stopped_after_halt_now() {
    let mut cluster = with_halt(true, HaltWhy::Failed(1), Rerun::Lost);
    cluster.ends(1, 1, Outcome::failed("no")).fails_over();
    assert!(cluster.reports(2, &[runs(2, task(1))]).sent(&ToAgent::Cancel { attempt: attempt(2) }));
    assert_eq!(cluster.ends(2, 2, Outcome::Cancelled).verdict(), verdict(End::Halted(false), 0, 1, 8));
}

#[test]
fn halt_now_does_not_wait_for_the_lease_of_a_silent_host() {
    for has_new_manager in [false, true] {
        let mut cluster = with_halt(true, HaltWhy::Failed(1), Rerun::Lost);
        cluster.ends(1, 1, Outcome::failed("no"));
        if has_new_manager {
            cluster.fails_over();
        }
        assert_eq!(cluster.on(Event::StopTimedOut).verdict(), verdict(End::Halted(false), 0, 1, 8));
    }
}

#[test]
fn no_task_starts_before_the_outcomes_that_may_halt_the_batch_have_counted() {
    let mut cluster = with_halt(false, HaltWhy::Failed(1), Rerun::Lost);
    assert_eq!(cluster.fails_over().reports(2, &[ended(2, task(1))]).ends(2, 2, completed()).starts(), []);
    assert_eq!(cluster.reports(1, &[ended(1, task(0))]).starts(), []);
    assert_eq!(cluster.ends(1, 1, Outcome::failed("no")).verdict(), verdict(End::Halted(false), 1, 1, 7));
}

#[test]
fn a_halt_stays_in_force_when_its_percentage_has_fallen() {
    let mut cluster = with_halt(false, HaltWhy::FailedPercent(30), Rerun::Lost);
    cluster.join(3, 1).ends(1, 1, completed()).ends(2, 2, completed()).begins(1, 4).begins(2, 5);
    cluster.ends(3, 3, Outcome::failed("no")).ends(1, 4, completed()).fails_over().reports(2, &[runs(5, task(4))]);
    assert_eq!(cluster.ends(2, 5, completed()).verdict(), verdict(End::Halted(false), 4, 1, 4));
}

#[test]
fn a_service_that_is_shutting_down_delivers_its_outputs() {
    for rerun in [Rerun::Unresponsive, Rerun::Lost] {
        for held in [runs(1, task(0)), ended(1, task(0))] {
            let mut cluster = Cluster::new();
            let db = JobSpec { commits: true, rerun, ..service("db", 1, 1, vec![]) };
            cluster.join(1, 1).submit_all(vec![db, needing(1, 0)]).ready(1, 1, 1).ends(1, 2, completed());
            cluster.fails_over().reports(1, &[held]).ends(1, 1, completed());
            assert!(cluster.effects.contains(&Effect::Commit { task: task(0) }), "{rerun:?}, {held:?}");
        }
    }
}

#[test]
fn a_service_gets_its_grace_period_also_in_a_cancelled_batch() {
    let mut cluster = Cluster::new();
    cluster.join(1, 1).submit_all(vec![service("db", 1, 1, vec![])]).ready(1, 1, 1);
    assert_eq!(cluster.fails_over().on(Event::Cancel).verdict(), None);
    assert!(cluster.reports(1, &[runs(1, task(0))]).sent(&ToAgent::Retire { attempt: attempt(1) }));
}

#[test]
fn a_task_that_outlives_its_failed_service_keeps_running() {
    let mut cluster = Cluster::new();
    let db = JobSpec { retries: 0, ..service("db", 1, 1, vec![]) };
    cluster.join(1, 1).submit_all(vec![db, needing(1, 0)]).ready(1, 1, 1).begins(1, 2).ends(
        1,
        1,
        Outcome::failed("no"),
    );
    cluster.fails_over().reports(1, &[runs(2, TaskId { job: JobId(1), index: 0 })]);
    assert_eq!(cluster.ends(1, 2, completed()).verdict(), verdict(End::Done, 1, 1, 0));
}

#[test]
fn a_replica_keeps_its_restarts_and_its_time_in_service() {
    let mut cluster = Cluster::new();
    let db = JobSpec { retries: 1, ..service("db", 1, 1, vec![]) };
    cluster.join(1, 1).submit_all(vec![db]).ends(1, 1, Outcome::failed("no")).later(5).ready(1, 2, 1);
    cluster.later_hearing(&[1], 40).fails_over().reports(1, &[runs(2, task(0))]);
    cluster.says(1, ToManager::Ready { attempt: attempt(2), endpoint: endpoint(1) });
    assert_eq!(cluster.manager.replicas()[0].restarts, 1);
    cluster.later_hearing(&[1], 20).ends(1, 2, Outcome::failed("no"));
    assert_eq!(cluster.later(5).tasks_started(), [(0, 0)], "a minute in service has cleared its first failure");
}

#[test]
fn a_replica_that_was_never_ready_keeps_its_last_failure() {
    let mut cluster = Cluster::new();
    let db = JobSpec { retries: 1, ..service("db", 1, 1, vec![]) };
    cluster.join(1, 1).submit_all(vec![db]).ends(1, 1, Outcome::failed("no")).fails_over();
    assert_eq!(cluster.manager.replicas()[0].failure.as_deref(), Some("no"));
}

#[test]
fn a_retry_keeps_its_number_and_unless_the_batch_was_interrupted_the_rest_of_its_wait() {
    for is_interrupted in [false, true] {
        let mut cluster = Cluster::new();
        let job = JobSpec { retries: 1, retry_wait: Some(Duration::from_secs(25)), ..spec(1) };
        cluster.submit_all(vec![job]).join(1, 1).ends(1, 1, Outcome::failed("no")).later(10);
        if is_interrupted {
            assert_eq!(cluster.on(Event::Cancel).fails_over().reports(1, &[]).starts().len(), 1);
        } else {
            assert_eq!(cluster.fails_over().reports(1, &[]).later(10).starts(), []);
            assert_eq!(cluster.later(5).starts().len(), 1);
        }
        assert_eq!(cluster.ends_in_second_life(1, 1, Outcome::failed("no")).verdict(), verdict(End::Done, 0, 1, 0));
    }
}

#[test]
fn a_clock_that_is_behind_does_not_lengthen_a_wait() {
    let mut cluster = Cluster::new();
    cluster.now = Timestamp::from_millis(1 << 30);
    let job = JobSpec { retry_wait: Some(Duration::from_secs(10)), ..spec(1) };
    cluster.submit_all(vec![job]).join(1, 1).ends(1, 1, Outcome::failed("no")).now = Timestamp::default();
    assert_eq!(cluster.fails_over().reports(1, &[]).later(10).starts().len(), 1);
}

#[test]
fn the_gap_between_starts_and_the_elapsed_time_continue() {
    let mut cluster = Cluster::with(Config { start_delay: Duration::from_secs(25), ..config() });
    cluster.submit(2).join(1, 2).begins(1, 1);
    for elapsed in [10, 20].map(Duration::from_secs) {
        assert_eq!(cluster.later(10).fails_over().reports(1, &[runs(1, task(0))]).starts(), []);
        assert!(cluster.reported(&Report::Adopted { task: task(0), attempt: attempt(1), host: HostId(1), elapsed }));
    }
    assert_eq!(cluster.later(5).tasks_started(), [(0, 1)]);
}

#[test]
fn lost_agents_keep_counting_towards_the_crash_limit() {
    let mut cluster = Cluster::with(Config { crash_limit: 2, ..config() });
    cluster.submit(1).join(1, 1).begins(1, 1).loses(1, true).join(2, 1).begins(2, 2);
    cluster.fails_over().reports(2, &[runs(2, task(0))]);
    assert_eq!(cluster.loses(2, true).verdict(), verdict(End::Done, 0, 1, 0));
}

#[test]
fn a_quarantine_and_excluded_hosts_survive_a_failover_but_not_a_resume() {
    let mut cluster = Cluster::new();
    cluster.starting(2).submit(3).join(1, 3).join(2, 3);
    for number in 1..=3 {
        cluster.ends(1, number, Outcome::failed_by_machine("the disk is full"));
    }
    let is_avoided =
        |it: &Cluster| (it.manager.quarantines.contains(HostId(1)), it.manager.is_excluded(task(0), HostId(1)));
    assert_eq!(is_avoided(cluster.fails_over()), (true, true));
    assert_eq!(is_avoided(cluster.dies(false).submit(3)), (false, false));
}

#[test]
fn a_handover_waits_for_a_task_whose_drained_host_has_not_reported_yet() {
    let mut cluster = Cluster::new();
    cluster.submit(2).join(1, 1).begins(1, 1).fails_over().on(Event::Drain { hosts: [HostId(1)].into() });
    assert!(cluster.manager.draining_attempts() > 0);
    assert_eq!(cluster.reports(1, &[]).manager.draining_attempts(), 0);
}
