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
use titan_manager::journal::{self, NoteKind, OutputNote, Remark};
use titan_platform::sync::lock;
use titan_project::files::check::OutputCheck;
use titan_project::files::chunk::{Divisions, Purpose, TaskChunk};
use titan_project::files::contents::{Contents, Listing};
use titan_project::files::implied::ImpliedDirectories;
use titan_project::files::view::View;
use titan_project::files::{Committed, InputError, TaskFiles, listing};
use titan_project::snapshot::Snapshot;
use titan_proto::command::{CHECKPOINT_ARCHIVE, CommandTask, VERSION_STORE};
use titan_proto::files::{BlobId, CACHE_REQUEST, Entry, EntryKind, FileSet};
use titan_proto::id::{AttemptId, Epoch, JobId, TaskId};
use titan_proto::message::{Part, ToAgent};
use titan_spec::paths::{Input, Output, bytes_of};
use titan_store::checkpoints::Checkpoints;
use titan_store::dir::BatchDir;
use titan_store::journal::Journal;
use titan_store::system::{System, blocking, boxed};
use titan_store::versions::VersionStore;
use tokio::sync::{Semaphore, mpsc, oneshot};

use crate::tasks::TaskError;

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
    snapshot: Result<Snapshot, Arc<InputError>>,
    /// True if the snapshot refers to files in the project, which outputs may replace.
    has_originals: bool,
    checkpoints: Checkpoints,
    contents: Contents,
    divisions: Divisions,
    committed: Committed,
    journal: Journal,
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
    pub files: Result<TaskFiles, TaskError>,
    pub has_shared_inputs: bool,
    /// Hash that identifies the task, excluding the contents of its inputs.
    pub identity: Option<BlobId>,
}

