//! Outages, queue limits and the lifetime of connections and tasks.

use std::io;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::time::{Instant, timeout};

use super::group::{Group, Host, commit, patiently, record};
use crate::wire::Lane;
use crate::{Config, start};

#[tokio::test(start_paused = true)]
async fn work_restarts_within_seconds_after_a_long_outage() {
    for seed in 0..6 {
        println!("seed {seed}");
        let group = Group::running(3, seed);
        let (leader, _) = group.next_leader().await;
        group.ids.iter().for_each(|&id| group.isolate(id));
        let started = Instant::now();
        group.wait_for(leader, |state| state.unreachable == group.ids[1..] && state.leader.is_none()).await;
        assert!(started.elapsed() < Duration::from_secs(5));
        assert!(timeout(Duration::from_millis(30_000 + 500 * seed), group.next_leader()).await.is_err());
        group.heal();
        let healed = Instant::now();
        commit(&group.next_leader().await.1, &[record(0, 0)]).await.unwrap();
        assert!(healed.elapsed() < Duration::from_secs(6), "{:?}", healed.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_is_cut_off_costs_a_few_mebibytes_and_catches_up() {
    let group = Group::running(3, 0);
    let (leader, leadership) = group.next_leader().await;
    commit(&leadership, &[record(0, 0)]).await.unwrap();
    let follower = group.ids[1];
    let raft = group.raft(leader);
    group.isolate(follower);
    for number in 1..=60 {
        commit(&leadership, &[record(number, 512 << 10)]).await.unwrap();
        let queued_bytes = raft.0.peer(follower).unwrap().link(Lane::Bulk).outbox.lock().bytes();
        assert!(queued_bytes < 5 << 20, "{queued_bytes} bytes are queued");
    }
    group.heal();
    assert_eq!(group.converge(leader).await.len(), 61);
}

#[tokio::test(start_paused = true)]
async fn a_connection_ends_when_it_is_silent_invalid_or_replaced() {
    let config = Config { id: 1, replicas: vec![1, 2], seed: 0 };
    let (raft, _tasks) = start(config, Host::alone(Arc::default())).unwrap();
    let serve = async |from, bytes: &[u8]| {
        let (mut client, server) = tokio::io::duplex(64);
        client.write_all(bytes).await.unwrap();
        patiently(raft.serve(from, Box::new(server))).await.map_err(|error| error.kind())
    };
    let greeting = Lane::Bulk.greeting();
    assert_eq!(serve(2, b"").await, Err(io::ErrorKind::TimedOut));
    assert_eq!(serve(3, &greeting).await, Err(io::ErrorKind::InvalidData));
    assert_eq!(serve(2, b"GET /").await, Err(io::ErrorKind::InvalidData));
    assert_eq!(serve(2, &[&greeting[..], &[0xff; 4]].concat()).await, Err(io::ErrorKind::InvalidData));
    assert_eq!(tokio::join!(serve(2, &greeting), serve(2, &greeting)), (Ok(()), Err(io::ErrorKind::TimedOut)));
}

#[test]
fn the_storage_task_needs_no_runtime_and_finishes_when_the_network_task_is_dropped() {
    let (raft, mut tasks) = start(Config { id: 1, replicas: vec![1], seed: 0 }, Host::alone(Arc::default())).unwrap();
    let mut context = Context::from_waker(Waker::noop());
    assert!(tasks.storage.as_mut().poll(&mut context).is_pending());
    assert_eq!(raft.state().borrow().leader, Some(1));
    drop(tasks.network);
    assert!(tasks.storage.as_mut().poll(&mut context).is_ready());
    assert_eq!(raft.state().borrow().leader, None);
}
