//! Reduces the records of the replicated log to what one client has selected and does not have yet.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use bytes::Bytes;
use titan_manager::ManagerRecord;
use titan_manager::journal::{JournalEntry, OutputNote, OutputNoteKind};
use titan_proto::id::{AttemptId, JobId};
use titan_raft::{LogRecord, StoredRecord};

use super::committed_log::CommittedLog;
use super::logged_results::{LoggedResults, NextOutput};
use super::recovery;
use crate::record::{RecordHeader, encode_entries_header, referenced_result};
use crate::result_query::OutputCursor;
use crate::selection::{FileLists, LogSelection, ResultPart};

pub(super) struct LogFilter {
    selection: LogSelection,
    /// The number of bytes of each result that the client already has.
    stored_result_bytes: BTreeMap<AttemptId, u64>,
    /// The job of each attempt, if the selection depends on it.
    jobs: BTreeMap<AttemptId, JobId>,
    results: LoggedResults,
    /// For each result of which only stdout and stderr are selected, how far these are known to extend.
    output_cursors: BTreeMap<AttemptId, OutputCursor>,
}

impl LogFilter {
    pub(super) fn new(
        selection: LogSelection,
        stored_result_bytes: BTreeMap<AttemptId, u64>,
        results: LoggedResults,
    ) -> Self {
        Self { selection, stored_result_bytes, jobs: BTreeMap::new(), results, output_cursors: BTreeMap::new() }
    }

    /// Returns true if the filter cannot be used before [`Self::read_history`].
    pub(super) fn needs_history(&self) -> bool {
        self.selection.results == ResultPart::Output || !self.selection.results_by_job.is_empty()
    }

    /// Reads the whole log, because a stream may start in the middle of a result, and after its task was assigned.
    pub(super) fn read_history(&mut self, base_dir: &Path, log: &dyn CommittedLog) -> io::Result<()> {
        if !self.selection.results_by_job.is_empty() {
            recovery::replay(base_dir, log, |entry| self.observe_entry(&entry))?;
        }
        self.catch_up()
    }

    /// Must be called between reading records from the log and passing them to [`Self::apply`].
    pub(super) fn catch_up(&self) -> io::Result<()> {
        if self.selection.parts().any(|part| part == ResultPart::Output) {
            self.results.catch_up()?;
        }
        Ok(())
    }

    /// Learns the jobs of the attempts that `record` mentions. Must be called before later records are filtered.
    pub(super) fn observe(&mut self, record: &StoredRecord) -> io::Result<()> {
        if !self.selection.results_by_job.is_empty()
            && let RecordHeader::Entries(entries) = RecordHeader::decode(&record.header)?
        {
            for entry in &entries {
                self.observe_entry(entry);
            }
        }
        Ok(())
    }

    fn observe_entry(&mut self, entry: &JournalEntry) {
        if let JournalEntry::Manager { record: ManagerRecord::AttemptAssigned { task, attempt, .. }, .. } = entry {
            self.jobs.insert(*attempt, task.job);
        } else if let Some((task, attempt)) = referenced_result(entry) {
            self.jobs.insert(attempt, task.job);
        }
    }

    fn part_of(&self, attempt: AttemptId) -> ResultPart {
        match self.jobs.get(&attempt) {
            Some(job) => self.selection.part_of(*job),
            // The assignment of an attempt that started before the handover may not have been journaled.
            None => self.selection.parts().max().unwrap_or(ResultPart::Whole),
        }
    }

    fn is_stored(&self, attempt: AttemptId, end_offset: u64) -> bool {
        self.stored_result_bytes.get(&attempt).is_some_and(|bytes| end_offset <= *bytes)
    }

    /// Returns the length of the body of `record` if it belongs to a result that is sent whole, and otherwise 0.
    pub(super) fn backlog_bytes(&self, record: &StoredRecord) -> io::Result<u64> {
        let Some((attempt, offset)) = RecordHeader::decode_result_chunk(&record.header)? else { return Ok(0) };
        let length = record.body_len() as u64;
        let is_needed = self.part_of(attempt) == ResultPart::Whole && !self.is_stored(attempt, offset + length);
        Ok(if is_needed { length } else { 0 })
    }

    /// Returns what the client needs of `record`, or `None` if it needs only to count the record.
    pub(super) fn apply(&mut self, record: &StoredRecord) -> io::Result<Option<LogRecord>> {
        let Some((attempt, offset)) = RecordHeader::decode_result_chunk(&record.header)? else {
            return Ok(Some(LogRecord { header: self.filter_entries(&record.header)?, body: Bytes::new() }));
        };
        let chunk_end = offset + record.body_len() as u64;
        let selected_end = match self.part_of(attempt) {
            ResultPart::Nothing => return Ok(None),
            ResultPart::Output => self.output_end(attempt, chunk_end)?,
            ResultPart::Whole => chunk_end,
        };
        if selected_end <= offset {
            return Ok(None);
        }
        // The header alone shows the client where its stored result starts in the log.
        let mut body = if self.is_stored(attempt, selected_end) { Bytes::new() } else { record.body()? };
        body.truncate((selected_end - offset) as usize);
        Ok(Some(LogRecord { header: record.header.clone(), body }))
    }

    /// Returns the offset at which the stdout and stderr of a result end, or `limit` if they do not end before it.
    fn output_end(&mut self, attempt: AttemptId, limit: u64) -> io::Result<u64> {
        let cursor = self.output_cursors.entry(attempt).or_default();
        while cursor.offset < limit {
            match self.results.next_output(attempt, cursor)? {
                NextOutput::Data(..) => {}
                NextOutput::Unknown => break,
                NextOutput::End => return Ok(cursor.offset.min(limit)),
            }
        }
        Ok(limit)
    }

    fn filter_entries(&self, header: &Bytes) -> io::Result<Bytes> {
        if self.selection.file_lists == FileLists::Omitted
            && let RecordHeader::Entries(mut entries) = RecordHeader::decode(header)?
            && entries.iter().any(lists_files)
        {
            entries.retain(|entry| !lists_files(entry));
            return Ok(encode_entries_header(&entries)?.into());
        }
        Ok(header.clone())
    }
}

fn lists_files(entry: &JournalEntry) -> bool {
    matches!(
        entry,
        JournalEntry::FilesCommitted { .. }
            | JournalEntry::Output(OutputNote { kind: OutputNoteKind::Attributes(_) | OutputNoteKind::Cached(_), .. })
    )
}

#[cfg(test)]
mod tests;
