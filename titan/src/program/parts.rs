//! Computes individual tasks (parts) of kernel runs and returns their results to the program.

use std::io::{self, Read};
use std::path::Path;
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::sync::{Arc, Mutex};

use titan_config::Error;
use titan_config::cluster::Cluster;
use titan_engine::run::EngineOptions;
use titan_engine::sinks::ResultReporter;
use titan_engine::sinks::record::TaskRecord;
use titan_engine::tasks::parts::{PartSender, channel};
use titan_manager::TaskLifecycle;
use titan_platform::sync::lock;
use titan_store::shutdown::ShutdownReason;
use titan_store::spool::Spool;

use super::hosts::HostState;
use super::runner::{BatchRunner, BatchThread, RunResult, empty_batch, to_public_error};

/// Capacity of the result channel. When it is full, backpressure pauses the hosts.
const MAX_BUFFERED_RESULTS: usize = 64;

/// A running batch that computes individual parts (tasks) of kernel runs and returns their results to the program.
///
/// Parts can be added and cancelled at any time, from several threads. The batch is not persisted and stops when the
/// program exits. Dropping this value cancels all parts and blocks until they have stopped.
#[derive(Debug)]
pub struct Parts {
    batch_thread: BatchThread,
    part_sender: PartSender,
    events: Mutex<Receiver<PartEvent>>,
}

enum PartEvent {
    PartFinished(Part),
    BatchExited(RunResult),
}

/// The result of a finished part.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Part {
    /// The number that [`Parts::add`] returned for this part.
    pub number: u32,
    /// The kernel's output, or an error message if the part failed.
    pub result: Result<Vec<u8>, String>,
    /// The name of the host that computed the part.
    pub host: Option<String>,
}

impl Parts {
    pub(super) fn start(kernel: &str, cluster: &Cluster, batch_dir: Option<&Path>) -> Result<Self, Error> {
        let (part_sender, part_receiver) = channel(kernel);
        let (event_sender, events) = mpsc::sync_channel(MAX_BUFFERED_RESULTS);
        let exit_sender = event_sender.clone();
        let options = EngineOptions { part_receiver: Some(part_receiver), ..EngineOptions::default() };
        let on_exit = move |result| drop(exit_sender.send(PartEvent::BatchExited(result)));
        let batch_thread = BatchRunner::create(empty_batch(cluster)?, batch_dir, options)
            .map_err(to_public_error)?
            .spawn(Box::new(PartReporter(event_sender)), on_exit)?;
        Ok(Self { batch_thread, part_sender, events: Mutex::new(events) })
    }

    /// Submits one part of the kernel run that `params` describes. `part` is the zero-based index of the part in that
    /// run. Get `params` from [`Kernel::params`](super::Kernel::params).
    ///
    /// Returns a number that identifies the submission in [`Part::number`] and [`Parts::cancel`].
    pub fn add(&self, params: &Arc<[u8]>, part: u32) -> u32 {
        self.part_sender.submit(Arc::clone(params), part)
    }

    /// Cancels the part with the `number` that [`Parts::add`] returned. Unless the part has already finished,
    /// [`Parts::next`] never returns it.
    pub fn cancel(&self, number: u32) {
        self.part_sender.cancel(number);
    }

    /// Blocks until the next part finishes. Returns `None` after [`Parts::end`] has been called.
    ///
    /// # Errors
    /// Fails if the batch cannot continue: no usable host remains, or results cannot be stored on the local machine.
    pub fn next(&self) -> Result<Option<Part>, Error> {
        match lock(&self.events).recv() {
            Ok(PartEvent::PartFinished(part)) => Ok(Some(part)),
            Ok(PartEvent::BatchExited(result)) => result.map(|_| None).map_err(to_public_error),
            Err(_) => Ok(None),
        }
    }

    /// Returns the current state of each host.
    pub fn hosts(&self) -> Vec<HostState> {
        self.batch_thread.host_states()
    }

    /// Cancels all parts and stops the batch.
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

    fn on_task_finished(&mut self, record: &TaskRecord, spool: &Spool) -> io::Result<()> {
        let mut output = Vec::new();
        let result = match record.outcome.state {
            // Cancelled parts are never returned to the program.
            TaskLifecycle::Cancelled => return Ok(()),
            TaskLifecycle::Completed => {
                record.open_result(spool)?.map(|mut reader| reader.read_to_end(&mut output)).transpose()?;
                Ok(output)
            }
            _ => Err(record.outcome.reason.clone().unwrap_or_default()),
        };
        // Sending fails only if the program has dropped its `Parts`.
        let _ = self.0.send(PartEvent::PartFinished(Part {
            number: record.outcome.task.index,
            result,
            host: record.host_name.clone(),
        }));
        Ok(())
    }
}
