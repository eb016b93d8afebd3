//! Lists, hashes and examines the files of one attempt, using blocking I/O.

use std::cell::RefCell;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use titan_manager::journal::{self, OutputCaveat, OutputNote, OutputNoteKind};
use titan_platform::sync::lock;
use titan_project::files::chunk::{ChunkOptions, TaskChunk};
use titan_project::files::contents::InputListing;
use titan_project::files::implied_dirs::ImpliedDirectories;
use titan_project::files::named::NamedPaths;
use titan_project::files::provenance::TaskInputs;
use titan_project::files::view::InputView;
use titan_project::files::{TaskFiles, listing};
use titan_project::reuse::TaskSignature;
use titan_proto::command::{CHECKPOINT_ARCHIVE_PATH, VERSION_STORE_PATH};
use titan_proto::files::{BlobId, CACHE_REQUEST_PATH, FileEntry, FileEntryKind, FileSetId};
use titan_proto::id::{Epoch, JobId, TaskId};
use titan_spec::paths::{DeclaredInput, path_to_bytes};

use super::{PreparedStart, StagingContext, StagingRequest};
use crate::tasks::{JobTasks, TaskError};

/// Maximum number of passes over an attempt's inputs. A pass can fail if the files are modified concurrently.
const MAX_READ_PASSES: u32 = 4;
/// Delay between two scans of the inputs when they are read again, in a later pass or a later attempt. Only files that
/// exist in both scans are listed. The delay is multiplied by the number of retries.
const SETTLE_DELAY: Duration = Duration::from_millis(50);
/// Maximum multiplier of `SETTLE_DELAY`.
const MAX_SETTLE_FACTOR: u32 = 10;

/// The warnings about the files that a task reads, each with its path.
pub(crate) type InputCaveats = Vec<(OutputCaveat, Vec<u8>)>;

/// What a task's inputs are listed for.
#[derive(Clone, Copy)]
enum Purpose<'a> {
    Attempt(&'a StagingRequest),
    /// Only the signature is needed, so temporary outputs may be absent.
    Plan,
}

struct TaskListings {
    shared: Option<(FileSetId, Arc<InputListing>)>,
    own: InputListing,
    must_send_back_caches: bool,
    caveats: InputCaveats,
}

/// Everything from which an attempt can get files.
pub(super) struct InputSources {
    pub(super) files: TaskFiles,
    pub(super) has_shared_inputs: bool,
    pub(super) checkpoint_archive: Option<PathBuf>,
    pub(super) named_paths: NamedPaths,
}

impl InputSources {
    /// Returns true if files are sent to the attempt.
    pub(super) fn has_inputs(&self) -> bool {
        let TaskFiles { inputs, input_jobs, input_joins, chunk, .. } = &self.files;
        let has_own_inputs = !inputs.is_empty() || !input_jobs.is_empty() || !input_joins.is_empty() || chunk.is_some();
        has_own_inputs || self.has_shared_inputs || self.checkpoint_archive.is_some()
    }

    /// Returns true if files or directories are sent to the attempt.
    pub(super) fn needs_listing(&self) -> bool {
        self.has_inputs() || !ImpliedDirectories::for_outputs(&self.files.outputs).is_empty()
    }
}

impl StagingContext {
    /// Returns the sources of a task's inputs, without a checkpoint.
    pub(super) fn sources(&self, task: TaskId, tasks: &dyn JobTasks, files: TaskFiles) -> InputSources {
        let mut named_paths = self.provenance.as_ref().map(|_| tasks.named_paths(task.index)).unwrap_or_default();
        if self.named_files.is_none() {
            named_paths.local.clear();
        }
        InputSources { files, has_shared_inputs: tasks.has_shared_inputs(), checkpoint_archive: None, named_paths }
    }

    /// Adds the files that a task would read to its `signature`, without staging an attempt.
    pub(crate) fn sign(
        &self,
        task: TaskId,
        tasks: &dyn JobTasks,
        signature: &mut TaskSignature,
    ) -> Result<InputCaveats, TaskError> {
        let sources = self.sources(task, tasks, tasks.files(task.index)?);
        Ok(self.list_and_sign(task, &sources, Purpose::Plan, Some(signature))?.caveats)
    }

