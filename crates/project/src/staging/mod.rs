//! Lists and hashes the files that a task reads: for an attempt, or only for the task's signature. Uses blocking I/O.
//!
//! A plan and a run both come through here, so they agree on what `--reuse` recognizes a task by.

mod listing;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use titan_platform::sync::lock;
use titan_proto::command::{CHECKPOINT_ARCHIVE_PATH, ReadOnlySelection, VERSION_STORE_PATH};
use titan_proto::files::{BlobId, CACHE_REQUEST_PATH, FileEntry, FileEntryKind, FileSetId, LocalPath, TaskPath};
use titan_proto::id::{AttemptId, Epoch, JobId, TaskId};
use titan_spec::batch::file_lists::InputLists;
use titan_spec::batch::reads::TaskChunk;
use titan_spec::batch::{Batch, Read};
use titan_spec::paths::{DeclaredInput, path_to_bytes};
use titan_store::dir::BatchDir;

use crate::environment::{EnvironmentHashes, JobEnvironments};
use crate::files::chunk::{ChunkOptions, SplitCache};
use crate::files::contents::{InputHasher, InputListing};
use crate::files::implied_dirs::ImpliedDirectories;
use crate::files::listing::list;
use crate::files::{InputError, OutputVersion, SharedVersionIndex, TaskFiles};
use crate::reads::{Place, ProjectScope, ReadResolver, ResolvedReads};
use crate::reuse::TaskSignature;
use crate::snapshot::InputSnapshot;
use listing::ListingBuilder;

/// Maximum number of passes over an attempt's inputs. A pass can fail if the files are modified concurrently.
const MAX_READ_PASSES: u32 = 4;
/// Delay between two scans of the inputs when they are read again, in a later pass or a later attempt. Only files that
/// exist in both scans are listed. The delay is multiplied by the number of retries.
const SETTLE_DELAY: Duration = Duration::from_millis(50);
/// Maximum multiplier of `SETTLE_DELAY`.
const MAX_SETTLE_FACTOR: u32 = 10;

/// The snapshot of the inputs that all tasks of a job share, or the error from opening it.
pub type SharedSnapshot = Result<Arc<InputSnapshot>, Arc<InputError>>;
/// Files that are sent to an agent together, with the ID by which an attempt refers to them.
pub type FileSet = (FileSetId, Arc<InputListing>);

/// Everything that the inputs of a batch's tasks are read with.
pub struct InputStager {
    pub root: PathBuf,
    /// The versions of the output files that tasks have committed so far.
    pub versions: SharedVersionIndex,
    pub hasher: InputHasher,
    resolver: ReadResolver,
    batch_dir: PathBuf,
    snapshot: SharedSnapshot,
    /// Whether the snapshot refers directly to files in the project, which outputs may replace.
    references_project_files: bool,
    environment_hashes: BTreeMap<JobId, EnvironmentHashes>,
    split_cache: SplitCache,
    /// Cached listings of the inputs that all tasks of a job share, keyed by the job and by whether the agent is local.
    shared_listings: Mutex<BTreeMap<(JobId, bool), Arc<InputListing>>>,
}

/// An attempt whose inputs are staged.
pub struct Attempt {
    pub id: AttemptId,
    /// The number of the task's attempts, including this one.
    pub count: u32,
    /// Whether the agent runs on this machine, and so reads input files in place.
    pub is_local: bool,
    pub checkpoint_archive: Option<PathBuf>,
}

/// What a task's inputs are listed for.
#[derive(Clone, Copy)]
enum Purpose<'a> {
    Attempt(&'a Attempt),
    /// Only the signature is needed, so temporary outputs may be absent.
    Signature,
}

struct TaskListings {
    shared: Option<FileSet>,
    own: InputListing,
    input_lists: InputLists,
    read_only: ReadOnlySelection,
}

/// The inputs of an attempt.
#[derive(Default)]
pub struct StagedInputs {
    pub file_sets: Vec<FileSet>,
    /// The paths for `{inputs}`. Empty if the job does not use that placeholder.
    pub lists: InputLists,
    /// Selects the read-only inputs in the task directory.
    pub read_only: ReadOnlySelection,
}

impl Purpose<'_> {
    fn is_local(self) -> bool {
        if let Self::Attempt(attempt) = self { attempt.is_local } else { true }
    }
}

impl InputStager {
    /// `versions` is shared with the code that commits output files.
    pub fn new(
        batch: &Batch,
        directory: &BatchDir,
        snapshot: SharedSnapshot,
        environments: &JobEnvironments,
        versions: SharedVersionIndex,
        hasher: InputHasher,
        scope: ProjectScope,
    ) -> Self {
        Self {
            root: batch.root.clone(),
            resolver: ReadResolver::new(batch, directory.path(), versions.clone(), scope),
            versions,
            hasher,
            batch_dir: directory.path().to_owned(),
            references_project_files: snapshot
                .as_ref()
                .is_ok_and(|snapshot| snapshot.uncopied_files().next().is_some()),
            snapshot,
            environment_hashes: environments.hashes(batch, directory.path()),
            split_cache: SplitCache::default(),
            shared_listings: Mutex::default(),
        }
    }

