//! Writes the files in a command's result under temporary names, and describes them as a [`ChangeSet`].
//! [`directories`] creates their directories.

mod directories;

use std::fs::{self, File, Metadata, OpenOptions, Permissions};
use std::io::{self, BufWriter, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use sha2::{Digest, Sha256};
use titan_agent::files::archive::UMASK;
use titan_collections::{SortedMap, SortedSet};
use titan_config::paths::{at, folder_of, named};
use titan_manager::journal::{Attributes, NoteKind, PlacedContent, PlacedFile, Remark};
use titan_proto::capture::Channel;
use titan_proto::files::{BlobId, Content, DEFAULT_MODES, Entry, EntryKind, EntryReader, UNCHANGED_DIRECTORY, time_of};
use titan_proto::id::TaskId;
use titan_spec::paths::{Output, bytes_of, path_of};
use titan_store::hash::symlink_content;
use titan_store::spool::each_record;

use super::modes::{DirectoryMode, MODES, ModeChange, is_executable, mode_for};
use super::{Base, ChangeSet, Committer, Declared, NewFile, Project};
use crate::files::TaskFiles;
use crate::files::listing::mtime_ns;

/// Bytes read at once.
const READ_BYTES: usize = 256 << 10;

pub(super) struct Unpacker<'a> {
    committer: &'a Committer,
    task: TaskId,
    declarations: &'a TaskFiles,
    /// The outputs that the user has declared: none if `--sync` downloads everything.
    outputs: Vec<(&'a Output, Arrived)>,
    incoming: Vec<Incoming>,
    /// The content of the last incoming file, while it arrives.
    open: Option<(BufWriter<File>, Sha256)>,
    /// The inputs that the task has changed or deleted, with their anchors.
    removed: SortedMap<PathBuf, (u32, Base)>,
    created_directories: SortedSet<PathBuf>,
    /// The times of existing directories that the task has not changed. Writing their unchanged files would alter those.
    local_times: SortedMap<PathBuf, i64>,
    /// The undeclared directories above the next entry from which the task has removed permissions.
    restricted_parents: Vec<Entry>,
    /// The removals of such directories, by their paths in the task directory.
    parent_bases: SortedMap<Vec<u8>, Base>,
    notes: Vec<(Vec<u8>, NoteKind)>,
}

/// What has arrived for a declared output.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Arrived {
    Nothing,
    Directory,
    UnchangedFile,
    WrittenFile,
}

/// A file, symlink or directory in the result.
struct Incoming {
    /// A directory has no temporary.
    temporary: Option<PathBuf>,
    path: PathBuf,
    destination: Destination,
    anchor: u32,
    content: PlacedContent,
    declared: Declared,
    attributes: Attributes,
    /// The mode before the umask.
    sent_mode: u32,
}

#[derive(Clone, PartialEq, Eq)]
enum Destination {
    Local(PathBuf),
    /// Says what is in the way.
    Blocked(String),
    /// Only successors get it.
    Cache,
}

impl<'a> Unpacker<'a> {
    pub(super) fn new(committer: &'a Committer, task: TaskId, declarations: &'a TaskFiles) -> Self {
        let declared = declarations.outputs.iter().filter(|_| declarations.has_declared_outputs());
        Self {
            committer,
            task,
            declarations,
            outputs: declared.map(|output| (output, Arrived::Nothing)).collect(),
            incoming: Vec::new(),
            open: None,
            removed: SortedMap::new(),
            created_directories: SortedSet::new(),
            local_times: SortedMap::new(),
            restricted_parents: Vec::new(),
            parent_bases: SortedMap::new(),
            notes: Vec::new(),
        }
    }

    pub(super) fn read(&mut self, result: &mut impl Read) -> io::Result<ChangeSet> {
        let mut reader = EntryReader::default();
        each_record(result, READ_BYTES, |channel, bytes| {
            match (channel, &mut self.open, self.incoming.last()) {
                (Channel::Content, Some((file, hash)), Some(last)) => {
                    hash.update(bytes);
                    file.write_all(bytes).map_err(|error| named(&last.path, &error))?;
                }
                (Channel::Entry, ..) => {
                    reader.push(bytes).map_err(io::Error::other)?.iter().try_for_each(|it| self.add(it))?;
                }
                _ => {}
            }
            Ok(true)
        })?;
        self.close()?;
        self.change_set()
    }

