//! Pack files, each of which holds many small results.
//!
//! Results are appended as they arrive. Each is stored as a record: a header with its attempt ID, length and CRC,
//! followed by its bytes. Only the journal maps attempts to tasks. A pack is deleted once none of its results is still
//! needed by the batch or retained for `titan logs`.

use std::collections::{BTreeMap, HashMap};
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use titan_fs::{create_private_dir_all, error_with_path};
use titan_proto::id::{AttemptId, Epoch, TaskId};

/// Maximum size of a result in a pack. A larger result gets its own file.
pub(super) const MAX_SMALL_RESULT_BYTES: usize = 16 << 10;
/// Once a pack reaches this size, a new one is started.
const TARGET_PACK_BYTES: u64 = 4 << 20;
/// Size of the header before each result. It holds four little-endian u32s: the attempt's epoch, the attempt's number,
/// the result's length, and a CRC-32 over those three fields and the result.
const HEADER_BYTES: usize = 16;
const PACK_FILE_PREFIX: &str = "pack-";

/// The pack files of one batch.
#[derive(Debug)]
pub(super) struct PackStore {
    dir: PathBuf,
    packs: BTreeMap<u32, PackInfo>,
    /// The pack that new results are appended to.
    active: Option<ActivePack>,
    /// The number of the next pack to create.
    next_number: u32,
    /// Results that have not been assigned to a task yet.
    by_attempt: HashMap<AttemptId, PackLocation>,
    /// Results that have been assigned to a task and are still needed.
    by_task: HashMap<TaskId, PackLocation>,
    /// Whether task output is retained for `titan logs` after the batch no longer needs it.
    pub(super) retains_output: bool,
}

#[derive(Debug, Default)]
struct PackInfo {
    /// Number of results in the pack that are still needed.
    needed_count: u32,
    /// Whether the pack holds output that is retained for `titan logs`.
    has_retained_output: bool,
    /// Whether this process has synced the pack. Only relevant for packs that a previous process wrote.
    is_synced: bool,
    /// Whether the file is truncated or corrupt.
    is_damaged: bool,
}

#[derive(Debug)]
struct ActivePack {
    number: u32,
    file: Arc<File>,
    length: u64,
}

/// Location of a result in a pack.
#[derive(Debug, Clone, Copy)]
struct PackLocation {
    /// The pack's number.
    pack: u32,
    offset: u32,
    length: u32,
}

impl PackStore {
    /// Creates an empty store for the packs in `dir`, which does not have to exist yet.
    pub(super) fn new(dir: PathBuf) -> Self {
        Self {
            dir,
            packs: BTreeMap::new(),
            active: None,
            next_number: 1,
            by_attempt: HashMap::new(),
            by_task: HashMap::new(),
            retains_output: false,
        }
    }

    /// Indexes the existing packs. New results always go into a new pack, because the last existing one may be
    /// truncated.
    pub(super) fn load(&mut self) -> io::Result<()> {
        for (number, path) in list_packs(&self.dir) {
            let bytes = match fs::read(&path) {
                // Another process, which runs the batch, has just deleted this pack because it was no longer needed.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                result => result.map_err(|error| error_with_path(&path, &error))?,
            };
            let is_damaged = !for_each_record(&bytes, |attempt, offset, result| {
                let location = PackLocation { pack: number, offset: offset as u32, length: result.len() as u32 };
                self.by_attempt.insert(attempt, location);
            });
            self.next_number = number + 1;
            // The pack does not record which of its results are retained, so assume that some are.
            self.packs.insert(number, PackInfo { has_retained_output: true, is_damaged, ..PackInfo::default() });
        }
        Ok(())
    }

    pub(super) fn add(&mut self, attempt: AttemptId, result: &[u8]) -> io::Result<()> {
        let location = self.append(attempt, result).map_err(|error| {
            let path = self.active.as_ref().map_or_else(|| self.dir.clone(), |active| self.path(active.number));
            error_with_path(&path, &error)
        })?;
        self.packs.entry(location.pack).or_default().needed_count += 1;
        let previous_location = self.by_attempt.insert(attempt, location);
        self.release_location(previous_location, false);
        Ok(())
    }

    /// Adds a result that is only retained for `titan logs`.
    pub(super) fn add_retained(&mut self, attempt: AttemptId, result: &[u8]) -> io::Result<()> {
        self.add(attempt, result)?;
        let location = self.by_attempt.remove(&attempt);
        self.release_location(location, true);
        Ok(())
    }

