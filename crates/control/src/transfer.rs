//! Copies files to a daemon: a frame for each file followed by its content, and a last frame without a file.

use std::ffi::OsStr;
use std::fs::{self, File, FileTimes, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use titan_agent::files::archive::normalize;
use titan_collections::SortedSet;
use titan_config::paths::{FILES_OF_OTHERS, folder_of, named};
use titan_engine::tasks::inputs::Inputs;
use titan_proto::files::{is_inside, parents, stays_inside};
use titan_store::{make_file, make_folders};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};

use crate::wire::{self, PIECE_BYTES, STALL_TIMEOUT, within};

/// The directory, in an upload of a batch, for results that the previous manager has not delivered, named by attempt.
pub(crate) const PARTIAL_RESULTS: &str = "results";
/// The mode of a directory that an upload only implies.
const PRIVATE: u32 = 0o700;

/// Describes a file, directory or link on the wire. Titan 0.2.0 uses the same encoding.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct Header {
    /// The path below the destination directory.
    destination: Vec<u8>,
    mode: u32,
    /// The modification time, since 1970.
    modified: Duration,
    kind: Kind,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
enum Kind {
    File { bytes: u64 },
    Directory,
    Link { target: Vec<u8> },
}

/// Something to upload. Two values are equal if the file has not changed in between.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Source {
    header: Header,
    path: PathBuf,
}

impl Source {
    fn new(path: PathBuf, destination: &Path) -> io::Result<Self> {
        let metadata = fs::symlink_metadata(&path).map_err(|error| named(&path, &error))?;
        let kind = if metadata.is_dir() {
            Kind::Directory
        } else if metadata.is_symlink() {
            Kind::Link { target: fs::read_link(&path)?.into_os_string().into_vec() }
        } else {
            Kind::File { bytes: metadata.len() }
        };
        let destination = destination.as_os_str().as_bytes().to_vec();
        let modified = metadata.modified()?.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        Ok(Self { header: Header { destination, mode: metadata.mode() & 0o777, modified, kind }, path })
    }

    /// Lists the input files with everything below them, and the directories above inputs and outputs.
    pub(crate) fn inputs(Inputs { files, output_directories, .. }: &Inputs) -> io::Result<Vec<Self>> {
        let mut sources = Vec::new();
        for path in files {
            let source = Self::named(path)?;
            let destination = Path::new(OsStr::from_bytes(&source.header.destination));
            let contents = if source.header.kind == Kind::Directory {
                Self::below(&source.path, destination)?
            } else {
                Vec::new()
            };
            sources.extend([source].into_iter().chain(contents));
        }
        let links = sources.iter().filter(|source| matches!(source.header.kind, Kind::Link { .. }));
        let links: SortedSet<Vec<u8>> = links.map(|link| link.header.destination.clone()).collect();
        let innermost =
            files.iter().filter_map(|path| path.parent()).chain(output_directories.iter().map(PathBuf::as_path));
        let mut directories = SortedSet::new();
        directories.extend(innermost.flat_map(Path::ancestors).filter(|path| path.file_name().is_some()));
        for directory in directories {
            let source = Self::named(directory)?;
            let destination = &source.header.destination[..];
            if !parents(destination).chain([destination]).any(|above| links.contains(above)) {
                sources.push(source);
            }
        }
        Ok(sources)
    }

    /// Describes what is at an absolute path that the user has named. A link there stands for its target.
    fn named(path: &Path) -> io::Result<Self> {
        let target = fs::canonicalize(path).map_err(|error| named(path, &error))?;
        // The copy has directories in place of those links, so `..` only removes a name there.
        let normalized = normalize(path);
        if normalized != path && fs::canonicalize(&normalized).is_ok_and(|other| other != target) {
            let problem = format!("'..' after a symlink is ambiguous in a detached batch; use {}", target.display());
            return Err(named(path, &io::Error::other(problem)));
        }
        Self::new(target, &Path::new(FILES_OF_OTHERS).join(normalized.strip_prefix("/").unwrap_or(&normalized)))
    }

    /// Lists everything below a directory.
    pub(crate) fn below(directory: &Path, destination: &Path) -> io::Result<Vec<Self>> {
        let mut sources = Vec::new();
        let mut directories = vec![directory.to_owned()];
        while let Some(next) = directories.pop() {
            for entry in fs::read_dir(&next).map_err(|error| named(&next, &error))? {
                let path = entry?.path();
                let source = Self::new(path.clone(), &destination.join(path.strip_prefix(directory).unwrap_or(&path)))?;
                directories.extend((source.header.kind == Kind::Directory).then_some(path));
                sources.push(source);
            }
        }
        Ok(sources)
    }

    pub(crate) fn bytes(&self) -> u64 {
        if let Kind::File { bytes } = self.header.kind { bytes } else { 0 }
    }
}

