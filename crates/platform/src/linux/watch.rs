//! Reports whether anything has happened in a set of directories, with inotify.

use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};

use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use rustix::fs::statfs;
use rustix::io::Errno;

use crate::DirectoryActivity;

/// A user has 128 inotify instances by default, and other programs need some too.
const MAX_WATCHERS: usize = 32;
const READ_BUFFER_BYTES: usize = 4 << 10;
/// The magic numbers of ext4, XFS, Btrfs, tmpfs, ZFS and F2FS. Other file systems, such as NFS or an overlay, can change
/// without an event.
const LOCAL_FILE_SYSTEMS: [u32; 6] = [0xEF53, 0x5846_5342, 0x9123_683E, 0x0102_1994, 0x2FC1_2FC1, 0xF2F5_2010];

static WATCHER_COUNT: AtomicUsize = AtomicUsize::new(0);

/// Watches the entries of directories, but not those of their subdirectories.
#[derive(Debug)]
pub struct DirectoryWatcher(OwnedFd);

impl DirectoryWatcher {
    /// Returns `None` if too many watchers exist.
    pub fn new() -> Option<Self> {
        let watcher = Self(inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).ok()?);
        (WATCHER_COUNT.fetch_add(1, Ordering::Relaxed) < MAX_WATCHERS).then_some(watcher)
    }

    /// Returns false if the directory cannot be watched.
    pub fn add(&self, dir: &Path) -> bool {
        if !statfs(dir).is_ok_and(|file_system| LOCAL_FILE_SYSTEMS.contains(&(file_system.f_type as u32))) {
            return false;
        }
        let events = WatchFlags::ALL_EVENTS - WatchFlags::ACCESS - WatchFlags::CLOSE_NOWRITE;
        inotify::add_watch(&self.0, dir, events | WatchFlags::ONLYDIR | WatchFlags::DONT_FOLLOW).is_ok()
    }

    /// Returns what has happened since the previous call.
    pub fn take_activity(&self) -> DirectoryActivity {
        let mut buffer = [MaybeUninit::uninit(); READ_BUFFER_BYTES];
        let mut reader = inotify::Reader::new(&self.0, &mut buffer);
        let mut activity = DirectoryActivity::None;
        loop {
            match reader.next().map(|event| event.events()) {
                Ok(flags) if flags == ReadFlags::OPEN | ReadFlags::ISDIR => {}
                Ok(ReadFlags::OPEN) => activity = activity.max(DirectoryActivity::Opened),
                // This includes an overflow of the queue.
                Ok(_) => activity = DirectoryActivity::Changed,
                Err(Errno::AGAIN) => return activity,
                Err(_) => return DirectoryActivity::Changed,
            }
        }
    }
}

impl Drop for DirectoryWatcher {
    fn drop(&mut self) {
        WATCHER_COUNT.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_system_that_changes_without_events_is_not_watched() {
        let watcher = DirectoryWatcher::new().unwrap();
        assert!(!watcher.add(Path::new("/proc")));
        assert!(watcher.add(Path::new("/dev/shm")));
    }
}
