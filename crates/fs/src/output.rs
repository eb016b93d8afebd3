//! Writes to a path that the user has chosen. A regular file is replaced, and a pipe or a device is written in place.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use rustix::fs::OFlags;
use rustix::io::Errno;

use crate::path::error_with_path;
use crate::replace::replace_with;
use crate::temp_files::sibling_temp_path;

/// Interval between attempts to open a pipe that has no reader, or to write to one that is full.
const READER_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Atomically writes a small file that accompanies a batch's outputs. If `path` is a symlink, its target is replaced.
///
/// Devices and pipes are written in place. Writing fails if the reader makes no progress for `timeout`.
pub fn write_atomically(path: &Path, batch_id: &str, bytes: &[u8], timeout: Duration) -> io::Result<()> {
    if is_special_file(path) {
        return write_special_file(path, bytes, timeout).map_err(|error| error_with_path(path, &error));
    }
    let destination = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    let temp_path = sibling_temp_path(&destination, batch_id, &format!("-0-{}", std::process::id()));
    replace_with(&destination, &temp_path, |temp_path| fs::write(temp_path, bytes))
}

/// Writes to a device or a pipe without blocking indefinitely, even if it has no reader or the reader is stuck.
fn write_special_file(path: &Path, bytes: &[u8], timeout: Duration) -> io::Result<()> {
    let is_pipe = fs::metadata(path)?.file_type().is_fifo();
    let wait_or_fail = |error: io::Error, last_progress: Instant| {
        // A non-blocking open fails with `ENXIO` if the pipe has no reader.
        let has_no_reader = is_pipe && error.raw_os_error() == Some(Errno::NXIO.raw_os_error());
        match error.kind() {
            io::ErrorKind::Interrupted => return Ok(()),
            io::ErrorKind::WouldBlock => {}
            _ if has_no_reader => {}
            _ => return Err(error),
        }
        if last_progress.elapsed() >= timeout {
            return Err(io::Error::other("timed out waiting for a process to read from the pipe"));
        }
        thread::sleep(READER_POLL_INTERVAL);
        Ok(())
    };
    let mut options = OpenOptions::new();
    options.write(true).custom_flags((OFlags::NONBLOCK | OFlags::NOCTTY).bits().cast_signed());
    let mut last_progress = Instant::now();
    let mut file = loop {
        match options.open(path) {
            Ok(file) => break file,
            Err(error) => wait_or_fail(error, last_progress)?,
        }
    };
    let mut rest = bytes;
    while !rest.is_empty() {
        match file.write(rest) {
            Ok(written_bytes) => (last_progress, rest) = (Instant::now(), &rest[written_bytes..]),
            Err(error) => wait_or_fail(error, last_progress)?,
        }
    }
    Ok(())
}

/// Returns true for a pipe or a socket, where a reader may be waiting for data.
pub fn is_stream(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|metadata| metadata.file_type().is_fifo() || metadata.file_type().is_socket())
}

/// Returns true for a device, pipe or socket. These are written in place, never replaced.
pub fn is_special_file(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|metadata| !metadata.is_file() && !metadata.is_dir())
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::io::Read;

    use super::*;

    #[test]
    fn write_to_fifo_times_out_unless_it_has_reader() {
        let temp_dir = tempfile::tempdir().unwrap();
        let pipe = temp_dir.path().join("pipe");
        assert!(std::process::Command::new("mkfifo").arg(&pipe).status().unwrap().success());
        let error = write_atomically(&pipe, "k3f9", b"x", Duration::ZERO).unwrap_err();
        assert!(error.to_string().ends_with("timed out waiting for a process to read from the pipe"), "{error}");
        // More than the capacity of a pipe.
        let bytes = vec![7; 1 << 20];
        let reader = {
            let pipe = pipe.clone();
            thread::spawn(move || {
                let mut received = Vec::new();
                File::open(pipe).unwrap().read_to_end(&mut received).map(|_| received)
            })
        };
        write_atomically(&pipe, "k3f9", &bytes, Duration::MAX).unwrap();
        assert_eq!(reader.join().unwrap().unwrap(), bytes);
        assert!(is_stream(&pipe) && !is_stream(temp_dir.path()));
    }
}
