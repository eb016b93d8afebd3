//! Serializes directory trees as a stream of records, and unpacks such streams.
//!
//! Each path is encoded as a [`FileEntry`] record. For a regular file, records with its content follow. The format is
//! used for task outputs, checkpoints, files that `titan fetch` retrieves, and Python packages.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Read, Write};
use std::mem::take;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};

use titan_fs::{UMASK, as_path, normalize};
use titan_proto::capture::{CONTENT_RECORD_BYTES, CaptureChannel, RecordSplitter, encode_header};
use titan_proto::files::{
    ContentSource, DEFAULT_MODES, EXACT_MODE_FLAG, FileEntry, FileEntryDecoder, FileEntryKind, UNCHANGED_DIR_FLAG,
    encode_entry, is_safe_symlink, parent_dirs, relative_target,
};

/// A callback that receives the records of an archive. Returning an error aborts packing.
pub type RecordSink<'r> = &'r mut dyn FnMut(CaptureChannel, &[u8]) -> io::Result<()>;

/// Adds `rel_path` and all of its descendants to `paths`. All paths are relative to `root`. Adds nothing if `rel_path`
/// does not exist.
///
/// # Errors
/// Fails if a directory cannot be read.
pub fn list_recursive(root: &Path, rel_path: &[u8], paths: &mut BTreeSet<Vec<u8>>) -> io::Result<()> {
    let mut stack = vec![rel_path.to_vec()];
    while let Some(rel_path) = stack.pop() {
        match fs::symlink_metadata(root.join(as_path(&rel_path))) {
            Ok(metadata) if metadata.is_dir() => stack.extend(list_dir(root, &rel_path)?),
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return Err(error_with_path(&rel_path, &error)),
        }
        paths.extend(Some(rel_path).filter(|rel_path| !rel_path.is_empty()));
    }
    Ok(())
}

/// Returns the paths of a directory's entries, relative to `root`. A missing directory counts as empty.
pub fn list_dir(root: &Path, rel_path: &[u8]) -> io::Result<Vec<Vec<u8>>> {
    let read_entries = || {
        fs::read_dir(root.join(as_path(rel_path)))?
            .map(|entry| Ok(join_path(rel_path, entry?.file_name().as_bytes())))
            .collect()
    };
    match read_entries() {
        Err::<_, io::Error>(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        result => result.map_err(|error| error_with_path(rel_path, &error)),
    }
}

pub fn join_path(dir: &[u8], name: &[u8]) -> Vec<u8> {
    if dir.is_empty() { name.to_vec() } else { [dir, b"/", name].concat() }
}

/// Adds a path in the archive to an error.
pub fn error_with_path(rel_path: &[u8], error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", as_path(rel_path).display()))
}

/// Converts the `target` of the symlink at `rel_path` to a relative target. Returns `None` if it points outside `root`.
pub fn relative_symlink_target(root: &Path, rel_path: &[u8], target: &Path) -> Option<Vec<u8>> {
    if is_safe_symlink(rel_path, target.as_os_str().as_bytes()) {
        return Some(target.as_os_str().as_bytes().to_vec());
    }
    let resolved = normalize(&root.join(as_path(rel_path)).parent()?.join(target));
    let path_in_root =
        resolved.strip_prefix(root).ok().or_else(|| resolved.strip_prefix(fs::canonicalize(root).ok()?).ok())?;
    Some(relative_target(rel_path, path_in_root.as_os_str().as_bytes()))
}

/// The reason why a path cannot be added to an archive.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveEntryError {
    #[error("it is not a regular file, a directory or a symlink")]
    SpecialFile,
    #[error("it is a symlink to {target}, outside the task directory")]
    EscapingSymlink { target: PathBuf },
    #[error(transparent)]
    Unreadable(io::Error),
}

/// Returns the reason why a path cannot be packed, if any. Checks only the metadata, so it does not detect unreadable
/// files.
pub fn find_entry_error(root: &Path, rel_path: &[u8]) -> Option<ArchiveEntryError> {
    let file_type = fs::symlink_metadata(root.join(as_path(rel_path))).ok()?.file_type();
    if !file_type.is_symlink() {
        return (!file_type.is_dir() && !file_type.is_file()).then_some(ArchiveEntryError::SpecialFile);
    }
    let target = fs::read_link(root.join(as_path(rel_path))).ok()?;
    relative_symlink_target(root, rel_path, &target).is_none().then_some(ArchiveEntryError::EscapingSymlink { target })
}

