//! Prepares a task between the manager's decision to start it and the message to its worker. Input files are listed and
//! hashed off the driver's thread.

use std::future;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use sha2::{Digest, Sha256};
use titan_collections::SortedMap;
use titan_manager::WorkerId;
use titan_proto::command::{CHECKPOINT_ARCHIVE, CommandTask};
use titan_proto::files::{BlobId, FileSet};
use titan_proto::id::{AttemptId, Epoch, JobId, TaskId};
use titan_proto::message::{Part, ToAgent};
use tokio::sync::{Semaphore, mpsc, oneshot};

use crate::faults::lock;
use crate::files::check::OutputCheck;
use crate::files::chunk::{Divisions, Purpose, TaskChunk};
use crate::files::contents::{Contents, Listing};
use crate::files::{Committed, Input, Output, TaskFiles, listing};
use crate::snapshot::Snapshot;
use crate::state::checkpoints::Checkpoints;
use crate::state::dir::BatchDir;
use crate::system::{System, blocking, boxed};

/// Maximum number of times an attempt's inputs are read while they are being modified.
const MAX_READS: u32 = 4;
/// Time for which files must stay unchanged after one has moved, multiplied by the number of moves.
const SETTLE_DELAY: Duration = Duration::from_millis(50);
/// Maximum multiplier of `SETTLE_DELAY`.
const MAX_SETTLE_FACTOR: u32 = 10;

/// Attempts whose start is being prepared.
pub(crate) struct Staging {
    shared: Arc<Shared>,
    /// Attempts not yet sent to their workers.
    pending: SortedMap<AttemptId, WorkerId>,
    staged: mpsc::UnboundedReceiver<StagedStart>,
    done: mpsc::UnboundedSender<StagedStart>,
    /// For each worker, closes when its latest ordered start is staged. The next ordered start waits for that.
    last_ordered: SortedMap<WorkerId, oneshot::Receiver<()>>,
}

struct Shared {
    system: Arc<dyn System>,
    root: PathBuf,
    /// The batch directory.
    directory: PathBuf,
    /// The shared inputs, or why they cannot be read.
    snapshot: Result<Snapshot, String>,
    checkpoints: Checkpoints,
    contents: Contents,
    divisions: Divisions,
    committed: Committed,
    /// Limits how many threads read files at once.
    readers: Semaphore,
    /// Inputs shared by all tasks of a job, listed once for local agents and once for remote ones.
    shared_inputs: Mutex<SortedMap<(JobId, bool), Arc<Listing>>>,
}

/// A start that has to be prepared.
pub(crate) struct Start {
    pub worker: WorkerId,
    pub is_local: bool,
    /// Whether the worker has a single slot, so that its tasks must start in order.
    pub is_serial: bool,
    pub attempt: AttemptId,
    pub task: TaskId,
    pub tried: u32,
    pub command: Box<CommandTask>,
    pub files: Result<TaskFiles, String>,
    pub has_shared_inputs: bool,
    /// Hash that identifies the task, excluding the contents of its inputs.
    pub identity: Option<BlobId>,
}

/// A prepared start, or the reason why staging failed.
pub(crate) struct StagedStart {
    pub worker: WorkerId,
    pub attempt: AttemptId,
    pub task: TaskId,
    /// Hash that identifies the task, including the contents of its inputs.
    pub identity: Option<BlobId>,
    pub start: Result<Box<FullStart>, String>,
}

/// A start message, with the files and the check that go with it.
#[derive(Debug)]
pub(crate) struct FullStart {
    pub message: ToAgent,
    pub sets: Vec<(FileSet, Arc<Listing>)>,
    /// Checks what the worker sends for the attempt.
    pub check: Option<OutputCheck>,
}

