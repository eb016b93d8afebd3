//! Incoming results of one session. A small result stays in memory until it is complete or has to be acknowledged.

use std::fs::{self, OpenOptions};
use std::io::{self, Cursor, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

use titan_collections::{SortedMap, SortedSet};
use titan_config::paths::named;
use titan_proto::id::AttemptId;
use titan_proto::message::ResultSummary;

use super::packs::MAX_SMALL_BYTES;
use super::{READ_BYTES, Spool, StoredResult};
use crate::steady::Steady;

/// Why bytes cannot be stored. Only `Local` is not the sender's fault.
#[derive(Debug, thiserror::Error)]
pub enum SpoolError {
    #[error("the agent sent too many results at once")]
    TooManyResults,
    #[error("received a result that exceeds the limit of {0} bytes")]
    TooLarge(u64),
    #[error("{}: {source}", path.display())]
    Local { path: PathBuf, source: io::Error },
}

impl From<SpoolError> for io::Error {
    fn from(error: SpoolError) -> Self {
        let kind = if let SpoolError::Local { source, .. } = &error { source.kind() } else { io::ErrorKind::Other };
        Self::new(kind, error)
    }
}

/// Takes the results of one session. When this is dropped, unfinished results are deleted.
#[derive(Debug)]
pub struct Writer {
    spool: Spool,
    parts: SortedMap<AttemptId, Part>,
    /// Attempts of which some bytes are only in memory.
    unwritten: SortedSet<AttemptId>,
    max_result_bytes: u64,
    max_parts: usize,
}

/// A result that is arriving.
#[derive(Debug, Default)]
struct Part {
    bytes: u64,
    crc: crc32fast::Hasher,
    /// All bytes of the result, as long as it is small.
    small: Vec<u8>,
    /// File of the result. None: it is only in memory.
    file: Option<Steady>,
    /// Error of the last write, until it is reported.
    failure: Option<io::Error>,
}

impl Writer {
    pub(super) fn new(spool: Spool, max_result_bytes: u64, max_parts: usize) -> Self {
        Self { spool, parts: SortedMap::new(), unwritten: SortedSet::new(), max_result_bytes, max_parts }
    }

    /// Takes the next bytes of an attempt's result. Those of a small one may be only in memory until [`Writer::settle`].
    pub fn append(&mut self, attempt: AttemptId, data: &[u8]) -> Result<(), SpoolError> {
        let max_bytes = self.max_result_bytes;
        if !self.parts.contains_key(&attempt) && self.parts.len() >= self.max_parts {
            return Err(SpoolError::TooManyResults);
        }
        let part = self.parts.entry(attempt).or_default();
        if part.bytes + data.len() as u64 > max_bytes {
            return Err(SpoolError::TooLarge(max_bytes));
        }
        part.crc.update(data);
        part.bytes += data.len() as u64;
        let written = match part.failure.take() {
            Some(failure) => Err(failure),
            None if part.bytes <= MAX_SMALL_BYTES as u64 => {
                part.small.extend_from_slice(data);
                self.unwritten.insert(attempt);
                Ok(())
            }
            None => {
                self.unwritten.remove(&attempt);
                part.write_long(&self.spool, attempt, data)
            }
        };
        written.map_err(|cause| self.cannot(attempt, cause))
    }

    /// Writes all that has come to files. When this returns, the sender needn't keep it any more.
    pub fn settle(&mut self) {
        for attempt in std::mem::take(&mut self.unwritten) {
            if let Some(part) = self.parts.get_mut(&attempt) {
                part.failure = part.settle(&self.spool, attempt).err();
            }
        }
    }

    /// Raises the limit on the number of incomplete results.
    pub fn allow_parts(&mut self, parts: usize) {
        self.max_parts = self.max_parts.max(parts);
    }

    /// Continues a result of which an earlier titan has kept `have` bytes. Passes these bytes to `take`.
    pub fn adopt(&mut self, attempt: AttemptId, have: u64, mut take: impl FnMut(&[u8])) -> io::Result<()> {
        // An agent may have more results from an earlier titan than it has tasks: those of all attempts that have ended.
        self.max_parts += 1;
        if have == 0 {
            // There may be an empty file, if the earlier titan ended just when it had made it.
            self.spool.discard(attempt);
            return Ok(());
        }
        let path = self.spool.part(attempt);
        let is_missing = || named(&path, &io::Error::from(io::ErrorKind::NotFound));
        let mut part = Part { bytes: have, ..Part::default() };
        let mut there = self.spool.open_part(attempt)?.ok_or_else(is_missing)?;
        let mut left = have;
        let mut buffer = vec![0; READ_BYTES];
        while left > 0 {
            let wanted = usize::try_from(left).unwrap_or(usize::MAX).min(buffer.len());
            there.read_exact(&mut buffer[..wanted]).map_err(|error| named(&path, &error))?;
            part.crc.update(&buffer[..wanted]);
            take(&buffer[..wanted]);
            left -= wanted as u64;
            if have <= MAX_SMALL_BYTES as u64 {
                part.small.extend_from_slice(&buffer[..wanted]);
            }
        }
        match there {
            StoredResult::Long(_) => {
                let file = OpenOptions::new().append(true).open(&path).map_err(|error| named(&path, &error))?;
                part.file = Some(Steady::new(file, self.spool.folder.clone(), have));
            }
            // The earlier titan ended just when it had added the result to a pack, so the file is left over.
            StoredResult::Small(_) => drop(fs::remove_file(&path)),
        }
        self.parts.insert(attempt, part);
        Ok(())
    }

    /// Ends a result. Returns whether it arrived whole.
    pub fn finish(&mut self, attempt: AttemptId, summary: ResultSummary) -> Result<bool, SpoolError> {
        self.unwritten.remove(&attempt);
        let Some(part) = self.parts.remove(&attempt) else {
            return Ok(summary.bytes == 0 && summary.crc == crc32fast::hash(b""));
        };
        if let Some(failure) = part.failure {
            return Err(self.cannot(attempt, failure));
        }
        let is_whole = part.bytes == summary.bytes && part.crc.finalize() == summary.crc;
        if is_whole && !part.small.is_empty() {
            let added = self.spool.packs().add(attempt, &part.small);
            added.map_err(|cause| self.cannot(attempt, cause))?;
            if part.file.is_some() {
                let _ = fs::remove_file(self.spool.part(attempt));
            }
        }
        Ok(is_whole)
    }

    fn cannot(&self, attempt: AttemptId, source: io::Error) -> SpoolError {
        SpoolError::Local { path: self.spool.part(attempt), source }
    }

    /// Takes a part of a result, unless it is already here.
    pub fn add_part(&mut self, attempt: AttemptId, at: u64, bytes: &[u8]) -> io::Result<()> {
        let have = self.parts.get(&attempt).map_or(0, |part| part.bytes);
        let new = have.checked_sub(at).and_then(|known| bytes.get(usize::try_from(known).ok()?..));
        let new = new.filter(|new| !new.is_empty());
        new.map_or(Ok(()), |new| self.append(attempt, new)).map_err(io::Error::from)
    }

    /// Ends a result that is known to be whole. Returns whether there is anything of it.
    pub fn end(&mut self, attempt: AttemptId) -> io::Result<bool> {
        let Some(part) = self.parts.get(&attempt) else { return Ok(false) };
        let summary = ResultSummary { bytes: part.bytes, crc: part.crc.clone().finalize(), compute_us: 0 };
        self.finish(attempt, summary).map_err(io::Error::from)
    }

    /// Writes the unfinished results to the spool and leaves them there, for the sessions that will adopt them.
    pub fn persist(mut self) -> io::Result<()> {
        self.unwritten.extend(self.parts.iter().filter(|(_, part)| part.file.is_none()).map(|(attempt, _)| *attempt));
        self.settle();
        std::mem::take(&mut self.parts).into_values().find_map(|part| part.failure).map_or(Ok(()), Err)
    }

    /// Returns the length of an unfinished result.
    pub fn received(&self, attempt: AttemptId) -> u64 {
        self.parts.get(&attempt).map_or(0, |part| part.bytes)
    }

    /// Drops what came of an attempt that doesn't count.
    pub fn abandon(&mut self, attempt: AttemptId) {
        let Some(part) = self.parts.remove(&attempt) else { return };
        if part.file.is_some() {
            self.spool.discard(attempt);
        }
        // This has the bytes that were not written to the file yet.
        if !part.small.is_empty() {
            self.spool.retain_discarded(attempt, StoredResult::Small(Cursor::new(part.small)));
        }
    }
}

impl Part {
    /// Writes the bytes that are only in memory to the result's file.
    fn settle(&mut self, spool: &Spool, attempt: AttemptId) -> io::Result<()> {
        let file = match &mut self.file {
            Some(file) => file,
            none => {
                let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(spool.part(attempt))?;
                none.insert(Steady::new(file, spool.folder.clone(), 0))
            }
        };
        let written = usize::try_from(file.bytes()).unwrap_or(usize::MAX).min(self.small.len());
        file.write_all(&self.small[written..])
    }

    /// Writes the next bytes of a result that is too long to be small.
    fn write_long(&mut self, spool: &Spool, attempt: AttemptId, data: &[u8]) -> io::Result<()> {
        self.settle(spool, attempt)?;
        self.small = Vec::new();
        self.file.as_mut().expect("the lines above have made it").write_all(data)
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        while let Some(attempt) = self.parts.keys().next().copied() {
            self.abandon(attempt);
        }
    }
}

#[cfg(test)]
mod tests {
    use kernels::Results;
    use titan_proto::id::{Epoch, JobId, TaskId};

    use super::*;
    use crate::spool::Damaged;

    const ATTEMPT: AttemptId = AttemptId { epoch: Epoch(1), number: 1 };
    const TASK: TaskId = TaskId { job: JobId(0), index: 7 };

    fn spool(folder: &tempfile::TempDir) -> Spool {
        Spool::new(folder.path().to_owned(), folder.path().join("packs"))
    }

    fn summary(data: &[u8]) -> ResultSummary {
        ResultSummary { bytes: data.len() as u64, crc: crc32fast::hash(data), compute_us: 0 }
    }

    #[test]
    fn a_kept_result_can_be_read_anywhere() {
        let folder = tempfile::tempdir().unwrap();
        let spool = spool(&folder);
        let mut writer = spool.writer(100, 2);
        writer.append(ATTEMPT, b"hello ").unwrap();
        writer.append(ATTEMPT, b"world").unwrap();
        assert!(writer.finish(ATTEMPT, summary(b"hello world")).unwrap());
        spool.keep(ATTEMPT, TASK).unwrap();
        let mut word = [0; 5];
        spool.reader(JobId(0)).read_at(7, 6, &mut word).unwrap();
        assert_eq!(&word, b"world");
    }

    #[test]
    fn a_damaged_result_is_not_whole_and_an_empty_one_is() {
        let folder = tempfile::tempdir().unwrap();
        let mut writer = spool(&folder).writer(100, 2);
        writer.append(ATTEMPT, b"hellO").unwrap();
        assert!(!writer.finish(ATTEMPT, summary(b"hello")).unwrap());
        let other = AttemptId { number: 2, ..ATTEMPT };
        assert!(writer.finish(other, summary(b"")).unwrap());
    }

    #[test]
    fn a_sender_can_fill_neither_disk_nor_table() {
        let folder = tempfile::tempdir().unwrap();
        let mut writer = spool(&folder).writer(4, 1);
        assert!(matches!(writer.append(ATTEMPT, b"12345"), Err(SpoolError::TooLarge(_))));
        let other = AttemptId { number: 2, ..ATTEMPT };
        assert!(matches!(writer.append(other, b"1"), Err(SpoolError::TooManyResults)));
        writer.abandon(ATTEMPT);
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
        writer.append(other, b"1").unwrap();
    }

    #[test]
    fn what_an_earlier_titan_has_kept_is_added_to_be_it_nothing_yet() {
        let folder = tempfile::tempdir().unwrap();
        let spool = spool(&folder);
        for there in [&b""[..], b"hello "] {
            fs::write(spool.part(ATTEMPT), there).unwrap();
            let mut writer = spool.writer(100, 0);
            writer.adopt(ATTEMPT, there.len() as u64, |_| {}).unwrap();
            writer.append(ATTEMPT, b"world").unwrap();
            assert!(writer.finish(ATTEMPT, summary(&[there, b"world"].concat())).unwrap());
            spool.discard(ATTEMPT);
        }
    }

    #[test]
    fn another_titan_gets_all_that_came_of_attempts_whose_end_nobody_has_noted() {
        let folder = tempfile::tempdir().unwrap();
        let spool = spool(&folder);
        let mut writer = spool.writer(100_000, 4);
        let long = vec![b'x'; MAX_SMALL_BYTES + 1];
        let sent = [(&b"half"[..], false), (b"whole", true), (b"noted", true), (&long, true)];
        for (&(data, is_whole), number) in sent.iter().zip(1..) {
            let attempt = AttemptId { number, ..ATTEMPT };
            writer.append(attempt, data).unwrap();
            writer.settle();
            assert!(!is_whole || writer.finish(attempt, summary(data)).unwrap());
        }
        let mut left = SortedMap::new();
        let take = |attempt, result| io::read_to_string(result).map(|text| drop(left.insert(attempt, text)));
        // A handover reads the spool from another process, while the session is open.
        self::spool(&folder).each_unrecorded(|attempt| attempt.number == 3, take).unwrap();
        let left: Vec<Vec<u8>> = left.into_values().map(String::into_bytes).collect();
        assert_eq!(left, [b"half".to_vec(), b"whole".to_vec(), long]);
    }

    #[test]
    fn what_is_not_finished_goes_with_its_session() {
        let folder = tempfile::tempdir().unwrap();
        let spool = spool(&folder);
        let mut writer = spool.writer(100, 2);
        writer.append(ATTEMPT, b"half").unwrap();
        writer.settle();
        assert_eq!(spool.part_bytes(ATTEMPT), 4);
        drop(writer);
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
    }

    /// Takes a result of that length in pieces, and reads it as it grows. Returns what is read in the end.
    fn arrives(spool: &Spool, bytes: usize, settles: bool) -> Vec<u8> {
        let whole: Vec<u8> = (0..bytes).map(|at| at as u8).collect();
        let mut writer = spool.writer(1 << 20, 2);
        for piece in whole.chunks(5_000) {
            writer.append(ATTEMPT, piece).unwrap();
            if settles {
                writer.settle();
                let mut there = Vec::new();
                spool.open_part(ATTEMPT).unwrap().unwrap().read_to_end(&mut there).unwrap();
                assert!(whole.starts_with(&there) && there.ends_with(piece), "{} of {bytes}", there.len());
            }
        }
        assert!(writer.finish(ATTEMPT, summary(&whole)).unwrap());
        assert_eq!(spool.part_bytes(ATTEMPT), bytes as u64);
        spool.keep(ATTEMPT, TASK).unwrap();
        let mut read = Vec::new();
        spool.open(TASK).unwrap().unwrap().read_to_end(&mut read).unwrap();
        assert!(read == whole);
        read
    }

    #[test]
    fn small_results_have_no_file_of_their_own_and_long_ones_do_however_they_come() {
        for settles in [false, true] {
            for bytes in [1, 9_000, MAX_SMALL_BYTES, MAX_SMALL_BYTES + 1, 100_000] {
                let folder = tempfile::tempdir().unwrap();
                let spool = spool(&folder);
                let whole = arrives(&spool, bytes, settles);
                assert_eq!(spool.long_results().len(), usize::from(bytes > MAX_SMALL_BYTES), "{bytes}");
                let again = self::spool(&folder);
                again.load([(TASK, ATTEMPT)].into_iter()).unwrap();
                again.check(TASK, summary(&whole)).unwrap();
                assert!(matches!(again.check(TASK, summary(b"x")), Err(Damaged::Changed)));
                again.remove(TASK);
                assert!(matches!(again.check(TASK, summary(&whole)), Err(Damaged::Missing)));
            }
        }
    }
}