/// Packs a single path, without its descendants. Symlink targets are made relative. Special files and symlinks that
/// point outside `root` are skipped.
///
/// `content_source` is [`ContentSource::InlineUnchanged`] if the path is an input that the task did not modify, and
/// [`ContentSource::Inline`] otherwise.
///
/// `input` is the task input at the same path, if any. The receiver detects a mode change by comparing the packed mode
/// with `input.mode`, so the two are equal if and only if the file still has the input's mode.
///
/// # Errors
/// Fails if the path cannot be read or `sink` returns an error.
pub fn pack_entry(
    root: &Path,
    rel_path: &[u8],
    content_source: ContentSource,
    input: Option<&FileEntry>,
    sink: RecordSink<'_>,
) -> io::Result<()> {
    let Some((file, size_bytes)) = pack_metadata(root, rel_path, content_source, input, sink)? else { return Ok(()) };
    pack_content(&file, size_bytes, sink).map_err(|error| error_with_path(rel_path, &error))
}

/// The first half of [`pack_entry`]. For a regular file, returns it with its size, and its content must follow.
///
/// # Errors
/// Fails if the path cannot be read or `sink` returns an error.
pub fn pack_metadata(
    root: &Path,
    rel_path: &[u8],
    content_source: ContentSource,
    input: Option<&FileEntry>,
    sink: RecordSink<'_>,
) -> io::Result<Option<(File, u64)>> {
    let abs_path = root.join(as_path(rel_path));
    let with_path = |error| error_with_path(rel_path, &error);
    let mut metadata = fs::symlink_metadata(&abs_path).map_err(with_path)?;
    let is_unchanged_dir = metadata.is_dir() && content_source == ContentSource::InlineUnchanged;
    let mut file = None;
    let kind = if metadata.is_dir() {
        FileEntryKind::Directory
    } else if metadata.is_symlink() {
        let Some(target) = relative_symlink_target(root, rel_path, &fs::read_link(&abs_path).map_err(with_path)?)
        else {
            return Ok(None);
        };
        FileEntryKind::Symlink { target }
    } else if metadata.is_file() {
        let flags = rustix::fs::OFlags::NOFOLLOW.bits().cast_signed();
        let opened_file = OpenOptions::new().read(true).custom_flags(flags).open(&abs_path).map_err(with_path)?;
        metadata = opened_file.metadata().map_err(with_path)?;
        file = Some((opened_file, metadata.len()));
        FileEntryKind::File { size_bytes: metadata.len(), content: content_source }
    } else {
        return Ok(None);
    };
    let mtime_ns = metadata.mtime().saturating_mul(1_000_000_000).saturating_add(metadata.mtime_nsec());
    // Ignore a directory's special bits: setgid is inherited from the parent, so the program did not request it.
    let mode_mask = if kind == FileEntryKind::Directory { 0o777 } else { 0o7777 };
    let actual_mode = metadata.mode() & mode_mask;
    let requested_mode = infer_requested_mode(actual_mode, *UMASK);
    // The receiver applies its own umask to a default mode. If the mode has bits that this host's umask would have
    // cleared, the program set it explicitly, and the receiver must use it as is.
    let needs_exact_flag = DEFAULT_MODES.contains(&actual_mode) && actual_mode & *UMASK != 0 && !metadata.is_symlink();
    let mode = match input {
        Some(_) if is_unchanged_dir => actual_mode | UNCHANGED_DIR_FLAG,
        _ if needs_exact_flag => actual_mode | EXACT_MODE_FLAG,
        // The receiver compares the packed mode with `input.mode`, so packing `requested_mode` could report a false
        // change or hide a real one.
        Some(input) if [actual_mode, requested_mode].contains(&(input.mode & mode_mask)) => actual_mode,
        _ => requested_mode,
    };
    let entry = FileEntry { path: rel_path.to_vec(), mode, mtime_ns, kind };
    let encoded = if entry.validation_error().is_none() { encode_entry(&entry) } else { None };
    sink(CaptureChannel::Entry, &encoded.ok_or_else(|| with_path(io::Error::other("the path is too long")))?)?;
    Ok(file)
}

