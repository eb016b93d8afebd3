//! titan's own stdout and stderr, for what a command tells, and its stdin.

use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use titan_config::values::Warn;

use crate::exit::{self, Failure};

/// A pipe that gets a copy of each message.
static MESSAGE_COPY: OnceLock<File> = OnceLock::new();

/// Writes to stdout. If the reader has left, there is no message about it.
pub(crate) fn print(text: impl AsRef<[u8]>) -> Result<u8, Failure> {
    write_stdout(text.as_ref()).map(|()| exit::SUCCESS).map_err(|error| failure(&error))
}

pub(crate) fn write_stdout(bytes: &[u8]) -> io::Result<()> {
    let mut stdout = io::stdout().lock();
    stdout.write_all(bytes).and_then(|()| stdout.flush())
}

/// Prints an object of the JSON schema.
pub(crate) fn print_json(kind: &str, body: serde_json::Value) -> Result<u8, Failure> {
    print(titan_engine::json::line(kind, body) + "\n")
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
    copy_message(line);
}

/// Sends all further messages to this pipe too, for as long as it is read.
pub(crate) fn copy_messages_to(pipe: File) {
    let _ = MESSAGE_COPY.set(pipe);
}

/// Copies a message that was written to stderr.
pub(crate) fn copy_message(line: &str) {
    let _ = MESSAGE_COPY.get().map(|mut pipe| pipe.write_all(format!("{line}\n").as_bytes()));
}

/// Returns a receiver of warnings about lists of values. It shows them if `is_shown` is true.
pub(crate) fn warnings(is_shown: bool) -> Warn {
    Arc::new(move |line: &str| {
        if is_shown {
            to_stderr(&format!("titan: {line}"));
        }
    })
}

/// Opens a stream of values; `-` is stdin. If it is a terminal, ssh may not prompt, since the answer could be read as a value.
pub(crate) fn open_values(path: &Path) -> io::Result<File> {
    let file = if path == "-" { io::stdin().as_fd().try_clone_to_owned()?.into() } else { File::open(path)? };
    if file.is_terminal() {
        titan_launch::prompt::disable();
    }
    Ok(file)
}
