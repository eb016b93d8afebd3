//! Files that a batch needs, on their way to a deputy: a frame for each, then its content. A last frame says that there are no more.

use std::fs::{self, File, FileTimes, Permissions};
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use titan_proto::files::{is_inside, stays_inside};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::words::{receive, send};
use crate::state::disk::sync_files;
use crate::state::{make_file, make_folders};
use titan_config::paths::{folder_of, named};

/// Folder for what attempts have sent that still run.
pub(super) const PARTS: &str = "parts";

/// A file, folder or link that is given.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Given {
    /// Its path below the deputy's folder for such files.
    place: Vec<u8>,
    mode: u32,
    /// Time of its last change, since 1970.
    changed: Duration,
    kind: Kind,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
enum Kind {
    File { bytes: u64 },
    Folder,
    Link { target: Vec<u8> },
}

/// Something that is to be given, and where it is now.
#[derive(Debug, Clone)]
pub(crate) struct Source {
    given: Given,
    path: PathBuf,
}

impl Source {
    /// Describes what is at a path, under another one.
    pub(crate) fn at(path: PathBuf, place: &Path) -> io::Result<Self> {
        let data = fs::symlink_metadata(&path).map_err(|error| named(&path, &error))?;
        let kind = if data.is_dir() {
            Kind::Folder
        } else if data.is_symlink() {
            Kind::Link { target: fs::read_link(&path)?.into_os_string().into_vec() }
        } else {
            Kind::File { bytes: data.len() }
        };
        let place = place.strip_prefix("/").unwrap_or(place).as_os_str().as_bytes().to_vec();
        let changed = data.modified()?.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        Ok(Self { given: Given { place, mode: data.mode() & 0o777, changed, kind }, path })
    }

    /// Describes what a path of a task's input means, and all that is below it. `place` is the folder for such files.
    pub(crate) fn named(path: &Path, place: &Path) -> io::Result<Vec<Self>> {
        let place = place.join(path.strip_prefix("/").unwrap_or(path));
        // A link that a person names stands for what it leads to.
        let real = fs::canonicalize(path).map_err(|error| named(path, &error))?;
        let below = if real.is_dir() { Self::below(&real)? } else { Vec::new() };
        let moved = |mut source: Self| {
            source.given.place =
                place.join(std::ffi::OsStr::from_bytes(&source.given.place)).into_os_string().into_vec();
            source
        };
        Ok(std::iter::once(Self::at(real, &place)?).chain(below.into_iter().map(moved)).collect())
    }

    /// Describes all that is below a folder.
    pub(crate) fn below(folder: &Path) -> io::Result<Vec<Self>> {
        let (mut found, mut folders) = (Vec::new(), vec![folder.to_owned()]);
        while let Some(next) = folders.pop() {
            for entry in fs::read_dir(&next).map_err(|error| named(&next, &error))? {
                let path = entry?.path();
                let source = Self::at(path.clone(), path.strip_prefix(folder).unwrap_or(&path))?;
                folders.extend(matches!(source.given.kind, Kind::Folder).then_some(path));
                found.push(source);
            }
        }
        Ok(found)
    }

    pub(crate) fn bytes(&self) -> u64 {
        if let Kind::File { bytes } = self.given.kind { bytes } else { 0 }
    }
}

/// Sends files. `sent` hears of the bytes of each.
pub(crate) async fn give(
    to: &mut (impl AsyncWrite + Unpin + ?Sized),
    sources: &[Source],
    mut sent: impl FnMut(u64),
) -> io::Result<()> {
    for source in sources {
        send(to, &Some(&source.given)).await?;
        if let Kind::File { bytes } = source.given.kind {
            let file = tokio::fs::File::open(&source.path).await.map_err(|error| named(&source.path, &error))?;
            if tokio::io::copy(&mut file.take(bytes), to).await? < bytes {
                let cut = io::Error::other("the file was truncated during upload");
                return Err(named(&source.path, &cut));
            }
            sent(bytes);
        }
    }
    send(to, &None::<Given>).await
}

/// Receives files into a folder. They are on the disk when this returns.
pub(crate) async fn take(from: &mut (impl AsyncRead + Unpin + ?Sized), folder: &Path) -> io::Result<()> {
    make_folders(folder)?;
    let mut written = Vec::new();
    while let Some(Given { place, mode, changed, kind }) = receive::<Option<Given>>(from).await? {
        // A link out of the folder would take the next file along.
        let leads_out = matches!(&kind, Kind::Link { target } if !stays_inside(&place, target));
        if !is_inside(&place) || leads_out {
            return Err(io::Error::other("received a file path outside the destination directory"));
        }
        let path = folder.join(std::ffi::OsStr::from_bytes(&place));
        make_folders(folder_of(&path))?;
        match kind {
            Kind::Folder => make_folders(&path)?,
            Kind::Link { target } => symlink(std::ffi::OsStr::from_bytes(&target), &path)?,
            Kind::File { bytes } => {
                let mut file = tokio::fs::File::from_std(make_file(&path)?);
                if tokio::io::copy(&mut from.take(bytes), &mut file).await? < bytes {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
                file.flush().await?;
                finish(&file.into_std().await, mode, changed)?;
                written.push(path);
            }
        }
    }
    sync_files(&written)
}

/// Gives a file the permissions and the time that it has where it comes from: tasks may look at them.
fn finish(file: &File, mode: u32, changed: Duration) -> io::Result<()> {
    file.set_times(FileTimes::new().set_modified(SystemTime::UNIX_EPOCH + changed))?;
    file.set_permissions(Permissions::from_mode(mode & 0o777 | 0o600))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn files_folders_and_links_arrive_as_they_are() {
        let (here, there) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        fs::create_dir_all(here.path().join("a/empty")).unwrap();
        fs::write(here.path().join("a/run"), "#!/bin/sh").unwrap();
        fs::set_permissions(here.path().join("a/run"), Permissions::from_mode(0o755)).unwrap();
        symlink("run", here.path().join("a/link")).unwrap();
        let sources = Source::below(here.path()).unwrap();
        let (mut bytes, mut total) = (Vec::new(), 0);
        give(&mut bytes, &sources, |more| total += more).await.unwrap();
        take(&mut &bytes[..], there.path()).await.unwrap();
        let data = fs::metadata(there.path().join("a/run")).unwrap();
        assert_eq!((data.len(), data.mode() & 0o777, total), (9, 0o755, 9));
        assert_eq!(data.modified().unwrap(), fs::metadata(here.path().join("a/run")).unwrap().modified().unwrap());
        assert_eq!(fs::read_link(there.path().join("a/link")).unwrap(), Path::new("run"));
        assert!(there.path().join("a/empty").is_dir());
    }

    #[tokio::test]
    async fn nothing_is_written_outside_of_the_folder() {
        let there = tempfile::tempdir().unwrap();
        for place in ["../x", "/etc/x", "a/../../x"] {
            let given = Given { place: place.into(), mode: 0o600, changed: Duration::ZERO, kind: Kind::Folder };
            let mut bytes = Vec::new();
            send(&mut bytes, &Some(given)).await.unwrap();
            assert!(take(&mut &bytes[..], &there.path().join("in")).await.is_err(), "{place}");
        }
        assert_eq!(fs::read_dir(there.path()).unwrap().count(), 1);
    }
}