    pub fn scope(&self) -> &ProjectScope {
        &self.resolver.scope
    }

    /// Returns `false` if [`Self::stage`] would neither list nor examine any file of a task.
    pub fn has_work(&self, files: &TaskFiles) -> bool {
        let observes_named_files = matches!(self.scope(), ProjectScope::BatchFile(_));
        needs_listing(files) || (observes_named_files && files.reads.iter().any(|read| matches!(read, Read::Named(_))))
    }

    /// Adds the Python and conda environments of `job` to a task's signature.
    pub fn with_environment(&self, job: JobId, mut signature: TaskSignature) -> TaskSignature {
        if let Some(hashes) = self.environment_hashes.get(&job) {
            signature.add_environment(*hashes);
        }
        signature
    }

    /// Adds the files that a task would read to its `signature`, without staging an attempt.
    pub fn sign(&self, task: TaskId, files: &TaskFiles, signature: &mut TaskSignature) -> Result<(), InputError> {
        self.list_and_sign(task, files, Purpose::Signature, Some(signature)).map(drop)
    }

    /// Returns the files to send for an attempt, and adds all that the task reads to its `signature`.
    pub fn stage(
        &self,
        task: TaskId,
        files: &TaskFiles,
        attempt: &Attempt,
        signature: Option<&mut TaskSignature>,
    ) -> Result<StagedInputs, InputError> {
        let TaskListings { shared, mut own, input_lists, read_only } =
            self.list_and_sign(task, files, Purpose::Attempt(attempt), signature)?;
        own.digests = Vec::new();
        own.move_implied_directories_to_entries(shared.as_ref().map(|(_, listing)| &**listing));
        self.add_reserved_entries(task, files, attempt, &mut own)?;
        let own = (!own.entries.is_empty()).then(|| (FileSetId::Attempt(attempt.id), Arc::new(own)));
        Ok(StagedInputs { file_sets: shared.into_iter().chain(own).collect(), lists: input_lists, read_only })
    }

    fn list_and_sign(
        &self,
        task: TaskId,
        files: &TaskFiles,
        purpose: Purpose<'_>,
        signature: Option<&mut TaskSignature>,
    ) -> Result<TaskListings, InputError> {
        let shared = files.has_shared_inputs().then(|| self.list_shared(task.job, purpose.is_local())).transpose()?;
        let shared_listing = shared.as_ref().map(|(_, listing)| &**listing);
        let (resolved, mut own) = self.list_own(task, files, shared_listing, purpose)?;
        if let Some(chunk) = files.chunk() {
            self.add_chunk(chunk, &resolved, purpose, &mut own)?;
        }
        if let (Purpose::Attempt(_), ProjectScope::BatchFile(watch)) = (purpose, self.scope()) {
            watch.on_task_started(task, Arc::clone(&resolved.named_files));
        }
        let input_lists = self.resolver.list_inputs(task, files, &resolved);
        if let Some(signature) = signature {
            signature.add_input_lists(&input_lists);
            if needs_listing(files) {
                signature.add_listings(shared_listing, &own, files);
            }
            signature.add_reads(&resolved);
        }
        Ok(TaskListings { shared, own, input_lists, read_only: self.resolver.list_read_only(task, files, &resolved) })
    }

    fn list_shared(&self, job: JobId, is_local: bool) -> Result<FileSet, InputError> {
        let snapshot = self.snapshot.as_ref().map_err(|error| InputError::Snapshot(Arc::clone(error)))?;
        let job = snapshot.first_job_with_same_inputs(job).unwrap_or(job);
        let build_listing = || Arc::new(snapshot.build_listing(job, &self.root, &self.batch_dir, is_local));
        let listing = Arc::clone(lock(&self.shared_listings).entry((job, is_local)).or_insert_with(build_listing));
        Ok((FileSetId::Job(job), listing))
    }

    /// Resolves a task's reads and hashes its own files, in up to `MAX_READ_PASSES` passes.
    fn list_own(
        &self,
        task: TaskId,
        files: &TaskFiles,
        shared: Option<&InputListing>,
        purpose: Purpose<'_>,
    ) -> Result<(ResolvedReads, InputListing), InputError> {
        let earlier_attempts =
            if let Purpose::Attempt(attempt) = purpose { attempt.count.saturating_sub(1) } else { 0 };
        let mut earlier_passes = 0;
        loop {
            // A missing file is an error if it was declared explicitly. A discovered file may just have been renamed,
            // so a retry lists only the files that exist in two successive scans.
            let retry_count = earlier_attempts + earlier_passes;
            let settle_delay = (retry_count > 0).then(|| SETTLE_DELAY * retry_count.min(MAX_SETTLE_FACTOR));
            let resolved = self.resolver.resolve(task, files, shared, settle_delay)?;
            earlier_passes += 1;
            let accepts_edit = |place: &Place, version: &OutputVersion| {
                self.is_shared_with_other_tasks(place, &resolved)
                    || self.resolver.may_be_edited_by_predecessor(task, version)
            };
            match ListingBuilder::new(&self.root, &self.hasher, files).build(&resolved, purpose, &accepts_edit) {
                Ok(listing) => return Ok((resolved, listing)),
                Err(error) if earlier_passes == MAX_READ_PASSES => return Err(error),
                // A file may have moved while it was being read.
                Err(_) => {}
            }
        }
    }

