//! Decides what happens to an output whose destination already exists.
//!
//! A task may replace a file that predates the batch, the version that it received as input, or a version written by a
//! *predecessor* (a task that it depends on). Any other file, such as a local edit or the output of an *independent*
//! task (one that it does not depend on), is a *conflict*. The existing file is then left alone, and the task's version
//! is saved under another name, such as `train.k3f9-2.log` for `train.log`.
//!
//! A *main file* and its [`companions`], such as the database `a.db` and its journal `a.db-wal`, are valid only
//! together. If one of them conflicts, all of them are saved under other names.

mod databases;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, Metadata};
use std::iter;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use titan_blobs::database::log_suffixes;
use titan_config::paths::resolve_path;
use titan_manager::journal::{CommittedContent, OutputCaveat};
use titan_platform::fs::has_writer;
use titan_platform::timestamps;
use titan_proto::files::LocalPath;
use titan_proto::id::TaskId;

use super::backup::ReplacedFile;
use super::modes::ModeChange;
use super::replace::FileObservation;
use super::{ChangeSet, Committer, OutputDeclaration, StagedFile};
use crate::files::contents::{content_at, hash_range};
use crate::files::listing::{FileStamp, mtime_ns};
use crate::files::{FileAuthor, companions};

/// Maximum length of a file name.
const MAX_FILE_NAME_BYTES: usize = 255;

/// What to do with a staged file, which is an output that waits at a temporary path.
#[derive(Debug)]
pub(super) enum CommitDecision {
    /// Move the staged file to its destination.
    MoveToDestination {
        replaced_file: Option<ReplacedFile>,
        /// How the result may differ from a local run, because an independent task has written the same content.
        caveat: Option<OutputCaveat>,
        /// The journals of the replaced database. They must be removed, because they would corrupt the new database.
        stale_db_journals: Vec<ReplacedFile>,
    },
    /// Delete the staged file, and leave the destination alone.
    ///
    /// Either the task did not change the file and the destination may be newer, or the destination already has the
    /// same content and a program is using it.
    Discard,
    /// Save the staged file under another name, because of a conflict. `OutputNoteKind::Renamed` describes the
    /// fields.
    SaveUnderOtherName { saved_as: LocalPath, conflicting_path: LocalPath, other_task: Option<TaskId> },
}

/// A decision, and the state of the destination that it is based on.
pub(super) type PlannedDecision = (CommitDecision, FileObservation);

/// Decides how each file of one task is committed.
pub(super) struct ConflictResolver<'a> {
    committer: &'a Committer,
    pub(super) task: TaskId,
    /// Identifies the batch and the task, as in `k3f9-2`. It becomes part of the name of a conflicting file.
    file_name_label: String,
    staged_files: &'a [StagedFile],
    staged_content_by_path: BTreeMap<&'a [u8], CommittedContent>,
    input_versions: &'a BTreeMap<LocalPath, TaskInputVersion>,
    appended_paths: &'a BTreeSet<LocalPath>,
    /// The content of each staged file that has been moved to its destination, by device and inode.
    ///
    /// This detects two output paths that refer to the same local file. The content is compared as well, because file
    /// systems reuse inode numbers immediately.
    moved_content_by_inode: BTreeMap<(u64, u64), CommittedContent>,
    /// For each main file, the first conflict that it or one of its companions had: the conflicting path, and the task
    /// that wrote that path (`None` for the user).
    conflicts_by_main_file: BTreeMap<LocalPath, (LocalPath, Option<TaskId>)>,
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
    /// If `file` is an input that the task sent back unchanged, returns its version. Otherwise, returns `None`.
    fn from_unchanged_input(file: &StagedFile) -> Option<Self> {
        let CommittedContent::UnchangedInput(blob) = file.content else { return None };
        let size_and_mtime = file.temp_path.metadata().ok().map(|metadata| (metadata.len(), mtime_ns(&metadata)));
        Some(Self { content: Some(CommittedContent::File(blob)), size_and_mtime, mode_change: None })
    }

    fn has_same_size_and_mtime(&self, metadata: &Metadata) -> bool {
        self.size_and_mtime == Some((metadata.len(), mtime_ns(metadata)))
    }

    /// Returns `true` if a file has a *hidden edit*: its size and modification time match this version, but its content
    /// does not. This happens after an `mmap` write on tmpfs, for example.
    fn has_hidden_edit(&self, metadata: &Metadata, read_content: impl FnOnce() -> Option<CommittedContent>) -> bool {
        self.has_same_size_and_mtime(metadata) && self.content.is_some() && read_content() != self.content
    }
}

