//! Writes a results file.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use titan_platform::errors::is_disk_full;
use titan_proto::codec;
use titan_proto::id::{AttemptId, TaskId};
use titan_proto::message::{AttemptOutcome, ToManager};

use super::format::{COMPLETE_EXTENSION, MAGIC, MAX_DATA_BYTES, OutputFileExtent, PARTIAL_EXTENSION, RecordHeader};
use super::reader::result_summary;
use crate::core::UnacknowledgedAttempt;

/// Where an agent stores its results.
pub trait ResultLocation {
    /// Creates the directory for the file, and returns its path.
    ///
    /// # Errors
    /// The directory cannot be created.
    fn create_dir(&self) -> io::Result<PathBuf>;

    /// Tries to free space on the disk of `path`, which is full. Returns true on success.
    fn free_space(&self, _path: &Path) -> bool {
        false
    }

    /// Moves these output files of an attempt to its retained files, and returns their new paths.
    ///
    /// # Errors
    /// A file cannot be moved.
    fn retain_outputs(&self, _task: TaskId, _attempt: AttemptId, _paths: &[Vec<u8>]) -> io::Result<Vec<PathBuf>> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// The part of one attempt's result that the writer has received.
#[derive(Debug, Default)]
struct OutputProgress {
    first_offset: u64,
    next_offset: u64,
    /// The output files whose end has not been reached.
    upcoming_extents: VecDeque<OutputFileExtent>,
    /// The first offset and the CRC-32 of the bytes that were received of the first of these.
    open_extent: Option<(u64, crc32fast::Hasher)>,
    /// The output files to which records refer.
    referenced_paths: Vec<Vec<u8>>,
    /// Why the result could not be stored completely.
    error: Option<io::Error>,
}

/// Writes a results file. Nothing is created until there is something to store.
pub struct ResultFileWriter<'a> {
    location: &'a dyn ResultLocation,
    /// A name that no other agent uses.
    name: String,
    /// The path and handle of the file, once it exists.
    file: Option<(PathBuf, File)>,
    length_bytes: u64,
    outputs: BTreeMap<AttemptId, OutputProgress>,
    /// The total size of the output files to which records refer.
    referenced_bytes: u64,
    /// Those of them that are in their final place.
    retained_paths: Vec<PathBuf>,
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
            referenced_bytes: 0,
            retained_paths: Vec::new(),
            checkpointed: BTreeSet::new(),
            is_needed: false,
            first_error: None,
        }
    }

    /// Starts an attempt's result at `offset`, because the manager has received the earlier bytes.
    pub(super) fn start_output(&mut self, attempt: AttemptId, offset: u64) {
        let output = self.outputs.entry(attempt).or_default();
        (output.first_offset, output.next_offset) = (offset, offset);
    }

    /// Announces that a part of an attempt's result is the content of an output file, so that it is not copied.
    pub(crate) fn add_output_file(&mut self, attempt: AttemptId, extent: OutputFileExtent) {
        self.outputs.entry(attempt).or_default().upcoming_extents.push_back(extent);
    }

    /// Returns the size of the files that [`Self::write_outcome`] may have to move.
    pub(crate) fn referenced_bytes(&self) -> u64 {
        self.referenced_bytes
    }

    /// Stores the next bytes of an attempt's result.
    pub fn write_output(&mut self, attempt: AttemptId, mut data: &[u8]) {
        let mut output = self.outputs.remove(&attempt).unwrap_or_default();
        while !data.is_empty() && output.error.is_none() {
            match self.write_output_piece(attempt, &mut output, data) {
                Ok(length) => {
                    output.next_offset += length as u64;
                    data = &data[length..];
                }
                Err(error) => output.error = Some(error),
            }
        }
        self.outputs.insert(attempt, output);
    }

    /// Stores the start of `data`, at most up to the next start or end of an output file. Returns its length.
    fn write_output_piece(
        &mut self,
        attempt: AttemptId,
        output: &mut OutputProgress,
        data: &[u8],
    ) -> io::Result<usize> {
        let offset = output.next_offset;
        // The manager has received these files.
        while output.upcoming_extents.pop_front_if(|extent| extent.end() <= offset).is_some() {}
        let data_before = |end: u64| &data[..(end - offset).min(data.len().min(MAX_DATA_BYTES) as u64) as usize];
        let Some(extent) = output.upcoming_extents.front().filter(|extent| extent.offset <= offset) else {
            let piece = data_before(output.upcoming_extents.front().map_or(u64::MAX, |extent| extent.offset));
            self.write_record(&RecordHeader::Output { attempt, offset, length: piece.len() as u32 }, piece)?;
            return Ok(piece.len());
        };
        let piece = data_before(extent.end());
        let (first_offset, mut crc) = output.open_extent.take().unwrap_or_else(|| (offset, crc32fast::Hasher::new()));
        crc.update(piece);
        if offset + (piece.len() as u64) < extent.end() {
            output.open_extent = Some((first_offset, crc));
        } else {
            output.referenced_paths.push(extent.path.clone());
            self.referenced_bytes += extent.size_bytes;
            let header =
                RecordHeader::OutputFile { attempt, offset: first_offset, extent: extent.clone(), crc: crc.finalize() };
            self.write_record(&header, &[])?;
        }
        Ok(piece.len())
    }

    /// Stores the next bytes of an attempt's checkpoint. The manager rejects a checkpoint with missing bytes.
    pub fn write_checkpoint_data(&mut self, attempt: AttemptId, data: &[u8]) {
        for chunk in data.chunks(MAX_DATA_BYTES) {
            self.try_write_record(&RecordHeader::CheckpointData { attempt, length: chunk.len() as u32 }, chunk);
        }
    }

    /// Ends an attempt's checkpoint. `length_and_crc` is `None` if the checkpoint is incomplete.
    pub fn write_checkpoint_end(&mut self, attempt: AttemptId, length_and_crc: Option<(u64, u32)>) {
        let is_written = self.try_write_record(&RecordHeader::CheckpointEnd { attempt, length_and_crc }, &[]);
        if is_written && length_and_crc.is_some() {
            self.checkpointed.insert(attempt);
        }
    }

    /// Stores an attempt's outcome. An attempt whose result is incomplete is stored as stopped.
    pub fn write_outcome(&mut self, finished: UnacknowledgedAttempt) {
        let UnacknowledgedAttempt { attempt, task, kernel_result, mut outcome_message, mut notices, is_wanted } =
            finished;
        if !is_wanted && !self.checkpointed.contains(&attempt) {
            return;
        }
        self.write_output(attempt, &kernel_result);
        let output = self.outputs.remove(&attempt).unwrap_or_default();
        let first_offset = output.first_offset;
        if result_summary(&outcome_message).is_some()
            && let Err(error) = self.complete_output(task, attempt, output)
        {
            outcome_message = ToManager::Finished { attempt, outcome: AttemptOutcome::Cancelled, process: None };
            let text = format!("the result of a finished task could not be stored, so the task runs again: {error}");
            notices.push(ToManager::Warning { text });
            self.first_error.get_or_insert(error);
        }
        let kernel_build = (!kernel_result.is_empty()).then(crate::version::build_id);
        let header = RecordHeader::Finished { attempt, task, first_offset, outcome_message, notices, kernel_build };
        self.is_needed |= self.try_write_record(&header, &[]);
    }

    /// Checks that all of a result was stored, and puts the output files where its records expect them.
    fn complete_output(&mut self, task: TaskId, attempt: AttemptId, output: OutputProgress) -> io::Result<()> {
        if let Some(error) = output.error {
            return Err(error);
        }
        if output.open_extent.is_some() {
            return Err(io::Error::other("an output file has changed"));
        }
        if !output.referenced_paths.is_empty() {
            self.retained_paths.extend(self.location.retain_outputs(task, attempt, &output.referenced_paths)?);
        }
        Ok(())
    }

    /// Creates the file even if it has no results, to show the next agent that this one has not crashed.
    pub fn mark_orderly_exit(&mut self) {
        self.is_needed |= self.append(&[]).map_err(|error| self.first_error.get_or_insert(error)).is_ok();
    }

    /// Completes the file, or removes it if it has nothing that the next agent needs.
    ///
    /// # Errors
    /// Something could not be stored. The rest is stored nevertheless.
    pub fn finish(mut self) -> io::Result<()> {
        if self.is_needed {
            // Without this record, the next agent still uses the results, but warns that some may be missing.
            self.try_write_record(&RecordHeader::End, &[]);
            let synced = titan_fs::sync::sync_files(&self.retained_paths)
                .and_then(|()| titan_fs::sync::sync_parent_dirs(&self.retained_paths));
            self.first_error = self.first_error.or(synced.err());
        }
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
    fn try_write_record(&mut self, header: &RecordHeader, data: &[u8]) -> bool {
        self.write_record(header, data).map_err(|error| self.first_error.get_or_insert(error)).is_ok()
    }

    fn write_record(&mut self, header: &RecordHeader, data: &[u8]) -> io::Result<()> {
        let header = codec::encode(header).map_err(io::Error::other)?;
        let prefix = [header.len() as u32, crc32fast::hash(&header), crc32fast::hash(data)].map(u32::to_le_bytes);
        self.append(&[prefix.as_flattened(), &header[..], data].concat())
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        loop {
            let result = self.append_once(bytes);
            let free_space = || self.location.create_dir().is_ok_and(|dir| self.location.free_space(&dir));
            if !result.as_ref().is_err_and(is_disk_full) || !free_space() {
                return result;
            }
        }
    }

    fn append_once(&mut self, bytes: &[u8]) -> io::Result<()> {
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

/// Removes a results file, its directory and the batch's directory, unless they hold anything else.
pub(super) fn remove_with_empty_parents(path: &Path) {
    // What cannot be removed now goes with the batch's other kept files.
    let _ = fs::remove_file(path);
    let _ = path.ancestors().skip(1).take(2).try_for_each(fs::remove_dir);
}
