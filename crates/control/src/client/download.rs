//! Copies the replicated log of a detached batch into a local spool, over as many connections as it takes.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::time::Duration;
use std::{fs, io};

use titan_collections::{SortedMap, SortedSet};
use titan_config::Error;
use titan_engine::driver::follower::{Cursor, Downloaded};
use titan_engine::driver::notification::Notification;
use titan_engine::driver::{Ended, Observer};
use titan_engine::run::Ready;
use titan_engine::sinks::Reporter;
use titan_manager::Record as ManagerRecord;
use titan_manager::journal::{Entry, Past};
use titan_proto::id::AttemptId;
use titan_store::detached::Detached;
use titan_store::ending::Endings;
use titan_store::spool::Spool;
use titan_store::spool::arrivals::Writer;
use titan_store::{checkpoints, disk};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use super::Client;
use super::replicas::{Item, Replicas, Unavailable};
use crate::record::{Record, ended_attempt, result_of};

/// Maximum number of items between the connection and the spool.
pub(super) const MAX_QUEUED: usize = 32;
/// The entries that one failure causes, the end of its task among them, are spread over at most this many records.
const MAX_RECORDS_PER_EVENT: u32 = 8;
const MIN_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(5);

impl Client {
    /// Delivers the results of a detached batch until it has finished, or a signal arrives.
    pub async fn download(
        &self,
        detached: &Detached,
        ready: Ready<'_>,
        observer: &mut dyn Observer,
        reporter: Box<dyn Reporter>,
        endings: &mut Endings,
    ) -> Result<Ended, Error> {
        let replicas = self.replicas(detached)?;
        let spool = ready.directory().spool();
        spool.prepare()?;
        // The log has all bytes of unfinished results, including those that this machine received before the handover.
        spool.remove_parts();
        let assembler =
            Assembler { is_live: ready.batch().printing.tasks.is_live(), ..Assembler::new(&spool, ready.past()) };
        // Each queued item may stand for large results in the spool.
        let (sender, downloaded) = mpsc::channel(1);
        let has_checkpoints = ready.batch().has_checkpoints();
        let fetch = async {
            let Err(error) = self.fetch(&*replicas, assembler, &sender).await;
            let _ = sender.send(Downloaded::Failed(error)).await;
            std::future::pending().await
        };
        let ended = tokio::select! {
            ended = ready.download(observer, reporter, downloaded, endings) => ended?,
            never = fetch => never,
        };
        if has_checkpoints && ended.verdict.is_some() && ended.ending.is_none() {
            match self.replace_checkpoints(&*replicas).await {
                // The batch stays on its hosts, so another download can try again.
                Err(problem) if ended.verdict.is_some_and(|verdict| verdict.failed + verdict.cancelled > 0) => {
                    return Err(Error::hosts(format!(
                        "cannot download the checkpoints of the unfinished tasks: {problem}"
                    )));
                }
                _ => {}
            }
        }
        Ok(ended)
    }

    /// Replaces the checkpoints in the batch directory, which are as old as the handover, with those of the hosts.
    async fn replace_checkpoints(&self, replicas: &dyn Replicas) -> Result<(), Unavailable> {
        let current = self.batch.path.join(checkpoints::DIRECTORY);
        let new = current.with_added_extension("new");
        let _ = fs::remove_dir_all(&new);
        replicas.checkpoints(&new).await?;
        let _ = fs::remove_dir_all(&current);
        disk::sync_files(fs::read_dir(&new)?.flatten().map(|file| file.path()).collect::<Vec<_>>().iter())?;
        Ok(fs::rename(&new, &current)?)
    }

    /// Fails only if the spool cannot be written.
    async fn fetch(
        &self,
        replicas: &dyn Replicas,
        mut assembler: Assembler,
        to: &mpsc::Sender<Downloaded>,
    ) -> io::Result<Infallible> {
        let mut backoff = MIN_BACKOFF;
        loop {
            let (sender, items) = mpsc::channel(MAX_QUEUED);
            let started = Instant::now();
            let following = replicas.follow(assembler.next, sender);
            let (ended, ()) = tokio::try_join!(async { Ok(following.await) }, self.store(items, &mut assembler, to))?;
            let _ = match ended {
                Ok(()) => Ok(()),
                Err(Unavailable::Gone) => to.send(Downloaded::Lost).await,
                Err(error) => {
                    let problem = error.to_string();
                    to.send(Downloaded::Notification(Notification::ManagersUnreachable { problem })).await
                }
            };
            backoff = if started.elapsed() > MAX_BACKOFF / 2 { MIN_BACKOFF } else { (backoff * 2).min(MAX_BACKOFF) };
            sleep(backoff).await;
        }
    }

