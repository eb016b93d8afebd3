//! Tests of the journal on storage that works, tears writes or fails.

use proptest::prelude::*;
use titan_proto::files::BlobId;
use titan_proto::id::{Epoch, JobId, TaskId};
use titan_wal::MemoryStorage;

use super::*;

/// Returns the entry that records a manager's start. All test managers run during the same system boot.
pub(crate) fn manager_started(epoch: u32, should_retry_failed: bool) -> JournalEntry {
    JournalEntry::ManagerStarted {
        epoch: Epoch(epoch),
        boot: "boot".into(),
        host_names: vec!["localhost".into()],
        jobs: Vec::new(),
        plan_hash: BlobId([0; 32]),
        should_retry_failed,
        at_ms: 0,
    }
}

fn task_reported(index: u32) -> JournalEntry {
    JournalEntry::TaskReported { task: TaskId { job: JobId(0), index } }
}

fn read_entries(disk: &Arc<MemoryStorage>) -> Result<Vec<JournalEntry>, JournalError> {
    let mut entries = Vec::new();
    JournalFile::open(disk.clone(), |entry, _| entries.push(entry)).map(|_| entries)
}

#[test]
fn reopening_returns_appended_entries() {
    let disk = Arc::new(MemoryStorage::default());
    let mut journal = JournalFile::open(disk.clone(), |_, _| panic!("a new journal has no entries")).unwrap();
    let first_position = journal.append(&[task_reported(1), task_reported(2)]).unwrap();
    let second_position = journal.append(&[task_reported(3)]).unwrap();
    assert!(first_position < second_position);
    assert_eq!((journal.sync().unwrap(), journal.len_bytes()), (second_position, second_position));
    assert_eq!(read_entries(&disk).unwrap(), [task_reported(1), task_reported(2), task_reported(3)]);
    assert_eq!(read_entries(&disk).unwrap().len(), 3, "opening changes nothing");
}

#[test]
fn entry_counts_as_synced_only_if_later_frame_confirms() {
    let disk = Arc::new(MemoryStorage::default());
    let mut journal = JournalFile::open(disk.clone(), |_, _| ()).unwrap();
    journal.append(&[task_reported(1)]).unwrap();
    journal.sync().unwrap();
    journal.append(&[task_reported(2)]).unwrap();
    journal.append(&[task_reported(3)]).unwrap();
    journal.flush().unwrap();
    let mut synced_flags = Vec::new();
    JournalFile::open(disk.clone(), |_, is_synced| synced_flags.push(is_synced)).unwrap();
    assert_eq!(synced_flags, [true, false, false]);
}

#[test]
fn large_group_is_split_across_frames() {
    let disk = Arc::new(MemoryStorage::default());
    let mut journal = JournalFile::open(disk.clone(), |_, _| ()).unwrap();
    let values_entry =
        |index| JournalEntry::ValuesRead { task: TaskId { job: JobId(0), index }, values: vec![vec![7; 400 << 10]] };
    assert!(journal.append(&[values_entry(0), values_entry(1), values_entry(2), values_entry(3)]).is_ok());
    journal.flush().unwrap();
    // A single entry that exceeds a frame cannot be split.
    let oversized_entry =
        JournalEntry::ValuesRead { task: TaskId { job: JobId(0), index: 4 }, values: vec![vec![7; 2 << 20]] };
    assert!(matches!(journal.append(&[oversized_entry]), Err(JournalError::TooLong(_))));
    assert!(matches!(journal.append(&[task_reported(1)]), Err(JournalError::Failed)));
    assert_eq!(read_entries(&disk).unwrap().len(), 4);
}

#[test]
fn writes_fail_after_first_error() {
    let mut failed_write_count = 0;
    for successful_calls in 0..8 {
        let disk = Arc::new(MemoryStorage::default());
        disk.fail_after(Some(successful_calls));
        let Ok(mut journal) = JournalFile::open(disk.clone(), |_, _| ()) else { continue };
        let result = journal.append(&[task_reported(1)]).and_then(|_| journal.sync());
        if result.is_err() {
            failed_write_count += 1;
            assert!(matches!(journal.append(&[task_reported(2)]), Err(JournalError::Failed)));
            assert!(matches!(journal.sync(), Err(JournalError::Failed)));
        }
        disk.fail_after(None);
        let entries = read_entries(&disk).unwrap();
        assert!(entries == [task_reported(1)] || (result.is_err() && entries.is_empty()), "{entries:?}");
    }
    assert!(failed_write_count >= 2, "the write and the sync must each have failed");
}

proptest! {
    #[test]
    fn crash_leaves_prefix_with_all_synced_entries(
        sync_flags in proptest::collection::vec(any::<bool>(), 1..20), corruptions in proptest::collection::vec(any::<prop::sample::Index>(), 0..6),
    ) {
        let disk = Arc::new(MemoryStorage::default());
        let mut journal = JournalFile::open(disk.clone(), |_, _| ()).unwrap();
        let mut synced_count = 0;
        for (index, should_sync) in sync_flags.iter().enumerate() {
            journal.append(&[task_reported(index as u32)]).unwrap();
            if *should_sync {
                journal.sync().unwrap();
                synced_count = index + 1;
            }
        }
        // Unsynced bytes may be corrupt after a crash.
        journal.flush().unwrap();
        disk.simulate_power_loss(|unsynced| {
            let length = unsynced.len();
            let corruptions = if length > 0 { &corruptions[..] } else { &[] };
            for position in corruptions {
                unsynced[position.index(length)] ^= 0x55;
            }
        });
        let entries = read_entries(&disk).unwrap();
        prop_assert!(entries.len() >= synced_count);
        let all_entries: Vec<JournalEntry> = (0..sync_flags.len() as u32).map(task_reported).collect();
        prop_assert_eq!(&entries[..], &all_entries[..entries.len()]);
    }
}

#[test]
fn long_job_list_round_trips() {
    let should_retry_failed = false;
    let mut started_entry = manager_started(1, should_retry_failed);
    if let JournalEntry::ManagerStarted { jobs, .. } = &mut started_entry {
        jobs.extend((0..200_000).map(|index| JobDisplayInfo { name: format!("sample{index}"), group_size: 1 }));
    }
    let disk = Arc::new(MemoryStorage::default());
    let mut journal = JournalFile::open(disk.clone(), |_, _| ()).unwrap();
    journal.append(&[started_entry.clone(), task_reported(0)]).unwrap();
    journal.flush().unwrap();
    let mut entries = Vec::new();
    read(&disk.content(), |entry, _| entries.push(entry)).unwrap();
    assert!(entries == [started_entry, task_reported(0)], "job names were lost or not merged");
}
