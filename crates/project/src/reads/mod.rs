//! Answers what a task reads, and where each file comes from.
//!
//! [`ReadResolver::resolve`] turns a task's [`Read`]s into files, each with a [`Place`] and a [`Source`]. The listing
//! that an agent gets and the task's signature are both computed from that result.
//!
//! - [`inherited`]: the first step, which finds the versions that predecessors have written. It reads no file, so it
//!   also shows which absent outputs a task needs, and which outputs the hosts of a detached batch need.
//! - `hidden`: decides which local files a task must not get.
//! - `input_lists`: finds the paths that `{inputs}` stands for.
//! - [`named`]: observes the local files that a command names.
//! - `project_changes`: finds what predecessors have changed by running in the project.

mod hidden;
pub mod inherited;
mod input_lists;
pub mod named;
mod project_changes;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use titan_manager::journal::CommittedContent;
use titan_proto::command::ReadOnlySelection;
use titan_proto::files::{LocalPath, OutputPattern, TaskPath};
use titan_proto::id::TaskId;
use titan_spec::batch::{Batch, Read};
use titan_spec::paths::{DeclaredInput, InputKind, printable_path};

use crate::files::contents::InputListing;
use crate::files::listing::{self, InputFile};
use crate::files::output_catalog::OutputCatalog;
use crate::files::{InputError, OutputVersion, SharedVersionIndex, TaskFiles, links};
use hidden::{EarlierRuns, HiddenFiles};
use inherited::{InheritedFiles, newest_version};
use named::{NamedFileWatch, NamedFiles};
use project_changes::ProjectChanges;

/// The list of a task's read-only inputs must fit in its start message. Any further outputs of other jobs are copied.
const MAX_READ_ONLY_LIST_BYTES: usize = 512 << 10;

/// Where a task finds a file.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Place {
    /// In its task directory, as one of the files that are sent for this task alone.
    Own(TaskPath),
    /// In its task directory, as one of the files that all tasks of the job share.
    Shared(TaskPath),
    /// On its stdin, which gets a part of the file.
    Chunk,
    /// On its stdin, which the task opens in the project.
    Stdin,
    /// At a local path that its command names.
    Named(LocalPath),
}

/// Where a file comes from.
#[derive(Debug, Clone)]
pub enum Source {
    /// A predecessor has written the file, deleted it, or passed it on unchanged.
    Produced(OutputVersion),
    /// A predecessor has written the file, and only its hash is left.
    Absent(OutputVersion),
    /// The task gets the local file as it is. One that is sent to the task has been listed.
    Project(Option<InputFile>),
    /// The task must not get this one of the shared files.
    Hidden,
}

#[derive(Debug, Clone)]
pub struct ResolvedFile {
    /// For a version that a conflict has renamed, this is the path under which it was saved.
    pub local_path: LocalPath,
    pub source: Source,
}

/// The files that one task reads.
#[derive(Debug, Default)]
pub struct ResolvedReads {
    /// Of the shared files, this has only the hidden ones. The others are the same for all tasks of the job.
    pub files: BTreeMap<Place, ResolvedFile>,
    /// The contents of the files at [`Place::Named`].
    pub named_files: Arc<NamedFiles>,
}

/// What a batch knows about its project, apart from the files that tasks declare.
#[derive(Debug, Clone)]
pub enum ProjectScope {
    /// The batch has no batch file, so it has no earlier runs.
    Commands,
    /// A batch file runs on the machine that has its project.
    BatchFile(Arc<NamedFileWatch>),
    /// The leader of a detached batch file has only the files that were uploaded.
    UploadedCopy,
}

/// Resolves the reads of the tasks of one batch.
pub struct ReadResolver {
    root: PathBuf,
    versions: SharedVersionIndex,
    earlier_runs: EarlierRuns,
    catalog: OnceLock<OutputCatalog>,
    project_changes: Option<ProjectChanges>,
    /// See [`titan_spec::batch::BatchSettings::keeps_old_files`].
    passes_conflicts_on: bool,
    pub scope: ProjectScope,
}

impl Source {
    fn from_version(version: OutputVersion) -> Self {
        if version.is_absent_file() { Self::Absent(version) } else { Self::Produced(version) }
    }