    async fn store(
        &self,
        mut items: mpsc::Receiver<Item>,
        assembler: &mut Assembler,
        to: &mpsc::Sender<Downloaded>,
    ) -> io::Result<()> {
        while let Some(item) = items.recv().await {
            let downloaded = match item {
                Item::Record(record, body) => {
                    assembler.add(record, &body)?.map(|(entries, cursor)| Downloaded::Entries { entries, cursor })
                }
                Item::Notification(notification) => Some(Downloaded::Notification(notification)),
                Item::UpToDate => Some(Downloaded::Notification(Notification::UpToDate)),
                Item::Status(live) => {
                    Detached::cache_status(&self.batch.path, &live);
                    live.blocked.map(|reason| Downloaded::Notification(Notification::Blocked { reason }))
                }
            };
            if let Some(downloaded) = downloaded {
                let _ = to.send(downloaded).await;
            }
        }
        Ok(())
    }
}

/// Assembles results from records, and keeps track of where a later download must start.
pub(super) struct Assembler {
    writer: Writer,
    /// The position of the first record of each unfinished result.
    unfinished: SortedMap<AttemptId, u64>,
    /// Failed attempts whose output may still become the result of their task, and for how many more records.
    failed: VecDeque<(AttemptId, u32)>,
    /// Entries before this position were applied by an earlier download.
    applied: u64,
    /// Failures that the user has retried. Their tasks are open again, and must not get these results.
    retried: SortedSet<AttemptId>,
    /// True if unfinished results are printed, so that even small ones must be in the spool.
    is_live: bool,
    pub(super) next: u64,
}

impl Assembler {
    pub(super) fn new(spool: &Spool, past: &Past) -> Self {
        let (next, applied) = past.downloaded;
        Self {
            writer: spool.writer(u64::MAX, usize::MAX),
            unfinished: SortedMap::new(),
            retried: past.retried_attempts.clone(),
            failed: VecDeque::new(),
            applied,
            is_live: false,
            next,
        }
    }

    /// Completes or discards the result of an attempt that has ended. Only a result that is `is_new` is sure to be whole.
    fn finish_result(&mut self, entry: &Entry, is_new: bool) -> io::Result<()> {
        let (Entry::Manager { record, .. }, Some(attempt)) = (entry, ended_attempt(entry)) else { return Ok(()) };
        let expected = match record {
            ManagerRecord::AttemptFailed { .. } => {
                self.failed.push_back((attempt, MAX_RECORDS_PER_EVENT));
                return Ok(());
            }
            ManagerRecord::Kept(kept) => Some(kept.summary),
            ManagerRecord::Ended { summary, .. } => *summary,
            _ => None,
        };
        match expected.filter(|_| is_new && self.writer.received(attempt) > 0) {
            Some(summary) if !self.writer.finish(attempt, summary)? => {
                return Err(io::Error::other(format!(
                    "the result of attempt {attempt} in the replicated log is corrupt"
                )));
            }
            None if result_of(entry).is_some() => drop(self.writer.end(attempt)?),
            _ => {}
        }
        self.discard(attempt);
        Ok(())
    }

    fn discard(&mut self, attempt: AttemptId) {
        self.unfinished.remove(&attempt);
        self.writer.abandon(attempt);
    }

    /// Takes the next record. Returns its entries once the results that they refer to are in the spool.
    pub(super) fn add(&mut self, record: Record, body: &[u8]) -> io::Result<Option<(Vec<Entry>, Cursor)>> {
        let position = self.next;
        self.next += 1;
        let mut entries = match record {
            Record::Empty => return Ok(None),
            Record::Entries(entries) => entries,
            Record::Output { attempt, offset } => {
                self.unfinished.entry(attempt).or_insert(position);
                self.writer.add_part(attempt, offset, body)?;
                if self.is_live {
                    self.writer.settle();
                }
                return Ok(None);
            }
        };
        for entry in &entries {
            self.finish_result(entry, position >= self.applied)?;
        }
        self.failed.iter_mut().for_each(|(_, records_left)| *records_left -= 1);
        while let Some((attempt, _)) = self.failed.pop_front_if(|(_, records_left)| *records_left == 0) {
            self.discard(attempt);
        }
        if position < self.applied {
            // The end of a task is ignored unless its result was lost locally, and the task reopened.
            entries.retain(|entry| {
                result_of(entry).is_some()
                    && ended_attempt(entry).is_some_and(|attempt| !self.retried.contains(&attempt))
            });
        }
        let from = self.unfinished.values().copied().min().unwrap_or(self.next);
        Ok(Some((entries, Cursor { from, until: self.next.max(self.applied) })))
    }
}

#[cfg(test)]
mod tests {
    use titan_manager::{HostId, Kept};
    use titan_proto::id::{Epoch, JobId, TaskId};
    use titan_proto::message::ResultSummary;
    use titan_store::spool::spool_of;

    use super::*;

    fn attempt(number: u32) -> AttemptId {
        AttemptId { epoch: Epoch(1), number }
    }

    fn output(number: u32, offset: u64, body: &str) -> (Record, &str) {
        (Record::Output { attempt: attempt(number), offset }, body)
    }

