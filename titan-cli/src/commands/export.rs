//! `titan export`: prints the tasks of a batch and their outcomes as CSV or JSON.

use clap::Args;
use serde_json::json;
use titan_collections::SortedMap;
use titan_engine::json::format_line;
use titan_lifecycle::logs::results::csv_row;
use titan_lifecycle::logs::task_json::bytes_to_json;
use titan_manager::journal::{JobDisplayInfo, JournalEntry};
use titan_manager::{ControlCommand, ManagerRecord, TaskLifecycle, TaskOutcome};
use titan_proto::id::{JobId, TaskId};
use titan_store::view;
use titan_store::view::task_label;

use super::frontend;
use super::status::timestamp_json;
use crate::exit::CliError;
use crate::options::StorageOptions;

/// Export the tasks of a batch and their outcomes as CSV or JSON
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  titan export k3f9 > tasks.csv\n  titan export k3f9 --json | jq .state")]
pub(crate) struct ExportArgs {
    /// Batch ID, ID prefix or name
    #[arg(value_name = "BATCH")]
    batch: String,
    #[command(flatten)]
    storage: StorageOptions,
    /// Print CSV (RFC 4180) with a header row; this is the default
    #[arg(long, help_heading = "Output", conflicts_with = "json")]
    csv: bool,
    /// Print one JSON object per task
    #[arg(long, help_heading = "Output")]
    json: bool,
}

const CSV_HEADER: &str =
    "job,task,label,state,attempts,attempt,host,exit,signal,reason,ended,seconds,cpu_seconds,max_rss,outputs,values\n";

/// The outcome, input values and output files of a task, as recorded in the journal.
#[derive(Default)]
struct ExportedTask {
    outcome: Option<TaskOutcome>,
    /// Unix time at which the task finished. Only meaningful if `outcome` is set.
    finished_at_ms: u64,
    /// Run time as measured by the agent. Used if the outcome has no process statistics.
    run_time_us: Option<u64>,
    values: Vec<Vec<u8>>,
    /// Paths of the output files.
    outputs: Vec<Vec<u8>>,
}

/// All tasks of a batch, collected from its journal.
#[derive(Default)]
struct TaskTable {
    jobs: Vec<JobDisplayInfo>,
    /// Indexed by host ID.
    host_names: Vec<String>,
    task_counts: SortedMap<JobId, u32>,
    tasks: SortedMap<TaskId, ExportedTask>,
    /// Unix time at which the manager exited. `None` while a manager is running, including after the batch is resumed.
    manager_exited_at_ms: Option<u64>,
}

pub(super) fn run(args: &ExportArgs) -> Result<u8, CliError> {
    let local_copy = frontend::find_batch(&args.storage, Some(&args.batch))?.current_state()?;
    // For a detached batch, this path is a temporary download that exists until `local_copy` is dropped.
    let batch = &local_copy.batch;
    let mut table = TaskTable::default();
    view::read_journal(&batch.path, |entry| table.apply(entry))?;
    let mut output: Vec<u8> = if args.json { Vec::new() } else { CSV_HEADER.into() };
    for (&job, &task_count) in &table.task_counts {
        for task in (0..task_count).map(|index| TaskId { job, index }) {
            output.extend(if args.json { (table.json_line(task) + "\n").into_bytes() } else { table.csv_line(task) });
        }
    }
    crate::stdio::print(output)
}

impl TaskTable {
    /// Updates the table with the next journal entry.
    fn apply(&mut self, entry: JournalEntry) {
        match entry {
            JournalEntry::ManagerStarted { host_names, jobs, .. } => {
                (self.host_names, self.jobs, self.manager_exited_at_ms) = (host_names, jobs, None);
            }
            JournalEntry::Manager { record: ManagerRecord::JobGrown { job, task_count }, .. } => {
                self.task_counts.insert(job, task_count);
            }
            JournalEntry::Manager { record: ManagerRecord::TaskFinished { outcome, summary }, at_ms } => {
                let exported_task = self.tasks.entry(outcome.task).or_default();
                exported_task.run_time_us = summary.map(|summary| summary.run_time_us);
                exported_task.outcome = Some(outcome);
                exported_task.finished_at_ms = at_ms;
            }
            JournalEntry::Manager { record: ManagerRecord::ResultAccepted(result), .. } => {
                // A new result supersedes the output files of any earlier result.
                self.tasks.entry(result.task).or_default().outputs.clear();
            }
            JournalEntry::ValuesRead { task, values } => self.tasks.entry(task).or_default().values = values,
            JournalEntry::Manager { record: ManagerRecord::ValuesAppended { first_task, values, .. }, .. } => {
                first_task
                    .and_following()
                    .zip(values)
                    .for_each(|(task, values)| self.tasks.entry(task).or_default().values = values);
            }
            JournalEntry::FilesCommitted { task, files } => {
                // List only files and symlinks, which are the entries that have a content hash (blob ID).
                let files = files.into_iter().filter(|file| file.content.blob().is_some());
                self.tasks.entry(task).or_default().outputs.extend(files.map(|file| file.path));
            }
            JournalEntry::Reopened { task } => {
                // The task will run again, so discard everything except its input values.
                let values = std::mem::take(&mut self.tasks.entry(task).or_default().values);
                self.tasks.insert(task, ExportedTask { values, ..ExportedTask::default() });
            }
            JournalEntry::Manager {
                record: ManagerRecord::Control { control: ControlCommand::Retry(tasks), .. },
                ..
            } => {
                tasks.into_iter().for_each(|task| self.tasks.entry(task).or_default().outcome = None);
            }
            JournalEntry::HostAdded(host) => drop(host.add_to(&mut self.host_names)),
            JournalEntry::ManagerExited { at_ms, .. } => self.manager_exited_at_ms = Some(at_ms),
            JournalEntry::Downloaded { .. }
            | JournalEntry::Manager { .. }
            | JournalEntry::TaskIdentified { .. }
            | JournalEntry::TaskReported { .. }
            | JournalEntry::MoreJobs(_)
            | JournalEntry::Output(_)
            | JournalEntry::ServiceUpdated { .. }
            | JournalEntry::CancelRequested
            | JournalEntry::ServiceFilesChanged { .. }
            | JournalEntry::Timeline { .. } => {}
        }
    }

