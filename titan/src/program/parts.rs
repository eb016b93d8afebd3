//! Parts of kernel runs whose results come back to the program.

use std::io::{self, Read};
use std::path::Path;
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::sync::{Arc, Mutex};

use titan_config::Error;
use titan_config::cluster::Cluster;
use titan_engine::run::Options;
use titan_engine::sinks::Reporter;
use titan_engine::sinks::record::TaskRecord;
use titan_engine::tasks::parts::{Asker, asking};
use titan_manager::Lifecycle;
use titan_platform::sync::lock;
use titan_store::ending::Ending;
use titan_store::spool::Spool;

use super::hosts::HostState;
use super::running::{RunResult, Running, Startable, batch, to_error};

/// Results that may wait for the program. Beyond them hosts wait.
const MAX_WAITING: usize = 64;

/// A running batch that computes individual parts (tasks) of kernel runs and returns their results to the program.
///
/// Parts can be added and cancelled at any time, from several threads. The batch is not persisted and stops when the
/// program exits. Dropping this value cancels all parts and blocks until they have stopped.
#[derive(Debug)]
pub struct Parts {
    running: Running,
    asker: Asker,
    news: Mutex<Receiver<News>>,
}

enum News {
    Ended(Part),
    Over(RunResult),
}

/// The result of a finished part.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Part {
    /// The ID returned by [`Parts::add`].
    pub number: u32,
    /// The kernel's output, or an error message if the part failed.
    pub result: Result<Vec<u8>, String>,
    /// The name of the host that computed the part.
    pub host: Option<String>,
}

impl Parts {
    pub(super) fn start(kernel: &str, cluster: &Cluster, store: Option<&Path>) -> Result<Self, Error> {
        let (asker, asked) = asking(kernel);
        let (reports, news) = mpsc::sync_channel(MAX_WAITING);
        let over = reports.clone();
        let options = Options { asking: Some(asked), ..Options::default() };
        let ended = move |end| drop(over.send(News::Over(end)));
        let running = Startable::create(batch(cluster)?, store, options)
            .map_err(to_error)?
            .spawn(Box::new(ToProgram(reports)), ended)?;
        Ok(Self { running, asker, news: Mutex::new(news) })
    }

    /// Submits task number `part` of the run described by `params`, and returns an ID for the part. Get `params` from
    /// [`Kernel::params`](super::Kernel::params).
    pub fn add(&self, params: &Arc<[u8]>, part: u32) -> u32 {
        self.asker.add(Arc::clone(params), part)
    }

    /// Cancels a part. Unless the part has already finished, [`Parts::next`] never returns it.
    pub fn cancel(&self, number: u32) {
        self.asker.cancel(number);
    }

    /// Blocks until the next part finishes. Returns `None` after [`Parts::end`] has been called.
    ///
    /// # Errors
    /// Fails if the batch cannot continue: no usable host remains, or results cannot be stored on the local machine.
    pub fn next(&self) -> Result<Option<Part>, Error> {
        match lock(&self.news).recv() {
            Ok(News::Ended(part)) => Ok(Some(part)),
            Ok(News::Over(end)) => end.map(|_| None).map_err(to_error),
            Err(_) => Ok(None),
        }
    }

    /// Returns the current state of each host.
    pub fn hosts(&self) -> Vec<HostState> {
        self.running.hosts()
    }

    /// Cancels all parts and stops the batch.
    pub fn end(&self) {
        self.running.stop(Ending::Dropped);
    }
}

impl Drop for Parts {
    fn drop(&mut self) {
        self.end();
        // Takes the news that still comes, so that nobody waits for room.
        while matches!(self.next(), Ok(Some(_))) {}
    }
}

/// Passes ended parts on to the program.
struct ToProgram(SyncSender<News>);

impl Reporter for ToProgram {
    fn can_deliver_later(&self) -> bool {
        false
    }

    fn ended(&mut self, record: &TaskRecord, spool: &Spool) -> io::Result<()> {
        let mut bytes = Vec::new();
        let result = match record.end.state {
            // Nobody waits for it.
            Lifecycle::Cancelled => return Ok(()),
            Lifecycle::Completed => {
                record.open(spool)?.map(|mut result| result.read_to_end(&mut bytes)).transpose()?;
                Ok(bytes)
            }
            _ => Err(record.end.reason.clone().unwrap_or_default()),
        };
        // Sending fails only if the program has dropped its parts.
        let _ = self.0.send(News::Ended(Part { number: record.end.task.index, result, host: record.host.clone() }));
        Ok(())
    }
}
