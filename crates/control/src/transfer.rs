//! Transfers files to and from a daemon.
//!
//! Each file is sent as a frame with `Some(header)`, followed by the file's raw content. A frame with `None` ends the
//! transfer. In an upload from a client, a header may name blobs in place of the content.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{self, File, FileTimes, Permissions};
use std::io::{self, Read, Write};
use std::ops::Range;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use titan_config::paths::MIRRORED_FILES_DIR;
use titan_engine::tasks::inputs::RequiredInputs;
use titan_fs::{create_private_dir_all, create_private_file, error_with_path, normalize, parent_dir};
use titan_proto::files::{BlobId, is_safe_relative_path, is_safe_symlink, parent_dirs};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};

use crate::wire::{self, CHUNK_BYTES, STALL_TIMEOUT, with_timeout};

/// The subdirectory of an uploaded batch that holds the task results that the previous manager had received, in full or
/// in part, but had not delivered to the user. Each file is named after the attempt that produced it.
pub(crate) const PARTIAL_RESULTS_DIR: &str = "results";
/// The mode of parent directories that are created implicitly, without a header of their own.
const PRIVATE_DIR_MODE: u32 = 0o700;

/// Describes a file, directory or symlink on the wire.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct UploadHeader {
    /// The path relative to the destination directory.
    destination: Vec<u8>,
    mode: u32,
    /// The modification time, relative to the Unix epoch.
    modified: Duration,
    kind: UploadEntryKind,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
enum UploadEntryKind {
    File {
        size_bytes: u64,
    },
    Directory,
    Symlink {
        target: Vec<u8>,
    },
    /// A file that is the concatenation of blobs.
    Blobs(Vec<BlobPart>),
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct BlobPart {
    pub(crate) blob: BlobId,
    pub(crate) size_bytes: u64,
    /// The path under which the cache finds an earlier version.
    pub(crate) name: Vec<u8>,
}

/// The range of a local file that holds a blob.
#[derive(Debug, Clone)]
pub(crate) struct BlobFile {
    path: PathBuf,
    range: Range<u64>,
}

impl BlobFile {
    /// Reads a range of the blob.
    pub(crate) fn read(&self, range: Range<u64>) -> io::Result<Vec<u8>> {
        if range.end > self.range.end - self.range.start {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let mut data = vec![0; (range.end - range.start) as usize];
        let read =
            File::open(&self.path).and_then(|file| file.read_exact_at(&mut data, self.range.start + range.start));
        read.map(|()| data).map_err(|error| read_error(&self.path, &error))
    }
}

fn read_error(path: &Path, error: &io::Error) -> io::Error {
    match error.kind() {
        io::ErrorKind::UnexpectedEof => {
            error_with_path(path, &io::Error::other("the file was truncated during upload"))
        }
        _ => error_with_path(path, error),
    }
}

/// A local file, directory or symlink to upload. Two entries for the same path are equal if the file's metadata did not
/// change between their creation.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct UploadEntry {
    header: UploadHeader,
    path: PathBuf,
    /// The offset and the name of each blob that the file consists of. Empty for the batch's own state, which may hold
    /// secrets and must not outlive the batch in a cache.
    blob_starts: Vec<(u64, Vec<u8>)>,
}

impl UploadEntry {
    fn new(path: PathBuf, destination: &Path) -> io::Result<Self> {
        let metadata = fs::symlink_metadata(&path).map_err(|error| error_with_path(&path, &error))?;
        let kind = if metadata.is_dir() {
            UploadEntryKind::Directory
        } else if metadata.is_symlink() {
            UploadEntryKind::Symlink { target: fs_err::read_link(&path)?.into_os_string().into_vec() }
        } else {
            UploadEntryKind::File { size_bytes: metadata.len() }
        };
        let destination = destination.as_os_str().as_bytes().to_vec();
        let modified = metadata.modified()?.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let header = UploadHeader { destination, mode: metadata.mode() & 0o777, modified, kind };
        Ok(Self { header, path, blob_starts: Vec::new() })
    }

    /// Lets the file pass through the cache as one blob, named after the file.
    #[must_use]
    pub(crate) fn cached(self) -> Self {
        let name = self.path.as_os_str().as_bytes().to_vec();
        self.cached_as(vec![(0, name)])
    }

    /// Lets the file pass through the cache as blobs with these offsets and names. The first offset must be 0.
    #[must_use]
    pub(crate) fn cached_as(self, blob_starts: Vec<(u64, Vec<u8>)>) -> Self {
        Self { blob_starts, ..self }
    }

    /// Returns true if the entry is for a file that has been modified or removed since it was listed.
    pub(crate) fn has_changed(&self) -> bool {
        let is_same = |current: Self| current.header == self.header;
        self.size_bytes() > 0 && !Self::new(self.path.clone(), self.destination()).is_ok_and(is_same)
    }

