//! Directory trees as a stream of records: a task's outputs, a checkpoint, kept files, or Python packages.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, symlink};
use std::path::{Component, Path, PathBuf};
use std::sync::LazyLock;

use titan_collections::SortedSet;
use titan_proto::capture::{Channel, Splitter, header};
use titan_proto::files::{
    Content, DEFAULT_MODES, EXACT_MODE, Entry, EntryKind, EntryReader, UNCHANGED_DIRECTORY, encode_entry, parents,
    relative_target, stays_inside,
};

use super::place::path;

/// Permissions that this machine withholds from new files, including those that tasks make (umask).
pub static UMASK: LazyLock<u32> = LazyLock::new(|| titan_platform::fs::umask().unwrap_or(USUAL_MASK));
/// Mask that is assumed where the system doesn't tell it.
const USUAL_MASK: u32 = 0o022;
/// Number of bytes read at once.
const READ_BYTES: usize = 32 << 10;

/// Receives the records of an archive. An error stops the packing.
pub type Records<'r> = &'r mut dyn FnMut(Channel, &[u8]) -> io::Result<()>;

/// Adds the path `place` below `root` and everything below it to `found`. A path that does not exist adds nothing.
///
/// # Errors
/// A directory cannot be read.
pub fn list(root: &Path, place: &[u8], found: &mut SortedSet<Vec<u8>>) -> io::Result<()> {
    let mut places = vec![place.to_vec()];
    while let Some(place) = places.pop() {
        match fs::symlink_metadata(root.join(path(&place))) {
            Ok(metadata) if metadata.is_dir() => places.extend(children(root, &place)?),
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return Err(named(&place, &error)),
        }
        found.extend(Some(place).filter(|place| !place.is_empty()));
    }
    Ok(())
}

/// Returns the paths of the entries of a directory below `root`.
pub(super) fn children(root: &Path, place: &[u8]) -> io::Result<Vec<Vec<u8>>> {
    let read =
        || fs::read_dir(root.join(path(place)))?.map(|entry| Ok(join(place, entry?.file_name().as_bytes()))).collect();
    match read() {
        Err::<_, io::Error>(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        children => children.map_err(|error| named(place, &error)),
    }
}

pub(super) fn join(directory: &[u8], name: &[u8]) -> Vec<u8> {
    if directory.is_empty() { name.to_vec() } else { [directory, b"/", name].concat() }
}

fn named(place: &[u8], error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path(place).display()))
}

/// Resolves the `..` in an absolute path without following symlinks.
pub fn normalize(path: &Path) -> PathBuf {
    let mut normalized = PathBuf::new();
    for component in path.components() {
        match component {
            Component::ParentDir => drop(normalized.pop()),
            component => normalized.push(component),
        }
    }
    normalized
}

/// Returns a relative target for a symlink below `root`, or `None` if it points outside.
pub fn inner_target(root: &Path, place: &[u8], target: &Path) -> Option<Vec<u8>> {
    if stays_inside(place, target.as_os_str().as_bytes()) {
        return Some(target.as_os_str().as_bytes().to_vec());
    }
    let resolved = normalize(&root.join(path(place)).parent()?.join(target));
    let below =
        resolved.strip_prefix(root).ok().or_else(|| resolved.strip_prefix(fs::canonicalize(root).ok()?).ok())?;
    Some(relative_target(place, below.as_os_str().as_bytes()))
}

/// Reason why a path cannot be packed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Obstacle {
    #[error("it is not a regular file, a directory or a symlink")]
    SpecialFile,
    #[error("it is a symlink to {target}, outside the task directory")]
    OutsideLink { target: PathBuf },
    #[error(transparent)]
    Unreadable(io::Error),
}

/// Finds the obstacles that a path's metadata shows.
pub(crate) fn obstacle(root: &Path, place: &[u8]) -> Option<Obstacle> {
    let kind = fs::symlink_metadata(root.join(path(place))).ok()?.file_type();
    if !kind.is_symlink() {
        return (!kind.is_dir() && !kind.is_file()).then_some(Obstacle::SpecialFile);
    }
    let target = fs::read_link(root.join(path(place))).ok()?;
    inner_target(root, place, &target).is_none().then_some(Obstacle::OutsideLink { target })
}

