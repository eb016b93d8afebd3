//! Decides what happens to an output whose path is taken.
//!
//! A task may replace a file from before the batch, the version that it was given, and a version of a predecessor. Any
//! other file is a *conflict*: it stays, and the task's version gets another name, as do the files that belong with it.

use std::fs::Metadata;
use std::iter::successors;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use titan_collections::SortedMap;
use titan_config::paths::at;
use titan_manager::journal::{NoteKind, PlacedContent};
use titan_platform::fs::is_in_use;
use titan_platform::timestamps;
use titan_proto::id::TaskId;
use titan_spec::paths::{bytes_of, path_of};

use super::backup::Replaced;
use super::modes::ModeChange;
use super::replace::Observed;
use super::{Committer, Declared, NewFile};
use crate::files::contents::content_at;
use crate::files::listing::{Stamp, mtime_ns};
use crate::files::{Author, companions};

/// Maximum length of a file name.
const MAX_NAME_BYTES: usize = 255;

#[derive(Debug)]
pub(super) enum Decision {
    Write {
        replaced: Option<Replaced>,
        /// True if an independent task has written the path too, without a conflict.
        is_shared: bool,
        /// Journals of the replaced database, which would corrupt the new one.
        stale_journals: Vec<Replaced>,
    },
    /// The task has not changed the file, and somebody else has changed it or is using it.
    Skip,
    /// See [`NoteKind::Renamed`].
    Rename { saved_as: PathBuf, taken: PathBuf, other: Option<TaskId> },
}

/// A decision, and the state of the destination that it rests on.
pub(super) type Planned = (Decision, Observed);

/// Decides about the files of one task.
pub(super) struct Judge<'a> {
    committer: &'a Committer,
    pub(super) task: TaskId,
    /// The batch and the task, for file names.
    label: String,
    files: &'a [NewFile],
    contents: SortedMap<&'a [u8], PlacedContent>,
    bases: &'a SortedMap<PathBuf, Base>,
    /// The content of the files written so far, by device and inode. Two of a task's paths may be spellings of the same
    /// local one. An inode alone does not identify a file, since file systems reuse the numbers immediately.
    written: SortedMap<(u64, u64), PlacedContent>,
    /// The first conflict of each main file: the path that was taken, and the task that took it.
    conflicts: SortedMap<PathBuf, (PathBuf, Option<TaskId>)>,
}

/// The version of a file that a task was given.
#[derive(Debug, Clone, Copy)]
pub(super) struct Base {
    /// `None` if a local agent has copied the file without hashing it.
    pub(super) content: Option<PlacedContent>,
    /// The size and the modification time of a regular file.
    pub(super) metadata: Option<(u64, i64)>,
    /// `None` for a symlink, and if it is unknown.
    pub(super) mode: Option<ModeChange>,
}

impl Base {
    /// An input that the task has sent back unchanged is its own base.
    fn of_unchanged(file: &NewFile) -> Option<Self> {
        let PlacedContent::UnchangedInput(blob) = file.content else { return None };
        let metadata = file.temporary.metadata().ok().map(|it| (it.len(), mtime_ns(&it)));
        Some(Self { content: Some(PlacedContent::File(blob)), metadata, mode: None })
    }

    fn has_metadata(&self, metadata: &Metadata) -> bool {
        self.metadata == Some((metadata.len(), mtime_ns(metadata)))
    }

    /// Returns true if a file has this version's metadata but another content, as after a mapped write on tmpfs.
    fn has_hidden_edit(&self, metadata: &Metadata, content: impl FnOnce() -> Option<PlacedContent>) -> bool {
        self.has_metadata(metadata) && self.content.is_some() && content() != self.content
    }
}

/// What is at a local path now.
struct Existing {
    metadata: Metadata,
    /// `None` for a file that cannot be read.
    content: Option<PlacedContent>,
    author: Author,
    /// Whether it is the version that the task was given; `None` if it was given none, or has not changed it.
    is_base: Option<bool>,
    is_recent: bool,
    /// True if a local program would continue to write to the old file.
    is_in_use: bool,
}

impl Existing {
    fn is_replaceable(&self) -> bool {
        match self.author {
            _ if self.is_in_use => false,
            Author::Own => true,
            // A predecessor that was retried may have written it after the task had started.
            Author::Predecessor(_) => self.is_base != Some(false),
            Author::Independent(_) => false,
            Author::User => self.is_base == Some(true) || !self.is_recent,
        }
    }

    /// Returns the task that a conflict is with, unless it is with the user.
    fn task(&self) -> Option<TaskId> {
        match self.author {
            Author::Predecessor(task) | Author::Independent(task) if !self.is_in_use => Some(task),
            _ => None,
        }
    }
}

