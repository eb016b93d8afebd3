//! The file in which an exiting agent stores its unacknowledged results for the next agent of its batch.
//!
//! The file starts with [`MAGIC`]. Each record consists of the length of its header (u32, little-endian), the header,
//! and any data that the header announces. The file gets its final name only once it is complete and synced.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use titan_proto::codec;
use titan_proto::id::{AttemptId, TaskId};
use titan_proto::message::{AttemptOutcome, ToManager};

use crate::core::UnacknowledgedAttempt;

/// The first bytes of the file. The last one is the version of the format.
const MAGIC: &[u8; 8] = b"TITANRS1";

const COMPLETE_EXTENSION: &str = "complete";
const PARTIAL_EXTENSION: &str = "partial";

/// Maximum length of a record's data, so that a record can be read into memory.
const MAX_DATA_BYTES: usize = 1 << 20;

const LENGTH_BYTES: usize = 4;

#[derive(Debug, Serialize, Deserialize)]
enum RecordHeader {
    /// The next `length` bytes of an attempt's result, which start at `offset`.
    Output { attempt: AttemptId, offset: u64, length: u32 },
    /// The next `length` bytes of an attempt's checkpoint.
    CheckpointData { attempt: AttemptId, length: u32 },
    /// The end of a checkpoint: its length and CRC-32, or `None` if it is incomplete.
    CheckpointEnd { attempt: AttemptId, length_and_crc: Option<(u64, u32)> },
    /// The last record of an attempt.
    Finished {
        attempt: AttemptId,
        task: TaskId,
        /// Offset of the first stored byte of the result. The manager has received all earlier ones.
        first_offset: u64,
        outcome_message: ToManager,
        notices: Vec<ToManager>,
        /// The build that computed the result of a kernel task. Another build might have computed other bits.
        kernel_build: Option<String>,
    },
}

/// Where an agent stores its results.
pub trait ResultLocation {
    /// Creates the directory for the file, and returns its path.
    ///
    /// # Errors
    /// The directory cannot be created.
    fn create_dir(&self) -> io::Result<PathBuf>;

    /// Reserves disk space.
    ///
    /// # Errors
    /// The space would exceed a limit.
    fn reserve(&self, bytes: u64) -> io::Result<()>;
}

/// Writes a results file. Nothing is created until there is something to store.
pub struct ResultFileWriter<'a> {
    location: &'a dyn ResultLocation,
    /// A name that no other agent uses.
    name: String,
    /// The path and handle of the file, once it exists.
    file: Option<(PathBuf, File)>,
    length_bytes: u64,
    /// For each attempt, the part of its result that is stored.
    outputs: BTreeMap<AttemptId, Range<u64>>,
    /// The attempts whose results could not be stored completely.
    incomplete: BTreeSet<AttemptId>,
    /// The attempts that have a complete checkpoint.
    checkpointed: BTreeSet<AttemptId>,
    /// Whether the file has anything that the next agent needs.
    is_needed: bool,
    first_error: Option<io::Error>,
}

impl<'a> ResultFileWriter<'a> {
    /// Creates a writer for the file called `name`, which no other agent may use.
    pub fn new(location: &'a dyn ResultLocation, name: &str) -> Self {
        Self {
            location,
            name: name.to_owned(),
            file: None,
            length_bytes: 0,
            outputs: BTreeMap::new(),
            incomplete: BTreeSet::new(),
            checkpointed: BTreeSet::new(),
            is_needed: false,
            first_error: None,
        }
    }

    /// Starts an attempt's result at `offset`, because the manager has received the earlier bytes.
    pub(super) fn start_output(&mut self, attempt: AttemptId, offset: u64) {
        self.outputs.insert(attempt, offset..offset);
    }

    /// Stores the next bytes of an attempt's result.
    pub fn write_output(&mut self, attempt: AttemptId, data: &[u8]) {
        for chunk in data.chunks(MAX_DATA_BYTES) {
            let offset = self.outputs.entry(attempt).or_default().end;
            let header = RecordHeader::Output { attempt, offset, length: chunk.len() as u32 };
            if self.incomplete.contains(&attempt) || !self.write_record(&header, chunk) {
                self.incomplete.insert(attempt);
                return;
            }
            self.outputs.entry(attempt).or_default().end += chunk.len() as u64;
        }
    }

