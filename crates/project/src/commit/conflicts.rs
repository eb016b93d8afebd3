//! Decides what happens to an output whose destination already exists.
//!
//! A task may replace a file that predates the batch, the version that it received as input, or a version written by a
//! predecessor (a task that it depends on). Any other file is a *conflict*: the existing file is left alone, and the
//! task's version is saved under another name.
//!
//! A *main file* and its [`companions`], such as a database and its journals, are valid only together. If one of them
//! conflicts, all of them are saved under other names.

use std::fs::Metadata;
use std::iter;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use titan_collections::SortedMap;
use titan_config::paths::resolve_path;
use titan_manager::journal::{CommittedContent, OutputNoteKind};
use titan_platform::fs::has_writer;
use titan_platform::timestamps;
use titan_proto::id::TaskId;
use titan_spec::paths::{path_from_bytes, path_to_bytes};

use super::backup::ReplacedFile;
use super::modes::ModeChange;
use super::replace::FileObservation;
use super::{Committer, OutputDeclaration, StagedFile};
use crate::files::contents::content_at;
use crate::files::listing::{FileStamp, mtime_ns};
use crate::files::{FileAuthor, companions};

/// Maximum length of a file name.
const MAX_NAME_BYTES: usize = 255;

/// What to do with a staged file, which is an output that waits at a temporary path.
#[derive(Debug)]
pub(super) enum CommitDecision {
    /// Move the staged file to its destination.
    Write {
        replaced_file: Option<ReplacedFile>,
        /// Whether the user must be warned that an independent task also wrote the path, although the two versions do
        /// not conflict.
        has_multiple_writers: bool,
        /// Journals of the replaced database, which would corrupt the new one.
        stale_db_journals: Vec<ReplacedFile>,
    },
    /// Leave the destination alone: the task did not change the file, and another writer has changed it or has it open.
    Skip,
    /// Save the staged file under another name, because of a conflict. [`OutputNoteKind::Renamed`] describes the
    /// fields.
    Rename { saved_as: PathBuf, conflicting_path: PathBuf, other_task: Option<TaskId> },
}

/// A decision, and the state of the destination that it is based on.
pub(super) type PlannedDecision = (CommitDecision, FileObservation);

/// Decides how each file of one task is committed.
pub(super) struct ConflictResolver<'a> {
    committer: &'a Committer,
    pub(super) task: TaskId,
    /// Identifies the batch and the task in the names of renamed files.
    label: String,
    files: &'a [StagedFile],
    staged_contents: SortedMap<&'a [u8], CommittedContent>,
    input_versions: &'a SortedMap<PathBuf, TaskInputVersion>,
    /// The content of each file committed so far, by device and inode.
    ///
    /// Two paths of a task may refer to the same local file. The content is needed because file systems reuse inode
    /// numbers immediately.
    written_inodes: SortedMap<(u64, u64), CommittedContent>,
    /// The first conflict of each main file or its companions: the conflicting path, and the task that wrote it (`None`
    /// for the user).
    conflicts: SortedMap<PathBuf, (PathBuf, Option<TaskId>)>,
}

/// The version of a file that a task received as input.
#[derive(Debug, Clone, Copy)]
pub(super) struct TaskInputVersion {
    /// `None` if an agent on this machine copied the input without hashing it.
    pub(super) content: Option<CommittedContent>,
    /// `None` unless this is a regular file.
    pub(super) size_and_mtime: Option<(u64, i64)>,
    /// The permissions before and after the task. `None` for a symlink, or if they are unknown.
    pub(super) mode_change: Option<ModeChange>,
}

impl TaskInputVersion {
    /// If `file` is an input that the task sent back unchanged, describes that input from the staged file.
    fn from_unchanged_input(file: &StagedFile) -> Option<Self> {
        let CommittedContent::UnchangedInput(blob) = file.content else { return None };
        let size_and_mtime = file.temp_path.metadata().ok().map(|metadata| (metadata.len(), mtime_ns(&metadata)));
        Some(Self { content: Some(CommittedContent::File(blob)), size_and_mtime, mode_change: None })
    }

    fn matches_metadata(&self, metadata: &Metadata) -> bool {
        self.size_and_mtime == Some((metadata.len(), mtime_ns(metadata)))
    }

    /// Returns `true` if a file has this version's metadata but different content, as after an `mmap` write on tmpfs.
    fn has_hidden_edit(&self, metadata: &Metadata, read_content: impl FnOnce() -> Option<CommittedContent>) -> bool {
        self.matches_metadata(metadata) && self.content.is_some() && read_content() != self.content
    }
}

