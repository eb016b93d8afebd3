//! The spool, which stores task results in the batch directory until they have been printed or saved. A result is
//! written as it arrives ([`writer`]). It belongs to its attempt until the manager accepts it, and is then *assigned*
//! to its task. Assigned results can be read in any order.
//!
//! Small results share pack files ([`packs`]). A large result has its own file, which is named after its attempt at
//! first and renamed after its task when assigned. Only the first few kilobytes of an incoming result are held in
//! memory. [`retained_output`] keeps stdout and stderr for `titan logs` after a result has left the spool.
//! Large output files are stored beside their result ([`content_files`]).

pub mod content_files;
mod extract;
mod packs;
pub mod retained_output;
pub mod writer;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Cursor, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use titan_blobs::archive::try_for_each_record;
use titan_fs::{create_private_dir_all, error_with_path};
use titan_platform::sync::lock;
use titan_proto::capture::{CaptureChannel, RecordSplitter};
use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_proto::message::ResultSummary;

use packs::{MAX_SMALL_RESULT_BYTES, PackStore};
use retained_output::RetainedOutput;
use writer::SpoolWriter;

/// Subdirectory of the batch directory for the results that have their own files.
pub(crate) const SPOOL_DIR: &str = "spool";
/// Subdirectory of the batch directory for pack files and for the output that is retained for `titan logs`.
const RETAINED_DIR: &str = "kept";

/// Maximum number of files that a [`SpoolReader`] keeps open. Enough for one row of an image's tiles, and well below
/// the usual descriptor limit of 1,024.
const MAX_OPEN_FILES: usize = 256;

const READ_BUFFER_BYTES: usize = 256 << 10;
/// Buffer size for reading a task's stdout and stderr.
const OUTPUT_BUFFER_BYTES: usize = 64 << 10;
/// File name suffix of results that have not been assigned to a task yet.
const UNASSIGNED_SUFFIX: &str = ".part";

/// On-disk storage for task results. Clones share the same state.
#[derive(Debug, Clone)]
pub struct Spool {
    pub dir: PathBuf,
    packs: Arc<Mutex<PackStore>>,
    retained: Arc<RetainedOutput>,
}

/// An open result, positioned at its start.
#[derive(Debug)]
pub enum StoredResult {
    InMemory(Cursor<Vec<u8>>),
    OnDisk(File),
}

impl StoredResult {
    /// Returns the current length.
    pub fn stored_bytes(&self) -> io::Result<u64> {
        match self {
            Self::InMemory(result) => Ok(result.get_ref().len() as u64),
            Self::OnDisk(file) => Ok(file.metadata()?.len()),
        }
    }

    pub fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        match self {
            Self::InMemory(result) => result.get_ref().get(offset as usize..).unwrap_or_default().read_exact(buffer),
            Self::OnDisk(file) => file.read_exact_at(buffer, offset),
        }
    }
}

impl Read for StoredResult {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::InMemory(result) => result.read(buffer),
            Self::OnDisk(file) => file.read(buffer),
        }
    }
}

impl Seek for StoredResult {
    fn seek(&mut self, position: SeekFrom) -> io::Result<u64> {
        match self {
            Self::InMemory(result) => result.seek(position),
            Self::OnDisk(file) => file.seek(position),
        }
    }
}

/// Returns a spool for the results in a batch directory.
pub fn batch_spool(batch_dir: &Path) -> Spool {
    Spool::new(batch_dir.join(SPOOL_DIR), batch_dir.join(RETAINED_DIR))
}

impl Spool {
    /// Creates a spool in `dir`, which must exist before anything is written. Small results go to `packs_dir`, which is
    /// created on demand.
    pub fn new(dir: PathBuf, packs_dir: PathBuf) -> Self {
        Self {
            dir,
            retained: Arc::new(RetainedOutput::new(packs_dir.clone())),
            packs: Arc::new(Mutex::new(PackStore::new(packs_dir))),
        }
    }

    /// Enables retention of command output for `titan logs`.
    pub fn enable_output_retention(&self) {
        self.packs().retains_output = true;
    }

    /// Indexes the packs that a previous process wrote. `result_attempts` maps each task to the attempt that produced
    /// its result.
    pub fn load(&self, result_attempts: impl Iterator<Item = (TaskId, AttemptId)>) -> io::Result<()> {
        let mut packs = self.packs();
        packs.load()?;
        for (task, attempt) in result_attempts {
            packs.assign(attempt, task);
        }
        Ok(())
    }

