//! What a failed test prints. Everything goes through `eprintln!`, which the test harness shows only on failure.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::thread;

use crate::program::titan;

/// Maximum bytes that are shown of one stream.
const MAX_SHOWN_BYTES: usize = 16 << 10;

/// Records the end of a stream under a title.
pub(crate) fn record(title: &str, bytes: &[u8]) {
    let tail = &bytes[bytes.len().saturating_sub(MAX_SHOWN_BYTES)..];
    // Benchmarks run on the main thread, where nothing is captured.
    let is_captured = thread::current().name() != Some("main");
    if !tail.is_empty() && (is_captured || thread::panicking()) {
        eprintln!("--- {title:.300}\n{}", String::from_utf8_lossy(tail).trim_end());
    }
}

/// Records the log of each batch in a directory. `command` makes a command in the test's environment.
pub(crate) fn record_batch_logs(batches: &Path, command: impl Fn(&str) -> Command) {
    for batch in fs::read_dir(batches).into_iter().flatten().flatten().filter(|entry| entry.path().is_dir()) {
        // The log of a detached batch is on its hosts, which may be unreachable.
        if let Ok(log) =
            command("timeout").args(["-sKILL", "10"]).arg(titan()).arg("logs").arg(batch.file_name()).output()
        {
            record(&format!("log of batch {}", batch.file_name().display()), &[log.stdout, log.stderr].concat());
        }
    }
}

/// Records where a failed test's files are.
pub(crate) fn record_kept(directory: &Path) {
    eprintln!("--- test directory kept: {}", directory.display());
}
