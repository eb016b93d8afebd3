//! Implements [`Frontend`], the interface through which batch lifecycle code prints messages and receives signals, for
//! the terminal. Also has helpers that create batch handles with that frontend.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use titan_config::Error;
use titan_config::text::{printable, printable_lines, shorten};
use titan_lifecycle::{BatchHandle, Frontend, StartOptions};
use titan_spec::batch::{Batch, BatchFileInfo, BatchKind};
use titan_store::StoredBatch;
use titan_store::naming::TaskNaming;
use titan_store::shutdown::ShutdownReceiver;
use titan_store::specification::{BatchSpecification, LegacySpecification};

use super::legacy_format;
use crate::batch::command_line;
use crate::exit::CliError;
use crate::options::StorageOptions;
use crate::signals::{self, SignalListener};
use crate::{progress, stdio};

struct TerminalFrontend;

/// Returns the frontend that uses this process's terminal.
pub(crate) fn terminal() -> Arc<dyn Frontend> {
    Arc::new(TerminalFrontend)
}

impl Frontend for TerminalFrontend {
    fn notice(&self, batch: &Batch, message: &str) {
        progress::print_startup_message(batch, message);
    }

    fn progress(&self, message: &str) {
        // Progress messages have the same format as warnings.
        self.warn(message);
    }

    fn warn(&self, message: &str) {
        stdio::print_stderr(&format!("titan: {}", printable_lines(message)));
    }

    fn warn_about(&self, batch: &Batch, message: &str) {
        self.notice(batch, message);
    }

    fn print(&self, line: &str) -> io::Result<()> {
        stdio::write_stdout(format!("{line}\n").as_bytes())
    }

    fn listen_for_shutdown(&self) -> Result<ShutdownReceiver, Error> {
        Ok(SignalListener::install()?.into_shutdown_receiver())
    }

    fn stop_listening(&self) {
        signals::restore_default_actions();
    }

    fn convert_legacy(&self, legacy: &LegacySpecification<'_>) -> Result<BatchSpecification, Error> {
        legacy_format::convert(legacy)
    }

    fn convert_legacy_hosts(&self, legacy: &LegacySpecification<'_>) -> Result<BatchSpecification, Error> {
        legacy_format::convert_hosts(legacy)
    }

    fn legacy_batch_file_info(&self, encoded_record: &[u8]) -> Option<BatchFileInfo> {
        legacy_format::batch_file_info(encoded_record)
    }
}

pub(crate) fn batch_handle(batch: StoredBatch) -> BatchHandle {
    BatchHandle::new(batch, terminal())
}

/// Returns the directory in which a batch was started, or `None` if its specification is unreadable.
pub(super) fn working_dir(batch: &StoredBatch) -> Option<PathBuf> {
    batch.specification(&legacy_format::convert_working_dir).ok().map(|specification| specification.batch.working_dir)
}

/// Names a batch that was chosen by default if it is from another directory, because the user may expect the most recent
/// batch of this one.
fn announce_other_directory(batch: &StoredBatch) {
    if let Some(dir) = working_dir(batch)
        && !dir.canonicalize().is_ok_and(|dir| std::env::current_dir().is_ok_and(|current_dir| current_dir == dir))
    {
        let name = shorten(batch.header.as_ref().map_or("", |header| &header.name));
        let dir = printable(&dir.to_string_lossy());
        stdio::print_stderr(&format!("titan: using batch {} ({name}) from another directory: {dir}", batch.id));
    }
}

/// Finds a batch by ID, ID prefix or name. Returns the most recent batch if `selector` is `None`.
pub(crate) fn find_batch(storage: &StorageOptions, selector: Option<&str>) -> Result<BatchHandle, CliError> {
    let handle = find_silently(storage, selector)?;
    if selector.is_none() {
        announce_other_directory(&handle.stored);
    }
    Ok(handle)
}

fn find_silently(storage: &StorageOptions, selector: Option<&str>) -> Result<BatchHandle, CliError> {
    Ok(BatchHandle::find(storage.batch_dir.as_deref(), selector, terminal())?)
}

/// Interprets the arguments `[BATCH] [TASK]`.
pub(crate) fn find_batch_and_task<'a>(
    storage: &StorageOptions,
    first: Option<&'a str>,
    second: Option<&'a str>,
) -> Result<(BatchHandle, Option<&'a str>), CliError> {
    if let (Some(selector), None) = (first, second)
        && let Some(latest) = latest_batch_if_task(storage, selector)
    {
        announce_other_directory(&latest.stored);
        return Ok((latest, first));
    }
    Ok((find_batch(storage, first)?, second))
}

/// Returns the most recent batch if `selector` names one of its tasks instead of a batch.
///
/// A selector is a batch's ID or name, or else a task of the most recent batch, or else a prefix of a batch's ID.
/// Prefixes come last because IDs are random: whether one starts with a job's name is a matter of chance.
pub(super) fn latest_batch_if_task(storage: &StorageOptions, selector: &str) -> Option<BatchHandle> {
    let batch = find_silently(storage, Some(selector));
    if batch.as_ref().is_ok_and(|handle| handle.stored.has_id_or_name(selector)) {
        return None;
    }
    let latest = find_silently(storage, None).ok()?;
    // Any other word is more likely a mistyped batch.
    let is_task_number = batch.is_err() && selector.bytes().all(|byte| byte.is_ascii_digit());
    let is_job_or_host =
        || latest.specification().is_ok_and(|stored| TaskNaming::is_job_or_host(&stored.batch, selector));
    let is_task = selector.contains(':') || is_task_number || is_job_or_host();
    is_task.then_some(latest)
}

/// Returns the default options for starting `batch` from the current command line.
pub(crate) fn start_options<'a>(storage: &'a StorageOptions, batch: &Batch) -> StartOptions<'a> {
    let private_variables =
        if let BatchKind::File(file) = &batch.kind { &file.private_variables } else { &BTreeSet::new() };
    StartOptions {
        batch_dir: storage.batch_dir.as_deref(),
        command_line: command_line::redacted_command_line(private_variables),
        ..StartOptions::default()
    }
}