/// The file that is currently at a local path.
struct ExistingFile {
    metadata: Metadata,
    /// `None` for a file that cannot be read.
    content: Option<CommittedContent>,
    author: FileAuthor,
    /// Whether this is the version that the task received. `None` if the task received no version, or did not change
    /// it.
    matches_input: Option<bool>,
    /// Whether the file has changed since the batch started.
    changed_since_start: bool,
    /// Whether a local program has the file open, and would keep writing to the old inode after a replacement.
    is_in_use: bool,
}

impl ExistingFile {
    fn is_replaceable(&self) -> bool {
        match self.author {
            _ if self.is_in_use => false,
            FileAuthor::ThisTaskOrUnowned => true,
            // A predecessor that was retried may have written the file again after this task received it.
            FileAuthor::Predecessor(_) => self.matches_input != Some(false),
            FileAuthor::Independent(_) => false,
            FileAuthor::User => self.matches_input == Some(true) || !self.changed_since_start,
        }
    }

    /// Returns the task that this file conflicts with, or `None` if the conflict is with the user.
    fn conflicting_task(&self) -> Option<TaskId> {
        match self.author {
            FileAuthor::Predecessor(task) | FileAuthor::Independent(task) if !self.is_in_use => Some(task),
            _ => None,
        }
    }
}

impl<'a> ConflictResolver<'a> {
    pub(super) fn new(
        committer: &'a Committer,
        task: TaskId,
        label: String,
        files: &'a [StagedFile],
        input_versions: &'a SortedMap<PathBuf, TaskInputVersion>,
    ) -> Self {
        let staged_contents = files.iter().map(|file| (path_to_bytes(&file.path), file.content)).collect();
        Self {
            committer,
            task,
            label,
            files,
            staged_contents,
            input_versions,
            written_inodes: SortedMap::new(),
            conflicts: SortedMap::new(),
        }
    }

    pub(super) fn mode_change(&self, file: &StagedFile) -> Option<ModeChange> {
        self.input_versions.get(&file.path)?.mode_change
    }

    /// Returns a decision for each staged file, in order.
    pub(super) fn plan(&mut self) -> Vec<PlannedDecision> {
        self.files.iter().map(|file| self.plan_file(file)).collect()
    }

    fn plan_file(&mut self, file: &StagedFile) -> PlannedDecision {
        let observation = FileObservation::observe(&file.destination);
        let decision = self.decide(file);
        self.record_conflict(file, &decision);
        (decision, observation)
    }

    fn record_conflict(&mut self, file: &StagedFile, decision: &CommitDecision) {
        if let CommitDecision::Rename { conflicting_path, other_task, .. } = decision {
            self.conflicts
                .entry(self.main_file(&file.path).to_owned())
                .or_insert((conflicting_path.clone(), *other_task));
        }
    }

    /// Revises a planned decision if the destination has changed since planning, or if a companion file was renamed.
    pub(super) fn confirm(&mut self, file: &StagedFile, mut planned_decision: PlannedDecision) -> PlannedDecision {
        if matches!(planned_decision, (CommitDecision::Write { .. }, observation) if !observation.still_matches(&file.destination))
        {
            planned_decision = self.plan_file(file);
        }
        if let (CommitDecision::Write { .. }, Some((conflicting_path, other_task))) =
            (&planned_decision.0, self.conflicts.get(self.main_file(&file.path)))
            && !file.content.is_unchanged()
        {
            planned_decision.0 = self.rename_decision(file, conflicting_path, *other_task);
        }
        planned_decision
    }

    pub(super) fn record_written(&mut self, file: &StagedFile) {
        self.written_inodes.extend(
            file.destination.symlink_metadata().map(|metadata| ((metadata.dev(), metadata.ino()), file.content)),
        );
    }

    /// Returns the decision for a file whose destination was edited between [`Self::confirm`] and the rename.
    pub(super) fn decide_after_edit(&mut self, file: &StagedFile) -> CommitDecision {
        let decision = if file.content.is_unchanged() {
            CommitDecision::Skip
        } else {
            self.rename_decision(file, &file.path, None)
        };
        self.record_conflict(file, &decision);
        decision
    }

