//! Tests of restarts, full disks and the file layout.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use titan_random::SeededRng;
use titan_wal::WalStorage;
use tokio::time::timeout;

use super::group::{DEFAULT_SEED, TestDisk, TestGroup, TestReplicaHost, commit, record_with_body, small_record};
use crate::log::format::{DATA_FILE, LOG_FILE};
use crate::{LogRecord, RaftConfig, start};

#[tokio::test(start_paused = true)]
async fn acknowledged_records_survive_power_loss_on_all_replicas() {
    let mut group = TestGroup::running(3, DEFAULT_SEED);
    let (_, leadership) = group.next_leader().await;
    let records = [record_with_body(0, 10), record_with_body(1, 100_000)];
    commit(&leadership, &records).await.unwrap();
    for id in group.ids.clone() {
        group.kill(id).await;
        group.disk(id).lose_power(&mut SeededRng::new(0));
    }
    assert_eq!(leadership.lost().await.to_string(), "the replica has stopped");
    // The old leader stays down.
    group.start(group.ids[1]);
    group.start(group.ids[2]);
    let (leader, _) = group.next_leader().await;
    assert_eq!(group.converge(leader).await, records);
}

#[tokio::test(start_paused = true)]
async fn bodies_of_a_few_kilobytes_stay_out_of_the_log_file() {
    let group = TestGroup::running(1, DEFAULT_SEED);
    let (id, leadership) = group.next_leader().await;
    let records = [record_with_body(0, 10), record_with_body(1, 2_000), record_with_body(2, 16 << 10)];
    commit(&leadership, &records).await.unwrap();
    assert_eq!(group.disk(id).file(DATA_FILE).size().unwrap(), 2_000 + (16 << 10));
    assert!(group.disk(id).file(LOG_FILE).size().unwrap() < 1_000);
    assert_eq!(group.converge(id).await, records);
}

#[tokio::test(start_paused = true)]
async fn restarted_replica_serves_committed_records_without_quorum() {
    let mut group = TestGroup::running(3, DEFAULT_SEED);
    let (_, leadership) = group.next_leader().await;
    commit(&leadership, &[small_record(0)]).await.unwrap();
    // Let a few ticks pass, so that every replica writes the commit index.
    tokio::time::timeout(Duration::from_millis(500), leadership.lost()).await.unwrap_err();
    for id in group.ids.clone() {
        group.kill(id).await;
    }
    for id in group.ids.clone() {
        group.start(id);
        // The count includes the empty entry that starts the term.
        assert_eq!((group.status(id).committed_count, group.committed_records(id)), (2, vec![small_record(0)]));
        group.kill(id).await;
    }
}

#[tokio::test(start_paused = true)]
async fn leader_withdraws_on_full_disk_and_rejoins_when_freed() {
    for (writes_until_full, body_bytes) in [(0, 0), (1, 0), (0, 50_000), (1, 50_000)] {
        let group = TestGroup::running(3, DEFAULT_SEED);
        let (old_leader, old_leadership) = group.next_leader().await;
        commit(&old_leadership, &[small_record(0)]).await.unwrap();
        group.disk(old_leader).fill_after_writes(writes_until_full);
        assert_eq!(
            commit(&old_leadership, &[record_with_body(1, body_bytes)]).await.unwrap_err().kind(),
            io::ErrorKind::StorageFull
        );
        group.disk(old_leader).fill_after_writes(0);
        let (leader, new_leadership) = group.next_leader().await;
        commit(&new_leadership, &[record_with_body(2, body_bytes)]).await.unwrap();
        let mut status_receiver = group.raft(old_leader).status();
        assert!(
            timeout(Duration::from_secs(10), status_receiver.wait_for(|status| status.withdrawal_reason.is_none()))
                .await
                .is_err()
        );
        assert_eq!(group.committed_records(old_leader), [small_record(0)]);
        group.disk(old_leader).free_space();
        let records = timeout(Duration::from_secs(4), group.converge(leader)).await.unwrap();
        assert_eq!(records.last(), Some(&record_with_body(2, body_bytes)));
    }
}

#[tokio::test(start_paused = true)]
async fn replica_starts_withdrawn_on_full_disk() {
    for existing_files in [&[][..], &[LOG_FILE, DATA_FILE]] {
        let mut group = TestGroup::stopped(1, DEFAULT_SEED);
        let id = group.ids[0];
        for name in existing_files {
            group.disk(id).file(name);
        }
        group.disk(id).fill_after_writes(0);
        group.start(id);
        assert!(group.status(id).withdrawal_reason.is_some() && group.committed_records(id).is_empty());
        group.disk(id).free_space();
        commit(&group.next_leader().await.1, &[small_record(0)]).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn large_headers_and_bodies_use_data_file_and_are_verified() {
    let group = TestGroup::running(3, DEFAULT_SEED);
    let (leader, leadership) = group.next_leader().await;
    let records = [
        LogRecord { header: vec![1; 1_200_000].into(), ..record_with_body(0, 1 << 20) },
        record_with_body(1, 1 << 20),
        record_with_body(2, 1 << 20),
    ];
    commit(&leadership, &records).await.unwrap();
    assert!(group.converge(leader).await == records);
    assert!(group.ids.iter().all(|&id| group.disk(id).file(LOG_FILE).size().unwrap() < 1_000));

    let raft = group.raft(leader);
    // Position 0 is the empty entry that starts the term, so the records are at positions 1 to 3.
    assert_eq!(raft.read(1, 1_000).unwrap().len(), 1, "a large header counts toward the read limit");
    // Corrupt the last byte of the last record's body.
    let data_file = group.disk(leader).file(DATA_FILE);
    data_file.truncate(data_file.size().unwrap() - 1).unwrap();
    data_file.append(&[0xff]).unwrap();
    let stored_records = raft.read(2, 1_000).unwrap();
    assert!(stored_records[0].body().is_ok());
    assert_eq!(
        (stored_records[1].body_len(), stored_records[1].body().unwrap_err().kind()),
        (1 << 20, io::ErrorKind::InvalidData)
    );
    assert!(raft.read(4, 1_000).unwrap().is_empty() && raft.read(u64::MAX, 1_000).unwrap().is_empty());
}

#[test]
fn rejects_invalid_group_and_log_of_another_replica() {
    let disk = Arc::new(TestDisk::default());
    let open = |id, replicas: &[_]| {
        start(RaftConfig { id, replicas: replicas.to_vec(), seed: 0 }, TestReplicaHost::standalone(disk.clone()))
    };
    for replicas in [&[][..], &[2], &[1, 0], &[1, 2, 2], &[1, 2, 3, 4, 5, 6, 7, 8, 9, 10]] {
        assert_eq!(open(1, replicas).unwrap_err().kind(), io::ErrorKind::InvalidInput);
    }
    open(1, &[1, 2]).unwrap();
    assert!(open(1, &[1, 2, 3]).is_err());
    let message = "raft.log: the file belongs to replica 1 of [1, 2], not to replica 2 of [1, 2]";
    assert_eq!(open(2, &[1, 2]).unwrap_err().to_string(), message);
}
