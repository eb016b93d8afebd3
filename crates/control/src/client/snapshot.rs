//! A temporary copy of a detached batch, for commands that read its log and its output without downloading it for good.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use titan_collections::{SortedMap, SortedSet};
use titan_config::Error;
use titan_manager::journal::{Boot, Entry, Past};
use titan_manager::{Record, TaskEnd};
use titan_proto::id::AttemptId;
use titan_store::detached::Detached;
use titan_store::journal;
use titan_store::journal::Journal;
use titan_store::spool::spool_of;
use titan_store::system::{Os, System};
use tokio::sync::mpsc;

use super::Client;
use super::download::{Assembler, MAX_QUEUED};
use super::replicas::Item;
use crate::record::result_of;

/// A batch directory as it would be after a download. It is removed on drop.
#[derive(Debug)]
pub struct Snapshot {
    pub path: PathBuf,
}

impl Drop for Snapshot {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.path);
    }
}

impl Client {
    /// Returns `None` if the batch is not detached, so that its own directory is complete.
    pub async fn snapshot(&self) -> Result<Option<Snapshot>, Error> {
        let Some(detached) = Detached::of(&self.batch.path) else { return Ok(None) };
        match self.take_snapshot(&detached).await {
            // A download has finished meanwhile.
            Err(_) if titan_store::ended::EndMark::read(&self.batch.path).is_some() => Ok(None),
            taken => taken.map(Some),
        }
    }

    async fn take_snapshot(&self, detached: &Detached) -> Result<Snapshot, Error> {
        let cannot = |problem: &dyn std::fmt::Display| {
            Error::hosts(format!("cannot query the batch's manager replicas: {problem}"))
        };
        let replicas = self.replicas(detached)?;
        let live = self.reporting_silence(replicas.status()).await.map_err(|problem| cannot(&problem))?;
        let snapshot = Snapshot { path: self.batch.path.join(format!("snapshot-{}", std::process::id())) };
        let spool = spool_of(&snapshot.path);
        let mut past = Past::default();
        spool.prepare()?;
        spool.retain_output();
        fs::copy(self.batch.path.join(journal::FILE), snapshot.path.join(journal::FILE))?;
        let system: Arc<dyn System> = Arc::new(Os);
        let mut overlap = Overlap::default();
        let journal = Journal::open(&system, &snapshot.path, |entry, is_sure| {
            overlap.add(&entry);
            past.add(entry, is_sure);
        })
        .map_err(Error::local)?;
        live.write(&snapshot.path)?;
        if past.ended.is_some_and(|end| end.is_final) {
            return Ok(snapshot);
        }
        past.downloaded.0 = overlap.start();
        let mut assembler = Assembler::new(&spool, &past);
        let applied = past.downloaded.1;
        loop {
            let (sender, mut items) = mpsc::channel(MAX_QUEUED);
            let following = replicas.follow(assembler.next, sender);
            let storing = async {
                while let Some(item) = items.recv().await {
                    match item {
                        Item::Record(record, body) => {
                            let Some((entries, _)) = assembler.add(record, &body)? else { continue };
                            let is_after_cursor = assembler.next > applied;
                            // This machine has the earlier results, of which only a part may have been sent again.
                            let mut results = entries.iter().filter_map(result_of).filter(|_| is_after_cursor);
                            results.try_for_each(|(task, attempt)| spool.keep(attempt, task))?;
                            journal.append(overlap.missing(entries, is_after_cursor), None);
                        }
                        Item::UpToDate => return Ok(true),
                        Item::Notification(_) | Item::Status(_) => {}
                    }
                }
                Ok::<_, Error>(false)
            };
            tokio::select! {
                is_complete = storing => if is_complete? {
                    journal.sync()?;
                    return Ok(snapshot);
                },
                Err(problem) = following => return Err(cannot(&problem)),
            }
        }
    }
}

/// Where the local journal is ahead of its download cursor, or behind it.
///
/// A download logs the entries of a record before it moves the cursor. It logs the end of a task with output files when
/// it has committed them, which may be before or after it reads the leader's entry for that end.
#[derive(Default)]
struct Overlap {
    /// The position from which the download would continue.
    cursor: u64,
    /// The entries since the cursor last moved. `None` until the download starts.
    after_cursor: Option<Vec<Entry>>,
    /// The attempts whose files are not committed yet, each with the cursor from before its result.
    committing: SortedMap<AttemptId, u64>,
    committed: SortedSet<AttemptId>,
}

