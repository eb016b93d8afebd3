//! Tracks how much of each result has been printed, until the journal records that the result was printed completely.
//!
//! Cursors are not journal entries, because they change with every write and must be updated even when the disk is
//! full. They are overwritten in place, in a preallocated file that is never synced.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use titan_fs::{create_private_dir_all, error_with_path};
use titan_proto::id::{AttemptId, Epoch, JobId, TaskId};

use super::lock::open_lock_file;

/// Subdirectory of the batch directory that holds the cursor files, one for each kind of printed output.
pub const CURSORS_DIR: &str = "cursors";
/// Name of the cursor file for task results.
const RESULTS_FILE: &str = "results";

/// Size of a slot, which holds six integers and their checksum. It divides the disk sector size, so a slot write is
/// never torn.
const SLOT_BYTES: usize = 64;
/// Increment by which the file grows.
const GROWTH_BYTES: usize = 4 << 10;

/// The contents of a slot in a [`CursorFile`]. The meaning of the integers depends on the kind of output.
pub type CursorSlot = [u64; 6];

/// A file of fixed-size records, called slots. Slot 0 is occupied while a process is writing output; the other slots
/// record its progress.
#[derive(Debug)]
pub struct CursorFile {
    path: PathBuf,
    file: File,
    slot_count: usize,
    /// Whether slot 0 is occupied.
    is_writing: bool,
}

impl CursorFile {
    /// Opens or creates the batch's cursor file called `name`.
    pub fn open(batch_dir: &Path, name: &str) -> io::Result<Self> {
        let path = batch_dir.join(CURSORS_DIR).join(name);
        create_private_dir_all(&batch_dir.join(CURSORS_DIR))?;
        let file = open_lock_file(&path)?;
        let slot_count = file.metadata()?.len() as usize / SLOT_BYTES;
        Ok(Self { path, file, slot_count, is_writing: false })
    }

    /// Locks the file for this process. Returns `false` if another process holds the lock.
    pub fn try_lock(&self) -> bool {
        self.file.try_lock().is_ok()
    }

    /// Returns the slots from index 1 onward (`None` for an empty slot), and whether the previous process was killed
    /// while writing output. If it was, the slots may not reflect its last write.
    pub fn load(&mut self) -> io::Result<(Vec<Option<CursorSlot>>, bool)> {
        let mut bytes = Vec::new();
        self.ensure_allocated(0)?;
        self.file.read_to_end(&mut bytes).map_err(|error| error_with_path(&self.path, &error))?;
        let mut slots = bytes.as_chunks().0.iter().map(decode_slot);
        let was_killed = slots.next().flatten().is_some();
        self.is_writing = was_killed;
        Ok((slots.collect(), was_killed))
    }

    /// Fills or clears slot 0. Pass `true` before writing output, and `false` once the other slots are up to date.
    pub fn set_writing(&mut self, is_writing: bool) -> io::Result<()> {
        if self.is_writing != is_writing {
            self.store(0, is_writing.then_some([0; 6]))?;
            self.is_writing = is_writing;
        }
        Ok(())
    }

    /// Overwrites the slot at `index`. `None` clears it.
    pub fn store(&self, index: usize, slot: Option<CursorSlot>) -> io::Result<()> {
        self.write_at(index, &slot.map_or([0; SLOT_BYTES], encode_slot))
    }

    /// Grows the file until it includes the slot at `index`.
    fn ensure_allocated(&mut self, index: usize) -> io::Result<()> {
        while self.slot_count <= index {
            self.write_at(self.slot_count, &[0; GROWTH_BYTES])?;
            self.slot_count += GROWTH_BYTES / SLOT_BYTES;
        }
        Ok(())
    }

    fn write_at(&self, index: usize, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all_at(bytes, (index * SLOT_BYTES) as u64).map_err(|error| error_with_path(&self.path, &error))
    }
}

