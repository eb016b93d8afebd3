//! `titan export`: prints the tasks of a batch and their outcomes as CSV or JSON.

use clap::Args;
use serde_json::json;
use titan_collections::SortedMap;
use titan_engine::json::format_line;
use titan_lifecycle::logs::results::csv_row;
use titan_lifecycle::logs::task_json::bytes_to_json;
use titan_manager::journal::{JobName, JournalEntry};
use titan_manager::{ControlCommand, ManagerRecord, TaskLifecycle, TaskOutcome};
use titan_proto::id::{JobId, TaskId};
use titan_store::view;
use titan_store::view::task_label;

use super::frontend;
use super::status::timestamp_json;
use crate::exit::CliError;
use crate::options::StateArgs;

/// Export the tasks of a batch and their outcomes as CSV or JSON
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  titan export k3f9 > tasks.csv\n  titan export k3f9 --json | jq .state")]
pub(crate) struct ExportArgs {
    /// Batch ID, ID prefix or name
    #[arg(value_name = "BATCH")]
    batch: String,
    #[command(flatten)]
    state: StateArgs,
    /// Print CSV (RFC 4180) with a header row; this is the default
    #[arg(long, help_heading = "Output", conflicts_with = "json")]
    csv: bool,
    /// Print one JSON object per task
    #[arg(long, help_heading = "Output")]
    json: bool,
}

const CSV_HEADER: &str =
    "job,task,label,state,attempts,attempt,host,exit,signal,reason,ended,seconds,cpu_seconds,max_rss,outputs,values\n";

/// The outcome, values and outputs of a task, as recorded in the journal.
#[derive(Default)]
struct TaskRow {
    outcome: Option<TaskOutcome>,
    finished_at_ms: u64,
    compute_us: Option<u64>,
    values: Vec<Vec<u8>>,
    outputs: Vec<Vec<u8>>,
}

/// All tasks of a batch, collected from its journal.
#[derive(Default)]
struct TaskTable {
    jobs: Vec<JobName>,
    hosts: Vec<String>,
    task_counts: SortedMap<JobId, u32>,
    rows: SortedMap<TaskId, TaskRow>,
    /// Unix time at which the manager exited. `None` if it is still running, or if the batch has been resumed since.
    exited_at_ms: Option<u64>,
}

pub(super) fn run(args: &ExportArgs) -> Result<u8, CliError> {
    let state = frontend::find_batch(&args.state, Some(&args.batch))?.current_state()?;
    let batch = &state.batch;
    let mut table = TaskTable::default();
    view::read_journal(&batch.path, |entry| table.apply(entry))?;
    let mut output: Vec<u8> = if args.json { Vec::new() } else { CSV_HEADER.into() };
    for (&job, &task_count) in &table.task_counts {
        for task in (0..task_count).map(|index| TaskId { job, index }) {
            output.extend(if args.json { (table.json_line(task) + "\n").into_bytes() } else { table.csv_row(task) });
        }
    }
    crate::stdio::print(output)
}

impl TaskTable {
    fn apply(&mut self, entry: JournalEntry) {
        match entry {
            JournalEntry::ManagerStarted { hosts, jobs, .. } => {
                (self.hosts, self.jobs, self.exited_at_ms) = (hosts, jobs, None);
            }
            JournalEntry::Manager { record: ManagerRecord::JobGrown { job, task_count }, .. } => {
                self.task_counts.insert(job, task_count);
            }
            JournalEntry::Manager { record: ManagerRecord::TaskFinished { outcome, summary }, at_ms } => {
                let row = self.rows.entry(outcome.task).or_default();
                row.compute_us = summary.map(|summary| summary.compute_us);
                row.outcome = Some(outcome);
                row.finished_at_ms = at_ms;
            }
            JournalEntry::Manager { record: ManagerRecord::ResultAccepted(result), .. } => {
                self.rows.entry(result.task).or_default().outputs.clear();
            }
            JournalEntry::ValuesRead { task, values } => self.rows.entry(task).or_default().values = values,
            JournalEntry::Manager { record: ManagerRecord::ValuesAppended { first_task, values, .. }, .. } => {
                first_task
                    .and_following()
                    .zip(values)
                    .for_each(|(task, values)| self.rows.entry(task).or_default().values = values);
            }
            JournalEntry::FilesCommitted { task, files } => {
                let files = files.into_iter().filter(|file| file.content.blob().is_some());
                self.rows.entry(task).or_default().outputs.extend(files.map(|file| file.path));
            }
            JournalEntry::Reopened { task } => {
                let values = std::mem::take(&mut self.rows.entry(task).or_default().values);
                self.rows.insert(task, TaskRow { values, ..TaskRow::default() });
            }
            JournalEntry::Manager {
                record: ManagerRecord::Control { control: ControlCommand::Retry(tasks), .. },
                ..
            } => {
                tasks.into_iter().for_each(|task| self.rows.entry(task).or_default().outcome = None);
            }
            JournalEntry::HostAdded(host) => drop(host.add_to(&mut self.hosts)),
            JournalEntry::ManagerExited { at_ms, .. } => self.exited_at_ms = Some(at_ms),
            JournalEntry::Downloaded { .. }
            | JournalEntry::Manager { .. }
            | JournalEntry::TaskIdentified { .. }
            | JournalEntry::TaskReported { .. }
            | JournalEntry::MoreJobs(_)
            | JournalEntry::Output(_)
            | JournalEntry::ServiceUpdated { .. }
            | JournalEntry::CancelRequested
            | JournalEntry::ServiceFiles { .. }
            | JournalEntry::Timeline { .. } => {}
        }
    }