    pub(crate) fn destination(&self) -> &Path {
        Path::new(OsStr::from_bytes(&self.header.destination))
    }

    /// Lists the input files, descending into directories. Also lists the ancestor directories of all inputs and
    /// outputs, but not their contents.
    pub(crate) fn list_inputs(
        RequiredInputs { files, output_directories, .. }: &RequiredInputs,
    ) -> io::Result<Vec<Self>> {
        let mut entries = Vec::new();
        for path in files {
            let entry = Self::from_user_path(path)?;
            let destination = Path::new(OsStr::from_bytes(&entry.header.destination));
            let descendants = if entry.header.kind == UploadEntryKind::Directory {
                Self::list_tree(&entry.path, destination)?
            } else {
                Vec::new()
            };
            entries.extend([entry].into_iter().chain(descendants));
        }
        let symlinks = entries.iter().filter(|entry| matches!(entry.header.kind, UploadEntryKind::Symlink { .. }));
        let symlink_destinations: BTreeSet<Vec<u8>> =
            symlinks.map(|symlink_entry| symlink_entry.header.destination.clone()).collect();
        let containing_dirs =
            files.iter().filter_map(|path| path.parent()).chain(output_directories.iter().map(PathBuf::as_path));
        let mut directories = BTreeSet::new();
        directories.extend(containing_dirs.flat_map(Path::ancestors).filter(|path| path.file_name().is_some()));
        for directory in directories {
            let entry = Self::from_user_path(directory)?;
            let destination = &entry.header.destination[..];
            // Skip a directory whose path leads through one of the uploaded symlinks.
            if !parent_dirs(destination).chain([destination]).any(|ancestor| symlink_destinations.contains(ancestor)) {
                entries.push(entry);
            }
        }
        Ok(entries.into_iter().map(Self::cached).collect())
    }

    /// Creates the entry for an absolute path that the user specified. Symlinks in the path are followed.
    fn from_user_path(path: &Path) -> io::Result<Self> {
        let target = fs::canonicalize(path).map_err(|error| error_with_path(path, &error))?;
        // In the uploaded copy, symlinks in the path become plain directories, so `..` is resolved lexically there.
        // Reject the path if it would then refer to a different file.
        let normalized = normalize(path);
        if normalized != path && fs::canonicalize(&normalized).is_ok_and(|resolved| resolved != target) {
            let message = format!("'..' after a symlink is ambiguous in a detached batch; use {}", target.display());
            return Err(error_with_path(path, &io::Error::other(message)));
        }
        Self::new(target, &Path::new(MIRRORED_FILES_DIR).join(normalized.trim_prefix("/")))
    }

    /// Lists the contents of `directory` recursively, for upload to `destination`.
    pub(crate) fn list_tree(directory: &Path, destination: &Path) -> io::Result<Vec<Self>> {
        let mut entries = Vec::new();
        let mut pending_dirs = vec![directory.to_owned()];
        while let Some(current_dir) = pending_dirs.pop() {
            for dir_entry in fs::read_dir(&current_dir).map_err(|error| error_with_path(&current_dir, &error))? {
                let path = dir_entry?.path();
                let upload_entry = Self::new(path.clone(), &destination.join(path.trim_prefix(directory)))?;
                pending_dirs.extend((upload_entry.header.kind == UploadEntryKind::Directory).then_some(path));
                entries.push(upload_entry);
            }
        }
        Ok(entries)
    }