/// Packs the first `size_bytes` of a file as records of [`CaptureChannel::Content`].
///
/// # Errors
/// Fails if the file cannot be read or `sink` returns an error.
pub fn pack_content(file: &File, size_bytes: u64, sink: RecordSink<'_>) -> io::Result<()> {
    let mut buffer = vec![0; size_bytes.min(CONTENT_RECORD_BYTES as u64) as usize];
    for offset in (0..size_bytes).step_by(CONTENT_RECORD_BYTES) {
        let record = &mut buffer[..(size_bytes - offset).min(CONTENT_RECORD_BYTES as u64) as usize];
        file.read_exact_at(record, offset).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => io::Error::other("the file was truncated during the transfer"),
            _ => error,
        })?;
        sink(CaptureChannel::Content, record)?;
    }
    Ok(())
}

/// Packs an annotation: an entry that describes no file on disk, such as the record that a task deleted an input.
pub fn pack_annotation(entry: &FileEntry, sink: RecordSink<'_>) -> io::Result<()> {
    encode_entry(entry).map_or(Ok(()), |encoded| sink(CaptureChannel::Entry, &encoded))
}

/// Packs the entire tree below `root`, and passes the archive to `write` in chunks.
///
/// # Errors
/// Fails if a file cannot be read or `write` returns an error.
pub fn pack_all(root: &Path, write: &mut dyn FnMut(Vec<u8>) -> io::Result<()>) -> io::Result<()> {
    let mut paths = BTreeSet::new();
    list_recursive(root, b"", &mut paths)?;
    let mut sink = |channel, bytes: &[u8]| write([&encode_header(channel, bytes.len() as u32)[..], bytes].concat());
    for rel_path in &paths {
        pack_entry(root, rel_path, ContentSource::Inline, None, &mut sink)?;
    }
    Ok(())
}

/// Passes the records in the next chunk of a stream to `visit`, until that fails.
pub fn try_for_each_record(
    splitter: &mut RecordSplitter,
    chunk: &[u8],
    mut visit: impl FnMut(CaptureChannel, &[u8]) -> io::Result<()>,
) -> io::Result<()> {
    let mut result = Ok(());
    let split_result = splitter.push(chunk, |channel, bytes| {
        if result.is_ok() {
            result = visit(channel, bytes);
        }
    });
    result.and(split_result.map_err(io::Error::other))
}

/// Unpacks an archive incrementally.
///
/// The archive is untrusted, so the unpacker never writes outside its root directory or through a symlink.
#[derive(Debug)]
pub struct ArchiveUnpacker {
    root: PathBuf,
    /// If set, the archive may contain only these paths and their descendants.
    allowed_paths: Option<Vec<Vec<u8>>>,
    splitter: RecordSplitter,
    /// Splits the archive that is nested in the records of [`CaptureChannel::Kept`].
    nested_splitter: RecordSplitter,
    decoder: FileEntryDecoder,
    /// The file that is being written, its entry, and the number of bytes that remain to be written.
    current_file: Option<(File, FileEntry, u64)>,
    /// Number of files and symlinks created.
    pub file_count: u64,
    /// Total size of the unpacked files.
    pub total_bytes: u64,
}

impl ArchiveUnpacker {
    /// Creates an unpacker that writes to the existing directory `root`, replacing files of the same name.
    pub fn new(root: &Path) -> Self {
        let (splitter, nested_splitter, decoder) = Default::default();
        Self {
            root: root.to_owned(),
            allowed_paths: None,
            splitter,
            nested_splitter,
            decoder,
            current_file: None,
            file_count: 0,
            total_bytes: 0,
        }
    }

    /// Rejects any entry that is not at or below one of `paths`.
    pub fn with_allowed_paths(self, paths: Vec<Vec<u8>>) -> Self {
        Self { allowed_paths: Some(paths), ..self }
    }

    /// Unpacks the next chunk of the archive. Ignores stdout and stderr records, which share the stream with a task's
    /// output files.
    ///
    /// # Errors
    /// Fails if the archive is malformed or a file cannot be written.
    pub fn push(&mut self, chunk: &[u8]) -> io::Result<()> {
        let (mut splitter, mut nested_splitter) = (take(&mut self.splitter), take(&mut self.nested_splitter));
        let result = try_for_each_record(&mut splitter, chunk, |channel, bytes| {
            if channel == CaptureChannel::Kept {
                try_for_each_record(&mut nested_splitter, bytes, |channel, bytes| self.handle_record(channel, bytes))
            } else {
                self.handle_record(channel, bytes)
            }
        });
        (self.splitter, self.nested_splitter) = (splitter, nested_splitter);
        result
    }