impl Overlap {
    /// Takes the next entry of the local journal.
    fn add(&mut self, entry: &Entry) {
        match entry {
            Entry::Downloaded { until: 0, .. } => *self = Self::default(),
            Entry::Downloaded { from, .. } => (self.cursor, self.after_cursor) = (*from, Some(Vec::new())),
            Entry::Began { boot: Boot::Replicated, .. } => _ = self.after_cursor.get_or_insert_default(),
            Entry::Manager { record: Record::Kept(kept), .. } => _ = self.committing.insert(kept.attempt, self.cursor),
            _ => self.committed.extend(final_attempt(entry).filter(|it| self.committing.remove(it).is_some())),
        }
        if let Some(entries) = &mut self.after_cursor {
            entries.push(entry.clone());
        }
    }

    /// Returns the position from which the replicated log has every entry that the local journal lacks.
    fn start(&self) -> u64 {
        self.committing.values().copied().fold(self.cursor, u64::min)
    }

    /// Returns the entries of the next replicated record that the local journal lacks.
    fn missing(&mut self, mut entries: Vec<Entry>, is_after_cursor: bool) -> Vec<Entry> {
        // The local journal is ahead by at most one record.
        let known = self.after_cursor.take_if(|_| is_after_cursor).unwrap_or_default();
        entries.retain(|entry| match final_attempt(entry) {
            Some(attempt) if self.committing.contains_key(&attempt) => true,
            Some(attempt) if self.committed.contains(&attempt) => false,
            // Only the local machine knows which results were delivered.
            _ => is_after_cursor && !matches!(entry, Entry::Told { .. }) && !known.contains(entry),
        });
        entries
    }
}

/// Returns the attempt that has ended a task, if the entry records such an end.
fn final_attempt(entry: &Entry) -> Option<AttemptId> {
    if let Entry::Manager { record: Record::Ended { end: TaskEnd { attempt, .. }, .. }, .. } = entry {
        *attempt
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use titan_manager::{HostId, Kept, Lifecycle};
    use titan_proto::id::{Epoch, JobId, TaskId};
    use titan_proto::message::ResultSummary;

    use super::*;

    const TASK: TaskId = TaskId { job: JobId(0), index: 0 };
    const ATTEMPT: AttemptId = AttemptId { epoch: Epoch(1), number: 1 };

    fn cursor(position: u64) -> Entry {
        Entry::Downloaded { from: position, until: position }
    }

    fn kept() -> Entry {
        let summary = ResultSummary { bytes: 0, crc: 0, compute_us: 0 };
        let kept = Kept { task: TASK, attempt: ATTEMPT, host: HostId(0), process: None, summary };
        Entry::Manager { record: Record::Kept(kept), at_ms: 0 }
    }

    fn ended(at_ms: u64) -> Entry {
        let end = TaskEnd {
            task: TASK,
            state: Lifecycle::Completed,
            attempt: Some(ATTEMPT),
            attempts: 1,
            has_result: true,
            host: None,
            reason: None,
            process: None,
        };
        Entry::Manager { record: Record::Ended { end, summary: None }, at_ms }
    }

    fn overlap(local: &[Entry]) -> Overlap {
        let mut overlap = Overlap::default();
        local.iter().for_each(|entry| overlap.add(entry));
        overlap
    }

    #[test]
    fn a_record_that_was_logged_in_part_is_completed() {
        let mut overlap = overlap(&[cursor(1), ended(0)]);
        assert_eq!(overlap.missing(vec![ended(0), Entry::CancelRequested], true), [Entry::CancelRequested]);
    }

    #[test]
    fn the_end_of_a_task_is_fetched_while_its_files_are_being_committed() {
        let mut overlap = overlap(&[cursor(1), kept(), cursor(5)]);
        assert_eq!(overlap.start(), 1);
        assert_eq!(overlap.missing(vec![kept(), ended(0)], false), [ended(0)]);
    }

    #[test]
    fn the_end_of_a_task_is_not_repeated_after_its_files_were_committed() {
        let mut overlap = overlap(&[cursor(1), kept(), ended(0), cursor(5)]);
        assert_eq!(overlap.start(), 5);
        assert_eq!(overlap.missing(vec![ended(7)], true), []);
    }
}
