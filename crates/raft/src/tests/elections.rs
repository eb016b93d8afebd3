//! Elections, replication and the lease.

use std::io;
use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::group::{Group, commit, patiently, record};
use crate::{LEASE, Leadership, MAX_RECORD_BYTES};

async fn holds_lease(leadership: &Leadership) -> bool {
    timeout(Duration::ZERO, leadership.lease()).await.is_ok()
}

#[tokio::test(start_paused = true)]
async fn the_first_replica_of_a_new_group_leads_at_once_and_replicates_in_order() {
    for size in 1..=5 {
        let group = Group::running(size, 0);
        let started = Instant::now();
        let (leader, leadership) = group.next_leader().await;
        patiently(leadership.lease()).await;
        assert_eq!(leader, group.ids[0]);
        assert!(started.elapsed() < Duration::from_millis(50), "{:?}", started.elapsed());
        let records: Vec<_> = (0..100).map(|number| record(number, number)).collect();
        for (sequence, chunk) in (1..).zip(records.chunks(7)) {
            assert_eq!(leadership.propose(chunk.to_vec()), sequence);
        }
        commit(&leadership, &[]).await.unwrap();
        assert_eq!(group.converge(leader).await, records);
        assert_eq!((group.state(leader).committed, group.state(leader).unreachable), (101, vec![]));
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_group_elects_as_soon_as_a_majority_has_started() {
    let mut group = Group::stopped(3, 0);
    group.start(group.ids[0]);
    assert!(timeout(Duration::from_millis(7_300), group.next_leader()).await.is_err());
    group.start(group.ids[2]);
    timeout(Duration::from_millis(200), group.next_leader()).await.unwrap();
    assert_eq!(group.state(group.ids[0]).unreachable, [group.ids[1]]);
}

#[tokio::test(start_paused = true)]
async fn an_idle_leader_keeps_its_lease_and_its_state() {
    let group = Group::running(3, 0);
    let (leader, leadership) = group.next_leader().await;
    commit(&leadership, &[record(0, 0)]).await.unwrap();
    let mut state = group.raft(leader).state();
    for _ in 0..200 {
        assert!(holds_lease(&leadership).await);
        assert!(timeout(Duration::from_millis(70), state.changed()).await.is_err());
    }
}

#[tokio::test(start_paused = true)]
async fn an_isolated_leader_loses_its_lease_and_its_uncommitted_entries() {
    for seed in 0..100 {
        println!("seed {seed}");
        let group = Group::running(3, seed);
        let (old_leader, old) = group.next_leader().await;
        commit(&old, &[record(0, 0)]).await.unwrap();
        group.isolate(old_leader);
        let isolated = Instant::now();
        old.propose(vec![record(1, 0), record(2, 20_000), record(3, 0)]);
        tokio::time::advance(LEASE).await;
        assert!(!holds_lease(&old).await);
        let (leader, new) = group.next_leader().await;
        assert!(isolated.elapsed() < Duration::from_secs(5));
        assert_eq!(group.records(leader), [record(0, 0)]);
        commit(&new, &[record(4, 20_000)]).await.unwrap();
        assert_eq!(patiently(old.lost()).await.to_string(), "the leader has lost contact with a majority");
        assert!(old.committed().borrow().is_err());
        group.heal();
        assert_eq!(group.converge(leader).await, [record(0, 0), record(4, 20_000)]);
        assert!(holds_lease(&new).await, "the old leader disturbs the new one");
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_resigns_stops_at_once_hands_over_and_rejoins() {
    let group = Group::running(3, 0);
    let (old_leader, old) = group.next_leader().await;
    commit(&old, &[record(0, 0)]).await.unwrap();
    old.propose(vec![record(1, 0)]);
    old.resign(io::Error::other("a reason"));
    assert!(old.committed().borrow().is_err() && !holds_lease(&old).await);
    let (leader, _) = timeout(Duration::from_millis(100), group.next_leader()).await.unwrap();
    let state = group.state(old_leader);
    assert_eq!((state.error.as_deref(), state.leader), (Some("a reason"), None));
    assert_eq!(group.converge(leader).await, [record(0, 0)]);
    assert_eq!(group.state(old_leader).error, None);
}

#[tokio::test(start_paused = true)]
async fn a_leader_resigns_over_a_record_or_a_backlog_that_is_too_large() {
    let group = Group::running(1, 0);
    let (_, leadership) = group.next_leader().await;
    let error = commit(&leadership, &[record(0, MAX_RECORD_BYTES)]).await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::InvalidInput);
    let (leader, leadership) = group.next_leader().await;
    let error = commit(&leadership, &vec![record(0, 1 << 20); 256]).await.unwrap_err();
    assert_eq!(error.to_string(), "more than 256 MiB are uncommitted");
    assert_eq!(group.records(leader), []);
}
