//! Finds the files that a task reads although none of its predecessors has produced them.
//!
//! Such a file is an *old input* if it could be an output of the batch. This is decided here, once the task's inputs
//! are resolved to files, so that it does not matter how they were declared. A task can also read files that it does
//! not declare: in the project directory, or in its copy under `sync`. Of those, the ones that its script names count.

use std::collections::BTreeMap;

use titan_config::paths::resolve_path;
use titan_manager::journal::OutputCaveat;
use titan_platform::sync::lock;
use titan_proto::files::{BlobId, LocalPath, LocalPattern, TaskPath, parent_dirs};
use titan_proto::id::{JobId, TaskId};
use titan_spec::batch::Read;
use titan_spec::order::DependencyScope;
use titan_spec::paths::DeclaredOutput;

use super::EarlierRuns;
use crate::files::TaskFiles;
use crate::files::contents::InputListing;
use crate::files::listing::InputFileKind;
use crate::reads::{InputCaveats, Place, ResolvedFile, ResolvedReads, Source};

/// The old inputs of one task.
#[derive(Debug, Default)]
pub struct OldInputs {
    /// Those among the shared files are reported only for the first task of a job, unless the script names them.
    pub caveats: InputCaveats,
    /// The old outputs in the task's copy of the project that its script names.
    pub(crate) named_outputs: BTreeMap<Vec<u8>, BlobId>,
    /// A hash of the leftovers in the task's copy of the project.
    pub(crate) leftovers: Option<BlobId>,
}

/// Collects the old inputs of one task.
struct Search<'a> {
    runs: &'a EarlierRuns,
    task: TaskId,
    task_files: &'a TaskFiles,
    resolved: &'a ResolvedReads,
    found: OldInputs,
}

impl EarlierRuns {
    pub(in crate::reads) fn find_old_inputs(
        &self,
        task: TaskId,
        task_files: &TaskFiles,
        shared: Option<&InputListing>,
        resolved: &ResolvedReads,
    ) -> OldInputs {
        let mut search = Search { runs: self, task, task_files, resolved, found: OldInputs::default() };
        for (place, file) in &resolved.files {
            search.check_resolved(place, file);
        }
        if let Some(shared) = shared {
            let leftovers = *lock(&self.leftovers).entry(task.job).or_insert_with(|| search.check_shared(shared));
            search.found.leftovers = leftovers;
            for read in &task_files.reads {
                if let Read::NamedInCopy(word) = read {
                    search.check_word_in_copy(word, shared);
                }
            }
        }
        search.found
    }
}

impl Search<'_> {
    fn check_resolved(&mut self, place: &Place, ResolvedFile { local_path, source }: &ResolvedFile) {
        let path = match (place, source) {
            (Place::Named(path), _) => path.clone(),
            (Place::Own(_), Source::Project(Some(file))) if file.kind != InputFileKind::Directory => local_path.clone(),
            (Place::Own(_), _) if source.is_passed_on() => {
                self.runs.local_path(resolve_path(&self.runs.root, local_path))
            }
            (Place::Chunk, _) => self.runs.local_path(local_path),
            // The command names the file that it opens as its stdin, so that one is checked as a named file.
            (Place::Own(_) | Place::Shared(_) | Place::Stdin, _) => return,
        };
        if matches!(place, Place::Named(_)) || !updates_in_place(self.task_files, &path) {
            self.check(&path);
        }
    }

    /// Records a file if it is an old input, and then returns how certain that is.
    fn check(&mut self, path: &LocalPath) -> Option<OutputCaveat> {
        let caveat = if !self.runs.declared_producers(path).is_empty() {
            OutputCaveat::OldInput
        } else if self.runs.undeclared_jobs.iter().any(|job| *job != self.task.job) {
            OutputCaveat::PossiblyOldInput
        } else {
            return None;
        };
        // A file such as `.gitkeep` cannot be mistaken for a result.
        let is_dot_file = path.rsplit(|byte| *byte == b'/').next().is_some_and(|name| name.starts_with(b"."));
        if is_dot_file || self.runs.versions.lock().is_written_by_predecessor(self.task, path) {
            return None;
        }
        self.found.caveats.push((caveat, path.clone()));
        Some(caveat)
    }

    /// Checks the files that all tasks of a job get. Returns a hash of the leftovers in a copy of the project.
    ///
    /// That copy has every output of the last run. Only the *leftovers* are suspect: files like the outputs of a
    /// finished job, which that job has not replaced.
    fn check_shared(&mut self, shared: &InputListing) -> Option<BlobId> {
        let ancestors = self.runs.versions.lock().order.ancestors(self.task.job).clone();
        let has_finished = |job: &JobId| ancestors.get(job) == Some(&DependencyScope::AllTasks);
        let mut hashes = Vec::new();
        for entry in &shared.entries {
            let Some(blob) = entry.blob().filter(|_| !self.resolved.hides_shared_file(&entry.path)) else { continue };
            if let Some(path) = self.runs.declared_shared_path(self.task.job, &TaskPath::new(&entry.path)) {
                self.check(&self.runs.local_path(path));
                continue;
            }
            let producers = self.runs.declared_producers(&entry.path);
            if !producers.is_empty()
                && producers.iter().all(has_finished)
                && self.check(&LocalPath::new(&entry.path)).is_some()
            {
                hashes.push(BlobId::of_parts([&blob.0[..], &entry.path]));
            }
        }
        (!hashes.is_empty()).then(|| BlobId::of_parts(hashes))
    }

    /// Checks the files that a word of the script names in the task's copy of the project.
    fn check_word_in_copy(&mut self, word: &LocalPattern, shared: &InputListing) {
        let outputs = self.task_files.declared_outputs().iter().map(|output| &output.pattern);
        // The script may name the directory of its outputs only to create it.
        if outputs.clone().any(|output| parent_dirs(&output.text).any(|dir| dir == word.text())) {
            return;
        }
        let prefix = word.literal_prefix();
        let candidates = &shared.entries[shared.entries.partition_point(|entry| entry.path[..] < *prefix)..];
        for entry in candidates.iter().take_while(|entry| entry.path.starts_with(prefix)) {
            let Some(blob) = entry.blob().filter(|_| word.find_match(&entry.path).is_some()) else { continue };
            if self.resolved.hides_shared_file(&entry.path) || outputs.clone().any(|output| output.covers(&entry.path))
            {
                continue;
            }
            // `--reuse` ignores the outputs in a project, so those that the task reads must count here. A file that only
            // may be an output could be the task's own, unless the task gathers it.
            let is_gathered = word.is_glob() && !self.runs.job(self.task.job).dependencies.is_empty();
            let caveat = self.check(&LocalPath::new(&entry.path));
            if caveat.is_some_and(|caveat| caveat == OutputCaveat::OldInput || is_gathered) {
                self.found.named_outputs.insert(entry.path.clone(), blob);
            }
        }
    }
}

/// Returns `true` if a task names a file as an output, or a directory around it as both an input and an output.
fn updates_in_place(files: &TaskFiles, path: &LocalPath) -> bool {
    let mut outputs = files.outputs.iter().filter(|output| !output.pattern.is_glob).map(DeclaredOutput::declared_path);
    outputs.any(|output| output == *path || (output.encloses(path) && files.names_input(&output)))
}
