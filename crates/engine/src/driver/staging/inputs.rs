//! Lists, hashes and examines the files of one attempt, using blocking I/O.

use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use titan_manager::journal::{self, OutputCaveat, OutputNote, OutputNoteKind};
use titan_platform::sync::lock;
use titan_project::files::chunk::{ChunkOptions, TaskChunk};
use titan_project::files::contents::InputListing;
use titan_project::files::implied_dirs::ImpliedDirectories;
use titan_project::files::provenance::{NamedPaths, TaskInputs};
use titan_project::files::view::InputView;
use titan_project::files::{TaskFiles, listing};
use titan_project::reuse::TaskSignature;
use titan_proto::command::{CHECKPOINT_ARCHIVE_PATH, VERSION_STORE_PATH};
use titan_proto::files::{BlobId, CACHE_REQUEST_PATH, FileEntry, FileEntryKind, FileSetId};
use titan_proto::id::{Epoch, JobId, TaskId};
use titan_spec::paths::{DeclaredInput, path_to_bytes};

use super::{PreparedStart, StagingContext, StagingRequest};
use crate::tasks::TaskError;

/// Maximum number of passes over an attempt's inputs. A pass can fail if the files are modified concurrently.
const MAX_READ_PASSES: u32 = 4;
/// Delay between two scans of the inputs when they are read again, in a later pass or a later attempt. Only files that
/// exist in both scans are listed. The delay is multiplied by the number of retries.
const SETTLE_DELAY: Duration = Duration::from_millis(50);
/// Maximum multiplier of `SETTLE_DELAY`.
const MAX_SETTLE_FACTOR: u32 = 10;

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
    /// Builds the start message of an attempt, and adds the files that the task reads to its `signature`.
    pub(super) fn prepare(
        &self,
        request: StagingRequest,
        sources: InputSources,
        signature: Option<&mut TaskSignature>,
    ) -> Result<Box<PreparedStart>, TaskError> {
        let StagingRequest { is_local, is_own_build, attempt, task, attempt_count, .. } = request;
        let needs_listing = sources.needs_listing();
        let InputSources { files, has_shared_inputs, checkpoint_archive, named_paths } = sources;
        let input_view = InputView::for_task(task, &files, &self.committed_outputs.lock());
        // This reserved entry asks the agent to send the task's cache directories back with its outputs.
        let cache_request = input_view.must_send_back_caches.then(|| FileEntry::directory(CACHE_REQUEST_PATH.to_vec()));
        let job_file_set = has_shared_inputs.then(|| self.list_shared_inputs(task.job, is_local)).transpose()?;
        let job_listing = job_file_set.as_ref().map(|(_, listing)| &**listing);
        let chunk_options = ChunkOptions {
            is_local,
            needs_hash_for_reuse: self.hasher.needs_hash_for_reuse(),
            is_first_attempt: attempt_count == 1 && attempt.epoch == Epoch(1),
            single_use_id: is_own_build.then(|| BlobId::single_use(attempt)),
        };
        let mut task_listing =
            self.list_task_inputs(task, attempt_count, &input_view, files.chunk.as_ref(), chunk_options)?;
        let unproduced_paths = std::mem::take(&mut task_listing.unproduced_paths);
        let inputs = TaskInputs { task, files: &files, named_paths, unproduced_paths, shared_listing: job_listing };
        let provenance =
            self.provenance.as_ref().map(|check| check.examine(&inputs, &self.hasher.for_task())).unwrap_or_default();
        for (caveat, path) in &provenance.old_inputs {
            self.record_caveat(task, *caveat, path);
        }
        if let Some(signature) = signature {
            if needs_listing {
                signature.add_inputs(job_listing, &task_listing);
            }
            signature.add_undeclared_files(&provenance.undeclared_files);
        }
        task_listing.move_implied_directories_to_entries(job_listing);
        self.add_auxiliary_entries(task, &mut task_listing, is_local && needs_listing, checkpoint_archive)?;
        task_listing.entries.extend(cache_request);
        let task_file_set =
            (!task_listing.entries.is_empty()).then(|| (FileSetId::Attempt(attempt), Arc::new(task_listing)));
        Ok(request.into_start(&files, job_file_set.into_iter().chain(task_file_set).collect()))
    }

    /// Lists a task's own inputs, including its chunk of a split file.
    fn list_task_inputs(
        &self,
        task: TaskId,
        attempt_count: u32,
        input_view: &InputView,
        chunk: Option<&TaskChunk>,
        chunk_options: ChunkOptions,
    ) -> Result<InputListing, TaskError> {
        let mut task_listing = if input_view.is_empty() {
            InputListing::default()
        } else {
            self.list_inputs(task, input_view, chunk_options.is_local, attempt_count)?
        };
        if let Some(chunk) = chunk {
            task_listing.producers.extend(self.committed_outputs.lock().producer_for(task, path_to_bytes(&chunk.path)));
            let chunk_listing = chunk.build_listing(&self.project_root, &self.split_cache, chunk_options)?;
            task_listing.extend_identity(&chunk_listing);
            task_listing.extend_entries(chunk_listing);
        }
        Ok(task_listing)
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
                InputView::from_inputs(vec![DeclaredInput { local_path, is_glob: false, prefix_len: 0, destination }]);
            task_listing.extend_entries(self.list_inputs(task, &input_view, is_local, /* attempt_count */ 1)?);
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
    fn record_caveat(&self, task: TaskId, caveat: OutputCaveat, path: &[u8]) {
        let note = OutputNote { task, path: path.to_vec(), kind: OutputNoteKind::Caveat(caveat) };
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
    ) -> Result<InputListing, TaskError> {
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
                result => return Ok(result?),
            }
        }
    }
}
