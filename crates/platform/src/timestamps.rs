//! Detects whether file timestamps can be trusted to change on every write.

use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::time::SystemTime;

use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};

/// The cached answer of [`are_updated_by_mmap`] for each device ID.
static PROBE_CACHE: Mutex<Vec<(u64, bool)>> = Mutex::new(Vec::new());

/// Returns true if the file system at `path` is known not to update timestamps on writes through `mmap`.
///
/// Unlike [`are_updated_by_mmap`], this creates no probe file.
pub fn are_unreliable(path: &Path) -> bool {
    crate::fs::storage_medium(path) == crate::StorageMedium::Memory
}

/// Returns true if a regular file's content can change without its timestamps changing.
///
/// Besides the file systems that [`are_unreliable`] detects, this can happen to any file that is open for writing: once
/// a process has written to a mapped page, its later writes to that page update no timestamp.
pub fn can_miss_writes(path: &Path) -> bool {
    are_unreliable(path) || crate::fs::has_writer(path)
}

/// Returns true if writes through `mmap` update the timestamps of files in `directory`. On tmpfs, for example, they do
/// not.
///
/// The first call for a device creates a temporary probe file.
pub fn are_updated_by_mmap(directory: &Path) -> bool {
    let Ok(device) = fs::metadata(directory).map(|metadata| metadata.dev()) else { return false };
    let mut cache = PROBE_CACHE.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some((_, updates_timestamps)) = cache.iter().find(|(cached_device, _)| *cached_device == device) {
        return *updates_timestamps;
    }
    let path = directory.join(format!("probe-{:x}", RandomState::new().hash_one(0)));
    let probe_result = probe_mmap_write(&path);
    let _ = fs::remove_file(path);
    probe_result.inspect(|updates_timestamps| cache.push((device, *updates_timestamps))).unwrap_or(false)
}

/// Creates a file at `path`, writes to it through `mmap`, and returns true if its modification time changed.
#[expect(unsafe_code, reason = "the standard library cannot map files")]
fn probe_mmap_write(path: &Path) -> io::Result<bool> {
    let mut file = File::options().read(true).write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(&[0])?;
    file.set_modified(SystemTime::UNIX_EPOCH)?;
    // SAFETY: the mapping covers the single byte of a private file that no other process truncates. The mapping is not
    // used after `munmap`.
    let metadata_before_write = unsafe {
        let mapping = mmap(std::ptr::null_mut(), 1, ProtFlags::READ | ProtFlags::WRITE, MapFlags::SHARED, &file, 0)?;
        // Read before writing, to test the worst case: the read fault may map the page as writable, in which case the
        // write causes no fault and the kernel does not notice it.
        let byte = mapping.cast::<u8>();
        byte.read_volatile();
        // This syscall also stops the compiler from merging the read and the write into one instruction, which would
        // cause a write fault.
        let metadata_before_write = file.metadata();
        byte.write_volatile(1);
        munmap(mapping, 1)?;
        metadata_before_write
    };
    drop(file);
    Ok(fs::metadata(path)?.modified()? != metadata_before_write?.modified()?)
}
