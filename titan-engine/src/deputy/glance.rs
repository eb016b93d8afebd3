//! Shows what deputies have noted of a batch, without bringing it home: a copy of the journal and of the results that ends with its reader.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use titan_manager::journal::{Entry, Past};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::home::{ANSWER_SPAN, Away, Brought, Fetched, follow, tell};
use super::record::result_of;
use crate::state::dir::spool_of;
use crate::state::journal::{FILE, Journal};
use titan_config::Error;

/// Most news that waits to be noted.
const MAX_FETCHED: usize = 256;

/// A batch's directory as it would be if the batch were home.
#[derive(Debug)]
pub struct Glance {
    pub path: PathBuf,
}

impl Drop for Glance {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.path);
    }
}

impl Glance {
    /// Asks the deputies for what isn't in `batch` yet.
    pub async fn take(away: Away, batch: &Path) -> Result<Self, Error> {
        let glance = Self { path: batch.join(format!("glance-{}", std::process::id())) };
        let spool = spool_of(&glance.path);
        spool.prepare()?;
        fs::copy(batch.join(FILE), glance.path.join(FILE))?;
        let mut past = Past::default();
        let journal = Journal::open(&glance.path, |entry, is_sure| past.add(entry, is_sure)).map_err(Error::here)?;
        let cannot = |problem: String| Error::of_hosts(format!("cannot query the batch's manager replicas: {problem}"));
        if let Some(live) = tell(&away).await.map_err(cannot)? {
            live.write(&glance.path)?;
        }
        let (sender, mut fetched) = mpsc::channel(MAX_FETCHED);
        let brought = Brought { from: past.brought.0, until: past.brought.1 };
        let launching = Arc::new(away.launching()?);
        tokio::spawn(follow(away, launching, spool.clone(), brought, sender));
        loop {
            match timeout(ANSWER_SPAN, fetched.recv()).await {
                Ok(Some(Fetched::Entries { entries, .. })) => {
                    for (task, attempt) in entries.iter().filter_map(result_of) {
                        spool.keep(attempt, task)?;
                    }
                    // Whom results were told to is a matter of this machine.
                    journal.note_soon(entries.into_iter().filter(|entry| !matches!(entry, Entry::Told { .. })), None);
                }
                Ok(Some(Fetched::Note(_))) => {}
                Ok(Some(Fetched::UpToDate)) => break,
                Ok(Some(Fetched::Unreached(problem))) => return Err(cannot(problem)),
                Ok(Some(Fetched::Lost) | None) => {
                    return Err(cannot("the batch no longer exists on its hosts".to_owned()));
                }
                Err(_) => return Err(cannot("no leader has been elected".to_owned())),
            }
        }
        journal.sync()?;
        Ok(glance)
    }
}
