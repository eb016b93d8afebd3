//! Tasks that are tried again, and the waits before that.

use titan_proto::command::{CommandJob, Workdir};

use super::*;
use crate::config::{Halt, HaltWhy};

const SECOND: Duration = Duration::from_secs(1);

fn job(retry_wait: Option<Duration>) -> JobSpec {
    JobSpec { retries: 9, retry_wait, ..spec(1) }
}

/// Lets a task fail so many times. Returns the waits that are reported, and checks that they are kept.
fn waits(spec: JobSpec, times: u32) -> Vec<Duration> {
    let mut cluster = Cluster::new();
    cluster.on(Event::Submit(vec![spec])).join(1, 1);
    let fail_again = |number| {
        cluster.ends(1, number, Outcome::failed("no"));
        let wait = cluster.effects.iter().find_map(|effect| match effect {
            Effect::Report(Report::AttemptFailed { wait, .. }) => Some(*wait),
            _ => None,
        });
        let wait = wait.expect("a failed try is told");
        if !wait.is_zero() {
            assert_eq!((cluster.starts().len(), cluster.manager.next_wake()), (0, Some(cluster.now + wait)));
            cluster.now = cluster.now + wait;
            cluster.hears(1);
        }
        assert_eq!(cluster.starts(), [(1, number + 1, 0)], "it is tried when its wait is over, and not before");
        wait
    };
    (1..=times).map(fail_again).collect()
}

#[test]
fn each_wait_is_twice_as_long_up_to_a_bound() {
    let seconds = |spans: &[u64]| spans.iter().map(|span| SECOND * *span as u32).collect::<Vec<_>>();
    assert_eq!(waits(job(Some(SECOND * 50)), 5), seconds(&[50, 100, 200, 300, 300]));
    assert_eq!(waits(job(Some(SECOND * 1_000)), 2), seconds(&[1_000, 1_000]), "what was asked for is never cut");
}

#[test]
fn without_being_asked_only_what_could_not_begin_waits() {
    let command = CommandJob {
        name: "test".into(),
        env: vec![],
        setup: None,
        workdir: Workdir::Inherited,
        timeout_ms: 0,
        kill_after_ms: 0,
        nice: 0,
        cpus: 0,
        memory_bytes: 0,
        resources: vec![],
        captures: true,
        service: None,
        needs: Vec::new(),
        setup_has_inputs: false,
        project: None,
        venv: None,
        gpu_thousandths: 0,
    };
    let command = JobSpec { work: Work::Command(command), ..job(None) };
    assert_eq!(waits(command.clone(), 3), [SECOND, SECOND * 2, SECOND * 4]);
    assert_eq!(waits(JobSpec { retry_wait: Some(Duration::ZERO), ..command }, 2), [Duration::ZERO; 2]);
    assert_eq!(waits(job(None), 2), [Duration::ZERO; 2], "a kernel has run");
}

#[test]
fn others_have_the_slot_meanwhile_and_the_batch_waits() {
    let mut cluster = Cluster::new();
    cluster.on(Event::Submit(vec![JobSpec { retry_wait: Some(SECOND), ..spec(2) }])).join(1, 1);
    cluster.begins(1, 1).ends(1, 1, Outcome::failed("no")).begins(1, 2).ends(1, 2, completed());
    assert_eq!((cluster.verdict(), cluster.manager.waits().len()), (None, 1));
    cluster.now = cluster.now + SECOND;
    cluster.on(Event::Tick).ends(1, 3, completed());
    assert_eq!(cluster.verdict(), verdict(End::Done, 2, 0, 0));
}

#[test]
fn whoever_cancels_or_halts_does_not_wait_for_the_next_try() {
    let mut cluster = Cluster::new();
    cluster.on(Event::Submit(vec![job(Some(SECOND))])).join(1, 1).ends(1, 1, Outcome::failed("no"));
    cluster.on(Event::Cancel);
    assert_eq!(cluster.verdict(), verdict(End::Cancelled, 0, 0, 1));
    let halt = Some(Halt { now: false, why: HaltWhy::Completed(1) });
    let mut cluster = Cluster::with(Config { halt, ..config() });
    cluster.on(Event::Submit(vec![JobSpec { retry_wait: Some(SECOND), ..spec(2) }])).join(1, 2);
    cluster.ends(1, 1, Outcome::failed("no")).ends(1, 2, completed());
    assert_eq!(cluster.verdict(), verdict(End::Halted(true), 1, 0, 1));
}

#[test]
fn what_waits_when_the_last_host_goes_can_be_gone_on_with() {
    let mut cluster = Cluster::new();
    cluster.on(Event::Submit(vec![job(Some(SECOND))])).join(1, 1).ends(1, 1, Outcome::failed("no")).down(1);
    assert_eq!(cluster.verdict(), verdict(End::NoWorkers, 0, 0, 1));
}
