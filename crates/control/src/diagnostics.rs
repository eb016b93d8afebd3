//! Diagnostic logging through `tracing`. Commands log to stderr if `TITAN_LOG` is set, and each daemon logs to a
//! rotating file.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use tracing::Level;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::{self, MakeWriter};
use tracing_subscriber::prelude::*;

const FILTER_ENV_VAR: &str = "TITAN_LOG";
const CURRENT_LOG_FILE: &str = "daemon.log";
const ROTATED_LOG_FILE: &str = "daemon.log.1";
/// Size at which the log file is rotated.
const MAX_FILE_BYTES: u64 = 512 << 10;

#[derive(Debug, thiserror::Error)]
#[error(
    "{FILTER_ENV_VAR} must be a level (error, warn, info, debug or trace), or a list such as titan_raft=debug,info"
)]
pub struct InvalidLogFilter;

/// Prints diagnostics on stderr if `TITAN_LOG` is set.
pub fn log_to_stderr() -> Result<(), InvalidLogFilter> {
    if let Some(filter) = filter_from_environment()? {
        install_subscriber(filter, io::stderr);
    }
    Ok(())
}

/// Writes diagnostics to a log file in a daemon's directory. Lines are discarded while the directory does not exist.
pub(crate) fn log_to_directory(directory: &Path) {
    let filter = filter_from_environment().ok().flatten().unwrap_or_else(|| Targets::new().with_default(Level::INFO));
    install_subscriber(filter, Mutex::new(RotatingLog(directory.to_owned())));
}

/// Returns the log that [`log_to_directory`] has written, oldest line first.
pub(crate) fn read_log(directory: &Path) -> Vec<u8> {
    [ROTATED_LOG_FILE, CURRENT_LOG_FILE].map(|name| fs::read(directory.join(name)).unwrap_or_default()).concat()
}

fn filter_from_environment() -> Result<Option<Targets>, InvalidLogFilter> {
    let Some(value) = std::env::var(FILTER_ENV_VAR).ok().filter(|value| !value.is_empty()) else { return Ok(None) };
    // Without this check, a misspelled level would be parsed as a module name, and nothing would be logged.
    let is_valid = |targets: &Targets| targets.iter().all(|(target, _)| target.starts_with("titan"));
    value.parse().ok().filter(is_valid).map(Some).ok_or(InvalidLogFilter)
}

fn install_subscriber(filter: Targets, writer: impl for<'w> MakeWriter<'w> + Send + Sync + 'static) {
    let _ = tracing_subscriber::registry()
        .with(fmt::layer().with_writer(writer).log_internal_errors(false))
        .with(filter)
        .try_init();
}

/// Appends to the log file in the given directory, and rotates the file once it reaches [`MAX_FILE_BYTES`].
struct RotatingLog(PathBuf);

impl RotatingLog {
    fn open(&self) -> io::Result<File> {
        OpenOptions::new().append(true).create(true).mode(0o600).open(self.0.join(CURRENT_LOG_FILE))
    }
}

impl Write for RotatingLog {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut file = self.open()?;
        if file.metadata()?.len() >= MAX_FILE_BYTES {
            fs_err::rename(self.0.join(CURRENT_LOG_FILE), self.0.join(ROTATED_LOG_FILE))?;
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
    fn rotation_bounds_size_and_keeps_newest_lines() {
        const LINE_BYTES: usize = 8 << 10;
        let directory = tempfile::tempdir().unwrap();
        let mut log = RotatingLog(directory.path().to_owned());
        let lines: Vec<Vec<u8>> = (0..=u8::MAX).map(|byte| vec![byte; LINE_BYTES]).collect();
        for line in &lines {
            log.write_all(line).unwrap();
        }
        let contents = read_log(directory.path());
        let limit = MAX_FILE_BYTES as usize;
        assert!((limit..=2 * (limit + LINE_BYTES)).contains(&contents.len()), "{}", contents.len());
        assert!(lines.concat().ends_with(&contents));
    }

    #[test]
    fn logging_does_not_recreate_removed_directory() {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("removed");
        assert!(RotatingLog(directory.clone()).write_all(b"line\n").is_err());
        assert!(!directory.exists() && read_log(&directory).is_empty());
    }
}
