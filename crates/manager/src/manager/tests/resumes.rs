//! Managers that go on where an earlier one was when it died.

use super::*;
use crate::journal::Past;

impl Cluster {
    /// Ends the manager, and lets another one go on with what was noted.
    pub(super) fn dies(self, retries_failed: bool) -> Self {
        let mut journal = self.journal;
        journal.push(began(2, retries_failed));
        let mut past = Past::of(journal.clone());
        past.epoch = Epoch(1);
        // Nothing was printed in part.
        past.superseded.clear();
        let manager = Manager::resumed(Config { epoch: Epoch(2), ..config() }, past);
        Self { manager, journal, ..self }
    }

    /// Like [`Cluster::dies`], and the next manager starts to connect to the same hosts.
    pub(super) fn dies_with_hosts(self) -> Self {
        let hosts: Vec<HostId> = self.manager.hosts.keys().copied().collect();
        let mut next = self.dies(false);
        for host in hosts {
            next.starting(host.0);
        }
        next
    }

    /// Ends an attempt that the second manager has started.
    pub(super) fn ends_in_second_life(&mut self, worker: u32, number: u32, outcome: Outcome) -> &mut Self {
        let attempt = AttemptId { epoch: Epoch(2), number };
        self.says(worker, ToManager::Finished { attempt, outcome, process: None })
    }

    fn tells(&mut self, index: u32) -> &mut Self {
        self.journal.push(Entry::Told { task: task(index) });
        self
    }
}

fn with(change: impl FnOnce(&mut JobSpec)) -> Event {
    let mut spec = JobSpec { retries: 0, ..spec(4) };
    change(&mut spec);
    Event::Submit(vec![spec])
}

/// An attempt of the earlier manager that its agent still runs.
pub(super) fn runs(number: u32, task: TaskId) -> Held {
    Held { attempt: attempt(number), task, state: HeldState::Runs, from: 0 }
}

#[test]
fn what_is_completed_is_never_run_again_and_told_once_more_only_if_it_wasnt() {
    let mut cluster = Cluster::new();
    cluster.join(1, 2).on(with(|_| ())).ends(1, 1, completed()).ends(1, 2, completed()).tells(0);
    let mut cluster = cluster.dies(false);
    cluster.on(with(|_| ()));
    let told: Vec<u32> = cluster.delivered().iter().map(|end| end.task.index).collect();
    assert_eq!(told, [1]);
    cluster.join(2, 4);
    assert_eq!(cluster.tasks_started(), [(0, 2), (0, 3)]);
    for number in [1, 2] {
        cluster.ends_in_second_life(2, number, completed());
    }
    assert_eq!(cluster.verdict(), verdict(End::Done, 4, 0, 0));
}

#[test]
fn what_was_kept_is_put_in_its_place_without_a_worker() {
    let mut cluster = Cluster::new();
    cluster.join(1, 1).on(with(|spec| (spec.tasks, spec.commits) = (1, true))).ends(1, 1, completed());
    let mut cluster = cluster.dies(false);
    cluster.on(with(|spec| (spec.tasks, spec.commits) = (1, true)));
    assert!(cluster.effects.contains(&Effect::Commit { task: task(0) }));
    cluster.on(Event::Committed { task: task(0), problem: None });
    let [end] = cluster.delivered()[..] else { panic!("{:?}", cluster.effects) };
    assert_eq!((end.attempt, end.host, end.state), (Some(attempt(1)), Some(HostId(1)), Lifecycle::Completed));
    assert_eq!(cluster.verdict(), verdict(End::Done, 1, 0, 0));
}

#[test]
fn what_failed_stays_failed_unless_it_is_to_be_tried_again() {
    let died = || {
        let mut cluster = Cluster::new();
        cluster.join(1, 4).on(with(|_| ()));
        cluster.ends(1, 1, Outcome::failed("exit 1")).tells(0).on(Event::Cancel);
        cluster
    };
    let mut cluster = died().dies(false);
    cluster.on(with(|_| ())).join(2, 4);
    assert_eq!(cluster.manager.lifecycle(task(0)), Lifecycle::Failed);
    assert_eq!(cluster.manager.counts().scheduled, 3);
    let mut cluster = died().dies(true);
    cluster.on(with(|_| ())).join(2, 4);
    assert_eq!(cluster.manager.counts().scheduled, 4);
}

