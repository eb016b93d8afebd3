//! Parts of kernel runs that a program submits while the batch runs. They are not logged, since the submitter exits
//! with titan.

use std::sync::{Arc, Mutex};

use titan_collections::SortedMap;
use titan_manager::JobSpec;
use titan_platform::sync::lock;
use titan_proto::id::{JobId, TaskId};
use titan_proto::message::{Part, Work};
use tokio::sync::mpsc;

use super::feed::Fed;
use super::spec::{KERNEL_RETRIES, ReadyJob, ReadyTasks};
use super::{Asked, JobTasks};

/// The only job of such a batch.
const JOB: JobId = JobId(0);
/// Most messages about new tasks that wait for the driver.
const MAX_FED: usize = 256;

/// Parameters of a kernel's run. Its parts share them.
pub type Params = Arc<[u8]>;

/// The parts that are asked for and haven't ended.
#[derive(Debug)]
pub struct Parts {
    kernel: String,
    asked: Mutex<Table>,
}

#[derive(Debug, Default)]
struct Table {
    /// Parameters and number of each part, by its task.
    open: SortedMap<u32, (Params, u32)>,
    /// Number of parts that were ever asked for.
    added: u32,
}

/// Asks for parts.
#[derive(Debug)]
pub struct Asker {
    parts: Arc<Parts>,
    feed: mpsc::Sender<Fed>,
    /// Held while a part is added, so that the driver hears of tasks in their order.
    order: Mutex<()>,
}

/// Side of the batch that runs the parts.
#[derive(Debug)]
pub struct Asking {
    pub(crate) parts: Arc<Parts>,
    pub(crate) fed: mpsc::Receiver<Fed>,
}

/// Makes both sides for the parts of a kernel's runs.
pub fn asking(kernel: &str) -> (Asker, Asking) {
    let parts = Arc::new(Parts { kernel: kernel.to_owned(), asked: Mutex::default() });
    let (feed, fed) = mpsc::channel(MAX_FED);
    (Asker { parts: Arc::clone(&parts), feed, order: Mutex::default() }, Asking { parts, fed })
}

impl Asker {
    /// Asks for a part of a run, and returns the number of its task.
    pub fn add(&self, params: Params, part: u32) -> u32 {
        let _order = lock(&self.order);
        let mut asked = lock(&self.parts.asked);
        let index = asked.added;
        asked.open.insert(index, (params, part));
        asked.added += 1;
        // The driver needs the table before it takes more.
        drop(asked);
        // This fails only when the batch is over.
        let _ = self.feed.blocking_send(Fed::More { job: JOB, tasks: 1 });
        index
    }

    /// Takes back what was asked for.
    pub fn cancel(&self, index: u32) {
        let _ = self.feed.blocking_send(Fed::Unwanted { task: TaskId { job: JOB, index } });
    }
}

impl Parts {
    /// Returns the job of these parts.
    pub(crate) fn job(self: &Arc<Self>) -> ReadyJob {
        let work = Work::Kernel { name: self.kernel.clone(), params: Vec::new(), timeout_ms: 0 };
        let spec = JobSpec { closed: false, retries: KERNEL_RETRIES, ..JobSpec::new(&self.kernel, work, 0) };
        ReadyJob { spec, tasks: ReadyTasks::Parts(Arc::clone(self)) }
    }
}

impl JobTasks for Parts {
    fn part(&self, index: u32) -> Part {
        let (params, index) = lock(&self.asked).open.get(&index).cloned().unwrap_or_default();
        Part::Run { params: params.to_vec(), index }
    }

    fn conclude(&self, index: u32) -> Asked {
        lock(&self.asked).open.remove(&index);
        Asked::default()
    }
}
