//! Pack files, which hold many small results each. Results are appended as they arrive, with their attempt, length and
//! CRC. A pack is deleted when none of its results is needed or retained. Only the journal maps attempts to tasks.

use std::collections::HashMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use titan_collections::SortedMap;
use titan_config::paths::named;
use titan_proto::id::{AttemptId, Epoch, TaskId};

use crate::make_folders;

/// Longest result that goes into such a file, in bytes. A longer one has a file of its own.
pub(super) const MAX_SMALL_BYTES: usize = 16 << 10;
/// Size in bytes from which on a file gets no more results.
const FULL_BYTES: u64 = 4 << 20;
/// Length of the header before each result. It has, as little-endian u32: the epoch and the number of the attempt, the
/// result's length, and the CRC-32 of these and of the result.
const HEADER_BYTES: usize = 16;
/// Beginning of these files' names.
const NAME: &str = "pack-";

/// The files of one batch.
#[derive(Debug)]
pub(super) struct Packs {
    folder: PathBuf,
    packs: SortedMap<u32, Pack>,
    /// The file that gets the next results.
    open: Option<Open>,
    /// Number of the next file.
    next: u32,
    /// Results of attempts that don't belong to their tasks yet.
    attempts: HashMap<AttemptId, Location>,
    /// Results of tasks that are needed.
    tasks: HashMap<TaskId, Location>,
    /// True if task output is retained after its sink has read it.
    pub(super) retains_output: bool,
}

#[derive(Debug, Default)]
struct Pack {
    /// Number of results in it that are needed.
    needed: u32,
    /// True if something in it is kept in case somebody asks later.
    keeps: bool,
    /// True if what an earlier titan has written there is on the disk.
    is_synced: bool,
    /// True if the file was cut off, or is damaged.
    is_torn: bool,
}

#[derive(Debug)]
struct Open {
    number: u32,
    file: Arc<File>,
    bytes: u64,
}

/// Location of a result in a pack.
#[derive(Debug, Clone, Copy)]
struct Location {
    pack: u32,
    at: u32,
    bytes: u32,
}

impl Packs {
    /// Takes the files in that folder, which needn't be there.
    pub(super) fn new(folder: PathBuf) -> Self {
        Self {
            folder,
            packs: SortedMap::new(),
            open: None,
            next: 1,
            attempts: HashMap::new(),
            tasks: HashMap::new(),
            retains_output: false,
        }
    }

    /// Finds what an earlier titan has left. New results go into new files only, since the last file may have lost its end.
    pub(super) fn load(&mut self) -> io::Result<()> {
        for (number, path) in files(&self.folder) {
            let bytes = match fs::read(&path) {
                // The process that runs the batch has removed a file that holds nothing needed.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                read => read.map_err(|error| named(&path, &error))?,
            };
            let is_torn = !each(&bytes, |attempt, at, result| {
                let location = Location { pack: number, at: at as u32, bytes: result.len() as u32 };
                self.attempts.insert(attempt, location);
            });
            self.next = number + 1;
            // The file stays: nothing here knows which of its results are kept.
            self.packs.insert(number, Pack { keeps: true, is_torn, ..Pack::default() });
        }
        Ok(())
    }

    pub(super) fn add(&mut self, attempt: AttemptId, result: &[u8]) -> io::Result<()> {
        let location = self.append(attempt, result).map_err(|error| {
            let path = self.open.as_ref().map_or_else(|| self.folder.clone(), |open| self.path(open.number));
            named(&path, &error)
        })?;
        self.packs.entry(location.pack).or_default().needed += 1;
        let before = self.attempts.insert(attempt, location);
        self.release(before, false);
        Ok(())
    }

    /// Adds a result that nobody needs, but that is kept.
    pub(super) fn add_kept(&mut self, attempt: AttemptId, result: &[u8]) -> io::Result<()> {
        self.add(attempt, result)?;
        let location = self.attempts.remove(&attempt);
        self.release(location, true);
        Ok(())
    }