    fn append(&mut self, attempt: AttemptId, result: &[u8]) -> io::Result<PackLocation> {
        let active = self.active_pack()?;
        let record = [&encode_header(attempt, result), result].concat();
        if let Err(error) = (&*active.file).write_all(&record) {
            // No record may follow a partially written one. Remove the partial record, or stop using this pack if that
            // fails.
            if active.file.set_len(active.length).is_err() {
                self.active = None;
            }
            return Err(error);
        }
        let offset = active.length + HEADER_BYTES as u64;
        active.length += record.len() as u64;
        Ok(PackLocation { pack: active.number, offset: offset as u32, length: result.len() as u32 })
    }

    /// Returns the pack to append to, starting a new one if necessary.
    fn active_pack(&mut self) -> io::Result<&mut ActivePack> {
        if let Some(full_pack) = self.active.take_if(|active| active.length >= TARGET_PACK_BYTES) {
            self.remove_if_unneeded(full_pack.number);
        }
        if self.active.is_none() {
            create_private_dir_all(&self.dir)?;
            let number = self.next_number;
            let file =
                OpenOptions::new().read(true).append(true).create_new(true).mode(0o600).open(self.path(number))?;
            self.next_number += 1;
            self.active = Some(ActivePack { number, file: Arc::new(file), length: 0 });
        }
        Ok(self.active.as_mut().expect("a pack was opened above"))
    }

    /// Assigns an attempt's result to its task. Returns `false` if the result is not in a pack.
    pub(super) fn assign(&mut self, attempt: AttemptId, task: TaskId) -> bool {
        let Some(location) = self.by_attempt.remove(&attempt) else { return false };
        let previous_location = self.by_task.insert(task, location);
        self.release_location(previous_location, false);
        true
    }

    /// Discards an attempt's result. Returns `false` if the result is not in a pack.
    pub(super) fn discard(&mut self, attempt: AttemptId) -> bool {
        let location = self.by_attempt.remove(&attempt);
        self.release_location(location, false)
    }

    /// Releases a task's result that is no longer needed. If `should_retain` is set, it stays on disk for `titan logs`.
    /// Returns the result's length, or `None` if it is not in a pack.
    pub(super) fn release_task_result(&mut self, task: TaskId, should_retain: bool) -> Option<u64> {
        let location = self.by_task.remove(&task);
        self.release_location(location, should_retain).then(|| location.map_or(0, |location| location.length.into()))
    }

    /// Marks the result at `location` as no longer needed, and deletes its pack if possible. Returns `false` if
    /// `location` is `None`.
    fn release_location(&mut self, location: Option<PackLocation>, should_retain: bool) -> bool {
        let Some(PackLocation { pack: number, .. }) = location else { return false };
        if let Some(pack) = self.packs.get_mut(&number) {
            pack.needed_count = pack.needed_count.saturating_sub(1);
            pack.has_retained_output |= should_retain;
        }
        if self.active.as_ref().is_none_or(|active| active.number != number) {
            self.remove_if_unneeded(number);
        }
        true
    }

    fn remove_if_unneeded(&mut self, number: u32) {
        if self.packs.get(&number).is_some_and(|pack| pack.needed_count == 0 && !pack.has_retained_output) {
            let _ = fs::remove_file(self.path(number));
            self.packs.remove(&number);
        }
    }

    /// Releases all results once the batch has finished permanently.
    pub(super) fn release_all(&mut self) {
        let retains_output = self.retains_output;
        self.active = None;
        self.by_attempt = HashMap::new();
        self.by_task = HashMap::new();
        for pack in self.packs.values_mut() {
            pack.needed_count = 0;
            pack.has_retained_output = pack.has_retained_output && retains_output;
        }
        for number in self.packs.keys().copied().collect::<Vec<_>>() {
            self.remove_if_unneeded(number);
        }
    }

    pub(super) fn read_task_result(&self, task: TaskId) -> io::Result<Option<Vec<u8>>> {
        self.by_task.get(&task).map(|location| self.read(*location)).transpose()
    }

    /// Reads an attempt's result, unless it has already been assigned to a task.
    pub(super) fn read_attempt_result(&self, attempt: AttemptId) -> io::Result<Option<Vec<u8>>> {
        self.by_attempt.get(&attempt).map(|location| self.read(*location)).transpose()
    }

    /// Reads the unassigned results whose attempts have no exit in the journal, according to `is_exit_recorded`.
    pub(super) fn read_unrecorded(
        &self,
        is_exit_recorded: impl Fn(AttemptId) -> bool,
    ) -> io::Result<Vec<(AttemptId, Vec<u8>)>> {
        let unrecorded_locations = self.by_attempt.iter().filter(|(attempt, _)| !is_exit_recorded(**attempt));
        unrecorded_locations.map(|(attempt, location)| Ok((*attempt, self.read(*location)?))).collect()
    }

