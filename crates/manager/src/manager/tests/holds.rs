//! Tasks that may not run twice: not while an agent that was lost may still run them.

use super::*;

/// Time for which tasks are held after the last sign of life: the lease and 10 s.
const HOLD: Duration = Duration::from_secs(70);

fn commands(tasks: u32) -> Event {
    Event::Submit(vec![JobSpec { rerun: Rerun::Lost, ..spec(tasks) }])
}

#[test]
fn a_task_that_may_not_run_twice_waits_for_the_lease_of_its_lost_agent() {
    let mut cluster = Cluster::new();
    cluster.on(commands(1)).join(1, 1).begins(1, 1).join(2, 1).loses(1, false);
    assert!(cluster.reported(&Report::Held { host: HostId(1), tasks: 1, span: HOLD }));
    assert!(cluster.reported(&Report::Lost { host: HostId(1), given_back: 0 }));
    assert_eq!(cluster.starts(), []);
    assert_eq!(cluster.manager.next_wake(), Some(cluster.now + HOLD));
    cluster.later(35).hears(2).later(30);
    assert_eq!(cluster.starts(), []);
    cluster.hears(2).later(5);
    assert_eq!(cluster.starts(), [(2, 2, 0)]);
    assert_eq!(cluster.manager.next_wake(), None);
}

#[test]
fn any_event_releases_what_is_due() {
    let mut cluster = Cluster::new();
    cluster.on(commands(1)).join(1, 1).join(2, 1).loses(1, false);
    cluster.now = cluster.now + HOLD;
    cluster.hears(2);
    assert_eq!(cluster.starts(), [(2, 2, 0)], "though it was only SCHEDULED");
}

#[test]
fn only_what_may_not_run_twice_is_held_and_only_until_its_agent_is_known_to_be_dead() {
    let after_loss = |job: Event, is_dead| {
        let mut cluster = Cluster::new();
        cluster.on(job).join(1, 1).begins(1, 1).join(2, 1).loses(1, is_dead);
        cluster
    };
    assert_eq!(after_loss(Event::Submit(vec![spec(1)]), false).starts(), [(2, 2, 0)]);
    assert_eq!(after_loss(commands(1), true).starts(), [(2, 2, 0)]);
    let mut held = after_loss(commands(1), false);
    assert_eq!(held.starts(), []);
    assert_eq!(held.loses(1, true).starts(), [(2, 2, 0)], "it is found dead later");
}

#[test]
fn silence_for_the_length_of_the_lease_ends_the_session_and_its_tasks_are_held_a_little_longer() {
    let mut cluster = Cluster::new();
    cluster.on(commands(1)).join(1, 1).begins(1, 1).later(55);
    assert!(!cluster.effects.contains(&Effect::EndSession { worker: WorkerId(1) }));
    cluster.later(5);
    assert!(cluster.effects.contains(&Effect::EndSession { worker: WorkerId(1) }));
    let span = Duration::from_secs(10);
    assert!(cluster.reported(&Report::Held { host: HostId(1), tasks: 1, span }));
    assert_eq!(cluster.manager.next_wake(), Some(cluster.now + span));
}

#[test]
fn a_silent_worker_keeps_what_may_not_run_twice() {
    let mut cluster = Cluster::new();
    cluster.on(commands(1)).join(1, 1).begins(1, 1).later(15).join(2, 1).later(20);
    assert_eq!(cluster.manager.workers().next().unwrap().health, Health::Unhealthy);
    assert_eq!(cluster.starts(), []);
    assert_eq!(cluster.manager.waits(), [""; 0]);
    assert_eq!(cluster.manager.lease_wait().map(|wait| wait.hosts), Some(vec![HostId(1)]));
}

#[test]
fn a_batch_does_not_end_while_tasks_are_held_unless_nobody_is_left_or_it_is_cancelled() {
    let mut cluster = Cluster::new();
    cluster.on(commands(1)).join(1, 1).join(2, 1).loses(1, false).down(1);
    assert_eq!(cluster.verdict(), None);
    cluster.down(2);
    assert_eq!(cluster.verdict(), verdict(End::NoWorkers, 0, 0, 1));

    let mut cluster = Cluster::new();
    cluster.on(commands(1)).join(1, 1).loses(1, false).on(Event::Cancel);
    assert_eq!(cluster.verdict(), verdict(End::Cancelled, 0, 0, 1));
    assert_eq!(cluster.manager.next_wake(), None);
}

#[test]
fn the_lease_wait_counts_down_to_the_moment_of_rescheduling() {
    let mut cluster = Cluster::new();
    cluster.on(commands(1)).join(1, 1).begins(1, 1).join(2, 1).later_hearing(&[2], 25);
    assert_eq!(cluster.manager.lease_wait(), None);
    // The worker is UNHEALTHY after 30 s and lost after 60 s.
    for seconds in (5..=40).rev().step_by(5) {
        cluster.later_hearing(&[2], 5);
        let wait = LeaseWait { hosts: vec![HostId(1)], tasks: 1, remaining: Duration::from_secs(seconds) };
        assert_eq!(cluster.manager.lease_wait(), Some(wait));
    }
    assert_eq!(cluster.later_hearing(&[2], 5).starts(), [(2, 2, 0)]);
    assert_eq!(cluster.manager.lease_wait(), None);
}

#[test]
fn after_a_failover_the_lease_wait_appears_once_the_hold_is_reported() {
    let mut cluster = Cluster::new();
    cluster.on(commands(2)).join(1, 2);
    let mut cluster = cluster.dies(false);
    cluster.on(commands(2)).join(2, 1).later_hearing(&[2], 5);
    assert_eq!(cluster.manager.lease_wait(), None);
    cluster.later_hearing(&[2], 5);
    let wait = LeaseWait { hosts: vec![HostId(1)], tasks: 2, remaining: Duration::from_secs(60) };
    assert_eq!(cluster.manager.lease_wait(), Some(wait));
}

#[test]
fn an_idempotent_task_never_waits_for_a_lease() {
    let running = || {
        let mut cluster = Cluster::new();
        cluster.submit(1).join(1, 1).begins(1, 1).join(2, 1);
        cluster
    };
    let mut silent = running();
    let mut lost = running();
    let mut resumed = running().dies(false);
    silent.later_hearing(&[2], 30);
    lost.loses(1, false);
    resumed.submit(1).join(2, 1);
    for cluster in [silent, lost, resumed] {
        assert_eq!((cluster.tasks_started(), cluster.manager.lease_wait()), (vec![(0, 0)], None));
    }
}