    /// Returns the decision for a file. For a database, also considers its journals, and for a journal, its database.
    fn decide(&self, file: &StagedFile) -> CommitDecision {
        // After a failover, the new manager commits all results again, possibly in another order. It must rename the
        // same files as the old manager did.
        if let Some(OutputNoteKind::Renamed { conflicting_path, other_task, .. }) =
            self.committer.versions.lock().renamed_or_blocked_note(self.task, &file.path)
        {
            return self.rename_decision(file, path_from_bytes(conflicting_path), *other_task);
        }
        let mut decision = self.decide_by_path(file);
        let CommitDecision::Write { stale_db_journals, replaced_file, .. } = &mut decision else { return decision };
        if !matches!(file.content, CommittedContent::File(_)) {
            return decision;
        }
        let replaces_different_content =
            replaced_file.as_ref().is_some_and(|old_file| old_file.version != Some(file.content));
        let owning_database = companions::database_path(&file.path);
        let companion_paths = owning_database
            .map_or_else(|| companions::journal_paths(&file.path).into(), |database| vec![database.to_owned()]);
        for path in companion_paths {
            let staged_content = self.staged_contents.get(path_to_bytes(&path));
            if staged_content.is_some_and(|content| !content.is_unchanged()) {
                continue;
            }
            let resolved_path = resolve_path(&self.committer.project.root, &path);
            let Some(metadata) = resolved_path.symlink_metadata().ok().filter(Metadata::is_file) else { continue };
            let has_database_signature =
                companions::is_database(if owning_database.is_some() { &resolved_path } else { &file.temp_path });
            let existing_file = self.inspect_existing_file(&path, &resolved_path, metadata);
            if staged_content.is_some_and(|staged_content| {
                staged_content.blob() == existing_file.content.and_then(CommittedContent::blob)
                    && !existing_file.is_in_use
            }) {
                continue;
            }
            if !existing_file.is_replaceable() {
                // If only the file names suggest a database, a declared output keeps its path despite the conflict.
                if has_database_signature || file.declaration == OutputDeclaration::Undeclared {
                    return self.rename_decision(file, &path, existing_file.conflicting_task());
                }
            } else if owning_database.is_none()
                && staged_content.is_none()
                && replaces_different_content
                && (has_database_signature || existing_file.matches_input == Some(true))
            {
                // The task replaces the database and sent no such journal, so this one belongs to the old database.
                let may_hold_user_data = existing_file.author == FileAuthor::User;
                stale_db_journals.push(ReplacedFile {
                    path,
                    resolved_path,
                    version: existing_file.content,
                    may_hold_user_data,
                });
            }
        }
        decision
    }

    /// Returns the decision for a file based on its own destination only.
    fn decide_by_path(&self, file: &StagedFile) -> CommitDecision {
        let write_decision = |replaced_file, has_multiple_writers| CommitDecision::Write {
            replaced_file,
            has_multiple_writers,
            stale_db_journals: Vec::new(),
        };
        let describe_replaced_file = |version, may_hold_user_data| {
            Some(ReplacedFile {
                path: file.path.clone(),
                resolved_path: file.destination.clone(),
                version,
                may_hold_user_data,
            })
        };
        // If the destination is a directory, the rename will report the error.
        let Some(metadata) = file.destination.symlink_metadata().ok().filter(|metadata| !metadata.is_dir()) else {
            return write_decision(None, false);
        };
        // A program that has the file open counts as another writer only if the file was an input. Otherwise, the
        // program may merely be waiting for the output, for example in a temporary file that it created.
        let input_version =
            self.input_versions.get(&file.path).copied().or_else(|| TaskInputVersion::from_unchanged_input(file));
        let was_input = file.content.is_unchanged() || input_version.is_some();
        let has_other_writer = (was_input && metadata.is_file() && has_writer(&file.destination))
            || self.changed_since_start(&file.path, &metadata)
            || self.committer.versions.lock().was_committed(path_to_bytes(&file.path))
            // Undeclared files skip this check, because `inspect_existing_file` hashes them anyway.
            || (file.declaration != OutputDeclaration::Undeclared
                && input_version.is_some_and(|input_version| input_version.has_hidden_edit(&metadata, || content_at(&file.destination).ok())));
        if has_other_writer && file.content.is_unchanged() {
            return CommitDecision::Skip;
        }
        // Fast path for a declared output that an earlier run left behind: it can usually be replaced without hashing
        // it.
        if !has_other_writer && metadata.is_file() && file.declaration != OutputDeclaration::Undeclared {
            let may_have_hidden_edit = !was_input
                && metadata.len() > 0
                && timestamps::can_miss_writes(&file.destination)
                && content_at(&file.destination).ok() != Some(file.content);
            return write_decision(describe_replaced_file(None, may_have_hidden_edit), false);
        }
        let existing_file = self.inspect_existing_file(&file.path, &file.destination, metadata);
        let is_symlink = existing_file.metadata.is_symlink();
        let is_from_independent_task = matches!(existing_file.author, FileAuthor::Independent(_));
        let may_hold_user_data = existing_file.author == FileAuthor::User && existing_file.matches_input != Some(true);
        let is_same_kind = existing_file.metadata.is_file() || (is_symlink && file.content.is_symlink());
        let has_same_content = existing_file.content.and_then(CommittedContent::blob) == file.content.blob();
        let committed_version = existing_file.content.filter(|_| existing_file.author != FileAuthor::User);
        if has_same_content && existing_file.is_in_use {
            CommitDecision::Skip
        } else if has_same_content {
            // In a sequential local run, this task might have appended to the file, or have left another mode.
            let task_may_have_appended =
                !is_symlink && existing_file.metadata.len() > 0 && existing_file.matches_input != Some(true);
            let has_different_mode = file
                .temp_path
                .symlink_metadata()
                .is_ok_and(|staged_metadata| staged_metadata.mode() != existing_file.metadata.mode());
            let has_multiple_writers = is_from_independent_task && (task_may_have_appended || has_different_mode);
            write_decision(
                committed_version.and_then(|_| describe_replaced_file(committed_version, false)),
                has_multiple_writers,
            )
        } else if is_symlink && is_same_kind && existing_file.conflicting_task().is_some() {
            // Replacing a symlink such as `latest` loses no data.
            write_decision(None, is_from_independent_task)
        } else if existing_file.is_replaceable() && (is_same_kind || !may_hold_user_data) {
            write_decision(
                describe_replaced_file(
                    committed_version,
                    may_hold_user_data && file.declaration == OutputDeclaration::Undeclared,
                ),
                false,
            )
        } else {
            self.rename_decision(file, &file.path, existing_file.conflicting_task())
        }
    }

