//! A temporary copy of a detached batch, for commands that read its log and its output without downloading it for good.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use titan_config::Error;
use titan_engine::state::detached::Detached;
use titan_engine::state::dir::spool_of;
use titan_engine::state::journal::{self, Journal};
use titan_engine::system::{Os, System};
use titan_manager::journal::{Entry, Past};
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
            Err(_) if titan_engine::state::ended::EndMark::read(&self.batch.path).is_some() => Ok(None),
            taken => taken.map(Some),
        }
    }

    async fn take_snapshot(&self, detached: &Detached) -> Result<Snapshot, Error> {
        let cannot = |problem: &dyn std::fmt::Display| {
            Error::of_hosts(format!("cannot query the batch's manager replicas: {problem}"))
        };
        let replicas = self.replicas(detached)?;
        let live = self.reporting_silence(replicas.status()).await.map_err(|problem| cannot(&problem))?;
        let snapshot = Snapshot { path: self.batch.path.join(format!("snapshot-{}", std::process::id())) };
        let (spool, mut past) = (spool_of(&snapshot.path), Past::default());
        spool.prepare()?;
        spool.retain_output();
        fs::copy(self.batch.path.join(journal::FILE), snapshot.path.join(journal::FILE))?;
        let system: Arc<dyn System> = Arc::new(Os);
        let journal =
            Journal::open(&system, &snapshot.path, |entry, is_sure| past.add(entry, is_sure)).map_err(Error::here)?;
        live.write(&snapshot.path)?;
        let (mut assembler, applied) = (Assembler::new(&spool, &past), past.downloaded.1);
        loop {
            let (sender, mut items) = mpsc::channel(MAX_QUEUED);
            let following = replicas.follow(assembler.next, sender);
            let storing = async {
                while let Some(item) = items.recv().await {
                    match item {
                        Item::Record(record, body) => {
                            let Some((entries, _)) = assembler.add(record, &body)? else { continue };
                            entries
                                .iter()
                                .filter_map(result_of)
                                .try_for_each(|(task, attempt)| spool.keep(attempt, task))?;
                            // Which results were delivered is the local machine's business.
                            let is_new =
                                |entry: &Entry| assembler.next > applied && !matches!(entry, Entry::Told { .. });
                            journal.append(entries.into_iter().filter(is_new), None);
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