/// The file that is currently at a local path.
struct ExistingFile {
    metadata: Metadata,
    /// `None` for a file that cannot be read.
    content: Option<CommittedContent>,
    author: FileAuthor,
    /// Whether this is the version that the task received as input. `None` unless the task changed or deleted an input
    /// at this path.
    matches_input: Option<bool>,
    /// Whether the file has changed since the batch started.
    changed_since_batch_start: bool,
    /// Whether the file may be an output of which the journal has lost the record. It is backed up and replaced.
    may_be_lost_output: bool,
    /// Whether a local program has the file open, and would keep writing to the old inode after a replacement. Always
    /// `false` if an independent task wrote the file.
    is_in_use: bool,
}

impl ExistingFile {
    fn is_replaceable(&self) -> bool {
        match self.author {
            _ if self.is_in_use => false,
            FileAuthor::ThisTaskOrNoAuthor => true,
            // A predecessor that was retried may have written the file again after this task received it.
            FileAuthor::Predecessor(_) => self.matches_input != Some(false),
            FileAuthor::Independent(_) => false,
            FileAuthor::User => {
                self.matches_input == Some(true) || !self.changed_since_batch_start || self.may_be_lost_output
            }
        }
    }

    /// Returns the task to report as the other party of a conflict. Returns `None` if the conflict is with the user or
    /// with a local program.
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
        file_name_label: String,
        ChangeSet { staged_files, input_versions, appended_paths, .. }: &'a ChangeSet,
    ) -> Self {
        let staged_content_by_path = staged_files.iter().map(|file| (&file.local_path[..], file.content)).collect();
        Self {
            committer,
            task,
            file_name_label,
            staged_files,
            staged_content_by_path,
            input_versions,
            appended_paths,
            moved_content_by_inode: BTreeMap::new(),
            conflicts_by_main_file: BTreeMap::new(),
        }
    }

    pub(super) fn mode_change(&self, file: &StagedFile) -> Option<ModeChange> {
        self.input_versions.get(&file.local_path)?.mode_change
    }

    /// Returns a decision for each staged file, in order.
    pub(super) fn plan_all_files(&mut self) -> Vec<PlannedDecision> {
        self.staged_files.iter().map(|file| self.plan_file(file)).collect()
    }

    fn plan_file(&mut self, file: &StagedFile) -> PlannedDecision {
        let observation = FileObservation::observe(&file.destination);
        let decision = self.decide_with_db_companions(file);
        self.record_if_conflict(file, &decision);
        (decision, observation)
    }

    fn record_if_conflict(&mut self, file: &StagedFile, decision: &CommitDecision) {
        if let CommitDecision::SaveUnderOtherName { conflicting_path, other_task, .. } = decision {
            self.conflicts_by_main_file
                .entry(self.find_main_file(&file.local_path))
                .or_insert((conflicting_path.clone(), *other_task));
        }
    }

    /// Revises a planned decision if the destination has changed since planning, or if the file's main file or one of
    /// its companions has a conflict.
    pub(super) fn recheck(&mut self, file: &StagedFile, mut planned_decision: PlannedDecision) -> PlannedDecision {
        if matches!(planned_decision, (CommitDecision::MoveToDestination { .. }, observation) if !observation.still_matches(&file.destination))
        {
            planned_decision = self.plan_file(file);
        }
        if let (CommitDecision::MoveToDestination { .. }, Some((conflicting_path, other_task))) =
            (&planned_decision.0, self.conflicts_by_main_file.get(&self.find_main_file(&file.local_path)))
            && !file.content.is_unchanged()
        {
            planned_decision.0 = self.conflict_decision(file, conflicting_path, *other_task);
        }
        planned_decision
    }

    pub(super) fn record_moved(&mut self, file: &StagedFile) {
        self.moved_content_by_inode.extend(
            file.destination.symlink_metadata().map(|metadata| ((metadata.dev(), metadata.ino()), file.content)),
        );
    }

    /// Returns the decision for a file whose destination was edited between [`Self::recheck`] and the rename.
    pub(super) fn decide_after_concurrent_edit(&mut self, file: &StagedFile) -> CommitDecision {
        let decision = if file.content.is_unchanged() {
            CommitDecision::Discard
        } else {
            self.conflict_decision(file, &file.local_path, None)
        };
        self.record_if_conflict(file, &decision);
        decision
    }

    /// Returns the decision for a file, considering only its own destination.
    fn decide_without_companions(&self, file: &StagedFile) -> CommitDecision {
        let move_decision = |replaced_file, caveat| CommitDecision::MoveToDestination {
            replaced_file,
            caveat,
            stale_db_journals: Vec::new(),
        };
        let describe_replaced_file = |version, may_hold_user_data| {
            Some(ReplacedFile {
                local_path: file.local_path.clone(),
                resolved_path: file.destination.clone(),
                version,
                may_hold_user_data,
            })
        };
        // If the destination is a directory, the rename will report the error.
        let Some(metadata) = file.destination.symlink_metadata().ok().filter(|metadata| !metadata.is_dir()) else {
            // An unchanged input must not undo a deletion that an earlier run of this batch has applied.
            let is_deleted = file.content.is_unchanged()
                && self.committer.versions.lock().writers(&file.local_path).next().is_some();
            return if is_deleted { CommitDecision::Discard } else { move_decision(None, None) };
        };
        let input_version =
            self.input_versions.get(&file.local_path).copied().or_else(|| TaskInputVersion::from_unchanged_input(file));
        let was_input = file.content.is_unchanged() || input_version.is_some();
        // A conflict is possible if a program is writing to the destination, if the destination has changed, or if any
        // task of this batch has already committed it.
        //
        // A writing program counts only if the file was an input. Otherwise, the program may merely be waiting for the
        // output, for example in a temporary file that it created.
        let is_being_written = was_input && metadata.is_file() && has_writer(&file.destination);
        // Undeclared files skip the check for hidden edits, because `inspect_existing_file` hashes them anyway.
        let has_hidden_edit = || {
            file.declaration != OutputDeclaration::Undeclared
                && input_version.is_some_and(|input_version| {
                    input_version.has_hidden_edit(&metadata, || content_at(&file.destination).ok())
                })
        };
        let may_conflict = is_being_written
            || self.is_ctime_after_batch_start(&file.local_path, &metadata)
            || self.committer.versions.lock().has_any_commit_at(&file.local_path)
            || has_hidden_edit();
        if may_conflict && file.content.is_unchanged() {
            return CommitDecision::Discard;
        }
        // Fast path: a declared output can usually replace an old file without hashing it. The exceptions are the user's
        // file, to which a script may have meant to append, and a file whose timestamps may not show an edit. They are
        // backed up if they differ from the output.
        if !may_conflict && metadata.is_file() && file.declaration != OutputDeclaration::Undeclared {
            let may_hold_user_data = !was_input
                && metadata.len() > 0
                && (self.committer.project.is_users_file(&file.local_path)
                    || timestamps::can_miss_writes(&file.destination))
                && content_at(&file.destination).ok() != Some(file.content);
            return move_decision(describe_replaced_file(None, may_hold_user_data), None);
        }
        let existing_file = self.inspect_existing_file(&file.local_path, &file.destination, metadata);
        let existing_is_symlink = existing_file.metadata.is_symlink();
        let is_from_independent_task = matches!(existing_file.author, FileAuthor::Independent(_));
        let may_hold_user_data = existing_file.author == FileAuthor::User && existing_file.matches_input != Some(true);
        // Any output can stand in for a regular file, but only a symlink can stand in for a symlink.
        let has_compatible_type =
            existing_file.metadata.is_file() || (existing_is_symlink && file.content.is_symlink());
        // Identical database files can have different rows in their logs, and the backup of a log needs its database.
        let has_unseen_journal = || {
            may_hold_user_data
                && existing_file.is_replaceable()
                && companions::existing_journals(&file.destination).next().is_some()
        };
        let has_same_content =
            existing_file.content.and_then(CommittedContent::blob) == file.content.blob() && !has_unseen_journal();
        let committed_version = if existing_file.author == FileAuthor::User { None } else { existing_file.content };
        if existing_file.is_in_use && self.has_written_log(file) {
            // Even if the two databases are identical, the program that uses this one would not expect the task's log.
            self.conflict_decision(file, &file.local_path, None)
        } else if has_same_content && existing_file.is_in_use {
            CommitDecision::Discard
        } else if has_same_content {
            let caveat = if is_from_independent_task { self.compare_identical(file, &existing_file) } else { None };
            let replaced_version =
                if committed_version.is_some() { describe_replaced_file(committed_version, false) } else { None };
            move_decision(replaced_version, caveat)
        } else if existing_is_symlink && has_compatible_type && existing_file.conflicting_task().is_some() {
            // A symlink such as `latest` may replace another task's symlink, because that loses no data.
            move_decision(None, is_from_independent_task.then_some(OutputCaveat::MultipleWriters))
        } else if existing_file.is_replaceable() && (has_compatible_type || !may_hold_user_data) {
            let needs_backup = file.declaration == OutputDeclaration::Undeclared || existing_file.may_be_lost_output;
            move_decision(describe_replaced_file(committed_version, may_hold_user_data && needs_backup), None)
        } else {
            self.conflict_decision(file, &file.local_path, existing_file.conflicting_task())
        }
    }

    /// Returns how a sequential local run could give another result, although an independent task wrote the same content.
    fn compare_identical(&self, file: &StagedFile, existing_file: &ExistingFile) -> Option<OutputCaveat> {
        let staged_metadata = file.temp_path.symlink_metadata().ok()?;
        let has_appended = match self.input_versions.get(&file.local_path) {
            Some(TaskInputVersion { size_and_mtime: Some((size_bytes, _)), content, .. }) => {
                let start = || hash_range(&File::open(&file.temp_path)?, 0..*size_bytes);
                let starts_with_input = || content.is_none_or(|content| start().ok() == content.blob());
                staged_metadata.len() > *size_bytes && starts_with_input()
            }
            _ => staged_metadata.len() > 0 && self.appended_paths.contains(&file.local_path),
        };
        if has_appended && staged_metadata.is_file() {
            return Some(OutputCaveat::LostAppend);
        }
        (staged_metadata.mode() != existing_file.metadata.mode()).then_some(OutputCaveat::MultipleWriters)
    }

    /// Returns `true` if the task wrote a transaction log of `file`, such as `a.db-wal` for `a.db`.
    fn has_written_log(&self, file: &StagedFile) -> bool {
        log_suffixes().any(|suffix| {
            let log_path = [&file.local_path[..], suffix].concat();
            matches!(self.staged_content_by_path.get(&log_path[..]), Some(CommittedContent::File(_)))
        })
    }

    fn inspect_existing_file(&self, local_path: &LocalPath, resolved_path: &Path, metadata: Metadata) -> ExistingFile {
        let content = content_at(resolved_path).ok();
        let moved_content = self.moved_content_by_inode.get(&(metadata.dev(), metadata.ino()));
        let author = match content {
            // The file is another output of this task. Count it as independent, so that it is not overwritten.
            Some(content) if moved_content.is_some_and(|output_content| output_content.blob() == content.blob()) => {
                FileAuthor::Independent(self.task)
            }
            Some(content) => {
                self.committer.versions.lock().find_author(self.task, &self.committer.project.root, local_path, content)
            }
            None => FileAuthor::User,
        };
        let input_version = self.input_versions.get(local_path);
        let matches_input = input_version.map(|input| {
            input
                .content
                .map_or(input.has_same_size_and_mtime(&metadata), |input_content| content == Some(input_content))
        });
        let changed_since_batch_start = self.is_ctime_after_batch_start(local_path, &metadata)
            || input_version.is_some_and(|input| input.has_hidden_edit(&metadata, || content));
        let is_in_use =
            !matches!(author, FileAuthor::Independent(_)) && metadata.is_file() && has_writer(resolved_path);
        let ctime_ns = FileStamp::from_metadata(&metadata).ctime_ns;
        let may_be_lost_output = changed_since_batch_start
            && self.committer.project.journal_repaired_ns.is_some_and(|repaired_ns| ctime_ns <= repaired_ns);
        ExistingFile {
            metadata,
            content,
            author,
            matches_input,
            changed_since_batch_start,
            may_be_lost_output,
            is_in_use,
        }
    }

    /// Returns `true` if the status change time (ctime) of a file is at or after the start of the batch.
    ///
    /// `metadata` describes the file. If `local_path` is a symlink to the file, the symlink is checked too.
    fn is_ctime_after_batch_start(&self, local_path: &LocalPath, metadata: &Metadata) -> bool {
        let project = &self.committer.project;
        let Some(batch_started_ns) = project.batch_started_ms.map(|ms| ms.cast_signed().saturating_mul(1_000_000))
        else {
            return false;
        };
        let link_metadata = resolve_path(&project.root, local_path).symlink_metadata();
        link_metadata
            .iter()
            .chain([metadata])
            .any(|metadata| FileStamp::from_metadata(metadata).ctime_ns >= batch_started_ns)
    }

    /// Returns the main file of `path`, or `path` itself if it is not a companion.
    ///
    /// For example, the main file of `a.db-wal` is `a.db`, and that of `a.bam.bai` is `a.bam` if the task also sent
    /// `a.bam`. If the main file is itself a companion, the search continues from there.
    fn find_main_file(&self, path: &LocalPath) -> LocalPath {
        let direct_main_file = |path: &LocalPath| {
            let main_path =
                companions::main_file(path).filter(|main| self.staged_content_by_path.contains_key(&main[..]));
            main_path.or_else(|| companions::database_path(path))
        };
        iter::successors(direct_main_file(path), direct_main_file).last().unwrap_or_else(|| path.clone())
    }

    /// Returns the decision to save a file under another name.
    ///
    /// The label is inserted before the extension of the main file, so that programs still recognize the file and its
    /// companions: `a.db` becomes `a.k3f9-2.db`, and `a.db-wal` becomes `a.k3f9-2.db-wal`.
    fn conflict_decision(
        &self,
        file: &StagedFile,
        conflicting_path: &LocalPath,
        other_task: Option<TaskId>,
    ) -> CommitDecision {
        let name = file.local_path.as_path().file_name().unwrap_or_default().as_bytes();
        let main_file = self.find_main_file(&file.local_path);
        let main_stem = main_file.as_path().file_stem().unwrap_or_default().as_bytes();
        let (stem, extension) = name.split_at(main_stem.len().min(name.len()));
        let suffix = [b".", self.file_name_label.as_bytes(), extension].concat();
        let truncated_stem = &stem[..stem.len().min(MAX_FILE_NAME_BYTES.saturating_sub(suffix.len()))];
        let saved_as = LocalPath::new([file.local_path.trim_suffix(name), truncated_stem, &suffix].concat());
        CommitDecision::SaveUnderOtherName { saved_as, conflicting_path: conflicting_path.clone(), other_task }
    }
}
