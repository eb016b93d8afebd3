//! Stages attempts. After the manager has decided to start an attempt, and before the attempt is sent to its worker,
//! its input files are listed and hashed on background threads.
//!
//! Staging also completes a task's signature, by which results are reused across batches.

mod inputs;
mod read_queue;

use std::collections::BTreeMap;
use std::future;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use titan_manager::WorkerId;
use titan_project::environment::{EnvironmentHashes, JobEnvironments};
use titan_project::files::check::OutputCheck;
use titan_project::files::chunk::SplitCache;
use titan_project::files::contents::{InputHasher, InputListing};
use titan_project::files::named::NamedFileWatch;
use titan_project::files::omitted::OmittedOutputs;
use titan_project::files::provenance::ProvenanceCheck;
use titan_project::files::{InputError, SharedVersionIndex, TaskFiles};
use titan_project::reuse::TaskSignature;
use titan_project::snapshot::InputSnapshot;
use titan_proto::command::CommandTask;
use titan_proto::files::FileSetId;
use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_proto::message::{TaskPayload, ToAgent};
use titan_spec::batch::deferred::DeferredArray;
use titan_spec::batch::{Batch, BatchKind};
use titan_spec::paths::DeclaredOutput;
use titan_store::checkpoints::Checkpoints;
use titan_store::dir::BatchDir;
use titan_store::journal::{BatchJournal, RecoveryScope};
use titan_system::boxed;
use tokio::sync::{mpsc, oneshot};

use crate::tasks::rows::{self, FanOutError, NewRows};
use crate::tasks::{JobTasks, TaskError};
pub(crate) use inputs::InputCaveats;
use read_queue::ReadQueue;

pub(crate) type SharedSnapshot = Result<Arc<InputSnapshot>, Arc<InputError>>;

/// Tracks the attempts that are being staged.
pub(crate) struct TaskStaging {
    context: Arc<StagingContext>,
    /// Whether the user sees each line of output at once.
    pub(crate) is_line_buffered: bool,
    reads: ReadQueue,
    /// Attempts that have not been sent to their workers yet.
    pending: BTreeMap<AttemptId, WorkerId>,
    /// Holds one item per attempt, so the manager's limit on the attempts of each worker bounds it.
    staged_rx: mpsc::UnboundedReceiver<StagedAttempt>,
    staged_tx: mpsc::UnboundedSender<StagedAttempt>,
    /// For each worker, a channel that closes once its latest ordered attempt is staged. An attempt is *ordered* if it
    /// must not overtake the worker's earlier ordered attempts, so the next one waits on this channel.
    last_ordered_done: BTreeMap<WorkerId, oneshot::Receiver<()>>,
}

/// Everything that the inputs of tasks are read with.
pub(crate) struct StagingContext {
    project_root: PathBuf,
    batch_dir: PathBuf,
    /// The snapshot of the inputs that all tasks of a job share, or the error from opening it.
    snapshot: SharedSnapshot,
    /// Whether the snapshot refers directly to files in the project, which outputs may replace.
    references_project_files: bool,
    environment_hashes: BTreeMap<JobId, EnvironmentHashes>,
    checkpoints: Checkpoints,
    pub(crate) hasher: InputHasher,
    /// `None` unless the batch comes from a batch file, and this is the machine that has its project.
    named_files: Option<Arc<NamedFileWatch>>,
    /// Caches the chunk boundaries of input files that are split among tasks.
    split_cache: SplitCache,
    /// The versions of the output files that tasks have committed so far.
    pub(crate) committed_outputs: SharedVersionIndex,
    omitted_outputs: OmittedOutputs,
    journal: BatchJournal,
    /// Whether the project is the copy that the leader of a detached batch has.
    is_leader: bool,
    /// `None` unless the batch comes from a batch file.
    provenance: Option<ProvenanceCheck>,
    /// Cached listings of the inputs that all tasks of a job share, keyed by the job and by whether the agent is local.
    shared_listings: Mutex<BTreeMap<(JobId, bool), Arc<InputListing>>>,
}

/// An attempt to stage.
pub(crate) struct StagingRequest {
    pub worker: WorkerId,
    /// Whether the worker runs on this machine, and so reads input files in place.
    pub is_local: bool,
    /// Whether the worker has a single slot, so that its tasks must start in order.
    pub has_single_slot: bool,
    pub attempt: AttemptId,
    pub task: TaskId,
    pub attempt_count: u32,
    pub command: Box<CommandTask>,
}