    /// Returns the length of an attempt's unassigned result.
    pub(super) fn attempt_result_bytes(&self, attempt: AttemptId) -> Option<u64> {
        self.by_attempt.get(&attempt).map(|location| location.length.into())
    }

    pub(super) fn task_result_bytes(&self, task: TaskId) -> Option<u64> {
        self.by_task.get(&task).map(|location| location.length.into())
    }

    /// Returns the path of the pack that holds a task's result.
    pub(super) fn task_pack_path(&self, task: TaskId) -> Option<PathBuf> {
        self.by_task.get(&task).map(|location| self.path(location.pack))
    }

    /// Returns the path of a truncated or corrupt pack, if there is one. A missing result may have been in that pack.
    pub(super) fn damaged_pack_path(&self) -> Option<PathBuf> {
        self.packs.iter().find(|(_, pack)| pack.is_damaged).map(|(number, _)| self.path(*number))
    }

    /// Syncs the pack that holds a task's result, unless it is already synced. A previous process may have left it
    /// unsynced.
    pub(super) fn sync(&mut self, task: TaskId) -> io::Result<()> {
        let Some(location) = self.by_task.get(&task) else { return Ok(()) };
        let path = self.path(location.pack);
        match self.packs.get_mut(&location.pack) {
            Some(pack) if !pack.is_synced => {
                File::open(&path)
                    .and_then(|file| titan_platform::fs::sync(&file))
                    .map_err(|error| error_with_path(&path, &error))?;
                pack.is_synced = true;
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn read(&self, PackLocation { pack, offset, length }: PackLocation) -> io::Result<Vec<u8>> {
        let mut result = vec![0; length as usize];
        let path = self.path(pack);
        let file = match self.active.as_ref().filter(|active| active.number == pack) {
            Some(active) => Ok(Arc::clone(&active.file)),
            None => File::open(&path).map(Arc::new),
        };
        let read_result = file.and_then(|file| file.read_exact_at(&mut result, offset.into()));
        read_result.map(|()| result).map_err(|error| error_with_path(&path, &error))
    }

    fn path(&self, number: u32) -> PathBuf {
        self.dir.join(format!("{PACK_FILE_PREFIX}{number}"))
    }
}

/// Scans the packs in `dir` for an attempt's result. For processes that do not have the batch open.
pub(super) fn find_result(dir: &Path, target: AttemptId) -> Option<Vec<u8>> {
    list_packs(dir).into_iter().rev().find_map(|(_, path)| {
        let mut last_match = None;
        for_each_record(&fs::read(path).ok()?, |attempt, _, result| {
            if attempt == target {
                last_match = Some(result.to_vec());
            }
        });
        last_match
    })
}

/// Returns the paths of the packs in `dir`, keyed by pack number.
fn list_packs(dir: &Path) -> BTreeMap<u32, PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let parse_number = |entry: &fs::DirEntry| entry.file_name().to_str()?.strip_prefix(PACK_FILE_PREFIX)?.parse().ok();
    entries.filter_map(|entry| Some((parse_number(&entry)?, entry.path()))).collect()
}

fn encode_header(attempt: AttemptId, result: &[u8]) -> [u8; HEADER_BYTES] {
    let mut header = [0; HEADER_BYTES];
    let values = [attempt.epoch.0, attempt.number, result.len() as u32];
    let (fields, _) = header.as_chunks_mut();
    for (field, value) in fields.iter_mut().zip(values) {
        *field = value.to_le_bytes();
    }
    let crc = record_crc(&header, result);
    header[12..].copy_from_slice(&crc.to_le_bytes());
    header
}

fn record_crc(header: &[u8; HEADER_BYTES], result: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&header[..12]);
    crc.update(result);
    crc.finalize()
}

/// Calls `visit` with the attempt, offset and contents of each result in a pack. Returns `false` if it stops at a
/// truncated or corrupt record.
fn for_each_record(bytes: &[u8], mut visit: impl FnMut(AttemptId, usize, &[u8])) -> bool {
    let mut offset = 0;
    while let Some(header) = bytes[offset..].first_chunk::<HEADER_BYTES>() {
        // The fields are epoch (0), attempt number (1), length (2) and CRC (3).
        let field =
            |index: usize| u32::from_le_bytes(*header[index * 4..].first_chunk().expect("the header has four fields"));
        offset += HEADER_BYTES;
        let Some(result) = bytes[offset..].get(..field(2) as usize) else { return false };
        if record_crc(header, result) != field(3) {
            return false;
        }
        visit(AttemptId { epoch: Epoch(field(0)), number: field(1) }, offset, result);
        offset += result.len();
    }
    offset == bytes.len()
}

#[cfg(test)]
mod tests {
    use titan_proto::id::JobId;

