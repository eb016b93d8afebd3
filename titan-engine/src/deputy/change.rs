//! Lets services run otherwise that deputies run. The deputy that is asked tells the others, and each brings it to the titan that runs the batch,
//! if it has one.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use tokio::io::{AsyncRead, AsyncWriteExt};

use super::calls::Answer;
use super::given::{Source, give, take};
use super::home::{Away, Met, meet};
use super::stay::Deputy;
use super::words::{Call, receive, send};
use crate::state::make_folders;
use titan_config::paths::FILES_OF_OTHERS;

/// Folder for files until all members have them.
const NEW: &str = "new";

/// Asks the deputies to run services otherwise. `changes` is JSON, and `files` are those that the services are given. An error is a sentence.
pub async fn ask(away: &Away, changes: Vec<u8>, files: &BTreeSet<PathBuf>) -> Result<(), String> {
    let launching = Arc::new(away.launching().map_err(|error| error.to_string())?);
    let mut link = match meet(away, &launching).await {
        Met::Found(link, _) => link,
        Met::Nothing => return Err("the services no longer exist on their hosts".to_owned()),
        Met::Nobody(problem) => return Err(problem),
    };
    let asked = async {
        let sources = files.iter().map(|path| Source::named(path, Path::new(FILES_OF_OTHERS)));
        let sources: Vec<Source> = sources.collect::<io::Result<Vec<_>>>()?.into_iter().flatten().collect();
        send(&mut *link.writer, &Call::Change(changes)).await?;
        give(&mut *link.writer, &sources, |_| ()).await?;
        link.writer.flush().await?;
        receive::<Answer<()>>(&mut *link.reader).await
    };
    asked.await.map_err(|error| error.to_string())?
}

/// Takes up a change, with the files that follow. `others` are to hear of it too.
pub(super) async fn take_up(
    deputy: &Arc<Deputy>,
    changes: Vec<u8>,
    stream: &mut (impl AsyncRead + Unpin),
    tells_others: bool,
) -> io::Result<()> {
    let new = deputy.place.folder.join(NEW);
    let _ = fs::remove_dir_all(&new);
    take(stream, &new).await?;
    if tells_others {
        tell_members(deputy, &changes, &new).await?;
    }
    replace(&new, &deputy.place.given())?;
    fs::remove_dir_all(&new)?;
    deputy.changes.send_replace(Some((Instant::now(), changes)));
    Ok(())
}

/// Tells the other members. Each may have to run the services next, so a change with files needs them all.
async fn tell_members(deputy: &Deputy, changes: &[u8], new: &Path) -> io::Result<()> {
    let Some(post) = deputy.post() else { return Ok(()) };
    let sources = Source::below(new)?;
    for seat in post.appointment.members.iter().copied().filter(|seat| *seat != post.appointment.seat) {
        let told = async {
            let mut stream = post.connect(seat).await?;
            send(&mut stream, &Call::Adapt(changes.to_vec())).await?;
            give(&mut stream, &sources, |_| ()).await?;
            stream.flush().await?;
            receive::<Answer<()>>(&mut stream).await?.map_err(io::Error::other)
        };
        if let (Err(problem), false) = (told.await, sources.is_empty()) {
            let host = post.appointment.seat(seat).map_or("a host", |seat| &seat.host);
            return Err(io::Error::other(format!(
                "cannot copy the services' files to the manager replica on {host}: {problem}"
            )));
        }
    }
    Ok(())
}

/// Moves files to their places in another folder, unless they are there already.
fn replace(from: &Path, to: &Path) -> io::Result<()> {
    make_folders(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        let (new, old) = (fs::symlink_metadata(&from)?, fs::symlink_metadata(&to).ok());
        if new.is_dir() {
            replace(&from, &to)?;
            continue;
        }
        let state = |data: &fs::Metadata| (data.mode(), data.len(), data.mtime(), data.mtime_nsec());
        if old.is_none_or(|old| old.is_symlink() || state(&old) != state(&new)) {
            fs::rename(&from, &to)?;
        }
    }
    Ok(())
}

/// Gives the titan that runs the batch the files that have been replaced.
pub(super) fn renew(given: &Path, directory: &Path) -> io::Result<()> {
    make_folders(directory)?;
    for entry in fs::read_dir(given).into_iter().flatten() {
        let entry = entry?;
        let (from, to) = (entry.path(), directory.join(entry.file_name()));
        if entry.file_type()?.is_dir() {
            renew(&from, &to)?;
            continue;
        }
        let inode = |path: &Path| fs::symlink_metadata(path).map(|data| (data.dev(), data.ino())).ok();
        if inode(&from) != inode(&to) {
            let _ = fs::remove_file(&to);
            fs::hard_link(&from, &to)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_files_that_differ_are_replaced() {
        let folder = tempfile::tempdir().unwrap();
        let [new, given, acting] = ["new", "given", "acting"].map(|name| folder.path().join(name));
        for (folder, text) in [(&given, "old"), (&new, "changed")] {
            fs::create_dir_all(folder.join("etc")).unwrap();
            fs::write(folder.join("etc/conf"), text).unwrap();
        }
        fs::write(given.join("same"), "same").unwrap();
        renew(&given, &acting).unwrap();
        let inode = |path: PathBuf| fs::metadata(path).unwrap().ino();
        let same = inode(acting.join("same"));
        replace(&new, &given).unwrap();
        assert_eq!(fs::read_to_string(acting.join("etc/conf")).unwrap(), "old");
        renew(&given, &acting).unwrap();
        assert_eq!(fs::read_to_string(acting.join("etc/conf")).unwrap(), "changed");
        assert_eq!(inode(acting.join("same")), same);
    }
}
