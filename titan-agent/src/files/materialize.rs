//! Materializes file entries: creates the files, directories and symlinks that they describe in a task directory.
//!
//! A file's content comes from a blob store (the agent's content-addressed cache) or, if the agent runs on the user's
//! machine, from the user's original file.
//!
//! Files are cloned (reflinked) if the file system supports it, and copied otherwise. They are never hard-linked,
//! because a task's writes must not reach the blob store or the original files. Programs such as gzip also refuse files
//! with several links.

use std::fs::{self, File, Metadata, OpenOptions, Permissions};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use titan_blobs::store;
use titan_fs::{as_path, cache};
use titan_platform::errors::is_disk_full;
use titan_platform::fs::copy;
use titan_platform::timestamps;
use titan_proto::files::{BlobId, ContentSource, FileEntry, FileEntryKind, is_safe_symlink, outside, parent_dirs};
use titan_proto::message::{AttemptOutcome, FailureCause};

/// An error creating an entry in a task directory.
#[derive(Debug)]
pub(crate) enum MaterializeError {
    /// The user's original file for an input no longer exists.
    OriginalMissing { original: PathBuf },
    /// The content of an input does not match its hash.
    HashMismatch { path: Vec<u8> },
    /// The user's original file for a read-only input has changed while another task was reading it.
    OriginalChanged { original: PathBuf },
    /// The host lacks the target of a symlink, which the user's machine has.
    MissingTarget { path: Vec<u8>, target: Vec<u8>, is_synced: bool },
    /// An I/O error at `path`. An empty path refers to the task directory itself.
    Io { path: Vec<u8>, error: io::Error },
}

impl MaterializeError {
    /// Returns a function for `map_err` that adds `rel_path` to an I/O error.
    pub(crate) fn io_at(rel_path: &[u8]) -> impl Fn(io::Error) -> Self {
        move |error| Self::Io { path: rel_path.to_vec(), error }
    }

    pub(crate) fn is_disk_full(&self) -> bool {
        matches!(self, Self::Io { error, .. } if is_disk_full(error))
    }

    pub(crate) fn into_outcome(self, host_name: &str) -> AttemptOutcome {
        let hint = if self.is_disk_full() {
            let note = super::retained::full_disk_note();
            format!("{note} (to put task directories on another disk, set 'scratch' for the host in the cluster file)")
        } else {
            String::new()
        };
        match self {
            Self::OriginalMissing { original } => {
                AttemptOutcome::inputs_changed(format!("input {} no longer exists", original.display()))
            }
            Self::OriginalChanged { original } => AttemptOutcome::inputs_changed(format!(
                "read-only input {} has changed while another task was reading it; check the file, and resume the batch",
                original.display()
            )),
            Self::HashMismatch { path } => AttemptOutcome::inputs_changed(format!(
                "input '{}' was modified after Titan had read it",
                as_path(&path).display()
            )),
            Self::MissingTarget { path, target, is_synced } => {
                let path = outside::to_local_path(&path);
                let (link, target) = (as_path(&path).display(), as_path(&target).display());
                let alternative = if is_synced { ", or leave the link out with --exclude (exclude)" } else { "" };
                let reason = format!(
                    "{link} is a symlink to {target}, which {host_name} does not have; send the target with \
                     --base {link} (shared_inputs in a batch file){alternative}"
                );
                AttemptOutcome::Failed { reason: reason.into(), cause: FailureCause::HostUnsuitable, result: None }
            }
            Self::Io { path, error } if path.is_empty() => AttemptOutcome::host_degraded(format!(
                "cannot create a scratch directory on {host_name}: {error}{hint}"
            )),
            Self::Io { path, error } => AttemptOutcome::host_degraded(format!(
                "cannot create {} in the task directory on {host_name}: {error}{hint}",
                as_path(&path).display()
            )),
        }
    }
}

/// A byte range of an open file.
pub(crate) struct FileRange {
    pub(crate) file: File,
    pub(crate) offset: u64,
    pub(crate) size_bytes: u64,
    /// The file's expected modification time, or `None` if a matching time would not prove that the file is unchanged.
    pub(crate) trusted_mtime: Option<SystemTime>,
}

/// Creates a directory and its ancestors. Replaces any symlink that points outside `root`, so that later writes cannot
/// escape through it.
pub(crate) fn create_dirs(root: &Path, rel_path: &[u8]) -> io::Result<()> {
    for rel_path in parent_dirs(rel_path).chain([rel_path]).filter(|rel_path| !rel_path.is_empty()) {
        let dir = root.join(as_path(rel_path));
        let is_safe_link =
            || fs::read_link(&dir).is_ok_and(|target| is_safe_symlink(rel_path, target.as_os_str().as_bytes()));
        match fs::symlink_metadata(&dir) {
            Ok(metadata) if metadata.is_dir() || (is_safe_link() && is_within(root, &dir) && dir.is_dir()) => {
                continue;
            }
            Ok(_) => fs::remove_file(&dir)?,
            Err(_) => {}
        }
        fs::create_dir(&dir)?;
    }
    Ok(())
}