impl<'a> Judge<'a> {
    pub(super) fn new(
        committer: &'a Committer,
        task: TaskId,
        label: String,
        files: &'a [NewFile],
        bases: &'a SortedMap<PathBuf, Base>,
    ) -> Self {
        let contents = files.iter().map(|file| (bytes_of(&file.path), file.content)).collect();
        Self { committer, task, label, files, contents, bases, written: SortedMap::new(), conflicts: SortedMap::new() }
    }

    pub(super) fn mode_change(&self, file: &NewFile) -> Option<ModeChange> {
        self.bases.get(&file.path)?.mode
    }

    /// Decides about all files, in their order.
    pub(super) fn plan(&mut self) -> Vec<Planned> {
        self.files.iter().map(|file| self.plan_file(file)).collect()
    }

    fn plan_file(&mut self, file: &NewFile) -> Planned {
        let observed = Observed::at(&file.destination);
        let decision = self.decide(file);
        self.note_conflict(file, &decision);
        (decision, observed)
    }

    fn note_conflict(&mut self, file: &NewFile, decision: &Decision) {
        if let Decision::Rename { taken, other, .. } = decision {
            self.conflicts.entry(self.main_file(&file.path).to_owned()).or_insert((taken.clone(), *other));
        }
    }

    /// Decides again if the destination has changed since the plan, or a file that this one belongs with is renamed.
    pub(super) fn confirm(&mut self, file: &NewFile, mut planned: Planned) -> Planned {
        if matches!(planned, (Decision::Write { .. }, observed) if !observed.still_holds(&file.destination)) {
            planned = self.plan_file(file);
        }
        if let (Decision::Write { .. }, Some((taken, other))) =
            (&planned.0, self.conflicts.get(self.main_file(&file.path)))
            && !file.content.is_unchanged()
        {
            planned.0 = self.rename(file, taken, *other);
        }
        planned
    }

    pub(super) fn note_written(&mut self, file: &NewFile) {
        self.written.extend(file.destination.symlink_metadata().map(|it| ((it.dev(), it.ino()), file.content)));
    }

    /// Decides about a file whose destination was edited even after the confirmation.
    pub(super) fn decide_after_edit(&mut self, file: &NewFile) -> Decision {
        let decision = if file.content.is_unchanged() { Decision::Skip } else { self.rename(file, &file.path, None) };
        self.note_conflict(file, &decision);
        decision
    }

    fn decide(&self, file: &NewFile) -> Decision {
        // A new leader commits all results again, and must reach the same outcome in any order.
        if let Some(NoteKind::Renamed { taken, other, .. }) =
            self.committer.committed.lock().note_of(self.task, &file.path)
        {
            return self.rename(file, path_of(taken), *other);
        }
        let mut decision = self.decide_by_path(file);
        let Decision::Write { stale_journals, replaced, .. } = &mut decision else { return decision };
        if !matches!(file.content, PlacedContent::File(_)) {
            return decision;
        }
        let is_new_content = replaced.as_ref().is_some_and(|old| old.version != Some(file.content));
        let database = companions::database(&file.path);
        let companions = database.map_or_else(|| companions::journals(&file.path).into(), |it| vec![it.to_owned()]);
        for path in companions {
            let sent = self.contents.get(bytes_of(&path));
            if sent.is_some_and(|content| !content.is_unchanged()) {
                continue;
            }
            let local = at(&self.committer.project.root, &path);
            let Some(metadata) = local.symlink_metadata().ok().filter(Metadata::is_file) else { continue };
            let is_database = companions::is_database(if database.is_some() { &local } else { &file.temporary });
            let existing = self.examine(&path, &local, metadata);
            if sent.is_some_and(|sent| {
                sent.blob() == existing.content.and_then(PlacedContent::blob) && !existing.is_in_use
            }) {
                continue;
            }
            if !existing.is_replaceable() {
                // Names alone do not overrule what the user has asked for.
                if is_database || file.declared == Declared::No {
                    return self.rename(file, &path, existing.task());
                }
            } else if database.is_none()
                && sent.is_none()
                && is_new_content
                && (is_database || existing.is_base == Some(true))
            {
                let is_unseen = existing.author == Author::User;
                stale_journals.push(Replaced { path, file: local, version: existing.content, is_unseen });
            }
        }
        decision
    }