#[test]
fn tries_that_failed_count_in_the_next_life() {
    let mut cluster = Cluster::new();
    let twice = || with(|spec| (spec.tasks, spec.retries) = (1, 1));
    cluster.join(1, 1).on(twice()).ends(1, 1, Outcome::failed("exit 1"));
    let mut cluster = cluster.dies(false);
    cluster.on(twice()).join(2, 1).ends_in_second_life(2, 1, Outcome::failed("exit 1"));
    assert_eq!(cluster.verdict(), verdict(End::Done, 0, 1, 0));
    assert_eq!(cluster.delivered()[0].attempts, 2);
}

#[test]
fn a_failure_that_is_noted_counts_once_though_its_agent_tells_of_it_again() {
    let mut cluster = Cluster::new();
    let twice = || with(|spec| (spec.tasks, spec.retries) = (1, 1));
    cluster.join(1, 1).on(twice()).ends(1, 1, Outcome::failed("exit 1"));
    let mut cluster = cluster.dies(false);
    let held = Held { state: HeldState::Ended, ..runs(1, task(0)) };
    cluster.on(twice()).on(joins(1, 1, capacity(1), true, vec![held]));
    assert!(cluster.sent(&ToAgent::Forget { attempt: attempt(1) }));
    cluster.ends_in_second_life(1, 1, completed());
    assert_eq!(cluster.verdict(), verdict(End::Done, 1, 0, 0));
}

#[test]
fn what_may_not_run_twice_waits_until_the_lease_of_the_earlier_agent_is_over() {
    let lost = || with(|spec| (spec.tasks, spec.rerun) = (2, Rerun::Lost));
    let mut cluster = Cluster::new();
    cluster.join(1, 2).on(lost()).begins(1, 1);
    let mut cluster = cluster.dies(false);
    cluster.on(lost());
    // One runs, and one may have begun unheard.
    let span = config().lease + Duration::from_secs(10);
    let held = |cluster: &Cluster| {
        let left = span - Duration::from_secs(10);
        cluster.reported(&Report::Held { host: HostId(1), tasks: 2, span: left })
    };
    assert!(!held(&cluster), "its host is there a moment later, most often");
    cluster.join(2, 4);
    assert_eq!(cluster.starts(), []);
    assert!(held(cluster.later(10)));
    cluster.later(span.as_secs() - 10).join(3, 4);
    assert_eq!(cluster.starts().len(), 2);
}

#[test]
fn a_task_waits_for_the_end_of_an_old_attempt_that_turned_up_late() {
    let lost = || with(|spec| (spec.tasks, spec.rerun) = (1, Rerun::Lost));
    let mut cluster = Cluster::new();
    cluster.join(1, 1).on(lost()).begins(1, 1);
    let mut cluster = cluster.dies(false);
    let span = config().lease + Duration::from_secs(10);
    cluster.on(lost()).later(span.as_secs()).join(2, 1);
    assert_eq!(cluster.starts().len(), 1);
    // Its host stood still, and its agent hasn't looked at its lease yet.
    cluster.on(joins(1, 3, capacity(1), false, vec![runs(1, task(0))]));
    assert!(cluster.sent(&ToAgent::Cancel { attempt: attempt(1) }));
    cluster.says(2, ToManager::Recalled { attempt: AttemptId { epoch: Epoch(2), number: 1 } });
    assert_eq!(cluster.starts(), []);
    cluster.ends(3, 1, Outcome::Cancelled);
    assert_eq!(cluster.starts().len(), 1);
}

#[test]
fn an_agent_that_knows_itself_alone_on_its_host_releases_what_waited_for_the_one_before() {
    let lost = || with(|spec| (spec.tasks, spec.rerun) = (2, Rerun::Lost));
    let mut cluster = Cluster::new();
    cluster.join(1, 2).on(lost());
    let mut cluster = cluster.dies(false);
    cluster.on(lost()).join(2, 4);
    assert_eq!(cluster.starts(), []);
    cluster.on(joins(1, 3, capacity(1), true, vec![]));
    assert_eq!(cluster.starts().len(), 2);
}