/// Returns true unless `path` resolves to a location outside `root`.
pub(crate) fn is_within(root: &Path, path: &Path) -> bool {
    match (fs::canonicalize(root), fs::canonicalize(path)) {
        (Ok(root), Ok(path)) => path.starts_with(root),
        // A path that does not exist cannot point outside.
        _ => true,
    }
}

/// Creates `entry` below `root`, replacing any existing file. The parent directory must exist.
///
/// This does not set the mode of a directory. Call [`set_metadata`] after populating it.
pub(super) fn create_entry(
    root: &Path,
    entry: &FileEntry,
    store_dirs: &[PathBuf],
) -> Result<Metadata, MaterializeError> {
    let dest = root.join(as_path(&entry.path));
    let io_error = MaterializeError::io_at(&entry.path);
    let (size_bytes, content) = match &entry.kind {
        FileEntryKind::Directory => {
            return create_dirs(root, &entry.path).and_then(|()| fs::symlink_metadata(&dest)).map_err(io_error);
        }
        FileEntryKind::Symlink { target } => {
            return create_or_replace(&dest, || symlink(as_path(target), &dest))
                .and_then(|()| fs::symlink_metadata(&dest))
                .map_err(io_error);
        }
        FileEntryKind::File { size_bytes, content } => (*size_bytes, content),
    };
    let mut file = create_or_replace(&dest, || create_private_file(&dest)).map_err(&io_error)?;
    let open_original = |original_path: &[u8]| {
        File::open(as_path(original_path)).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => {
                MaterializeError::OriginalMissing { original: as_path(original_path).to_owned() }
            }
            _ => io_error(error),
        })
    };
    match content {
        _ if size_bytes == 0 => {}
        ContentSource::Blob(blob) => {
            store::open_blob(store_dirs, *blob)
                .and_then(|mut blob_file| copy(&mut blob_file, &mut file))
                .map_err(&io_error)?;
        }
        ContentSource::LocalFile(original_path) => {
            copy(&mut open_original(original_path)?, &mut file).map_err(&io_error)?;
        }
        ContentSource::LocalBlob { blob, path: original_path, offset } => {
            // Open the original before checking the store. Before the manager replaces an original, it saves the old
            // version in the store. This order therefore guarantees that one of the two files has the expected content.
            let original = open_original(original_path);
            let (source_file, offset, trusts_mtime) = match store::open_blob(store_dirs, *blob) {
                Ok(blob_file) => (blob_file, 0, true),
                Err(_) => (original?, *offset, *offset == 0 && !timestamps::can_miss_writes(as_path(original_path))),
            };
            let range = FileRange {
                file: source_file,
                offset,
                size_bytes,
                trusted_mtime: trusts_mtime.then(|| entry.modified()),
            };
            if !copy_verified(range, *blob, &mut file).map_err(&io_error)? {
                return Err(MaterializeError::HashMismatch { path: entry.path.clone() });
            }
        }
        ContentSource::Inline | ContentSource::InlineUnchanged | ContentSource::LocalRange { .. } => {
            return Err(io_error(io::Error::other("the file contents are missing")));
        }
    }
    set_metadata(&file, entry).and_then(|()| file.metadata()).map_err(io_error)
}

/// Calls `create`. If `path` already exists, removes it and calls `create` again.
fn create_or_replace<T>(path: &Path, create: impl Fn() -> io::Result<T>) -> io::Result<T> {
    match create() {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            cache::force_remove(path);
            create()
        }
        result => result,
    }
}

/// Copies a range of a file to `dest`. Returns false if the copy does not have the hash `blob`.
///
/// Skips hashing if the range covers the entire file and the modification time proves that the file is unchanged.
fn copy_verified(range: FileRange, blob: BlobId, dest: &mut File) -> io::Result<bool> {
    let FileRange { file: mut source, offset, size_bytes, trusted_mtime } = range;
    let is_unchanged = |file: &File| {
        file.metadata().is_ok_and(|metadata| metadata.len() == size_bytes && metadata.modified().ok() == trusted_mtime)
    };
    if trusted_mtime.is_some() && is_unchanged(&source) {
        copy(&mut source, dest)?;
        if is_unchanged(&source) {
            return Ok(true);
        }
    } else {
        source.seek(SeekFrom::Start(offset))?;
        io::copy(&mut source.take(size_bytes), dest)?;
    }
    dest.rewind()?;
    Ok(store::hash_file(dest)? == blob)
}

pub(super) fn create_private_file(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(path)
}

/// Sets the mode and the modification time of a file or directory.
pub(super) fn set_metadata(file: &File, entry: &FileEntry) -> io::Result<()> {
    file.set_modified(entry.modified())?;
    file.set_permissions(Permissions::from_mode(entry.mode & 0o7777))
}
