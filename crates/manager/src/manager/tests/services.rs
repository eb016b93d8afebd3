//! Services: readiness, restarts, moves, and their end.

use titan_proto::service::Endpoint;

use super::*;
use crate::event::Serves;

/// A service with that many replicas, of which `enough` have to be ready.
pub(super) fn service(name: &str, replicas: u32, enough: u32, after: Vec<Dependency>) -> JobSpec {
    JobSpec {
        name: name.to_owned(),
        service: Some(Serves { enough, ..Serves::default() }),
        request: Request { is_beside: true, ..Request::default() },
        rerun: if replicas == 1 { Rerun::Lost } else { Rerun::Unresponsive },
        retry_wait: Some(Duration::from_secs(1)),
        priority: i32::MAX,
        after,
        ..spec(replicas)
    }
}

pub(super) fn endpoint(port: u16) -> Endpoint {
    Endpoint { address: [10, 0, 0, 1].into(), ports: vec![("sql".to_owned(), port)] }
}

pub(super) fn serving(service: &str, ports: &[u16]) -> ToAgent {
    ToAgent::Serving { service: service.to_owned(), endpoints: ports.iter().map(|port| endpoint(*port)).collect() }
}

impl Cluster {
    pub(super) fn ready(&mut self, worker: u32, number: u32, port: u16) -> &mut Self {
        self.says(worker, ToManager::Ready { attempt: attempt(number), endpoint: endpoint(port) })
    }

    pub(super) fn submit_all(&mut self, jobs: Vec<JobSpec>) -> &mut Self {
        self.on(Event::Submit(jobs))
    }
}

pub(super) fn needing(tasks: u32, service: u32) -> JobSpec {
    JobSpec { after: after(service, false, false), retries: 0, ..spec(tasks) }
}

#[test]
fn jobs_begin_when_their_service_is_ready_and_it_ends_after_them() {
    let mut cluster = Cluster::new();
    cluster.join(1, 1).submit_all(vec![service("db", 1, 1, vec![]), needing(1, 0)]);
    assert_eq!(cluster.tasks_started(), [(0, 0)], "it takes no slot");
    cluster.begins(1, 1);
    assert_eq!(cluster.tasks_started(), []);
    cluster.ready(1, 1, 5432);
    assert_eq!(cluster.tasks_started(), [(1, 0)]);
    assert!(cluster.sent(&serving("db", &[5432])));
    cluster.ends(1, 2, completed());
    assert!(cluster.sent(&ToAgent::Retire { attempt: attempt(1) }));
    cluster.ends(1, 1, completed());
    assert_eq!(cluster.verdict(), verdict(End::Done, 2, 0, 0));
}

#[test]
fn services_end_in_reverse_order() {
    let mut cluster = Cluster::new();
    let jobs = vec![service("db", 1, 1, vec![]), service("web", 1, 1, after(0, false, false)), needing(1, 1)];
    cluster.join(1, 1).submit_all(jobs).ready(1, 1, 1).ready(1, 2, 2).ends(1, 3, completed());
    assert!(cluster.sent(&ToAgent::Retire { attempt: attempt(2) }));
    assert!(!cluster.sent(&ToAgent::Retire { attempt: attempt(1) }));
    cluster.ends(1, 2, completed());
    assert!(cluster.sent(&ToAgent::Retire { attempt: attempt(1) }));
}

#[test]
fn a_service_that_ends_is_started_again_and_tasks_wait_for_it() {
    let mut cluster = Cluster::new();
    cluster.join(1, 1).submit_all(vec![service("db", 1, 1, vec![]), needing(2, 0)]).ready(1, 1, 1);
    cluster.ends(1, 1, Outcome::failed("exit 1"));
    assert!(cluster.sent(&serving("db", &[])) && cluster.sent(&ToAgent::Recall { attempt: attempt(3) }));
    cluster.says(1, ToManager::Recalled { attempt: attempt(3) }).ends(1, 2, completed());
    assert_eq!(cluster.tasks_started(), [], "nothing begins while it is down");
    cluster.later(5);
    cluster.ready(1, 4, 2);
    assert!(cluster.sent(&serving("db", &[2])));
    assert_eq!(cluster.tasks_started(), [(1, 1)]);
}

#[test]
fn only_what_waits_for_a_service_is_told_to_wait_for_it() {
    let mut cluster = Cluster::new();
    cluster.join(1, 1).submit_all(vec![service("db", 1, 1, vec![]), needing(2, 0)]).ready(1, 1, 1).begins(1, 2);
    cluster.ends(1, 1, Outcome::failed("exit 1")).says(1, ToManager::Recalled { attempt: attempt(3) });
    let restarts = "db failed and is waiting to be restarted (see the service's 'restart' setting)";
    assert_eq!(cluster.manager.waits(), ["job is waiting for db, which is down", restarts]);
    cluster.on(Event::CancelTask { task: TaskId { job: JobId(1), index: 1 } });
    assert_eq!(cluster.manager.waits(), [restarts], "the other task runs");
}

