//! The rows of jobs that fan out at run time. They are journaled, so that all managers of a batch see the same tasks.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use titan_proto::id::JobId;

use crate::control::ParameterValues;

/// A chunk ends with the row that takes it past this size.
const CHUNK_BYTES: usize = 128 << 10;
/// Upper bound on the size of an encoded length.
const LENGTH_BYTES: usize = 8;

/// Consecutive rows of a job, which fit into one journal entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowChunk {
    /// The job that the rows belong to.
    pub job: JobId,
    first_index: u32,
    /// The number of rows in all chunks. The rows take effect together, once they are all in the journal.
    total_count: u32,
    rows: Vec<ParameterValues>,
}

impl RowChunk {
    /// Divides all rows of a job into at least one chunk.
    pub fn split(job: JobId, rows: &[ParameterValues]) -> Vec<Self> {
        let new_chunk = |first_index| Self { job, first_index, total_count: rows.len() as u32, rows: Vec::new() };
        let mut chunks = Vec::new();
        let (mut chunk, mut size_bytes) = (new_chunk(0), 0);
        for (index, row) in (0..).zip(rows) {
            if size_bytes > CHUNK_BYTES {
                chunks.push(std::mem::replace(&mut chunk, new_chunk(index)));
                size_bytes = 0;
            }
            size_bytes += LENGTH_BYTES + row.iter().map(|value| LENGTH_BYTES + value.len()).sum::<usize>();
            chunk.rows.push(row.clone());
        }
        chunks.push(chunk);
        chunks
    }
}

/// Reassembles the rows in a journal.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct JournaledRows {
    partial: BTreeMap<JobId, Vec<ParameterValues>>,
    complete: BTreeMap<JobId, Vec<ParameterValues>>,
}

impl JournaledRows {
    /// Adds a chunk, and returns the job's rows if it completes them.
    ///
    /// Chunks may be repeated: a download can replay them, and a new manager reads incomplete rows again.
    pub fn add(&mut self, chunk: RowChunk) -> Option<&[ParameterValues]> {
        if self.complete.contains_key(&chunk.job) {
            return None;
        }
        let rows = self.partial.entry(chunk.job).or_default();
        rows.truncate(chunk.first_index as usize);
        rows.extend(chunk.rows);
        if rows.len() != chunk.total_count as usize {
            return None;
        }
        self.complete.extend(self.partial.remove_entry(&chunk.job));
        self.get(chunk.job)
    }

    /// Returns the rows of a job, if they are complete.
    pub fn get(&self, job: JobId) -> Option<&[ParameterValues]> {
        self.complete.get(&job).map(Vec::as_slice)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_take_effect_once_and_only_when_complete() {
        let job = JobId(1);
        let rows = |byte, count| vec![vec![vec![byte; CHUNK_BYTES]]; count];
        let interrupted = RowChunk::split(job, &rows(1, 4)).into_iter().take(3);
        let chunks = RowChunk::split(job, &rows(2, 2));
        let mut journaled = JournaledRows::default();
        let completions: Vec<bool> =
            interrupted.chain(chunks.clone()).chain(chunks).map(|chunk| journaled.add(chunk).is_some()).collect();
        assert_eq!(completions, [false, false, false, false, true, false, false]);
        assert_eq!(journaled.get(job).unwrap(), rows(2, 2));
        assert_eq!(journaled.add(RowChunk::split(JobId(2), &[]).remove(0)), Some(&[][..]));
    }
}
