//! The user's changes to a running batch.

use super::*;
use crate::config::{Halt, HaltWhy};
use crate::control::{Control, RequestId};
use crate::journal::Past;

impl Cluster {
    fn controls(&mut self, control: Control) -> &mut Self {
        self.on(Event::Control { request: RequestId(self.journal.len() as u64), control })
    }

    fn reopens(&mut self, task: TaskId) -> &mut Self {
        self.on(Event::Reopened { task })
    }

    fn submits(&mut self, jobs: &[JobSpec]) -> &mut Self {
        self.on(Event::Submit(jobs.to_vec()))
    }
}

/// A job whose tasks get one attempt, and must not run twice.
fn once(tasks: u32) -> JobSpec {
    JobSpec { retries: 0, rerun: Rerun::Lost, ..spec(tasks) }
}

fn of(job: u32, index: u32) -> TaskId {
    TaskId { job: JobId(job), index }
}

fn failed() -> Outcome {
    Outcome::failed("exit 1")
}

#[test]
fn a_cancelled_task_stays_cancelled_on_resume_unless_failed_tasks_are_retried() {
    for (retries_failed, expected) in [(false, vec![(0, 1)]), (true, vec![(0, 0), (0, 1)])] {
        let mut cluster = Cluster::new();
        cluster.join(1, 2).submit(2).begins(1, 1).begins(1, 2).controls(Control::Cancel(vec![task(0)]));
        assert!(cluster.sent(&ToAgent::Cancel { attempt: attempt(1) }));
        assert!(!cluster.sent(&ToAgent::Cancel { attempt: attempt(2) }));
        assert_eq!(cluster.dies(retries_failed).submit(2).join(1, 2).tasks_started(), expected);
    }
}

#[test]
fn a_task_that_is_cancelled_while_it_waits_for_another_job_never_starts() {
    let mut cluster = Cluster::new();
    cluster.join(1, 2).submits(&[once(1), JobSpec { after: after(0, false, false), ..once(2) }]);
    assert_eq!(cluster.controls(Control::Cancel(vec![of(1, 0)])).ends(1, 1, completed()).tasks_started(), [(1, 1)]);
}

#[test]
fn a_cancelled_task_does_not_trigger_a_halt() {
    let mut cluster = Cluster::with(Config { halt: Some(Halt { now: true, why: HaltWhy::Failed(1) }), ..config() });
    cluster.join(1, 2).submit(2).controls(Control::Cancel(vec![task(0)]));
    assert_eq!(cluster.ends(1, 2, completed()).verdict(), verdict(End::Done, 1, 0, 1));
}

#[test]
fn a_pause_recalls_queued_tasks_and_outlives_its_manager() {
    let mut cluster = Cluster::new();
    cluster.join(1, 1).submit(4).begins(1, 1).controls(Control::Pause);
    assert!(cluster.sent(&ToAgent::Recall { attempt: attempt(2) }));
    assert_eq!(cluster.says(1, ToManager::Recalled { attempt: attempt(2) }).ends(1, 1, completed()).starts(), []);
    let mut cluster = cluster.dies(false);
    assert_eq!(cluster.submit(4).join(1, 1).starts(), []);
    assert!(cluster.manager.waits()[0].starts_with("the batch is paused"));
    assert_eq!(cluster.controls(Control::Unpause).tasks_started()[0], (0, 1));
}

#[test]
fn a_drain_outlives_a_handover_and_its_manager() {
    let mut cluster = Cluster::new();
    cluster.join(1, 1).submit(1).begins(1, 1).controls(Control::Drain(vec![HostId(1)]));
    assert_eq!(cluster.manager.draining_attempts(), 0, "a handover can adopt the task");
    let mut cluster = cluster.dies(false);
    assert_eq!(cluster.submit(1).join(1, 1).on(Event::Drain { hosts: SortedSet::new() }).starts(), []);
    assert_eq!(cluster.manager.waits(), ["every host is being drained"]);
    assert_eq!(cluster.controls(Control::Undrain(vec![HostId(1)])).tasks_started(), [(0, 0)]);
}