    fn inspect_existing_file(&self, path: &Path, resolved_path: &Path, metadata: Metadata) -> ExistingFile {
        let content = content_at(resolved_path).ok();
        let written_content = self.written_inodes.get(&(metadata.dev(), metadata.ino()));
        let author = match content {
            // The file is another output of this task. Count it as independent, so that it is not overwritten.
            Some(content) if written_content.is_some_and(|output_content| output_content.blob() == content.blob()) => {
                FileAuthor::Independent(self.task)
            }
            Some(content) => {
                self.committer.versions.lock().find_author(self.task, &self.committer.project.root, path, content)
            }
            None => FileAuthor::User,
        };
        let input_version = self.input_versions.get(path);
        let matches_input = input_version.map(|input| {
            input.content.map_or(input.matches_metadata(&metadata), |input_content| content == Some(input_content))
        });
        let changed_since_start = self.changed_since_start(path, &metadata)
            || input_version.is_some_and(|input| input.has_hidden_edit(&metadata, || content));
        let is_in_use =
            !matches!(author, FileAuthor::Independent(_)) && metadata.is_file() && has_writer(resolved_path);
        ExistingFile { metadata, content, author, matches_input, changed_since_start, is_in_use }
    }

    /// Returns `true` if a file, or the symlink to it at `path`, has changed since the batch started.
    fn changed_since_start(&self, path: &Path, metadata: &Metadata) -> bool {
        let project = &self.committer.project;
        let Some(started_ns) = project.started_ms.map(|ms| ms.cast_signed().saturating_mul(1_000_000)) else {
            return false;
        };
        let link_metadata = resolve_path(&project.root, path).symlink_metadata();
        link_metadata.iter().chain([metadata]).any(|metadata| FileStamp::from_metadata(metadata).ctime_ns >= started_ns)
    }

    /// Returns the main file that `path` is a direct or indirect companion of, or `path` itself if there is none.
    fn main_file<'p>(&self, path: &'p Path) -> &'p Path {
        let direct_main_file = |path: &&'p Path| {
            let main_path =
                companions::main_file(path).filter(|main| self.staged_contents.contains_key(path_to_bytes(main)));
            main_path.or_else(|| companions::database_path(path))
        };
        iter::successors(Some(path), direct_main_file).last().unwrap_or(path)
    }

    /// Returns the decision to save a file under another name.
    ///
    /// The label is inserted before the extension of the main file, so that programs still recognize the file and its
    /// companions.
    fn rename_decision(
        &self,
        file: &StagedFile,
        conflicting_path: &Path,
        other_task: Option<TaskId>,
    ) -> CommitDecision {
        let name = file.path.file_name().unwrap_or_default().as_bytes();
        let stem = self.main_file(&file.path).file_stem().unwrap_or_default().as_bytes();
        let (stem, extension) = name.split_at(stem.len().min(name.len()));
        let suffix = [b".", self.label.as_bytes(), extension].concat();
        let stem = &stem[..stem.len().min(MAX_NAME_BYTES.saturating_sub(suffix.len()))];
        let saved_as = file.path.with_file_name(path_from_bytes(&[stem, &suffix].concat()));
        CommitDecision::Rename { saved_as, conflicting_path: conflicting_path.to_owned(), other_task }
    }
}