/// A prepared start, or the reason why staging failed.
pub(crate) struct StagedStart {
    pub worker: WorkerId,
    pub attempt: AttemptId,
    pub task: TaskId,
    /// Hash that identifies the task, including the contents of its inputs, followed by its aliases in earlier batches.
    pub identities: Vec<BlobId>,
    pub start: Result<Box<FullStart>, TaskError>,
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
        snapshot: Result<Snapshot, Arc<InputError>>,
        committed: Committed,
        identifies: bool,
    ) -> Self {
        let (done, staged) = mpsc::unbounded_channel();
        let shared = Shared {
            root,
            contents: Contents::new(VersionStore::of_batch(directory.path()), identifies),
            divisions: Divisions::default(),
            directory: directory.path().to_owned(),
            system: Arc::clone(directory.system()),
            has_originals: snapshot.as_ref().is_ok_and(|snapshot| snapshot.originals().next().is_some()),
            snapshot,
            checkpoints: Checkpoints::new(directory.path()),
            committed,
            journal: directory.journal().clone(),
            readers: Semaphore::new(titan_platform::machine::cores().max(1) as usize),
            shared_inputs: Mutex::default(),
        };
        Self { shared: Arc::new(shared), pending: SortedMap::new(), staged, done, last_ordered: SortedMap::new() }
    }

    /// Starts staging. Returns the result immediately if no files have to be read and no earlier start must come first.
    pub(crate) fn begin(&mut self, start: Start) -> Option<StagedStart> {
        let Start { worker, is_local, is_serial, attempt, task, tried, has_shared_inputs, mut command, .. } = start;
        let identity = start
            .identity
            .map(|it| self.shared.snapshot.as_ref().map_or(it, |snapshot| snapshot.with_environment(task.job, it)));
        let staged = move |identities, start| StagedStart { worker, attempt, task, identities, start };
        let files = match start.files.and_then(|files| self.check_collisions(files)) {
            Ok(files) => files,
            Err(problem) => return Some(staged(Vec::from_iter(identity), Err(problem))),
        };
        command.outputs = files.outputs.iter().map(|output| output.pattern.clone()).collect();
        let check = OutputCheck::new(&files);
        let checkpoint = command.checkpoint.as_ref().and_then(|_| self.shared.checkpoints.find(task));
        let full = move |command, sets| {
            let message = ToAgent::Start { attempt, task, tried, part: Part::Command(command) };
            Box::new(FullStart { message, sets, check })
        };
        let has_own_inputs = !files.inputs.is_empty() || !files.of_jobs.is_empty() || files.chunk.is_some();
        let reads_files = has_own_inputs || has_shared_inputs || checkpoint.is_some();
        if !reads_files && ImpliedDirectories::above_outputs(&files.outputs).is_empty() {
            let staged = staged(Vec::from_iter(identity), Ok(full(command, Vec::new())));
            let must_wait = is_serial && self.pending.values().any(|of| *of == worker);
            if !must_wait {
                return Some(staged);
            }
            self.spawn(attempt, worker, true, future::ready(staged));
            return None;
        }
        let shared = Arc::clone(&self.shared);
        self.spawn(attempt, worker, is_serial || !reads_files || files.chunk.is_some(), async move {
            let view = View::of(task, &files, &shared.committed.lock());
            let cache_request = view.passes_on_caches.then(|| Entry::directory(CACHE_REQUEST.to_vec()));
            let prepare = async {
                let of_job = has_shared_inputs.then(|| shared.shared_inputs(task.job, is_local)).transpose()?;
                let is_first_attempt = tried == 1 && attempt.epoch == Epoch(1);
                let purpose = Purpose { is_local, identifies: shared.contents.identifies(), is_first_attempt };
                let mut own = shared.own_inputs(task, tried, view, files.chunk, purpose).await?;
                let of_job_listing = of_job.as_ref().map(|(_, listing)| &**listing);
                let identities = identity.map(|it| identities(it, of_job_listing, &own)).unwrap_or_default();
                own.add_implied_directories(of_job_listing);
                shared.add_attachments(task, &mut own, is_local, checkpoint).await?;
                own.entries.extend(cache_request);
                let own = (!own.entries.is_empty()).then(|| (FileSet::Attempt(attempt), Arc::new(own)));
                let sets: Vec<_> = of_job.into_iter().chain(own).collect();
                command.inputs = sets.iter().map(|(set, _)| *set).collect();
                Ok(staged(identities, Ok(full(command, sets))))
            };
            prepare.await.unwrap_or_else(|problem| staged(Vec::new(), Err(problem)))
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
    fn check_collisions(&self, files: TaskFiles) -> Result<TaskFiles, TaskError> {
        let mut named = files.outputs.iter().filter(|output| !output.pattern.is_glob).map(Output::named);
        match named.find(|path| self.shared.committed.lock().is_contested(path)) {
            Some(path) => Err(TaskError::ContestedOutput(path)),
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

/// Combines the identity of a task with those of its inputs, once for each alias of the shared ones.
fn identities(of_task: BlobId, shared: Option<&Listing>, own: &Listing) -> Vec<BlobId> {
    let combine = |shared: Option<BlobId>| {
        let parts = [shared, (!own.entries.is_empty()).then_some(own.identity), Some(of_task)].into_iter().flatten();
        BlobId(parts.fold(Sha256::new(), |hash, part| hash.chain_update(part.0)).finalize().into())
    };
    let aliases = shared.iter().flat_map(|listing| &listing.aliases).copied().map(Some);
    [shared.map(|listing| listing.identity)].into_iter().chain(aliases).map(combine).collect()
}

impl Shared {
    async fn own_inputs(
        self: &Arc<Self>,
        task: TaskId,
        tried: u32,
        view: View,
        chunk: Option<TaskChunk>,
        purpose: Purpose,
    ) -> Result<Listing, TaskError> {
        let mut own = if view.is_empty() {
            Listing::default()
        } else {
            Arc::clone(self).read(task, view, purpose.is_local, tried).await?
        };
        if let Some(chunk) = chunk {
            let chunk = Arc::clone(self).read_chunk(chunk, purpose).await?;
            own.identify_with(&chunk);
            own.append(chunk);
        }
        Ok(own)
    }

    /// Adds the entries that are not part of a task's identity.
    async fn add_attachments(
        self: &Arc<Self>,
        task: TaskId,
        own: &mut Listing,
        is_local: bool,
        checkpoint: Option<PathBuf>,
    ) -> Result<(), TaskError> {
        if is_local && (self.has_originals || own.entries.iter().any(|entry| entry.blob().is_some())) {
            let kind = EntryKind::Link { target: bytes_of(self.contents.store.directory()).to_vec() };
            own.entries.push(Entry { kind, ..Entry::directory(VERSION_STORE.to_vec()) });
        }
        if let Some(archive) = checkpoint {
            let text = archive.into_os_string().into_vec();
            let place = Some(CHECKPOINT_ARCHIVE.to_vec());
            let view = View::of_inputs(vec![Input { text, is_glob: false, anchor: 0, place }]);
            own.append(Arc::clone(self).read(task, view, is_local, 1).await?);
        }
        Ok(())
    }

    fn shared_inputs(&self, job: JobId, is_local: bool) -> Result<(FileSet, Arc<Listing>), TaskError> {
        let snapshot = self.snapshot.as_ref().map_err(|error| TaskError::Snapshot(Arc::clone(error)))?;
        let job = snapshot.first_sharer(job).unwrap_or(job);
        let list = || Arc::new(snapshot.listing(job, &self.root, &self.directory, is_local));
        Ok((FileSet::Job(job), Arc::clone(lock(&self.shared_inputs).entry((job, is_local)).or_insert_with(list))))
    }

    async fn read_chunk(self: Arc<Self>, chunk: TaskChunk, purpose: Purpose) -> Result<Listing, TaskError> {
        let shared = Arc::clone(&self);
        let _permit = shared.readers.acquire().await;
        let read = blocking(&*shared.system, move || chunk.describe(&self.root, &self.divisions, purpose));
        Ok(read.await.map_err(|source| TaskError::ReadAborted { subject: "chunk", source })??)
    }

    fn note(&self, task: TaskId, remark: Remark, path: &[u8]) {
        let note = OutputNote { task, path: path.to_vec(), kind: NoteKind::Remark(remark) };
        if self.committed.lock().add_note(&note) {
            self.journal.write([journal::Entry::Output(note)], None);
        }
    }

    async fn read(self: Arc<Self>, task: TaskId, view: View, is_local: bool, tried: u32) -> Result<Listing, TaskError> {
        let shared = Arc::clone(&self);
        let _permit = shared.readers.acquire().await;
        let read = move || {
            let inputs = view.local_inputs(&self.root);
            let mut reads = 1;
            loop {
                // A missing file that was named explicitly is an error. One that was only discovered may have been
                // renamed since the previous pass, so later passes take only files that stay in place.
                let locals = match (tried + reads).saturating_sub(2) {
                    0 => listing::list(&self.root, &inputs)?,
                    moves => listing::list_settled(&self.root, &inputs, SETTLE_DELAY * moves.min(MAX_SETTLE_FACTOR))?,
                };
                match view.describe(locals, &self.root, &self.contents.for_task(), is_local, &|remark, path| {
                    self.note(task, remark, path);
                }) {
                    // Files may also have moved while they were read, so they are listed again.
                    Err(_) if reads < MAX_READS => reads += 1,
                    described => return described,
                }
            }
        };
        Ok(blocking(&*shared.system, read)
            .await
            .map_err(|source| TaskError::ReadAborted { subject: "inputs", source })??)
    }
}
