//! The permissions of new files.

use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;
use std::sync::LazyLock;

/// The umask of this process, which tasks inherit.
pub static UMASK: LazyLock<u32> = LazyLock::new(|| titan_platform::fs::umask().unwrap_or(DEFAULT_UMASK));
/// The umask to assume if the real one cannot be read.
const DEFAULT_UMASK: u32 = 0o022;

/// Recursively creates a directory that only the current user can access.
pub fn create_private_dir_all(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Creates or truncates a file that only the current user can access.
pub fn create_private_file(path: &Path) -> io::Result<File> {
    OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)
}

/// Writes a file that only the current user can access.
pub fn write_private_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    create_private_file(path)?.write_all(bytes)
}
