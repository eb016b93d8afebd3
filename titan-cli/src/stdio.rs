//! Helpers for printing results and messages, and for reading values from stdin.

use std::fs::File;
use std::io::{self, BufWriter, IsTerminal, Write};
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use titan_config::values::WarningHandler;

use crate::exit::{self, CliError};

/// In a background process, the pipe that carries a copy of each message from [`print_stderr`] to the foreground
/// process.
static MESSAGE_PIPE: OnceLock<File> = OnceLock::new();

/// Writes to stdout, and returns [`exit::SUCCESS`] so that a command can end with this call. A broken pipe becomes a
/// silent error.
pub(crate) fn print(text: impl AsRef<[u8]>) -> Result<u8, CliError> {
    write_stdout(text.as_ref()).map(|()| exit::SUCCESS).map_err(|error| stdout_error(&error))
}

/// Like [`print()`], for long output that `write` produces piece by piece.
pub(crate) fn print_buffered(write: &mut dyn FnMut(&mut dyn Write) -> io::Result<()>) -> Result<u8, CliError> {
    let mut stdout = BufWriter::with_capacity(64 << 10, io::stdout().lock());
    write(&mut stdout).and_then(|()| stdout.flush()).map(|()| exit::SUCCESS).map_err(|error| stdout_error(&error))
}

/// Returns the width of the terminal on stdout, or `None` if stdout is not a terminal of known width.
pub(crate) fn stdout_columns() -> Option<usize> {
    rustix::termios::tcgetwinsize(io::stdout()).ok().map(|size| usize::from(size.ws_col)).filter(|columns| *columns > 0)
}

pub(crate) fn write_stdout(bytes: &[u8]) -> io::Result<()> {
    let mut stdout = io::stdout().lock();
    stdout.write_all(bytes).and_then(|()| stdout.flush())
}

/// Prints `body` as one line of JSON. `kind` names the type of the object, such as a batch or a host.
pub(crate) fn print_json(kind: &str, body: serde_json::Value) -> Result<u8, CliError> {
    print(titan_store::json::format_line(kind, body) + "\n")
}

/// Converts a failed write to stdout into a [`CliError`].
pub(crate) fn stdout_error(error: &io::Error) -> CliError {
    match error.kind() {
        io::ErrorKind::BrokenPipe => CliError::silent(exit::BROKEN_PIPE),
        _ => CliError::new(exit::CANNOT_WRITE, format!("cannot write to stdout: {error}")),
    }
}

/// Writes a line to stderr, ignoring errors: a closed stderr must not stop a batch.
pub(crate) fn print_stderr(line: &str) {
    // The lock keeps `redirect_stderr` from running between the two writes, which would show the line twice.
    let mut stderr = io::stderr().lock();
    // Use a single write, so that task output cannot appear between the line and its newline.
    let _ = stderr.write_all(format!("{line}\n").as_bytes());
    copy_to_message_pipe(line);
}

/// Redirects stderr to `file`. `message_pipe` gets a copy of all subsequent messages, until its reader closes it.
pub(crate) fn redirect_stderr(file: File, message_pipe: File) -> io::Result<()> {
    let _stderr = io::stderr().lock();
    rustix::stdio::dup2_stderr(file)?;
    MESSAGE_PIPE.get_or_init(|| message_pipe);
    Ok(())
}

/// Copies a message to the pipe set by [`redirect_stderr`], if any.
pub(crate) fn copy_to_message_pipe(line: &str) {
    let _ = MESSAGE_PIPE.get().map(|mut pipe| pipe.write_all(format!("{line}\n").as_bytes()));
}

/// Returns a handler for the warnings that occur while values are read. The handler prints them only if `is_enabled` is
/// `true`.
pub(crate) fn warning_handler(is_enabled: bool) -> WarningHandler {
    Arc::new(move |line: &str| {
        if is_enabled {
            print_stderr(&format!("titan: {line}"));
        }
    })
}

/// Opens a file of values, or stdin if `path` is `-`.
///
/// If the file is a terminal, this disables SSH prompts, because the user's answer could be read as a value.
pub(crate) fn open_values(path: &Path) -> io::Result<File> {
    let file = if path == "-" { io::stdin().as_fd().try_clone_to_owned()?.into() } else { File::open(path)? };
    if file.is_terminal() {
        titan_launch::prompt::disable();
    }
    Ok(file)
}