/// Packs one path, without what is below it. Symlinks become relative; a path with an obstacle is left out.
/// `given` is the input at the path. Its mode is packed if, and only if, the path still has it.
///
/// # Errors
/// The path cannot be read, or `records` fails.
pub fn pack(
    root: &Path,
    place: &[u8],
    content: Content,
    given: Option<&Entry>,
    records: Records<'_>,
) -> io::Result<()> {
    let source = root.join(path(place));
    let cannot = |error| named(place, &error);
    let mut metadata = fs::symlink_metadata(&source).map_err(cannot)?;
    let is_unchanged_directory = metadata.is_dir() && content == Content::FollowsUnchanged;
    let mut file = None;
    let kind = if metadata.is_dir() {
        EntryKind::Folder
    } else if metadata.is_symlink() {
        let Some(target) = inner_target(root, place, &fs::read_link(&source).map_err(cannot)?) else { return Ok(()) };
        EntryKind::Link { target }
    } else if metadata.is_file() {
        let flags = rustix::fs::OFlags::NOFOLLOW.bits().cast_signed();
        let opened = OpenOptions::new().read(true).custom_flags(flags).open(&source).map_err(cannot)?;
        metadata = opened.metadata().map_err(cannot)?;
        file = Some(opened.take(metadata.len()));
        EntryKind::File { bytes: metadata.len(), content }
    } else {
        return Ok(());
    };
    let mtime_ns = metadata.mtime().saturating_mul(1_000_000_000).saturating_add(metadata.mtime_nsec());
    // A directory inherits the setgid bit, which says nothing about the mode that a program asked for.
    let bits = if kind == EntryKind::Folder { 0o777 } else { 0o7777 };
    let actual = metadata.mode() & bits;
    let asked = asked_mode(actual, *UMASK);
    let is_exact = DEFAULT_MODES.contains(&actual) && actual & *UMASK != 0 && !metadata.is_symlink();
    let mode = match given {
        Some(_) if is_unchanged_directory => actual | UNCHANGED_DIRECTORY,
        _ if is_exact => actual | EXACT_MODE,
        Some(given) if [actual, asked].contains(&(given.mode & bits)) => actual,
        _ => asked,
    };
    let entry = Entry { place: place.to_vec(), mode, mtime_ns, kind };
    let encoded = encode_entry(&entry).filter(|_| entry.problem().is_none());
    records(Channel::Entry, &encoded.ok_or_else(|| cannot(io::Error::other("the path is too long")))?)?;
    let Some(mut file) = file else { return Ok(()) };
    let mut buffer = vec![0; READ_BYTES];
    while file.limit() > 0 {
        match file.read(&mut buffer) {
            Ok(0) => return Err(cannot(io::Error::other("the file was truncated during the transfer"))),
            Ok(length) => records(Channel::Content, &buffer[..length])?,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(cannot(error)),
        }
    }
    Ok(())
}

/// Packs an entry that no content follows.
pub(crate) fn pack_annotation(entry: &Entry, records: Records<'_>) -> io::Result<()> {
    encode_entry(entry).map_or(Ok(()), |encoded| records(Channel::Entry, &encoded))
}

/// Packs everything below `root`, and passes the archive to `write` in parts.
///
/// # Errors
/// A file cannot be read, or `write` fails.
pub fn pack_all(root: &Path, write: &mut dyn FnMut(Vec<u8>) -> io::Result<()>) -> io::Result<()> {
    let mut places = SortedSet::new();
    list(root, b"", &mut places)?;
    let mut records = |channel, bytes: &[u8]| write([&header(channel, bytes.len() as u32)[..], bytes].concat());
    places.iter().try_for_each(|place| pack(root, place, Content::Follows, None, &mut records))
}

/// Unpacks an archive as it arrives. Its sender is not trusted: nothing is written outside the directory, or through a symlink.
#[derive(Debug)]
pub struct Unpacker {
    root: PathBuf,
    /// The only paths that the archive may have, with what is below them.
    only: Option<Vec<Vec<u8>>>,
    splitter: Splitter,
    entries: EntryReader,
    /// The file that is being written, and the number of bytes that it still lacks.
    open: Option<(File, Entry, u64)>,
    /// Number of files that were added.
    pub files: u64,
    /// Their total size.
    pub bytes: u64,
}

impl Unpacker {
    /// Starts to unpack into an existing directory. Files of the same name are replaced.
    pub fn new(root: &Path) -> Self {
        let (splitter, entries) = Default::default();
        Self { root: root.to_owned(), only: None, splitter, entries, open: None, files: 0, bytes: 0 }
    }

    /// Refuses everything outside these paths.
    pub(crate) fn only(self, places: Vec<Vec<u8>>) -> Self {
        Self { only: Some(places), ..self }
    }

