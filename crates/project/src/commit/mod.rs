//! Commits a task's changes to the project, whether they come from a command, a kernel or an earlier batch.
//!
//! All files are written under temporary names beside their destinations, and renamed once all are synced. After a crash,
//! the next process repeats this from the stored result.
//!
//! - `unpack`: turns a command's result into a [`ChangeSet`].
//! - `conflicts`: decides what happens to a file whose path is taken; `modes`: its permissions.
//! - `backup`: saves what is replaced; `replace`: the rename, unless an edit comes first.

mod backup;
mod conflicts;
mod modes;
mod replace;
#[cfg(test)]
mod tests;
mod unpack;

use std::fs::{self, Metadata, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use titan_collections::{SortedMap, SortedSet};
use titan_config::paths::{at, folder_of, named, temporary_beside};
use titan_manager::journal::entry::MAX_ENTRY_FILES;
use titan_manager::journal::{Entry, JobName, NoteKind, OutputNote, PlacedContent, PlacedFile, Remark};
use titan_proto::id::{JobId, TaskId};
use titan_spec::paths::{bytes_of, path_of};
use titan_store::dir::BatchDir;
use titan_store::disk::{sync_files, sync_folders_of};
use titan_store::journal::Journal;
use titan_store::leftovers::file_label;
use titan_store::temporaries::Temporaries;
use titan_store::versions;

use crate::files::contents::content_at;
use crate::files::{Committed, TaskFiles, listing};
use crate::reuse::{ReusedFile, ReusedResult};
use backup::{Backups, Replaced};
use conflicts::{Base, Decision, Judge, Planned};
use modes::ModeChange;
use replace::{Observed, replace};

/// Bytes of paths in one entry of the journal. The last path may go beyond it.
const MAX_ENTRY_BYTES: usize = 256 << 10;

/// Commits the changes of all tasks of a batch, one task at a time.
#[derive(Debug)]
pub struct Committer {
    pub project: Project,
    pub committed: Committed,
    batch: String,
    backups: Backups,
    temporaries: Temporaries,
    journal: Journal,
    next_temporary: AtomicU64,
}

/// The destination of a batch's outputs.
#[derive(Debug, Default)]
pub struct Project {
    /// The directory that local paths are relative to.
    pub root: PathBuf,
    /// When the batch started. `None` on a host, where nobody edits files.
    pub began_ms: Option<u64>,
    pub job_names: Vec<JobName>,
    /// The jobs whose tasks have successors.
    pub feeding: SortedSet<JobId>,
    /// True if their outputs become shared inputs, which local edits must not affect.
    pub extends_snapshot: bool,
    /// True if the batch is detached, so that successors get their files from its hosts.
    pub is_download: bool,
}

impl Project {
    /// Returns true for the partial copy that the manager of a detached batch has. Only successors read it.
    fn is_on_host(&self) -> bool {
        self.began_ms.is_none()
    }

    fn has_dependencies(&self) -> bool {
        !self.feeding.is_empty()
    }
}

/// What one task has changed.
#[derive(Debug, Default)]
pub struct ChangeSet {
    pub files: Vec<NewFile>,
    /// Empty directories, deletions and reused files: what is recorded, but needs no rename.
    others: Vec<PlacedFile>,
    /// The versions that the task was given of the paths that it has changed or deleted.
    bases: SortedMap<PathBuf, Base>,
    pub notes: Vec<(Vec<u8>, NoteKind)>,
}

/// A file or symlink under its temporary name.
#[derive(Debug)]
pub struct NewFile {
    pub temporary: PathBuf,
    /// The local path, as messages and the journal have it.
    pub path: PathBuf,
    /// The file that it replaces: the one at `path`, or the target of a symlink there.
    pub destination: PathBuf,
    /// See [`PlacedFile::anchor`].
    pub anchor: u32,
    pub content: PlacedContent,
    pub declared: Declared,
}

/// How the user has asked for an output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Declared {
    ByName,
    /// It matches a pattern, or is in a directory that is named.
    ByPattern,
    /// `--sync` has found it.
    No,
}

/// The outcome of a commit, as the journal records it.
#[derive(Debug, Default)]
pub struct Commit {
    pub files: Vec<PlacedFile>,
    pub notes: Vec<(Vec<u8>, NoteKind)>,
}

impl Commit {
    /// Returns true if every output is at its path.
    pub fn is_whole(&self) -> bool {
        !self.notes.iter().any(|(_, note)| matches!(note, NoteKind::Renamed { .. } | NoteKind::Unplaced { .. }))
    }
}

impl Committer {
    pub fn new(project: Project, committed: Committed, directory: &BatchDir) -> Self {
        Self {
            project,
            committed,
            batch: directory.id().to_string(),
            backups: Backups::new(directory.path()),
            temporaries: directory.temporaries(),
            journal: directory.journal().clone(),
            next_temporary: AtomicU64::new(0),
        }
    }

