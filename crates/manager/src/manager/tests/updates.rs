//! Rolling updates that fail, or that span a failover.

use super::resumes::runs;
use super::services::{endpoint, service};
use super::*;

const STOPPED: &str = "the update of web is stopped because replica 1 failed: exit 1";

fn web(retries: u32) -> JobSpec {
    JobSpec { retries, ..service("web", 3, 1, vec![]) }
}

impl Cluster {
    pub(super) fn retires(&self, number: u32) -> bool {
        self.sent(&ToAgent::Retire { attempt: attempt(number) })
    }

    fn retires_any(&self) -> bool {
        self.effects.iter().any(|effect| matches!(effect, Effect::Send { message: ToAgent::Retire { .. }, .. }))
    }

    fn changes(&mut self, spec: JobSpec) -> &mut Self {
        self.journal.push(Entry::Changed { job: JobId(0), service: Vec::new() });
        self.on(Event::Change { job: JobId(0), spec: Box::new(spec) })
    }

    /// Reconnects the host of a replica, which is ready. Hosts and replicas are both numbered from 1.
    fn reconnects(&mut self, host: u32, number: u32) -> &mut Self {
        self.on(joins(host, host, capacity(1), false, vec![runs(number, task(host - 1))]));
        assert!(!self.retires_any() && self.starts().is_empty(), "{:?}", self.effects);
        self.ready(host, number, 1)
    }

    fn ready_in_second_life(&mut self, worker: u32, number: u32) -> &mut Self {
        let attempt = AttemptId { epoch: Epoch(2), number };
        self.says(worker, ToManager::Ready { attempt, endpoint: endpoint(1) })
    }
}

/// Three replicas were ready, and attempt 4 is the new version of the first.
fn updating(retries: u32) -> Cluster {
    let mut cluster = Cluster::new();
    cluster.join(1, 1).join(2, 1).join(3, 1).submit_all(vec![web(retries)]);
    cluster.ready(1, 1, 1).ready(2, 2, 1).ready(3, 3, 1).changes(web(retries)).ends(1, 1, completed());
    assert_eq!(cluster.starts(), [(1, 4, 0)]);
    cluster
}

#[test]
fn an_update_continues_after_a_failover_once_all_replicas_are_ready() {
    let mut cluster = updating(0).dies_with_hosts();
    cluster.submit_all(vec![web(0)]);
    assert!(!cluster.reconnects(2, 2).retires_any());
    assert!(!cluster.reconnects(1, 4).retires_any(), "the third host has not reconnected");
    assert!(cluster.reconnects(3, 3).retires(2) && !cluster.retires(3));
    assert!(!cluster.ends(2, 2, completed()).retires_any());
    assert!(cluster.ready_in_second_life(2, 1).retires(3));
    assert!(!cluster.ends(3, 3, completed()).ready_in_second_life(3, 2).retires_any());
}

#[test]
fn a_change_also_reaches_replicas_whose_hosts_reconnect_later() {
    let mut cluster = updating(0).dies_with_hosts();
    cluster.submit_all(vec![web(0)]).changes(web(0)).reconnects(1, 4).reconnects(2, 2).reconnects(3, 3);
    assert!(cluster.retires(4));
}

#[test]
fn a_bad_update_keeps_the_old_replicas_and_a_fix_continues() {
    let mut cluster = updating(0);
    cluster.ends(1, 4, Outcome::failed("exit 1"));
    assert!(cluster.delivered().is_empty() && !cluster.retires_any());
    cluster.later_hearing(&[1, 2, 3], 600);
    assert_eq!((cluster.manager.counts().failed, cluster.manager.workers.attempts().len()), (0, 2));
    assert_eq!(cluster.manager.waits(), [STOPPED]);
    assert_eq!(cluster.changes(web(0)).starts(), [(1, 5, 0)]);
    assert!(!cluster.retires_any() && cluster.manager.waits().is_empty());
    assert!(cluster.ready(1, 5, 1).retires(2));
}

#[test]
fn a_bad_update_stays_stopped_after_a_failover() {
    let mut cluster = updating(0);
    cluster.ends(1, 4, Outcome::failed("exit 1"));
    let mut cluster = cluster.dies_with_hosts();
    cluster.submit_all(vec![web(0)]);
    assert!(cluster.manager.waits().iter().any(|wait| wait == STOPPED));
    cluster.join(1, 1).ends_in_second_life(1, 1, Outcome::failed("exit 1"));
    assert!(!cluster.reconnects(2, 2).reconnects(3, 3).retires_any());
    assert_eq!((cluster.manager.waits(), cluster.manager.counts().failed), (vec![STOPPED.to_owned()], 0));
}

#[test]
fn a_replica_that_failed_must_stay_ready_before_the_update_continues() {
    let mut cluster = updating(5);
    cluster.ends(1, 4, Outcome::failed("exit 1")).later_hearing(&[1, 2, 3], 5);
    let [(worker, number, _)] = cluster.starts()[..] else { panic!("{:?}", cluster.effects) };
    cluster.ready(worker, number, 1).later_hearing(&[1, 2, 3], 55);
    assert_eq!(cluster.manager.waits(), [STOPPED]);
    assert!(cluster.later_hearing(&[1, 2, 3], 5).retires(2));
}

#[test]
fn a_fix_replaces_the_replica_that_is_not_ready_first() {
    let mut cluster = updating(0);
    assert!(cluster.changes(web(0)).retires(4) && !cluster.retires(2));
}

#[test]
fn a_setup_that_fails_on_every_host_only_stops_the_update() {
    let mut cluster = updating(0);
    for number in 1..=3 {
        let [(worker, ..)] = cluster.starts()[..] else { panic!("{:?}", cluster.effects) };
        cluster.ends(
            worker,
            3 + number,
            Outcome::Failed { reason: "exit 1".into(), fault: Fault::Setup, result: None },
        );
    }
    assert_eq!((cluster.manager.shutdown.verdict(), cluster.manager.waits()), (None, vec![STOPPED.to_owned()]));
    assert_eq!(cluster.changes(web(0)).starts(), [(1, 7, 0)]);
}

#[test]
fn a_suspended_replica_fails_when_no_other_replica_is_left() {
    let mut cluster = updating(0);
    cluster.ends(1, 4, Outcome::failed("exit 1")).ends(2, 2, Outcome::failed("exit 2"));
    cluster.ends(3, 3, Outcome::failed("exit 2"));
    assert_eq!(cluster.verdict(), verdict(End::Done, 0, 3, 0));
}

#[test]
fn a_stopped_update_can_be_cancelled() {
    let mut cluster = updating(0);
    cluster.ends(1, 4, Outcome::failed("exit 1")).on(Event::Cancel).ends(2, 2, completed()).ends(3, 3, completed());
    assert_eq!(cluster.verdict(), verdict(End::Cancelled, 0, 0, 3));
}

#[test]
fn a_change_restarts_the_last_replica_of_an_update_but_a_later_failure_is_final() {
    let at_last_replica = || {
        let mut cluster = updating(0);
        cluster.ready(1, 4, 1).ends(2, 2, completed()).ready(2, 5, 1).ends(3, 3, completed());
        cluster
    };
    assert_eq!(at_last_replica().ends(3, 6, Outcome::failed("exit 1")).changes(web(0)).starts(), [(3, 7, 2)]);
    assert_eq!(at_last_replica().ready(3, 6, 1).ends(3, 6, Outcome::failed("exit 1")).manager.counts().failed, 1);
}
