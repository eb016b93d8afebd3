//! titan's own stdout and stderr, for what a command tells, and its stdin.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::sync::Arc;

use titan_config::values::Warn;

use crate::exit::{self, Failure};

/// Writes to stdout. If the reader has left, there is no message about it.
pub(crate) fn print(text: impl AsRef<[u8]>) -> Result<u8, Failure> {
    let mut stdout = io::stdout().lock();
    let written = stdout.write_all(text.as_ref()).and_then(|()| stdout.flush());
    written.map(|()| exit::SUCCESS).map_err(|error| failure(&error))
}

/// Makes the failure for a write to stdout that didn't succeed.
pub(crate) fn failure(error: &io::Error) -> Failure {
    match error.kind() {
        io::ErrorKind::BrokenPipe => Failure::silent(exit::BROKEN_PIPE),
        _ => Failure::plain(exit::CANNOT_WRITE, format!("cannot write to stdout: {error}")),
    }
}

/// Writes a line to stderr. If nobody reads it, that is no reason to stop.
pub(crate) fn to_stderr(line: &str) {
    // A single write, so that the output of a task doesn't come between a line and its end.
    let _ = io::stderr().write_all(format!("{line}\n").as_bytes());
}

/// Returns a receiver of warnings about lists of values. It shows them if `is_shown` is true.
pub(crate) fn warnings(is_shown: bool) -> Warn {
    Arc::new(move |line: &str| {
        if is_shown {
            to_stderr(&format!("titan: {line}"));
        }
    })
}

/// Returns stdin as a file of its own, which nobody else has read from.
pub(crate) fn stdin() -> io::Result<File> {
    io::stdin().as_fd().try_clone_to_owned().map(File::from)
}
