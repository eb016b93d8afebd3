//! Draining hosts.

use super::services::{needing, service};
use super::*;
use crate::event::Serves;

fn hosts(numbers: &[u32]) -> SortedSet<HostId> {
    numbers.iter().copied().map(HostId).collect()
}

impl Cluster {
    fn drains(&mut self, numbers: &[u32]) -> &mut Self {
        self.on(Event::Drain { hosts: hosts(numbers) })
    }
}

#[test]
fn a_draining_host_finishes_what_runs_and_the_rest_waits() {
    let mut cluster = Cluster::new();
    cluster.join(1, 1).submit(4).begins(1, 1).drains(&[1, 2]);
    assert!(cluster.sent(&ToAgent::Recall { attempt: attempt(2) }));
    assert_eq!(cluster.manager.draining_attempts(), 2);
    assert_eq!(cluster.says(1, ToManager::Recalled { attempt: attempt(2) }).starts(), []);
    assert_eq!(cluster.ends(1, 1, completed()).starts(), []);
    assert_eq!(cluster.join(2, 1).starts(), [], "it joined after the drain started");
    cluster.later_hearing(&[1, 2], 1_200);
    assert_eq!((cluster.manager.draining_attempts(), cluster.manager.shutdown.verdict()), (0, None));
    assert_eq!(cluster.manager.waits(), ["every host is being drained"]);
    assert!(!cluster.drains(&[]).starts().is_empty());
}

#[test]
fn attempts_on_a_silent_draining_host_are_not_counted() {
    let mut cluster = Cluster::new();
    cluster.join(1, 1).submit(1).begins(1, 1).drains(&[1]).later(30);
    assert_eq!(cluster.manager.draining_attempts(), 0);
}

#[test]
fn a_replica_moves_after_its_users_have_finished_and_does_not_fail() {
    let mut cluster = Cluster::new();
    let db = JobSpec { retries: 0, ..service("db", 1, 1, vec![]) };
    cluster.join(1, 1).submit_all(vec![db, needing(2, 0)]).ready(1, 1, 1).begins(1, 2).drains(&[1]);
    assert!(!cluster.retires(1));
    cluster.join(2, 1).says(1, ToManager::Recalled { attempt: attempt(3) });
    assert_eq!(cluster.starts(), [], "the task would lose its service");
    assert!(cluster.ends(1, 2, completed()).retires(1));
    assert_eq!(cluster.ends(1, 1, Outcome::failed("exit 143")).starts(), [(2, 4, 0)]);
    assert_eq!(cluster.manager.draining_attempts(), 0);
    assert_eq!(cluster.ready(2, 4, 2).tasks_started(), [(1, 1)]);
    assert_eq!(cluster.manager.counts().failed, 0);
}

#[test]
fn a_stateful_replica_is_named_and_never_moved() {
    let serves = Serves { enough: 1, is_stateful: true, ..Serves::default() };
    let mut cluster = Cluster::new();
    cluster.join(1, 1).submit_all(vec![JobSpec { service: Some(serves), ..service("db", 1, 1, vec![]) }]).join(2, 1);
    assert_eq!(cluster.manager.stateful_service_on(&hosts(&[1, 2])), Some("db"));
    assert_eq!(cluster.manager.stateful_service_on(&hosts(&[2])), None);
    assert!(!cluster.ready(1, 1, 1).drains(&[1]).retires(1));
}