    fn add(&mut self, entry: &Entry) -> io::Result<()> {
        self.close()?;
        let place = entry.removed_place().unwrap_or(&entry.place);
        let output = self.declarations.outputs.iter().find(|output| output.pattern.covers(place));
        if output.is_none() && entry.kind == EntryKind::Folder {
            match entry.removed_place() {
                Some(place) => _ = self.parent_bases.insert(place.to_vec(), base_of(entry, PlacedContent::Folder)),
                None => self.restricted_parents.push(entry.clone()),
            }
            return Ok(());
        }
        let output =
            output.ok_or_else(|| io::Error::other("received a file that is not among the declared outputs"))?;
        let path = output.target(place);
        // The hash of an output is filled in when it is complete.
        let blob = entry.blob().unwrap_or_default();
        let content = match &entry.kind {
            EntryKind::Folder if entry.mode & UNCHANGED_DIRECTORY != 0 => PlacedContent::UnchangedDirectory,
            EntryKind::Folder => PlacedContent::Folder,
            EntryKind::Link { target } => match (symlink_content(target), self.given_symlink(&path)) {
                (content, Some(given)) if content.blob() == Some(given) => PlacedContent::UnchangedSymlink(given),
                (content, _) => content,
            },
            EntryKind::File { content: Content::FollowsUnchanged, .. } => PlacedContent::UnchangedInput(blob),
            EntryKind::File { .. } => PlacedContent::File(blob),
        };
        if entry.marked_cache().is_some() || self.incoming.last().is_some_and(|it| it.destination == Destination::Cache)
        {
            let content = if entry.removed_place().is_some() { PlacedContent::Deleted } else { content };
            return self.receive(entry, path, Destination::Cache, content, Declared::No);
        }
        if entry.removed_place().is_some() {
            self.removed.insert(path.clone(), (anchor_of(&path, entry), base_of(entry, content)));
            return Ok(());
        }
        let arrived = match content {
            _ if content.is_directory() => Arrived::Directory,
            // A synced task sends only what it has written.
            _ if content.is_unchanged() && !self.declarations.is_synced => Arrived::UnchangedFile,
            _ => Arrived::WrittenFile,
        };
        for (_, most) in self.outputs.iter_mut().filter(|(output, _)| output.pattern.covers(place)) {
            *most = arrived.max(*most);
        }
        titan_config::paths::check_project(&self.committer.project.root)?;
        let declared = match output.named() {
            _ if self.outputs.is_empty() => Declared::No,
            named if named == path => Declared::ByName,
            _ => Declared::ByPattern,
        };
        // The time of an input directory is no reason to create it, or to report what is in its way.
        let is_input_directory =
            self.removed.get(&path).is_some_and(|(_, base)| base.content == Some(PlacedContent::Folder));
        if is_input_directory
            && (content, declared) == (PlacedContent::Folder, Declared::No)
            && !self.committer.project.is_on_host()
            && !self.is_local_directory(&path)
        {
            self.removed.remove(&path);
            return Ok(());
        }
        let destination = self.prepare(&path, &output.named(), content).map_err(|error| named(&path, &error))?;
        if let (PlacedContent::UnchangedDirectory, Destination::Local(local)) = (content, &destination)
            && !self.created_directories.contains(local)
        {
            self.local_times.insert(path.clone(), mtime_ns(&local.metadata().map_err(|error| named(&path, &error))?));
        }
        self.add_parents(output)?;
        self.receive(entry, path, destination, content, declared)
    }

    /// Adds an entry to the incoming ones, and prepares for its content.
    fn receive(
        &mut self,
        entry: &Entry,
        path: PathBuf,
        destination: Destination,
        content: PlacedContent,
        declared: Declared,
    ) -> io::Result<()> {
        let attributes = self.attributes(entry, &path, &destination, declared);
        let temporary = match content {
            PlacedContent::Deleted => None,
            _ => self.create(entry, &destination, attributes.mode).map_err(|error| named(&path, &error))?,
        };
        let anchor = anchor_of(&path, entry);
        let sent_mode = entry.mode & MODES;
        let incoming = Incoming { temporary, path, destination, anchor, content, declared, attributes, sent_mode };
        if self.has_uncertain_mode(&incoming, entry) {
            self.report_uncertain_mode(&incoming.path);
        }
        self.incoming.push(incoming);
        Ok(())
    }

    /// Returns true if the task has set the mode of a path, and a local run could have left another one.
    fn has_uncertain_mode(
        &self,
        Incoming { path, destination, content, attributes, sent_mode, .. }: &Incoming,
        entry: &Entry,
    ) -> bool {
        let Destination::Local(local) = destination else { return false };
        if *content == PlacedContent::UnchangedDirectory {
            return false;
        }
        let change = self.mode_change(path);
        let is_chosen = !DEFAULT_MODES.contains(&entry.mode) && change.is_none_or(|it| it.before != *sent_mode);
        let overrides_choice = |mode: u32| is_chosen && mode & MODES != *sent_mode;
        if *content == PlacedContent::Folder {
            let Ok(metadata) = local.metadata() else { return false };
            let is_new = self.created_directories.contains(local);
            let result = DirectoryMode::new(metadata.mode(), change.filter(|_| !is_new), *sent_mode);
            return overrides_choice(result.mode) || !(is_new || result.is_certain);
        }
        let given_time = self.removed.get(path).and_then(|(_, base)| base.metadata).map(|(_, mtime_ns)| mtime_ns);
        let is_masked = given_time == Some(attributes.mtime_ns) && change.is_some_and(|it| it.is_masked(*sent_mode));
        !content.is_symlink() && (is_masked || overrides_choice(attributes.mode))
    }

