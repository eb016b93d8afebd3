//! Puts an entry into a task directory. A task's changes must reach neither the host cache nor the originals, so files are cloned
//! where the file system supports it and copied elsewhere, never linked. Programs such as gzip also refuse files with two names.

use std::ffi::OsStr;
use std::fs::{self, File, Metadata, OpenOptions, Permissions};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use titan_platform::fs::copy;
use titan_platform::timestamps;
use titan_proto::files::{BlobId, Content, Entry, EntryKind, parents, stays_inside};
use titan_proto::message::Outcome;

use super::blobs;
use crate::cache;

/// Reason why an entry cannot be put into a task directory.
#[derive(Debug)]
pub(crate) enum PlaceError {
    /// The original of an input no longer exists.
    Missing { original: PathBuf },
    /// The content of an input does not match its hash.
    Modified { place: Vec<u8> },
    /// An empty `place` is the task directory itself.
    Io { place: Vec<u8>, error: io::Error },
}

impl PlaceError {
    pub(crate) fn at(place: &[u8]) -> impl Fn(io::Error) -> Self {
        move |error| Self::Io { place: place.to_vec(), error }
    }

    pub(crate) fn is_disk_full(&self) -> bool {
        matches!(self, Self::Io { error, .. } if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded))
    }

    pub(crate) fn into_outcome(self, host: &str) -> Outcome {
        match self {
            Self::Missing { original } => {
                Outcome::inputs_moved(format!("input {} no longer exists", original.display()))
            }
            Self::Modified { place } => Outcome::inputs_moved(format!(
                "input '{}' was modified after Titan had read it",
                path(&place).display()
            )),
            Self::Io { place, error } if place.is_empty() => {
                Outcome::failed_by_machine(format!("cannot create a scratch directory on {host}: {error}"))
            }
            Self::Io { place, error } => Outcome::failed_by_machine(format!(
                "cannot create {} in the task directory on {host}: {error}",
                path(&place).display()
            )),
        }
    }
}

/// A byte range of an open file.
pub(crate) struct FileRange {
    pub(crate) file: File,
    pub(crate) offset: u64,
    pub(crate) bytes: u64,
    /// The modification time that shows that the file is unchanged, if that can be trusted.
    pub(crate) modified: Option<SystemTime>,
}

pub(crate) fn path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

/// Creates a directory and those above it. A symlink that leaves the task directory is replaced, so nothing is written through it.
pub(crate) fn create_directories(root: &Path, place: &[u8]) -> io::Result<()> {
    for place in parents(place).chain([place]).filter(|place| !place.is_empty()) {
        let directory = root.join(path(place));
        let is_inner_link = || fs::read_link(&directory).is_ok_and(|to| stays_inside(place, to.as_os_str().as_bytes()));
        match fs::symlink_metadata(&directory) {
            Ok(metadata)
                if metadata.is_dir() || (is_inner_link() && is_within(root, &directory) && directory.is_dir()) =>
            {
                continue;
            }
            Ok(_) => fs::remove_file(&directory)?,
            Err(_) => {}
        }
        fs::create_dir(&directory)?;
    }
    Ok(())
}

/// Returns false if a path resolves to something outside `root`.
pub(crate) fn is_within(root: &Path, path: &Path) -> bool {
    match (fs::canonicalize(root), fs::canonicalize(path)) {
        (Ok(root), Ok(path)) => path.starts_with(root),
        // A missing path leads nowhere.
        _ => true,
    }
}

/// Creates an entry in an existing directory, in place of whatever is there. A directory gets its mode later, from [`set_metadata`].
pub(super) fn put(root: &Path, entry: &Entry, stores: &[PathBuf]) -> Result<Metadata, PlaceError> {
    let to = root.join(path(&entry.place));
    let cannot = PlaceError::at(&entry.place);
    let (bytes, content) = match &entry.kind {
        EntryKind::Folder => {
            return create_directories(root, &entry.place).and_then(|()| fs::symlink_metadata(&to)).map_err(cannot);
        }
        EntryKind::Link { target } => {
            return replacing(&to, || symlink(path(target), &to))
                .and_then(|()| fs::symlink_metadata(&to))
                .map_err(cannot);
        }
        EntryKind::File { bytes, content } => (*bytes, content),
    };
    let mut file = replacing(&to, || create(&to)).map_err(&cannot)?;
    let open = |from: &[u8]| {
        File::open(path(from)).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => PlaceError::Missing { original: path(from).to_owned() },
            _ => cannot(error),
        })
    };
    match content {
        _ if bytes == 0 => {}
        Content::Blob(blob) => {
            File::open(blobs::find(stores, *blob)).and_then(|mut from| copy(&mut from, &mut file)).map_err(&cannot)?;
        }
        Content::Here(from) => copy(&mut open(from)?, &mut file).map_err(&cannot)?,
        Content::LocalBlob { blob, path: source, offset } => {
            // In this order, because the manager stores a version before it replaces its file.
            let original = open(source);
            let (from, offset, is_trusted) = match File::open(blobs::find(stores, *blob)) {
                Ok(stored) => (stored, 0, true),
                Err(_) => (original?, *offset, *offset == 0 && !timestamps::can_miss_writes(path(source))),
            };
            let range = FileRange { file: from, offset, bytes, modified: is_trusted.then(|| entry.modified()) };
            if !copy_verified(range, *blob, &mut file).map_err(&cannot)? {
                return Err(PlaceError::Modified { place: entry.place.clone() });
            }
        }
        Content::Follows | Content::FollowsUnchanged | Content::LocalRange { .. } => {
            return Err(cannot(io::Error::other("the file contents are missing")));
        }
    }
    set_metadata(&file, entry).and_then(|()| file.metadata()).map_err(cannot)
}

fn replacing<T>(path: &Path, create: impl Fn() -> io::Result<T>) -> io::Result<T> {
    match create() {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            cache::remove(path);
            create()
        }
        created => created,
    }
}

/// Copies a range of a file. Returns false if the copy does not have the expected hash. It is not hashed if it is the
/// whole of an unchanged file.
fn copy_verified(range: FileRange, blob: BlobId, to: &mut File) -> io::Result<bool> {
    let FileRange { file: mut from, offset, bytes, modified } = range;
    let is_original = |file: &File| file.metadata().is_ok_and(|it| it.len() == bytes && it.modified().ok() == modified);
    if modified.is_some() && is_original(&from) {
        copy(&mut from, to)?;
        if is_original(&from) {
            return Ok(true);
        }
    } else {
        from.seek(SeekFrom::Start(offset))?;
        io::copy(&mut from.take(bytes), to)?;
    }
    to.rewind()?;
    Ok(blobs::hash_of(to)? == blob)
}

pub(super) fn create(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(path)
}

/// Sets the mode and the modification time of a file or directory.
pub(super) fn set_metadata(file: &File, entry: &Entry) -> io::Result<()> {
    file.set_modified(entry.modified())?;
    file.set_permissions(Permissions::from_mode(entry.mode & 0o7777))
}
