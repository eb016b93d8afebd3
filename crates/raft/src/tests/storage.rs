//! Restarts, full disks and the layout of the files.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use titan_random::Random;
use titan_wal::Storage;
use tokio::time::timeout;

use super::group::{Disk, Group, Host, commit, record};
use crate::log::format::{DATA_FILE, LOG_FILE};
use crate::{Config, Record, start};

#[tokio::test(start_paused = true)]
async fn acknowledged_records_survive_a_power_loss_on_all_replicas() {
    let mut group = Group::running(3, 0);
    let (_, leadership) = group.next_leader().await;
    let records = [record(0, 10), record(1, 100_000)];
    commit(&leadership, &records).await.unwrap();
    for id in group.ids.clone() {
        group.kill(id).await;
        group.disk(id).lose_power(&mut Random::new(0));
    }
    assert_eq!(leadership.lost().await.to_string(), "the replica has stopped");
    // The old leader stays down.
    group.start(group.ids[1]);
    group.start(group.ids[2]);
    let (leader, _) = group.next_leader().await;
    assert_eq!(group.converge(leader).await, records);
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_restarts_without_a_quorum_serves_its_committed_records() {
    let mut group = Group::running(3, 0);
    let (_, leadership) = group.next_leader().await;
    commit(&leadership, &[record(0, 0)]).await.unwrap();
    tokio::time::timeout(Duration::from_millis(500), leadership.lost()).await.unwrap_err();
    for id in group.ids.clone() {
        group.kill(id).await;
    }
    for id in group.ids.clone() {
        group.start(id);
        assert_eq!((group.state(id).committed, group.records(id)), (2, vec![record(0, 0)]));
        group.kill(id).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_with_a_full_disk_withdraws_and_rejoins_when_there_is_space() {
    for (writes, body_bytes) in [(0, 0), (1, 0), (0, 50_000), (1, 50_000)] {
        let group = Group::running(3, 0);
        let (old_leader, old) = group.next_leader().await;
        commit(&old, &[record(0, 0)]).await.unwrap();
        group.disk(old_leader).fill_after(Some(writes));
        assert_eq!(commit(&old, &[record(1, body_bytes)]).await.unwrap_err().kind(), io::ErrorKind::StorageFull);
        group.disk(old_leader).fill_after(Some(0));
        let (leader, new) = group.next_leader().await;
        commit(&new, &[record(2, body_bytes)]).await.unwrap();
        let mut state = group.raft(old_leader).state();
        assert!(timeout(Duration::from_secs(10), state.wait_for(|state| state.error.is_none())).await.is_err());
        assert_eq!(group.records(old_leader), [record(0, 0)]);
        group.disk(old_leader).fill_after(None);
        let records = timeout(Duration::from_secs(4), group.converge(leader)).await.unwrap();
        assert_eq!(records.last(), Some(&record(2, body_bytes)));
    }
}

#[tokio::test(start_paused = true)]
async fn a_replica_starts_withdrawn_on_a_full_disk() {
    for existing in [&[][..], &[LOG_FILE, DATA_FILE]] {
        let mut group = Group::stopped(1, 0);
        let id = group.ids[0];
        existing.iter().for_each(|name| drop(group.disk(id).file(name)));
        group.disk(id).fill_after(Some(0));
        group.start(id);
        assert!(group.state(id).error.is_some() && group.records(id).is_empty());
        group.disk(id).fill_after(None);
        commit(&group.next_leader().await.1, &[record(0, 0)]).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn large_parts_stay_out_of_the_log_and_are_verified_when_read() {
    let group = Group::running(3, 0);
    let (leader, leadership) = group.next_leader().await;
    let records =
        [Record { header: vec![1; 1_200_000].into(), ..record(0, 1 << 20) }, record(1, 1 << 20), record(2, 1 << 20)];
    commit(&leadership, &records).await.unwrap();
    assert!(group.converge(leader).await == records);
    assert!(group.ids.iter().all(|&id| group.disk(id).file(LOG_FILE).size().unwrap() < 1_000));

    let raft = group.raft(leader);
    assert_eq!(raft.read(1, 1_000).unwrap().len(), 1, "a large header counts");
    let data = group.disk(leader).file(DATA_FILE);
    data.truncate(data.size().unwrap() - 1).unwrap();
    data.append(&[0xff]).unwrap();
    let stored = raft.read(2, 1_000).unwrap();
    assert!(stored[0].body().is_ok());
    assert_eq!((stored[1].body_len(), stored[1].body().unwrap_err().kind()), (1 << 20, io::ErrorKind::InvalidData));
    assert!(raft.read(4, 1_000).unwrap().is_empty() && raft.read(u64::MAX, 1_000).unwrap().is_empty());
}

#[test]
fn an_invalid_group_or_the_log_of_another_replica_is_refused() {
    let disk = Arc::new(Disk::default());
    let open =
        |id, replicas: &[_]| start(Config { id, replicas: replicas.to_vec(), seed: 0 }, Host::alone(disk.clone()));
    for replicas in [&[][..], &[2], &[1, 0], &[1, 2, 2], &[1, 2, 3, 4, 5, 6, 7, 8, 9, 10]] {
        assert_eq!(open(1, replicas).unwrap_err().kind(), io::ErrorKind::InvalidInput);
    }
    open(1, &[1, 2]).unwrap();
    assert!(open(1, &[1, 2, 3]).is_err());
    let message = "raft.log: the file belongs to replica 1 of [1, 2], not to replica 2 of [1, 2]";
    assert_eq!(open(2, &[1, 2]).unwrap_err().to_string(), message);
}
