//! Workers that are lent: they get what they have the time for, and go when they are idle.

use super::*;
use crate::event::Allocation;

/// A worker with one slot that is lent for so many seconds.
fn lent(seconds: u64) -> Capacity {
    let loan = Allocation { left: Some(Duration::from_secs(seconds)), asked: "-t 1h".to_owned() };
    Capacity { loan: Some(loan), ..capacity(1) }
}

/// Tasks that may take so many seconds.
fn limited(tasks: u32, seconds: u64) -> JobSpec {
    let work = Work::Kernel { name: "a".to_owned(), params: Vec::new(), timeout_ms: seconds * 1_000 };
    JobSpec { work, ..spec(tasks) }
}

#[test]
fn a_task_begins_only_where_it_has_the_time_that_it_may_take() {
    let mut cluster = Cluster::new();
    cluster
        .on(Event::HostLater { host: HostId(1) })
        .join_with(1, lent(60))
        .on(Event::Submit(vec![limited(2, 300), limited(1, 20)]));
    assert_eq!(cluster.tasks_started(), [(1, 0)]);
    cluster.ends(1, 1, completed());
    let no_time = "no host has enough time left in its allocation for another task (Titan estimates the time needed \
         from --timeout or the duration of similar tasks)";
    assert_eq!(cluster.manager.waits(), [no_time]);
    cluster.join_with(2, lent(3_600));
    assert_eq!(cluster.tasks_started(), [(0, 0)]);
    assert_eq!(cluster.manager.waits(), [] as [&str; 0]);
}

#[test]
fn a_task_that_the_end_of_its_worker_cuts_off_twice_needs_more_time() {
    let mut cluster = Cluster::new();
    cluster.on(Event::HostLater { host: HostId(1) }).submit(1);
    for worker in 1..=2 {
        cluster.on(joins(1, worker, lent(60), true, vec![]));
        cluster.begins(worker, worker).later_hearing(&[worker], 60).loses(worker, true);
    }
    assert_eq!(cluster.verdict(), verdict(End::Done, 0, 1, 0));
    assert!(!cluster.manager.quarantines.clear(HostId(1)), "nobody is to blame");
}

#[test]
fn an_idle_worker_is_let_go_and_its_host_may_come_again() {
    let mut cluster = Cluster::new();
    cluster.join_with(1, lent(3_600)).submit(2).on(Event::LetGo { worker: WorkerId(1) });
    assert!(cluster.manager.workers.get(WorkerId(1)).is_some(), "it holds a task");
    cluster.ends(1, 1, completed()).on(Event::Submit(vec![])).ends(1, 2, completed());
    let mut cluster = Cluster::new();
    cluster.join_with(1, lent(3_600)).join(2, 1).on(Event::Submit(vec![JobSpec { closed: false, ..spec(0) }]));
    cluster.on(Event::LetGo { worker: WorkerId(1) });
    assert!(cluster.effects.contains(&Effect::EndSession { worker: WorkerId(1) }));
    assert_eq!(cluster.manager.wanting(), (0, 0));
    cluster.on(joins(1, 3, lent(3_600), true, vec![]));
    assert_eq!(cluster.manager.workers.healthy(), 2);
}