    /// Commits the files in a command's result, which has passed `files::check`.
    pub fn commit_result(&self, task: TaskId, result: &mut impl Read, files: &TaskFiles) -> io::Result<Commit> {
        let mut unpacker = unpack::Unpacker::new(self, task, files);
        let commit = unpacker.read(result).and_then(|changes| self.commit(task, changes));
        commit.and_then(|commit| unpacker.finish_directories().map(|()| commit)).inspect_err(|_| unpacker.undo())
    }

    /// Commits the files of an earlier batch. Those that its later tasks have replaced are restored first.
    pub fn commit_reused(&self, task: TaskId, reused: &ReusedResult, declarations: &TaskFiles) -> io::Result<Commit> {
        // The earlier task has no remark about a directory that it has created.
        let outputs = declarations.outputs.iter().filter(|_| declarations.has_declared_outputs());
        let directories = outputs.filter(|output| at(&self.project.root, output.named()).is_dir());
        let collections = directories.map(|output| (output.local_pattern(), Remark::Collection));
        let remarks = reused.remarks.iter().cloned().chain(collections);
        let notes = remarks.map(|(path, remark)| (path, NoteKind::Remark(remark))).collect();
        let mut changes = ChangeSet { notes, ..ChangeSet::default() };
        for &ReusedFile { ref file, attributes, ref stored } in &reused.files {
            let path = path_of(&file.path).to_owned();
            let anchor = file.anchor;
            let content = file.content;
            let destination = at(&self.project.root, &path);
            let logged = attributes.filter(|_| self.project.has_dependencies());
            changes.notes.extend(logged.map(|it| (file.path.clone(), NoteKind::Attributes(it))));
            let (Some(stored), Some(attributes)) = (stored, attributes) else {
                self.store_for_successors(task, content, &destination)?;
                changes.others.push(file.clone());
                continue;
            };
            let current = content_at(&destination)?;
            let temporary = self.temporary_for(&destination);
            self.temporaries.make(&temporary, || versions::restore(stored, &temporary, attributes))?;
            // The task that wrote the current version is likely to be reused next.
            self.backups.store(current, &destination)?;
            changes.bases.insert(path.clone(), Base { content: Some(current), metadata: None, mode: None });
            changes.files.push(NewFile { temporary, path, destination, anchor, content, declared: Declared::ByName });
        }
        self.commit(task, changes)
    }

    /// Renames the files into place. After an error, the old ones are still there unless the renaming had started.
    pub fn commit(&self, task: TaskId, changes: ChangeSet) -> io::Result<Commit> {
        let ChangeSet { files, others, bases, notes } = changes;
        let mut commit = Commit { files: others, notes };
        let mut place_all = || {
            sync_files(files.iter().filter(|file| !file.content.is_symlink()).map(|file| &file.temporary))?;
            let label = file_label(&self.batch, &self.project.job_names, task);
            let mut judge = Judge::new(self, task, label, &files, &bases);
            for (file, planned) in files.iter().zip(judge.plan()) {
                let cannot = |error| named(&file.path, &error);
                self.store_for_successors(task, file.content, &file.temporary).map_err(cannot)?;
                let confirmed = judge.confirm(file, planned);
                self.place(&mut judge, file, confirmed, &mut commit).map_err(cannot)?;
            }
            self.backups.sync()?;
            sync_folders_of(files.iter().map(|file| &file.destination))
        };
        place_all().inspect_err(|_| files.iter().for_each(|file| self.discard(&file.temporary)))?;
        Ok(commit)
    }

    fn place(
        &self,
        judge: &mut Judge<'_>,
        file: &NewFile,
        (decision, observed): Planned,
        commit: &mut Commit,
    ) -> io::Result<()> {
        let mut path = bytes_of(&file.path).to_vec();
        match decision {
            Decision::Skip => {
                if self.project.feeding.contains(&judge.task.job) {
                    self.backups.store(file.content, &file.temporary)?;
                }
                fs::remove_file(&file.temporary)?;
            }
            Decision::Write { replaced, is_shared, stale_journals } => {
                let saved = || stale_journals.iter().chain(&replaced);
                saved().try_for_each(|replaced| self.backups.save(&self.project, replaced))?;
                self.keep_local_mode(judge, file)?;
                if !self.write(file, observed, &stale_journals)? {
                    saved().for_each(|replaced| self.backups.unlink(&replaced.file));
                    let decision = judge.decide_after_edit(file);
                    return self.place(judge, file, (decision, observed), commit);
                }
                judge.note_written(file);
                for journal in stale_journals {
                    let path = bytes_of(&journal.path).to_vec();
                    commit.files.push(PlacedFile { path, anchor: file.anchor, content: PlacedContent::Deleted });
                }
                commit.notes.extend(is_shared.then(|| (path.clone(), NoteKind::Remark(Remark::Shared))));
            }
            Decision::Rename { saved_as, taken, other } => {
                let to = at(&self.project.root, &saved_as);
                // The target of a symlink may be on another file system.
                fs::rename(&file.temporary, &to).or_else(|_| {
                    versions::copy(&file.temporary, &to).and_then(|()| fs::remove_file(&file.temporary))
                })?;
                let [saved_as, taken] = [saved_as, taken].map(|path| bytes_of(&path).to_vec());
                let original = std::mem::replace(&mut path, saved_as.clone());
                commit.notes.push((original, NoteKind::Renamed { saved_as, taken, other }));
            }
        }
        self.temporaries.forget(&file.temporary);
        commit.files.push(PlacedFile { path, anchor: file.anchor, content: file.content });
        Ok(())
    }

