//! Tests of network outages, queue limits, and the lifetime of connections and tasks.

use std::io;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::time::{Instant, timeout};

use super::group::{
    DEFAULT_SEED, TestGroup, TestReplicaHost, commit, record_with_body, small_record, with_test_timeout,
};
use crate::wire::Lane;
use crate::{RaftConfig, start};

#[tokio::test(start_paused = true)]
async fn commits_resume_within_seconds_after_long_outage() {
    for seed in 0..6 {
        println!("seed {seed}");
        let group = TestGroup::running(3, seed);
        let (leader, _) = group.next_leader().await;
        for &id in &group.ids {
            group.isolate(id);
        }
        let isolated_at = Instant::now();
        group.wait_for(leader, |status| status.unreachable_peers == group.ids[1..] && status.leader.is_none()).await;
        assert!(isolated_at.elapsed() < Duration::from_secs(5));
        // The seed varies the length of the outage.
        assert!(timeout(Duration::from_millis(30_000 + 500 * seed), group.next_leader()).await.is_err());
        group.heal();
        let healed_at = Instant::now();
        commit(&group.next_leader().await.1, &[small_record(0)]).await.unwrap();
        assert!(healed_at.elapsed() < Duration::from_secs(6), "{:?}", healed_at.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn isolated_follower_has_bounded_queue_and_catches_up() {
    let group = TestGroup::running(3, DEFAULT_SEED);
    let (leader, leadership) = group.next_leader().await;
    commit(&leadership, &[small_record(0)]).await.unwrap();
    let follower = group.ids[1];
    let raft = group.raft(leader);
    group.isolate(follower);
    for number in 1..=60 {
        commit(&leadership, &[record_with_body(number, 512 << 10)]).await.unwrap();
        let queued_bytes = raft.0.peer(follower).unwrap().link(Lane::Bulk).outbox.lock().queued_bytes();
        assert!(queued_bytes < 5 << 20, "{queued_bytes} bytes are queued");
    }
    group.heal();
    assert_eq!(group.converge(leader).await.len(), 61);
}

#[tokio::test(start_paused = true)]
async fn idle_invalid_or_replaced_connection_is_closed() {
    let config = RaftConfig { id: 1, replicas: vec![1, 2], seed: 0 };
    let (raft, _tasks) = start(config, TestReplicaHost::standalone(Arc::default())).unwrap();
    // Serves a connection on which the peer `from` has sent `bytes`.
    let serve = async |from, bytes: &[u8]| {
        let (mut client, server) = tokio::io::duplex(64);
        client.write_all(bytes).await.unwrap();
        with_test_timeout(raft.serve(from, Box::new(server))).await.map_err(|error| error.kind())
    };
    let greeting = Lane::Bulk.greeting();
    assert_eq!(serve(2, b"").await, Err(io::ErrorKind::TimedOut));
    // Replica 3 is not in the group.
    assert_eq!(serve(3, &greeting).await, Err(io::ErrorKind::InvalidData));
    assert_eq!(serve(2, b"GET /").await, Err(io::ErrorKind::InvalidData));
    // The length prefix exceeds the maximum message size.
    assert_eq!(serve(2, &[&greeting[..], &[0xff; 4]].concat()).await, Err(io::ErrorKind::InvalidData));
    // The second connection replaces the first, and then times out.
    assert_eq!(tokio::join!(serve(2, &greeting), serve(2, &greeting)), (Ok(()), Err(io::ErrorKind::TimedOut)));
}

#[test]
fn storage_task_runs_without_runtime_until_network_task_drops() {
    let (raft, mut tasks) =
        start(RaftConfig { id: 1, replicas: vec![1], seed: 0 }, TestReplicaHost::standalone(Arc::default())).unwrap();
    let mut context = Context::from_waker(Waker::noop());
    assert!(tasks.storage.as_mut().poll(&mut context).is_pending());
    assert_eq!(raft.status().borrow().leader, Some(1));
    drop(tasks.network);
    assert!(tasks.storage.as_mut().poll(&mut context).is_ready());
    assert_eq!(raft.status().borrow().leader, None);
}