    /// Creates the spool directory if it does not exist.
    pub fn create_dir(&self) -> io::Result<()> {
        create_private_dir_all(&self.dir)
    }

    /// Returns a writer for the results that arrive on one agent connection. At most `max_partial_results` results may
    /// be incomplete at a time.
    pub fn writer(&self, max_result_bytes: u64, max_partial_results: usize) -> SpoolWriter {
        SpoolWriter::new(self.clone(), max_result_bytes, max_partial_results)
    }

    /// Assigns an attempt's result to its task. An empty result has no file, so a missing file is not an error.
    pub fn assign(&self, attempt: AttemptId, task: TaskId) -> io::Result<()> {
        if self.packs().assign(attempt, task) {
            return Ok(());
        }
        match fs::rename(self.attempt_file_path(attempt), self.task_file_path(task)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    /// Opens a task's result. Returns `None` if the result is empty.
    pub fn open(&self, task: TaskId) -> io::Result<Option<StoredResult>> {
        match self.packs().read_task_result(task)? {
            Some(result) => Ok(Some(StoredResult::InMemory(Cursor::new(result)))),
            None => open_result_file(&self.task_file_path(task)),
        }
    }

    /// Opens the data received so far from an attempt. Returns `None` if there is none, or if it was already assigned
    /// or discarded.
    pub fn open_attempt_result(&self, attempt: AttemptId) -> io::Result<Option<StoredResult>> {
        match self.packs().read_attempt_result(attempt)? {
            Some(result) => Ok(Some(StoredResult::InMemory(Cursor::new(result)))),
            None => open_result_file(&self.attempt_file_path(attempt)),
        }
    }

    pub fn has_result(&self, task: TaskId) -> bool {
        self.packs().task_pack_path(task).is_some() || self.task_file_path(task).exists()
    }

    /// Checks a task's result against the length and CRC in `summary`, then syncs it to disk.
    pub(crate) fn verify_and_sync(&self, task: TaskId, summary: ResultSummary) -> Result<(), StoredResultError> {
        let Some(mut result) = self.open(task)? else {
            // The result may have been in the unreadable part of a truncated or corrupt pack.
            return Err(if self.packs().damaged_pack_path().is_some() {
                StoredResultError::Corrupt
            } else {
                StoredResultError::Missing
            });
        };
        let mut crc = crc32fast::Hasher::new();
        let mut total_bytes = 0;
        let mut buffer = vec![0; READ_BUFFER_BYTES];
        loop {
            match result.read(&mut buffer)? {
                0 => break,
                length => {
                    total_bytes += length as u64;
                    crc.update(&buffer[..length]);
                }
            }
        }
        let expected = (summary.size_bytes, summary.crc);
        if (total_bytes, crc.finalize()) != expected {
            result.rewind()?;
            if !self.measure_inline_form(&mut result).is_ok_and(|form| (form.size_bytes, form.crc) == expected) {
                return Err(StoredResultError::Corrupt);
            }
        }
        match result {
            StoredResult::InMemory(_) => Ok(self.packs().sync(task)?),
            StoredResult::OnDisk(file) => Ok(titan_platform::fs::sync(&file)?),
        }
    }

    /// Calls `visit` with each unassigned result whose attempt has no exit in the journal, according to
    /// `is_exit_recorded`.
    ///
    /// The process that runs the batch may still be appending to these results. Each contains at least the bytes that
    /// were acknowledged to its agent.
    pub fn for_each_unrecorded(
        &self,
        is_exit_recorded: impl Fn(AttemptId) -> bool,
        mut visit: impl FnMut(AttemptId, StoredResult) -> io::Result<()>,
    ) -> io::Result<()> {
        // Read the files before the packs, so that no result is missed: a small result is added to a pack before its
        // file is removed. If an attempt is visited twice, the later copy supersedes the earlier one.
        for entry in fs::read_dir(&self.dir).into_iter().flatten().flatten() {
            let attempt =
                entry.file_name().to_str().and_then(|name| AttemptId::parse(name.strip_suffix(UNASSIGNED_SUFFIX)?));
            if let Some(attempt) = attempt.filter(|attempt| !is_exit_recorded(*attempt))
                && let Some(result) = open_result_file(&entry.path())?
            {
                visit(attempt, result)?;
            }
        }
        let mut packs = self.packs();
        packs.load()?;
        let packed_results: BTreeMap<AttemptId, Vec<u8>> =
            packs.read_unrecorded(is_exit_recorded)?.into_iter().collect();
        for (attempt, result) in packed_results {
            visit(attempt, StoredResult::InMemory(Cursor::new(result)))?;
        }
        Ok(())
    }

    /// Deletes the files of all unassigned results. Their stdout and stderr are retained for `titan logs`.
    pub fn remove_unassigned_files(&self) {
        for (attempt, path) in self.unassigned_files() {
            self.remove_unassigned_file(attempt, &path);
        }
    }

    /// Returns the lengths of the unassigned results that are too large for a pack, and removes the files of the
    /// others.
    pub fn take_over_large_partial_results(&self) -> BTreeMap<AttemptId, u64> {
        let mut lengths = BTreeMap::new();
        for (attempt, path) in self.unassigned_files() {
            match fs::metadata(&path).map_or(0, |metadata| metadata.len()) {
                length if length > packs::MAX_SMALL_RESULT_BYTES as u64 => {
                    lengths.insert(attempt, length);
                }
                _ => self.remove_unassigned_file(attempt, &path),
            }
        }
        lengths
    }

    fn unassigned_files(&self) -> impl Iterator<Item = (AttemptId, PathBuf)> {
        fs::read_dir(&self.dir).into_iter().flatten().flatten().filter_map(|entry| {
            Some((AttemptId::parse(entry.file_name().to_str()?.strip_suffix(UNASSIGNED_SUFFIX)?)?, entry.path()))
        })
    }

    fn remove_unassigned_file(&self, attempt: AttemptId, path: &Path) {
        if let Ok(file) = File::open(path) {
            self.retain_discarded(attempt, StoredResult::OnDisk(file));
        }
        let _ = fs::remove_file(path);
        self.remove_content_files(attempt);
    }

    /// Returns the tasks whose results are stored in their own files.
    pub fn tasks_with_large_results(&self) -> Vec<TaskId> {
        let entries = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        entries.filter_map(|entry| TaskId::parse(entry.file_name().to_str()?)).collect()
    }

    /// Returns the path of the file that holds a task's result. For a missing result, returns the file that may have
    /// held it: a truncated or corrupt pack if there is one, or else the task's own file.
    pub fn path(&self, task: TaskId) -> PathBuf {
        let packs = self.packs();
        let task_file = self.task_file_path(task);
        if let Some(pack_path) = packs.task_pack_path(task) {
            return pack_path;
        }
        match packs.damaged_pack_path() {
            Some(pack_path) if !task_file.exists() => pack_path,
            _ => task_file,
        }
    }

    /// Deletes a task's result once it is no longer needed.
    pub fn remove(&self, task: TaskId) {
        if self.packs().release_task_result(task, false).is_none() {
            let _ = fs::remove_file(self.task_file_path(task));
        }
    }

    /// Deletes everything except retained output, once the batch has finished permanently.
    pub(super) fn clean_up(&self) {
        self.remove_unassigned_files();
        self.packs().release_all();
        let _ = fs::remove_dir_all(&self.dir);
    }

    /// Deletes an attempt's unassigned result, whether or not it is complete.
    pub fn discard(&self, attempt: AttemptId) {
        let retains_output = self.packs().retains_output;
        if retains_output && let Ok(Some(result)) = self.open_attempt_result(attempt) {
            self.retain_discarded(attempt, result);
        }
        let was_packed = self.packs().discard(attempt);
        if was_packed || fs::remove_file(self.attempt_file_path(attempt)).is_ok() {
            self.remove_content_files(attempt);
        }
    }

    /// Returns the number of bytes of an attempt's result that are in the spool.
    pub fn attempt_result_bytes(&self, attempt: AttemptId) -> u64 {
        let packed_bytes = self.packs().attempt_result_bytes(attempt);
        packed_bytes
            .unwrap_or_else(|| fs::metadata(self.attempt_file_path(attempt)).map_or(0, |metadata| metadata.len()))
    }

    /// Returns the length of a task's result.
    pub fn task_result_bytes(&self, task: TaskId) -> u64 {
        let packed_bytes = self.packs().task_result_bytes(task);
        packed_bytes.unwrap_or_else(|| fs::metadata(self.task_file_path(task)).map_or(0, |metadata| metadata.len()))
    }

    /// Returns a reader through which a kernel reads the results of a job's tasks.
    pub fn reader(&self, job: JobId) -> SpoolReader {
        SpoolReader { spool: self.clone(), job, open_files: RefCell::new(Vec::new()) }
    }

    fn packs(&self) -> MutexGuard<'_, PackStore> {
        lock(&self.packs)
    }

    fn attempt_file_path(&self, attempt: AttemptId) -> PathBuf {
        self.dir.join(format!("{attempt}{UNASSIGNED_SUFFIX}"))
    }

    fn task_file_path(&self, task: TaskId) -> PathBuf {
        self.dir.join(task.to_string())
    }
}

/// Calls `visit` with each record of a command's result, reading `buffer_bytes` at a time. A record holds a chunk of
/// stdout, stderr or an output file.
///
/// All records in a buffer are visited. Reading stops if `visit` returned `false` for the last of them.
pub fn for_each_record(
    result: &mut impl Read,
    buffer_bytes: usize,
    mut visit: impl FnMut(CaptureChannel, &[u8]) -> io::Result<bool>,
) -> io::Result<()> {
    let mut splitter = RecordSplitter::default();
    let mut buffer = vec![0; buffer_bytes];
    let mut wants_more = true;
    while wants_more {
        let length = result.read(&mut buffer)?;
        if length == 0 {
            break;
        }
        try_for_each_record(&mut splitter, &buffer[..length], |channel, bytes| {
            visit(channel, bytes).map(|should_continue| wants_more = should_continue)
        })?;
    }
    Ok(())
}

/// Returns `true` if a result has records of [`CaptureChannel::Kept`].
pub fn has_kept_files(mut result: StoredResult) -> io::Result<bool> {
    let mut is_found = false;
    for_each_record(&mut result, OUTPUT_BUFFER_BYTES, |channel, _| {
        is_found |= channel == CaptureChannel::Kept;
        Ok(!is_found)
    })?;
    Ok(is_found)
}

fn open_result_file(path: &Path) -> io::Result<Option<StoredResult>> {
    match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(|file| Some(StoredResult::OnDisk(file))).map_err(|error| error_with_path(path, &error)),
    }
}