    /// Stores the next bytes of an attempt's checkpoint. The manager rejects a checkpoint with missing bytes.
    pub fn write_checkpoint_data(&mut self, attempt: AttemptId, data: &[u8]) {
        for chunk in data.chunks(MAX_DATA_BYTES) {
            self.write_record(&RecordHeader::CheckpointData { attempt, length: chunk.len() as u32 }, chunk);
        }
    }

    /// Ends an attempt's checkpoint. `length_and_crc` is `None` if the checkpoint is incomplete.
    pub fn write_checkpoint_end(&mut self, attempt: AttemptId, length_and_crc: Option<(u64, u32)>) {
        if self.write_record(&RecordHeader::CheckpointEnd { attempt, length_and_crc }, &[]) && length_and_crc.is_some()
        {
            self.checkpointed.insert(attempt);
        }
    }

    /// Stores an attempt's outcome. An attempt whose result is incomplete is stored as stopped.
    pub fn write_outcome(&mut self, finished: UnacknowledgedAttempt) {
        let UnacknowledgedAttempt { attempt, task, kernel_result, mut outcome_message, notices, is_wanted } = finished;
        if !is_wanted && !self.checkpointed.contains(&attempt) {
            return;
        }
        self.write_output(attempt, &kernel_result);
        if self.incomplete.contains(&attempt) {
            outcome_message = ToManager::Finished { attempt, outcome: AttemptOutcome::Cancelled, process: None };
        }
        let first_offset = self.outputs.get(&attempt).map_or(0, |output| output.start);
        let kernel_build = (!kernel_result.is_empty()).then(crate::version::build_id);
        let header = RecordHeader::Finished { attempt, task, first_offset, outcome_message, notices, kernel_build };
        self.is_needed |= self.write_record(&header, &[]);
    }

    /// Creates the file even if it has no results, to show the next agent that this one has not crashed.
    pub fn mark_orderly_exit(&mut self) {
        self.is_needed |= self.append(&[]).map_err(|error| self.first_error.get_or_insert(error)).is_ok();
    }

    /// Completes the file, or removes it if it has nothing that the next agent needs.
    ///
    /// # Errors
    /// Something could not be stored. The rest is stored nevertheless.
    pub fn finish(self) -> io::Result<()> {
        match self.file {
            Some((path, file)) if self.is_needed => {
                // Cut off any partial record that a failed write has left.
                file.set_len(self.length_bytes)?;
                titan_platform::fs::sync(&file)?;
                fs::rename(&path, path.with_extension(COMPLETE_EXTENSION))?;
                path.parent().map_or(Ok(()), titan_fs::sync::sync)?;
            }
            Some((path, _)) => remove_with_empty_parents(&path),
            None => {}
        }
        self.first_error.map_or(Ok(()), Err)
    }

    /// Appends a record, and returns true on success.
    fn write_record(&mut self, header: &RecordHeader, data: &[u8]) -> bool {
        let result = codec::encode(header).map_err(io::Error::other).and_then(|header| {
            // Outcomes are small, and show the manager that an attempt has not crashed, so only data is limited.
            self.location.reserve(data.len() as u64)?;
            self.append(&[&(header.len() as u32).to_le_bytes(), &header[..], data].concat())
        });
        result.map_err(|error| self.first_error.get_or_insert(error)).is_ok()
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        let (_, file) = match &mut self.file {
            Some(path_and_file) => path_and_file,
            missing_file => {
                let path = self.location.create_dir()?.join(&self.name).with_added_extension(PARTIAL_EXTENSION);
                let file = titan_fs::create_private_file(&path)?;
                file.write_all_at(MAGIC, 0)?;
                self.length_bytes = MAGIC.len() as u64;
                missing_file.insert((path, file))
            }
        };
        file.write_all_at(bytes, self.length_bytes)?;
        self.length_bytes += bytes.len() as u64;
        Ok(())
    }
}