pub(crate) async fn send(to: &mut (impl AsyncWrite + Unpin + ?Sized), sources: &[Source]) -> io::Result<()> {
    let mut buffer = vec![0; PIECE_BYTES];
    for source in sources {
        wire::send(to, &Some(&source.header)).await?;
        // An empty file is not opened: it may be a FIFO.
        let Kind::File { bytes: mut left @ 1.. } = source.header.kind else { continue };
        let mut file = File::open(&source.path).map_err(|error| named(&source.path, &error))?;
        while left > 0 {
            let piece = &mut buffer[..left.min(PIECE_BYTES as u64) as usize];
            file.read_exact(piece).map_err(|error| match error.kind() {
                io::ErrorKind::UnexpectedEof => {
                    named(&source.path, &io::Error::other("the file was truncated during upload"))
                }
                _ => named(&source.path, &error),
            })?;
            wire::send_raw(to, piece).await?;
            left -= piece.len() as u64;
        }
    }
    wire::send(to, &None::<Header>).await
}

/// Receives files into a directory, without syncing them.
///
/// The outer error is one of the connection. After an inner one, the rest is still read, so that the sender hears of it.
pub(crate) async fn receive(
    from: &mut (impl AsyncRead + Unpin + ?Sized),
    directory: &Path,
) -> io::Result<io::Result<()>> {
    let mut stored = make_folders(directory);
    let mut buffer = vec![0; PIECE_BYTES];
    let mut directories = Vec::new();
    while let Some(header) = wire::receive::<Option<Header>>(from, STALL_TIMEOUT).await? {
        let mut file = stored.and_then(|()| create(directory, &header));
        let mut left = if let Kind::File { bytes } = header.kind { bytes } else { 0 };
        while left > 0 {
            let piece = &mut buffer[..left.min(PIECE_BYTES as u64) as usize];
            within(STALL_TIMEOUT, from.read_exact(piece)).await?;
            file = file.and_then(|file| file.as_ref().map_or(Ok(()), |mut file| file.write_all(piece)).map(|()| file));
            left -= piece.len() as u64;
        }
        stored = file.and_then(|file| file.map_or(Ok(()), |file| set_metadata(&file, &header)));
        directories.extend((header.kind == Kind::Directory).then_some(header));
    }
    Ok(stored.and_then(|()| finish_directories(directory, &directories)))
}

/// Creates a directory, a link, or an empty file, which it returns.
fn create(directory: &Path, header: &Header) -> io::Result<Option<File>> {
    // A link out of the directory would take later files with it.
    let escapes = matches!(&header.kind, Kind::Link { target } if !stays_inside(&header.destination, target));
    let is_below_link = || {
        let parents = Path::new(OsStr::from_bytes(&header.destination)).ancestors().skip(1);
        parents.filter(|parent| *parent != "").any(|parent| directory.join(parent).is_symlink())
    };
    if !is_inside(&header.destination) || escapes || is_below_link() {
        return Err(io::Error::other("received a file path outside the destination directory"));
    }
    let path = directory.join(OsStr::from_bytes(&header.destination));
    make_folders(folder_of(&path))?;
    match &header.kind {
        Kind::Directory => make_folders(&path).map(|()| None),
        // Overlapping inputs name a link twice.
        Kind::Link { .. } if path.is_symlink() => Ok(None),
        Kind::Link { target } => symlink(OsStr::from_bytes(target), &path).map(|()| None),
        Kind::File { .. } => {
            // An earlier copy may be read-only.
            let _ = fs::remove_file(&path);
            make_file(&path).map(Some)
        }
    }
}

fn set_metadata(file: &File, header: &Header) -> io::Result<()> {
    let modified = SystemTime::UNIX_EPOCH.checked_add(header.modified).ok_or(io::ErrorKind::InvalidData)?;
    file.set_times(FileTimes::new().set_modified(modified))?;
    let required = if header.kind == Kind::Directory { PRIVATE } else { 0o400 };
    file.set_permissions(Permissions::from_mode(header.mode & 0o777 | required))
}

/// Sets the modes and times of directories, once their contents are complete.
fn finish_directories(root: &Path, headers: &[Header]) -> io::Result<()> {
    headers.iter().try_for_each(|it| set_metadata(&File::open(root.join(OsStr::from_bytes(&it.destination)))?, it))
}

/// Gives `to` a hard link to each file below `from`, replacing any other file of that name. Returns the paths that changed.
pub(crate) fn link_tree(from: &Path, to: &Path) -> io::Result<Vec<PathBuf>> {
    let inode = |path: &Path| fs::symlink_metadata(path).map(|metadata| (metadata.dev(), metadata.ino())).ok();
    let mut changed = Vec::new();
    let temporary = to.join(".link");
    let mut directories = Vec::new();
    make_folders(to)?;
    for Source { header, path } in Source::below(from, to)? {
        let destination = PathBuf::from(OsStr::from_bytes(&header.destination));
        if header.kind == Kind::Directory {
            directories.extend((header.mode != PRIVATE || !destination.exists()).then_some(header));
            make_folders(&destination)?;
        } else if inode(&path) != inode(&destination) {
            let _ = fs::remove_file(&temporary);
            fs::hard_link(&path, &temporary).or_else(|_| fs::copy(&path, &temporary).map(drop))?;
            fs::rename(&temporary, &destination)?;
        } else {
            continue;
        }
        changed.push(destination);
    }
    finish_directories(Path::new(""), &directories).map(|()| changed)
}

#[cfg(test)]
mod tests;