#[test]
fn what_needs_a_service_that_cannot_be_kept_up_fails_with_its_reason() {
    let mut cluster = Cluster::new();
    let jobs = vec![JobSpec { retries: 0, ..service("db", 1, 1, vec![]) }, needing(3, 0)];
    cluster.join(1, 1).submit_all(jobs).ready(1, 1, 1).ends(1, 1, Outcome::failed("exit 1: no disk"));
    let failed = |cluster: &Cluster| -> Vec<_> {
        cluster.delivered().iter().map(|end| (end.state, end.reason.clone().unwrap())).collect()
    };
    let because = vec![(Lifecycle::Failed, "service db failed permanently: exit 1: no disk".to_owned())];
    assert_eq!(failed(&cluster)[1..], because);
    cluster.says(1, ToManager::Recalled { attempt: attempt(3) });
    assert_eq!(failed(&cluster), because);
    // What ran already goes on.
    cluster.ends(1, 2, completed());
    assert_eq!(cluster.verdict(), verdict(End::Done, 1, 3, 0));
}

#[test]
fn a_replica_that_was_ready_for_long_has_all_its_tries_again() {
    let mut cluster = Cluster::new();
    cluster.join(1, 1).submit_all(vec![JobSpec { retries: 1, ..service("db", 1, 1, vec![]) }]);
    for number in 1..6 {
        cluster.ready(1, number, 1).later_hearing(&[1], 60).ends(1, number, Outcome::failed("exit 1"));
        assert_eq!(cluster.verdict(), None, "{number}");
        cluster.later_hearing(&[1], 5);
    }
}

#[test]
fn replicas_spread_and_a_few_may_be_enough() {
    let mut cluster = Cluster::new();
    cluster.join(1, 1).join(2, 1).submit_all(vec![service("web", 4, 2, vec![]), needing(1, 0)]);
    let mut workers: Vec<u32> = cluster.starts().iter().map(|(worker, ..)| *worker).collect();
    workers.sort_unstable();
    assert_eq!(workers, [1, 1, 2, 2]);
    let first = cluster.first_of(1).unwrap();
    cluster.ready(1, first, 1);
    assert_eq!(cluster.tasks_started(), []);
    let second = cluster.first_of(2).unwrap();
    cluster.ready(2, second, 2);
    assert_eq!(cluster.tasks_started(), [(1, 0)]);
}

#[test]
fn a_lost_replica_moves_at_once_if_there_may_be_two_and_else_when_its_lease_is_over() {
    for (replicas, seconds) in [(1, 70), (2, 0)] {
        let mut cluster = Cluster::new();
        cluster.join(1, 1).submit_all(vec![service("db", replicas, 1, vec![])]).join(2, 1).loses(1, false);
        let moved = |cluster: &Cluster| cluster.starts().iter().any(|(worker, ..)| *worker == 2);
        assert_eq!(moved(&cluster), seconds == 0, "{replicas}");
        cluster.later_hearing(&[2], seconds);
        assert!(cluster.manager.workers.attempts().values().any(|held| held.worker == WorkerId(2)), "{replicas}");
    }
}

#[test]
fn services_alone_run_until_they_are_stopped() {
    let mut cluster = Cluster::new();
    let jobs = vec![service("db", 1, 1, vec![]), service("web", 1, 1, after(0, false, false))];
    cluster.join(1, 1).submit_all(jobs).ready(1, 1, 1).ready(1, 2, 2).later_hearing(&[1], 600);
    assert_eq!(cluster.verdict(), None);
    cluster.on(Event::Cancel);
    assert!(cluster.sent(&ToAgent::Retire { attempt: attempt(2) }), "gently");
    cluster.ends(1, 2, completed()).ends(1, 1, completed());
    assert_eq!(cluster.verdict(), verdict(End::Cancelled, 0, 0, 2), "they begin again with the batch");
}

#[test]
fn a_service_that_ends_when_nothing_needs_it_is_completed_even_if_the_batch_stops_then() {
    let mut cluster = Cluster::new();
    cluster.join(1, 1).submit_all(vec![service("db", 1, 1, vec![]), needing(1, 0), spec(1)]).ready(1, 1, 1);
    cluster.ends(1, 2, completed()).ends(1, 3, completed());
    cluster.on(Event::Cancel).ends(1, 1, completed());
    assert_eq!(cluster.verdict(), verdict(End::Cancelled, 3, 0, 0));
}

#[test]
fn what_a_stopped_service_keeps_comes_home() {
    let mut cluster = Cluster::new();
    let db = JobSpec { commits: true, ..service("db", 1, 1, vec![]) };
    cluster.join(1, 1).submit_all(vec![db]).ready(1, 1, 1).on(Event::Cancel).ends(1, 1, completed());
    assert!(cluster.effects.iter().any(|effect| matches!(effect, Effect::Commit { .. })));
}

