//! Halts: when they come, what they stop, and what they say.

use super::*;
use crate::config::{Halt, HaltWhy};

fn halts(now: bool, why: HaltWhy) -> Cluster {
    Cluster::with(Config { halt: Some(Halt { now, why }), ..config() })
}

#[test]
fn a_halt_that_is_soon_lets_what_runs_end() {
    let mut cluster = halts(false, HaltWhy::Failed(1));
    cluster.on(Event::Submit(vec![JobSpec { retries: 0, ..spec(9) }])).join(1, 2).begins(1, 1).begins(1, 2);
    cluster.ends(1, 1, Outcome::failed("no"));
    assert_eq!(cluster.starts(), []);
    assert!(!cluster.sent(&ToAgent::Cancel { attempt: attempt(2) }));
    cluster.ends(1, 2, completed());
    assert_eq!(cluster.verdict(), verdict(End::Halted(false), 1, 1, 7));
}

#[test]
fn nothing_more_begins_when_results_cannot_be_kept() {
    let mut cluster = Cluster::new();
    cluster.on(Event::Submit(vec![JobSpec { retries: 0, ..spec(9) }])).join(1, 1).begins(1, 1).on(Event::Halt);
    assert!(cluster.sent(&ToAgent::Recall { attempt: attempt(2) }), "it waits there");
    cluster.on(Event::Halt).ends(1, 1, Outcome::failed("no room"));
    assert_eq!(cluster.starts(), []);
    cluster.says(1, ToManager::Recalled { attempt: attempt(2) });
    assert_eq!(cluster.verdict(), verdict(End::Halted(false), 0, 1, 8));
}

#[test]
fn a_halt_that_is_now_stops_what_runs() {
    let mut cluster = halts(true, HaltWhy::Completed(1));
    cluster.submit(2).join(1, 2).begins(1, 1).begins(1, 2).ends(1, 1, completed());
    assert!(cluster.sent(&ToAgent::Cancel { attempt: attempt(2) }));
    cluster.ends(1, 2, Outcome::Cancelled);
    assert_eq!(cluster.verdict(), verdict(End::Halted(true), 1, 0, 1));
}

#[test]
fn so_many_ended_is_a_success_if_none_failed() {
    for (first, success) in [(completed(), true), (Outcome::failed("no"), false)] {
        let mut cluster = halts(true, HaltWhy::Ended(1));
        cluster.on(Event::Submit(vec![JobSpec { retries: 0, ..spec(1) }])).submit(3).join(1, 1).ends(1, 1, first);
        assert_eq!(cluster.verdict().map(|verdict| verdict.end), Some(End::Halted(success)));
    }
}

#[test]
fn a_part_says_nothing_before_three_have_ended() {
    let mut cluster = halts(true, HaltWhy::FailedPercent(30));
    cluster.on(Event::Submit(vec![JobSpec { retries: 0, ..spec(4) }])).join(1, 4);
    cluster.ends(1, 1, Outcome::failed("no")).ends(1, 2, completed());
    assert!(!cluster.sent(&ToAgent::Cancel { attempt: attempt(4) }));
    cluster.ends(1, 3, completed());
    assert!(cluster.sent(&ToAgent::Cancel { attempt: attempt(4) }));
}

#[test]
fn a_task_that_nobody_wants_any_more_makes_room_for_others() {
    let mut cluster = Cluster::new();
    cluster.submit(4).join(1, 1).begins(1, 1);
    cluster.on(Event::CancelTask { task: task(0) });
    assert!(cluster.sent(&ToAgent::Cancel { attempt: attempt(1) }));
    cluster.on(Event::CancelTask { task: task(3) }).ends(1, 1, Outcome::Cancelled);
    cluster.on(Event::CancelTask { task: task(0) });
    cluster.ends(1, 2, completed()).ends(1, 3, completed());
    assert_eq!(cluster.verdict(), verdict(End::Done, 2, 0, 2));
}

#[test]
fn a_task_that_waits_for_the_end_of_an_old_attempt_is_cancelled_too() {
    let mut cluster = Cluster::with(Config { epoch: Epoch(2), ..config() });
    cluster.on(Event::Submit(vec![JobSpec { rerun: Rerun::Lost, ..spec(1) }]));
    let held = |number, state| Held { attempt: attempt(number), task: task(0), state, from: 0 };
    cluster.on(joins(1, 1, capacity(2), false, vec![held(1, HeldState::Stops), held(2, HeldState::Runs)]));
    cluster.ends(1, 1, Outcome::Cancelled).on(Event::Cancel);
    assert_eq!(cluster.verdict(), verdict(End::Cancelled, 0, 0, 1));
}

#[test]
fn who_follows_hears_of_all_that_ended_after_the_halt() {
    let halt = Some(Halt { now: false, why: HaltWhy::Completed(1) });
    let mut cluster = Cluster::with(Config { halt, follows: true, ..config() });
    cluster.submit(3);
    for index in 0..2 {
        let end = TaskEnd {
            task: TaskId { job: JobId(0), index },
            state: Lifecycle::Completed,
            attempt: Some(attempt(index + 1)),
            attempts: 1,
            host: Some(HostId(1)),
            has_result: true,
            process: None,
            reason: None,
        };
        let summary = Some(ResultSummary { bytes: 1, crc: 2, compute_us: 3 });
        cluster.on(Event::Noted(Record::Ended { end: end.clone(), summary }));
        assert_eq!(cluster.delivered(), [&end]);
    }
    cluster.on(Event::Followed(End::Halted(true)));
    assert_eq!(cluster.verdict(), verdict(End::Halted(true), 2, 0, 1));
}

#[test]
fn a_person_may_cancel_what_is_halting() {
    let mut cluster = halts(false, HaltWhy::Completed(1));
    cluster.submit(2).join(1, 2).begins(1, 1).begins(1, 2).ends(1, 1, completed()).on(Event::Cancel);
    assert!(cluster.sent(&ToAgent::Cancel { attempt: attempt(2) }));
    cluster.ends(1, 2, Outcome::Cancelled);
    assert_eq!(cluster.verdict(), verdict(End::Cancelled, 1, 0, 1));
}

#[test]
fn a_cancel_forgets_no_task_that_waits_for_others() {
    let mut cluster = Cluster::new();
    cluster
        .submit(1)
        .on(Event::Submit(vec![JobSpec { after: after(0, false, false), ..spec(3) }]))
        .join(1, 1)
        .on(Event::Cancel);
    cluster.ends(1, 1, Outcome::Cancelled);
    assert_eq!(cluster.verdict(), verdict(End::Cancelled, 0, 0, 4));
}

#[test]
fn what_is_queued_is_cancelled_before_what_runs_makes_room_for_it() {
    let mut cluster = Cluster::new();
    cluster.submit(4).join(1, 2).begins(1, 1).begins(1, 2).on(Event::Cancel);
    let cancelled = cluster.effects.iter().filter_map(|effect| match effect {
        Effect::Send { message: ToAgent::Cancel { attempt }, .. } => Some(attempt.number),
        _ => None,
    });
    assert_eq!(cancelled.collect::<Vec<_>>(), [3, 2, 1]);
}

#[test]
fn no_task_starts_while_the_outputs_of_the_deciding_task_are_written() {
    let mut cluster = halts(false, HaltWhy::Completed(1));
    cluster.submit_all(vec![JobSpec { commits: true, ..spec(2) }]).join(1, 1);
    assert_eq!(cluster.ends(1, 1, completed()).starts(), []);
    cluster.on(Event::Committed { task: task(0), problem: None });
    assert_eq!(cluster.verdict(), verdict(End::Halted(true), 1, 0, 1));
}
