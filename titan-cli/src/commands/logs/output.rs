//! Prints the stdout and stderr of a task's attempts, which may still be growing.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};

use serde_json::json;
use titan_config::templates::shell::quote_for_message;
use titan_config::text::printable;
use titan_lifecycle::BatchReader;
use titan_manager::TaskLifecycle;
use titan_proto::capture::{CaptureChannel, RecordSplitter};
use titan_proto::id::{AttemptId, TaskId};
use titan_store::history::{AttemptRecord, OutputExtent, TaskView};
use titan_store::json::bytes_to_json;
use titan_store::spool::StoredResult;

use super::{LogsArgs, READ_BUFFER_BYTES, read_error, wait_and_refresh};
use crate::exit::{self, CliError};
use crate::signals::SignalListener;
use crate::stdio::{print, print_json, print_stderr};

/// Prints the output of a task. With `--follow`, keeps printing until the task finishes or the batch stops.
pub(super) async fn print_task_output(
    args: &LogsArgs,
    reader: &mut BatchReader,
    task: TaskId,
    signals: &mut SignalListener,
) -> Result<u8, CliError> {
    if print_reused_output(reader, task, args.json)? {
        return Ok(exit::SUCCESS);
    }
    if args.all_attempts {
        load_outputs(reader, task, |_, _| true).await?;
    }
    let has_earlier_output = args.all_attempts && print_earlier_attempts(reader, task, usize::MAX, args.json)?;
    let mut printers: BTreeMap<Option<AttemptId>, AttemptPrinter> = BTreeMap::new();
    loop {
        load_outputs(reader, task, |view, attempt| is_current(view, attempt) || printers.contains_key(&attempt.id))
            .await?;
        let view = reader.history().task(task);
        for attempt in view.attempts() {
            // An attempt that has been replaced since the last poll may have more output.
            if is_current(&view, attempt) || printers.contains_key(&attempt.id) {
                if !printers.contains_key(&attempt.id) && (has_earlier_output || !printers.is_empty()) {
                    print_heading(reader, attempt, "the latest one");
                }
                printers.entry(attempt.id).or_default().print_new_output(reader, attempt, args.json)?;
            }
        }
        if !args.follow || view.has_finished() || !reader.is_running() {
            break;
        }
        if !wait_and_refresh(reader, signals).await? {
            return Ok(exit::SUCCESS);
        }
    }
    if print_reused_output(reader, task, args.json)? {
        return Ok(exit::SUCCESS);
    }
    let has_output = has_earlier_output || printers.values().any(|printer| printer.output.is_some());
    let has_result = reader.history().task(task).attempt.is_some_and(|attempt| attempt.has_result);
    if !has_output && !has_result {
        load_latest_output(reader, task).await?;
    }
    let view = reader.history().task(task);
    if !has_output && (has_result || !print_earlier_attempts(reader, task, 1, args.json)?) {
        let is_kernel = reader.history().job(task.job).is_some_and(|job| !job.is_command());
        let explanation = match view.state {
            _ if is_kernel => "has no output, because the tasks of a kernel print nothing",
            TaskLifecycle::Completed | TaskLifecycle::Failed if has_result => {
                "printed nothing, unless the batch had already reached its log size limit"
            }
            _ if view.has_finished() => "has no output",
            _ => "has no output yet",
        };
        print_stderr(&format!("titan: task {} of batch {} {explanation}", view.id(), reader.stored.id));
    }
    Ok(exit::SUCCESS)
}

/// If a command's task was reused, prints the output of the attempt that made its result, and returns `true`.
fn print_reused_output(reader: &BatchReader, task: TaskId, as_json: bool) -> Result<bool, CliError> {
    let view = reader.history().task(task);
    if !view.is_reused() || reader.history().job(task.job).is_some_and(|job| !job.is_command()) {
        return Ok(false);
    }
    let subject = format!("titan: task {} of batch {} was reused", view.id(), reader.stored.id);
    let Some((origin, file)) =
        view.reused_from().and_then(|origin| Some((origin, reader.open_original_output(origin)?)))
    else {
        let job = quote_for_message(view.job_name().as_bytes());
        print_stderr(&format!(
            "{subject}, and no output of its original run is stored\n  hint: to run it again, use: titan batch --force {job}"
        ));
        return Ok(true);
    };
    print_stderr(&format!("{subject}; this is its output from batch {}:", printable(&origin.batch.id)));
    let output = Some(OpenOutput { file, splitter: RecordSplitter::default(), read_bytes: [0, 0] });
    AttemptPrinter { output, ..AttemptPrinter::default() }.print_rest_of_file(reader, task, as_json)?;
    Ok(true)
}