    fn kept(number: u32) -> Entry {
        let task = TaskId { job: JobId(0), index: number };
        let result = if number == 1 { b"one" } else { b"two" };
        let summary = ResultSummary { bytes: 3, crc: crc32fast::hash(result), compute_us: 0 };
        let kept = Kept { task, attempt: attempt(number), host: HostId(0), process: None, summary };
        Entry::Manager { record: ManagerRecord::Kept(kept), at_ms: 0 }
    }

    fn entries(entries: &[Entry]) -> (Record, &'static str) {
        (Record::Entries(entries.to_vec()), "")
    }

    type Added = (Vec<Entry>, Cursor);

    /// Downloads a log from a cursor on. Returns the entries and cursors, and the results of attempts 1 and 2.
    fn download(log: &[(Record, &str)], from: u64, until: u64) -> (Vec<Added>, [Option<String>; 2]) {
        let directory = tempfile::tempdir().unwrap();
        let mut past = Past::default();
        let spool = spool_of(directory.path());
        spool.prepare().unwrap();
        past.add(Entry::Downloaded { from, until }, true);
        let mut assembler = Assembler::new(&spool, &past);
        let rest = log[assembler.next as usize..].iter().cloned();
        let added = rest.filter_map(|(record, body)| assembler.add(record, body.as_bytes()).unwrap()).collect();
        let result = |number| spool.open_part(attempt(number)).unwrap().map(|part| io::read_to_string(part).unwrap());
        (added, [1, 2].map(result))
    }

    fn interleaved() -> [(Record, &'static str); 6] {
        let first = entries(&[Entry::CancelRequested, kept(1)]);
        let second = entries(&[kept(2)]);
        [(Record::Empty, ""), output(1, 0, "one"), output(2, 0, "tw"), first, output(2, 2, "o"), second]
    }

    #[test]
    fn the_cursor_stays_at_the_first_record_of_an_unfinished_result() {
        let (added, results) = download(&interleaved(), 0, 0);
        let first = (vec![Entry::CancelRequested, kept(1)], Cursor { from: 2, until: 4 });
        assert_eq!(added, [first, (vec![kept(2)], Cursor { from: 6, until: 6 })]);
        assert_eq!(results, [Some("one".to_owned()), Some("two".to_owned())]);
    }

    #[test]
    fn a_resumed_download_completes_its_results_and_repeats_only_the_ends_of_tasks() {
        let (added, [_, second]) = download(&interleaved(), 2, 4);
        assert_eq!(added[0], (vec![kept(1)], Cursor { from: 2, until: 4 }));
        assert_eq!(second.unwrap(), "two");
    }

    #[test]
    fn a_resumed_download_does_not_repeat_a_result_that_the_user_has_retried() {
        let directory = tempfile::tempdir().unwrap();
        let mut past = Past::default();
        past.add(Entry::Downloaded { from: 0, until: 1 }, true);
        past.retried_attempts.insert(attempt(1));
        let mut assembler = Assembler::new(&spool_of(directory.path()), &past);
        assert_eq!(assembler.add(entries(&[kept(1), kept(2)]).0, b"").unwrap().unwrap().0, [kept(2)]);
    }

    #[test]
    fn bytes_that_two_leaders_have_logged_are_stored_once() {
        let log = [output(1, 0, "on"), (Record::Empty, ""), output(1, 1, "ne"), entries(&[kept(1)])];
        assert_eq!(download(&log, 0, 0).1[0].as_deref(), Some("one"));
    }

    #[test]
    fn a_result_that_differs_from_its_checksum_is_an_error() {
        let directory = tempfile::tempdir().unwrap();
        let mut assembler = Assembler::new(&spool_of(directory.path()), &Past::default());
        assembler.add(output(1, 0, "").0, b"eno").unwrap();
        assert!(assembler.add(entries(&[kept(1)]).0, b"").unwrap_err().to_string().contains("corrupt"));
    }

    #[test]
    fn the_output_of_a_failed_attempt_survives_until_the_end_of_its_task_arrives() {
        let task = TaskId { job: JobId(0), index: 1 };
        let host = HostId(0);
        let reason = String::new();
        let record = ManagerRecord::AttemptFailed { task, attempt: attempt(1), host, reason, is_its_own: true };
        let log = [output(1, 0, "one"), entries(&[Entry::Manager { record, at_ms: 0 }]), entries(&[kept(1)])];
        assert_eq!(download(&log, 0, 0).1[0].as_deref(), Some("one"));
    }

    #[test]
    fn an_attempt_that_ends_without_a_result_leaves_nothing_and_frees_the_cursor() {
        let over = Entry::Manager { record: ManagerRecord::Over { attempt: attempt(1) }, at_ms: 0 };
        let (added, results) = download(&[output(1, 0, "on"), entries(&[over])], 0, 0);
        assert_eq!((added[0].1, results), (Cursor { from: 2, until: 2 }, [None, None]));
    }
}
