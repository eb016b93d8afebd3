//! Syncs files that must survive a power failure.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::thread;

use rustix::io::{Errno, retry_on_intr};
use titan_collections::{SortedMap, SortedSet};
use titan_config::paths::{folder_of, named};
use titan_platform::fs::{FSYNC_FLUSHES_DISK, sync_file_system};

/// Number of files that are synced at the same time: a file system does several with one write of its own journal.
const SYNCED_AT_ONCE: usize = 8;
/// Most files that are synced one by one. With more, the whole file system is synced at once, since each sync takes as
/// long as a small write.
const MAX_SINGLE: usize = 200;

/// Syncs files, each once. A file that isn't there is skipped, since nobody needs it any more.
pub fn sync_files<'p>(files: impl IntoIterator<Item = &'p PathBuf>) -> io::Result<()> {
    let files: SortedSet<&Path> = files.into_iter().map(PathBuf::as_path).collect();
    sync_each(&files.into_iter().collect::<Vec<_>>())
}

/// Syncs the folders that files are in, so that the files' names stay.
pub fn sync_folders_of<'p>(files: impl IntoIterator<Item = &'p PathBuf>) -> io::Result<()> {
    let folders: SortedSet<&Path> = files.into_iter().map(|path| folder_of(path)).collect();
    sync_each(&folders.into_iter().collect::<Vec<_>>())
}

fn sync_each(paths: &[&Path]) -> io::Result<()> {
    if paths.len() <= 1 {
        return paths.iter().try_for_each(|path| sync(path));
    }
    let directory = folder_of(paths[0]);
    if let Some(synced) = (paths.len() > MAX_SINGLE).then(|| sync_file_system(directory)).flatten() {
        return synced.map_err(|error| named(directory, &error));
    }
    fsync_concurrently(paths)?;
    if FSYNC_FLUSHES_DISK {
        return Ok(());
    }
    // A flush is slow, but covers everything that was written to its device.
    let device = |path: &Path| File::open(path).and_then(|file| file.metadata()).ok().map(|metadata| metadata.dev());
    let by_device: SortedMap<Option<u64>, &Path> = paths.iter().map(|path| (device(path), *path)).collect();
    by_device.into_values().try_for_each(sync)
}

fn fsync_concurrently(paths: &[&Path]) -> io::Result<()> {
    let fsync = |file: &File| Ok(retry_on_intr(|| rustix::fs::fsync(file))?);
    let sync_part = |part: &[&Path]| part.iter().try_for_each(|path| sync_with(path, fsync));
    thread::scope(|scope| {
        let started = paths.chunks(paths.len().div_ceil(SYNCED_AT_ONCE)).map(|part| {
            let thread = thread::Builder::new().spawn_scoped(scope, move || sync_part(part));
            thread.map_err(|_| part)
        });
        started.collect::<Vec<_>>().into_iter().try_for_each(|started| match started {
            Ok(thread) => thread.join().expect("it calls only the system"),
            // No more threads can be had, so this one does it.
            Err(part) => sync_part(part),
        })
    })
}

/// Replaces a file atomically with synced contents. Its directory is not synced.
pub fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temporary = path.with_added_extension("new");
    let mut file = crate::make_file(&temporary)?;
    file.write_all(bytes)?;
    titan_platform::fs::sync(&file)?;
    std::fs::rename(&temporary, path)
}

/// Syncs a file or a folder. A folder that can't be synced is no error, since it is as safe as its file system can make
/// it: shares of VirtualBox and older servers of SMB don't support that (fsync(2): EINVAL), and a folder that may be
/// written and not read can't even be opened.
pub fn sync(path: &Path) -> io::Result<()> {
    sync_with(path, titan_platform::fs::sync)
}

fn sync_with(path: &Path, sync: impl Fn(&File) -> io::Result<()>) -> io::Result<()> {
    match File::open(path).and_then(|file| sync(&file)) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) if is_unsyncable(&error) && path.is_dir() => Ok(()),
        Err(error) => Err(named(path, &error)),
    }
}

fn is_unsyncable(error: &io::Error) -> bool {
    let known = [Errno::INVAL, Errno::NOTSUP, Errno::OPNOTSUPP, Errno::NOSYS, Errno::ACCESS];
    Errno::from_io_error(error).is_some_and(|errno| known.contains(&errno))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(target_os = "linux")] // Needs /proc.
    fn a_folder_that_knows_no_sync_is_no_failure_and_a_file_is() {
        let refuses = Path::new("/proc/self");
        let refused = File::open(refuses).unwrap().sync_all().unwrap_err();
        assert!(is_unsyncable(&refused), "{refused}");
        sync(refuses).unwrap();
        sync_folders_of([&refuses.join("status")]).unwrap();
        assert!(sync(&refuses.join("status")).is_err());
    }

    #[test]
    fn what_is_gone_is_waited_for_by_nobody() {
        let folder = tempfile::tempdir().unwrap();
        sync_files([&folder.path().join("gone"), &folder.path().to_owned()]).unwrap();
    }
}
