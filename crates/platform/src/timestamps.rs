//! Finds out whether a file system's timestamps reveal every write.

use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::time::SystemTime;

use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};

/// The result for each device that has been probed.
static PROBED: Mutex<Vec<(u64, bool)>> = Mutex::new(Vec::new());

/// Returns true if a file system is known to miss writes through `mmap`. This is for paths where no probe may be created.
pub fn are_unreliable(path: &Path) -> bool {
    crate::fs::medium(path) == crate::Medium::Memory
}

/// Returns true if a regular file can change without a new timestamp. On any file system, that holds for a program that
/// has already written to its mapping of the file.
pub fn can_miss_writes(file: &Path) -> bool {
    are_unreliable(file) || crate::fs::is_in_use(file)
}

/// Returns true if a write through `mmap` changes a file's timestamps in this directory. On tmpfs, for one, it does not.
pub fn reveal_mapped_writes(directory: &Path) -> bool {
    let Ok(device) = fs::metadata(directory).map(|metadata| metadata.dev()) else { return false };
    let mut probed = PROBED.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some((_, result)) = probed.iter().find(|(known, _)| *known == device) {
        return *result;
    }
    let path = directory.join(format!("probe-{:x}", RandomState::new().hash_one(0)));
    let result = probe(&path);
    let _ = fs::remove_file(path);
    result.inspect(|result| probed.push((device, *result))).unwrap_or(false)
}

#[expect(unsafe_code, reason = "the standard library cannot map files")]
fn probe(path: &Path) -> io::Result<bool> {
    let mut file = File::options().read(true).write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(&[0])?;
    file.set_modified(SystemTime::UNIX_EPOCH)?;
    // SAFETY: the mapping covers the one byte of a private file that nothing else truncates, and is not used after munmap.
    let before = unsafe {
        let mapping = mmap(std::ptr::null_mut(), 1, ProtFlags::READ | ProtFlags::WRITE, MapFlags::SHARED, &file, 0)?;
        // The read comes first: it may map the page as writable, so that the kernel never hears of the write.
        let byte = mapping.cast::<u8>();
        byte.read_volatile();
        // This system call also keeps the compiler from merging both accesses into one instruction, which faults as a write.
        let before = file.metadata();
        byte.write_volatile(1);
        munmap(mapping, 1)?;
        before
    };
    drop(file);
    Ok(fs::metadata(path)?.modified()? != before?.modified()?)
}
