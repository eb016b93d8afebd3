//! Commits a task's output files. All are written under temporary names beside their destinations and renamed once all
//! are synced; existing files stay until then. After a crash, the next process repeats this from the stored result.
//! Only results that passed `files::check` get here.

use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File, FileTimes, Metadata, OpenOptions, Permissions};
use std::io::{self, BufWriter, Read, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use sha2::{Digest, Sha256};
use titan_collections::{SortedMap, SortedSet};
use titan_manager::journal::entry::MAX_ENTRY_FILES;
use titan_manager::journal::{Entry as Noted, PlacedContent, PlacedFile};
use titan_proto::capture::Channel;
use titan_proto::files::{BlobId, Content, Entry, EntryKind, EntryReader};
use titan_proto::id::TaskId;

use super::conflicts::{Conflicts, Resolution};
use crate::files::{Conflict, Inode, Output, TaskFiles, sole_inode};
use crate::state::dir::BatchDir;
use crate::state::disk::{sync_files, sync_folders_of};
use crate::state::journal::Journal;
use crate::state::spool::each_record;
use crate::state::temporaries::Temporaries;
use titan_config::paths::{at, folder_of, named, temporary_beside};

/// Bytes read at once.
const READ_BYTES: usize = 256 << 10;
/// Bytes of paths in one entry of the journal. The last path may go beyond it.
const MAX_ENTRY_BYTES: usize = 256 << 10;

/// Permissions that a host may give: not set-user-id and its like. This user's umask applies to them as it does to
/// those of a local program's files.
const MODES: u32 = 0o777;

/// Puts outputs in their places.
#[derive(Debug)]
pub(crate) struct Committer {
    /// The folder that places are relative to.
    root: PathBuf,
    batch: String,
    conflicts: Conflicts,
    temporaries: Temporaries,
    journal: Journal,
    /// Number that tells this committer from others of the same batch.
    number: usize,
    /// Number of temporary names that were used.
    used: u64,
    /// Folders that were made for the task that is being put in place.
    made: Vec<PathBuf>,
}

/// Describes a file that is in its place. The last `place_bytes` of its path are its place in the task's folder.
pub(crate) fn placed(path: PathBuf, place_bytes: usize, content: PlacedContent) -> PlacedFile {
    let path = path.into_os_string().into_vec();
    PlacedFile { anchor: path.len().saturating_sub(place_bytes) as u32, path, content }
}

/// Notes the files of a task that are in their places.
pub(crate) fn note(journal: &Journal, task: TaskId, files: &[PlacedFile]) {
    let mut part: Vec<PlacedFile> = Vec::new();
    let mut bytes = 0;
    let mut entries = Vec::new();
    for file in files {
        bytes += file.path.len();
        part.push(file.clone());
        if bytes > MAX_ENTRY_BYTES || part.len() >= MAX_ENTRY_FILES {
            entries.push(Noted::Placed { task, files: std::mem::take(&mut part) });
            bytes = 0;
        }
    }
    entries.push(Noted::Placed { task, files: part });
    journal.write(entries, None);
}

/// A file, link or folder that is to get its place.
struct Pending {
    /// Temporary name. None for a folder, which is made where it is.
    temporary: Option<PathBuf>,
    target: PathBuf,
    /// The part of the target that a person has named. The rest was chosen by the host.
    named: PathBuf,
    entry: Entry,
    /// Hash of a file's content, when it has been written.
    blob: Option<BlobId>,
    /// True if the file that is already at the target stays.
    is_skipped: bool,
}

impl Pending {
    /// Returns the temporary name of a file that has been written.
    fn written(&self) -> Option<&PathBuf> {
        self.blob.and(self.temporary.as_ref())
    }

    fn content(&self) -> PlacedContent {
        match (&self.entry.kind, self.blob) {
            (EntryKind::File { content: Content::FollowsUnchanged, .. }, Some(blob)) => {
                PlacedContent::UnchangedInput(blob)
            }
            (_, Some(blob)) => PlacedContent::File(blob),
            (EntryKind::Folder, None) => PlacedContent::Folder,
            (_, None) => PlacedContent::Link,
        }
    }

    fn into_placed(self) -> PlacedFile {
        let content = self.content();
        placed(self.target, self.entry.place.len(), content)
    }
}

impl Committer {
    pub(crate) fn new(root: PathBuf, directory: &BatchDir, number: usize, conflicts: Conflicts) -> Self {
        let (batch, temporaries, journal) =
            (directory.id().to_string(), directory.temporaries(), directory.journal().clone());
        Self { root, batch, conflicts, temporaries, journal, number, used: 0, made: Vec::new() }
    }

    /// Puts the files that a task left in their places, and returns them. If they can't be written, files that were
    /// there before are still there, unless the renaming had begun.
    pub(crate) fn commit(
        &mut self,
        task: TaskId,
        result: &mut impl Read,
        files: &TaskFiles,
    ) -> io::Result<(Vec<PlacedFile>, Vec<Conflict>)> {
        let (mut pending, mut conflicts) = (Vec::new(), Vec::new());
        self.made.clear();
        let unpacked = self.unpack(result, &files.outputs, &mut pending);
        let put_all = |()| {
            sync_files(&pending.iter().filter_map(Pending::written).cloned().collect::<Vec<_>>())?;
            let mut written = SortedMap::new();
            for file in &mut pending {
                // This comes right before the rename, so that an edit made meanwhile is seen.
                conflicts.extend(self.resolve((task, files.is_synced), file, &written));
                if file.temporary.is_some() && files.outputs == [Output::everything()] {
                    let saved = self.conflicts.back_up(&self.root, task, &file.target, file.content());
                    saved.map_err(|error| named(&file.target, &error))?;
                }
                let inode = file.temporary.as_deref().filter(|_| !file.is_skipped).and_then(sole_inode);
                self.put(file).map_err(|error| named(&file.target, &error))?;
                written.extend(inode.map(|inode| (inode, (file.target.clone(), file.content()))));
            }
            // The innermost folders come first, since what is put into a folder changes its time.
            pending.iter().rev().try_for_each(|file| self.end(file).map_err(|error| named(&file.target, &error)))?;
            sync_folders_of(&pending.iter().map(|file| at(&self.root, &file.target)).collect::<Vec<_>>())
        };
        if let Err(error) = unpacked.and_then(put_all) {
            // This makes room for others. A file that was renamed isn't there under its temporary name any more.
            for temporary in pending.iter().filter_map(|file| file.temporary.as_ref()) {
                let _ = fs::remove_file(temporary);
                self.temporaries.forget(temporary);
            }
            // Only folders that are empty are removed.
            self.made.iter().rev().for_each(|folder| drop(fs::remove_dir(folder)));
            return Err(error);
        }
        let holds_others: SortedSet<PathBuf> =
            pending.iter().filter_map(|file| file.target.parent().map(Path::to_owned)).collect();
        // A folder that holds something isn't listed, since what it holds is.
        let is_placed = |file: &Pending| file.temporary.is_some() || !holds_others.contains(&file.target);
        let placed: Vec<PlacedFile> = pending.into_iter().filter(is_placed).map(Pending::into_placed).collect();
        note(&self.journal, task, &placed);
        Ok((placed, conflicts))
    }

    /// `written` has the files that this task has already put in place. Two of its paths may name the same local file.
    fn resolve(
        &self,
        task: (TaskId, bool),
        file: &mut Pending,
        written: &SortedMap<Inode, (PathBuf, PlacedContent)>,
    ) -> Option<Conflict> {
        file.temporary.as_ref()?;
        let twin = sole_inode(&at(&self.root, &file.target)).and_then(|inode| written.get(&inode));
        let resolution = match twin.filter(|(path, content)| *path != file.target && *content != file.content()) {
            Some(_) => self.conflicts.rename(task.0, &file.target, Some(task.0)),
            None => self.conflicts.resolve(&self.root, task, &file.target, &file.entry, file.content()),
        };
        match resolution {
            Resolution::Write => {}
            Resolution::Skip => file.is_skipped = true,
            Resolution::Rename(conflict) => {
                let anchor = file.target.as_os_str().len().saturating_sub(file.entry.place.len());
                file.entry.place = conflict.saved_as.as_os_str().as_bytes()[anchor..].to_vec();
                file.target.clone_from(&conflict.saved_as);
                return Some(conflict);
            }
        }
        None
    }

    fn unpack(&mut self, result: &mut impl Read, outputs: &[Output], pending: &mut Vec<Pending>) -> io::Result<()> {
        let mut reader = EntryReader::default();
        let mut open: Option<OpenFile> = None;
        each_record(result, READ_BYTES, |channel, bytes| {
            match channel {
                Channel::Stdout | Channel::Stderr => {}
                Channel::Content => open.as_mut().map_or(Ok(()), |file| file.write(bytes))?,
                Channel::Entry => {
                    for entry in reader.push(bytes).map_err(io::Error::other)? {
                        close(open.take(), pending)?;
                        let (file, begun) = self.begin(entry, outputs)?;
                        pending.push(begun);
                        open = file;
                    }
                }
            }
            Ok(true)
        })?;
        close(open, pending)
    }

    fn begin(&mut self, entry: Entry, outputs: &[Output]) -> io::Result<(Option<OpenFile>, Pending)> {
        let output = outputs.iter().find(|output| output.pattern.covers(&entry.place));
        let output =
            output.ok_or_else(|| io::Error::other("received a file that is not among the declared outputs"))?;
        super::check_project(&self.root)?;
        let target = output.target(&entry.place);
        self.begin_at(&target, output.named(), entry).map_err(|error| named(&target, &error))
    }

    fn begin_at(&mut self, target: &Path, named: PathBuf, entry: Entry) -> io::Result<(Option<OpenFile>, Pending)> {
        let target = target.to_owned();
        let place = at(&self.root, &target);
        if entry.kind == EntryKind::Folder {
            if place.symlink_metadata().is_ok_and(|data| !data.is_dir()) && !(place.is_dir() && named == target) {
                return Err(io::Error::new(
                    io::ErrorKind::NotADirectory,
                    "a file or symlink with that name already exists",
                ));
            }
            return Ok((None, Pending { temporary: None, target, named, entry, blob: None, is_skipped: false }));
        }
        make_folders(&at(&self.root, &named), folder_of(&place), &mut self.made)?;
        if place.is_dir() && !place.is_symlink() {
            return Err(io::Error::new(io::ErrorKind::IsADirectory, "a directory with that name already exists"));
        }
        self.used += 1;
        let temporary = temporary_beside(&place, &self.batch, &format!("-{}-{}", self.number, self.used));
        let file = self.temporaries.make(&temporary, || match &entry.kind {
            EntryKind::Link { target } => symlink(OsStr::from_bytes(target), &temporary).map(|()| None),
            _ => create(&temporary, mode_for(&place, entry.mode)).map(Some),
        })?;
        let open = |file| OpenFile { file: BufWriter::new(file), hash: Sha256::new(), target: target.clone() };
        let file = file.map(open);
        Ok((file, Pending { temporary: Some(temporary), target, named, entry, blob: None, is_skipped: false }))
    }

    fn put(&mut self, Pending { temporary, target, named, is_skipped, .. }: &Pending) -> io::Result<()> {
        let (place, named) = (at(&self.root, target), at(&self.root, named));
        let Some(temporary) = temporary else { return make_folders(&named, &place, &mut self.made) };
        // The folders are checked again, since what was put in place before this may be a link.
        make_folders(&named, folder_of(&place), &mut self.made)?;
        if *is_skipped { fs::remove_file(temporary) } else { fs::rename(temporary, &place) }?;
        self.temporaries.forget(temporary);
        Ok(())
    }

    /// Gives a folder its time and permissions, when all is in it.
    fn end(&self, Pending { temporary, target, entry, .. }: &Pending) -> io::Result<()> {
        if temporary.is_some() {
            return Ok(());
        }
        let folder = File::open(at(&self.root, target))?;
        folder.set_times(FileTimes::new().set_modified(entry.modified()))?;
        // The folder was made as this user's umask says, or was there before. Its owner may always write it, or the
        // next run would be kept out.
        let now = folder.metadata()?.mode();
        folder.set_permissions(Permissions::from_mode(now & (entry.mode | !MODES) | 0o700))
    }
}

/// A file that is being written.
struct OpenFile {
    file: BufWriter<File>,
    hash: Sha256,
    target: PathBuf,
}

impl OpenFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.hash.update(bytes);
        self.file.write_all(bytes).map_err(|error| named(&self.target, &error))
    }

    /// Ends the file, and gives it the time that the entry says. Returns the hash of its content.
    fn close(mut self, entry: &Entry) -> io::Result<BlobId> {
        let mut end = || {
            self.file.flush()?;
            self.file.get_ref().set_times(FileTimes::new().set_modified(entry.modified()))
        };
        end().map_err(|error| named(&self.target, &error))?;
        Ok(BlobId(self.hash.finalize().into()))
    }
}

