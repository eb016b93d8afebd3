//! Answers what a task reads, and where each file comes from.
//!
//! [`ReadResolver::resolve`] turns a task's [`Read`]s into files, each with a [`Place`] and a [`Source`]. The listing
//! that an agent gets, the task's signature and the checks for old files are all computed from that result.
//!
//! - [`inherited`]: the first step, which finds the versions that predecessors have written. It reads no file, so it
//!   also shows which temporary outputs a task needs, and which outputs the hosts of a detached batch need.
//! - `earlier_runs`: decides which local files are hidden from a task, and which may be from an earlier run.
//! - [`named`]: observes the local files that a command names.

mod earlier_runs;
pub mod inherited;
pub mod named;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use titan_manager::journal::{CommittedContent, OutputCaveat};
use titan_proto::files::{LocalPath, TaskPath, parent_dirs};
use titan_proto::id::TaskId;
use titan_spec::batch::{Batch, Read};
use titan_spec::paths::{DeclaredInput, InputKind, printable_path};

use crate::files::contents::InputListing;
use crate::files::listing::{self, InputFile};
use crate::files::{InputError, OutputVersion, SharedVersionIndex, TaskFiles};
pub use earlier_runs::OldInputs;
pub(crate) use earlier_runs::has_undeclared_outputs;
use earlier_runs::{EarlierRuns, HiddenFiles};
use inherited::{InheritedFiles, newest_version};
use named::{NamedFileWatch, NamedFiles};

/// The warnings about the files that a task reads, each with its path.
pub type InputCaveats = Vec<(OutputCaveat, LocalPath)>;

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
    /// A predecessor has written the file as a temporary output, and only its hash is left.
    Absent(OutputVersion),
    /// The task gets the local file as it is. One that is sent to the task has been listed.
    Project(Option<InputFile>),
    /// The local file is from an earlier run, and the task must not get it.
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
    /// The paths for which the task could have got another file.
    pub caveats: InputCaveats,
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

    /// Returns `true` if a predecessor has only passed on a regular file of the project.
    fn is_passed_on(&self) -> bool {
        self.version().is_some_and(|version| matches!(version.content, CommittedContent::UnchangedInput(_)))
    }
}

impl ResolvedReads {
    /// Returns `true` if the task does not get this one of the shared files.
    fn hides_shared_file(&self, path: &[u8]) -> bool {
        parent_dirs(path).chain([path]).any(|path| self.files.contains_key(&Place::Shared(TaskPath::new(path))))
    }
}

impl ReadResolver {
    pub fn new(batch: &Batch, versions: SharedVersionIndex, scope: ProjectScope) -> Self {
        Self { root: batch.root.clone(), earlier_runs: EarlierRuns::new(batch, versions.clone()), versions, scope }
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
        let hidden = self.earlier_runs.hidden_from(task);
        for path in inherited.required_project_paths() {
            require_visible(&hidden, path)?;
        }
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
                // These select several files, which are added together.
                Read::Input(_) | Read::Named(_) => continue,
                // These add nothing to the inherited and the shared files, or nothing that is known.
                Read::Project
                | Read::Job(_)
                | Read::Partners { .. }
                | Read::Shared(_)
                | Read::NamedInCopy(_)
                | Read::WorkingDirectory => continue,
            };
            require_visible(&hidden, &local_path)?;
            resolved.files.entry(place).or_insert(ResolvedFile { local_path, source: Source::Project(None) });
        }
        self.add_project_files(&project_inputs, &hidden, settle_delay, &mut resolved)?;
        self.add_named_files(task, task_files, &hidden, &mut resolved);
        Ok(resolved)
    }

    /// Finds the `resolved` files that may be from an earlier run, using blocking I/O.
    pub fn find_old_inputs(
        &self,
        task: TaskId,
        task_files: &TaskFiles,
        shared: Option<&InputListing>,
        resolved: &ResolvedReads,
    ) -> OldInputs {
        match self.scope {
            ProjectScope::Commands => OldInputs::default(),
            ProjectScope::BatchFile(_) | ProjectScope::UploadedCopy => {
                self.earlier_runs.find_old_inputs(task, task_files, shared, resolved)
            }
        }
    }

    /// Adds the local files that `inputs` match, except where the task inherits a version.
    fn add_project_files(
        &self,
        inputs: &[DeclaredInput],
        hidden: &HiddenFiles<'_>,
        settle_delay: Option<Duration>,
        resolved: &mut ResolvedReads,
    ) -> Result<(), InputError> {
        let is_hidden = |path: &Path| hidden.contains(path);
        let scan = match settle_delay.filter(|_| !inputs.is_empty()) {
            Some(delay) => listing::scan_without_transient_files(&self.root, inputs, &is_hidden, delay)?,
            None => listing::scan(&self.root, inputs, &is_hidden)?,
        };
        resolved
            .caveats
            .extend(scan.contested_paths.into_iter().map(|path| (OutputCaveat::ContestedInput, path.local_path())));
        for file in scan.files {
            resolved.files.entry(Place::Own(file.task_path.clone())).or_insert_with(|| ResolvedFile {
                local_path: self.earlier_runs.local_path(&file.local_path),
                source: Source::Project(Some(file)),
            });
        }
        Ok(())
    }

    fn add_named_files(&self, task: TaskId, files: &TaskFiles, hidden: &HiddenFiles<'_>, resolved: &mut ResolvedReads) {
        let ProjectScope::BatchFile(watch) = &self.scope else {
            // The task does not run on the machine that has those files.
            return resolved.files.retain(|place, _| !matches!(place, Place::Named(_)));
        };
        resolved.named_files = Arc::new(watch.observe(task, &files.reads, &self.versions));
        for path in resolved.named_files.0.keys() {
            let version = newest_version(&self.versions.lock(), task, path).cloned();
            let source = match version {
                Some(version) => Source::from_version(version),
                None if hidden.hides_path_or_target(path) => Source::Hidden,
                None => Source::Project(None),
            };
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
            && self.earlier_runs.declared_producers(path).is_empty()
        {
            return Err(InputError::NotUploaded(printable_path(path)));
        }
        Ok(())
    }
}

fn require_visible(hidden: &HiddenFiles<'_>, path: &LocalPath) -> Result<(), InputError> {
    if hidden.hides_path_or_target(path) { Err(InputError::Omitted(printable_path(path))) } else { Ok(()) }
}