/// The reason why a stored result cannot be reused.
#[derive(Debug, thiserror::Error)]
pub enum StoredResultError {
    #[error("the stored result is missing")]
    Missing,
    #[error("the stored result is corrupt or was modified")]
    Corrupt,
    #[error("{0}")]
    Unreadable(#[from] io::Error),
}

/// Provides random access to a job's results, with an LRU cache of open files.
#[derive(Debug)]
pub struct SpoolReader {
    spool: Spool,
    job: JobId,
    /// The open files with their task indexes, least recently used first.
    open_files: RefCell<Vec<(u32, File)>>,
}

impl kernels::ResultReader for SpoolReader {
    fn read_at(&self, task_index: u32, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        if let Some(result) = self.spool.packs().read_task_result(TaskId { job: self.job, index: task_index })? {
            let slice = usize::try_from(offset).ok().and_then(|offset| result.get(offset..)?.get(..buffer.len()));
            buffer.copy_from_slice(slice.ok_or(io::ErrorKind::UnexpectedEof)?);
            return Ok(());
        }
        let mut open_files = self.open_files.borrow_mut();
        let index = match open_files.iter().position(|(open_task_index, _)| *open_task_index == task_index) {
            Some(index) => {
                let entry = open_files.remove(index);
                open_files.push(entry);
                open_files.len() - 1
            }
            None => {
                if open_files.len() >= MAX_OPEN_FILES.min(titan_platform::fd_limit::max_cached_fds()) {
                    open_files.remove(0);
                }
                let path = self.spool.task_file_path(TaskId { job: self.job, index: task_index });
                open_files.push((task_index, File::open(&path).map_err(|error| error_with_path(&path, &error))?));
                open_files.len() - 1
            }
        };
        open_files[index].1.read_exact_at(buffer, offset)
    }
}

/// Calls `visit` with each stdout and stderr record of a result, until `visit` returns `false`. Records that are
/// already buffered are still visited after that.
///
/// The task's output files follow these records and are not read.
pub fn for_each_output_record(
    mut result: StoredResult,
    mut visit: impl FnMut(CaptureChannel, &[u8]) -> io::Result<bool>,
) -> io::Result<()> {
    let buffer_bytes =
        if let StoredResult::InMemory(_) = result { MAX_SMALL_RESULT_BYTES } else { OUTPUT_BUFFER_BYTES };
    let mut reached_files = false;
    for_each_record(&mut result, buffer_bytes, |channel, bytes| {
        reached_files |= channel.is_for_files();
        if reached_files { Ok(false) } else { visit(channel, bytes) }
    })
}