    /// Returns the predecessor's version, if the file comes from one.
    pub fn version(&self) -> Option<&OutputVersion> {
        match self {
            Self::Produced(version) | Self::Absent(version) => Some(version),
            Self::Project(_) | Self::Hidden => None,
        }
    }
}

impl ReadResolver {
    pub fn new(batch: &Batch, batch_dir: &Path, versions: SharedVersionIndex, scope: ProjectScope) -> Self {
        let earlier_runs = EarlierRuns::new(batch, versions.clone(), matches!(scope, ProjectScope::UploadedCopy));
        let project_changes = match &scope {
            ProjectScope::BatchFile(watch) => {
                ProjectChanges::new(batch, batch_dir, watch.batch_started_ms, versions.clone())
            }
            ProjectScope::Commands | ProjectScope::UploadedCopy => None,
        };
        let passes_conflicts_on = batch.settings.keeps_old_files;
        Self {
            root: batch.root.clone(),
            earlier_runs,
            versions,
            catalog: OnceLock::new(),
            project_changes,
            passes_conflicts_on,
            scope,
        }
    }

    /// Finds the files that a task reads, using blocking I/O. Its predecessors must have committed their outputs.
    ///
    /// `shared` lists the files that all tasks of the job get. With a `settle_delay`, a directory or a glob includes
    /// only the files that exist for that long. Fails if the task lacks a file that it cannot run without.
    pub fn resolve(
        &self,
        task: TaskId,
        task_files: &TaskFiles,
        shared: Option<&InputListing>,
        settle_delay: Option<Duration>,
    ) -> Result<ResolvedReads, InputError> {
        let inherited = InheritedFiles::find(task, &task_files.reads, &self.versions.lock());
        // A checkpoint is the state of one task, so each version is as good as the other.
        let is_checkpoint =
            |path: &LocalPath, writer: &TaskId| self.earlier_runs.job(writer.job).has_common_checkpoint_at(path);
        if !self.passes_conflicts_on
            && let Some((path, _)) =
                inherited.contested_paths.iter().find(|(path, writer)| !is_checkpoint(path, writer))
        {
            return Err(InputError::ContestedOutput(printable_path(path)));
        }
        let hidden = self.earlier_runs.hidden_from(task, task_files);
        let project_inputs = inherited.inputs_to_list(&self.root);
        let mut resolved = inherited.into_resolved(&self.root);
        for (task_path, local_path) in shared.iter().flat_map(|shared| hidden.among_shared(shared)) {
            resolved.files.insert(Place::Shared(task_path), ResolvedFile { local_path, source: Source::Hidden });
        }
        for read in &task_files.reads {
            let (place, local_path) = match read {
                Read::Chunk(chunk) => (Place::Chunk, chunk.local_path()),
                Read::Stdin(path) => (Place::Stdin, path.clone()),
                Read::Input(input) if input.kind == InputKind::Unlisted => {
                    self.require_uploaded(task_files, input)?;
                    continue;
                }
                Read::Shared(input) => {
                    input.pattern.as_literal().map_or(Ok(()), |path| hidden.check_shared_input(path))?;
                    continue;
                }
                Read::Named(word) if matches!(self.scope, ProjectScope::BatchFile(_)) => {
                    hidden.check_named(word)?;
                    continue;
                }
                // These select several files, which are added together.
                Read::Input(_) | Read::Named(_) => continue,
                // These add nothing to the inherited and the shared files, or nothing that is known.
                Read::Project | Read::Job(_) | Read::Partners { .. } | Read::WorkingDirectory => continue,
            };
            hidden.require_visible(local_path.as_path())?;
            resolved.files.entry(place).or_insert(ResolvedFile { local_path, source: Source::Project(None) });
        }
        for file in self.list_project_files(&project_inputs, task_files, &hidden, settle_delay)? {
            resolved.files.entry(Place::Own(file.task_path.clone())).or_insert_with(|| ResolvedFile {
                local_path: self.earlier_runs.local_path(&file.local_path),
                source: Source::Project(Some(file)),
            });
        }
        if let Some(changes) = &self.project_changes {
            changes.apply_to_versions(task, &mut resolved)?;
            shared.map_or(Ok(()), |shared| changes.apply_to_shared(task, shared, &hidden, &mut resolved))?;
        }
        self.add_named_files(task, task_files, &mut resolved);
        Ok(resolved)
    }

