//! Replicas on unreachable hosts.

use super::resumes::runs;
use super::services::{endpoint, needing, service, serving};
use super::*;

fn jobs() -> Vec<JobSpec> {
    vec![service("web", 2, 1, vec![]), needing(1, 0)]
}

/// Replicas run on workers 1 and 2, a task that uses them runs on worker 2, and worker 3 is idle.
fn running() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.join(1, 1).join(2, 2).submit_all(jobs()).ready(1, 1, 1).ready(2, 2, 2).join(3, 1);
    cluster
}

fn first_replica(cluster: &Cluster) -> (Option<HostId>, Option<u16>) {
    let view = cluster.manager.replicas().remove(0);
    (view.host, view.endpoint.map(|endpoint| endpoint.ports[0].1))
}

#[test]
fn a_replica_on_a_silent_host_is_replaced_at_once() {
    let mut cluster = running();
    assert_eq!(cluster.later_hearing(&[2, 3], 30).starts(), [(3, 4, 0)]);
    assert!(cluster.sent(&serving("web", &[2])));
    assert_eq!(first_replica(&cluster), (Some(HostId(3)), None));
    cluster.ready(3, 4, 3);
    assert!(cluster.sent(&serving("web", &[3, 2])) && cluster.sent(&ToAgent::Cancel { attempt: attempt(1) }));
    assert!(!cluster.ready(1, 1, 1).sent(&serving("web", &[1, 2])));
    assert_eq!(cluster.ends(1, 1, Outcome::Cancelled).starts(), []);
    assert_eq!(first_replica(&cluster), (Some(HostId(3)), Some(3)));
}

#[test]
fn the_original_stays_if_its_host_responds_before_the_replacement_is_ready() {
    let mut cluster = running();
    cluster.later_hearing(&[2, 3], 30).hears(1);
    assert!(cluster.sent(&ToAgent::Cancel { attempt: attempt(4) }) && cluster.sent(&serving("web", &[1, 2])));
    assert_eq!(first_replica(&cluster), (Some(HostId(1)), Some(1)));
}

#[test]
fn a_replacement_on_a_host_that_falls_silent_is_replaced_too() {
    let mut cluster = running();
    cluster.later_hearing(&[2, 3], 10).later_hearing(&[2], 25);
    assert_eq!(cluster.starts(), [(2, 5, 0)]);
}

#[test]
fn a_single_replica_waits_for_the_lease() {
    let mut cluster = Cluster::new();
    cluster.join(1, 1).submit_all(vec![service("db", 1, 1, vec![])]).ready(1, 1, 1).join(2, 1);
    assert_eq!(cluster.later_hearing(&[2], 30).starts(), []);
    assert_eq!(cluster.manager.lease_wait().map(|wait| wait.tasks), Some(1));
}

#[test]
fn after_a_failover_a_replica_is_replaced_only_if_its_host_does_not_reconnect() {
    let mut cluster = running().dies_with_hosts();
    cluster.submit_all(jobs()).on(joins(2, 2, capacity(2), false, vec![runs(2, task(1))])).join(3, 1);
    assert_eq!(cluster.later_hearing(&[2, 3], 25).manager.lifecycle(task(0)), Lifecycle::Pending);
    assert_eq!(cluster.manager.lease_wait(), None);
    assert_eq!(cluster.later_hearing(&[2, 3], 5).starts(), [(3, 1, 0)]);
    cluster.on(joins(1, 1, capacity(1), false, vec![runs(1, task(0))]));
    assert!(cluster.sent(&ToAgent::Cancel { attempt: attempt(1) }));
    cluster.says(1, ToManager::Ready { attempt: attempt(1), endpoint: endpoint(1) });
    assert_eq!(first_replica(&cluster), (Some(HostId(3)), None));
}

#[test]
fn a_replica_starts_at_once_if_its_host_reconnects_without_it() {
    let mut cluster = running().dies_with_hosts();
    assert_eq!(cluster.submit_all(jobs()).join(1, 1).starts(), [(1, 1, 0)]);
}
