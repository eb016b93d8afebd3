//! Tests of the journal on a disk that works, is torn or fails.

use proptest::prelude::*;
use titan_proto::files::BlobId;
use titan_proto::id::{Epoch, JobId, TaskId};
use titan_wal::MemoryStorage;

use super::*;

/// A manager of that epoch begins, on the machine of all the others.
pub(crate) fn began(epoch: u32, retries_failed: bool) -> Entry {
    Entry::Began {
        epoch: Epoch(epoch),
        boot: "boot".into(),
        hosts: vec!["localhost".into()],
        jobs: Vec::new(),
        plan: BlobId([0; 32]),
        retries_failed,
        at_ms: 0,
    }
}

fn told(index: u32) -> Entry {
    Entry::Told { task: TaskId { job: JobId(0), index } }
}

fn entries(disk: &Arc<MemoryStorage>) -> Result<Vec<Entry>, JournalError> {
    let mut entries = Vec::new();
    Journal::open(disk.clone(), |entry, _| entries.push(entry)).map(|_| entries)
}

#[test]
fn what_was_noted_is_there_when_it_is_opened_again() {
    let disk = Arc::new(MemoryStorage::default());
    let mut journal = Journal::open(disk.clone(), |_, _| panic!("it is new")).unwrap();
    let first = journal.append(&[told(1), told(2)]).unwrap();
    let second = journal.append(&[told(3)]).unwrap();
    assert!(first < second);
    assert_eq!((journal.sync().unwrap(), journal.written()), (second, second));
    assert_eq!(entries(&disk).unwrap(), [told(1), told(2), told(3)]);
    assert_eq!(entries(&disk).unwrap().len(), 3, "opening changes nothing");
}

#[test]
fn what_no_later_frame_says_to_be_on_the_disk_is_not_sure() {
    let disk = Arc::new(MemoryStorage::default());
    let mut journal = Journal::open(disk.clone(), |_, _| ()).unwrap();
    journal.append(&[told(1)]).unwrap();
    journal.sync().unwrap();
    journal.append(&[told(2)]).unwrap();
    journal.append(&[told(3)]).unwrap();
    journal.flush().unwrap();
    let mut sure = Vec::new();
    Journal::open(disk.clone(), |_, is_sure| sure.push(is_sure)).unwrap();
    assert_eq!(sure, [true, false, false]);
}

#[test]
fn more_than_fits_into_a_frame_goes_into_several() {
    let disk = Arc::new(MemoryStorage::default());
    let mut journal = Journal::open(disk.clone(), |_, _| ()).unwrap();
    let values = |index| Entry::Taken { task: TaskId { job: JobId(0), index }, values: vec![vec![7; 400 << 10]] };
    assert!(journal.append(&[values(0), values(1), values(2), values(3)]).is_ok());
    journal.flush().unwrap();
    let long = Entry::Taken { task: TaskId { job: JobId(0), index: 4 }, values: vec![vec![7; 2 << 20]] };
    assert!(matches!(journal.append(&[long]), Err(JournalError::TooLong(_))));
    assert!(matches!(journal.append(&[told(1)]), Err(JournalError::Failed)));
    assert_eq!(entries(&disk).unwrap().len(), 4);
}

#[test]
fn after_a_failure_nothing_more_is_written() {
    for calls in 0..8 {
        let disk = Arc::new(MemoryStorage::default());
        disk.fail_after(Some(calls));
        let Ok(mut journal) = Journal::open(disk.clone(), |_, _| ()) else { continue };
        let noted = journal.append(&[told(1)]).and_then(|_| journal.sync());
        if noted.is_err() {
            assert!(matches!(journal.append(&[told(2)]), Err(JournalError::Failed)));
            assert!(matches!(journal.sync(), Err(JournalError::Failed)));
        }
        disk.fail_after(None);
        let there = entries(&disk).unwrap();
        assert!(there.is_empty() || there == [told(1)], "{there:?}");
    }
}

proptest! {
    #[test]
    fn a_crash_costs_nothing_that_was_synced_and_leaves_a_beginning(
        syncs in proptest::collection::vec(any::<bool>(), 1..20), flips in proptest::collection::vec(any::<prop::sample::Index>(), 0..6),
    ) {
        let disk = Arc::new(MemoryStorage::default());
        let mut journal = Journal::open(disk.clone(), |_, _| ()).unwrap();
        let mut durable = 0;
        for (number, syncs) in syncs.iter().enumerate() {
            journal.append(&[told(number as u32)]).unwrap();
            if *syncs {
                journal.sync().unwrap();
                durable = number + 1;
            }
        }
        // Bytes that weren't synced may be damaged after a crash.
        journal.flush().unwrap();
        disk.lose_power(|unsynced| {
            let length = unsynced.len();
            for flip in flips.iter().filter(|_| length > 0) {
                unsynced[flip.index(length)] ^= 0x55;
            }
        });
        let there = entries(&disk).unwrap();
        prop_assert!(there.len() >= durable);
        let all: Vec<Entry> = (0..syncs.len() as u32).map(told).collect();
        prop_assert_eq!(&there[..], &all[..there.len()]);
    }
}

#[test]
fn the_names_of_however_many_jobs_are_read_as_they_were_written() {
    let mut began = began(1, false);
    if let Entry::Began { jobs, .. } = &mut began {
        jobs.extend((0..200_000).map(|number| JobName { name: format!("sample{number}"), group: 1 }));
    }
    let disk = Arc::new(MemoryStorage::default());
    let mut journal = Journal::open(disk.clone(), |_, _| ()).unwrap();
    journal.append(&[began.clone(), told(0)]).unwrap();
    journal.flush().unwrap();
    let mut read_again = Vec::new();
    read(&disk.bytes(), |entry, _| read_again.push(entry)).unwrap();
    assert!(read_again == [began, told(0)], "names are missing or stand alone");
}