/// Downloads the output of some of a task's attempts, if the batch is detached.
async fn load_outputs(
    reader: &mut BatchReader,
    task: TaskId,
    is_wanted: impl Fn(&TaskView<'_>, &AttemptRecord) -> bool,
) -> Result<(), CliError> {
    let load = reader.load_outputs(|history| {
        let view = history.task(task);
        let attempts = view.attempts().into_iter().filter(|attempt| is_wanted(&view, attempt));
        attempts.map(|attempt| (attempt, OutputExtent::Whole)).collect()
    });
    Ok(load.await?)
}

/// Downloads the output of the last attempt of a task that has any.
async fn load_latest_output(reader: &mut BatchReader, task: TaskId) -> Result<(), CliError> {
    let attempts: Vec<AttemptRecord> = reader.history().task(task).attempts().into_iter().cloned().collect();
    for latest in attempts.iter().rev() {
        load_outputs(reader, task, |_, attempt| attempt.id == latest.id).await?;
        if reader.open_output(latest).is_some() {
            break;
        }
    }
    Ok(())
}

/// Returns `true` if the attempt is running, or has produced the task's result.
fn is_current(task: &TaskView<'_>, attempt: &AttemptRecord) -> bool {
    task.attempt.is_some_and(|current| current.id == attempt.id) && (attempt.is_live() || attempt.has_result)
}

/// Prints the last `max_attempts` attempts that have output and are not current. Returns `false` if there is none.
fn print_earlier_attempts(
    reader: &BatchReader,
    task: TaskId,
    max_attempts: usize,
    as_json: bool,
) -> Result<bool, CliError> {
    let task = reader.history().task(task);
    let newest_first = task.attempts().into_iter().rev().filter(|attempt| !is_current(&task, attempt));
    let attempts: Vec<_> =
        newest_first.filter(|attempt| reader.open_output(attempt).is_some()).take(max_attempts).collect();
    for attempt in attempts.iter().rev() {
        print_heading(reader, attempt, attempt.status.describe());
        AttemptPrinter::default().print_new_output(reader, attempt, as_json)?;
    }
    Ok(!attempts.is_empty())
}

fn print_heading(reader: &BatchReader, attempt: &AttemptRecord, remark: &str) {
    let id = attempt.id.map(|id| format!(" {id}")).unwrap_or_default();
    let host_name = printable(reader.history().host_name(attempt.host));
    print_stderr(&format!("titan: output of attempt{id} on {host_name}, {remark}:"));
}

/// Incrementally prints the output of one attempt.
#[derive(Default)]
struct AttemptPrinter {
    output: Option<OpenOutput>,
    /// Whether `output` was opened after the attempt had ended.
    is_final: bool,
    /// Number of stdout and stderr bytes that have been printed.
    printed_bytes: [usize; 2],
}

struct OpenOutput {
    file: StoredResult,
    /// Splits the file into records, each of which holds a chunk of stdout, of stderr, or of an output file.
    splitter: RecordSplitter,
    /// Number of stdout and stderr bytes that have been read from the file.
    read_bytes: [usize; 2],
}

impl AttemptPrinter {
    fn print_new_output(
        &mut self,
        reader: &BatchReader,
        attempt: &AttemptRecord,
        as_json: bool,
    ) -> Result<(), CliError> {
        self.print_rest_of_file(reader, attempt.task, as_json)?;
        // When an attempt ends, the rest of a small output is stored in another file.
        if !self.is_final && (self.output.is_none() || !attempt.is_live()) {
            let Some(file) = reader.open_output(attempt) else { return Ok(()) };
            self.output = Some(OpenOutput { file, splitter: RecordSplitter::default(), read_bytes: [0, 0] });
            self.is_final = !attempt.is_live();
            self.print_rest_of_file(reader, attempt.task, as_json)?;
        }
        Ok(())
    }

    fn print_rest_of_file(&mut self, reader: &BatchReader, task: TaskId, as_json: bool) -> Result<(), CliError> {
        let Some(OpenOutput { file, splitter, read_bytes }) = &mut self.output else { return Ok(()) };
        let mut buffer = vec![0; READ_BUFFER_BYTES];
        loop {
            let length = file.read(&mut buffer).map_err(|error| read_error(&error))?;
            if length == 0 {
                return Ok(());
            }
            let mut print_result = Ok(());
            let split_result = splitter.push(&buffer[..length], |channel, bytes| {
                let stream_index = match channel {
                    CaptureChannel::Stdout => 0,
                    CaptureChannel::Stderr => 1,
                    CaptureChannel::Entry
                    | CaptureChannel::Content
                    | CaptureChannel::Kept
                    | CaptureChannel::ContentFile => return,
                };
                let printed_bytes = &mut self.printed_bytes[stream_index];
                let new_bytes = &bytes[(*printed_bytes - read_bytes[stream_index]).min(bytes.len())..];
                read_bytes[stream_index] += bytes.len();
                *printed_bytes += new_bytes.len();
                if print_result.is_ok() && !new_bytes.is_empty() {
                    print_result = print_chunk(channel, new_bytes, as_json.then(|| reader.history().task(task)));
                }
            });
            print_result?;
            split_result.map_err(|error| read_error(&io::Error::other(error)))?;
        }
    }
}

/// Prints a chunk of output on the stream that it came from, or as JSON if the task is given.
fn print_chunk(channel: CaptureChannel, bytes: &[u8], json_task: Option<TaskView<'_>>) -> Result<(), CliError> {
    let is_stdout = channel == CaptureChannel::Stdout;
    match json_task {
        Some(view) => {
            let stream = if is_stdout { "stdout" } else { "stderr" };
            let TaskId { job, index } = view.task;
            let id = view.id().to_string();
            print_json(
                "output",
                json!({ "id": id, "job": job.0, "task": index, "stream": stream, "text": bytes_to_json(bytes) }),
            )?;
        }
        None if is_stdout => {
            print(bytes)?;
        }
        None => {
            let _ = io::stderr().write_all(bytes);
        }
    }
    Ok(())
}