#[test]
fn changed_slots_apply_at_once_and_to_later_workers() {
    let mut cluster = Cluster::with(Config { halt: Some(Halt { now: true, why: HaltWhy::Failed(1) }), ..config() });
    cluster.join(1, 1).submit(9).controls(Control::Slots(vec![HostId(1)], 3));
    assert!(cluster.sent(&ToAgent::Slots { slots: 3 }));
    assert_eq!(cluster.tasks_started(), [(0, 1), (0, 2)]);
    cluster.begins(1, 1).begins(1, 2).begins(1, 3).controls(Control::Slots(vec![HostId(1)], 2));
    assert_eq!(cluster.ends(1, 1, completed()).starts(), []);
    assert_eq!(cluster.ends(1, 2, completed()).tasks_started(), [(0, 3)]);
    assert!(cluster.dies(false).submit(9).join(1, 8).sent(&ToAgent::Slots { slots: 2 }));
}

#[test]
fn the_tasks_of_a_host_that_is_declared_dead_do_not_wait_for_the_lease() {
    let silent = || {
        let mut cluster = Cluster::new();
        cluster.join(1, 1).submits(&[once(1)]).begins(1, 1).join(2, 1).later_hearing(&[2], 35);
        assert!(cluster.manager.lease_wait().is_some());
        cluster
    };
    let down = Control::Down(vec![HostId(1)]);
    assert_eq!(silent().controls(down.clone()).starts(), [(2, 2, 0)]);
    assert_eq!(silent().loses(1, false).controls(down.clone()).starts(), [(2, 2, 0)]);
    let mut cluster = silent();
    cluster.controls(Control::Pause).loses(1, false).controls(down);
    let mut cluster = cluster.dies(false);
    assert_eq!(cluster.submits(&[once(1)]).join(2, 1).controls(Control::Unpause).tasks_started(), [(0, 0)]);
}

#[test]
fn a_retried_task_starts_after_its_sink_has_let_go_and_also_after_a_crash() {
    let mut cluster = Cluster::new();
    cluster.join(1, 2).submits(&[once(2)]).ends(1, 1, failed());
    let request = RequestId(cluster.journal.len() as u64);
    assert_eq!(cluster.controls(Control::Retry(vec![task(0)])).starts(), []);
    assert!(cluster.effects.contains(&Effect::Reopen { task: task(0) }));
    assert_eq!(cluster.reopens(task(0)).starts(), [(1, 3, 0)]);
    let mut cluster = cluster.dies(false);
    cluster.submits(&[once(2)]).on(joins(1, 1, capacity(2), true, vec![]));
    assert_eq!(cluster.tasks_started(), [(0, 0), (0, 1)]);
    assert!(cluster.manager.controls().has_applied(request));
}

#[test]
fn a_task_that_a_growing_job_has_forgotten_can_be_retried() {
    let mut cluster = Cluster::new();
    cluster.join(1, 3).submits(&[JobSpec { closed: false, ..once(3) }]);
    cluster.ends(1, 1, completed()).ends(1, 2, failed()).ends(1, 3, failed());
    cluster.on(Event::Grow { job: JobId(0), tasks: 1 }).controls(Control::Retry(vec![task(1)])).reopens(task(1));
    assert_eq!(cluster.tasks_started(), [(0, 1)]);
    assert_eq!(cluster.manager.failed_tasks().collect::<Vec<_>>(), [task(2)]);
    assert_eq!(cluster.manager.lifecycle(task(0)), Lifecycle::Completed);
}

fn add(values: &[&str]) -> Control {
    Control::Add(values.iter().map(|value| vec![value.as_bytes().to_vec()]).collect())
}

#[test]
fn added_values_become_tasks_of_a_closed_job_at_once() {
    let mut cluster = Cluster::new();
    cluster.join(1, 3).submits(&[once(1)]);
    assert_eq!(cluster.controls(add(&["a", "b"])).tasks_started(), [(0, 1), (0, 2)]);
    cluster.ends(1, 1, completed()).ends(1, 2, completed()).ends(1, 3, completed());
    assert_eq!(cluster.verdict(), verdict(End::Done, 3, 0, 0));
}