    fn report_uncertain_mode(&mut self, path: &Path) {
        if !self.committer.project.is_on_host() {
            self.notes.push((bytes_of(path).to_vec(), NoteKind::Remark(Remark::UncertainMode)));
        }
    }

    /// Returns the attributes that an entry would have after a local run, and notes if the task has changed its mode.
    fn attributes(&mut self, entry: &Entry, path: &Path, destination: &Destination, declared: Declared) -> Attributes {
        let sent = entry.mode & MODES;
        let mode = match (&entry.kind, self.removed.get_mut(path), destination) {
            (EntryKind::File { content: Content::FollowsUnchanged, .. }, ..) => sent,
            (EntryKind::Folder, ..) if entry.mode & UNCHANGED_DIRECTORY != 0 => sent,
            (kind, Some((_, base)), _) => {
                base.mode.take_if(|_| (*kind == EntryKind::Folder) != (base.content == Some(PlacedContent::Folder)));
                base.mode = base.mode.map(|given| ModeChange::between(given.before, sent));
                base.mode.map_or(sent & !*UMASK, |change| change.after)
            }
            (EntryKind::File { .. }, None, Destination::Local(file)) => {
                let local = fs::metadata(file).ok().filter(Metadata::is_file).map(|it| it.mode());
                let mode = mode_for(local, sent, declared);
                // The manager of a detached batch has passed the file on without knowing the local one.
                let Project { is_download, feeding, .. } = &self.committer.project;
                let passed_on = if *is_download && feeding.contains(&self.task.job) { sent } else { mode };
                if declared != Declared::No && local.is_some_and(is_executable) && !is_executable(passed_on) {
                    self.notes.push((bytes_of(path).to_vec(), NoteKind::Remark(Remark::NotExecutable)));
                }
                mode
            }
            _ => sent & !*UMASK,
        };
        Attributes { mode, mtime_ns: entry.mtime_ns }
    }

    fn mode_change(&self, path: &Path) -> Option<ModeChange> {
        self.removed.get(path)?.1.mode
    }

    /// Returns the hash of the symlink that the task was given at a path.
    fn given_symlink(&self, path: &Path) -> Option<BlobId> {
        if let PlacedContent::Symlink(blob) = self.removed.get(path)?.1.content? { Some(blob) } else { None }
    }

    /// Creates the temporary of a file or symlink. Without a local destination, that is in the batch directory.
    fn create(&mut self, entry: &Entry, destination: &Destination, mode: u32) -> io::Result<Option<PathBuf>> {
        let destination = match destination {
            Destination::Local(path) => path.clone(),
            _ => self.committer.backups.directory.join("output"),
        };
        let temporary = self.committer.temporary_for(&destination);
        let temporaries = &self.committer.temporaries;
        match &entry.kind {
            EntryKind::Folder => return Ok(None),
            EntryKind::Link { target } => temporaries.make(&temporary, || symlink(path_of(target), &temporary))?,
            EntryKind::File { .. } => {
                let create = || OpenOptions::new().write(true).create_new(true).mode(mode).open(&temporary);
                let file = temporaries.make(&temporary, create)?;
                if self.committer.project.is_on_host() && mode & *UMASK != 0 {
                    file.set_permissions(Permissions::from_mode(mode))?;
                }
                self.open = Some((BufWriter::new(file), Sha256::new()));
            }
        }
        Ok(Some(temporary))
    }

    fn close(&mut self) -> io::Result<()> {
        let (Some((mut file, hash)), Some(last)) = (self.open.take(), self.incoming.last_mut()) else { return Ok(()) };
        if let PlacedContent::File(blob) | PlacedContent::UnchangedInput(blob) = &mut last.content {
            *blob = BlobId(hash.finalize().into());
        }
        // An agent cannot tell a write from `ln`, or from a `chmod` that changes nothing. A declared output
        // is more likely to have been written, as by `cp -p`.
        if let (PlacedContent::File(blob), Some((_, base))) = (last.content, self.removed.get(&last.path))
            && last.declared == Declared::No
            && base.content == Some(last.content)
            && base.mode.is_some_and(ModeChange::is_none)
            && base.metadata.is_some_and(|(_, mtime_ns)| mtime_ns == last.attributes.mtime_ns)
        {
            last.content = PlacedContent::UnchangedInput(blob);
        }
        file.flush()
            .and_then(|()| file.get_ref().set_modified(time_of(last.attributes.mtime_ns)))
            .map_err(|error| named(&last.path, &error))
    }