#[test]
fn what_still_runs_goes_on_for_the_next_manager_and_what_is_over_is_forgotten() {
    let lost = || with(|spec| (spec.tasks, spec.rerun) = (3, Rerun::Lost));
    let mut cluster = Cluster::new();
    cluster.join(1, 3).on(lost()).begins(1, 1).begins(1, 2).ends(1, 3, completed());
    let mut cluster = cluster.dies(false);
    cluster.on(lost());
    cluster.on(joins(1, 2, capacity(3), true, vec![runs(1, task(0)), runs(3, task(2)), runs(9, task(77))]));
    assert!(cluster.sent(&ToAgent::Adopt { attempt: attempt(1), task: task(0), have: 0 }));
    // Attempt 3 would go on for nothing, so it is adopted only to be stopped. Attempt 9 has an unknown task.
    assert!(cluster.sent(&ToAgent::Cancel { attempt: attempt(3) }));
    assert!(cluster.sent(&ToAgent::Forget { attempt: attempt(9) }));
    // The agent doesn't have the attempt at task 1 any more, so that task is started again at once.
    assert_eq!(cluster.starts(), [(2, 1, 1)]);
    cluster.ends(2, 1, completed());
    assert_eq!(cluster.manager.lifecycle(task(0)), Lifecycle::Completed);
    assert_eq!(cluster.delivered()[0].attempt, Some(attempt(1)));
}

#[test]
fn of_two_attempts_at_a_task_on_one_host_one_is_stopped() {
    let mut cluster = Cluster::new();
    cluster.join(1, 2).submit(1);
    let mut cluster = cluster.dies(false);
    cluster.submit(1).on(joins(1, 2, capacity(2), false, vec![runs(1, task(0)), runs(2, task(0))]));
    assert!(cluster.sent(&ToAgent::Adopt { attempt: attempt(1), task: task(0), have: 0 }));
    assert!(cluster.sent(&ToAgent::Cancel { attempt: attempt(2) }));
}

#[test]
fn what_is_known_to_be_over_is_waited_for_by_nobody() {
    let lost = || with(|spec| spec.rerun = Rerun::Lost);
    let mut cluster = Cluster::new();
    cluster.join(1, 4).on(lost()).loses(1, true);
    let mut cluster = cluster.dies(false);
    cluster.on(lost()).join(2, 4);
    assert_eq!(cluster.starts().len(), 4);
}

#[test]
fn what_waited_for_others_goes_on_waiting_or_not() {
    let chain =
        || Event::Submit(vec![JobSpec { retries: 0, ..spec(2) }, JobSpec { after: after(0, false, false), ..spec(1) }]);
    let mut cluster = Cluster::new();
    cluster.join(1, 2).on(chain()).ends(1, 1, completed());
    let mut half = cluster.dies(false);
    half.on(chain()).join(2, 4);
    assert_eq!(half.starts(), [(2, 1, 1)]);
    half.ends_in_second_life(2, 1, completed());
    assert_eq!(half.starts(), [(2, 2, 0)]);
    let mut cluster = Cluster::new();
    cluster.join(1, 2).on(chain()).ends(1, 1, completed()).ends(1, 2, completed());
    let mut whole = cluster.dies(false);
    whole.on(chain()).join(2, 4);
    assert_eq!(whole.starts(), [(2, 1, 0)]);
}

#[test]
fn what_no_host_takes_any_more_fails_alone_though_it_has_waited_for_others_since() {
    let chain = vec![spec(1), JobSpec { after: after(0, true, false), ..spec(1) }, spec(3)];
    let mut cluster = Cluster::new().dies(false);
    cluster.on(Event::Submit(chain));
    let second = TaskId { job: JobId(1), index: 0 };
    // The result that this attempt's task needs is lost. It is made again while the attempt runs on.
    cluster.join(2, 1).on(joins(1, 1, capacity(1), false, vec![runs(1, second)]));
    cluster.ends(1, 1, Outcome::failed_by_machine("its disk is full")).down(2);
    let end = (2..20).find_map(|number| cluster.ends_in_second_life(1, number, completed()).verdict());
    assert_eq!(end, verdict(End::Done, 4, 1, 0));
}

#[test]
fn a_batch_that_is_over_ends_at_once() {
    let mut cluster = Cluster::new();
    cluster.join(1, 4).on(with(|_| ()));
    for number in 1..=4 {
        cluster.ends(1, number, completed()).tells(number - 1);
    }
    let mut cluster = cluster.dies(false);
    cluster.on(with(|_| ()));
    assert_eq!(cluster.verdict(), verdict(End::Done, 4, 0, 0));
}
