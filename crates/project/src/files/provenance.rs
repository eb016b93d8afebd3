//! Finds the files that a task reads although none of its predecessors has produced them.
//!
//! Such a file is an *old input* if it could be an output of the batch. This is decided here, once the task's inputs
//! are resolved to files, so that it does not matter how they were declared. A task can also read files that it does
//! not declare: in the project directory, or in its copy under `sync`. Of those, the ones that its script names count.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, OnceLock};

use titan_manager::journal::OutputCaveat;
use titan_platform::sync::lock;
use titan_proto::files::{BlobId, FileEntry, OutputPattern, has_glob, parent_dirs};
use titan_proto::id::{JobId, TaskId};
use titan_spec::batch::{Batch, Job};
use titan_spec::glob::{self, LocalFiles};
use titan_spec::order::DependencyScope;
use titan_spec::paths::{DeclaredInput, path_from_bytes, path_to_bytes};

use super::contents::{InputHasher, InputListing};
use super::listing::{FileStamp, mtime_ns};
use super::output_catalog::{OutputCatalog, project_path};
use super::view::matches_like_shell;
use super::{SharedVersionIndex, TaskFiles};

/// A larger undeclared file is compared by its size and modification time, because every run would have to read it.
const MAX_HASHED_BYTES: u64 = 16 << 20;

/// Glob patterns for the words of a task's script, relative to the project directory.
#[derive(Debug, Default)]
pub struct NamedPaths {
    /// The paths that refer to the project itself.
    pub in_project: BTreeSet<Vec<u8>>,
    /// The paths that refer to the task's copy of the project.
    pub in_copy: BTreeSet<Vec<u8>>,
}

/// A file that affects a task's result, but not the identity of its listings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct UndeclaredFile {
    /// When the file last changed, in Unix milliseconds. `None` for a file in a copy of the project.
    pub changed_at_ms: Option<u64>,
    /// A hash of the path and the content.
    pub hash: BlobId,
}

#[derive(Debug, Default)]
pub struct Provenance {
    pub old_inputs: Vec<(OutputCaveat, Vec<u8>)>,
    pub undeclared_files: BTreeSet<UndeclaredFile>,
}

/// Examines the inputs of the tasks of a batch file.
pub struct ProvenanceCheck {
    root: PathBuf,
    jobs: Vec<Job>,
    /// The jobs that can produce any file, because they have `sync` and declare no outputs.
    undeclared_jobs: Vec<JobId>,
    catalog: OnceLock<OutputCatalog>,
    versions: SharedVersionIndex,
    /// For each job whose shared inputs were examined, a hash of the old outputs of its predecessors among them.
    leftovers: Mutex<BTreeMap<JobId, Option<BlobId>>>,
}

/// What a task is given.
pub struct TaskInputs<'a> {
    pub task: TaskId,
    pub files: &'a TaskFiles,
    pub named_paths: NamedPaths,
    /// See [`InputListing::unproduced_paths`].
    pub unproduced_paths: Vec<PathBuf>,
    pub shared_listing: Option<&'a InputListing>,
}

impl ProvenanceCheck {
    pub fn new(batch: &Batch, versions: SharedVersionIndex) -> Self {
        let jobs = (0..).map(JobId).zip(&batch.jobs);
        Self {
            root: batch.root.canonicalize().unwrap_or_else(|_| batch.root.clone()),
            jobs: batch.jobs.clone(),
            undeclared_jobs: jobs.filter(|(_, job)| has_undeclared_outputs(job)).map(|(id, _)| id).collect(),
            catalog: OnceLock::new(),
            versions,
            leftovers: Mutex::default(),
        }
    }

    /// Examines the inputs of one task, using blocking I/O.
    pub fn examine(&self, inputs: &TaskInputs<'_>, hasher: &InputHasher) -> Provenance {
        let TaskInputs { task, files, named_paths, .. } = inputs;
        let mut provenance = Provenance::default();
        let split_file = files.chunk.iter().map(|chunk| &chunk.path);
        for path in inputs.unproduced_paths.iter().chain(split_file).map(|path| project_path(&self.root, path)) {
            // A task that names one file as an input and an output means to update it.
            if !files
                .outputs
                .iter()
                .any(|output| !output.pattern.is_glob && output.declared_path() == path_from_bytes(&path))
            {
                self.check(*task, &path, &mut provenance);
            }
        }
        // A word that cannot be expanded is no path that the task could read.
        for path in named_paths.in_project.iter().flat_map(|word| glob::expand(&LocalFiles(&self.root), word)).flatten()
        {
            if let Some(file) = describe_file(&self.root, &path, hasher) {
                provenance.undeclared_files.insert(file);
                self.check(*task, &path, &mut provenance);
            }
        }
        if let Some(listing) = inputs.shared_listing {
            let leftovers = *lock(&self.leftovers)
                .entry(task.job)
                .or_insert_with(|| self.check_shared(*task, listing, &mut provenance));
            provenance.undeclared_files.extend(leftovers.map(|hash| UndeclaredFile { changed_at_ms: None, hash }));
            for word in &named_paths.in_copy {
                self.check_word_in_copy(inputs, word, listing, &mut provenance);
            }
        }
        provenance
    }

    fn job(&self, job: JobId) -> &Job {
        &self.jobs[job.0 as usize]
    }

    fn declared_producers(&self, path: &[u8]) -> BTreeSet<JobId> {
        self.catalog.get_or_init(|| OutputCatalog::new(&self.jobs, &self.root)).producers(path)
    }