/// A part of a stored attempt that precedes its outcome. Ranges are positions in the file.
#[derive(Debug, Clone)]
pub(super) enum StoredPart {
    Output { offset: u64, range: Range<u64> },
    CheckpointData(Range<u64>),
    CheckpointEnd(Option<(u64, u32)>),
}

/// An attempt in a results file.
#[derive(Debug)]
pub(super) struct StoredAttempt {
    pub(super) finished: UnacknowledgedAttempt,
    pub(super) first_offset: u64,
    pub(super) parts: VecDeque<StoredPart>,
}

/// A complete results file that is open for reading.
#[derive(Debug)]
pub(super) struct ResultFile {
    pub(super) path: PathBuf,
    file: File,
}

impl ResultFile {
    /// Opens a file and lists its attempts. Returns `None` if the file is incomplete, unreadable or of another format.
    pub(super) fn open(path: PathBuf) -> Option<(Self, Vec<StoredAttempt>)> {
        let file =
            File::open(&path).ok().filter(|_| path.extension().is_some_and(|name| name == COMPLETE_EXTENSION))?;
        let result_file = Self { path, file };
        let attempts = result_file.list_attempts().ok()?;
        Some((result_file, attempts))
    }

    pub(super) fn read(&self, range: Range<u64>) -> io::Result<Vec<u8>> {
        let length = usize::try_from(range.end - range.start)
            .ok()
            .filter(|length| *length <= codec::MAX_MESSAGE_BYTES.max(MAX_DATA_BYTES));
        let mut bytes = vec![0; length.ok_or(io::ErrorKind::InvalidData)?];
        self.file.read_exact_at(&mut bytes, range.start)?;
        Ok(bytes)
    }

    fn list_attempts(&self) -> io::Result<Vec<StoredAttempt>> {
        let file_bytes = self.file.metadata()?.len();
        let mut position = 0;
        let mut next_range = |length: u64| {
            position += length;
            position - length..position
        };
        if self.read(next_range(MAGIC.len() as u64))? != MAGIC {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let mut parts: BTreeMap<AttemptId, VecDeque<StoredPart>> = BTreeMap::new();
        let mut attempts = Vec::new();
        while next_range(0).start < file_bytes {
            let mut header_length = [0; LENGTH_BYTES];
            self.file.read_exact_at(&mut header_length, next_range(LENGTH_BYTES as u64).start)?;
            let header = self.read(next_range(u32::from_le_bytes(header_length).into()))?;
            let (attempt, part) = match codec::decode(&header).map_err(io::Error::other)? {
                RecordHeader::Output { attempt, offset, length } => {
                    (attempt, StoredPart::Output { offset, range: next_range(length.into()) })
                }
                RecordHeader::CheckpointData { attempt, length } => {
                    (attempt, StoredPart::CheckpointData(next_range(length.into())))
                }
                RecordHeader::CheckpointEnd { attempt, length_and_crc } => {
                    (attempt, StoredPart::CheckpointEnd(length_and_crc))
                }
                RecordHeader::Finished { attempt, task, first_offset, outcome_message, notices, kernel_build } => {
                    let parts = parts.remove(&attempt).unwrap_or_default();
                    if kernel_build.is_none_or(|build| build == crate::version::build_id()) {
                        let kernel_result = bytes::Bytes::new();
                        let finished = UnacknowledgedAttempt {
                            attempt,
                            task,
                            kernel_result,
                            outcome_message,
                            notices,
                            is_wanted: true,
                        };
                        attempts.push(StoredAttempt { finished, first_offset, parts });
                    }
                    continue;
                }
            };
            parts.entry(attempt).or_default().push_back(part);
        }
        Ok(attempts)
    }
}

/// Removes a results file, its directory and the batch's directory, unless they hold anything else.
pub(super) fn remove_with_empty_parents(path: &Path) {
    // What cannot be removed now expires with the batch's other kept files.
    let _ = fs::remove_file(path);
    let _ = path.ancestors().skip(1).take(2).try_for_each(fs::remove_dir);
}
