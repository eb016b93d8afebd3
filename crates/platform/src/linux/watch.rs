//! Reports whether anything has happened in a set of directories, with inotify.

use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};

use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use rustix::io::Errno;

use crate::DirectoryActivity;

/// A user has 128 inotify instances by default, and other programs need some too.
const MAX_WATCHERS: usize = 32;
const READ_BUFFER_BYTES: usize = 4 << 10;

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
