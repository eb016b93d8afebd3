//! Reads a results file, and verifies what it reads.

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use titan_fs::{as_path, error_with_path};
use titan_proto::capture::{CaptureChannel, encode_header};
use titan_proto::codec;
use titan_proto::id::AttemptId;
use titan_proto::message::{ResultSummary, ToManager};

use super::format::{COMPLETE_EXTENSION, MAGIC, MAX_DATA_BYTES, OldOutcomeMessage, OutputFileExtent, RecordHeader};
use crate::core::UnacknowledgedAttempt;
use crate::files::retained::AttemptKey;

/// The position of a record's data in the file, and its CRC-32 if the file has checksums.
#[derive(Debug, Clone)]
struct StoredData {
    range: Range<u64>,
    crc: Option<u32>,
}

/// A part of a stored attempt that precedes its outcome.
#[derive(Debug, Clone)]
enum StoredPart {
    Output { offset: u64, data: StoredData },
    OutputFile { offset: u64, extent: OutputFileExtent, crc: u32 },
    CheckpointData(StoredData),
    CheckpointEnd(Option<(u64, u32)>),
}

/// An attempt in a results file.
#[derive(Debug)]
pub(super) struct StoredAttempt {
    pub(super) finished: UnacknowledgedAttempt,
    pub(super) first_offset: u64,
    parts: VecDeque<StoredPart>,
}

/// A complete results file that is open for reading.
#[derive(Debug)]
pub(super) struct ResultFile {
    pub(super) path: PathBuf,
    file: File,
}

/// The attempts in a results file.
#[derive(Debug, Default)]
pub(super) struct ResultIndex {
    pub(super) attempts: Vec<StoredAttempt>,
    /// Set if the file is damaged, so that attempts may be missing.
    pub(super) damage: Option<io::Error>,
}

impl ResultFile {
    /// Opens a file and lists its attempts. Returns `None` if the file is incomplete, cannot be opened or is of a later
    /// version.
    pub(super) fn open(path: PathBuf) -> Option<(Self, ResultIndex)> {
        if path.extension()? != COMPLETE_EXTENSION {
            return None;
        }
        let file = File::open(&path).ok()?;
        let result_file = Self { path, file };
        let mut attempts = Vec::new();
        let result = match read_range(&result_file.file, 0..MAGIC.len() as u64) {
            Ok(magic) if magic == b"TITANRS1" => {
                result_file.list_attempts::<OldOutcomeMessage>(/* has_checksums */ false, &mut attempts)
            }
            Ok(magic) if magic == b"TITANRS2" => {
                result_file.list_attempts::<OldOutcomeMessage>(/* has_checksums */ true, &mut attempts)
            }
            Ok(magic) if magic == MAGIC => {
                result_file.list_attempts::<ToManager>(/* has_checksums */ true, &mut attempts)
            }
            Ok(magic) if magic.split_last().is_some_and(is_later_magic) => return None,
            Ok(_) => Err(damaged("it is not a results file")),
            Err(error) => Err(error),
        };
        let damage = result.err().map(|error| error_with_path(&result_file.path, &error));
        Some((result_file, ResultIndex { attempts, damage }))
    }

    /// Returns the directory of an attempt's retained files.
    pub(super) fn retained_dir(&self, finished: &UnacknowledgedAttempt) -> PathBuf {
        let batch_dir = self.path.ancestors().nth(2).expect("a results directory is inside that of its batch");
        batch_dir.join(AttemptKey { task: finished.task, attempt: finished.attempt }.to_string())
    }

    fn read(&self, data: StoredData) -> io::Result<Vec<u8>> {
        let verify = |bytes: Vec<u8>| verify_crc(data.crc, crc32fast::hash(&bytes)).map(|()| bytes);
        read_range(&self.file, data.range).and_then(verify).map_err(|error| error_with_path(&self.path, &error))
    }

