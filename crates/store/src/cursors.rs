//! Records how far each result has been printed, until the journal says that all of it has.
//!
//! The cursors are not journal entries, because they change with every write and must be recorded on a full disk too. They
//! are overwritten in place, in a preallocated file that is never synced.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use titan_collections::{SortedMap, SortedSet};
use titan_config::paths::named;
use titan_proto::id::{AttemptId, Epoch, JobId, TaskId};

use super::lock::open_lock;
use super::make_folders;

/// Subdirectory of a batch directory with the state of everything that prints its output.
pub const DIRECTORY: &str = "cursors";
const RESULTS: &str = "results";

/// A slot holds six numbers and their checksum. Its size divides that of a disk sector, so no slot is written in part.
const SLOT_BYTES: usize = 64;
/// The file grows by this much.
const BLOCK_BYTES: usize = 4 << 10;

pub type Slot = [u64; 6];

/// A file of fixed-size slots. Slot 0 says whether a process is writing the output that the others describe.
#[derive(Debug)]
pub struct CursorFile {
    path: PathBuf,
    file: File,
    slots: usize,
    is_writing: bool,
}

impl CursorFile {
    /// Opens or creates the file of that name for a batch.
    pub fn open(batch: &Path, name: &str) -> io::Result<Self> {
        let path = batch.join(DIRECTORY).join(name);
        make_folders(&batch.join(DIRECTORY)).map_err(|error| named(&path, &error))?;
        let file = open_lock(&path)?;
        let slots = file.metadata()?.len() as usize / SLOT_BYTES;
        Ok(Self { path, file, slots, is_writing: false })
    }

    /// Takes the file for this process. Returns false if another one has it.
    pub fn try_lock(&self) -> bool {
        self.file.try_lock().is_ok()
    }

    /// Returns the slots from 1 on, and whether their writer was killed, so that they may lack its last write.
    pub fn load(&mut self) -> io::Result<(Vec<Option<Slot>>, bool)> {
        let mut bytes = Vec::new();
        self.reserve(0)?;
        self.file.read_to_end(&mut bytes).map_err(|error| named(&self.path, &error))?;
        let mut slots = bytes.as_chunks().0.iter().map(decode);
        let was_killed = slots.next().flatten().is_some();
        self.is_writing = was_killed;
        Ok((slots.collect(), was_killed))
    }

    /// Call this with true before output is written, and with false once the slots are final.
    pub fn set_writing(&mut self, is_writing: bool) -> io::Result<()> {
        if self.is_writing != is_writing {
            self.store(0, is_writing.then_some([0; 6]))?;
            self.is_writing = is_writing;
        }
        Ok(())
    }

    pub fn store(&self, index: usize, slot: Option<Slot>) -> io::Result<()> {
        self.write_at(index, &slot.map_or([0; SLOT_BYTES], encode))
    }

    /// Allocates disk space for a slot.
    fn reserve(&mut self, index: usize) -> io::Result<()> {
        while self.slots <= index {
            self.write_at(self.slots, &[0; BLOCK_BYTES])?;
            self.slots += BLOCK_BYTES / SLOT_BYTES;
        }
        Ok(())
    }

    fn write_at(&self, index: usize, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all_at(bytes, (index * SLOT_BYTES) as u64).map_err(|error| named(&self.path, &error))
    }
}

/// Returns the used slots of a batch's cursor file, from 1 on, without creating it.
pub fn read(batch: &Path, name: &str) -> Vec<Slot> {
    let bytes = std::fs::read(batch.join(DIRECTORY).join(name)).unwrap_or_default();
    bytes.as_chunks().0.iter().skip(1).filter_map(decode).collect()
}

fn encode(slot: Slot) -> [u8; SLOT_BYTES] {
    let mut bytes = [0; SLOT_BYTES];
    let (numbers, checksum) = bytes.split_at_mut(size_of::<Slot>());
    numbers.copy_from_slice(slot.map(u64::to_le_bytes).as_flattened());
    checksum[..4].copy_from_slice(&crc32fast::hash(numbers).to_le_bytes());
    bytes
}

fn decode(bytes: &[u8; SLOT_BYTES]) -> Option<Slot> {
    let slot = std::array::from_fn(|index| u64::from_le_bytes(bytes.as_chunks().0[index]));
    (encode(slot) == *bytes).then_some(slot)
}

/// Identifies a result. A task that has failed without running has no attempt.
pub type ResultId = (TaskId, Option<AttemptId>);

fn result_of([job, task, attempt, ..]: Slot) -> ResultId {
    let attempt = (attempt > 0).then_some(AttemptId { epoch: Epoch((attempt >> 32) as u32), number: attempt as u32 });
    (TaskId { job: JobId(job as u32), index: task as u32 }, attempt)
}

/// Returns the results that have a cursor. The journal knows which of them were printed to their end.
pub fn started_results(batch: &Path) -> SortedSet<ResultId> {
    read(batch, RESULTS).into_iter().map(result_of).collect()
}

