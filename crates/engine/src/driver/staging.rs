//! Stages attempts. After the manager has decided to start an attempt, and before the attempt is sent to its worker,
//! its input files are listed and hashed on background threads.
//!
//! Staging also computes a task's *identity*: a hash of its command and inputs, by which results are reused across
//! batches.

use std::collections::BTreeMap;
use std::future;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use titan_manager::WorkerId;
use titan_manager::journal::{self, OutputCaveat, OutputNote, OutputNoteKind};
use titan_platform::sync::lock;
use titan_project::files::check::OutputCheck;
use titan_project::files::chunk::{ChunkOptions, SplitCache, TaskChunk};
use titan_project::files::contents::{InputHasher, InputListing};
use titan_project::files::implied_dirs::ImpliedDirectories;
use titan_project::files::view::InputView;
use titan_project::files::{InputError, SharedVersionIndex, TaskFiles, listing};
use titan_project::snapshot::InputSnapshot;
use titan_proto::command::{CHECKPOINT_ARCHIVE_PATH, CommandTask, VERSION_STORE_PATH};
use titan_proto::files::{BlobId, CACHE_REQUEST_PATH, FileEntry, FileEntryKind, FileSetId};
use titan_proto::id::{AttemptId, Epoch, JobId, TaskId};
use titan_proto::message::{TaskPayload, ToAgent};
use titan_spec::paths::{DeclaredInput, DeclaredOutput, path_to_bytes};
use titan_store::checkpoints::Checkpoints;
use titan_store::dir::BatchDir;
use titan_store::journal::BatchJournal;
use titan_store::versions::VersionStore;
use titan_system::{System, boxed, run_blocking};
use tokio::sync::{Semaphore, mpsc, oneshot};

use crate::tasks::TaskError;

/// Maximum number of passes over an attempt's inputs. A pass can fail if the files are modified concurrently.
const MAX_READ_PASSES: u32 = 4;
/// Delay between two scans of the inputs when they are read again, in a later pass or a later attempt. Only files that
/// exist in both scans are listed. The delay is multiplied by the number of retries.
const SETTLE_DELAY: Duration = Duration::from_millis(50);
/// Maximum multiplier of `SETTLE_DELAY`.
const MAX_SETTLE_FACTOR: u32 = 10;

/// Tracks the attempts that are being staged.
pub(crate) struct TaskStaging {
    context: Arc<StagingContext>,
    /// Attempts that have not been sent to their workers yet.
    pending: BTreeMap<AttemptId, WorkerId>,
    staged_rx: mpsc::UnboundedReceiver<StagedAttempt>,
    staged_tx: mpsc::UnboundedSender<StagedAttempt>,
    /// For each worker, a channel that closes once its latest ordered attempt is staged. An attempt is *ordered* if it
    /// must not overtake the worker's earlier ordered attempts, so the next one waits on this channel.
    last_ordered_done: BTreeMap<WorkerId, oneshot::Receiver<()>>,
}

struct StagingContext {
    system: Arc<dyn System>,
    project_root: PathBuf,
    batch_dir: PathBuf,
    /// The snapshot of the inputs that all tasks of a job share, or the error from opening it.
    snapshot: Result<InputSnapshot, Arc<InputError>>,
    /// Whether the snapshot refers directly to files in the project, which outputs may replace.
    references_project_files: bool,
    checkpoints: Checkpoints,
    hasher: InputHasher,
    /// Caches the chunk boundaries of input files that are split among tasks.
    split_cache: SplitCache,
    /// The versions of the output files that tasks have committed so far.
    committed_outputs: SharedVersionIndex,
    journal: BatchJournal,
    /// Limits how many threads read files at once.
    read_permits: Semaphore,
    /// Cached listings of the inputs that all tasks of a job share, keyed by the job and by whether the agent is local.
    shared_listings: Mutex<BTreeMap<(JobId, bool), Arc<InputListing>>>,
}

/// An attempt to stage.
pub(crate) struct StagingRequest {
    pub worker: WorkerId,
    /// Whether the worker runs on this machine, and so reads input files in place.
    pub is_local: bool,
    /// Whether the worker's agent is from the manager's build. An agent that was taken over may be older.
    pub is_own_build: bool,
    /// Whether the worker has a single slot, so that its tasks must start in order.
    pub has_single_slot: bool,
    pub attempt: AttemptId,
    pub task: TaskId,
    pub attempt_count: u32,
    pub command: Box<CommandTask>,
    pub files: Result<TaskFiles, TaskError>,
    pub has_shared_inputs: bool,
    /// Hash of the task without the contents of its inputs. Staging adds those contents to form the task's identity.
    pub partial_identity: Option<BlobId>,
}