#[test]
fn a_service_that_is_down_when_nothing_needs_it_any_more_is_left_alone() {
    let mut cluster = Cluster::new();
    cluster.join(1, 1).submit_all(vec![service("db", 1, 1, vec![]), needing(1, 0)]).ready(1, 1, 1);
    cluster.ends(1, 1, Outcome::failed("exit 1")).ends(1, 2, completed());
    assert_eq!(cluster.verdict(), verdict(End::Done, 2, 0, 0));
}

#[test]
fn jobs_without_services_do_not_wait_for_those_of_others() {
    let mut cluster = Cluster::new();
    cluster.join(1, 2).submit_all(vec![service("db", 1, 1, vec![]), needing(1, 0), spec(1)]);
    assert_eq!(cluster.tasks_started(), [(0, 0), (2, 0)]);
    cluster.ready(1, 1, 1).ends(1, 1, Outcome::failed("exit 1"));
    cluster.submit_all(vec![]).ends(1, 2, completed());
    assert_eq!(cluster.verdict(), None);
}

#[test]
fn a_service_that_has_lost_what_tasks_had_put_into_it_is_not_started_again() {
    let serves = Serves { enough: 1, is_stateful: true, ..Serves::default() };
    let db = JobSpec { service: Some(serves), retries: 5, ..service("db", 1, 1, vec![]) };
    for fills in [false, true] {
        let mut cluster = Cluster::new();
        cluster.join(1, 1).submit_all(vec![db.clone(), needing(2, 0)]);
        if fills {
            cluster.ready(1, 1, 1).ends(1, 2, completed());
        }
        cluster.ends(1, 1, Outcome::failed("exit 1")).tasks_started();
        cluster.later_hearing(&[1], 10);
        if fills {
            cluster.ends(1, 3, Outcome::failed("no db"));
        }
        let is_over = cluster.verdict().is_some();
        assert_eq!(is_over, fills, "nothing was lost before it was used");
        let why = cluster.manager.service_failure(JobId(0)).unwrap();
        assert_eq!(why.contains("the service lost the data that tasks had stored in it"), fills, "{why}");
    }
}

#[test]
fn services_that_know_where_another_one_was_are_replaced_when_it_has_moved() {
    let api = Serves { enough: 1, names: vec![JobId(0)], ..Serves::default() };
    let api = JobSpec { service: Some(api), ..service("api", 1, 1, after(0, false, false)) };
    let mut cluster = Cluster::new();
    cluster.join(1, 1).submit_all(vec![service("db", 1, 1, vec![]), api]).ready(1, 1, 1).ready(1, 2, 2);
    for (port, moves) in [(1, false), (5, true)] {
        cluster.ends(1, if moves { 3 } else { 1 }, Outcome::failed("exit 1"));
        cluster.later_hearing(&[1], 5);
        cluster.ready(1, if moves { 4 } else { 3 }, port);
        assert_eq!(cluster.sent(&ToAgent::Retire { attempt: attempt(2) }), moves, "it is at {port} now");
    }
}

/// Lets the first service run otherwise.
fn changed(service: JobSpec) -> Event {
    Event::Change { job: JobId(0), spec: Box::new(service) }
}

#[test]
fn replicas_of_a_changed_service_are_replaced_one_after_another() {
    let mut cluster = Cluster::new();
    let web = service("web", 2, 1, vec![]);
    cluster.join(1, 1).submit_all(vec![web.clone()]).ready(1, 1, 1).ready(1, 2, 2);
    cluster.on(changed(web));
    let told = |cluster: &Cluster, number| cluster.sent(&ToAgent::Retire { attempt: attempt(number) });
    assert!(told(&cluster, 1) && !told(&cluster, 2));
    cluster.ends(1, 1, completed());
    assert_eq!(cluster.tasks_started(), [(0, 0)], "it starts again at once");
    assert!(!told(&cluster, 2), "nobody would serve");
    cluster.ready(1, 3, 3);
    assert!(told(&cluster, 2));
    cluster.ends(1, 2, Outcome::failed("exit 143")).ready(1, 4, 4);
    cluster.later(5);
    assert!(!told(&cluster, 3) && !told(&cluster, 4), "all is as it should be");
}

#[test]
fn a_changed_service_is_tried_anew_at_once_if_it_was_broken() {
    let mut cluster = Cluster::new();
    let broken = JobSpec { retry_wait: Some(Duration::from_secs(5)), retries: 1, ..service("db", 1, 1, vec![]) };
    cluster.join(1, 1).submit_all(vec![broken.clone()]).ends(1, 1, Outcome::failed("exit 1"));
    cluster.tasks_started();
    cluster.on(changed(broken));
    assert_eq!(cluster.tasks_started(), [(0, 0)]);
    cluster.ends(1, 2, Outcome::failed("exit 1"));
    cluster.later(5);
    assert_eq!(cluster.tasks_started(), [(0, 0)], "what failed before isn't counted");
}
