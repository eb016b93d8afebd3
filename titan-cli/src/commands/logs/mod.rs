//! `titan logs`: shows the events of a batch, the output of a task, or the log of a service.
//!
//! This module defines the arguments and prints task output. The submodules print the other kinds of logs:
//!
//! - [`attempts`]: the output of attempts that did not complete.
//! - [`events`]: the events in the journal.
//! - [`managers`]: the diagnostic logs of manager replicas.
//! - [`services`]: the logs of service replicas.

mod attempts;
mod events;
mod managers;
mod services;

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;
use std::time::Duration;

use clap::Args;
use serde_json::json;
use titan_collections::SortedMap;
use titan_config::text::printable;
use titan_control::client::{BatchClient, DetachedBatchSnapshot};
use titan_manager::ManagerRecord;
use titan_manager::journal::{JournalEntry, RecoveredState};
use titan_proto::capture::{CaptureChannel, RecordSplitter};
use titan_proto::id::{AttemptId, TaskId};
use titan_store::owner::BatchOwner;
use titan_store::progress::BatchProgress;
use titan_store::spool::{StoredResult, retained_output};
use titan_store::view::task_label;
use titan_store::{BatchStore, StoredBatch, view};

use self::services::ServiceLogs;
use super::frontend;
use super::status::wait_for_next_poll;
use crate::exit::{self, CliError};
use crate::options::StorageOptions;
use crate::signals::SignalListener;

/// Show the event log of a batch, or the stdout and stderr of a task or service
#[derive(Debug, Args)]
#[command(after_help = LOGS_EXAMPLES)]
pub(crate) struct LogsArgs {
    /// Batch ID, ID prefix or name
    #[arg(value_name = "BATCH")]
    batch: String,
    /// Task number, JOB:NUMBER or service name [default: show the event log]
    #[arg(value_name = "TASK")]
    task: Option<String>,
    /// Keep printing new events or output until the batch finishes
    #[arg(short, long)]
    follow: bool,
    /// Show the output of every attempt of the task, not only of the last one
    #[arg(long, requires = "task", conflicts_with = "follow")]
    all_attempts: bool,
    /// Show the diagnostic log of each manager replica of a detached batch
    #[arg(long, conflicts_with_all = ["task", "follow"])]
    managers: bool,
    #[command(flatten)]
    storage: StorageOptions,
    /// Print one JSON object per line
    #[arg(long, help_heading = "Output")]
    json: bool,
}

const LOGS_EXAMPLES: &str = "\
Examples:
  titan logs k3f9            Show the events of batch k3f9, including each failure's exit code
  titan logs -f k3f9         Follow the events until the batch finishes
  titan logs k3f9 17         Show the stdout and stderr of task 17
  titan logs video stamp:7   Show the output of task 7 of job 'stamp' in batch 'video'
  titan logs -f k3f9 db      Follow the log of service 'db'

'titan status' shows the most recent batch's ID and failed tasks; 'titan batches' lists
all batches. Retry failed tasks with 'titan resume BATCH --retry-failed'.";

/// Polling interval of `--follow` for a local batch.
const LOCAL_POLL_INTERVAL: Duration = Duration::from_millis(300);
/// Polling interval of `--follow` for a detached batch that is managed by remote hosts.
const REMOTE_POLL_INTERVAL: Duration = Duration::from_secs(2);
const READ_BUFFER_BYTES: usize = 64 << 10;

pub(super) fn run(args: &LogsArgs) -> Result<u8, CliError> {
    let store = BatchStore::locate_existing(args.storage.batch_dir.as_deref())?;
    // A number without a task argument was probably meant as a task, so the hint explains the syntax.
    let batch = store.resolve(&args.batch).map_err(|error| match (&args.task, args.batch.parse::<u32>()) {
        (None, Ok(task_number)) => error
            .with_hint(format!("to show task {task_number}, also specify its batch: titan logs BATCH {task_number}")),
        _ => error,
    })?;
    if args.managers {
        return titan_engine::runtime::block_on(managers::print_logs(&batch, args.json));
    }
    let source = LogSource::new(batch)?;
    match &args.task {
        Some(selector) => titan_engine::runtime::block_on(print_task_output(args, source, selector)),
        None => titan_engine::runtime::block_on(events::print_events(args, source)),
    }
}