impl Staging {
    /// Creates the staging for a batch whose paths are relative to `root`, and whose sinks record their output files in
    /// `committed`. With `identifies`, contents are hashed even for agents that read them in place.
    pub(crate) fn new(
        root: PathBuf,
        directory: &BatchDir,
        (snapshot, checkpoints): (Result<Snapshot, String>, Checkpoints),
        committed: Committed,
        identifies: bool,
    ) -> Self {
        let (done, staged) = mpsc::unbounded_channel();
        let shared = Shared {
            root,
            contents: Contents::new(identifies),
            divisions: Divisions::default(),
            directory: directory.path().to_owned(),
            system: Arc::clone(directory.system()),
            snapshot,
            checkpoints,
            committed,
            readers: Semaphore::new(titan_agent::machine::cores().max(1) as usize),
            shared_inputs: Mutex::default(),
        };
        Self { shared: Arc::new(shared), pending: SortedMap::new(), staged, done, last_ordered: SortedMap::new() }
    }

    /// Starts staging. Returns the result immediately if no files have to be read and no earlier start must come first.
    pub(crate) fn begin(&mut self, start: Start) -> Option<StagedStart> {
        let Start {
            worker,
            is_local,
            is_serial,
            attempt,
            task,
            tried,
            mut command,
            files,
            has_shared_inputs,
            identity,
        } = start;
        let staged = move |identity, start| StagedStart { worker, attempt, task, identity, start };
        let files = match files.and_then(|files| self.check_collisions(files)) {
            Ok(files) => files,
            Err(problem) => return Some(staged(identity, Err(problem))),
        };
        command.outputs = files.outputs.iter().map(|output| output.pattern.clone()).collect();
        let check = OutputCheck::new(&files);
        let checkpoint = command.checkpoint.as_ref().and_then(|_| self.shared.checkpoints.find(task));
        let full = move |command, sets| {
            let message = ToAgent::Start { attempt, task, tried, part: Part::Command(command) };
            Box::new(FullStart { message, sets, check })
        };
        let has_own_inputs = !files.inputs.is_empty() || !files.of_jobs.is_empty() || files.chunk.is_some();
        if !has_own_inputs && !has_shared_inputs && checkpoint.is_none() {
            let staged = staged(identity, Ok(full(command, Vec::new())));
            let must_wait = is_serial && self.pending.values().any(|of| *of == worker);
            if !must_wait {
                return Some(staged);
            }
            self.spawn(attempt, worker, true, future::ready(staged));
            return None;
        }
        let shared = Arc::clone(&self.shared);
        self.spawn(attempt, worker, is_serial || files.chunk.is_some(), async move {
            let others = shared.committed.of(&files.of_jobs);
            let inputs = files.inputs.into_iter().chain(others).collect();
            let mut given = Sha256::new();
            let start = shared
                .sets(
                    (attempt, tried),
                    has_shared_inputs.then_some(task.job),
                    is_local,
                    (inputs, files.chunk),
                    checkpoint,
                )
                .await
                .map(|sets| {
                    sets.iter().for_each(|(_, listing)| given.update(listing.identity.0));
                    command.inputs = sets.iter().map(|(set, _)| *set).collect();
                    full(command, sets)
                });
            staged(identity.map(|of_task| BlobId(given.chain_update(of_task.0).finalize().into())), start)
        });
        None
    }

    /// Prepares a start in the background. A worker's ordered starts are prepared concurrently, but become ready in
    /// the order of these calls.
    fn spawn(
        &mut self,
        attempt: AttemptId,
        worker: WorkerId,
        is_ordered: bool,
        prepare: impl Future<Output = StagedStart> + Send + 'static,
    ) {
        self.pending.insert(attempt, worker);
        let (in_progress, closed) = is_ordered.then(oneshot::channel).unzip();
        let previous = closed.and_then(|closed| self.last_ordered.insert(worker, closed));
        let done = self.done.clone();
        tokio::spawn(boxed(async move {
            let staged = prepare.await;
            if let Some(previous) = previous {
                let _ = previous.await;
            }
            // Sending fails only when the batch is over.
            let _ = done.send(staged);
            drop(in_progress);
        }));
    }

    /// Refuses a task whose output is a file that two other tasks have already collided on.
    fn check_collisions(&self, files: TaskFiles) -> Result<TaskFiles, String> {
        let mut named = files.outputs.iter().filter(|output| !output.pattern.is_glob).map(Output::named);
        match named.find(|path| self.shared.committed.is_contested(path)) {
            Some(path) => Err(format!("not run, because other tasks have already written output {}", path.display())),
            None => Ok(files),
        }
    }

    pub(crate) fn checkpoints(&self) -> &Checkpoints {
        &self.shared.checkpoints
    }