    /// Reads and unpacks a complete archive.
    ///
    /// # Errors
    /// See [`Self::push`] and [`Self::finish`].
    pub fn unpack_all(&mut self, mut archive: impl Read) -> io::Result<()> {
        let mut buffer = vec![0; 8 * CONTENT_RECORD_BYTES];
        loop {
            match archive.read(&mut buffer)? {
                0 => return self.finish(),
                len => self.push(&buffer[..len])?,
            }
        }
    }

    /// Finishes the file that is being written, if any, by setting its modification time. Call this after the last
    /// chunk.
    ///
    /// # Errors
    /// Fails if the archive ends in the middle of a file.
    pub fn finish(&mut self) -> io::Result<()> {
        match self.current_file.take() {
            Some((file, entry, 0)) => file.set_modified(entry.modified()),
            Some((_, entry, _)) => Err(error_with_path(&entry.path, &io::Error::other("the file is incomplete"))),
            None => Ok(()),
        }
    }

    fn handle_record(&mut self, channel: CaptureChannel, bytes: &[u8]) -> io::Result<()> {
        match (channel, &mut self.current_file) {
            (CaptureChannel::Stdout | CaptureChannel::Stderr, _) => Ok(()),
            (CaptureChannel::Content, Some((file, entry, remaining_bytes)))
                if bytes.len() as u64 <= *remaining_bytes =>
            {
                *remaining_bytes -= bytes.len() as u64;
                self.total_bytes += bytes.len() as u64;
                file.write_all(bytes).map_err(|error| error_with_path(&entry.path, &error))
            }
            (CaptureChannel::Content | CaptureChannel::ContentFile, _) => {
                Err(io::Error::other("the archive has more data than its files"))
            }
            (CaptureChannel::Kept, _) => Err(io::Error::other("the archive is nested too deeply")),
            (CaptureChannel::Entry, _) => {
                for entry in &self.decoder.push(bytes).map_err(io::Error::other)? {
                    self.finish()?;
                    self.create_entry(entry).map_err(|error| error_with_path(&entry.path, &error))?;
                }
                Ok(())
            }
        }
    }

    fn create_entry(&mut self, entry: &FileEntry) -> io::Result<()> {
        if entry.is_annotation() {
            return Ok(());
        }
        entry.validation_error().map_or(Ok(()), |message| Err(io::Error::other(message)))?;
        let contains_entry =
            |rel_path: &Vec<u8>| parent_dirs(&entry.path).chain([&entry.path[..]]).any(|ancestor| ancestor == rel_path);
        if self.allowed_paths.as_ref().is_some_and(|allowed_paths| !allowed_paths.iter().any(contains_entry)) {
            return Err(io::Error::other("the archive must not contain this path"));
        }
        let create_dir = |rel_path: &[u8], mode: u32| {
            let dir = self.root.join(as_path(rel_path));
            match fs::symlink_metadata(&dir) {
                Ok(metadata) if metadata.is_dir() => Ok(()),
                _ => DirBuilder::new().mode(mode & 0o777 | 0o700).create(dir),
            }
        };
        for parent in parent_dirs(&entry.path) {
            create_dir(parent, 0o777)?;
        }
        let dest = self.root.join(as_path(&entry.path));
        if entry.kind != FileEntryKind::Directory {
            // Remove any existing file. An entry that replaces an earlier one must not be counted twice.
            match dest.symlink_metadata().and_then(|old_metadata| fs::remove_file(&dest).map(|()| old_metadata)) {
                Ok(old_metadata) => {
                    self.total_bytes =
                        self.total_bytes.saturating_sub(if old_metadata.is_file() { old_metadata.len() } else { 0 });
                }
                Err(_) => self.file_count += 1,
            }
        }
        match &entry.kind {
            FileEntryKind::Directory => create_dir(&entry.path, entry.mode),
            FileEntryKind::Symlink { target } => symlink(std::ffi::OsString::from_vec(target.clone()), dest),
            FileEntryKind::File { size_bytes, .. } => {
                let file = OpenOptions::new().write(true).create_new(true).mode(entry.mode & 0o777).open(dest)?;
                self.current_file = Some((file, entry.clone(), *size_bytes));
                Ok(())
            }
        }
    }
}

/// Infers the mode that a program requested when it created a file.
///
/// If `mode` equals a default mode (0o666 or 0o777) with `umask` applied, returns that default mode, so that the
/// receiver can apply its own umask. Any other mode was chosen explicitly and is returned unchanged.
fn infer_requested_mode(mode: u32, umask: u32) -> u32 {
    DEFAULT_MODES.into_iter().find(|default_mode| default_mode & !umask == mode).unwrap_or(mode)
}

#[cfg(test)]
mod tests;
