//! The folder that holds all files of a rig.

use std::fs;
use std::io::ErrorKind;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;

/// A rig's folder, which is removed when this is dropped. A rig's script has usually removed it before, even if the
/// test was killed.
pub(super) struct RigFolder(PathBuf);

impl RigFolder {
    /// Makes a folder that no other rig has. Its name is short, for the sockets below it.
    pub(super) fn create() -> Self {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let pid = std::process::id();
        loop {
            let dir = PathBuf::from(format!("/tmp/rig-{pid}-{}", COUNT.fetch_add(1, Ordering::Relaxed)));
            match fs::create_dir(&dir) {
                Ok(()) => return Self(dir),
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                Err(error) => panic!("cannot make {}: {error}", dir.display()),
            }
        }
    }

    /// If the test has failed, tells the rig's script to keep the directory. Must be called before that script exits.
    pub(super) fn keep_if_failed(&self) {
        if thread::panicking() && fs::write(self.0.join("keep"), "").is_ok() {
            crate::failure_report::record_kept(&self.0);
        }
    }
}

impl Deref for RigFolder {
    type Target = Path;

    fn deref(&self) -> &Path {
        &self.0
    }
}

impl Drop for RigFolder {
    fn drop(&mut self) {
        if !thread::panicking() {
            let _ = fs::remove_dir_all(&self.0);
        }
    }
}