    fn append(&mut self, attempt: AttemptId, result: &[u8]) -> io::Result<Location> {
        let open = self.open_for_next()?;
        let record = [&header(attempt, result), result].concat();
        if let Err(error) = (&*open.file).write_all(&record) {
            // Nothing may follow a part of a result.
            if open.file.set_len(open.bytes).is_err() {
                self.open = None;
            }
            return Err(error);
        }
        let at = open.bytes + HEADER_BYTES as u64;
        open.bytes += record.len() as u64;
        Ok(Location { pack: open.number, at: at as u32, bytes: result.len() as u32 })
    }

    /// Returns the file that gets the next result.
    fn open_for_next(&mut self) -> io::Result<&mut Open> {
        if let Some(full) = self.open.take_if(|open| open.bytes >= FULL_BYTES) {
            self.remove_unneeded(full.number);
        }
        if self.open.is_none() {
            make_folders(&self.folder)?;
            let number = self.next;
            let file =
                OpenOptions::new().read(true).append(true).create_new(true).mode(0o600).open(self.path(number))?;
            self.next += 1;
            self.open = Some(Open { number, file: Arc::new(file), bytes: 0 });
        }
        Ok(self.open.as_mut().expect("the lines above have opened it"))
    }

    /// Gives an attempt's result to its task. Returns false if the result isn't here.
    pub(super) fn keep(&mut self, attempt: AttemptId, task: TaskId) -> bool {
        let Some(location) = self.attempts.remove(&attempt) else { return false };
        let before = self.tasks.insert(task, location);
        self.release(before, false);
        true
    }

    /// Drops the result of an attempt, which isn't needed.
    pub(super) fn discard(&mut self, attempt: AttemptId) -> bool {
        let location = self.attempts.remove(&attempt);
        self.release(location, false)
    }

    /// Releases the result of a task, which isn't needed any more. Returns its length, if it is here. `keeps`: somebody
    /// may ask for it later.
    pub(super) fn retire(&mut self, task: TaskId, keeps: bool) -> Option<u64> {
        let location = self.tasks.remove(&task);
        self.release(location, keeps).then(|| location.map_or(0, |location| location.bytes.into()))
    }

    fn release(&mut self, location: Option<Location>, keeps: bool) -> bool {
        let Some(Location { pack: number, .. }) = location else { return false };
        if let Some(pack) = self.packs.get_mut(&number) {
            pack.needed = pack.needed.saturating_sub(1);
            pack.keeps |= keeps;
        }
        if self.open.as_ref().is_none_or(|open| open.number != number) {
            self.remove_unneeded(number);
        }
        true
    }

    fn remove_unneeded(&mut self, number: u32) {
        if self.packs.get(&number).is_some_and(|pack| pack.needed == 0 && !pack.keeps) {
            let _ = fs::remove_file(self.path(number));
            self.packs.remove(&number);
        }
    }

    /// Releases all results, since the batch is over for good.
    pub(super) fn conclude(&mut self) {
        let retains_output = self.retains_output;
        self.open = None;
        self.attempts = HashMap::new();
        self.tasks = HashMap::new();
        for pack in self.packs.values_mut() {
            pack.needed = 0;
            pack.keeps = pack.keeps && retains_output;
        }
        for number in self.packs.keys().copied().collect::<Vec<_>>() {
            self.remove_unneeded(number);
        }
    }

    pub(super) fn of_task(&self, task: TaskId) -> io::Result<Option<Vec<u8>>> {
        self.tasks.get(&task).map(|location| self.read(*location)).transpose()
    }

    /// Returns the result of an attempt, if it doesn't belong to its task yet.
    pub(super) fn of_attempt(&self, attempt: AttemptId) -> io::Result<Option<Vec<u8>>> {
        self.attempts.get(&attempt).map(|location| self.read(*location)).transpose()
    }

    /// Returns the results of attempts that haven't ended according to `has_ended`, and don't belong to their tasks.
    pub(super) fn unnoted(&self, has_ended: impl Fn(AttemptId) -> bool) -> io::Result<Vec<(AttemptId, Vec<u8>)>> {
        let unnoted = self.attempts.iter().filter(|(attempt, _)| !has_ended(**attempt));
        unnoted.map(|(attempt, location)| Ok((*attempt, self.read(*location)?))).collect()
    }

