//! Stages attempts. After the manager has decided to start an attempt, and before the attempt is sent to its worker,
//! its input files are listed and hashed on background threads.
//!
//! Staging also completes a task's signature, by which results are reused across batches.

mod read_queue;

use std::collections::BTreeMap;
use std::future;
use std::sync::Arc;

use titan_manager::WorkerId;
use titan_project::files::check::OutputCheck;
use titan_project::files::contents::InputHasher;
use titan_project::files::{SharedVersionIndex, TaskFiles};
use titan_project::reads::ProjectScope;
use titan_project::reuse::TaskSignature;
use titan_project::staging::{Attempt, FileSet, InputStager, StagedInputs};
use titan_proto::command::CommandTask;
use titan_proto::id::{AttemptId, TaskId};
use titan_proto::message::{TaskPayload, ToAgent};
use titan_spec::batch::Batch;
use titan_spec::paths::DeclaredOutput;
use titan_store::checkpoints::Checkpoints;
use titan_store::dir::BatchDir;
use titan_system::boxed;
use tokio::sync::{mpsc, oneshot};

use super::failure_outputs::HeldReads;
use crate::tasks::rows::{self, FanOutError, NewRows};
use crate::tasks::{JobTasks, TaskError};
use read_queue::ReadQueue;

/// Tracks the attempts that are being staged.
pub(crate) struct TaskStaging {
    stager: Arc<InputStager>,
    checkpoints: Checkpoints,
    /// Whether the user sees each line of output at once.
    pub(crate) is_line_buffered: bool,
    reads: ReadQueue,
    pub(super) held: HeldReads,
    /// Attempts that have not been sent to their workers yet.
    pending: BTreeMap<AttemptId, WorkerId>,
    /// Holds one item per attempt, so the manager's limit on the attempts of each worker bounds it.
    staged_rx: mpsc::UnboundedReceiver<StagedAttempt>,
    staged_tx: mpsc::UnboundedSender<StagedAttempt>,
    /// For each worker, a channel that closes once its latest ordered attempt is staged. An attempt is *ordered* if it
    /// must not overtake the worker's earlier ordered attempts, so the next one waits on this channel.
    last_ordered_done: BTreeMap<WorkerId, oneshot::Receiver<()>>,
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
    pub file_sets: Vec<FileSet>,
    /// Validates the output files that the worker returns.
    pub output_check: Option<OutputCheck>,
}

impl StagingRequest {
    fn into_start(self, files: &TaskFiles, file_sets: Vec<FileSet>) -> Box<PreparedStart> {
        let Self { attempt, task, attempt_count, mut command, .. } = self;
        command.inputs = file_sets.iter().map(|(set_id, _)| *set_id).collect();
        command.outputs = files.outputs.iter().map(|output| output.pattern.clone()).collect();
        let optional_outputs = (0..).zip(&files.outputs).filter(|(_, output)| output.is_optional);
        command.optional_outputs = optional_outputs.map(|(index, _)| index).collect();
        let updated_outputs = (0..).zip(&files.outputs).filter(|(_, output)| files.may_leave_unchanged(output));
        command.updated_outputs = updated_outputs.map(|(index, _)| index).collect();
        let failure_outputs = files.outputs.iter().filter(|output| output.is_always);
        command.failure_outputs = failure_outputs.map(|output| output.pattern.clone()).collect();
        command.dangling_links = file_sets.iter().flat_map(|(_, listing)| listing.dangling_links.clone()).collect();
        let message = ToAgent::Start { attempt, task, attempt_count, payload: TaskPayload::Command(command) };
        Box::new(PreparedStart { message, file_sets, output_check: OutputCheck::new(files) })
    }
}

impl TaskStaging {
    pub(crate) fn new(stager: InputStager, batch: &Batch, directory: &BatchDir) -> Self {
        let (staged_tx, staged_rx) = mpsc::unbounded_channel();
        Self {
            stager: Arc::new(stager),
            checkpoints: Checkpoints::new(directory.path()),
            is_line_buffered: batch.output.mode.is_live(),
            reads: ReadQueue::new(Arc::clone(directory.system()), titan_platform::machine::cores().max(1)),
            held: HeldReads::default(),
            pending: BTreeMap::new(),
            staged_rx,
            staged_tx,
            last_ordered_done: BTreeMap::new(),
        }
    }

