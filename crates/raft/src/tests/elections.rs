//! Tests of elections, replication and the leader lease.

use std::io;
use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::group::{DEFAULT_SEED, TestGroup, commit, record_with_body, small_record, with_test_timeout};
use crate::{LEASE_DURATION, Leadership, MAX_RECORD_BYTES};

async fn holds_lease(leadership: &Leadership) -> bool {
    timeout(Duration::ZERO, leadership.wait_for_lease()).await.is_ok()
}

#[tokio::test(start_paused = true)]
async fn first_replica_leads_immediately_and_replicates_in_order() {
    for replica_count in 1..=5 {
        let group = TestGroup::running(replica_count, DEFAULT_SEED);
        let started = Instant::now();
        let (leader, leadership) = group.next_leader().await;
        with_test_timeout(leadership.wait_for_lease()).await;
        assert_eq!(leader, group.ids[0]);
        assert!(started.elapsed() < Duration::from_millis(50), "{:?}", started.elapsed());
        let records: Vec<_> = (0..100).map(|number| record_with_body(number, number)).collect();
        for (sequence, chunk) in (1..).zip(records.chunks(7)) {
            assert_eq!(leadership.propose(chunk.to_vec()), sequence);
        }
        // An empty proposal commits after all earlier ones.
        commit(&leadership, &[]).await.unwrap();
        assert_eq!(group.converge(leader).await, records);
        // The commit count includes the empty entry that starts the term.
        assert_eq!((group.status(leader).committed_count, group.status(leader).unreachable_peers), (101, vec![]));
    }
}

#[tokio::test(start_paused = true)]
async fn new_group_elects_leader_once_majority_starts() {
    let mut group = TestGroup::stopped(3, DEFAULT_SEED);
    group.start(group.ids[0]);
    assert!(timeout(Duration::from_millis(7_300), group.next_leader()).await.is_err());
    group.start(group.ids[2]);
    timeout(Duration::from_millis(200), group.next_leader()).await.unwrap();
    assert_eq!(group.status(group.ids[0]).unreachable_peers, [group.ids[1]]);
}

#[tokio::test(start_paused = true)]
async fn idle_leader_keeps_lease_without_status_changes() {
    let group = TestGroup::running(3, DEFAULT_SEED);
    let (leader, leadership) = group.next_leader().await;
    commit(&leadership, &[small_record(0)]).await.unwrap();
    let mut status_receiver = group.raft(leader).status();
    for _ in 0..200 {
        assert!(holds_lease(&leadership).await);
        assert!(timeout(Duration::from_millis(70), status_receiver.changed()).await.is_err());
    }
}

#[tokio::test(start_paused = true)]
async fn isolated_leader_loses_lease_and_uncommitted_entries() {
    for seed in 0..100 {
        println!("seed {seed}");
        let group = TestGroup::running(3, seed);
        let (old_leader, old_leadership) = group.next_leader().await;
        commit(&old_leadership, &[small_record(0)]).await.unwrap();
        group.isolate(old_leader);
        let isolated_at = Instant::now();
        old_leadership.propose(vec![small_record(1), record_with_body(2, 20_000), small_record(3)]);
        tokio::time::advance(LEASE_DURATION).await;
        assert!(!holds_lease(&old_leadership).await);
        let (leader, new_leadership) = group.next_leader().await;
        assert!(isolated_at.elapsed() < Duration::from_secs(5));
        assert_eq!(group.committed_records(leader), [small_record(0)]);
        commit(&new_leadership, &[record_with_body(4, 20_000)]).await.unwrap();
        assert_eq!(
            with_test_timeout(old_leadership.lost()).await.to_string(),
            "the leader has lost contact with a majority"
        );
        assert!(old_leadership.committed().borrow().is_err());
        group.heal();
        assert_eq!(group.converge(leader).await, [small_record(0), record_with_body(4, 20_000)]);
        assert!(holds_lease(&new_leadership).await, "the old leader disrupted the new leader");
    }
}

#[tokio::test(start_paused = true)]
async fn resigning_leader_stops_immediately_hands_over_and_rejoins() {
    let group = TestGroup::running(3, DEFAULT_SEED);
    let (old_leader, old_leadership) = group.next_leader().await;
    commit(&old_leadership, &[small_record(0)]).await.unwrap();
    old_leadership.propose(vec![small_record(1)]);
    old_leadership.resign(io::Error::other("a reason"));
    assert!(old_leadership.committed().borrow().is_err() && !holds_lease(&old_leadership).await);
    let (leader, _) = timeout(Duration::from_millis(100), group.next_leader()).await.unwrap();
    let status = group.status(old_leader);
    assert_eq!((status.withdrawal_reason.as_deref(), status.leader), (Some("a reason"), None));
    assert_eq!(group.converge(leader).await, [small_record(0)]);
    assert_eq!(group.status(old_leader).withdrawal_reason, None);
}

#[tokio::test(start_paused = true)]
async fn leader_resigns_on_oversized_record_or_backlog() {
    let group = TestGroup::running(1, DEFAULT_SEED);
    let (_, leadership) = group.next_leader().await;
    // The header takes this record over the limit.
    let error = commit(&leadership, &[record_with_body(0, MAX_RECORD_BYTES)]).await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::InvalidInput);
    let (leader, leadership) = group.next_leader().await;
    let error = commit(&leadership, &vec![record_with_body(0, 1 << 20); 256]).await.unwrap_err();
    assert_eq!(error.to_string(), "more than 256 MiB are uncommitted");
    assert_eq!(group.committed_records(leader), []);
}