/// The result of staging an attempt.
pub(crate) struct StagedAttempt {
    pub worker: WorkerId,
    pub attempt: AttemptId,
    pub task: TaskId,
    /// What `--reuse` recognizes the task by, including the files that it reads.
    pub signature: Option<TaskSignature>,
    pub prepared_start: Result<Box<PreparedStart>, TaskError>,
}

/// A start message, together with the attempt's input files and output validator.
#[derive(Debug)]
pub(crate) struct PreparedStart {
    pub message: ToAgent,
    pub file_sets: Vec<(FileSetId, Arc<InputListing>)>,
    /// Validates the output files that the worker returns.
    pub output_check: Option<OutputCheck>,
}

impl StagingRequest {
    fn into_start(self, files: &TaskFiles, file_sets: Vec<(FileSetId, Arc<InputListing>)>) -> Box<PreparedStart> {
        let Self { attempt, task, attempt_count, mut command, .. } = self;
        command.inputs = file_sets.iter().map(|(set_id, _)| *set_id).collect();
        command.outputs = files.outputs.iter().map(|output| output.pattern.clone()).collect();
        let optional_outputs = (0..).zip(&files.outputs).filter(|(_, output)| output.is_optional);
        command.optional_outputs = optional_outputs.map(|(index, _)| index).collect();
        let message = ToAgent::Start { attempt, task, attempt_count, payload: TaskPayload::Command(command) };
        Box::new(PreparedStart { message, file_sets, output_check: OutputCheck::new(files) })
    }
}

impl StagingContext {
    /// `committed_outputs` is shared with the code that commits output files.
    pub(crate) fn new(
        batch: &Batch,
        directory: &BatchDir,
        snapshot: SharedSnapshot,
        environments: &JobEnvironments,
        committed_outputs: SharedVersionIndex,
        hasher: InputHasher,
        named_files: Option<Arc<NamedFileWatch>>,
    ) -> Self {
        Self {
            environment_hashes: environments.hashes(batch, directory.path()),
            project_root: batch.root.clone(),
            is_leader: directory.journal().recovery_scope() != RecoveryScope::SameMachine,
            provenance: matches!(batch.kind, BatchKind::File(_))
                .then(|| ProvenanceCheck::new(batch, committed_outputs.clone())),
            omitted_outputs: OmittedOutputs::new(batch, committed_outputs.clone()),
            hasher,
            named_files,
            split_cache: SplitCache::default(),
            batch_dir: directory.path().to_owned(),
            references_project_files: snapshot
                .as_ref()
                .is_ok_and(|snapshot| snapshot.uncopied_files().next().is_some()),
            snapshot,
            checkpoints: Checkpoints::new(directory.path()),
            committed_outputs,
            journal: directory.journal().clone(),
            shared_listings: Mutex::default(),
        }
    }

    /// Reads the rows of a job that fans out, using blocking I/O.
    pub(crate) fn read_rows(&self, array: &DeferredArray) -> Result<NewRows, FanOutError> {
        rows::read(array, &self.committed_outputs, &self.project_root, &self.hasher.for_task())
    }

    /// Returns a task's signature without the files that it reads.
    pub(crate) fn definition(&self, task: TaskId, tasks: &dyn JobTasks) -> Option<TaskSignature> {
        let mut signature = tasks.signature(task.index)?;
        if let Some(hashes) = self.environment_hashes.get(&task.job) {
            signature.add_environment(*hashes);
        }
        Some(signature)
    }
}

impl TaskStaging {
    pub(crate) fn new(context: StagingContext, batch: &Batch, directory: &BatchDir) -> Self {
        let (staged_tx, staged_rx) = mpsc::unbounded_channel();
        Self {
            context: Arc::new(context),
            is_line_buffered: batch.output.mode.is_live(),
            reads: ReadQueue::new(Arc::clone(directory.system()), titan_platform::machine::cores().max(1)),
            pending: BTreeMap::new(),
            staged_rx,
            staged_tx,
            last_ordered_done: BTreeMap::new(),
        }
    }

