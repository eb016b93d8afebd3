//! Decides what happens to an output whose destination already exists.
//!
//! A task may replace a file that predates the batch, the version that it received as input, or a version written by a
//! predecessor. Any other file is a *conflict*: the existing file is left alone, and the task's version is saved under
//! another name, together with its companion files.

use std::fs::Metadata;
use std::iter::successors;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use titan_collections::SortedMap;
use titan_config::paths::resolve_path;
use titan_manager::journal::{CommittedContent, OutputNoteKind};
use titan_platform::fs::is_in_use;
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

#[derive(Debug)]
pub(super) enum CommitDecision {
    Write {
        replaced: Option<ReplacedFile>,
        /// Whether an independent task also wrote the path, without causing a conflict.
        is_shared: bool,
        /// Journals of the replaced database, which would corrupt the new one.
        stale_journals: Vec<ReplacedFile>,
    },
    /// Leave the destination alone: the task did not change the file, and another writer has changed it or has it open.
    Skip,
    /// See [`OutputNoteKind::Renamed`].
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
    bases: &'a SortedMap<PathBuf, BaseVersion>,
    /// The content of each file committed so far, by device and inode.
    ///
    /// Two paths of a task may refer to the same local file. The content is needed because file systems reuse inode
    /// numbers immediately.
    written_inodes: SortedMap<(u64, u64), CommittedContent>,
    /// The first conflict for each main file: the conflicting path, and the task that wrote it.
    conflicts: SortedMap<PathBuf, (PathBuf, Option<TaskId>)>,
}

/// The version of a file that a task received as input.
#[derive(Debug, Clone, Copy)]
pub(super) struct BaseVersion {
    /// `None` if a local agent has copied the file without hashing it.
    pub(super) content: Option<CommittedContent>,
    /// `None` unless this is a regular file.
    pub(super) size_and_mtime: Option<(u64, i64)>,
    /// `None` for a symlink, or if the mode is unknown.
    pub(super) mode: Option<ModeChange>,
}