    /// Selects a task's read-only inputs in its directory.
    pub(crate) fn list_read_only(
        &self,
        task: TaskId,
        files: &TaskFiles,
        resolved: &ResolvedReads,
    ) -> ReadOnlySelection {
        let job_names = &self.earlier_runs.job(task.job).read_only.jobs;
        let mut selection = files.read_only.clone();
        let mut total_bytes = 0;
        for (place, file) in &resolved.files {
            if let (Place::Own(path), Source::Produced(version)) = (place, &file.source)
                && matches!(version.content, CommittedContent::File(_) | CommittedContent::UnchangedInput(_))
                && job_names.contains(&self.earlier_runs.job(version.task.job).name)
                && total_bytes < MAX_READ_ONLY_LIST_BYTES
            {
                total_bytes += path.len() + size_of::<OutputPattern>();
                selection.patterns.push(OutputPattern { text: path.to_vec(), is_glob: false });
            }
        }
        selection
    }

    /// Returns `true` if a task that runs in the project may have changed `version` before `task` reads it.
    pub(crate) fn may_be_edited_by_predecessor(&self, task: TaskId, version: &OutputVersion) -> bool {
        self.project_changes.as_ref().is_some_and(|changes| changes.may_affect(task, version.task.job))
    }

    /// Lists the local files that `inputs` match.
    fn list_project_files(
        &self,
        inputs: &[DeclaredInput],
        task_files: &TaskFiles,
        hidden: &HiddenFiles<'_>,
        settle_delay: Option<Duration>,
    ) -> Result<Vec<InputFile>, InputError> {
        let is_hidden = |path: &Path| hidden.contains(path);
        let files = match settle_delay {
            Some(delay) if !inputs.is_empty() => {
                listing::scan_without_transient_files(&self.root, inputs, &is_hidden, delay)
            }
            _ => listing::scan(&self.root, inputs, &is_hidden),
        };
        let files =
            files.map_err(|error| if let InputError::Hidden(path) = &error { hidden.to_error(path) } else { error })?;
        links::require_targets(&files, &files, &|target| task_files.may_receive(target))?;
        Ok(files)
    }

    fn add_named_files(&self, task: TaskId, files: &TaskFiles, resolved: &mut ResolvedReads) {
        let ProjectScope::BatchFile(watch) = &self.scope else {
            // The task does not run on the machine that has those files.
            return resolved.files.retain(|place, _| !matches!(place, Place::Named(_)));
        };
        resolved.named_files = Arc::new(watch.observe(task, &files.reads, &self.versions));
        for path in resolved.named_files.0.keys() {
            let version = newest_version(&self.versions.lock(), task, path).cloned();
            let source = version.map_or(Source::Project(None), Source::from_version);
            resolved.files.insert(Place::Named(path.clone()), ResolvedFile { local_path: path.clone(), source });
        }
    }

    /// Fails if the leader of a detached batch lacks an optional input that the user's machine may have.
    fn require_uploaded(&self, task_files: &TaskFiles, input: &DeclaredInput) -> Result<(), InputError> {
        let path = input.pattern.text();
        let would_upload = |read: &Read| match read {
            Read::Project => LocalPath::default().encloses(path),
            Read::Shared(other) | Read::Input(other) => {
                other.kind != InputKind::Unlisted && other.pattern.find_match(path).is_some()
            }
            _ => false,
        };
        let is_missing =
            || listing::resolve_inputs(&self.root, std::slice::from_ref(input)).is_ok_and(|paths| paths.is_empty());
        if matches!(self.scope, ProjectScope::UploadedCopy)
            && !task_files.reads.iter().any(would_upload)
            && is_missing()
            && self
                .catalog
                .get_or_init(|| OutputCatalog::new(&self.earlier_runs.jobs, &self.root))
                .producers(path)
                .is_empty()
        {
            return Err(InputError::NotUploaded(printable_path(path)));
        }
        Ok(())
    }
}