    /// Gives a file the mode of the one that it replaces, with the task's changes, as an edit in place would.
    fn keep_local_mode(&self, judge: &Judge<'_>, file: &NewFile) -> io::Result<()> {
        let ((PlacedContent::File(blob), change @ Some(_)) | (PlacedContent::UnchangedInput(blob), change)) =
            (file.content, judge.mode_change(file))
        else {
            return Ok(());
        };
        let Some(local) = file.destination.symlink_metadata().ok().filter(Metadata::is_file) else { return Ok(()) };
        let local = listing::attributes(&local).mode;
        let change = change.unwrap_or(ModeChange::none(local));
        let mode = change.apply(local);
        // The project's file then no longer is the version that successors get.
        if mode != change.after && self.project.feeding.contains(&judge.task.job) {
            self.backups.store_copy(blob, &file.temporary)?;
        }
        // Some file systems have no modes.
        let _ = fs::set_permissions(&file.temporary, Permissions::from_mode(mode));
        Ok(())
    }

    /// Removes the journals and then replaces the destination. If that has been edited, restores them and returns false.
    fn write(&self, file: &NewFile, observed: Observed, journals: &[Replaced]) -> io::Result<bool> {
        let Some((journal, others)) = journals.split_first() else {
            return replace(&file.temporary, &file.destination, observed);
        };
        let moved = self.temporary_for(&journal.file);
        self.temporaries.make(&moved, || fs::rename(&journal.file, &moved))?;
        let is_written = self.write(file, observed, others);
        if !matches!(is_written, Ok(true)) {
            fs::rename(&moved, &journal.file)?;
        }
        self.discard(&moved);
        is_written
    }

    fn store_for_successors(&self, task: TaskId, content: PlacedContent, path: &Path) -> io::Result<()> {
        match content {
            _ if !self.project.feeding.contains(&task.job) => {}
            _ if content.is_symlink() => self.backups.store(content, path)?,
            PlacedContent::File(blob) | PlacedContent::UnchangedInput(blob) if self.project.extends_snapshot => {
                self.backups.protect(blob, path);
            }
            _ => {}
        }
        Ok(())
    }

    /// Makes a commit visible to later tasks and to the summary. Returns the journal entries that restore it.
    pub fn publish(&self, task: TaskId, commit: &Commit) -> Vec<Entry> {
        let mut versions = self.committed.lock();
        let notes = commit.notes.iter().cloned().map(|(path, kind)| OutputNote { task, path, kind });
        let mut entries: Vec<Entry> = notes.filter(|note| versions.add_note(note)).map(Entry::Output).collect();
        versions.add_files(task, &commit.files);
        let mut part = Vec::new();
        let mut bytes = 0;
        for file in &commit.files {
            bytes += file.path.len();
            part.push(file.clone());
            if bytes > MAX_ENTRY_BYTES || part.len() >= MAX_ENTRY_FILES {
                entries.push(Entry::Placed { task, files: std::mem::take(&mut part) });
                bytes = 0;
            }
        }
        entries.push(Entry::Placed { task, files: part });
        entries
    }

    /// Publishes a commit and logs it.
    pub fn record(&self, task: TaskId, commit: &Commit) {
        self.journal.write(self.publish(task, commit), None);
    }

    fn temporary_for(&self, destination: &Path) -> PathBuf {
        temporary_beside(destination, &self.batch, &format!("-{}", self.next_temporary.fetch_add(1, Ordering::Relaxed)))
    }

    fn discard(&self, temporary: &Path) {
        let _ = fs::remove_file(temporary);
        self.temporaries.forget(temporary);
    }
}

/// Returns the file that a program would write if it opened `path`: a symlink stands for its target, even a missing one.
pub fn follow_symlink(path: &Path) -> PathBuf {
    let Ok(target) = fs::read_link(path).map(|target| folder_of(path).join(target)) else { return path.to_owned() };
    match fs::canonicalize(path) {
        Ok(file) if file.is_file() => file,
        Err(_) if target.symlink_metadata().is_err() && folder_of(&target).is_dir() => target,
        _ => path.to_owned(),
    }
}