    /// Builds the start message of an attempt, and adds the files that the task reads to its `signature`.
    pub(super) fn prepare(
        &self,
        request: StagingRequest,
        sources: InputSources,
        signature: Option<&mut TaskSignature>,
    ) -> Result<Box<PreparedStart>, TaskError> {
        let StagingRequest { is_local, attempt, task, .. } = request;
        let TaskListings { shared, mut own, must_send_back_caches, caveats } =
            self.list_and_sign(task, &sources, Purpose::Attempt(&request), signature)?;
        for (caveat, path) in caveats {
            self.record_caveat(task, caveat, path);
        }
        own.digests = Vec::new();
        own.move_implied_directories_to_entries(shared.as_ref().map(|(_, listing)| &**listing));
        self.add_auxiliary_entries(task, &mut own, is_local && sources.needs_listing(), sources.checkpoint_archive)?;
        // This reserved entry asks the agent to send the task's cache directories back with its outputs.
        own.entries.extend(must_send_back_caches.then(|| FileEntry::directory(CACHE_REQUEST_PATH.to_vec())));
        let own = (!own.entries.is_empty()).then(|| (FileSetId::Attempt(attempt), Arc::new(own)));
        Ok(request.into_start(&sources.files, shared.into_iter().chain(own).collect()))
    }

    fn list_and_sign(
        &self,
        task: TaskId,
        sources: &InputSources,
        purpose: Purpose<'_>,
        signature: Option<&mut TaskSignature>,
    ) -> Result<TaskListings, TaskError> {
        let InputSources { files, named_paths, .. } = sources;
        let (is_local, attempt_count) = match purpose {
            Purpose::Attempt(request) => (request.is_local, request.attempt_count),
            Purpose::Plan => (true, 1),
        };
        let mut view = InputView::for_task(task, files, &self.committed_outputs.lock());
        view.allows_absent_files = matches!(purpose, Purpose::Plan);
        let shared = if sources.has_shared_inputs { Some(self.list_shared_inputs(task.job, is_local)?) } else { None };
        let shared_listing = shared.as_ref().map(|(_, listing)| &**listing);
        let hidden_files = self.omitted_outputs.hidden_from(task);
        if let Some(listing) = shared_listing {
            view.hidden_shared_paths = hidden_files.in_shared_inputs(listing);
        }
        let stdin_paths = files.chunk.iter().map(|chunk| &*chunk.path).chain(files.stdin_in_project.as_deref());
        hidden_files.require(view.required_project_paths().chain(stdin_paths))?;
        if self.is_leader
            && let Some(provenance) = &self.provenance
        {
            provenance.require_uploaded(task, files)?;
        }
        let (mut own, mut caveats) =
            if view.is_empty() { Default::default() } else { self.list_inputs(task, &view, is_local, attempt_count)? };
        if let Some(chunk) = &files.chunk {
            self.add_chunk(task, chunk, purpose, &mut own)?;
        }
        let mut named_files = Arc::default();
        if let Some(watch) = &self.named_files
            && !named_paths.local.is_empty()
        {
            named_files = Arc::new(watch.observe(task, &named_paths.local, &self.committed_outputs));
            if let Purpose::Attempt(_) = purpose {
                watch.on_task_started(task, Arc::clone(&named_files));
            }
        }
        let inputs = TaskInputs {
            task,
            files,
            view: &view,
            named_files: &named_files,
            paths_in_copy: &named_paths.in_copy,
            unproduced_paths: std::mem::take(&mut own.unproduced_paths),
            shared_listing,
        };
        let provenance = self.provenance.as_ref().map(|check| check.examine(&inputs)).unwrap_or_default();
        if let Some(signature) = signature {
            if sources.needs_listing() {
                signature.add_inputs(shared_listing, &own, &files.inputs);
            }
            signature.add_old_outputs(&provenance);
            signature.named_files = named_files;
        }
        caveats.extend(provenance.old_inputs);
        Ok(TaskListings { shared, own, must_send_back_caches: view.must_send_back_caches, caveats })
    }