    /// Starts staging an attempt. Returns the result immediately if there are no files to read and no earlier attempt
    /// to wait for. Otherwise [`TaskStaging::next`] returns it later.
    pub(crate) fn stage(&mut self, mut request: StagingRequest, tasks: &Arc<dyn JobTasks>) -> Option<StagedAttempt> {
        let StagingRequest { worker, has_single_slot, attempt, task, .. } = request;
        let mut signature =
            tasks.signature(task.index).map(|signature| self.stager.with_environment(task.job, signature));
        let to_staged =
            move |signature, prepared_start| StagedAttempt { worker, attempt, task, signature, prepared_start };
        let files = match tasks.files(task.index).and_then(|files| self.check_collisions(files)) {
            Ok(files) => files,
            Err(error) => return Some(to_staged(signature, Err(error))),
        };
        let checkpoint_archive = request.command.checkpoint.as_ref().and_then(|_| self.checkpoints.find(task));
        if checkpoint_archive.is_none() && !self.stager.has_work(&files) {
            let staged = to_staged(signature, Ok(request.into_start(&files, Vec::new())));
            let must_wait = has_single_slot && self.pending.values().any(|pending_worker| *pending_worker == worker);
            if !must_wait {
                return Some(staged);
            }
            self.spawn(attempt, worker, /* is_ordered */ true, future::ready(staged));
            return None;
        }
        let (stager, tasks) = (Arc::clone(&self.stager), Arc::clone(tasks));
        let is_row_read_on_leader =
            matches!(stager.scope(), ProjectScope::UploadedCopy) && tasks.deferred_array().is_some();
        let receives_files = files.receives_files() || checkpoint_archive.is_some();
        let is_ordered = has_single_slot || !receives_files || files.chunk().is_some();
        let read = self.reads.run(move || {
            let attempt =
                Attempt { id: attempt, count: request.attempt_count, is_local: request.is_local, checkpoint_archive };
            let prepared_start = match stager.stage(task, &files, &attempt, signature.as_mut()) {
                Ok(StagedInputs { file_sets, lists, read_only }) => {
                    request.command.read_only_inputs = read_only;
                    if !lists.is_empty() {
                        tasks.set_input_lists(task.index, &lists, &mut request.command);
                    }
                    Ok(request.into_start(&files, file_sets))
                }
                Err(error) if is_row_read_on_leader => Err(error.on_leader().into()),
                Err(error) => Err(error.into()),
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
        let stager = Arc::clone(&self.stager);
        self.reads
            .run(move || rows::read(tasks.deferred_array().expect("only a deferred array has rows to read"), &stager))
    }

    pub(crate) fn versions(&self) -> &SharedVersionIndex {
        &self.stager.versions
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
        match literal_paths.find(|path| self.stager.versions.lock().has_task_conflict_at(path)) {
            Some(path) => Err(TaskError::ContestedOutput(path.as_path().to_owned())),
            None => Ok(files),
        }
    }

    pub(crate) fn hasher(&self) -> &InputHasher {
        &self.stager.hasher
    }

    pub(crate) fn checkpoints(&self) -> &Checkpoints {
        &self.checkpoints
    }

    /// Waits for the next attempt whose staging has finished.
    pub(crate) async fn next(&mut self) -> StagedAttempt {
        self.staged_rx.recv().await.expect("`staged_tx` keeps the channel open")
    }

    /// Like [`Self::next`], but does not wait.
    pub(crate) fn try_next(&mut self) -> Option<StagedAttempt> {
        self.staged_rx.try_recv().ok()
    }

    /// Makes an attempt that is staged later count as not sent yet.
    pub(super) fn reserve(&mut self, request: &StagingRequest) {
        self.pending.insert(request.attempt, request.worker);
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