    fn decide_by_path(&self, file: &NewFile) -> Decision {
        let write = |replaced, is_shared| Decision::Write { replaced, is_shared, stale_journals: Vec::new() };
        let replaced = |version, is_unseen| {
            Some(Replaced { path: file.path.clone(), file: file.destination.clone(), version, is_unseen })
        };
        // If a directory is in the way, the rename reports it.
        let Some(metadata) = file.destination.symlink_metadata().ok().filter(|it| !it.is_dir()) else {
            return write(None, false);
        };
        // A program that only asks for an output may hold it open, as with a temporary file.
        let base = self.bases.get(&file.path).copied().or_else(|| Base::of_unchanged(file));
        let was_input = file.content.is_unchanged() || base.is_some();
        let is_touched = (was_input && metadata.is_file() && is_in_use(&file.destination))
            || self.is_recent(&file.path, &metadata)
            || self.committer.committed.lock().has_landed(bytes_of(&file.path))
            // `examine` hashes an undeclared file anyway.
            || (file.declared != Declared::No
                && base.is_some_and(|base| base.has_hidden_edit(&metadata, || content_at(&file.destination).ok())));
        if is_touched && file.content.is_unchanged() {
            return Decision::Skip;
        }
        // The usual case of a rerun needs no hash.
        if !is_touched && metadata.is_file() && file.declared != Declared::No {
            let may_be_edited = !was_input
                && metadata.len() > 0
                && timestamps::can_miss_writes(&file.destination)
                && content_at(&file.destination).ok() != Some(file.content);
            return write(replaced(None, may_be_edited), false);
        }
        let existing = self.examine(&file.path, &file.destination, metadata);
        let is_symlink = existing.metadata.is_symlink();
        let is_independent = matches!(existing.author, Author::Independent(_));
        let is_unseen = existing.author == Author::User && existing.is_base != Some(true);
        let is_same_kind = existing.metadata.is_file() || (is_symlink && file.content.is_symlink());
        let is_same = existing.content.and_then(PlacedContent::blob) == file.content.blob();
        let version = existing.content.filter(|_| existing.author != Author::User);
        if is_same && existing.is_in_use {
            Decision::Skip
        } else if is_same {
            let could_have_appended = !is_symlink && existing.metadata.len() > 0 && existing.is_base != Some(true);
            let is_other_mode = file.temporary.symlink_metadata().is_ok_and(|it| it.mode() != existing.metadata.mode());
            let is_shared = is_independent && (could_have_appended || is_other_mode);
            write(version.and_then(|_| replaced(version, false)), is_shared)
        } else if is_symlink && is_same_kind && existing.task().is_some() {
            // A symlink such as `latest` holds no work.
            write(None, is_independent)
        } else if existing.is_replaceable() && (is_same_kind || !is_unseen) {
            write(replaced(version, is_unseen && file.declared == Declared::No), false)
        } else {
            self.rename(file, &file.path, existing.task())
        }
    }

    fn examine(&self, path: &Path, file: &Path, metadata: Metadata) -> Existing {
        let content = content_at(file).ok();
        let written = self.written.get(&(metadata.dev(), metadata.ino()));
        let author = match content {
            Some(content) if written.is_some_and(|it| it.blob() == content.blob()) => Author::Independent(self.task),
            Some(content) => {
                self.committer.committed.lock().author(self.task, &self.committer.project.root, path, content)
            }
            None => Author::User,
        };
        let base = self.bases.get(path);
        let is_base = base.map(|base| base.content.map_or(base.has_metadata(&metadata), |base| content == Some(base)));
        let is_recent =
            self.is_recent(path, &metadata) || base.is_some_and(|base| base.has_hidden_edit(&metadata, || content));
        let is_in_use = !matches!(author, Author::Independent(_)) && metadata.is_file() && is_in_use(file);
        Existing { metadata, content, author, is_base, is_recent, is_in_use }
    }

    /// Returns true if a file, or the symlink to it at `path`, has changed since the batch started.
    fn is_recent(&self, path: &Path, metadata: &Metadata) -> bool {
        let project = &self.committer.project;
        let Some(began_ns) = project.began_ms.map(|ms| ms.cast_signed().saturating_mul(1_000_000)) else {
            return false;
        };
        let link = at(&project.root, path).symlink_metadata();
        link.iter().chain([metadata]).any(|metadata| Stamp::of(metadata).changed_ns >= began_ns)
    }

    /// Returns the file that a path belongs to, which may be itself.
    fn main_file<'p>(&self, path: &'p Path) -> &'p Path {
        let above = |path: &&'p Path| {
            let written = companions::main_file(path).filter(|main| self.contents.contains_key(bytes_of(main)));
            written.or_else(|| companions::database(path))
        };
        successors(Some(path), above).last().unwrap_or(path)
    }

    /// Inserts the label before the extension of the main file, so that programs still recognize it and its companions.
    fn rename(&self, file: &NewFile, taken: &Path, other: Option<TaskId>) -> Decision {
        let name = file.path.file_name().unwrap_or_default().as_bytes();
        let stem = self.main_file(&file.path).file_stem().unwrap_or_default().as_bytes();
        let (stem, extension) = name.split_at(stem.len().min(name.len()));
        let suffix = [b".", self.label.as_bytes(), extension].concat();
        let stem = &stem[..stem.len().min(MAX_NAME_BYTES.saturating_sub(suffix.len()))];
        let saved_as = file.path.with_file_name(path_of(&[stem, &suffix].concat()));
        Decision::Rename { saved_as, taken: taken.to_owned(), other }
    }
}
