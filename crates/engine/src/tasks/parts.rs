//! Parts: individual tasks of kernel runs, which a program submits while the batch runs. They are not journaled,
//! because the program runs in the same process as the batch, so nothing would receive their results after a resume.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use titan_manager::JobSpec;
use titan_platform::sync::lock;
use titan_proto::id::{JobId, TaskId};
use titan_proto::message::{JobPayload, TaskPayload};
use tokio::sync::mpsc;

use super::feed::FeedEvent;
use super::spec::{DEFAULT_KERNEL_RETRIES, PreparedJob, PreparedTasks};
use super::{JobTasks, TaskInvocation};

/// A batch of submitted parts has only this job.
const JOB: JobId = JobId(0);
/// Maximum number of submissions and cancellations that are queued for the driver.
const FEED_CHANNEL_CAPACITY: usize = 256;

/// The parameters of a kernel run, shared by all of its parts.
pub type KernelParams = Arc<[u8]>;

/// The parts that have been submitted and have not finished.
#[derive(Debug)]
pub struct SubmittedParts {
    kernel: String,
    table: Mutex<PartTable>,
}

#[derive(Debug, Default)]
struct PartTable {
    /// The parameters and part index of each unfinished task, by task index.
    pending: BTreeMap<u32, (KernelParams, u32)>,
    /// Number of parts that were ever submitted.
    submitted_count: u32,
}

/// The program's side of the channel, which submits parts.
#[derive(Debug)]
pub struct PartSender {
    parts: Arc<SubmittedParts>,
    event_sender: mpsc::Sender<FeedEvent>,
    /// Held while a part is submitted, so that the driver receives tasks in index order.
    submit_lock: Mutex<()>,
}

/// The batch's side of the channel, which runs the parts.
#[derive(Debug)]
pub struct PartReceiver {
    pub(crate) parts: Arc<SubmittedParts>,
    pub(crate) events: mpsc::Receiver<FeedEvent>,
}

/// Creates a channel for submitting parts of the given kernel.
pub fn channel(kernel: &str) -> (PartSender, PartReceiver) {
    let parts = Arc::new(SubmittedParts { kernel: kernel.to_owned(), table: Mutex::default() });
    let (event_sender, events) = mpsc::channel(FEED_CHANNEL_CAPACITY);
    (
        PartSender { parts: Arc::clone(&parts), event_sender, submit_lock: Mutex::default() },
        PartReceiver { parts, events },
    )
}

impl PartSender {
    /// Submits a part of a run, and returns the index of its task.
    pub fn submit(&self, params: KernelParams, part_index: u32) -> u32 {
        let _guard = lock(&self.submit_lock);
        let mut table = lock(&self.parts.table);
        let index = table.submitted_count;
        table.pending.insert(index, (params, part_index));
        table.submitted_count += 1;
        // Unlock before the blocking send: the driver may need the table before it receives more events.
        drop(table);
        // Sending fails only if the batch has already finished.
        let _ = self.event_sender.blocking_send(FeedEvent::TasksAdded { job: JOB, count: 1 });
        index
    }

    /// Cancels the task of a submitted part.
    pub fn cancel(&self, index: u32) {
        let _ = self.event_sender.blocking_send(FeedEvent::TaskCancelled { task: TaskId { job: JOB, index } });
    }
}

impl SubmittedParts {
    /// Returns the job that runs these parts.
    pub(crate) fn prepare_job(self: &Arc<Self>) -> PreparedJob {
        let payload = JobPayload::Kernel { name: self.kernel.clone(), params: Vec::new(), timeout_ms: 0 };
        let spec =
            JobSpec { is_closed: false, retries: DEFAULT_KERNEL_RETRIES, ..JobSpec::new(&self.kernel, payload, 0) };
        PreparedJob { spec, tasks: PreparedTasks::Parts(Arc::clone(self)) }
    }
}

impl JobTasks for SubmittedParts {
    fn payload(&self, index: u32) -> TaskPayload {
        let (params, part_index) = lock(&self.table).pending.get(&index).cloned().unwrap_or_default();
        TaskPayload::KernelWithParams { params: params.to_vec(), index: part_index }
    }

    fn release(&self, index: u32) -> TaskInvocation {
        lock(&self.table).pending.remove(&index);
        TaskInvocation::default()
    }
}