    /// Returns the length of such a result.
    pub(super) fn bytes_of_attempt(&self, attempt: AttemptId) -> Option<u64> {
        self.attempts.get(&attempt).map(|location| location.bytes.into())
    }

    pub(super) fn bytes_of_task(&self, task: TaskId) -> Option<u64> {
        self.tasks.get(&task).map(|location| location.bytes.into())
    }

    /// Returns the file that has a task's result.
    pub(super) fn path_of(&self, task: TaskId) -> Option<PathBuf> {
        self.tasks.get(&task).map(|location| self.path(location.pack))
    }

    /// Returns a file that was cut off or is damaged, if there is any. A result that isn't found may have been in it.
    pub(super) fn torn(&self) -> Option<PathBuf> {
        self.packs.iter().find(|(_, pack)| pack.is_torn).map(|(number, _)| self.path(*number))
    }

    /// Syncs the file that has a task's result, if an earlier titan has written it.
    pub(super) fn sync(&mut self, task: TaskId) -> io::Result<()> {
        let Some(location) = self.tasks.get(&task) else { return Ok(()) };
        let path = self.path(location.pack);
        match self.packs.get_mut(&location.pack) {
            Some(pack) if !pack.is_synced => {
                File::open(&path)
                    .and_then(|file| titan_platform::fs::sync(&file))
                    .map_err(|error| named(&path, &error))?;
                pack.is_synced = true;
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn read(&self, Location { pack, at, bytes }: Location) -> io::Result<Vec<u8>> {
        let mut result = vec![0; bytes as usize];
        let path = self.path(pack);
        let file = match self.open.as_ref().filter(|open| open.number == pack) {
            Some(open) => Ok(Arc::clone(&open.file)),
            None => File::open(&path).map(Arc::new),
        };
        let read = file.and_then(|file| file.read_exact_at(&mut result, at.into()));
        read.map(|()| result).map_err(|error| named(&path, &error))
    }

    fn path(&self, number: u32) -> PathBuf {
        self.folder.join(format!("{NAME}{number}"))
    }
}

/// Finds what an attempt has written, for whoever looks at a batch from outside.
pub(super) fn find(folder: &Path, wanted: AttemptId) -> Option<Vec<u8>> {
    files(folder).into_iter().rev().find_map(|(_, path)| {
        let mut found = None;
        each(&fs::read(path).ok()?, |attempt, _, result| {
            if attempt == wanted {
                found = Some(result.to_vec());
            }
        });
        found
    })
}

/// Returns the files of a folder by their numbers.
fn files(folder: &Path) -> SortedMap<u32, PathBuf> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let number = |entry: &fs::DirEntry| entry.file_name().to_str()?.strip_prefix(NAME)?.parse().ok();
    entries.filter_map(|entry| Some((number(&entry)?, entry.path()))).collect()
}

fn header(attempt: AttemptId, result: &[u8]) -> [u8; HEADER_BYTES] {
    let mut header = [0; HEADER_BYTES];
    let numbers = [attempt.epoch.0, attempt.number, result.len() as u32];
    for (field, number) in header.chunks_exact_mut(4).zip(numbers) {
        field.copy_from_slice(&number.to_le_bytes());
    }
    let crc = crc_of(&header, result);
    header[12..].copy_from_slice(&crc.to_le_bytes());
    header
}

fn crc_of(header: &[u8; HEADER_BYTES], result: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&header[..12]);
    crc.update(result);
    crc.finalize()
}

/// Passes each result to `take`, with its attempt and its offset. Returns false if something follows that is no result.
fn each(bytes: &[u8], mut take: impl FnMut(AttemptId, usize, &[u8])) -> bool {
    let mut at = 0;
    while let Some(header) = bytes[at..].first_chunk::<HEADER_BYTES>() {
        let number = |index: usize| u32::from_le_bytes(*header[index * 4..].first_chunk().expect("four are there"));
        at += HEADER_BYTES;
        let Some(result) = bytes[at..].get(..number(2) as usize) else { return false };
        if crc_of(header, result) != number(3) {
            return false;
        }
        take(AttemptId { epoch: Epoch(number(0)), number: number(1) }, at, result);
        at += result.len();
    }
    at == bytes.len()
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

    fn count(folder: &Path) -> usize {
        fs::read_dir(folder).unwrap().count()
    }

    #[test]
    fn many_results_are_in_one_file_and_each_is_found_by_its_attempt_and_its_task() {
        let folder = tempfile::tempdir().unwrap();
        let mut packs = Packs::new(folder.path().join("kept"));
        for number in 0..500 {
            packs.add(attempt(number), format!("result {number}").as_bytes()).unwrap();
            assert!(packs.keep(attempt(number), task(number)));
        }
        assert_eq!(count(&folder.path().join("kept")), 1);
        assert_eq!(packs.of_task(task(77)).unwrap().unwrap(), b"result 77");
        assert_eq!(packs.of_task(task(500)).unwrap(), None);
        assert_eq!(find(&folder.path().join("kept"), attempt(499)).unwrap(), b"result 499");
    }

    #[test]
    fn a_file_goes_when_nothing_in_it_is_needed_or_kept() {
        let folder = tempfile::tempdir().unwrap();
        let mut packs = Packs::new(folder.path().to_owned());
        let long = vec![b'x'; MAX_SMALL_BYTES];
        let in_one = (FULL_BYTES as usize / (MAX_SMALL_BYTES + HEADER_BYTES) + 1) as u32;
        for number in 0..3 * in_one {
            packs.add(attempt(number), &long).unwrap();
            packs.keep(attempt(number), task(number));
        }
        assert_eq!(count(folder.path()), 3);
        // All results of the first file go, one of the second is kept, and the last file may get more.
        for number in 0..3 * in_one {
            assert_eq!(packs.retire(task(number), number == in_one), Some(MAX_SMALL_BYTES as u64));
        }
        assert_eq!(count(folder.path()), 2);
        assert!(find(folder.path(), attempt(in_one)).is_some() && find(folder.path(), attempt(0)).is_none());
        packs.retains_output = true;
        packs.conclude();
        assert_eq!(count(folder.path()), 1);
        packs.retains_output = false;
        packs.conclude();
        assert_eq!(count(folder.path()), 0, "nobody keeps anything");
    }

    #[test]
    fn wherever_a_file_is_cut_or_damaged_what_is_before_is_found_and_nothing_is_misread() {
        let folder = tempfile::tempdir().unwrap();
        let mut packs = Packs::new(folder.path().to_owned());
        let results = [&b"one"[..], b"", b"three"];
        let mut ends = vec![0];
        for (number, result) in (0..).zip(results) {
            packs.add(attempt(number), result).unwrap();
            ends.push(ends.last().unwrap() + HEADER_BYTES + result.len());
        }
        let path = packs.path(1);
        let whole = fs::read(&path).unwrap();
        for cut in 0..=whole.len() {
            for damage in [false, true] {
                let mut bytes = whole[..cut].to_vec();
                // A power cut leaves what was never written as zeros.
                bytes.resize(if damage { whole.len() } else { cut }, 0);
                fs::write(&path, &bytes).unwrap();
                let mut again = Packs::new(folder.path().to_owned());
                again.load().unwrap();
                let whole_ones = ends.iter().filter(|end| **end > 0 && **end <= cut).count();
                for (number, result) in (0..).zip(results) {
                    let found = again.of_attempt(attempt(number)).unwrap();
                    assert_eq!(found.as_deref(), (number < whole_ones as u32).then_some(result), "cut at {cut}");
                }
                assert_eq!(again.torn().is_some(), !ends.contains(&bytes.len()) || bytes != whole[..bytes.len()]);
                again.add(attempt(9), b"new").unwrap();
                assert_eq!(again.of_attempt(attempt(9)).unwrap().unwrap(), b"new");
                fs::remove_file(again.path(2)).unwrap();
            }
        }
    }
}
