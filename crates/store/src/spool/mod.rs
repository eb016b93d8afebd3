//! Stores results in the batch directory. A result is written as it arrives ([`arrivals`]), is assigned to its
//! task once it is accepted, and is read by the sink in any order.
//!
//! Small results share pack files ([`packs`]). A larger one has its own file, named first after its attempt and then
//! after its task. Only the first bytes of incoming results are held in memory. [`kept`] retains the output of
//! delivered results.

pub mod arrivals;
pub mod kept;
mod packs;

use std::cell::RefCell;
use std::fs::{self, File};
use std::io::{self, Cursor, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, MutexGuard};

use titan_collections::SortedMap;
use titan_config::paths::named;
use titan_platform::sync::lock;
use titan_proto::capture::{Channel, Splitter};
use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_proto::message::ResultSummary;

use crate::make_folders;
use arrivals::Writer;
use packs::{MAX_SMALL_BYTES, Packs};

/// Folder in a batch's directory for results that the sinks haven't taken.
pub(crate) const SPOOL: &str = "spool";
/// Folder in a batch's directory for small results, and for what tasks have printed, in case somebody asks later.
const KEPT: &str = "kept";

/// Files that a reader keeps open: a row of tiles, and fewer than a shell's usual limit of 1,024.
const MAX_OPEN_FILES: usize = 256;

/// Bytes read at once.
const READ_BYTES: usize = 256 << 10;
/// Bytes of a task's stdout and stderr that are read at once.
const OUTPUT_READ_BYTES: usize = 64 << 10;
/// End of the names of files whose results don't count yet.
const PART: &str = ".part";

/// The place for results. Clones share it.
#[derive(Debug, Clone)]
pub struct Spool {
    pub(crate) folder: PathBuf,
    packs: Arc<Mutex<Packs>>,
    /// The directory for retained output, and how much of it belongs to discarded attempts.
    retained: Arc<(PathBuf, AtomicU64)>,
}

/// A result, to be read from its beginning.
#[derive(Debug)]
pub enum StoredResult {
    Small(Cursor<Vec<u8>>),
    Long(File),
}

impl StoredResult {
    /// Returns the current length.
    pub fn stored_bytes(&self) -> io::Result<u64> {
        match self {
            Self::Small(result) => Ok(result.get_ref().len() as u64),
            Self::Long(file) => Ok(file.metadata()?.len()),
        }
    }

    pub fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        match self {
            Self::Small(result) => result.get_ref().get(offset as usize..).unwrap_or_default().read_exact(buffer),
            Self::Long(file) => file.read_exact_at(buffer, offset),
        }
    }
}

impl Read for StoredResult {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Small(result) => result.read(buffer),
            Self::Long(file) => file.read(buffer),
        }
    }
}

pub fn spool_of(batch: &Path) -> Spool {
    Spool::new(batch.join(SPOOL), batch.join(KEPT))
}

impl Spool {
    /// Makes a spool in `folder`, which has to be there before anything is written. Small results go to `packs`, which
    /// is made for them.
    pub fn new(folder: PathBuf, packs: PathBuf) -> Self {
        Self {
            folder,
            retained: Arc::new((packs.clone(), AtomicU64::new(0))),
            packs: Arc::new(Mutex::new(Packs::new(packs))),
        }
    }

    /// Retains what commands print from now on, for `titan logs`.
    pub fn retain_output(&self) {
        self.packs().retains_output = true;
    }

    /// Retains the printed part of a result that is about to be deleted. A failure is ignored, since the result does not count.
    fn retain_discarded(&self, attempt: AttemptId, result: StoredResult) {
        if self.packs().retains_output {
            let _ = kept::retain_discarded(&self.retained.0, attempt, result, &self.retained.1);
        }
    }

    /// Finds the small results that an earlier titan has left. `holders` says which attempt's result a task has.
    pub(super) fn load(&self, holders: impl Iterator<Item = (TaskId, AttemptId)>) -> io::Result<()> {
        let mut packs = self.packs();
        packs.load()?;
        for (task, attempt) in holders {
            packs.keep(attempt, task);
        }
        Ok(())
    }

    /// Makes the folders, for a batch that no titan has begun here.
    pub fn prepare(&self) -> io::Result<()> {
        make_folders(&self.folder)
    }

    /// Returns a writer for one session, which takes results as they arrive.
    pub fn writer(&self, max_result_bytes: u64, max_parts: usize) -> Writer {
        Writer::new(self.clone(), max_result_bytes, max_parts)
    }

    /// Gives an attempt's result to its task. An empty one has no file.
    pub fn keep(&self, attempt: AttemptId, task: TaskId) -> io::Result<()> {
        if self.packs().keep(attempt, task) {
            return Ok(());
        }
        match fs::rename(self.part(attempt), self.result(task)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            renamed => renamed,
        }
    }

