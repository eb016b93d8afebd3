//! The command line as a front end of the batch lifecycle.

use std::io;
use std::sync::Arc;

use titan_config::Error;
use titan_lifecycle::{BatchHandle, Frontend, StartOptions};
use titan_spec::batch::{Batch, FileMark};
use titan_store::Stored;
use titan_store::ending::Endings;
use titan_store::specification::{Earlier, Specification};

use super::legacy_format;
use crate::batch::command_line;
use crate::exit::Failure;
use crate::options::StateArgs;
use crate::signals::{self, Signals};
use crate::{progress, tell};

struct Terminal;

pub(crate) fn terminal() -> Arc<dyn Frontend> {
    Arc::new(Terminal)
}

impl Frontend for Terminal {
    fn notice(&self, batch: &Batch, message: &str) {
        progress::announce(batch, message);
    }

    fn progress(&self, message: &str) {
        self.warn(message);
    }

    fn warn(&self, message: &str) {
        tell::to_stderr(&format!("titan: {message}"));
    }

    fn print(&self, line: &str) -> io::Result<()> {
        tell::write_stdout(format!("{line}\n").as_bytes())
    }

    fn listen(&self) -> Result<Endings, Error> {
        Ok(Signals::listen()?.into_endings())
    }

    fn stop_listening(&self) {
        signals::restore_default_actions();
    }

    fn convert(&self, earlier: &Earlier<'_>) -> Result<Specification, Error> {
        legacy_format::convert(earlier)
    }

    fn convert_hosts(&self, earlier: &Earlier<'_>) -> Result<Specification, Error> {
        legacy_format::convert_hosts(earlier)
    }

    fn file_mark(&self, body: &[u8]) -> Option<FileMark> {
        legacy_format::file_mark(body)
    }
}

pub(crate) fn handle(batch: Stored) -> BatchHandle {
    BatchHandle::new(batch, terminal())
}

/// Finds a batch by its ID, a prefix of that or its name. The default is the most recent batch.
pub(crate) fn find(state: &StateArgs, name: Option<&str>) -> Result<BatchHandle, Failure> {
    Ok(BatchHandle::find(state.batch_dir.as_deref(), name, terminal())?)
}

pub(crate) fn start_options(state: &StateArgs) -> StartOptions<'_> {
    StartOptions { batch_dir: state.batch_dir.as_deref(), shown: command_line::shown(), ..StartOptions::default() }
}