    /// Records a file if it is an old input of `task`, and then returns how certain that is.
    fn check(&self, task: TaskId, path: &[u8], provenance: &mut Provenance) -> Option<OutputCaveat> {
        let caveat = if !self.declared_producers(path).is_empty() {
            OutputCaveat::OldInput
        } else if self.undeclared_jobs.iter().any(|job| *job != task.job) {
            OutputCaveat::PossiblyOldInput
        } else {
            return None;
        };
        // Hidden files, such as `.gitkeep`, cannot be mistaken for results.
        let is_hidden = path.rsplit(|byte| *byte == b'/').next().is_some_and(|name| name.starts_with(b"."));
        if is_hidden || self.versions.lock().producer_for(task, path).is_some() {
            return None;
        }
        provenance.old_inputs.push((caveat, path.to_vec()));
        Some(caveat)
    }

    /// Checks the files that all tasks of a job get. Returns a hash of the leftovers in a copy of the project.
    ///
    /// That copy has every output of the last run. Only the *leftovers* are suspect: files like the outputs of a
    /// finished job, which that job has not replaced.
    fn check_shared(&self, task: TaskId, listing: &InputListing, provenance: &mut Provenance) -> Option<BlobId> {
        let ancestors = self.versions.lock().order.ancestors(task.job).clone();
        let has_finished = |job: &JobId| ancestors.get(job) == Some(&DependencyScope::AllTasks);
        let mut hashes = Vec::new();
        for entry in listing.entries.iter().filter(|entry| entry.blob().is_some()) {
            if let Some(path) =
                self.job(task.job).shared_inputs.iter().find_map(|input| local_path_of(input, &entry.path))
            {
                self.check(task, &project_path(&self.root, &path), provenance);
                continue;
            }
            let producers = self.declared_producers(&entry.path);
            if !producers.is_empty()
                && producers.iter().all(has_finished)
                && self.check(task, &entry.path, provenance).is_some()
            {
                hashes.push(entry_hash(entry));
            }
        }
        (!hashes.is_empty()).then(|| BlobId::of_parts(hashes))
    }

    /// Checks the files that a word of the script names in the task's copy of the project.
    fn check_word_in_copy(
        &self,
        inputs: &TaskInputs<'_>,
        word: &[u8],
        listing: &InputListing,
        provenance: &mut Provenance,
    ) {
        let outputs = || {
            inputs.files.outputs.iter().filter(|_| inputs.files.has_declared_outputs()).map(|output| &output.pattern)
        };
        // The script may name the directory of its outputs only to create it.
        if outputs().any(|output| parent_dirs(&output.text).any(|dir| dir == word)) {
            return;
        }
        let pattern = OutputPattern { text: word.to_vec(), is_glob: true };
        let prefix = pattern.literal_prefix();
        let candidates = &listing.entries[listing.entries.partition_point(|entry| entry.path[..] < *prefix)..];
        for entry in candidates.iter().take_while(|entry| entry.path.starts_with(prefix)) {
            let is_named =
                parent_dirs(&entry.path).chain([&entry.path[..]]).any(|path| matches_like_shell(&pattern, path));
            if !is_named || entry.blob().is_none() || outputs().any(|output| output.covers(&entry.path)) {
                continue;
            }
            // `--reuse` ignores the outputs in a project, so those that the task reads must count here. A file that only
            // may be an output could be the task's own, unless the task gathers it.
            let is_gathered = has_glob(word) && !self.job(inputs.task.job).dependencies.is_empty();
            if self
                .check(inputs.task, &entry.path, provenance)
                .is_some_and(|caveat| caveat == OutputCaveat::OldInput || is_gathered)
            {
                provenance.undeclared_files.insert(UndeclaredFile { changed_at_ms: None, hash: entry_hash(entry) });
            }
        }
    }
}

pub(super) fn has_undeclared_outputs(job: &Job) -> bool {
    job.sync.is_some() && job.outputs.is_empty()
}

/// Returns the local path of a file in the task directory, if it comes from `input`.
fn local_path_of(input: &DeclaredInput, task_path: &[u8]) -> Option<PathBuf> {
    let (directory, pattern) = input.local_path.split_at(input.prefix_len);
    let is_covered =
        pattern.is_empty() || OutputPattern { text: pattern.to_vec(), is_glob: input.is_glob }.covers(task_path);
    is_covered.then(|| path_from_bytes(directory).join(path_from_bytes(task_path)))
}

fn entry_hash(entry: &FileEntry) -> BlobId {
    BlobId::of_parts([&entry.blob().unwrap_or_default().0[..], &entry.path])
}

/// Returns `None` unless `path` leads to a regular file.
fn describe_file(root: &Path, path: &[u8], hasher: &InputHasher) -> Option<UndeclaredFile> {
    let path = root.join(path_from_bytes(path));
    let metadata = path.metadata().ok().filter(std::fs::Metadata::is_file)?;
    let stamp = FileStamp::from_metadata(&metadata);
    let content =
        (stamp.size_bytes <= MAX_HASHED_BYTES).then(|| hasher.get_or_compute_hash(&path, stamp).ok()).flatten();
    let content = content
        .unwrap_or_else(|| BlobId::of_parts([stamp.size_bytes.to_le_bytes(), mtime_ns(&metadata).to_le_bytes()]));
    Some(UndeclaredFile {
        changed_at_ms: u64::try_from(stamp.ctime_ns / 1_000_000).ok(),
        hash: BlobId::of_parts([&content.0[..], path_to_bytes(&path)]),
    })
}