    fn host_name(&self, outcome: &TaskOutcome) -> Option<&str> {
        outcome.host.and_then(|host| self.hosts.get(host.0 as usize)).map(String::as_str)
    }

    /// Returns the time at which a task finished. Falls back to the manager's exit time if the task has no outcome.
    fn finished_at_ms(&self, row: &TaskRow) -> Option<u64> {
        row.outcome.as_ref().map(|_| row.finished_at_ms).or(self.exited_at_ms)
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
            None if self.exited_at_ms.is_some() => "CANCELLED",
            None => "PENDING",
        }
    }

    fn json_line(&self, task: TaskId) -> String {
        let empty_row = TaskRow::default();
        let row = self.rows.get(&task).unwrap_or(&empty_row);
        let outcome = row.outcome.as_ref();
        let process = outcome.and_then(|outcome| outcome.process);
        let wall_us = process.map(|process| process.wall_us).or(row.compute_us);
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
                "ended": self.finished_at_ms(row).map(timestamp_json),
                "seconds": wall_us.map(|us| us as f64 / 1e6),
                "cpu_seconds": process.map(|process| process.cpu_us as f64 / 1e6),
                "max_rss": process.map(|process| process.max_rss_bytes),
                "outputs": row.outputs.iter().map(|path| bytes_to_json(path)).collect::<Vec<_>>(),
                "values": row.values.iter().map(|value| bytes_to_json(value)).collect::<Vec<_>>(),
            }),
        )
    }

    fn csv_row(&self, task: TaskId) -> Vec<u8> {
        let empty_row = TaskRow::default();
        let row = self.rows.get(&task).unwrap_or(&empty_row);
        let outcome = row.outcome.as_ref();
        let process = outcome.and_then(|outcome| outcome.process);
        let to_field = |value: Option<String>| value.unwrap_or_default().into_bytes();
        let format_seconds = |us: u64| format!("{:.6}", us as f64 / 1e6);
        let job = self.jobs.get(task.job.0 as usize).map(|job| job.name.clone());
        let outputs: Vec<&[u8]> = row.outputs.iter().map(Vec::as_slice).collect();
        let mut fields: Vec<Vec<u8>> = vec![
            to_field(job),
            to_field(Some(task.index.to_string())),
            to_field(Some(task_label(&self.jobs, task))),
            to_field(Some(self.state_name(outcome).to_owned())),
            to_field(Some(outcome.map_or(0, |outcome| outcome.attempt_count).to_string())),
            to_field(outcome.and_then(|outcome| outcome.attempt).map(|attempt| attempt.to_string())),
            to_field(outcome.and_then(|outcome| self.host_name(outcome)).map(str::to_owned)),
            to_field(process.and_then(|process| process.exit_code).map(|code| code.to_string())),
            to_field(process.and_then(|process| process.signal).map(|signal| signal.to_string())),
            to_field(outcome.and_then(|outcome| outcome.reason.clone())),
            to_field(self.finished_at_ms(row).and_then(|at_ms| timestamp_json(at_ms).as_str().map(str::to_owned))),
            to_field(process.map(|process| process.wall_us).or(row.compute_us).map(format_seconds)),
            to_field(process.map(|process| format_seconds(process.cpu_us))),
            to_field(process.map(|process| process.max_rss_bytes.to_string())),
            outputs.join(&b' '),
        ];
        fields.extend(row.values.iter().cloned());
        if row.values.is_empty() {
            fields.push(Vec::new());
        }
        csv_row(&fields)
    }
}
