//! Diagnostic output through `tracing`: on stderr if `TITAN_LOG` asks for it, and in a bounded file for each daemon.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use tracing::Level;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::{self, MakeWriter};
use tracing_subscriber::prelude::*;

const VARIABLE: &str = "TITAN_LOG";
const CURRENT: &str = "daemon.log";
const PREVIOUS: &str = "daemon.log.1";
/// Size at which the current file replaces the previous one.
const MAX_FILE_BYTES: u64 = 512 << 10;

#[derive(Debug, thiserror::Error)]
#[error("{VARIABLE} must be a level (error, warn, info, debug or trace), or a list such as titan_raft=debug,info")]
pub struct InvalidFilter;

/// Prints diagnostics on stderr if `TITAN_LOG` is set.
pub fn log_to_stderr() -> Result<(), InvalidFilter> {
    if let Some(filter) = filter_from_environment()? {
        install(filter, io::stderr);
    }
    Ok(())
}

/// Writes diagnostics to a daemon's directory, as long as it exists.
pub(crate) fn log_to_directory(directory: &Path) {
    let filter = filter_from_environment().ok().flatten().unwrap_or_else(|| Targets::new().with_default(Level::INFO));
    install(filter, Mutex::new(BoundedLog(directory.to_owned())));
}

/// Returns what [`log_to_directory`] has kept, the oldest line first.
pub(crate) fn read(directory: &Path) -> Vec<u8> {
    [PREVIOUS, CURRENT].map(|name| fs::read(directory.join(name)).unwrap_or_default()).concat()
}

fn filter_from_environment() -> Result<Option<Targets>, InvalidFilter> {
    let Some(value) = std::env::var(VARIABLE).ok().filter(|value| !value.is_empty()) else { return Ok(None) };
    // A misspelled level would otherwise be taken for the name of a module, and print nothing.
    let is_valid = |targets: &Targets| targets.iter().all(|(target, _)| target.starts_with("titan"));
    value.parse().ok().filter(is_valid).map(Some).ok_or(InvalidFilter)
}

fn install(filter: Targets, writer: impl for<'w> MakeWriter<'w> + Send + Sync + 'static) {
    let _ = tracing_subscriber::registry()
        .with(fmt::layer().with_writer(writer).log_internal_errors(false))
        .with(filter)
        .try_init();
}

struct BoundedLog(PathBuf);

impl BoundedLog {
    fn open(&self) -> io::Result<File> {
        OpenOptions::new().append(true).create(true).mode(0o600).open(self.0.join(CURRENT))
    }
}

impl Write for BoundedLog {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut file = self.open()?;
        if file.metadata()?.len() >= MAX_FILE_BYTES {
            fs::rename(self.0.join(CURRENT), self.0.join(PREVIOUS))?;
            file = self.open()?;
        }
        file.write(line)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_is_bounded_and_keeps_its_newest_lines_in_order() {
        const LINE_BYTES: usize = 8 << 10;
        let directory = tempfile::tempdir().unwrap();
        let mut log = BoundedLog(directory.path().to_owned());
        let lines: Vec<Vec<u8>> = (0..=u8::MAX).map(|number| vec![number; LINE_BYTES]).collect();
        lines.iter().for_each(|line| log.write_all(line).unwrap());
        let kept = read(directory.path());
        let limit = MAX_FILE_BYTES as usize;
        assert!((limit..=2 * (limit + LINE_BYTES)).contains(&kept.len()), "{}", kept.len());
        assert!(lines.concat().ends_with(&kept));
    }

    #[test]
    fn logging_does_not_recreate_a_removed_directory() {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("removed");
        assert!(BoundedLog(directory.clone()).write_all(b"line\n").is_err());
        assert!(!directory.exists() && read(&directory).is_empty());
    }
}