    /// Opens a task's result. None: it is empty.
    pub fn open(&self, task: TaskId) -> io::Result<Option<StoredResult>> {
        match self.packs().of_task(task)? {
            Some(result) => Ok(Some(StoredResult::Small(Cursor::new(result)))),
            None => open(&self.result(task)),
        }
    }

    /// Opens what an attempt has written so far. None: there is nothing, or it isn't there any more.
    pub fn open_part(&self, attempt: AttemptId) -> io::Result<Option<StoredResult>> {
        match self.packs().of_attempt(attempt)? {
            Some(result) => Ok(Some(StoredResult::Small(Cursor::new(result)))),
            None => open(&self.part(attempt)),
        }
    }

    /// True if there is a result of a task.
    pub fn has(&self, task: TaskId) -> bool {
        self.packs().path_of(task).is_some() || self.result(task).exists()
    }

    /// Checks that a task's result is as it was, and syncs it to the disk.
    pub(crate) fn check(&self, task: TaskId, summary: ResultSummary) -> Result<(), Damaged> {
        let Some(mut result) = self.open(task)? else {
            return Err(if self.packs().torn().is_some() { Damaged::Changed } else { Damaged::Missing });
        };
        let mut crc = crc32fast::Hasher::new();
        let mut bytes = 0;
        let mut buffer = vec![0; READ_BYTES];
        loop {
            match result.read(&mut buffer)? {
                0 => break,
                length => {
                    bytes += length as u64;
                    crc.update(&buffer[..length]);
                }
            }
        }
        if (bytes, crc.finalize()) != (summary.bytes, summary.crc) {
            return Err(Damaged::Changed);
        }
        match result {
            StoredResult::Small(_) => Ok(self.packs().sync(task)?),
            StoredResult::Long(file) => Ok(titan_platform::fs::sync(&file)?),
        }
    }

    /// Opens the results of all attempts that are still running or not yet recorded, according to `has_ended`. The process that
    /// runs the batch may be adding to them: each has at least the bytes that its agent was allowed to drop.
    pub fn each_unrecorded(
        &self,
        has_ended: impl Fn(AttemptId) -> bool,
        mut take: impl FnMut(AttemptId, StoredResult) -> io::Result<()>,
    ) -> io::Result<()> {
        // Files first: a small result is added to a pack before its file is removed. Later copies replace earlier ones.
        for entry in fs::read_dir(&self.folder).into_iter().flatten().flatten() {
            let attempt = entry.file_name().to_str().and_then(|name| AttemptId::parse(name.strip_suffix(PART)?));
            if let Some(attempt) = attempt.filter(|attempt| !has_ended(*attempt))
                && let Some(result) = open(&entry.path())?
            {
                take(attempt, result)?;
            }
        }
        let mut packs = self.packs();
        packs.load()?;
        let small: SortedMap<AttemptId, Vec<u8>> = packs.unnoted(has_ended)?.into_iter().collect();
        small.into_iter().try_for_each(|(attempt, result)| take(attempt, StoredResult::Small(Cursor::new(result))))
    }

    /// Deletes what attempts of an earlier titan have sent and nobody has checked.
    pub fn remove_parts(&self) {
        for entry in fs::read_dir(&self.folder).into_iter().flatten().flatten() {
            if let Some(attempt) =
                entry.file_name().to_str().and_then(|name| AttemptId::parse(name.strip_suffix(PART)?))
            {
                File::open(entry.path())
                    .into_iter()
                    .for_each(|file| self.retain_discarded(attempt, StoredResult::Long(file)));
                let _ = fs::remove_file(entry.path());
            }
        }
    }

    /// Returns the tasks whose results have files of their own here.
    pub fn long_results(&self) -> Vec<TaskId> {
        let entries = fs::read_dir(&self.folder).into_iter().flatten().flatten();
        entries.filter_map(|entry| TaskId::parse(entry.file_name().to_str()?)).collect()
    }

    /// Returns the file that has a task's result. If the result isn't here, this is the file that it may have been in.
    pub fn path(&self, task: TaskId) -> PathBuf {
        let packs = self.packs();
        let own = self.result(task);
        packs.path_of(task).or_else(|| packs.torn().filter(|_| !own.exists())).unwrap_or(own)
    }

    /// Deletes a task's result, which isn't needed any more.
    pub fn remove(&self, task: TaskId) {
        if self.packs().retire(task, false).is_none() {
            let _ = fs::remove_file(self.result(task));
        }
    }

    /// Deletes all that isn't to be kept, since the batch is over for good.
    pub(super) fn conclude(&self) {
        self.remove_parts();
        self.packs().conclude();
        let _ = fs::remove_dir_all(&self.folder);
    }