/// Locates a batch's logs. They are in the batch directory or, for a detached batch, in a *snapshot*: a temporary
/// directory with a copy of the data on the hosts.
struct LogSource {
    batch: StoredBatch,
    snapshot: Option<DetachedBatchSnapshot>,
}

impl LogSource {
    fn new(batch: StoredBatch) -> Result<Self, CliError> {
        let snapshot = frontend::batch_handle(batch.clone()).current_state()?.snapshot;
        Ok(Self { batch, snapshot })
    }

    /// Returns the batch, with its path pointing to the snapshot if there is one.
    fn readable_batch(&self) -> StoredBatch {
        let path = self.snapshot.as_ref().map_or(&self.batch.path, |snapshot| &snapshot.path);
        StoredBatch { path: path.clone(), ..self.batch.clone() }
    }

    fn is_running(&self) -> bool {
        match &self.snapshot {
            Some(snapshot) => BatchProgress::read(&snapshot.path).is_none_or(|progress| progress.end_marker.is_none()),
            None => !matches!(BatchOwner::detect(&self.batch.path), BatchOwner::Unowned),
        }
    }

    /// Waits for one polling interval, then refreshes the snapshot. Returns `false` if a signal arrives first.
    async fn wait_and_refresh(&mut self, signals: &mut SignalListener) -> Result<bool, CliError> {
        let interval = if self.snapshot.is_some() { REMOTE_POLL_INTERVAL } else { LOCAL_POLL_INTERVAL };
        if !wait_for_next_poll(signals, interval, &self.batch).await {
            return Ok(false);
        }
        // Drop the old snapshot first. Dropping it deletes its directory, which the new snapshot reuses.
        self.snapshot = None;
        self.snapshot = BatchClient::new(&self.batch).snapshot().await?;
        Ok(true)
    }
}

/// Prints the output of a task or service. With `--follow`, keeps printing until the task or batch finishes.
async fn print_task_output(args: &LogsArgs, mut source: LogSource, selector: &str) -> Result<u8, CliError> {
    let mut signals = SignalListener::install()?;
    let recovered_state = view::recover_state(&source.readable_batch().path)?;
    let task = find_task(&recovered_state, selector)?;
    if let Some(logs) = find_service_logs(&source.readable_batch().path, &recovered_state, selector, task) {
        return print_service_logs(args, source, logs, signals).await;
    }
    let mut has_printed = args.all_attempts
        && attempts::print_incomplete_attempts(&source, task, /* max_attempts */ usize::MAX, args.json)?;
    // One printer per output file, by the key in `OpenedTaskOutput::keyed_file`.
    let mut printers: SortedMap<String, TaskOutputPrinter> = SortedMap::new();
    loop {
        let is_running = source.is_running();
        let batch = source.readable_batch();
        let final_attempt = find_final_attempt(&batch, task)?;
        let output = open_task_output(&source, task, final_attempt);
        let is_final = output.is_final;
        if let Some((file_key, file)) = output.keyed_file {
            // The same output can reappear in a different file: it may be moved when the task finishes, and each
            // snapshot has a new copy. Skip the bytes that were already printed from the previous file.
            let previous_file_bytes =
                printers.values().next_back().filter(|_| is_final).map(|printer| printer.read_bytes);
            let previous_snapshot_bytes =
                source.snapshot.as_ref().and_then(|_| printers.remove(&file_key)).map(|printer| printer.read_bytes);
            let printed_bytes = previous_snapshot_bytes.or(previous_file_bytes).unwrap_or_default();
            let new_printer = || TaskOutputPrinter {
                file,
                splitter: RecordSplitter::default(),
                read_bytes: [0, 0],
                skip_bytes: printed_bytes,
            };
            printers.entry(file_key).or_insert_with(new_printer).print_new_output(args.json, task)?;
        }
        if !args.follow || is_final || !is_running {
            has_printed |= !printers.is_empty();
            // If there is neither output nor a final attempt, fall back to the last attempt that did not complete.
            if !has_printed
                && (final_attempt.is_some()
                    || !attempts::print_incomplete_attempts(&source, task, /* max_attempts */ 1, args.json)?)
            {
                explain_missing_output(&batch, &recovered_state, task);
            }
            return Ok(exit::SUCCESS);
        }
        if !source.wait_and_refresh(&mut signals).await? {
            return Ok(exit::SUCCESS);
        }
    }
}