    pub(crate) fn size_bytes(&self) -> u64 {
        if let UploadEntryKind::File { size_bytes } = self.header.kind { size_bytes } else { 0 }
    }
}

/// Hashes the files that may be cached, and makes their entries name the blobs. Also returns where each blob is.
pub(crate) fn replace_contents_with_blobs(
    mut entries: Vec<UploadEntry>,
) -> io::Result<(Vec<UploadEntry>, BTreeMap<BlobId, BlobFile>)> {
    let mut blob_files = BTreeMap::new();
    for entry in entries.iter_mut().filter(|entry| entry.size_bytes() > 0 && !entry.blob_starts.is_empty()) {
        let file = File::open(&entry.path).map_err(|error| read_error(&entry.path, &error))?;
        let ends = entry.blob_starts[1..].iter().map(|(offset, _)| *offset).chain([entry.size_bytes()]);
        let mut parts = Vec::new();
        for ((start, name), end) in entry.blob_starts.iter().zip(ends).filter(|((start, _), end)| start < end) {
            let size_bytes = end - start;
            let blob = match BlobId::of_reader(&mut (&file).take(size_bytes), size_bytes) {
                Ok((blob, read_bytes)) if read_bytes == size_bytes => blob,
                Ok(_) => return Err(read_error(&entry.path, &io::ErrorKind::UnexpectedEof.into())),
                Err(error) => return Err(read_error(&entry.path, &error)),
            };
            blob_files.insert(blob, BlobFile { path: entry.path.clone(), range: *start..end });
            parts.push(BlobPart { blob, size_bytes, name: name.clone() });
        }
        entry.header.kind = UploadEntryKind::Blobs(parts);
    }
    Ok((entries, blob_files))
}

pub(crate) async fn send(writer: &mut (impl AsyncWrite + Unpin + ?Sized), entries: &[UploadEntry]) -> io::Result<()> {
    let mut buffer = vec![0; CHUNK_BYTES];
    for entry in entries {
        wire::send(writer, &Some(&entry.header)).await?;
        // Do not open a file of size 0: it may be a FIFO, and opening a FIFO blocks.
        let UploadEntryKind::File { size_bytes: mut remaining_bytes @ 1.. } = entry.header.kind else { continue };
        let mut file = File::open(&entry.path).map_err(|error| error_with_path(&entry.path, &error))?;
        while remaining_bytes > 0 {
            let chunk = &mut buffer[..remaining_bytes.min(CHUNK_BYTES as u64) as usize];
            file.read_exact(chunk).map_err(|error| read_error(&entry.path, &error))?;
            wire::send_raw(writer, chunk).await?;
            remaining_bytes -= chunk.len() as u64;
        }
    }
    wire::send(writer, &None::<UploadHeader>).await
}

/// Receives files into `directory`, without syncing them.
///
/// The outer error is a connection error, and the inner error is a failure to store a file. After an inner error, the
/// rest of the transfer is still read, so that the error can be reported to the sender.
pub(crate) async fn receive(
    reader: &mut (impl AsyncRead + Unpin + ?Sized),
    directory: &Path,
) -> io::Result<io::Result<()>> {
    let no_cache = |_| Err(io::Error::other("received a file without its content"));
    Ok(receive_list(reader, directory).await?.and_then(|files| files.finish(directory, no_cache)))
}

/// What remains to be done for the files that [`receive_list`] has received.
#[derive(Debug, Default)]
pub(crate) struct IncomingFiles {
    blob_headers: Vec<UploadHeader>,
    dir_headers: Vec<UploadHeader>,
}

impl UploadHeader {
    fn blob_parts(&self) -> &[BlobPart] {
        if let UploadEntryKind::Blobs(parts) = &self.kind { parts } else { &[] }
    }
}

impl IncomingFiles {
    pub(crate) fn blob_parts(&self) -> impl Iterator<Item = &BlobPart> {
        self.blob_headers.iter().flat_map(UploadHeader::blob_parts)
    }

    /// Returns the relative path and the hash of each file that is a single blob.
    pub(crate) fn file_hashes(&self) -> Vec<(PathBuf, BlobId)> {
        let file_hash = |header: &UploadHeader| match header.blob_parts() {
            [part] => Some((OsStr::from_bytes(&header.destination).into(), part.blob)),
            _ => None,
        };
        self.blob_headers.iter().filter_map(file_hash).collect()
    }

    /// Creates the files that consist of blobs, and sets the metadata of the directories.
    pub(crate) fn finish(self, directory: &Path, open_blob: impl Fn(BlobId) -> io::Result<File>) -> io::Result<()> {
        for header in &self.blob_headers {
            let Some(mut file) = create_path(directory, header)? else { continue };
            for part in header.blob_parts() {
                if io::copy(&mut open_blob(part.blob)?, &mut file)? != part.size_bytes {
                    return Err(io::Error::other("a cached file has changed"));
                }
            }
            set_metadata(&file, header)?;
        }
        set_directory_metadata(directory, &self.dir_headers)
    }
}

/// Like [`receive`], but accepts files that consist of blobs, and leaves them to the caller.
pub(crate) async fn receive_list(
    reader: &mut (impl AsyncRead + Unpin + ?Sized),
    directory: &Path,
) -> io::Result<io::Result<IncomingFiles>> {
    let mut write_result = create_private_dir_all(directory);
    let mut buffer = vec![0; CHUNK_BYTES];
    let mut files = IncomingFiles::default();
    while let Some(header) = wire::receive::<Option<UploadHeader>>(reader, STALL_TIMEOUT).await? {
        if let UploadEntryKind::Blobs(_) = header.kind {
            files.blob_headers.push(header);
            continue;
        }
        let mut file = write_result.and_then(|()| create_path(directory, &header));
        let mut remaining_bytes = if let UploadEntryKind::File { size_bytes } = header.kind { size_bytes } else { 0 };
        while remaining_bytes > 0 {
            let chunk = &mut buffer[..remaining_bytes.min(CHUNK_BYTES as u64) as usize];
            let chunk = match with_timeout(STALL_TIMEOUT, reader.read(chunk)).await? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                length => &chunk[..length],
            };
            file = file.and_then(|file| file.as_ref().map_or(Ok(()), |mut file| file.write_all(chunk)).map(|()| file));
            remaining_bytes -= chunk.len() as u64;
        }
        write_result = file.and_then(|file| file.map_or(Ok(()), |file| set_metadata(&file, &header)));
        files.dir_headers.extend((header.kind == UploadEntryKind::Directory).then_some(header));
    }
    Ok(write_result.map(|()| files))
}