    /// Deletes an attempt's result, or what is there of it.
    pub fn discard(&self, attempt: AttemptId) {
        if self.packs().retains_output {
            self.open_part(attempt).into_iter().flatten().for_each(|result| self.retain_discarded(attempt, result));
        }
        if !self.packs().discard(attempt) {
            let _ = fs::remove_file(self.part(attempt));
        }
    }

    /// Returns how many bytes of an attempt's result are there.
    pub fn part_bytes(&self, attempt: AttemptId) -> u64 {
        let small = self.packs().bytes_of_attempt(attempt);
        small.unwrap_or_else(|| fs::metadata(self.part(attempt)).map_or(0, |data| data.len()))
    }

    /// Returns the length of a task's result.
    pub fn result_bytes(&self, task: TaskId) -> u64 {
        let small = self.packs().bytes_of_task(task);
        small.unwrap_or_else(|| fs::metadata(self.result(task)).map_or(0, |data| data.len()))
    }

    /// Returns a reader for the results of a job's tasks, for the sink.
    pub fn reader(&self, job: JobId) -> Reader {
        Reader { spool: self.clone(), job, open: RefCell::new(Vec::new()) }
    }

    fn packs(&self) -> MutexGuard<'_, Packs> {
        lock(&self.packs)
    }

    fn part(&self, attempt: AttemptId) -> PathBuf {
        self.folder.join(format!("{attempt}{PART}"))
    }

    fn result(&self, task: TaskId) -> PathBuf {
        self.folder.join(task.to_string())
    }
}

/// Passes a result to `take`, record by record. It is read in pieces of `piece_bytes`, and no further after a piece for
/// whose last record `take` has returned false.
pub fn each_record(
    result: &mut impl Read,
    piece_bytes: usize,
    mut take: impl FnMut(Channel, &[u8]) -> io::Result<bool>,
) -> io::Result<()> {
    let mut splitter = Splitter::default();
    let mut piece = vec![0; piece_bytes];
    let mut wants_more = true;
    while wants_more {
        let length = result.read(&mut piece)?;
        if length == 0 {
            break;
        }
        let mut taken = Ok(());
        let split = splitter.push(&piece[..length], |channel, bytes| {
            if taken.is_ok() {
                taken = take(channel, bytes).map(|more| wants_more = more);
            }
        });
        taken?;
        split.map_err(io::Error::other)?;
    }
    Ok(())
}

fn open(path: &Path) -> io::Result<Option<StoredResult>> {
    match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        opened => opened.map(|file| Some(StoredResult::Long(file))).map_err(|error| named(path, &error)),
    }
}

/// Reason why a result can't be used again.
#[derive(Debug, thiserror::Error)]
pub enum Damaged {
    /// The result isn't there.
    #[error("the stored result is missing")]
    Missing,
    /// The result isn't what was kept.
    #[error("the stored result is corrupt or was modified")]
    Changed,
    /// This machine can't read it.
    #[error("{0}")]
    Unreadable(#[from] io::Error),
}

/// Reads results, with the files used last kept open.
#[derive(Debug)]
pub struct Reader {
    spool: Spool,
    job: JobId,
    open: RefCell<Vec<(u32, File)>>,
}

impl kernels::Results for Reader {
    fn read_at(&self, task: u32, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        if let Some(result) = self.spool.packs().of_task(TaskId { job: self.job, index: task })? {
            let wanted = usize::try_from(offset).ok().and_then(|offset| result.get(offset..)?.get(..buffer.len()));
            buffer.copy_from_slice(wanted.ok_or(io::ErrorKind::UnexpectedEof)?);
            return Ok(());
        }
        let mut open = self.open.borrow_mut();
        let place = match open.iter().position(|(opened, _)| *opened == task) {
            Some(place) => {
                let used = open.remove(place);
                open.push(used);
                open.len() - 1
            }
            None => {
                if open.len() >= MAX_OPEN_FILES.min(titan_agent::descriptors::spare()) {
                    open.remove(0);
                }
                let path = self.spool.result(TaskId { job: self.job, index: task });
                open.push((task, File::open(&path).map_err(|error| named(&path, &error))?));
                open.len() - 1
            }
        };
        open[place].1.read_exact_at(buffer, offset)
    }
}

/// Passes the output in a result to `take`, piece by piece, as long as `take` returns true. Pieces that were read together with the last
/// wanted one are passed all the same. The files that the task left come after its output, and aren't read.
pub fn each_written(
    mut result: StoredResult,
    mut take: impl FnMut(Channel, &[u8]) -> io::Result<bool>,
) -> io::Result<()> {
    let piece_bytes = if let StoredResult::Small(_) = result { MAX_SMALL_BYTES } else { OUTPUT_READ_BYTES };
    let mut is_over = false;
    each_record(&mut result, piece_bytes, |channel, bytes| {
        is_over |= matches!(channel, Channel::Entry | Channel::Content);
        if is_over { Ok(false) } else { take(channel, bytes) }
    })
}