    use super::*;

    fn attempt(number: u32) -> AttemptId {
        AttemptId { epoch: Epoch(3), number }
    }

    fn task(index: u32) -> TaskId {
        TaskId { job: JobId(1), index }
    }

    fn file_count(dir: &Path) -> usize {
        fs::read_dir(dir).unwrap().count()
    }

    #[test]
    fn results_share_pack_and_are_found_by_attempt_and_task() {
        let temp_dir = tempfile::tempdir().unwrap();
        let mut packs = PackStore::new(temp_dir.path().join("kept"));
        for number in 0..500 {
            packs.add(attempt(number), format!("result {number}").as_bytes()).unwrap();
            assert!(packs.assign(attempt(number), task(number)));
        }
        assert_eq!(file_count(&temp_dir.path().join("kept")), 1);
        assert_eq!(packs.read_task_result(task(77)).unwrap().unwrap(), b"result 77");
        assert_eq!(packs.read_task_result(task(500)).unwrap(), None);
        assert_eq!(find_result(&temp_dir.path().join("kept"), attempt(499)).unwrap(), b"result 499");
    }

    #[test]
    fn pack_is_deleted_once_no_result_is_needed_or_retained() {
        let temp_dir = tempfile::tempdir().unwrap();
        let mut packs = PackStore::new(temp_dir.path().to_owned());
        let max_size_result = vec![b'x'; MAX_SMALL_RESULT_BYTES];
        let results_per_pack = (TARGET_PACK_BYTES as usize / (MAX_SMALL_RESULT_BYTES + HEADER_BYTES) + 1) as u32;
        for number in 0..3 * results_per_pack {
            packs.add(attempt(number), &max_size_result).unwrap();
            packs.assign(attempt(number), task(number));
        }
        assert_eq!(file_count(temp_dir.path()), 3);
        // The first pack is deleted. The second has one retained result, and the third is still active.
        for number in 0..3 * results_per_pack {
            assert_eq!(
                packs.release_task_result(task(number), number == results_per_pack),
                Some(MAX_SMALL_RESULT_BYTES as u64)
            );
        }
        assert_eq!(file_count(temp_dir.path()), 2);
        assert!(
            find_result(temp_dir.path(), attempt(results_per_pack)).is_some()
                && find_result(temp_dir.path(), attempt(0)).is_none()
        );
        packs.retains_output = true;
        packs.release_all();
        assert_eq!(file_count(temp_dir.path()), 1);
        packs.retains_output = false;
        packs.release_all();
        assert_eq!(file_count(temp_dir.path()), 0, "no output is retained");
    }

    #[test]
    fn damaged_pack_yields_exactly_its_intact_records() {
        let temp_dir = tempfile::tempdir().unwrap();
        let mut packs = PackStore::new(temp_dir.path().to_owned());
        let results = [&b"one"[..], b"", b"three"];
        let mut record_ends = vec![0];
        for (number, result) in (0..).zip(results) {
            packs.add(attempt(number), result).unwrap();
            record_ends.push(record_ends.last().unwrap() + HEADER_BYTES + result.len());
        }
        let path = packs.path(1);
        let original_bytes = fs::read(&path).unwrap();
        for valid_bytes in 0..=original_bytes.len() {
            for zero_fill in [false, true] {
                let mut bytes = original_bytes[..valid_bytes].to_vec();
                // After a power failure, data that never reached the disk may read as zeros.
                bytes.resize(if zero_fill { original_bytes.len() } else { valid_bytes }, 0);
                fs::write(&path, &bytes).unwrap();
                let mut reloaded_packs = PackStore::new(temp_dir.path().to_owned());
                reloaded_packs.load().unwrap();
                let intact_count = record_ends.iter().filter(|end| **end > 0 && **end <= valid_bytes).count();
                for (number, result) in (0..).zip(results) {
                    let actual = reloaded_packs.read_attempt_result(attempt(number)).unwrap();
                    assert_eq!(
                        actual.as_deref(),
                        (number < intact_count as u32).then_some(result),
                        "torn at {valid_bytes}"
                    );
                }
                assert_eq!(
                    reloaded_packs.damaged_pack_path().is_some(),
                    !record_ends.contains(&bytes.len()) || bytes != original_bytes[..bytes.len()]
                );
                reloaded_packs.add(attempt(9), b"new").unwrap();
                assert_eq!(reloaded_packs.read_attempt_result(attempt(9)).unwrap().unwrap(), b"new");
                fs::remove_file(reloaded_packs.path(2)).unwrap();
            }
        }
    }
}
