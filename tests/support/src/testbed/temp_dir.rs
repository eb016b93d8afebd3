//! The temporary directory that contains all of a testbed's files.

use std::fs;
use std::io::ErrorKind;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;

/// A testbed's temporary directory, removed on drop.
///
/// Normally the directory is already gone by then: the shell script that set up the testbed removes it on exit, which
/// also happens if the test is killed.
pub(super) struct TestbedDir(PathBuf);

impl TestbedDir {
    /// Creates a unique directory. The path is short because it is a prefix of Unix socket paths.
    pub(super) fn create() -> Self {
        static NEXT_ID: AtomicU32 = AtomicU32::new(0);
        let pid = std::process::id();
        loop {
            let dir = PathBuf::from(format!("/tmp/rig-{pid}-{}", NEXT_ID.fetch_add(1, Ordering::Relaxed)));
            match fs::create_dir(&dir) {
                Ok(()) => return Self(dir),
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                Err(error) => panic!("cannot create {}: {error}", dir.display()),
            }
        }
    }

    /// If the test is panicking, creates a marker file that stops the testbed's script from removing the directory.
    /// Must be called before that script exits.
    pub(super) fn preserve_on_failure(&self) {
        if thread::panicking() && fs::write(self.0.join("keep"), "").is_ok() {
            crate::failure_report::print_preserved_dir(&self.0);
        }
    }
}

impl Deref for TestbedDir {
    type Target = Path;

    fn deref(&self) -> &Path {
        &self.0
    }
}

impl Drop for TestbedDir {
    fn drop(&mut self) {
        if !thread::panicking() {
            let _ = fs::remove_dir_all(&self.0);
        }
    }
}