/// The result of staging an attempt.
pub(crate) struct StagedAttempt {
    pub worker: WorkerId,
    pub attempt: AttemptId,
    pub task: TaskId,
    /// The task's identity, including the contents of its inputs, followed by any equivalent identities from earlier
    /// batches.
    pub identities: Vec<BlobId>,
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

impl TaskStaging {
    /// Creates the staging state for a batch whose paths are relative to `project_root`.
    ///
    /// `committed_outputs` is shared with the code that commits output files. If `always_hash_inputs` is set, inputs
    /// are hashed even for agents that read them in place.
    pub(crate) fn new(
        project_root: PathBuf,
        directory: &BatchDir,
        snapshot: Result<InputSnapshot, Arc<InputError>>,
        committed_outputs: SharedVersionIndex,
        always_hash_inputs: bool,
    ) -> Self {
        let (staged_tx, staged_rx) = mpsc::unbounded_channel();
        let context = StagingContext {
            project_root,
            hasher: InputHasher::new(VersionStore::new(directory.path()), always_hash_inputs),
            split_cache: SplitCache::default(),
            batch_dir: directory.path().to_owned(),
            system: Arc::clone(directory.system()),
            references_project_files: snapshot
                .as_ref()
                .is_ok_and(|snapshot| snapshot.uncopied_files().next().is_some()),
            snapshot,
            checkpoints: Checkpoints::new(directory.path()),
            committed_outputs,
            journal: directory.journal().clone(),
            read_permits: Semaphore::new(titan_platform::machine::cores().max(1) as usize),
            shared_listings: Mutex::default(),
        };
        Self {
            context: Arc::new(context),
            pending: BTreeMap::new(),
            staged_rx,
            staged_tx,
            last_ordered_done: BTreeMap::new(),
        }
    }