/// Returns the occupied slots of a cursor file, except slot 0. Does not create the file.
pub fn read_slots(batch_dir: &Path, name: &str) -> Vec<CursorSlot> {
    let bytes = std::fs::read(batch_dir.join(CURSORS_DIR).join(name)).unwrap_or_default();
    bytes.as_chunks().0.iter().skip(1).filter_map(decode_slot).collect()
}

fn encode_slot(slot: CursorSlot) -> [u8; SLOT_BYTES] {
    let mut bytes = [0; SLOT_BYTES];
    let (payload, checksum) = bytes.split_at_mut(size_of::<CursorSlot>());
    payload.copy_from_slice(slot.map(u64::to_le_bytes).as_flattened());
    checksum[..4].copy_from_slice(&crc32fast::hash(payload).to_le_bytes());
    bytes
}

/// Returns `None` if the checksum does not match, which is also the case for an empty (zeroed) slot.
fn decode_slot(bytes: &[u8; SLOT_BYTES]) -> Option<CursorSlot> {
    let slot = std::array::from_fn(|index| u64::from_le_bytes(bytes.as_chunks().0[index]));
    (encode_slot(slot) == *bytes).then_some(slot)
}

/// Identifies a result. The attempt is `None` if the task failed without running.
pub type ResultId = (TaskId, Option<AttemptId>);

/// Extracts the result ID from a slot. The attempt is stored as `epoch << 32 | number`, or as 0 if there is none.
fn decode_result_id([job, task, attempt, ..]: CursorSlot) -> ResultId {
    let attempt = (attempt > 0).then_some(AttemptId { epoch: Epoch((attempt >> 32) as u32), number: attempt as u32 });
    (TaskId { job: JobId(job as u32), index: task as u32 }, attempt)
}

/// Returns the results whose printing has started. Only the journal records which of them were printed completely.
pub fn started_results(batch_dir: &Path) -> BTreeSet<ResultId> {
    read_slots(batch_dir, RESULTS_FILE).into_iter().map(decode_result_id).collect()
}

/// A fake attempt ID. A cursor with this ID records that the task's cancellation was printed, because the journal has
/// no entry for that.
const CANCELLATION_SENTINEL_ATTEMPT: Option<AttemptId> = Some(AttemptId { epoch: Epoch(u32::MAX), number: u32::MAX });

/// How far one result has been printed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PrintCursor {
    /// Number of bytes written to stdout (index 0) and to stderr (index 1), including any line prefixes that Titan
    /// added.
    pub printed_bytes: [u64; 2],
    /// When the task finished. Stored because the printed output may include this timestamp.
    pub ended_at_ms: u64,
}

/// The cursors of the results that are being printed.
#[derive(Debug)]
pub struct PrintCursors {
    pub file: CursorFile,
    /// The slot index and the cursor of each result.
    active: BTreeMap<ResultId, (usize, PrintCursor)>,
    free_slots: Vec<usize>,
}

impl PrintCursors {
    /// Loads the cursors for which `is_needed` returns `true`, and erases the others. Also returns whether the previous
    /// process was killed after it started printing.
    pub fn open(batch_dir: &Path, is_needed: &dyn Fn(ResultId) -> bool) -> io::Result<(Self, bool)> {
        let mut file = CursorFile::open(batch_dir, RESULTS_FILE)?;
        let (slots, was_killed) = file.load()?;
        let mut active = BTreeMap::new();
        let mut free_slots = Vec::new();
        for (index, slot) in (1..).zip(slots) {
            if let Some(slot @ [.., ended_at_ms, stdout, stderr]) = slot {
                let id = decode_result_id(slot);
                if (id.1 == CANCELLATION_SENTINEL_ATTEMPT || is_needed(id)) && !active.contains_key(&id) {
                    active.insert(id, (index, PrintCursor { printed_bytes: [stdout, stderr], ended_at_ms }));
                    continue;
                }
                file.store(index, None)?;
            }
            free_slots.push(index);
        }
        Ok((Self { file, active, free_slots }, was_killed))
    }

    pub fn get(&self, id: ResultId) -> Option<PrintCursor> {
        self.active.get(&id).map(|(_, cursor)| *cursor)
    }

