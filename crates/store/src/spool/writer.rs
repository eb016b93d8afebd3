//! Writes the results that arrive on one agent connection to the [`Spool`]. A small result stays in memory until it is
//! complete, or until it is flushed so that its bytes can be acknowledged to the agent.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, OpenOptions};
use std::io::{self, Cursor, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

use titan_fs::error_with_path;
use titan_proto::capture::InvalidRecord;
use titan_proto::id::AttemptId;
use titan_proto::message::ResultSummary;

use super::extract::{ContentExtractor, ExtractError};
use super::packs::MAX_SMALL_RESULT_BYTES;
use super::{READ_BUFFER_BYTES, Spool, StoredResult};
use crate::incremental_sync::IncrementalSyncFile;

/// An error that prevents a result from being stored. All variants except `Storage` are the agent's fault.
#[derive(Debug, thiserror::Error)]
pub enum SpoolError {
    #[error("the agent sent too many results at once")]
    TooManyResults,
    #[error("received a result that exceeds the limit of {0} bytes")]
    TooLarge(u64),
    #[error(transparent)]
    Malformed(InvalidRecord),
    #[error("{}: {source}", path.display())]
    Storage { path: PathBuf, source: io::Error },
}

impl From<SpoolError> for io::Error {
    fn from(error: SpoolError) -> Self {
        let kind = if let SpoolError::Storage { source, .. } = &error { source.kind() } else { io::ErrorKind::Other };
        Self::new(kind, error)
    }
}

/// Receives the results of one agent connection. Partial results are deleted on drop.
#[derive(Debug)]
pub struct SpoolWriter {
    spool: Spool,
    partial_results: BTreeMap<AttemptId, PartialResult>,
    /// Attempts with buffered bytes that have not been written to a file.
    unflushed_attempts: BTreeSet<AttemptId>,
    extractors: BTreeMap<AttemptId, ContentExtractor>,
    max_result_bytes: u64,
    max_partial_results: usize,
}

/// A result that is still being received.
#[derive(Debug, Default)]
struct PartialResult {
    received_bytes: u64,
    crc: crc32fast::Hasher,
    /// The length without the content files.
    stored_bytes: u64,
    /// All bytes stored so far, while the result is small. Empty once the result is large.
    buffer: Vec<u8>,
    /// The result's file, or `None` while the result is only in memory.
    file: Option<IncrementalSyncFile>,
    /// The error from the last flush, held until it can be reported.
    write_error: Option<io::Error>,
}

impl SpoolWriter {
    pub(super) fn new(spool: Spool, max_result_bytes: u64, max_partial_results: usize) -> Self {
        Self {
            spool,
            partial_results: BTreeMap::new(),
            unflushed_attempts: BTreeSet::new(),
            extractors: BTreeMap::new(),
            max_result_bytes,
            max_partial_results,
        }
    }

    pub fn spool(&self) -> &Spool {
        &self.spool
    }

    /// Stores the large outputs of a command in content files. None of its result may have been received yet.
    pub fn extract_content_files(&mut self, attempt: AttemptId) {
        self.extractors.insert(attempt, ContentExtractor::new(attempt));
    }

    /// Appends to an attempt's result. A small result may be buffered in memory until [`SpoolWriter::flush`].
    pub fn append(&mut self, attempt: AttemptId, data: &[u8]) -> Result<(), SpoolError> {
        let max_bytes = self.max_result_bytes;
        if !self.partial_results.contains_key(&attempt) && self.partial_results.len() >= self.max_partial_results {
            return Err(SpoolError::TooManyResults);
        }
        let partial = self.partial_results.entry(attempt).or_default();
        if partial.received_bytes + data.len() as u64 > max_bytes {
            return Err(SpoolError::TooLarge(max_bytes));
        }
        partial.crc.update(data);
        partial.received_bytes += data.len() as u64;
        let extracted = self.extractors.get_mut(&attempt).map(|extractor| extractor.push(&self.spool, data));
        let extracted = match extracted.transpose() {
            Ok(extracted) => extracted,
            Err(ExtractError::Malformed(error)) => return Err(SpoolError::Malformed(error)),
            Err(ExtractError::Storage(cause)) => return Err(self.storage_error(attempt, cause)),
        };
        let data = extracted.as_deref().unwrap_or(data);
        partial.stored_bytes += data.len() as u64;
        let result = match partial.write_error.take() {
            Some(write_error) => Err(write_error),
            None if partial.stored_bytes <= MAX_SMALL_RESULT_BYTES as u64 => {
                partial.buffer.extend_from_slice(data);
                self.unflushed_attempts.insert(attempt);
                Ok(())
            }
            None => {
                self.unflushed_attempts.remove(&attempt);
                partial.write_large(&self.spool, attempt, data)
            }
        };
        result.map_err(|cause| self.storage_error(attempt, cause))
    }

    /// Writes all buffered bytes to files, after which the agent may discard its copy. A write error is reported by the
    /// next `append` or `finish` for the affected attempt.
    pub fn flush(&mut self) {
        for attempt in std::mem::take(&mut self.unflushed_attempts) {
            if let Some(partial) = self.partial_results.get_mut(&attempt) {
                partial.write_error = partial.flush(&self.spool, attempt).err();
            }
        }
    }

    /// Raises the limit on the number of partial results to at least `limit`.
    pub fn raise_partial_limit(&mut self, limit: usize) {
        self.max_partial_results = self.max_partial_results.max(limit);
    }

    /// Takes over a partial result, of which a previous process stored the first `spooled_bytes` bytes. Passes those
    /// bytes to `visit`.
    pub fn adopt(&mut self, attempt: AttemptId, spooled_bytes: u64, mut visit: impl FnMut(&[u8])) -> io::Result<()> {
        // Raise the limit, so that adopted results do not count against it. Some belong to attempts that have already
        // exited, so an agent may have more of them than it has running tasks.
        self.max_partial_results = self.max_partial_results.saturating_add(1);
        if spooled_bytes == 0 {
            // The previous process may have died right after creating an empty file.
            self.spool.discard(attempt);
            return Ok(());
        }
        let path = self.spool.attempt_file_path(attempt);
        let not_found = || error_with_path(&path, &io::Error::from(io::ErrorKind::NotFound));
        let mut partial =
            PartialResult { received_bytes: spooled_bytes, stored_bytes: spooled_bytes, ..PartialResult::default() };
        let mut stored_result = self.spool.open_attempt_result(attempt)?.ok_or_else(not_found)?;
        let mut remaining_bytes = spooled_bytes;
        let mut buffer = vec![0; READ_BUFFER_BYTES];
        while remaining_bytes > 0 {
            let chunk_bytes = usize::try_from(remaining_bytes).unwrap_or(usize::MAX).min(buffer.len());
            stored_result.read_exact(&mut buffer[..chunk_bytes]).map_err(|error| error_with_path(&path, &error))?;
            partial.crc.update(&buffer[..chunk_bytes]);
            visit(&buffer[..chunk_bytes]);
            remaining_bytes -= chunk_bytes as u64;
            if spooled_bytes <= MAX_SMALL_RESULT_BYTES as u64 {
                partial.buffer.extend_from_slice(&buffer[..chunk_bytes]);
            }
        }
        match stored_result {
            StoredResult::OnDisk(_) => {
                let file =
                    OpenOptions::new().append(true).open(&path).map_err(|error| error_with_path(&path, &error))?;
                partial.file = Some(IncrementalSyncFile::new(file, self.spool.dir.clone(), spooled_bytes));
            }
            // The result came from a pack file. The previous process may have died after adding it to the pack, but
            // before removing the result's own file.
            StoredResult::InMemory(_) => {
                let _ = fs::remove_file(&path);
            }
        }
        self.partial_results.insert(attempt, partial);
        Ok(())
    }

    /// Completes a result. Returns `false` if its length or CRC does not match `summary`.
    pub fn finish(&mut self, attempt: AttemptId, summary: ResultSummary) -> Result<bool, SpoolError> {
        self.unflushed_attempts.remove(&attempt);
        self.extractors.remove(&attempt);
        let Some(partial) = self.partial_results.remove(&attempt) else {
            return Ok(summary.size_bytes == 0 && summary.crc == crc32fast::hash(b""));
        };
        if let Some(write_error) = partial.write_error {
            return Err(self.storage_error(attempt, write_error));
        }
        let is_intact = partial.received_bytes == summary.size_bytes && partial.crc.finalize() == summary.crc;
        if is_intact && !partial.buffer.is_empty() {
            let result = self.spool.packs().add(attempt, &partial.buffer);
            result.map_err(|cause| self.storage_error(attempt, cause))?;
            if partial.file.is_some() {
                let _ = fs::remove_file(self.spool.attempt_file_path(attempt));
            }
        }
        Ok(is_intact)
    }

    fn storage_error(&self, attempt: AttemptId, source: io::Error) -> SpoolError {
        SpoolError::Storage { path: self.spool.attempt_file_path(attempt), source }
    }

    /// Appends bytes that start at `offset` in the result, skipping any that were already received. Does nothing if
    /// `offset` is beyond the received bytes.
    pub fn append_at(&mut self, attempt: AttemptId, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let received_bytes = self.partial_results.get(&attempt).map_or(0, |partial| partial.received_bytes);
        let new_bytes =
            received_bytes.checked_sub(offset).and_then(|overlap| bytes.get(usize::try_from(overlap).ok()?..));
        let new_bytes = new_bytes.filter(|new_bytes| !new_bytes.is_empty());
        new_bytes.map_or(Ok(()), |new_bytes| self.append(attempt, new_bytes)).map_err(io::Error::from)
    }

    /// Completes a result that is known to be intact. Returns `false` if nothing was received for the attempt.
    pub fn finish_unchecked(&mut self, attempt: AttemptId) -> io::Result<bool> {
        Ok(self.partial_results.contains_key(&attempt) && self.finish(attempt, self.received_summary(attempt))?)
    }

    /// Returns the length and checksum of a partial result.
    pub fn received_summary(&self, attempt: AttemptId) -> ResultSummary {
        let crc = self.partial_results.get(&attempt).map(|partial| partial.crc.clone()).unwrap_or_default();
        ResultSummary { size_bytes: self.received_bytes(attempt), crc: crc.finalize(), run_time_us: 0 }
    }

    /// Flushes the partial results and leaves them in the spool, for a later writer to [adopt](Self::adopt).
    pub fn persist(&mut self) -> io::Result<()> {
        self.unflushed_attempts.extend(
            self.partial_results.iter().filter(|(_, partial)| partial.file.is_none()).map(|(attempt, _)| *attempt),
        );
        self.flush();
        std::mem::take(&mut self.partial_results)
            .into_values()
            .find_map(|partial| partial.write_error)
            .map_or(Ok(()), Err)
    }

    /// Returns the length of a partial result.
    pub fn received_bytes(&self, attempt: AttemptId) -> u64 {
        self.partial_results.get(&attempt).map_or(0, |partial| partial.received_bytes)
    }

    /// Discards the partial result of an attempt whose output will not be used.
    pub fn abandon(&mut self, attempt: AttemptId) {
        self.extractors.remove(&attempt);
        let Some(partial) = self.partial_results.remove(&attempt) else { return };
        self.spool.remove_content_files(attempt);
        if partial.file.is_some() {
            self.spool.discard(attempt);
        }
        // Retain the buffer's stdout and stderr for `titan logs`. Unlike the file, the buffer includes the unflushed
        // bytes.
        if !partial.buffer.is_empty() {
            self.spool.retain_discarded(attempt, StoredResult::InMemory(Cursor::new(partial.buffer)));
        }
    }
}

impl PartialResult {
    /// Writes the buffered bytes to the result's file, creating the file if necessary.
    fn flush(&mut self, spool: &Spool, attempt: AttemptId) -> io::Result<()> {
        let file = match &mut self.file {
            Some(file) => file,
            empty_file_field => {
                let file = OpenOptions::new()
                    .write(true)
                    .create_new(true)
                    .mode(0o600)
                    .open(spool.attempt_file_path(attempt))?;
                empty_file_field.insert(IncrementalSyncFile::new(file, spool.dir.clone(), 0))
            }
        };
        let flushed_bytes = usize::try_from(file.written_bytes()).unwrap_or(usize::MAX).min(self.buffer.len());
        file.write_all(&self.buffer[flushed_bytes..])
    }

    /// Appends to a result that has outgrown the in-memory buffer.
    fn write_large(&mut self, spool: &Spool, attempt: AttemptId, data: &[u8]) -> io::Result<()> {
        self.flush(spool, attempt)?;
        self.buffer = Vec::new();
        self.file.as_mut().expect("flush creates the file").write_all(data)
    }
}

impl Drop for SpoolWriter {
    fn drop(&mut self) {
        while let Some(attempt) = self.partial_results.keys().next().copied() {
            self.abandon(attempt);
        }
    }
}

#[cfg(test)]
mod tests {
    use kernels::ResultReader;
    use titan_proto::id::{Epoch, JobId, TaskId};

    use super::*;
    use crate::spool::StoredResultError;

    const ATTEMPT: AttemptId = AttemptId { epoch: Epoch(1), number: 1 };
    const TASK: TaskId = TaskId { job: JobId(0), index: 7 };
    const MAX_RESULT_BYTES: u64 = 100;
    const MAX_PARTIAL_RESULTS: usize = 2;

    fn spool_in(temp_dir: &tempfile::TempDir) -> Spool {
        Spool::new(temp_dir.path().to_owned(), temp_dir.path().join("packs"))
    }

    fn summary(data: &[u8]) -> ResultSummary {
        ResultSummary { size_bytes: data.len() as u64, crc: crc32fast::hash(data), run_time_us: 0 }
    }

    #[test]
    fn assigned_result_supports_random_access() {
        let temp_dir = tempfile::tempdir().unwrap();
        let spool = spool_in(&temp_dir);
        let mut writer = spool.writer(MAX_RESULT_BYTES, MAX_PARTIAL_RESULTS);
        writer.append(ATTEMPT, b"hello ").unwrap();
        writer.append(ATTEMPT, b"world").unwrap();
        assert!(writer.finish(ATTEMPT, summary(b"hello world")).unwrap());
        spool.assign(ATTEMPT, TASK).unwrap();
        let mut word = [0; 5];
        let offset = "hello ".len() as u64;
        spool.reader(TASK.job).read_at(TASK.index, offset, &mut word).unwrap();
        assert_eq!(&word, b"world");
    }

    #[test]
    fn finish_rejects_corrupt_result_and_accepts_empty_one() {
        let temp_dir = tempfile::tempdir().unwrap();
        let mut writer = spool_in(&temp_dir).writer(MAX_RESULT_BYTES, MAX_PARTIAL_RESULTS);
        writer.append(ATTEMPT, b"hellO").unwrap();
        assert!(!writer.finish(ATTEMPT, summary(b"hello")).unwrap());
        let other_attempt = AttemptId { number: 2, ..ATTEMPT };
        assert!(writer.finish(other_attempt, summary(b"")).unwrap());
    }

    #[test]
    fn result_size_and_count_are_limited() {
        let temp_dir = tempfile::tempdir().unwrap();
        let max_result_bytes = 4;
        let max_partial_results = 1;
        let mut writer = spool_in(&temp_dir).writer(max_result_bytes, max_partial_results);
        assert!(matches!(writer.append(ATTEMPT, b"12345"), Err(SpoolError::TooLarge(_))));
        let other_attempt = AttemptId { number: 2, ..ATTEMPT };
        assert!(matches!(writer.append(other_attempt, b"1"), Err(SpoolError::TooManyResults)));
        writer.abandon(ATTEMPT);
        assert_eq!(fs::read_dir(temp_dir.path()).unwrap().count(), 0);
        writer.append(other_attempt, b"1").unwrap();
    }

    #[test]
    fn adopted_result_can_be_continued_even_if_empty() {
        let temp_dir = tempfile::tempdir().unwrap();
        let spool = spool_in(&temp_dir);
        for spooled_prefix in [&b""[..], b"hello "] {
            fs::write(spool.attempt_file_path(ATTEMPT), spooled_prefix).unwrap();
            // The limit of zero partial results does not apply to an adopted result.
            let mut writer = spool.writer(MAX_RESULT_BYTES, 0);
            writer.adopt(ATTEMPT, spooled_prefix.len() as u64, |_| {}).unwrap();
            writer.append(ATTEMPT, b"world").unwrap();
            assert!(writer.finish(ATTEMPT, summary(&[spooled_prefix, b"world"].concat())).unwrap());
            spool.discard(ATTEMPT);
        }
    }

    #[test]
    fn other_process_can_read_all_unrecorded_results() {
        // A result is "unrecorded" if it is in the spool, but the journal has not recorded the exit of its attempt.
        let temp_dir = tempfile::tempdir().unwrap();
        let spool = spool_in(&temp_dir);
        let max_result_bytes = 100_000;
        let max_partial_results = 4;
        let mut writer = spool.writer(max_result_bytes, max_partial_results);
        let large_data = vec![b'x'; MAX_SMALL_RESULT_BYTES + 1];
        // Each case is the result's data, and whether the result is finished.
        let cases = [(&b"half"[..], false), (b"whole", true), (b"noted", true), (&large_data, true)];
        for (&(data, is_finished), number) in cases.iter().zip(1..) {
            let attempt = AttemptId { number, ..ATTEMPT };
            writer.append(attempt, data).unwrap();
            writer.flush();
            assert!(!is_finished || writer.finish(attempt, summary(data)).unwrap());
        }
        let mut unrecorded = BTreeMap::new();
        let collect = |attempt, result| io::read_to_string(result).map(|text| drop(unrecorded.insert(attempt, text)));
        // Read through a second spool while the writer is open, as `titan detach` does from another process. Only the
        // exit of attempt 3 counts as recorded.
        spool_in(&temp_dir).for_each_unrecorded(|attempt| attempt.number == 3, collect).unwrap();
        let unrecorded: Vec<Vec<u8>> = unrecorded.into_values().map(String::into_bytes).collect();
        assert_eq!(unrecorded, [b"half".to_vec(), b"whole".to_vec(), large_data]);
    }

    #[test]
    fn drop_deletes_partial_results() {
        let temp_dir = tempfile::tempdir().unwrap();
        let spool = spool_in(&temp_dir);
        let mut writer = spool.writer(MAX_RESULT_BYTES, MAX_PARTIAL_RESULTS);
        writer.append(ATTEMPT, b"half").unwrap();
        writer.flush();
        assert_eq!(spool.attempt_result_bytes(ATTEMPT), 4);
        drop(writer);
        assert_eq!(fs::read_dir(temp_dir.path()).unwrap().count(), 0);
    }

    /// Writes a result of `length` bytes in chunks, checking the spooled prefix after each flush. Returns the result as
    /// read back from the spool.
    fn receive_in_chunks(spool: &Spool, length: usize, flush_each_chunk: bool) -> Vec<u8> {
        let data: Vec<u8> = (0..length).map(|i| i as u8).collect();
        let mut writer = spool.writer(1 << 20, MAX_PARTIAL_RESULTS);
        for chunk in data.chunks(5_000) {
            writer.append(ATTEMPT, chunk).unwrap();
            if flush_each_chunk {
                writer.flush();
                let mut spooled_data = Vec::new();
                spool.open_attempt_result(ATTEMPT).unwrap().unwrap().read_to_end(&mut spooled_data).unwrap();
                assert!(
                    data.starts_with(&spooled_data) && spooled_data.ends_with(chunk),
                    "{} of {length}",
                    spooled_data.len()
                );
            }
        }
        assert!(writer.finish(ATTEMPT, summary(&data)).unwrap());
        assert_eq!(spool.attempt_result_bytes(ATTEMPT), length as u64);
        spool.assign(ATTEMPT, TASK).unwrap();
        let mut contents = Vec::new();
        spool.open(TASK).unwrap().unwrap().read_to_end(&mut contents).unwrap();
        assert!(contents == data);
        contents
    }

    #[test]
    fn only_large_results_get_their_own_file() {
        for flush_each_chunk in [false, true] {
            for length in [1, 9_000, MAX_SMALL_RESULT_BYTES, MAX_SMALL_RESULT_BYTES + 1, 100_000] {
                let temp_dir = tempfile::tempdir().unwrap();
                let spool = spool_in(&temp_dir);
                let data = receive_in_chunks(&spool, length, flush_each_chunk);
                assert_eq!(
                    spool.tasks_with_large_results().len(),
                    usize::from(length > MAX_SMALL_RESULT_BYTES),
                    "{length}"
                );
                let reloaded_spool = spool_in(&temp_dir);
                reloaded_spool.load([(TASK, ATTEMPT)].into_iter()).unwrap();
                reloaded_spool.verify_and_sync(TASK, summary(&data)).unwrap();
                assert!(matches!(reloaded_spool.verify_and_sync(TASK, summary(b"x")), Err(StoredResultError::Corrupt)));
                reloaded_spool.remove(TASK);
                assert!(matches!(
                    reloaded_spool.verify_and_sync(TASK, summary(&data)),
                    Err(StoredResultError::Missing)
                ));
            }
        }
    }
}