    fn change_set(&self) -> io::Result<ChangeSet> {
        let has_successors = self.committer.project.feeding.contains(&self.task.job);
        let mut changes = ChangeSet { notes: [self.remarks(), self.notes.clone()].concat(), ..ChangeSet::default() };
        let parents: SortedSet<&[u8]> = self.incoming.iter().map(|it| bytes_of(folder_of(&it.path))).collect();
        let recorded = self
            .incoming
            .iter()
            .filter(|it| !it.content.is_directory() || self.is_recorded(it, parents.contains(bytes_of(&it.path))));
        for &Incoming { ref temporary, ref path, ref destination, anchor, content, declared, attributes, .. } in
            recorded.clone()
        {
            if self.committer.project.has_dependencies() && !content.is_symlink() && content != PlacedContent::Deleted {
                changes.notes.push((bytes_of(path).to_vec(), NoteKind::Attributes(attributes)));
            }
            match (temporary.clone(), destination.clone()) {
                (Some(temporary), Destination::Local(destination)) => {
                    changes.files.push(NewFile {
                        temporary,
                        path: path.clone(),
                        destination,
                        anchor,
                        content,
                        declared,
                    });
                }
                (None, Destination::Local(_)) => {
                    changes.others.push(PlacedFile { path: bytes_of(path).to_vec(), anchor, content });
                }
                (temporary, destination) => {
                    if let Some(temporary) = temporary.as_ref().filter(|_| has_successors) {
                        self.committer.backups.store(content, temporary)?;
                    }
                    temporary.iter().for_each(|temporary| self.committer.discard(temporary));
                    let note = match destination {
                        Destination::Blocked(reason) => NoteKind::Unplaced { anchor, content, reason },
                        _ => NoteKind::Cached(content),
                    };
                    changes.notes.push((bytes_of(path).to_vec(), note));
                }
            }
        }
        let directories = self
            .incoming
            .iter()
            .filter(|it| it.content == PlacedContent::Folder && self.mode_change(&it.path).is_some());
        self.add_removals(&recorded.chain(directories).map(|it| bytes_of(&it.path)).collect(), &mut changes);
        Ok(changes)
    }

    fn add_removals(&self, written: &SortedSet<&[u8]>, changes: &mut ChangeSet) {
        let has_successors = self.committer.project.feeding.contains(&self.task.job);
        let parents: SortedSet<&Path> = self.removed.keys().map(|path| folder_of(path)).collect();
        for (path, &(anchor, base)) in &self.removed {
            changes.bases.insert(path.clone(), base);
            if !written.contains(bytes_of(path)) {
                let deleted = PlacedFile { path: bytes_of(path).to_vec(), anchor, content: PlacedContent::Deleted };
                let is_leaf = !parents.contains(path.as_path());
                changes.notes.extend(is_leaf.then(|| (deleted.path.clone(), NoteKind::Remark(Remark::Deleted))));
                changes.others.extend(has_successors.then_some(deleted));
            }
        }
    }

    /// Returns the remarks about declared outputs where old files could pass for results.
    fn remarks(&self) -> Vec<(Vec<u8>, NoteKind)> {
        let remark = |(output, arrived): &(&Output, Arrived)| {
            let named = at(&self.committer.project.root, output.named());
            let remark = match arrived {
                Arrived::Nothing | Arrived::UnchangedFile => Remark::NotWritten,
                _ if named.is_dir() && !self.created_directories.contains(&named) => Remark::Collection,
                _ => return None,
            };
            Some((output.local_pattern(), NoteKind::Remark(remark)))
        };
        self.outputs.iter().filter_map(remark).collect()
    }

    /// Removes the temporaries, and the new directories that are empty.
    pub(super) fn undo(&self) {
        self.incoming.iter().filter_map(|it| it.temporary.as_ref()).for_each(|it| self.committer.discard(it));
        self.created_directories.iter().rev().for_each(|directory| drop(fs::remove_dir(directory)));
    }
}

/// Returns the length of the part of an entry's local path that is not in the task directory.
fn anchor_of(path: &Path, entry: &Entry) -> u32 {
    (bytes_of(path).len() - entry.removed_place().unwrap_or(&entry.place).len()) as u32
}

/// Returns the input that a removal describes.
fn base_of(removal: &Entry, content: PlacedContent) -> Base {
    let mode = (!content.is_symlink()).then_some(ModeChange::none(removal.mode & MODES));
    match removal.kind {
        EntryKind::File { bytes, .. } => {
            Base { content: removal.blob().map(PlacedContent::File), metadata: Some((bytes, removal.mtime_ns)), mode }
        }
        _ => Base { content: Some(content), metadata: None, mode },
    }
}