    /// Returns the lowest task ID among the results that have a cursor.
    pub fn first_task(&self) -> Option<TaskId> {
        self.active.keys().find(|(_, attempt)| *attempt != CANCELLATION_SENTINEL_ATTEMPT).map(|(task, _)| *task)
    }

    pub fn mark_cancellation_printed(&mut self, task: TaskId) -> io::Result<()> {
        self.reserve((task, CANCELLATION_SENTINEL_ATTEMPT), 0)?;
        self.advance((task, CANCELLATION_SENTINEL_ATTEMPT), 0, 0)
    }

    pub fn is_cancellation_printed(&self, task: TaskId) -> bool {
        self.active.contains_key(&(task, CANCELLATION_SENTINEL_ATTEMPT))
    }

    /// Returns the cursor of a result that is about to be printed. Its slot is preallocated, so advancing it works on a
    /// full disk.
    pub fn reserve(&mut self, id: ResultId, ended_at_ms: u64) -> io::Result<PrintCursor> {
        if let Some(cursor) = self.get(id) {
            return Ok(cursor);
        }
        let index = self.free_slots.pop().unwrap_or(self.active.len() + 1);
        let cursor = PrintCursor { printed_bytes: [0; 2], ended_at_ms };
        self.file.ensure_allocated(index)?;
        self.active.insert(id, (index, cursor));
        Ok(cursor)
    }

    /// Records that `written_bytes` more bytes of a result were written to stdout (`stream_index` 0) or stderr (1).
    pub fn advance(
        &mut self,
        id @ (task, attempt): ResultId,
        stream_index: usize,
        written_bytes: usize,
    ) -> io::Result<()> {
        let (index, cursor) = self.active.get_mut(&id).expect("a cursor is reserved before it advances");
        cursor.printed_bytes[stream_index] += written_bytes as u64;
        let attempt = attempt.map_or(0, |attempt| u64::from(attempt.epoch.0) << 32 | u64::from(attempt.number));
        let [stdout, stderr] = cursor.printed_bytes;
        self.file
            .store(*index, Some([task.job.0.into(), task.index.into(), attempt, cursor.ended_at_ms, stdout, stderr]))
    }

    /// Frees a task's cursors once the journal records that its result was printed completely. That journal entry makes
    /// the slots stale, so they do not have to be erased on disk.
    pub fn release(&mut self, task: TaskId) {
        while let Some(id) = self.find_result_id(task) {
            self.free_slots.extend(self.active.remove(&id).map(|(index, _)| index));
        }
    }

    fn find_result_id(&self, task: TaskId) -> Option<ResultId> {
        self.active.range((task, None)..).next().map(|(id, _)| *id).filter(|id| id.0 == task)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn result_id(index: u32) -> ResultId {
        (TaskId { job: JobId(1), index }, (index > 0).then_some(AttemptId { epoch: Epoch(2), number: index }))
    }

    #[test]
    fn reopen_keeps_needed_cursors_and_erases_stale_ones() {
        let batch_dir = tempfile::tempdir().unwrap();
        let (mut cursors, was_killed) = PrintCursors::open(batch_dir.path(), &|_| true).unwrap();
        assert!(!was_killed);
        cursors.file.set_writing(true).unwrap();
        for index in 0..200 {
            cursors.reserve(result_id(index), 7).unwrap();
            cursors.advance(result_id(index), 1, index as usize).unwrap();
        }
        let (mut cursors, was_killed) = PrintCursors::open(batch_dir.path(), &|id| id != result_id(5)).unwrap();
        assert!(was_killed);
        cursors.file.set_writing(false).unwrap();
        let (cursors, was_killed) = PrintCursors::open(batch_dir.path(), &|_| true).unwrap();
        assert!(!was_killed);
        for index in 0..200 {
            let expected = PrintCursor { printed_bytes: [0, index.into()], ended_at_ms: 7 };
            assert_eq!(cursors.get(result_id(index)), (index != 5).then_some(expected));
        }
    }
}