    fn list_attempts<Message: DeserializeOwned + Into<ToManager>>(
        &self,
        has_checksums: bool,
        attempts: &mut Vec<StoredAttempt>,
    ) -> io::Result<()> {
        let file_bytes = self.file.metadata()?.len();
        let mut position = MAGIC.len() as u64;
        let mut next_range = |length: u32| {
            position += u64::from(length);
            position - u64::from(length)..position
        };
        let mut parts: BTreeMap<AttemptId, VecDeque<StoredPart>> = BTreeMap::new();
        while has_checksums || next_range(0).start != file_bytes {
            let prefix = read_range(&self.file, next_range(if has_checksums { 12 } else { 4 }))?;
            let number = |index: usize| prefix.as_chunks().0.get(index).copied().map(u32::from_le_bytes);
            let header = read_range(&self.file, next_range(number(0).unwrap_or_default()))?;
            verify_crc(number(1), crc32fast::hash(&header))?;
            let mut next_data = |length| StoredData { range: next_range(length), crc: number(2) };
            let (attempt, part) = match codec::decode::<RecordHeader<Message>>(&header).map_err(io::Error::other)? {
                RecordHeader::Output { attempt, offset, length } => {
                    (attempt, StoredPart::Output { offset, data: next_data(length) })
                }
                RecordHeader::OutputFile { attempt, offset, extent, crc } if has_checksums => {
                    (attempt, StoredPart::OutputFile { offset, extent, crc })
                }
                RecordHeader::CheckpointData { attempt, length } => {
                    (attempt, StoredPart::CheckpointData(next_data(length)))
                }
                RecordHeader::CheckpointEnd { attempt, length_and_crc } => {
                    (attempt, StoredPart::CheckpointEnd(length_and_crc))
                }
                RecordHeader::Finished { attempt, task, first_offset, outcome_message, notices, kernel_build } => {
                    let outcome_message = outcome_message.into();
                    let mut parts = parts.remove(&attempt).unwrap_or_default();
                    if result_summary(&outcome_message).is_none() {
                        // The manager discards such an attempt's output, so its files were not kept.
                        parts.retain(|part| {
                            matches!(part, StoredPart::CheckpointData(_) | StoredPart::CheckpointEnd(_))
                        });
                    }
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
                RecordHeader::End if has_checksums => break,
                RecordHeader::OutputFile { .. } | RecordHeader::End => return Err(damaged("it has an unknown record")),
            };
            parts.entry(attempt).or_default().push_back(part);
        }
        Ok(())
    }
}

fn is_later_magic((version, name): (&u8, &[u8])) -> bool {
    MAGIC.starts_with(name) && (b'4'..=b'9').contains(version)
}

/// Returns the summary of the result that precedes an outcome, if the manager uses that result.
pub(super) fn result_summary(outcome_message: &ToManager) -> Option<ResultSummary> {
    if let ToManager::Finished { outcome, .. } = outcome_message { outcome.result() } else { None }
}

fn damaged(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

fn verify_crc(expected: Option<u32>, actual: u32) -> io::Result<()> {
    if expected.is_none_or(|expected| expected == actual) { Ok(()) } else { Err(damaged("checksum mismatch")) }
}

fn read_range(file: &File, range: Range<u64>) -> io::Result<Vec<u8>> {
    let length = usize::try_from(range.end - range.start).ok();
    let length = length.filter(|length| *length <= codec::MAX_MESSAGE_BYTES.max(MAX_DATA_BYTES));
    let mut bytes = vec![0; length.ok_or_else(|| damaged("a record is too long"))?];
    match file.read_exact_at(&mut bytes, range.start) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(damaged("the file is truncated")),
        result => result.map(|()| bytes),
    }
}

/// The next piece of a stored attempt.
#[derive(Debug)]
pub(super) enum StoredChunk {
    Output { offset: u64, data: Vec<u8> },
    CheckpointData(Vec<u8>),
    CheckpointEnd(Option<(u64, u32)>),
}

/// Reads one stored attempt from front to back.
#[derive(Debug)]
pub(super) struct AttemptReader {
    remaining_parts: VecDeque<StoredPart>,
    /// The output file of the first part, once it is open.
    output_file: Option<OpenOutputFile>,
    /// The CRC-32 of the result so far. It is the only check of a file without checksums.
    result_crc: crc32fast::Hasher,
}

#[derive(Debug)]
struct OpenOutputFile {
    file: File,
    next_offset: u64,
    crc: crc32fast::Hasher,
}

impl AttemptReader {
    pub(super) fn new(stored: &StoredAttempt) -> Self {
        Self { remaining_parts: stored.parts.clone(), output_file: None, result_crc: crc32fast::Hasher::new() }
    }

    /// Returns the next piece, or `None` at the end. After an error, the earlier pieces must not be used either.
    pub(super) fn next_chunk(&mut self, file: &ResultFile, stored: &StoredAttempt) -> io::Result<Option<StoredChunk>> {
        let chunk = match self.remaining_parts.pop_front() {
            Some(StoredPart::Output { offset, data }) => StoredChunk::Output { offset, data: file.read(data)? },
            Some(StoredPart::OutputFile { offset, extent, crc }) => {
                let path = file.retained_dir(&stored.finished).join(as_path(&extent.path));
                let chunk = self
                    .read_output_file(&path, offset, &extent, crc)
                    .map_err(|error| error_with_path(&path, &error))?;
                if self.output_file.is_some() {
                    self.remaining_parts.push_front(StoredPart::OutputFile { offset, extent, crc });
                }
                chunk
            }
            Some(StoredPart::CheckpointData(data)) => StoredChunk::CheckpointData(file.read(data)?),
            Some(StoredPart::CheckpointEnd(length_and_crc)) => StoredChunk::CheckpointEnd(length_and_crc),
            None => {
                let is_whole = stored.first_offset == 0;
                let whole_result = if is_whole { result_summary(&stored.finished.outcome_message) } else { None };
                let verified = verify_crc(whole_result.map(|summary| summary.crc), self.result_crc.clone().finalize());
                return verified.map(|()| None).map_err(|error| error_with_path(&file.path, &error));
            }
        };
        if let StoredChunk::Output { data, .. } = &chunk {
            self.result_crc.update(data);
        }
        Ok(Some(chunk))
    }

    /// Rebuilds the next record of `extent`, without the bytes before `first_offset`.
    ///
    /// Closes the file after the last one.
    fn read_output_file(
        &mut self,
        path: &Path,
        first_offset: u64,
        extent: &OutputFileExtent,
        expected_crc: u32,
    ) -> io::Result<StoredChunk> {
        let mut open_file = match self.output_file.take() {
            Some(open_file) => open_file,
            None => {
                OpenOutputFile { file: File::open(path)?, next_offset: first_offset, crc: crc32fast::Hasher::new() }
            }
        };
        let offset = open_file.next_offset;
        let (record_offset, file_range) = extent.record_at(offset);
        let content = read_range(&open_file.file, file_range)?;
        let mut data = [&encode_header(CaptureChannel::Content, content.len() as u32)[..], &content].concat();
        data.drain(..(offset - record_offset) as usize);
        open_file.crc.update(&data);
        open_file.next_offset += data.len() as u64;
        if open_file.next_offset < extent.end() {
            self.output_file = Some(open_file);
        } else {
            verify_crc(Some(expected_crc), open_file.crc.finalize())?;
        }
        Ok(StoredChunk::Output { offset, data })
    }
}