    /// Adds a task's chunk of a split file to its listing.
    fn add_chunk(
        &self,
        task: TaskId,
        chunk: &TaskChunk,
        purpose: Purpose<'_>,
        listing: &mut InputListing,
    ) -> Result<(), TaskError> {
        let path = path_to_bytes(&chunk.path);
        let versions = self.committed_outputs.lock();
        listing.producers.extend(versions.producer_for(task, path));
        // A later batch may have only the hash of a temporary file, and not that of each chunk.
        let temporary_identity = versions.temporary_file_hash(task, path).map(|hash| chunk.identity_in(hash));
        drop(versions);
        let needs_hash_for_reuse = self.hasher.needs_hash_for_reuse();
        let options = match (purpose, temporary_identity) {
            (Purpose::Plan, Some(identity)) => {
                listing.add_chunk_identity(path, identity);
                return Ok(());
            }
            (Purpose::Plan, None) => {
                ChunkOptions { is_local: true, needs_hash_for_reuse, is_first_attempt: true, single_use_id: None }
            }
            (Purpose::Attempt(&StagingRequest { is_local, attempt, attempt_count, .. }), _) => ChunkOptions {
                is_local,
                needs_hash_for_reuse,
                is_first_attempt: attempt_count == 1 && attempt.epoch == Epoch(1),
                single_use_id: Some(BlobId::single_use(attempt)),
            },
        };
        let chunk_listing = chunk.build_listing(&self.project_root, &self.split_cache, options)?;
        listing.add_chunk_identity(path, temporary_identity.unwrap_or(chunk_listing.identity));
        listing.extend_entries(chunk_listing);
        Ok(())
    }

    /// Adds the entries that do not affect the task's identity. One is a symlink to the version store, where a local
    /// agent finds input files that have since been replaced. The other is the task's checkpoint archive.
    fn add_auxiliary_entries(
        &self,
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
                InputView::from_inputs(vec![DeclaredInput { local_path, destination, ..DeclaredInput::default() }]);
            task_listing.extend_entries(self.list_inputs(task, &input_view, is_local, /* attempt_count */ 1)?.0);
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

    /// Journals a caveat, unless it is already recorded. The caveat is about `path`, which `task` reads.
    fn record_caveat(&self, task: TaskId, caveat: OutputCaveat, path: Vec<u8>) {
        let note = OutputNote { task, path, kind: OutputNoteKind::Caveat(caveat) };
        if self.committed_outputs.lock().add_note(&note) {
            self.journal.append_and_flush([journal::JournalEntry::Output(note)], None);
        }
    }

    /// Lists and hashes the files of `input_view`, in up to `MAX_READ_PASSES` passes.
    fn list_inputs(
        &self,
        task: TaskId,
        input_view: &InputView,
        is_local: bool,
        attempt_count: u32,
    ) -> Result<(InputListing, InputCaveats), TaskError> {
        let inputs = input_view.inputs_to_list(&self.project_root);
        let hidden_files = self.omitted_outputs.hidden_from(task);
        let is_hidden = |path: &Path| hidden_files.contains(path);
        let mut pass = 1;
        loop {
            // A missing file is an error if it was declared explicitly. A discovered file may just have been
            // renamed since the previous pass, so retries list only the files that exist in two successive scans.
            // `attempt_count` and `pass` both start at 1, so subtracting 2 gives the number of retries.
            let scan = match (attempt_count + pass).saturating_sub(2) {
                0 => listing::scan(&self.project_root, &inputs, &is_hidden)?,
                retry_count => listing::scan_without_transient_files(
                    &self.project_root,
                    &inputs,
                    &is_hidden,
                    SETTLE_DELAY * retry_count.min(MAX_SETTLE_FACTOR),
                )?,
            };
            let caveats = RefCell::new(Vec::from_iter(
                scan.contested_paths.into_iter().map(|path| (OutputCaveat::ContestedInput, path)),
            ));
            match input_view.build_listing(
                scan.files,
                &self.project_root,
                &self.hasher.for_task(),
                is_local,
                &|caveat, path| caveats.borrow_mut().push((caveat, path.to_vec())),
            ) {
                // A file may have moved while it was being read, so list the files again.
                Err(_) if pass < MAX_READ_PASSES => pass += 1,
                result => return Ok((result?, caveats.into_inner())),
            }
        }
    }
}