/// Returns the log of one service replica if `selector` is `JOB:N`, and the logs of all replicas otherwise.
///
/// Returns `None` if the task has no service log.
fn find_service_logs(
    batch_dir: &Path,
    recovered_state: &RecoveredState,
    selector: &str,
    task: TaskId,
) -> Option<ServiceLogs> {
    let job_tasks = (0..recovered_state.task_count(task.job)).map(|index| TaskId { index, ..task });
    let selected_tasks = job_tasks.filter(|candidate| !selector.contains(':') || *candidate == task);
    ServiceLogs::find(batch_dir, selected_tasks.map(|task| (task, task_label(&recovered_state.job_display_info, task))))
}

async fn print_service_logs(
    args: &LogsArgs,
    mut source: LogSource,
    mut logs: ServiceLogs,
    mut signals: SignalListener,
) -> Result<u8, CliError> {
    loop {
        let is_last_poll = !args.follow || !source.is_running();
        logs.print_new_output(&source.readable_batch().path, args.json, is_last_poll)?;
        if is_last_poll || !source.wait_and_refresh(&mut signals).await? {
            return Ok(exit::SUCCESS);
        }
    }
}

fn explain_missing_output(batch: &StoredBatch, recovered_state: &RecoveredState, task: TaskId) {
    let label = task_label(&recovered_state.job_display_info, task);
    let explanation = match recovered_state.is_reported(task) {
        true => {
            "has no stored output: either the task printed nothing, or its output exceeded the log size limit (use \
             --results DIR to save all output)"
        }
        false if recovered_state.has_finished(task) => "has no output",
        false => "has no output yet",
    };
    crate::stdio::print_stderr(&format!("titan: task {} of batch {} {explanation}", printable(&label), batch.id));
}

/// The file that currently holds a task's output.
struct OpenedTaskOutput {
    /// A key that identifies the file across polls, and the open file. `None` if there is no output.
    keyed_file: Option<(String, StoredResult)>,
    /// Whether the file is the task's final result, so that no more output will follow.
    is_final: bool,
}

/// Returns the attempt that finished a task, or `None` if the task is unfinished or has no result.
fn find_final_attempt(batch: &StoredBatch, task: TaskId) -> Result<Option<AttemptId>, CliError> {
    let mut final_attempt = None;
    view::read_journal(&batch.path, |entry| match entry {
        JournalEntry::Manager { record: ManagerRecord::TaskFinished { outcome, .. }, .. } if outcome.task == task => {
            final_attempt = outcome.attempt.filter(|_| outcome.has_result);
        }
        JournalEntry::Reopened { task: reopened_task } if reopened_task == task => final_attempt = None,
        _ => {}
    })?;
    Ok(final_attempt)
}