    /// Unpacks the next part of the archive. Records of stdout and stderr are skipped.
    ///
    /// # Errors
    /// The archive is malformed, or a file cannot be written.
    pub fn push(&mut self, part: &[u8]) -> io::Result<()> {
        let mut splitter = std::mem::take(&mut self.splitter);
        let mut result = Ok(());
        let split = splitter.push(part, |channel, bytes| {
            if result.is_ok() {
                result = self.take(channel, bytes);
            }
        });
        self.splitter = splitter;
        result.and(split.map_err(io::Error::other))
    }

    /// Unpacks a whole archive.
    ///
    /// # Errors
    /// As for [`Self::push`] and [`Self::finish`].
    pub fn read_all(&mut self, mut archive: impl Read) -> io::Result<()> {
        let mut buffer = vec![0; 8 * READ_BYTES];
        loop {
            match archive.read(&mut buffer)? {
                0 => return self.finish(),
                length => self.push(&buffer[..length])?,
            }
        }
    }

    /// Completes the last file.
    ///
    /// # Errors
    /// The archive ends in the middle of a file.
    pub fn finish(&mut self) -> io::Result<()> {
        match self.open.take() {
            Some((file, entry, 0)) => file.set_modified(entry.modified()),
            Some((_, entry, _)) => Err(named(&entry.place, &io::Error::other("the file is incomplete"))),
            None => Ok(()),
        }
    }

    fn take(&mut self, channel: Channel, bytes: &[u8]) -> io::Result<()> {
        match (channel, &mut self.open) {
            (Channel::Stdout | Channel::Stderr, _) => Ok(()),
            (Channel::Content, Some((file, entry, left))) if bytes.len() as u64 <= *left => {
                *left -= bytes.len() as u64;
                self.bytes += bytes.len() as u64;
                file.write_all(bytes).map_err(|error| named(&entry.place, &error))
            }
            (Channel::Content, _) => Err(io::Error::other("the archive has more data than its files")),
            (Channel::Entry, _) => self.entries.push(bytes).map_err(io::Error::other)?.iter().try_for_each(|entry| {
                self.finish()?;
                self.create(entry).map_err(|error| named(&entry.place, &error))
            }),
        }
    }

    fn create(&mut self, entry: &Entry) -> io::Result<()> {
        if entry.is_annotation() {
            return Ok(());
        }
        entry.problem().map_or(Ok(()), |problem| Err(io::Error::other(problem)))?;
        let has_entry = |place: &Vec<u8>| parents(&entry.place).chain([&entry.place[..]]).any(|above| above == place);
        if self.only.as_ref().is_some_and(|only| !only.iter().any(has_entry)) {
            return Err(io::Error::other("the archive must not contain this path"));
        }
        let create_directory = |place: &[u8], mode: u32| {
            let directory = self.root.join(path(place));
            match fs::symlink_metadata(&directory) {
                Ok(metadata) if metadata.is_dir() => Ok(()),
                _ => DirBuilder::new().mode(mode & 0o777 | 0o700).create(directory),
            }
        };
        parents(&entry.place).try_for_each(|parent| create_directory(parent, 0o777))?;
        let target = self.root.join(path(&entry.place));
        if entry.kind != EntryKind::Folder {
            match target.symlink_metadata().and_then(|old| fs::remove_file(&target).map(|()| old)) {
                Ok(old) => self.bytes = self.bytes.saturating_sub(if old.is_file() { old.len() } else { 0 }),
                Err(_) => self.files += 1,
            }
        }
        match &entry.kind {
            EntryKind::Folder => create_directory(&entry.place, entry.mode),
            EntryKind::Link { target: to } => symlink(std::ffi::OsString::from_vec(to.clone()), target),
            EntryKind::File { bytes, .. } => {
                let file = OpenOptions::new().write(true).create_new(true).mode(entry.mode & 0o777).open(target)?;
                self.open = Some((file, entry.clone(), *bytes));
                Ok(())
            }
        }
    }
}

/// Returns the permissions that a program asked for, as far as can be told. If the mask explains what a file lacks, the program asked for
/// all permissions, and another mask may apply where the file goes. Permissions that a program chose itself stay as they are.
fn asked_mode(mode: u32, mask: u32) -> u32 {
    DEFAULT_MODES.into_iter().find(|all| all & !mask == mode).unwrap_or(mode)
}

#[cfg(test)]
mod tests;