    /// Starts staging an attempt. Returns the result immediately if there are no files to read and no earlier attempt
    /// to wait for. Otherwise [`TaskStaging::next`] returns it later.
    pub(crate) fn stage(&mut self, request: StagingRequest, tasks: &dyn JobTasks) -> Option<StagedAttempt> {
        let StagingRequest { worker, has_single_slot, attempt, task, .. } = request;
        let mut signature = self.context.definition(task, tasks);
        let to_staged =
            move |signature, prepared_start| StagedAttempt { worker, attempt, task, signature, prepared_start };
        let files = match tasks.files(task.index).and_then(|files| self.check_collisions(files)) {
            Ok(files) => files,
            Err(error) => return Some(to_staged(signature, Err(error))),
        };
        let mut sources = self.context.sources(task, tasks, files);
        sources.checkpoint_archive =
            request.command.checkpoint.as_ref().and_then(|_| self.context.checkpoints.find(task));
        if !sources.needs_listing() && sources.named_paths.local.is_empty() {
            let staged = to_staged(signature, Ok(request.into_start(&sources.files, Vec::new())));
            let must_wait = has_single_slot && self.pending.values().any(|pending_worker| *pending_worker == worker);
            if !must_wait {
                return Some(staged);
            }
            self.spawn(attempt, worker, /* is_ordered */ true, future::ready(staged));
            return None;
        }
        let context = Arc::clone(&self.context);
        let is_row_read_on_leader = context.is_leader && tasks.deferred_array().is_some();
        let is_ordered = has_single_slot || !sources.has_inputs() || sources.files.chunk.is_some();
        let read = self.reads.run(move || {
            let prepared_start = match context.prepare(request, sources, signature.as_mut()) {
                Err(TaskError::Input(error)) if is_row_read_on_leader => Err(error.on_leader().into()),
                result => result,
            };
            to_staged(signature, prepared_start)
        });
        self.spawn(attempt, worker, is_ordered, async move {
            read.await.unwrap_or_else(|source| to_staged(None, Err(TaskError::ReadAborted(source))))
        });
        None
    }

    /// Reads the rows of a job that fans out, on a blocking thread.
    pub(crate) fn read_rows(&self, tasks: Arc<dyn JobTasks>) -> oneshot::Receiver<Result<NewRows, FanOutError>> {
        let context = Arc::clone(&self.context);
        self.reads
            .run(move || context.read_rows(tasks.deferred_array().expect("only a deferred array has rows to read")))
    }

    pub(crate) fn versions(&self) -> &SharedVersionIndex {
        &self.context.committed_outputs
    }

    /// Stages an attempt in the background. A worker's ordered attempts are staged concurrently, but are returned in
    /// the order of these calls.
    fn spawn(
        &mut self,
        attempt: AttemptId,
        worker: WorkerId,
        is_ordered: bool,
        prepare: impl Future<Output = StagedAttempt> + Send + 'static,
    ) {
        self.pending.insert(attempt, worker);
        let (done_tx, done_rx) = is_ordered.then(oneshot::channel).unzip();
        let previous_done = done_rx.and_then(|done_rx| self.last_ordered_done.insert(worker, done_rx));
        let staged_tx = self.staged_tx.clone();
        tokio::spawn(boxed(async move {
            let staged = prepare.await;
            if let Some(previous_done) = previous_done {
                let _ = previous_done.await;
            }
            // Sending fails only after the driver has exited.
            let _ = staged_tx.send(staged);
            drop(done_tx);
        }));
    }

    /// Rejects a task that declares an output path on which two other tasks have already collided.
    fn check_collisions(&self, files: TaskFiles) -> Result<TaskFiles, TaskError> {
        let mut literal_paths =
            files.outputs.iter().filter(|output| !output.pattern.is_glob).map(DeclaredOutput::declared_path);
        match literal_paths.find(|path| self.context.committed_outputs.lock().has_task_conflict_at(path)) {
            Some(path) => Err(TaskError::ContestedOutput(path)),
            None => Ok(files),
        }
    }

    pub(crate) fn hasher(&self) -> &InputHasher {
        &self.context.hasher
    }

    pub(crate) fn checkpoints(&self) -> &Checkpoints {
        &self.context.checkpoints
    }

    /// Waits for the next attempt whose staging has finished.
    pub(crate) async fn next(&mut self) -> StagedAttempt {
        self.staged_rx.recv().await.expect("`staged_tx` keeps the channel open")
    }

    /// Like [`Self::next`], but does not wait.
    pub(crate) fn try_next(&mut self) -> Option<StagedAttempt> {
        self.staged_rx.try_recv().ok()
    }

    /// Withdraws an attempt. Returns true if it had not been sent to its worker yet.
    pub(crate) fn withdraw(&mut self, attempt: AttemptId) -> bool {
        self.pending.remove(&attempt).is_some()
    }

    /// Withdraws all attempts of a worker whose session has ended.
    pub(crate) fn withdraw_worker(&mut self, worker: WorkerId) {
        self.pending.retain(|_, pending_worker| *pending_worker != worker);
        self.last_ordered_done.remove(&worker);
    }
}