/// Takes the place of the attempt to record that a task's cancellation was printed. The journal has no entry for that.
const CANCELLATION: Option<AttemptId> = Some(AttemptId { epoch: Epoch(u32::MAX), number: u32::MAX });

/// How far one result has been printed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Cursor {
    /// Bytes written to stdout and to stderr, including tags.
    pub printed_bytes: [u64; 2],
    /// The end time of the task, which the printed bytes may contain.
    pub ended_at_ms: u64,
}

/// The cursors of the results that are being printed.
#[derive(Debug)]
pub struct Cursors {
    pub file: CursorFile,
    used: SortedMap<ResultId, (usize, Cursor)>,
    free: Vec<usize>,
}

impl Cursors {
    /// Loads the cursors that are still needed. Also returns whether the last process was killed after it had printed.
    pub fn open(batch: &Path, is_needed: &dyn Fn(ResultId) -> bool) -> io::Result<(Self, bool)> {
        let mut file = CursorFile::open(batch, RESULTS)?;
        let (slots, was_killed) = file.load()?;
        let mut used = SortedMap::new();
        let mut free = Vec::new();
        for (index, slot) in (1..).zip(slots) {
            if let Some(slot @ [.., ended_at_ms, stdout, stderr]) = slot {
                let id = result_of(slot);
                if (id.1 == CANCELLATION || is_needed(id)) && !used.contains_key(&id) {
                    used.insert(id, (index, Cursor { printed_bytes: [stdout, stderr], ended_at_ms }));
                    continue;
                }
                file.store(index, None)?;
            }
            free.push(index);
        }
        Ok((Self { file, used, free }, was_killed))
    }

    pub fn get(&self, id: ResultId) -> Option<Cursor> {
        self.used.get(&id).map(|(_, cursor)| *cursor)
    }

    pub fn first_task(&self) -> Option<TaskId> {
        self.used.keys().find(|(_, attempt)| *attempt != CANCELLATION).map(|(task, _)| *task)
    }

    pub fn mark_cancelled(&mut self, task: TaskId) -> io::Result<()> {
        self.reserve((task, CANCELLATION), 0)?;
        self.advance((task, CANCELLATION), 0, 0)
    }

    pub fn is_cancelled(&self, task: TaskId) -> bool {
        self.used.contains_key(&(task, CANCELLATION))
    }

    /// Returns the cursor of a result that is about to be printed. Advancing it needs no more disk space.
    pub fn reserve(&mut self, id: ResultId, ended_at_ms: u64) -> io::Result<Cursor> {
        if let Some(cursor) = self.get(id) {
            return Ok(cursor);
        }
        let index = self.free.pop().unwrap_or(self.used.len() + 1);
        let cursor = Cursor { printed_bytes: [0; 2], ended_at_ms };
        self.file.reserve(index)?;
        self.used.insert(id, (index, cursor));
        Ok(cursor)
    }

    pub fn advance(&mut self, id @ (task, attempt): ResultId, stream: usize, bytes: usize) -> io::Result<()> {
        let (index, cursor) = self.used.get_mut(&id).expect("a cursor is reserved before it advances");
        cursor.printed_bytes[stream] += bytes as u64;
        let attempt = attempt.map_or(0, |attempt| u64::from(attempt.epoch.0) << 32 | u64::from(attempt.number));
        let [stdout, stderr] = cursor.printed_bytes;
        self.file
            .store(*index, Some([task.job.0.into(), task.index.into(), attempt, cursor.ended_at_ms, stdout, stderr]))
    }

    /// Frees the cursors of a task whose report is in the journal. That makes their slots stale, so they need no write.
    pub fn release(&mut self, task: TaskId) {
        while let Some(id) = self.first_of(task) {
            self.free.extend(self.used.remove(&id).map(|(index, _)| index));
        }
    }

    fn first_of(&self, task: TaskId) -> Option<ResultId> {
        self.used.range((task, None)..).next().map(|(id, _)| *id).filter(|id| id.0 == task)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(index: u32) -> ResultId {
        (TaskId { job: JobId(1), index }, (index > 0).then_some(AttemptId { epoch: Epoch(2), number: index }))
    }

    #[test]
    fn needed_cursors_survive_a_kill_and_stale_ones_never_return() {
        let batch = tempfile::tempdir().unwrap();
        let (mut cursors, was_killed) = Cursors::open(batch.path(), &|_| true).unwrap();
        assert!(!was_killed);
        cursors.file.set_writing(true).unwrap();
        for index in 0..200 {
            cursors.reserve(id(index), 7).unwrap();
            cursors.advance(id(index), 1, index as usize).unwrap();
        }
        let (mut cursors, was_killed) = Cursors::open(batch.path(), &|needed| needed != id(5)).unwrap();
        assert!(was_killed);
        cursors.file.set_writing(false).unwrap();
        let (cursors, was_killed) = Cursors::open(batch.path(), &|_| true).unwrap();
        assert!(!was_killed);
        for index in 0..200 {
            let expected = Cursor { printed_bytes: [0, index.into()], ended_at_ms: 7 };
            assert_eq!(cursors.get(id(index)), (index != 5).then_some(expected));
        }
    }
}
