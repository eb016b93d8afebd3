//! Computes individual parts of a kernel's work, such as the tiles of an image, and returns their results to the
//! program. Each part runs as one task.

use std::io::{self, Read};
use std::path::Path;
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::sync::{Arc, Mutex};

use titan_config::Error;
use titan_config::cluster::Cluster;
use titan_engine::run::EngineOptions;
use titan_engine::sinks::ResultReporter;
use titan_engine::sinks::record::TaskRecord;
use titan_engine::tasks::parts::{self, PartSender};
use titan_manager::TaskLifecycle;
use titan_platform::sync::lock;
use titan_store::shutdown::ShutdownReason;
use titan_store::spool::Spool;

use super::hosts::HostState;
use super::runner::{BatchRunner, BatchThread, RunResult, empty_batch};

/// Capacity of the result channel. When it is full, backpressure pauses the hosts.
const MAX_BUFFERED_RESULTS: usize = 64;

/// A running batch that computes individual parts of a kernel's work, such as the tiles of an image, and returns their
/// results to the program.
///
/// Parts can be added and cancelled at any time, from several threads. The batch is not persisted and stops when the
/// program exits. Dropping this value cancels all parts and blocks until they have stopped.
#[derive(Debug)]
pub struct Parts {
    batch_thread: BatchThread,
    part_sender: PartSender,
    events: Mutex<Receiver<PartEvent>>,
}

/// An event that the batch thread sends to [`Parts`].
enum PartEvent {
    PartFinished(Part),
    BatchExited(RunResult),
}

/// The result of a finished part.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Part {
    /// The ID that [`Parts::add`] returned for this part. It is unrelated to the `part_index` argument of that method.
    pub number: u32,
    /// The kernel's output, or an error message if the part failed.
    pub result: Result<Vec<u8>, String>,
    /// The name of the host that computed the part.
    pub host: Option<String>,
}

impl Parts {
    pub(super) fn start(kernel_name: &str, cluster: &Cluster, batch_dir: Option<&Path>) -> Result<Self, Error> {
        let (part_sender, part_receiver) = parts::channel(kernel_name);
        let (event_sender, events) = mpsc::sync_channel(MAX_BUFFERED_RESULTS);
        let exit_sender = event_sender.clone();
        let options = EngineOptions { part_receiver: Some(part_receiver), ..EngineOptions::default() };
        let on_exit = move |result| drop(exit_sender.send(PartEvent::BatchExited(result)));
        let batch_thread = BatchRunner::create(empty_batch(cluster)?, batch_dir, options)
            .map_err(Error::from)?
            .spawn(Box::new(PartReporter(event_sender)), on_exit)?;
        Ok(Self { batch_thread, part_sender, events: Mutex::new(events) })
    }

    /// Submits one part for computation.
    ///
    /// `params` holds the kernel's options; get it from [`Kernel::params`](super::Kernel::params). The options
    /// determine how the work is divided into parts, and the zero-based `part_index` selects one of those parts.
    ///
    /// Returns a new ID for the submitted part, which [`Parts::cancel`] accepts and [`Part::number`] reports.
    pub fn add(&self, params: &Arc<[u8]>, part_index: u32) -> u32 {
        self.part_sender.submit(Arc::clone(params), part_index)
    }

    /// Cancels the part with the ID that [`Parts::add`] returned. Unless the part has already finished,
    /// [`Parts::next`] never returns it.
    pub fn cancel(&self, part_id: u32) {
        self.part_sender.cancel(part_id);
    }

    /// Blocks until the next part finishes. Returns `None` after [`Parts::end`] has been called.
    ///
    /// # Errors
    /// Fails if the batch cannot continue: no usable host remains, or results cannot be stored on the local machine.
    pub fn next(&self) -> Result<Option<Part>, Error> {
        match lock(&self.events).recv() {
            Ok(PartEvent::PartFinished(part)) => Ok(Some(part)),
            Ok(PartEvent::BatchExited(result)) => result.map(|_| None).map_err(Error::from),
            Err(_) => Ok(None),
        }
    }

    /// Returns the current state of each host.
    pub fn hosts(&self) -> Vec<HostState> {
        self.batch_thread.host_states()
    }

    /// Shuts the batch down, cancelling all unfinished parts. Unlike dropping this value, it does not wait for them to
    /// stop.
    pub fn end(&self) {
        self.batch_thread.stop(ShutdownReason::Dropped);
    }
}

impl Drop for Parts {
    fn drop(&mut self) {
        self.end();
        // Drain the channel so that the batch thread does not block on sending.
        while matches!(self.next(), Ok(Some(_))) {}
    }
}

/// Sends finished parts to [`Parts`].
struct PartReporter(SyncSender<PartEvent>);

impl ResultReporter for PartReporter {
    fn can_deliver_later(&self) -> bool {
        false
    }

    /// Reads the part's output from `spool`, the on-disk store of task results, and sends it to the program.
    fn on_task_finished(&mut self, record: &TaskRecord, spool: &Spool) -> io::Result<()> {
        let mut output = Vec::new();
        let result = match record.outcome.state {
            // Cancelled parts are never returned to the program.
            TaskLifecycle::Cancelled => return Ok(()),
            TaskLifecycle::Completed => {
                record.open_result(spool)?.map(|mut reader| reader.read_to_end(&mut output)).transpose()?;
                Ok(output)
            }
            _ => Err(record.outcome.reason.as_deref().unwrap_or_default().to_owned()),
        };
        // Sending fails only if the program has dropped its `Parts`.
        let _ = self.0.send(PartEvent::PartFinished(Part {
            // A part's ID is the index of its task in the batch.
            number: record.outcome.task.index,
            result,
            host: record.host_name.clone(),
        }));
        Ok(())
    }
}
