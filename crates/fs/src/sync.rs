//! Syncs files that must survive a power failure.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::thread;

use rustix::io::{Errno, retry_on_intr};
use titan_platform::fs::{FSYNC_FLUSHES_DISK, sync_file_system};

use crate::path::{error_with_path, parent_dir};

/// Maximum number of concurrent syncs. Concurrency helps because a file system can complete several syncs with one
/// write to its own journal.
const MAX_SYNC_THREADS: usize = 8;
/// Maximum number of files to sync individually. Each sync costs about as much as a small write, so above this limit
/// the whole file system is synced instead.
const MAX_INDIVIDUAL_SYNCS: usize = 200;

/// Syncs each distinct file once. Missing files are skipped, because a file is only deleted once it is no longer
/// needed.
pub fn sync_files<'p>(files: impl IntoIterator<Item = &'p PathBuf>) -> io::Result<()> {
    let files: BTreeSet<&Path> = files.into_iter().map(PathBuf::as_path).collect();
    sync_paths(&files.into_iter().collect::<Vec<_>>())
}

/// Syncs the parent directories of `files`, which makes their directory entries durable.
pub fn sync_parent_dirs<'p>(files: impl IntoIterator<Item = &'p PathBuf>) -> io::Result<()> {
    let dirs: BTreeSet<&Path> = files.into_iter().map(|path| parent_dir(path)).collect();
    sync_paths(&dirs.into_iter().collect::<Vec<_>>())
}

fn sync_paths(paths: &[&Path]) -> io::Result<()> {
    if paths.len() <= 1 {
        return paths.iter().try_for_each(|path| sync(path));
    }
    let dir = parent_dir(paths[0]);
    if paths.len() > MAX_INDIVIDUAL_SYNCS
        && let Some(result) = sync_file_system(dir)
    {
        return result.map_err(|error| error_with_path(dir, &error));
    }
    fsync_concurrently(paths)?;
    if FSYNC_FLUSHES_DISK {
        return Ok(());
    }
    // On this platform, `fsync` does not flush the disk cache. A full flush is slow but covers the whole device, so do
    // one per device.
    let device_id = |path: &Path| File::open(path).and_then(|file| file.metadata()).ok().map(|metadata| metadata.dev());
    let path_per_device: BTreeMap<Option<u64>, &Path> = paths.iter().map(|path| (device_id(path), *path)).collect();
    path_per_device.into_values().try_for_each(sync)
}

fn fsync_concurrently(paths: &[&Path]) -> io::Result<()> {
    let fsync = |file: &File| Ok(retry_on_intr(|| rustix::fs::fsync(file))?);
    let sync_chunk = |chunk: &[&Path]| chunk.iter().try_for_each(|path| sync_with(path, fsync));
    thread::scope(|scope| {
        let spawn_results = paths.chunks(paths.len().div_ceil(MAX_SYNC_THREADS)).map(|chunk| {
            let thread = thread::Builder::new().spawn_scoped(scope, move || sync_chunk(chunk));
            thread.map_err(|_| chunk)
        });
        spawn_results.collect::<Vec<_>>().into_iter().try_for_each(|spawn_result| match spawn_result {
            Ok(thread) => thread.join().expect("sync threads do not panic"),
            // Spawning failed, so sync this chunk on the current thread.
            Err(chunk) => sync_chunk(chunk),
        })
    })
}

/// Syncs a file or directory.
///
/// A directory that cannot be synced is not an error, because its file system offers no stronger guarantee. VirtualBox
/// shares and older SMB servers return `EINVAL`, and a directory without read permission cannot even be opened.
pub fn sync(path: &Path) -> io::Result<()> {
    sync_with(path, titan_platform::fs::sync)
}

fn sync_with(path: &Path, sync_file: impl Fn(&File) -> io::Result<()>) -> io::Result<()> {
    match File::open(path).and_then(|file| sync_file(&file)) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) if is_sync_unsupported_or_denied(&error) && path.is_dir() => Ok(()),
        Err(error) => Err(error_with_path(path, &error)),
    }
}

fn is_sync_unsupported_or_denied(error: &io::Error) -> bool {
    let unsupported = [Errno::INVAL, Errno::NOTSUP, Errno::OPNOTSUPP, Errno::NOSYS, Errno::ACCESS];
    Errno::from_io_error(error).is_some_and(|errno| unsupported.contains(&errno))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(target_os = "linux")] // Needs /proc.
    fn unsupported_sync_is_ignored_only_for_directories() {
        let proc_dir = Path::new("/proc/self");
        let error = File::open(proc_dir).unwrap().sync_all().unwrap_err();
        assert!(is_sync_unsupported_or_denied(&error), "{error}");
        sync(proc_dir).unwrap();
        sync_parent_dirs([&proc_dir.join("status")]).unwrap();
        assert!(sync(&proc_dir.join("status")).is_err());
    }

    #[test]
    fn missing_files_are_skipped() {
        let temp_dir = tempfile::tempdir().unwrap();
        sync_files([&temp_dir.path().join("gone"), &temp_dir.path().to_owned()]).unwrap();
    }
}