    fn host_name(&self, outcome: &TaskOutcome) -> Option<&str> {
        outcome.host.and_then(|host| self.host_names.get(host.0 as usize)).map(String::as_str)
    }

    /// Returns the time at which a task finished. Falls back to the manager's exit time if the task has no outcome.
    fn finish_time_ms(&self, exported_task: &ExportedTask) -> Option<u64> {
        exported_task.outcome.as_ref().map(|_| exported_task.finished_at_ms).or(self.manager_exited_at_ms)
    }

    /// Returns the name of a task's state.
    ///
    /// A task without an outcome is CANCELLED if the manager has exited. Otherwise it is PENDING, because the journal
    /// does not record whether a task is running.
    fn state_name(&self, outcome: Option<&TaskOutcome>) -> &'static str {
        match outcome.map(|outcome| outcome.state) {
            Some(TaskLifecycle::Completed) => "COMPLETED",
            Some(TaskLifecycle::Failed) => "FAILED",
            Some(_) => "CANCELLED",
            None if self.manager_exited_at_ms.is_some() => "CANCELLED",
            None => "PENDING",
        }
    }

    fn json_line(&self, task: TaskId) -> String {
        let empty_task = ExportedTask::default();
        let exported_task = self.tasks.get(&task).unwrap_or(&empty_task);
        let outcome = exported_task.outcome.as_ref();
        let process = outcome.and_then(|outcome| outcome.process);
        let wall_us = process.map(|process| process.wall_us).or(exported_task.run_time_us);
        format_line(
            "task",
            json!({
                "job": task.job.0,
                "task": task.index,
                "label": task_label(&self.jobs, task),
                "state": self.state_name(outcome),
                "attempts": outcome.map_or(0, |outcome| outcome.attempt_count),
                "attempt": outcome.and_then(|outcome| outcome.attempt).map(|attempt| attempt.to_string()),
                "host": outcome.and_then(|outcome| self.host_name(outcome)),
                "exit": process.and_then(|process| process.exit_code),
                "signal": process.and_then(|process| process.signal),
                "reason": outcome.and_then(|outcome| outcome.reason.as_deref()),
                "ended": self.finish_time_ms(exported_task).map(timestamp_json),
                "seconds": wall_us.map(|micros| micros as f64 / 1e6),
                "cpu_seconds": process.map(|process| process.cpu_us as f64 / 1e6),
                "max_rss": process.map(|process| process.max_rss_bytes),
                "outputs": exported_task.outputs.iter().map(|path| bytes_to_json(path)).collect::<Vec<_>>(),
                "values": exported_task.values.iter().map(|value| bytes_to_json(value)).collect::<Vec<_>>(),
            }),
        )
    }

    fn csv_line(&self, task: TaskId) -> Vec<u8> {
        let empty_task = ExportedTask::default();
        let exported_task = self.tasks.get(&task).unwrap_or(&empty_task);
        let outcome = exported_task.outcome.as_ref();
        let process = outcome.and_then(|outcome| outcome.process);
        let to_field = |value: Option<String>| value.unwrap_or_default().into_bytes();
        let format_seconds = |micros: u64| format!("{:.6}", micros as f64 / 1e6);
        let job_name = self.jobs.get(task.job.0 as usize).map(|job| job.name.clone());
        let outputs: Vec<&[u8]> = exported_task.outputs.iter().map(Vec::as_slice).collect();
        let mut fields: Vec<Vec<u8>> = vec![
            to_field(job_name),
            to_field(Some(task.index.to_string())),
            to_field(Some(task_label(&self.jobs, task))),
            to_field(Some(self.state_name(outcome).to_owned())),
            to_field(Some(outcome.map_or(0, |outcome| outcome.attempt_count).to_string())),
            to_field(outcome.and_then(|outcome| outcome.attempt).map(|attempt| attempt.to_string())),
            to_field(outcome.and_then(|outcome| self.host_name(outcome)).map(str::to_owned)),
            to_field(process.and_then(|process| process.exit_code).map(|code| code.to_string())),
            to_field(process.and_then(|process| process.signal).map(|signal| signal.to_string())),
            to_field(outcome.and_then(|outcome| outcome.reason.clone())),
            to_field(
                self.finish_time_ms(exported_task).and_then(|at_ms| timestamp_json(at_ms).as_str().map(str::to_owned)),
            ),
            to_field(process.map(|process| process.wall_us).or(exported_task.run_time_us).map(format_seconds)),
            to_field(process.map(|process| format_seconds(process.cpu_us))),
            to_field(process.map(|process| process.max_rss_bytes.to_string())),
            outputs.join(&b' '),
        ];
        // Each value gets its own column. The `values` column is present even if the task has no values.
        fields.extend(exported_task.values.iter().cloned());
        if exported_task.values.is_empty() {
            fields.push(Vec::new());
        }
        csv_row(&fields)
    }
}