    /// Waits for the next start that is ready.
    pub(crate) async fn next(&mut self) -> StagedStart {
        self.staged.recv().await.expect("`done` keeps a sender")
    }

    /// Withdraws an attempt. Returns whether it was still being prepared.
    pub(crate) fn withdraw(&mut self, attempt: AttemptId) -> bool {
        self.pending.remove(&attempt).is_some()
    }

    /// Withdraws all attempts of a worker whose session has ended.
    pub(crate) fn forget(&mut self, worker: WorkerId) {
        self.pending.retain(|_, of| *of != worker);
        self.last_ordered.remove(&worker);
    }
}

impl Shared {
    async fn sets(
        self: Arc<Self>,
        (attempt, tried): (AttemptId, u32),
        sharing: Option<JobId>,
        is_local: bool,
        (inputs, chunk): (Vec<Input>, Option<TaskChunk>),
        checkpoint: Option<PathBuf>,
    ) -> Result<Vec<(FileSet, Arc<Listing>)>, String> {
        let mut sets = Vec::from_iter(sharing.map(|job| self.shared_inputs(job, is_local)).transpose()?);
        let mut own = if inputs.is_empty() {
            Listing::default()
        } else {
            Arc::clone(&self).read(inputs, is_local, tried).await?
        };
        if let Some(chunk) = chunk {
            let is_first_attempt = tried == 1 && attempt.epoch == Epoch(1);
            let purpose = Purpose { is_local, identifies: self.contents.identifies(), is_first_attempt };
            let chunk = Arc::clone(&self).read_chunk(chunk, purpose).await?;
            own.identify_with(&chunk);
            own.append(chunk);
        }
        if let Some(archive) = checkpoint {
            // It is not part of the task's identity.
            let (text, place) = (archive.into_os_string().into_vec(), Some(CHECKPOINT_ARCHIVE.to_vec()));
            let archive = self.read(vec![Input { text, is_glob: false, anchor: 0, place }], is_local, 1).await?;
            own.append(archive);
        }
        sets.extend((!own.entries.is_empty()).then(|| (FileSet::Attempt(attempt), Arc::new(own))));
        Ok(sets)
    }

    fn shared_inputs(&self, job: JobId, is_local: bool) -> Result<(FileSet, Arc<Listing>), String> {
        let snapshot = self.snapshot.as_ref().map_err(String::clone)?;
        let job = snapshot.first_sharer(job).unwrap_or(job);
        let list = || Arc::new(snapshot.listing(job, &self.root, &self.directory, is_local));
        Ok((FileSet::Job(job), Arc::clone(lock(&self.shared_inputs).entry((job, is_local)).or_insert_with(list))))
    }

    async fn read_chunk(self: Arc<Self>, chunk: TaskChunk, purpose: Purpose) -> Result<Listing, String> {
        let shared = Arc::clone(&self);
        let _permit = shared.readers.acquire().await;
        let read = blocking(&*shared.system, move || chunk.describe(&self.root, &self.divisions, purpose));
        read.await.unwrap_or_else(|error| Err(format!("cannot read the task's chunk: {error}")))
    }

    async fn read(self: Arc<Self>, inputs: Vec<Input>, is_local: bool, tried: u32) -> Result<Listing, String> {
        let shared = Arc::clone(&self);
        let _permit = shared.readers.acquire().await;
        let read = move || {
            let mut reads = 1;
            loop {
                // A missing file that was named explicitly is an error. One that was only discovered may have been
                // renamed since the previous pass, so later passes take only files that stay in place.
                let locals = match (tried + reads).saturating_sub(2) {
                    0 => listing::list(&self.root, &inputs)?,
                    moves => listing::list_settled(&self.root, &inputs, SETTLE_DELAY * moves.min(MAX_SETTLE_FACTOR))?,
                };
                match self.contents.describe(locals, is_local) {
                    // Files may also have moved while they were read, so they are listed again.
                    Err(_) if reads < MAX_READS => reads += 1,
                    described => return described,
                }
            }
        };
        blocking(&*shared.system, read)
            .await
            .unwrap_or_else(|error| Err(format!("cannot read the task's inputs: {error}")))
    }
}
