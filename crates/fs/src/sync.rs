//! Syncs files that must survive a power failure.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::thread;

use rustix::io::{Errno, retry_on_intr};
use titan_platform::StorageMedium;
use titan_platform::fs::{FSYNC_FLUSHES_DISK, storage_medium, sync_file_system};
use titan_platform::machine::unwritten_bytes;

use crate::path::{error_with_path, parent_dir};

/// Maximum number of concurrent syncs. Concurrency helps because a file system can complete several syncs with one
/// write to its own journal.
const MAX_SYNC_THREADS: usize = 8;
/// Maximum number of files to sync individually. Each sync costs about as much as a small write, so above this limit
/// the whole file system is synced instead.
const MAX_INDIVIDUAL_SYNCS: usize = 200;
/// With more files than this, syncing a local file system is also cheaper if the machine has little else to write.
const MAX_CHEAP_SYNCS: usize = 8;
/// About this much is written in the time of one sync.
const BYTES_PER_SYNC: u64 = 512 << 10;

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
    if let Some(dir) = find_file_system_to_sync(paths)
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
    let path_per_device: BTreeMap<Option<u64>, &Path> = paths.iter().map(|path| (device_id(path), *path)).collect();
    path_per_device.into_values().try_for_each(sync)
}

fn device_id(path: &Path) -> Option<u64> {
    path.metadata().ok().map(|metadata| metadata.dev())
}

/// Returns a directory on the file system that has all of `paths`, if syncing all of it is cheaper than syncing them.
fn find_file_system_to_sync<'p>(paths: &[&'p Path]) -> Option<&'p Path> {
    let dir = parent_dir(paths[0]);
    let has_little_to_write = || unwritten_bytes().is_some_and(|bytes| bytes <= paths.len() as u64 * BYTES_PER_SYNC);
    let is_cheaper = paths.len() > MAX_INDIVIDUAL_SYNCS
        || (paths.len() > MAX_CHEAP_SYNCS && storage_medium(dir) == StorageMedium::LocalDisk && has_little_to_write());
    if !is_cheaper {
        return None;
    }
    let dirs: BTreeSet<&Path> = paths.iter().map(|path| parent_dir(path)).collect();
    let device = device_id(dir)?;
    dirs.into_iter().all(|dir| device_id(dir) == Some(device)).then_some(dir)
}

fn fsync_concurrently(paths: &[&Path]) -> io::Result<()> {
    let fsync = |file: &File| Ok(retry_on_intr(|| rustix::fs::fsync(file))?);
    let sync_chunk = |chunk: &[&Path]| chunk.iter().try_for_each(|path| sync_with(path, fsync));
    thread::scope(|scope| {
        let mut chunks = paths.chunks(paths.len().div_ceil(MAX_SYNC_THREADS));
        let own_chunk = chunks.next().unwrap_or_default();
        let spawn_results = chunks.map(|chunk| {
            let thread = thread::Builder::new().spawn_scoped(scope, move || sync_chunk(chunk));
            thread.map_err(|_| chunk)
        });
        let spawn_results: Vec<_> = spawn_results.collect();
        sync_chunk(own_chunk)?;
        spawn_results.into_iter().try_for_each(|spawn_result| match spawn_result {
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
