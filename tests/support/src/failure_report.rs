//! Diagnostics for failed tests. All output uses `eprintln!`, which the test harness shows only if the test fails.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::thread;

use crate::program::titan_path;

/// Maximum number of bytes to print from one stream.
const MAX_TAIL_BYTES: usize = 16 << 10;

/// Prints the tail of a stream under `title`.
pub(crate) fn print_output(title: &str, bytes: &[u8]) {
    let tail = &bytes[bytes.len().saturating_sub(MAX_TAIL_BYTES)..];
    // The harness does not capture the output of benchmarks, which run on the main thread. Print their streams only on
    // failure.
    let is_captured = thread::current().name() != Some("main");
    if !tail.is_empty() && (is_captured || thread::panicking()) {
        eprintln!("--- {title:.300}\n{}", String::from_utf8_lossy(tail).trim_end());
    }
}

/// Prints the log of each batch in `batches_dir`. `create_command` receives a program name, and must return a command
/// that runs the program in the test's environment.
pub(crate) fn print_batch_logs(batches_dir: &Path, create_command: impl Fn(&str) -> Command) {
    for batch_dir in fs::read_dir(batches_dir).into_iter().flatten().flatten().filter(|entry| entry.path().is_dir()) {
        // Use a timeout, because the log of a detached batch is on its hosts, which may be unreachable.
        if let Ok(output) = create_command("timeout")
            .args(["-sKILL", "10"])
            .arg(titan_path())
            .arg("logs")
            .arg(batch_dir.file_name())
            .output()
        {
            print_output(
                &format!("log of batch {}", batch_dir.file_name().display()),
                &[output.stdout, output.stderr].concat(),
            );
        }
    }
}

/// Prints the path of a failed test's directory, which is preserved for debugging.
pub(crate) fn print_preserved_dir(dir: &Path) {
    eprintln!("--- test directory kept: {}", dir.display());
}