#[test]
fn added_values_follow_all_of_the_jobs_own_and_survive_a_crash() {
    let open = |tasks| JobSpec { closed: false, ..once(tasks) };
    let mut cluster = Cluster::new();
    assert_eq!(cluster.submits(&[open(1)]).controls(add(&["a"])).manager.counts().total, 1);
    let wait = "1 added task is waiting until the map has read all of its own input".to_owned();
    assert!(cluster.manager.waits().contains(&wait));
    let mut cluster = cluster.dies(false);
    cluster.submits(&[open(1)]).on(Event::Grow { job: JobId(0), tasks: 1 }).on(Event::Close { job: JobId(0) });
    assert_eq!(cluster.manager.counts().total, 3);
    assert!(!cluster.manager.waits().contains(&wait));
    let mut past = Past::of(cluster.journal.clone());
    assert_eq!((past.values(task(2)), past.controls.added_values().count()), (Some(vec![b"a".to_vec()]), 0));
}

#[test]
fn a_follower_takes_added_values_once_even_after_its_last_task_has_ended() {
    let mut leader = Cluster::new();
    leader.join(1, 2).submits(&[once(1)]).controls(add(&["a"])).ends(1, 1, completed());
    let records = leader.journal.into_iter().filter_map(|entry| match entry {
        Entry::Manager { record, .. } => Some(record),
        _ => None,
    });
    let (ends, others): (Vec<_>, Vec<_>) = records.partition(|record| matches!(record, Record::Ended { .. }));
    let mut follower = Cluster::with(Config { follows: true, ..config() });
    follower.submits(&[once(1)]);
    for record in ends.iter().chain(&others).chain(&others) {
        follower.on(Event::Noted(record.clone()));
    }
    assert_eq!((follower.manager.counts().total, follower.manager.counts().completed), (2, 1));
    assert_eq!(Past::of(follower.journal).controls.added_values().count(), 0);
}

#[test]
fn a_retry_restores_the_tasks_that_were_cancelled_because_of_the_failure() {
    for each in [false, true] {
        let mut cluster = Cluster::new();
        let dependent = |job| JobSpec { after: after(job, each, false), ..once(1) };
        cluster.join(1, 2).submits(&[once(1), dependent(0), dependent(1), once(1)]).ends(1, 1, failed());
        assert_eq!(cluster.manager.counts().cancelled, 2);
        cluster.controls(Control::Retry(vec![task(0)])).reopens(of(2, 0)).reopens(of(1, 0));
        assert_eq!(cluster.reopens(task(0)).tasks_started(), [(0, 0)]);
        assert_eq!(cluster.ends(1, 3, completed()).tasks_started(), [(1, 0)]);
        assert_eq!(cluster.ends(1, 4, completed()).tasks_started(), [(2, 0)]);
        assert_eq!(cluster.ends(1, 5, completed()).ends(1, 2, completed()).verdict(), verdict(End::Done, 4, 0, 0));
    }
}

#[test]
fn dependents_stay_cancelled_while_another_failure_remains() {
    let mut cluster = Cluster::new();
    cluster.join(1, 3).submits(&[once(3), JobSpec { after: after(0, false, false), ..once(1) }]);
    cluster.ends(1, 1, failed()).ends(1, 2, failed()).controls(Control::Retry(vec![task(0)]));
    assert_eq!(cluster.manager.lifecycle(of(1, 0)), Lifecycle::Cancelled);
    assert_eq!(cluster.controls(Control::Retry(vec![task(1)])).manager.lifecycle(of(1, 0)), Lifecycle::Pending);
}

#[test]
fn a_task_that_failed_by_losing_its_agent_is_retried_only_after_the_lease() {
    let mut cluster = Cluster::with(Config { crash_limit: 1, ..config() });
    cluster.join(1, 1).join(2, 1).submits(&[once(2)]).begins(1, 1).begins(2, 2).join(3, 1).loses(1, false);
    assert_eq!(cluster.controls(Control::Retry(vec![task(0)])).reopens(task(0)).starts(), []);
    assert_eq!(cluster.later_hearing(&[2, 3], 60).manager.lifecycle(task(0)), Lifecycle::Pending);
    assert_eq!(cluster.later_hearing(&[2, 3], 15).manager.lifecycle(task(0)), Lifecycle::Scheduled);
}
