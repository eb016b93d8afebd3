//! Copies the replicated log of a detached batch into a local spool, over as many connections as it takes.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::time::Duration;

use titan_config::Error;
use titan_engine::driver::follower::{Cursor, Downloaded};
use titan_engine::driver::notification::Notification;
use titan_engine::driver::{Ended, Observer};
use titan_engine::ending::Endings;
use titan_engine::run::Ready;
use titan_engine::sinks::Reporter;
use titan_engine::state::arrivals::Writer;
use titan_engine::state::detached::Detached;
use titan_engine::state::dir::BatchDir;
use titan_engine::state::spool::Spool;
use titan_manager::Record as ManagerRecord;
use titan_manager::journal::{Entry, Past};
use titan_proto::id::AttemptId;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use super::Client;
use super::replicas::{Item, Replicas, Unavailable};
use crate::record::{Record, ended_attempt, result_of};

/// Maximum number of items between the connection and the spool, and between the spool and the follower.
pub(super) const MAX_QUEUED: usize = 32;
const MIN_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(5);

impl Client {
    /// Delivers the results of a detached batch until it has finished, or a signal arrives.
    pub async fn download(
        &self,
        detached: &Detached,
        (ready, directory): (Ready<'_>, &BatchDir),
        observer: &mut dyn Observer,
        reporter: Box<dyn Reporter>,
        endings: &mut Endings,
    ) -> Result<Ended, Error> {
        let (replicas, spool) = (self.replicas(detached)?, directory.spool());
        spool.prepare()?;
        // The log has all bytes of unfinished results, including those that this machine received before the handover.
        spool.remove_parts();
        let assembler = Assembler::new(&spool, ready.past());
        let (sender, downloaded) = mpsc::channel(MAX_QUEUED);
        tokio::select! {
            ended = ready.download(observer, reporter, downloaded, endings) => ended,
            Err(error) = self.fetch(&*replicas, assembler, &sender) => Ok(Ended { write_error: Some(error), ..Ended::default() }),
        }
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
            let ((sender, items), started) = (mpsc::channel(MAX_QUEUED), Instant::now());
            let following = replicas.follow(assembler.next, sender);
            let (ended, ()) = tokio::try_join!(async { Ok(following.await) }, self.store(items, &mut assembler, to))?;
            let _ = match ended {
                Ok(()) => Ok(()),
                Err(Unavailable::Gone) => to.send(Downloaded::Lost).await,
                Err(Unavailable::Unreachable(problem)) => {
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
    unfinished: BTreeMap<AttemptId, u64>,
    /// Entries before this position were applied by an earlier download.
    applied: u64,
    pub(super) next: u64,
}

impl Assembler {
    pub(super) fn new(spool: &Spool, past: &Past) -> Self {
        let (next, applied) = past.downloaded;
        Self { writer: spool.writer(u64::MAX, usize::MAX), unfinished: BTreeMap::new(), applied, next }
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
                return self.writer.add_part(attempt, offset, body).map(|()| None);
            }
        };
        for (_, attempt) in entries.iter().filter_map(result_of) {
            self.writer.end(attempt)?;
        }
        for attempt in entries.iter().filter_map(ended_attempt) {
            self.unfinished.remove(&attempt);
            self.writer.abandon(attempt);
        }
        if position < self.applied {
            // The end of a task is ignored unless its result was lost locally, and the task reopened.
            entries.retain(|entry| {
                matches!(entry, Entry::Manager { record: ManagerRecord::Kept(_) | ManagerRecord::Ended { .. }, .. })
            });
        }
        let from = self.unfinished.values().copied().min().unwrap_or(self.next);
        Ok(Some((entries, Cursor { from, until: self.next.max(self.applied) })))
    }
}