    /// Starts staging an attempt. Returns the result immediately if there are no files to read and no earlier attempt
    /// to wait for. Otherwise [`TaskStaging::next`] returns it later.
    pub(crate) fn stage(&mut self, request: StagingRequest) -> Option<StagedAttempt> {
        let StagingRequest {
            worker,
            is_local,
            is_own_build,
            has_single_slot,
            attempt,
            task,
            attempt_count,
            has_shared_inputs,
            mut command,
            ..
        } = request;
        let partial_identity = request.partial_identity.map(|partial_identity| {
            self.context.snapshot.as_ref().map_or(partial_identity, |snapshot| {
                snapshot.combine_with_python_environment(task.job, partial_identity)
            })
        });
        let to_staged =
            move |identities, prepared_start| StagedAttempt { worker, attempt, task, identities, prepared_start };
        let files = match request.files.and_then(|files| self.check_collisions(files)) {
            Ok(files) => files,
            Err(error) => return Some(to_staged(Vec::from_iter(partial_identity), Err(error))),
        };
        command.outputs = files.outputs.iter().map(|output| output.pattern.clone()).collect();
        let output_check = OutputCheck::new(&files);
        let checkpoint_archive = command.checkpoint.as_ref().and_then(|_| self.context.checkpoints.find(task));
        let to_prepared_start = move |command, file_sets| {
            let message = ToAgent::Start { attempt, task, attempt_count, payload: TaskPayload::Command(command) };
            Box::new(PreparedStart { message, file_sets, output_check })
        };
        let has_task_inputs = !files.inputs.is_empty() || !files.input_jobs.is_empty() || files.chunk.is_some();
        let reads_files = has_task_inputs || has_shared_inputs || checkpoint_archive.is_some();
        if !reads_files && ImpliedDirectories::for_outputs(&files.outputs).is_empty() {
            // Without input files, the partial identity is the task's complete identity.
            let staged = to_staged(Vec::from_iter(partial_identity), Ok(to_prepared_start(command, Vec::new())));
            let must_wait = has_single_slot && self.pending.values().any(|pending_worker| *pending_worker == worker);
            if !must_wait {
                return Some(staged);
            }
            self.spawn(attempt, worker, /* is_ordered */ true, future::ready(staged));
            return None;
        }
        let context = Arc::clone(&self.context);
        self.spawn(attempt, worker, has_single_slot || !reads_files || files.chunk.is_some(), async move {
            let input_view = InputView::for_task(task, &files, &context.committed_outputs.lock());
            // This reserved entry asks the agent to send the task's cache directories back with its outputs.
            let cache_request =
                input_view.must_send_back_caches.then(|| FileEntry::directory(CACHE_REQUEST_PATH.to_vec()));
            let prepare = async {
                let job_file_set =
                    has_shared_inputs.then(|| context.list_shared_inputs(task.job, is_local)).transpose()?;
                let is_first_attempt = attempt_count == 1 && attempt.epoch == Epoch(1);
                let chunk_options = ChunkOptions {
                    is_local,
                    needs_hash_for_reuse: context.hasher.needs_hash_for_reuse(),
                    is_first_attempt,
                    single_use_id: is_own_build.then(|| BlobId::single_use(attempt)),
                };
                let mut task_listing =
                    context.list_task_inputs(task, attempt_count, input_view, files.chunk, chunk_options).await?;
                let job_listing = job_file_set.as_ref().map(|(_, listing)| &**listing);
                let identities = partial_identity
                    .map(|partial_identity| combine_identities(partial_identity, job_listing, &task_listing))
                    .unwrap_or_default();
                task_listing.move_implied_directories_to_entries(job_listing);
                context.add_auxiliary_entries(task, &mut task_listing, is_local, checkpoint_archive).await?;
                task_listing.entries.extend(cache_request);
                let task_file_set =
                    (!task_listing.entries.is_empty()).then(|| (FileSetId::Attempt(attempt), Arc::new(task_listing)));
                let file_sets: Vec<_> = job_file_set.into_iter().chain(task_file_set).collect();
                command.inputs = file_sets.iter().map(|(set_id, _)| *set_id).collect();
                Ok(to_staged(identities, Ok(to_prepared_start(command, file_sets))))
            };
            prepare.await.unwrap_or_else(|error| to_staged(Vec::new(), Err(error)))
        });
        None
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

/// Computes a task's identities by hashing its `partial_identity` together with the identities of its inputs.
///
/// The first hash uses the identity of the job's shared inputs. One more follows for each alias of that identity, that
/// is, each identity from an earlier batch that counts as equal.
fn combine_identities(
    partial_identity: BlobId,
    job_listing: Option<&InputListing>,
    task_listing: &InputListing,
) -> Vec<BlobId> {
    let combine = |job_identity: Option<BlobId>| {
        let parts =
            [job_identity, (!task_listing.entries.is_empty()).then_some(task_listing.identity), Some(partial_identity)]
                .into_iter()
                .flatten();
        BlobId::of_parts(parts)
    };
    let aliases = job_listing.iter().flat_map(|listing| &listing.identity_aliases).copied().map(Some);
    [job_listing.map(|listing| listing.identity)].into_iter().chain(aliases).map(combine).collect()
}

impl StagingContext {
    /// Lists a task's own inputs, including its chunk of a split file.
    async fn list_task_inputs(
        self: &Arc<Self>,
        task: TaskId,
        attempt_count: u32,
        input_view: InputView,
        chunk: Option<TaskChunk>,
        chunk_options: ChunkOptions,
    ) -> Result<InputListing, TaskError> {
        let mut task_listing = if input_view.is_empty() {
            InputListing::default()
        } else {
            Arc::clone(self).list_inputs(task, input_view, chunk_options.is_local, attempt_count).await?
        };
        if let Some(chunk) = chunk {
            let chunk_listing = Arc::clone(self).list_chunk(chunk, chunk_options).await?;
            task_listing.extend_identity(&chunk_listing);
            task_listing.extend_entries(chunk_listing);
        }
        Ok(task_listing)
    }

    /// Adds the entries that do not affect the task's identity. One is a symlink to the version store, where a local
    /// agent finds input files that have since been replaced. The other is the task's checkpoint archive.
    async fn add_auxiliary_entries(
        self: &Arc<Self>,
        task: TaskId,
        task_listing: &mut InputListing,
        is_local: bool,
        checkpoint_archive: Option<PathBuf>,
    ) -> Result<(), TaskError> {
        if is_local
            && (self.references_project_files || task_listing.entries.iter().any(|entry| entry.blob().is_some()))
        {
            let kind = FileEntryKind::Symlink { target: path_to_bytes(self.hasher.version_store.directory()).to_vec() };
            task_listing.entries.push(FileEntry { kind, ..FileEntry::directory(VERSION_STORE_PATH.to_vec()) });
        }
        if let Some(archive) = checkpoint_archive {
            let local_path = archive.into_os_string().into_vec();
            let destination = Some(CHECKPOINT_ARCHIVE_PATH.to_vec());
            let input_view =
                InputView::from_inputs(vec![DeclaredInput { local_path, is_glob: false, prefix_len: 0, destination }]);
            task_listing
                .extend_entries(Arc::clone(self).list_inputs(task, input_view, is_local, /* attempt_count */ 1).await?);
        }
        Ok(())
    }

    fn list_shared_inputs(&self, job: JobId, is_local: bool) -> Result<(FileSetId, Arc<InputListing>), TaskError> {
        let snapshot = self.snapshot.as_ref().map_err(|error| TaskError::Snapshot(Arc::clone(error)))?;
        let job = snapshot.first_job_with_same_inputs(job).unwrap_or(job);
        let build_listing = || Arc::new(snapshot.build_listing(job, &self.project_root, &self.batch_dir, is_local));
        Ok((
            FileSetId::Job(job),
            Arc::clone(lock(&self.shared_listings).entry((job, is_local)).or_insert_with(build_listing)),
        ))
    }

    async fn list_chunk(
        self: Arc<Self>,
        chunk: TaskChunk,
        chunk_options: ChunkOptions,
    ) -> Result<InputListing, TaskError> {
        let context = Arc::clone(&self);
        let _permit = context.read_permits.acquire().await;
        let read = run_blocking(&*context.system, move || {
            chunk.build_listing(&self.project_root, &self.split_cache, chunk_options)
        });
        Ok(read.await.map_err(|source| TaskError::ReadAborted { subject: "chunk", source })??)
    }

    /// Journals a caveat, unless it is already recorded. The caveat warns that `path`, an output of an upstream task
    /// that `task` reads, may differ from what a local run would have produced.
    fn record_caveat(&self, task: TaskId, caveat: OutputCaveat, path: &[u8]) {
        let note = OutputNote { task, path: path.to_vec(), kind: OutputNoteKind::Caveat(caveat) };
        if self.committed_outputs.lock().add_note(&note) {
            self.journal.append_and_flush([journal::JournalEntry::Output(note)], None);
        }
    }

    /// Lists and hashes the files of `input_view` on a blocking thread, in up to `MAX_READ_PASSES` passes.
    async fn list_inputs(
        self: Arc<Self>,
        task: TaskId,
        input_view: InputView,
        is_local: bool,
        attempt_count: u32,
    ) -> Result<InputListing, TaskError> {
        let context = Arc::clone(&self);
        let _permit = context.read_permits.acquire().await;
        let read = move || {
            let inputs = input_view.inputs_to_list(&self.project_root);
            let mut pass = 1;
            loop {
                // A missing file is an error if it was declared explicitly. A discovered file may just have been
                // renamed since the previous pass, so retries list only the files that exist in two successive scans.
                // `attempt_count` and `pass` both start at 1, so subtracting 2 gives the number of retries.
                let local_files = match (attempt_count + pass).saturating_sub(2) {
                    0 => listing::list(&self.project_root, &inputs)?,
                    retry_count => listing::list_without_transient_files(
                        &self.project_root,
                        &inputs,
                        SETTLE_DELAY * retry_count.min(MAX_SETTLE_FACTOR),
                    )?,
                };
                match input_view.build_listing(
                    local_files,
                    &self.project_root,
                    &self.hasher.for_task(),
                    is_local,
                    &|caveat, path| {
                        self.record_caveat(task, caveat, path);
                    },
                ) {
                    // A file may have moved while it was being read, so list the files again.
                    Err(_) if pass < MAX_READ_PASSES => pass += 1,
                    result => return result,
                }
            }
        };
        Ok(run_blocking(&*context.system, read)
            .await
            .map_err(|source| TaskError::ReadAborted { subject: "inputs", source })??)
    }
}
