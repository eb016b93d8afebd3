//! Puts entries into a task's folder. A task has files of its own: its changes reach neither the contents that are kept on the host nor the
//! originals on the manager's machine. So files are cloned where the file system can do that and copied elsewhere, never linked: through a
//! link a task could change the original, and programs such as gzip refuse files with two names.

use std::ffi::OsStr;
use std::fs::{self, File, FileTimes, OpenOptions, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt, symlink};
use std::path::Path;

use titan_proto::files::{Content, Entry, EntryKind, OutputPattern};
use titan_proto::message::Outcome;

use super::{Staged, blobs};

/// Puts all entries into the folder, and makes the folders that outputs go to. The error is the task's outcome.
pub(crate) fn place(folder: &Path, staged: &Staged, outputs: &[OutputPattern], host: &str) -> Result<(), Outcome> {
    for entry in staged.sets.iter().flat_map(|set| set.iter()) {
        put(folder, entry, staged).map_err(|error| failure(entry, host, &error))?;
    }
    // Folders get their modes last, since a read-only folder has to be filled before.
    let folders = staged.sets.iter().flat_map(|set| set.iter()).filter(|entry| entry.kind == EntryKind::Folder);
    for entry in folders.collect::<Vec<_>>().into_iter().rev() {
        let opened = File::open(folder.join(path(&entry.place)));
        opened.and_then(|folder| finish(&folder, entry)).map_err(|error| failure(entry, host, &error))?;
    }
    outputs.iter().try_for_each(|output| fs::create_dir_all(folder.join(path(&output.known_folder())))).map_err(
        |error| Outcome::failed_by_machine(format!("cannot create a directory for the outputs on {host}: {error}")),
    )
}

fn failure(entry: &Entry, host: &str, error: &io::Error) -> Outcome {
    let place = path(&entry.place).display();
    match (&entry.kind, error.kind()) {
        (EntryKind::File { content: Content::Here(from), .. }, io::ErrorKind::NotFound) => {
            Outcome::inputs_moved(format!("input {} no longer exists", path(from).display()))
        }
        _ => Outcome::failed_by_machine(format!("cannot copy input {place} to the task directory on {host}: {error}")),
    }
}

pub(super) fn path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

fn put(folder: &Path, entry: &Entry, staged: &Staged) -> io::Result<()> {
    let to = folder.join(path(&entry.place));
    if let Some(parent) = to.parent() {
        fs::create_dir_all(parent)?;
    }
    // A file in the way is removed: if two sets have the same path, the last one counts.
    if entry.kind != EntryKind::Folder
        && let Err(error) = fs::remove_file(&to)
        && error.kind() != io::ErrorKind::NotFound
    {
        return Err(error);
    }
    let file = match &entry.kind {
        EntryKind::Folder => return fs::create_dir_all(&to),
        EntryKind::Link { target } => return symlink(path(target), &to),
        EntryKind::File { bytes: 0, .. } => create(&to)?,
        EntryKind::File { content: Content::Blob(blob), .. } => copy(&blobs::find(&staged.stores, *blob), &to)?,
        EntryKind::File { content: Content::Here(from), .. } => copy(path(from), &to)?,
        EntryKind::File { content: Content::Follows, .. } => {
            return Err(io::Error::other("the file contents are missing"));
        }
    };
    finish(&file, entry)
}

/// Copies a file. If the file system can do that, the two share their bytes until one of them is changed.
fn copy(from: &Path, to: &Path) -> io::Result<File> {
    let (mut source, mut copy) = (File::open(from)?, create(to)?);
    if rustix::fs::ioctl_ficlone(&copy, &source).is_err() {
        io::copy(&mut source, &mut copy)?;
    }
    Ok(copy)
}

fn create(path: &Path) -> io::Result<File> {
    OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)
}

/// Sets the mode and the time of a file or folder.
fn finish(file: &File, entry: &Entry) -> io::Result<()> {
    file.set_times(FileTimes::new().set_modified(entry.modified()))?;
    file.set_permissions(Permissions::from_mode(entry.mode & 0o7777))
}
