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
use titan_proto::files::{BlobId, OutputPattern, has_glob, outside, parent_dirs};
use titan_proto::id::{JobId, TaskId};
use titan_spec::batch::{Batch, Job};
use titan_spec::order::DependencyScope;
use titan_spec::paths::{DeclaredInput, DeclaredOutput, path_from_bytes, printable_path};

use super::contents::InputListing;
use super::listing::resolve_inputs;
use super::named::NamedFiles;
use super::output_catalog::{OutputCatalog, project_path};
use super::view::{InputView, matches_like_shell};
use super::{InputError, SharedVersionIndex, TaskFiles};

#[derive(Debug, Default)]
pub struct Provenance {
    pub old_inputs: Vec<(OutputCaveat, Vec<u8>)>,
    /// The old outputs in the task's copy of the project that its script names.
    pub(crate) named_old_outputs: BTreeMap<Vec<u8>, BlobId>,
    /// A hash of the leftovers in the task's copy of the project.
    pub(crate) leftovers: Option<BlobId>,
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
    pub view: &'a InputView,
    pub named_files: &'a NamedFiles,
    /// See [`NamedPaths::in_copy`](super::named::NamedPaths::in_copy).
    pub paths_in_copy: &'a BTreeSet<Vec<u8>>,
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
    pub fn examine(&self, inputs: &TaskInputs<'_>) -> Provenance {
        let TaskInputs { task, files, named_files, paths_in_copy, .. } = inputs;
        let mut provenance = Provenance::default();
        let split_file = files.chunk.iter().map(|chunk| &chunk.path);
        for path in inputs.unproduced_paths.iter().chain(split_file).map(|path| project_path(&self.root, path)) {
            if !updates_in_place(files, path_from_bytes(&path)) {
                self.check(*task, &path, &mut provenance);
            }
        }
        for path in named_files.0.keys() {
            self.check(*task, path, &mut provenance);
        }
        if let Some(listing) = inputs.shared_listing {
            provenance.leftovers = *lock(&self.leftovers)
                .entry(task.job)
                .or_insert_with(|| self.check_shared(inputs, listing, &mut provenance));
            for word in *paths_in_copy {
                self.check_word_in_copy(inputs, word, listing, &mut provenance);
            }
        }
        provenance
    }

    /// Fails if the leader of a detached batch lacks an optional input that the user's machine may have.
    pub fn require_uploaded(&self, task: TaskId, files: &TaskFiles) -> Result<(), InputError> {
        let job = self.job(task.job);
        let listed_inputs = files.inputs.iter().filter(|input| !files.unlisted_inputs.contains(input));
        for input in &files.unlisted_inputs {
            let path = &input.local_path;
            let covers = |other: &DeclaredInput| {
                other.local_path == b"."
                    || OutputPattern { text: other.local_path.clone(), is_glob: other.is_glob }.covers(path)
            };
            let would_be_uploaded = (job.sync.is_some() && !outside::is_outside(path))
                || listed_inputs.clone().chain(&job.shared_inputs).any(covers);
            let could_be_output = || !self.declared_producers(path).is_empty();
            let is_missing =
                || resolve_inputs(&self.root, std::slice::from_ref(input)).is_ok_and(|paths| paths.is_empty());
            if !would_be_uploaded && is_missing() && !could_be_output() {
                return Err(InputError::NotUploaded(printable_path(path)));
            }
        }
        Ok(())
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
    fn check_shared(
        &self,
        inputs: &TaskInputs<'_>,
        listing: &InputListing,
        provenance: &mut Provenance,
    ) -> Option<BlobId> {
        let task = inputs.task;
        let ancestors = self.versions.lock().order.ancestors(task.job).clone();
        let has_finished = |job: &JobId| ancestors.get(job) == Some(&DependencyScope::AllTasks);
        let mut hashes = Vec::new();
        for entry in
            listing.entries.iter().filter(|entry| entry.blob().is_some() && !inputs.view.is_hidden(&entry.path))
        {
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
                hashes.push(BlobId::of_parts([&entry.blob().unwrap_or_default().0[..], &entry.path]));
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
        let outputs = || inputs.files.declared_outputs().iter().map(|output| &output.pattern);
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
            let is_received = entry.blob().is_some() && !inputs.view.is_hidden(&entry.path);
            if !is_named || !is_received || outputs().any(|output| output.covers(&entry.path)) {
                continue;
            }
            // `--reuse` ignores the outputs in a project, so those that the task reads must count here. A file that only
            // may be an output could be the task's own, unless the task gathers it.
            let is_gathered = has_glob(word) && !self.job(inputs.task.job).dependencies.is_empty();
            if self
                .check(inputs.task, &entry.path, provenance)
                .is_some_and(|caveat| caveat == OutputCaveat::OldInput || is_gathered)
            {
                provenance.named_old_outputs.insert(entry.path.clone(), entry.blob().unwrap_or_default());
            }
        }
    }
}

pub(crate) fn has_undeclared_outputs(job: &Job) -> bool {
    job.sync.is_some() && job.outputs.is_empty()
}

/// Returns the local path of a file in the task directory, if it comes from `input`.
pub(super) fn local_path_of(input: &DeclaredInput, task_path: &[u8]) -> Option<PathBuf> {
    let (directory, pattern) = input.local_path.split_at(input.prefix_len);
    let task_path = &*outside::to_local_path(task_path);
    let is_covered =
        pattern.is_empty() || OutputPattern { text: pattern.to_vec(), is_glob: input.is_glob }.covers(task_path);
    is_covered.then(|| path_from_bytes(directory).join(path_from_bytes(task_path)))
}

/// Returns `true` if a task names a file, or a directory around it, as both an input and an output.
fn updates_in_place(files: &TaskFiles, path: &Path) -> bool {
    let mut outputs = files.outputs.iter().filter(|output| !output.pattern.is_glob).map(DeclaredOutput::declared_path);
    outputs.any(|output| output == path || (path.starts_with(&output) && files.names_input(&output)))
}