/// Creates the directory, symlink or empty file that `header` describes. Returns the open file if it is a regular file.
fn create_path(directory: &Path, header: &UploadHeader) -> io::Result<Option<File>> {
    // A symlink that points outside the directory would let later files be written outside it too.
    let escapes_destination =
        matches!(&header.kind, UploadEntryKind::Symlink { target } if !is_safe_symlink(&header.destination, target));
    let has_symlink_parent = || {
        let parents = Path::new(OsStr::from_bytes(&header.destination)).ancestors().skip(1);
        parents.filter(|parent| !parent.is_empty()).any(|parent| directory.join(parent).is_symlink())
    };
    if !is_safe_relative_path(&header.destination) || escapes_destination || has_symlink_parent() {
        return Err(io::Error::other("received a file path outside the destination directory"));
    }
    let path = directory.join(OsStr::from_bytes(&header.destination));
    create_private_dir_all(parent_dir(&path))?;
    match &header.kind {
        UploadEntryKind::Directory => create_private_dir_all(&path).map(|()| None),
        // Overlapping inputs can list the same symlink twice.
        UploadEntryKind::Symlink { .. } if path.is_symlink() => Ok(None),
        UploadEntryKind::Symlink { target } => symlink(OsStr::from_bytes(target), &path).map(|()| None),
        UploadEntryKind::File { .. } | UploadEntryKind::Blobs(_) => {
            // An earlier copy may be read-only.
            let _ = fs::remove_file(&path);
            create_private_file(&path).map(Some)
        }
    }
}

fn set_metadata(file: &File, header: &UploadHeader) -> io::Result<()> {
    let modified = SystemTime::UNIX_EPOCH.checked_add(header.modified).ok_or(io::ErrorKind::InvalidData)?;
    file.set_times(FileTimes::new().set_modified(modified))?;
    // The owner must always be able to read a file, and to list and modify a directory.
    let owner_bits = if header.kind == UploadEntryKind::Directory { PRIVATE_DIR_MODE } else { 0o400 };
    file.set_permissions(Permissions::from_mode(header.mode & 0o777 | owner_bits))
}

/// Sets the modes and modification times of directories. Call this after their contents have been written.
fn set_directory_metadata(root: &Path, headers: &[UploadHeader]) -> io::Result<()> {
    for header in headers {
        set_metadata(fs_err::File::open(root.join(OsStr::from_bytes(&header.destination)))?.file(), header)?;
    }
    Ok(())
}

/// Hard-links every file under `source_dir` into `destination_dir`, replacing existing files of the same name. Copies a
/// file if it cannot be linked. Returns the paths of the linked files and of all directories.
pub(crate) fn link_tree(source_dir: &Path, destination_dir: &Path) -> io::Result<Vec<PathBuf>> {
    let file_id = |path: &Path| fs::symlink_metadata(path).map(|metadata| (metadata.dev(), metadata.ino())).ok();
    let mut changed_paths = Vec::new();
    let temp_path = destination_dir.join(".link");
    let mut dir_headers = Vec::new();
    create_private_dir_all(destination_dir)?;
    for UploadEntry { header, path, .. } in UploadEntry::list_tree(source_dir, destination_dir)? {
        let destination = PathBuf::from(OsStr::from_bytes(&header.destination));
        if header.kind == UploadEntryKind::Directory {
            // A source directory with the default mode may have been created implicitly, so it must not overwrite the
            // metadata of an existing directory.
            dir_headers.extend((header.mode != PRIVATE_DIR_MODE || !destination.exists()).then_some(header));
            create_private_dir_all(&destination)?;
        } else if file_id(&path) != file_id(&destination) {
            let link_or_copy =
                |temp_path: &Path| fs::hard_link(&path, temp_path).or_else(|_| fs::copy(&path, temp_path).map(drop));
            titan_fs::replace_with(&destination, &temp_path, link_or_copy)?;
        } else {
            continue;
        }
        changed_paths.push(destination);
    }
    // The paths in these headers already start with `destination_dir`.
    set_directory_metadata(Path::new(""), &dir_headers).map(|()| changed_paths)
}

#[cfg(test)]
mod tests;