impl BaseVersion {
    /// Returns the base of an input that the task sent back unchanged, which is the staged file itself.
    fn from_unchanged_input(file: &StagedFile) -> Option<Self> {
        let CommittedContent::UnchangedInput(blob) = file.content else { return None };
        let size_and_mtime = file.temp_path.metadata().ok().map(|metadata| (metadata.len(), mtime_ns(&metadata)));
        Some(Self { content: Some(CommittedContent::File(blob)), size_and_mtime, mode: None })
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
    matches_base: Option<bool>,
    changed_since_start: bool,
    /// Whether a local program has the file open, and would keep writing to the old inode after a replacement.
    is_in_use: bool,
}

impl ExistingFile {
    fn is_replaceable(&self) -> bool {
        match self.author {
            _ if self.is_in_use => false,
            FileAuthor::ThisTask => true,
            // A retried predecessor may have written the file after this task started.
            FileAuthor::Predecessor(_) => self.matches_base != Some(false),
            FileAuthor::Independent(_) => false,
            FileAuthor::User => self.matches_base == Some(true) || !self.changed_since_start,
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
        bases: &'a SortedMap<PathBuf, BaseVersion>,
    ) -> Self {
        let staged_contents = files.iter().map(|file| (path_to_bytes(&file.path), file.content)).collect();
        Self {
            committer,
            task,
            label,
            files,
            staged_contents,
            bases,
            written_inodes: SortedMap::new(),
            conflicts: SortedMap::new(),
        }
    }

    pub(super) fn mode_change(&self, file: &StagedFile) -> Option<ModeChange> {
        self.bases.get(&file.path)?.mode
    }

    /// Returns a decision for each staged file, in order.
    pub(super) fn plan(&mut self) -> Vec<PlannedDecision> {
        self.files.iter().map(|file| self.plan_file(file)).collect()
    }

    fn plan_file(&mut self, file: &StagedFile) -> PlannedDecision {
        let observed = FileObservation::observe(&file.destination);
        let decision = self.decide(file);
        self.record_conflict(file, &decision);
        (decision, observed)
    }

    fn record_conflict(&mut self, file: &StagedFile, decision: &CommitDecision) {
        if let CommitDecision::Rename { conflicting_path, other_task, .. } = decision {
            self.conflicts
                .entry(self.main_file(&file.path).to_owned())
                .or_insert((conflicting_path.clone(), *other_task));
        }
    }

    /// Revises a planned decision if the destination has changed since planning, or if a companion file was renamed.
    pub(super) fn confirm(&mut self, file: &StagedFile, mut planned: PlannedDecision) -> PlannedDecision {
        if matches!(planned, (CommitDecision::Write { .. }, observed) if !observed.is_current(&file.destination)) {
            planned = self.plan_file(file);
        }
        if let (CommitDecision::Write { .. }, Some((conflicting_path, other_task))) =
            (&planned.0, self.conflicts.get(self.main_file(&file.path)))
            && !file.content.is_unchanged()
        {
            planned.0 = self.rename_decision(file, conflicting_path, *other_task);
        }
        planned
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

    /// Returns the decision for a file, taking into account its database journals or the database that it belongs to.
    fn decide(&self, file: &StagedFile) -> CommitDecision {
        // A new leader commits all results again, possibly in another order, and must reach the same outcome.
        if let Some(OutputNoteKind::Renamed { conflicting_path, other_task, .. }) =
            self.committer.versions.lock().displacement_note(self.task, &file.path)
        {
            return self.rename_decision(file, path_from_bytes(conflicting_path), *other_task);
        }
        let mut decision = self.decide_by_path(file);
        let CommitDecision::Write { stale_journals, replaced, .. } = &mut decision else { return decision };
        if !matches!(file.content, CommittedContent::File(_)) {
            return decision;
        }
        let is_new_content = replaced.as_ref().is_some_and(|old| old.version != Some(file.content));
        let database = companions::database_path(&file.path);
        let companions =
            database.map_or_else(|| companions::journal_paths(&file.path).into(), |database| vec![database.to_owned()]);
        for path in companions {
            let sent_content = self.staged_contents.get(path_to_bytes(&path));
            if sent_content.is_some_and(|content| !content.is_unchanged()) {
                continue;
            }
            let local_path = resolve_path(&self.committer.project.root, &path);
            let Some(metadata) = local_path.symlink_metadata().ok().filter(Metadata::is_file) else { continue };
            let is_database = companions::is_database(if database.is_some() { &local_path } else { &file.temp_path });
            let existing = self.inspect(&path, &local_path, metadata);
            if sent_content.is_some_and(|sent_content| {
                sent_content.blob() == existing.content.and_then(CommittedContent::blob) && !existing.is_in_use
            }) {
                continue;
            }
            if !existing.is_replaceable() {
                // A file name that merely looks like a companion's does not override a declared output.
                if is_database || file.declaration == OutputDeclaration::Undeclared {
                    return self.rename_decision(file, &path, existing.conflicting_task());
                }
            } else if database.is_none()
                && sent_content.is_none()
                && is_new_content
                && (is_database || existing.matches_base == Some(true))
            {
                let is_unseen_user_file = existing.author == FileAuthor::User;
                stale_journals.push(ReplacedFile {
                    path,
                    resolved_path: local_path,
                    version: existing.content,
                    is_unseen_user_file,
                });
            }
        }
        decision
    }

    /// Returns the decision for a file based on its own destination only.
    fn decide_by_path(&self, file: &StagedFile) -> CommitDecision {
        let write = |replaced, is_shared| CommitDecision::Write { replaced, is_shared, stale_journals: Vec::new() };
        let replaced = |version, is_unseen_user_file| {
            Some(ReplacedFile {
                path: file.path.clone(),
                resolved_path: file.destination.clone(),
                version,
                is_unseen_user_file,
            })
        };
        // If the destination is a directory, the rename will report the error.
        let Some(metadata) = file.destination.symlink_metadata().ok().filter(|metadata| !metadata.is_dir()) else {
            return write(None, false);
        };
        // Open writers count only for inputs: a program that is waiting for an output may hold it open, as with a
        // temporary file.
        let base = self.bases.get(&file.path).copied().or_else(|| BaseVersion::from_unchanged_input(file));
        let was_input = file.content.is_unchanged() || base.is_some();
        let has_other_writer = (was_input && metadata.is_file() && is_in_use(&file.destination))
            || self.changed_since_start(&file.path, &metadata)
            || self.committer.versions.lock().was_committed(path_to_bytes(&file.path))
            // Undeclared files skip this check, because `inspect` hashes them anyway.
            || (file.declaration != OutputDeclaration::Undeclared
                && base.is_some_and(|base| base.has_hidden_edit(&metadata, || content_at(&file.destination).ok())));
        if has_other_writer && file.content.is_unchanged() {
            return CommitDecision::Skip;
        }
        // Fast path for a rerun, which usually needs no hash.
        if !has_other_writer && metadata.is_file() && file.declaration != OutputDeclaration::Undeclared {
            let may_be_edited = !was_input
                && metadata.len() > 0
                && timestamps::can_miss_writes(&file.destination)
                && content_at(&file.destination).ok() != Some(file.content);
            return write(replaced(None, may_be_edited), false);
        }
        let existing = self.inspect(&file.path, &file.destination, metadata);
        let is_symlink = existing.metadata.is_symlink();
        let is_independent = matches!(existing.author, FileAuthor::Independent(_));
        let is_unseen_user_file = existing.author == FileAuthor::User && existing.matches_base != Some(true);
        let is_same_kind = existing.metadata.is_file() || (is_symlink && file.content.is_symlink());
        let has_same_content = existing.content.and_then(CommittedContent::blob) == file.content.blob();
        let version = existing.content.filter(|_| existing.author != FileAuthor::User);
        if has_same_content && existing.is_in_use {
            CommitDecision::Skip
        } else if has_same_content {
            let could_have_appended = !is_symlink && existing.metadata.len() > 0 && existing.matches_base != Some(true);
            let has_different_mode =
                file.temp_path.symlink_metadata().is_ok_and(|staged| staged.mode() != existing.metadata.mode());
            let is_shared = is_independent && (could_have_appended || has_different_mode);
            write(version.and_then(|_| replaced(version, false)), is_shared)
        } else if is_symlink && is_same_kind && existing.conflicting_task().is_some() {
            // Replacing a symlink such as `latest` loses no data.
            write(None, is_independent)
        } else if existing.is_replaceable() && (is_same_kind || !is_unseen_user_file) {
            write(replaced(version, is_unseen_user_file && file.declaration == OutputDeclaration::Undeclared), false)
        } else {
            self.rename_decision(file, &file.path, existing.conflicting_task())
        }
    }

    fn inspect(&self, path: &Path, file: &Path, metadata: Metadata) -> ExistingFile {
        let content = content_at(file).ok();
        let written_content = self.written_inodes.get(&(metadata.dev(), metadata.ino()));
        let author = match content {
            Some(content) if written_content.is_some_and(|written| written.blob() == content.blob()) => {
                FileAuthor::Independent(self.task)
            }
            Some(content) => {
                self.committer.versions.lock().author(self.task, &self.committer.project.root, path, content)
            }
            None => FileAuthor::User,
        };
        let base = self.bases.get(path);
        let matches_base =
            base.map(|base| base.content.map_or(base.matches_metadata(&metadata), |base| content == Some(base)));
        let changed_since_start = self.changed_since_start(path, &metadata)
            || base.is_some_and(|base| base.has_hidden_edit(&metadata, || content));
        let is_in_use = !matches!(author, FileAuthor::Independent(_)) && metadata.is_file() && is_in_use(file);
        ExistingFile { metadata, content, author, matches_base, changed_since_start, is_in_use }
    }

    /// Returns `true` if a file, or the symlink to it at `path`, has changed since the batch started.
    fn changed_since_start(&self, path: &Path, metadata: &Metadata) -> bool {
        let project = &self.committer.project;
        let Some(started_ns) = project.started_ms.map(|ms| ms.cast_signed().saturating_mul(1_000_000)) else {
            return false;
        };
        let link_metadata = resolve_path(&project.root, path).symlink_metadata();
        link_metadata
            .iter()
            .chain([metadata])
            .any(|metadata| FileStamp::from_metadata(metadata).changed_ns >= started_ns)
    }

    /// Returns the main file that `path` is a companion of, or `path` itself if there is none.
    fn main_file<'p>(&self, path: &'p Path) -> &'p Path {
        let owner = |path: &&'p Path| {
            let main_path =
                companions::main_file(path).filter(|main| self.staged_contents.contains_key(path_to_bytes(main)));
            main_path.or_else(|| companions::database_path(path))
        };
        successors(Some(path), owner).last().unwrap_or(path)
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