    /// Returns `true` for a file that a task reads in place, and that has changed while this process ran. Other tasks
    /// in the project may have done that, as they would in a local run.
    fn is_shared_with_other_tasks(&self, place: &Place, resolved: &ResolvedReads) -> bool {
        let (Place::Named(path), ProjectScope::BatchFile(watch)) = (place, self.scope()) else { return false };
        resolved.named_files.0.get(path).is_some_and(|file| file.changed_at_ms >= watch.resumed_ms)
    }

    /// Adds a task's chunk of a split file to its listing.
    fn add_chunk(
        &self,
        chunk: &TaskChunk,
        resolved: &ResolvedReads,
        purpose: Purpose<'_>,
        listing: &mut InputListing,
    ) -> Result<(), InputError> {
        let path = path_to_bytes(&chunk.path);
        // A later batch may have only the hash of a temporary file, and not that of each chunk.
        let version = resolved.files[&Place::Chunk].source.version();
        let temporary_blob = version.and_then(|version| self.versions.lock().temporary_blob(version));
        let temporary_identity = temporary_blob.map(|blob| chunk.identity_in(blob));
        let needs_hash_for_reuse = self.hasher.needs_hash_for_reuse();
        let options = match (purpose, temporary_identity) {
            (Purpose::Signature, Some(identity)) => {
                listing.add_chunk_identity(path, identity);
                return Ok(());
            }
            (Purpose::Signature, None) => {
                ChunkOptions { is_local: true, needs_hash_for_reuse, is_first_attempt: true, single_use_id: None }
            }
            (Purpose::Attempt(&Attempt { id, count, is_local, .. }), _) => ChunkOptions {
                is_local,
                needs_hash_for_reuse,
                is_first_attempt: count == 1 && id.epoch == Epoch(1),
                single_use_id: Some(BlobId::single_use(id)),
            },
        };
        let chunk_listing = self.split_cache.build_listing(chunk, &self.root, options)?;
        listing.add_chunk_identity(path, temporary_identity.unwrap_or(chunk_listing.identity));
        listing.extend_entries(chunk_listing);
        Ok(())
    }

    /// Adds the entries that the agent uses itself. They are not part of the task's signature.
    fn add_reserved_entries(
        &self,
        task: TaskId,
        files: &TaskFiles,
        attempt: &Attempt,
        listing: &mut InputListing,
    ) -> Result<(), InputError> {
        // A local agent finds an input that has been replaced since in the version store.
        let has_replaceable_files =
            self.references_project_files || listing.entries.iter().any(|entry| entry.blob().is_some());
        if attempt.is_local && has_replaceable_files && needs_listing(files) {
            let kind = FileEntryKind::Symlink { target: path_to_bytes(self.hasher.version_store.directory()).to_vec() };
            listing.entries.push(FileEntry { kind, ..FileEntry::directory(VERSION_STORE_PATH.to_vec()) });
        }
        if let Some(archive) = &attempt.checkpoint_archive {
            listing.extend_entries(self.list_checkpoint(archive, attempt.is_local)?);
        }
        // Successors need the task's changes to cache directories, which the agent would otherwise keep.
        if files.is_synced() && !files.has_declared_outputs() && self.versions.lock().order.has_file_consumers(task.job)
        {
            listing.entries.push(FileEntry::directory(CACHE_REQUEST_PATH.to_vec()));
        }
        Ok(())
    }

    fn list_checkpoint(&self, archive: &Path, is_local: bool) -> Result<InputListing, InputError> {
        let input = DeclaredInput::renamed(LocalPath::from_path(archive), TaskPath::new(CHECKPOINT_ARCHIVE_PATH));
        let read = || self.hasher.for_task().build_listing(list(&self.root, [&input])?, is_local, &|_| false);
        // The last attempt may still replace the archive.
        (1..MAX_READ_PASSES).fold(read(), |result, _| result.or_else(|_| read()))
    }
}

/// Returns `true` if files or directories are sent to a task.
fn needs_listing(files: &TaskFiles) -> bool {
    files.receives_files()
        || !files.listed_reads.is_empty()
        || !ImpliedDirectories::for_outputs(&files.outputs).is_empty()
}