/// Opens the task's final result if there is one, and otherwise the partial output of its running attempt.
fn open_task_output(source: &LogSource, task: TaskId, final_attempt: Option<AttemptId>) -> OpenedTaskOutput {
    let batch = source.readable_batch();
    let open_result_in = |batch_dir: &Path| {
        // A result waits in the `spool` subdirectory until Titan has reported it to the user.
        let open_unreported =
            || File::open(batch_dir.join("spool").join(task.to_string())).ok().map(StoredResult::OnDisk);
        retained_output::open(batch_dir, task, final_attempt).or_else(open_unreported)
    };
    // A snapshot omits results that were already downloaded, so fall back to the local batch directory.
    let open_local = || source.snapshot.as_ref().and(final_attempt).and_then(|_| open_result_in(&source.batch.path));
    if let Some(file) = open_result_in(&batch.path).or_else(open_local) {
        // The key is arbitrary, but must differ from the attempt IDs that are the keys of partial output.
        return OpenedTaskOutput { keyed_file: Some(("kept".to_owned(), file)), is_final: true };
    }
    let progress = BatchProgress::read(&batch.path).unwrap_or_default();
    let mut running_tasks = progress.workers.iter().flat_map(|worker| &worker.running);
    let running_task =
        running_tasks.find(|running_task| (running_task.job, running_task.task) == (task.job.0, task.index));
    // `open_discarded` also opens the partial output of an attempt that is still running.
    let keyed_file = running_task.and_then(|running_task| {
        Some((
            running_task.attempt.clone(),
            retained_output::open_discarded(&batch.path, AttemptId::parse(&running_task.attempt)?)?,
        ))
    });
    OpenedTaskOutput { keyed_file, is_final: false }
}

/// Incrementally prints a task's output file, which may still be growing.
struct TaskOutputPrinter {
    file: StoredResult,
    /// Splits the file into records, each of which holds a chunk of stdout, of stderr, or of an output file.
    splitter: RecordSplitter,
    /// Number of stdout and stderr bytes read so far, including skipped bytes.
    read_bytes: [usize; 2],
    /// Number of stdout and stderr bytes that remain to be skipped because they were already printed.
    skip_bytes: [usize; 2],
}

impl TaskOutputPrinter {
    /// Prints the output that was appended since the last call.
    fn print_new_output(&mut self, as_json: bool, task: TaskId) -> Result<(), CliError> {
        let mut buffer = vec![0; READ_BUFFER_BYTES];
        loop {
            let length = self.file.read(&mut buffer).map_err(|error| read_error(&error))?;
            if length == 0 {
                return Ok(());
            }
            let mut print_result = Ok(());
            let Self { splitter, read_bytes, skip_bytes, .. } = self;
            let split_result = splitter.push(&buffer[..length], |channel, bytes| {
                let stream_index = match channel {
                    CaptureChannel::Stdout => 0,
                    CaptureChannel::Stderr => 1,
                    CaptureChannel::Entry | CaptureChannel::Content => return,
                };
                let skipped_len = skip_bytes[stream_index].min(bytes.len());
                skip_bytes[stream_index] -= skipped_len;
                read_bytes[stream_index] += bytes.len();
                if print_result.is_ok() && skipped_len < bytes.len() {
                    print_result = print_chunk(stream_index, &bytes[skipped_len..], as_json, task);
                }
            });
            print_result?;
            split_result.map_err(|error| read_error(&io::Error::other(error)))?;
        }
    }
}

/// Prints a chunk of task output. `stream_index` is 0 for stdout and 1 for stderr.
fn print_chunk(stream_index: usize, bytes: &[u8], as_json: bool, task: TaskId) -> Result<(), CliError> {
    if as_json {
        let stream_name = ["stdout", "stderr"][stream_index];
        let text = titan_lifecycle::logs::task_json::bytes_to_json(bytes);
        let object = json!({ "job": task.job.0, "task": task.index, "stream": stream_name, "text": text });
        return crate::stdio::print_json("output", object).map(drop);
    }
    if stream_index == 1 {
        let _ = io::stderr().write_all(bytes);
        return Ok(());
    }
    crate::stdio::print(bytes).map(drop)
}

fn read_error(error: &io::Error) -> CliError {
    CliError::new(exit::CANNOT_WRITE, format!("cannot read the task's output: {error}"))
}

/// Resolves a task selector such as `17`, `JOB` or `JOB:17`.
pub(super) fn find_task(recovered_state: &RecoveredState, selector: &str) -> Result<TaskId, CliError> {
    Ok(view::find_task(&recovered_state.job_display_info, |job| recovered_state.task_count(job), selector)?)
}
