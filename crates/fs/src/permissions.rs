//! The permissions of new files.

use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;
use std::sync::LazyLock;

use crate::path::error_with_path;

/// The umask of this process, which tasks inherit.
pub static UMASK: LazyLock<u32> = LazyLock::new(|| titan_platform::fs::umask().unwrap_or(DEFAULT_UMASK));
/// The umask to assume if the real one cannot be read.
const DEFAULT_UMASK: u32 = 0o022;

/// Recursively creates a directory that only the current user can access. An error names the path.
pub fn create_private_dir_all(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(|error| error_with_path(path, &error))
}

/// Creates or truncates a file that only the current user can access. An error names the path.
pub fn create_private_file(path: &Path) -> io::Result<File> {
    open_private(path).map_err(|error| error_with_path(path, &error))
}

/// Writes a file that only the current user can access. An error names the path.
pub fn write_private_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    write_private(path, bytes).map(drop).map_err(|error| error_with_path(path, &error))
}

pub(crate) fn write_private(path: &Path, bytes: &[u8]) -> io::Result<File> {
    let mut file = open_private(path)?;
    file.write_all(bytes).map(|()| file)
}

fn open_private(path: &Path) -> io::Result<File> {
    OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_name_their_path() {
        let path = Path::new("/dev/null/child");
        for result in [create_private_dir_all(path), create_private_file(path).map(drop), write_private_file(path, b"")]
        {
            let error = result.unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::NotADirectory);
            assert!(error.to_string().starts_with("/dev/null/child: "), "{error}");
        }
    }
}
