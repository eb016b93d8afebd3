//! Results that wait to be printed, or cannot be written.

use super::*;

#[test]
fn backpressure_recalls_queued_attempts_and_lets_earlier_tasks_run_again() {
    let mut cluster = Cluster::new();
    cluster.join(1, 1).submit(9).begins(1, 1).on(Event::Backpressure(Backpressure::All));
    assert!(cluster.sent(&ToAgent::Recall { attempt: attempt(2) }));
    assert_eq!(cluster.says(1, ToManager::Recalled { attempt: attempt(2) }).starts(), []);
    assert_eq!(cluster.join(2, 4).starts(), []);
    assert_eq!(cluster.on(Event::Backpressure(Backpressure::After(task(1)))).tasks_started(), [(0, 1)]);
    assert_eq!(cluster.loses(1, true).tasks_started(), [(0, 0)]);
    assert!(!cluster.on(Event::Backpressure(Backpressure::Off)).starts().is_empty());
}

#[test]
fn an_undelivered_result_records_no_end_and_starts_no_dependent() {
    let mut cluster = Cluster::new();
    let jobs = vec![JobSpec { commits: true, ..spec(1) }, JobSpec { after: after(0, false, true), ..spec(1) }];
    cluster.join(1, 1).on(Event::Submit(jobs)).begins(1, 1).ends(1, 1, completed());
    assert_eq!(cluster.on(Event::Undelivered { task: task(0) }).starts(), []);
    assert!(!cluster.effects.iter().any(|effect| matches!(effect, Effect::Record(crate::Record::Ended { .. }))));
    assert_eq!(cluster.verdict().map(|verdict| verdict.failed), Some(0));
}