/// Makes a new file. The system applies this user's umask to its permissions.
fn create(path: &Path, mode: u32) -> io::Result<File> {
    OpenOptions::new().write(true).create_new(true).mode(mode).open(path)
}

/// Returns the permissions for a file that was made with `made_with` on its host. Whoever couldn't read or write the
/// file that it replaces can't do that afterwards, as when a program writes into a file that is there.
fn mode_for(place: &Path, made_with: u32) -> u32 {
    let before = fs::metadata(place).ok().filter(Metadata::is_file).map_or(MODES, |data| data.mode());
    let may_run = (before & 0o444) >> 2;
    made_with & MODES & (before | may_run | 0o700)
}

/// Ends the open file, which is the last pending one.
fn close(open: Option<OpenFile>, pending: &mut [Pending]) -> io::Result<()> {
    if let (Some(open), Some(last)) = (open, pending.last_mut()) {
        last.blob = Some(open.close(&last.entry)?);
    }
    Ok(())
}

/// Makes the folders down to `folder`. Those that a person has named may be links. Below them a link would be a host's,
/// and could lead anywhere.
fn make_folders(named: &Path, folder: &Path, made: &mut Vec<PathBuf>) -> io::Result<()> {
    let mut path = PathBuf::new();
    for name in folder.components() {
        path.push(name);
        let may_be_link = named.starts_with(&path);
        match if may_be_link { fs::metadata(&path) } else { fs::symlink_metadata(&path) } {
            Ok(data) if data.is_dir() => {}
            Ok(_) => {
                let problem =
                    format!("{} is not a directory (symlinks inside outputs are not followed)", path.display());
                return Err(io::Error::new(io::ErrorKind::NotADirectory, problem));
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                DirBuilder::new().mode(0o777).create(&path)?;
                made.push(path.clone());
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use titan_proto::capture::header;
    use titan_proto::files::encode_entry;
    use titan_proto::id::JobId;

    use super::*;
    use crate::state::any_batch;

    const TASK: TaskId = TaskId { job: JobId(0), index: 3 };

    /// Returns what is noted in a batch's journal.
    fn noted(directory: &BatchDir) -> Vec<Noted> {
        directory.journal().sync().unwrap();
        let mut entries = Vec::new();
        let bytes = fs::read(directory.path().join("journal")).unwrap();
        titan_manager::journal::read(&bytes, |entry, _| entries.push(entry)).unwrap();
        entries
    }

    fn record(channel: Channel, bytes: &[u8]) -> Vec<u8> {
        [&header(channel, bytes.len() as u32)[..], bytes].concat()
    }

    fn file(place: &str, content: &[u8]) -> Vec<u8> {
        let kind = EntryKind::File { bytes: content.len() as u64, content: Content::Follows };
        let entry = Entry { place: place.as_bytes().to_vec(), mode: 0o644, mtime_ns: 0, kind };
        [record(Channel::Entry, &encode_entry(&entry).unwrap()), record(Channel::Content, content)].concat()
    }

    fn result_of(folder: &Path, records: &[Vec<u8>]) -> File {
        let path = folder.join("result");
        fs::write(&path, records.concat()).unwrap();
        File::open(path).unwrap()
    }

    #[test]
    fn what_got_its_place_is_noted_with_its_content() {
        let folder = tempfile::tempdir().unwrap();
        let directory = any_batch(&folder.path().join("batches"));
        let mut committer = Committer::new(folder.path().to_owned(), &directory, 0, Conflicts::default());
        let outputs = TaskFiles { outputs: vec![Output::new(b"out/*", true).unwrap()], ..TaskFiles::default() };
        let mut result = result_of(folder.path(), &[file("out/a", b"one"), file("out/b", b"")]);
        let (placed, _) = committer.commit(TASK, &mut result, &outputs).unwrap();
        assert_eq!(placed.len(), 2);
        let [Noted::Placed { task, files }] = &noted(&directory)[..] else { panic!("{:?}", noted(&directory)) };
        assert_eq!((*task, files), (TASK, &placed));
        let hash = |content: &[u8]| PlacedContent::File(BlobId(Sha256::digest(content).into()));
        let listed: Vec<_> = files.iter().map(|file| (&file.path[..], file.content)).collect();
        assert_eq!(listed, [(&b"out/a"[..], hash(b"one")), (b"out/b", hash(b""))]);
    }

    #[test]
    fn doing_it_again_gives_the_same_files() {
        let folder = tempfile::tempdir().unwrap();
        let directory = any_batch(&folder.path().join("batches"));
        let outputs = TaskFiles { outputs: vec![Output::new(b"out/*", true).unwrap()], ..TaskFiles::default() };
        for number in 0..2 {
            let mut committer = Committer::new(folder.path().to_owned(), &directory, number, Conflicts::default());
            let mut result = result_of(folder.path(), &[file("out/a", b"one")]);
            committer.commit(TASK, &mut result, &outputs).unwrap();
        }
        assert_eq!(fs::read(folder.path().join("out/a")).unwrap(), b"one");
        assert_eq!(fs::read_dir(folder.path().join("out")).unwrap().count(), 1);
    }

    #[test]
    fn nothing_is_put_through_links_that_a_host_may_have_left() {
        let folder = tempfile::tempdir().unwrap();
        let directory = any_batch(&folder.path().join("batches"));
        let (root, elsewhere) = (folder.path().join("root"), folder.path().join("elsewhere"));
        fs::create_dir_all(&elsewhere).unwrap();
        fs::create_dir_all(&root).unwrap();
        let mut committer = Committer::new(root.clone(), &directory, 0, Conflicts::default());
        let mut commit = |pattern: &str, records: &[Vec<u8>]| {
            let outputs = TaskFiles {
                outputs: vec![Output::new(pattern.as_bytes(), pattern.contains('*')).unwrap()],
                ..TaskFiles::default()
            };
            committer.commit(TASK, &mut result_of(folder.path(), records), &outputs)
        };
        let link = Entry {
            place: b"out/l".to_vec(),
            mode: 0o777,
            mtime_ns: 0,
            kind: EntryKind::Link { target: b"..".to_vec() },
        };
        let link = record(Channel::Entry, &encode_entry(&link).unwrap());
        commit("out", std::slice::from_ref(&link)).unwrap();
        for pattern in ["out", "out/*", "**"] {
            let refused = commit(pattern, &[file("out/l/.bashrc", b"evil")]).unwrap_err();
            assert!(refused.to_string().contains("out/l is not a directory"), "{refused}");
        }
        fs::remove_file(root.join("out/l")).unwrap();
        assert!(commit("out", &[link, file("out/l/.bashrc", b"evil")]).is_err());
        assert!(!root.join(".bashrc").exists());
        symlink(&elsewhere, root.join("mine")).unwrap();
        commit("mine", &[file("mine/a", b"one")]).unwrap();
        commit("mine/*", &[file("mine/b", b"two")]).unwrap();
        assert_eq!(fs::read_dir(&elsewhere).unwrap().count(), 2, "a person's own link is followed");
    }

    #[test]
    fn what_cannot_get_its_place_is_noted_nowhere_and_leaves_nothing() {
        let folder = tempfile::tempdir().unwrap();
        let directory = any_batch(&folder.path().join("batches"));
        let mut committer = Committer::new(folder.path().to_owned(), &directory, 0, Conflicts::default());
        fs::create_dir_all(folder.path().join("out/b")).unwrap();
        let outputs = TaskFiles { outputs: vec![Output::new(b"out/*", true).unwrap()], ..TaskFiles::default() };
        let mut result = result_of(folder.path(), &[file("out/a", b"one"), file("out/b", b"two")]);
        assert!(committer.commit(TASK, &mut result, &outputs).is_err());
        assert_eq!(noted(&directory), []);
        let left: Vec<_> =
            fs::read_dir(folder.path().join("out")).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        assert_eq!(left, ["b"]);
    }
}
