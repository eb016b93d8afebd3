//! Formats tasks as CSV or JSON Lines, for `titan export` and `titan tasks --json`.

use std::collections::BTreeSet;

use serde::Serialize;
use serde_json::Value;
use titan_store::history::{BatchHistory, TaskView};
use titan_store::json::{bytes_to_json, format_timestamp, push_line};
use titan_store::naming::legacy_label;

use crate::RowFormat;
use crate::csv::{self, FormulaHandling};

/// The columns before those of the values.
const LEADING_COLUMNS: &str =
    "job,task,label,state,attempts,attempt,host,exit,signal,reason,ended,seconds,cpu_seconds,max_rss,outputs";
/// The last column, so that released columns keep their places.
const ID_COLUMN: &str = "id";
/// The prefix for a column of the input table whose name another column has.
const COLLISION_PREFIX: &str = "table_";

/// The object `export.task` of `docs/reference/json.md`.
#[derive(Serialize)]
struct ExportedTask<'a> {
    id: String,
    job: u32,
    task: u32,
    label: String,
    state: &'static str,
    reused: bool,
    attempts: u32,
    attempt: Option<String>,
    host: Option<&'a str>,
    exit: Option<i32>,
    signal: Option<i32>,
    reason: Option<&'a str>,
    ended: Option<String>,
    seconds: Option<f64>,
    cpu_seconds: Option<f64>,
    max_rss: Option<u64>,
    outputs: Vec<Value>,
    values: Vec<Value>,
}

impl<'a> ExportedTask<'a> {
    /// Describes a task, except for its outputs and values.
    fn new(history: &BatchHistory, task: &TaskView<'a>) -> Self {
        let process = task.process();
        let to_seconds = |micros: u64| micros as f64 / 1e6;
        Self {
            id: task.id().to_string(),
            job: task.task.job.0,
            task: task.task.index,
            label: legacy_label(&history.jobs, task.task),
            state: task.state.as_str(),
            reused: task.is_reused(),
            attempts: task.attempt_count(),
            attempt: task.attempt.and_then(|attempt| attempt.id).map(|id| id.to_string()),
            host: task.host_name(),
            exit: process.and_then(|process| process.exit_code),
            signal: process.and_then(|process| process.signal),
            reason: task.reason(),
            ended: task.finished_at_ms().and_then(format_timestamp),
            seconds: task.run_time_us().map(to_seconds),
            cpu_seconds: process.map(|process| to_seconds(process.cpu_us)),
            max_rss: process.map(|process| process.max_rss_bytes),
            outputs: Vec::new(),
            values: Vec::new(),
        }
    }
}

/// One line of JSON for each task.
pub struct JsonLines<'a>(pub &'a BatchHistory);

impl RowFormat for JsonLines<'_> {
    fn header(&self) -> Vec<u8> {
        Vec::new()
    }

    fn rows(&self, tasks: &mut dyn Iterator<Item = TaskView<'_>>) -> Vec<u8> {
        let mut lines = Vec::new();
        for task in tasks {
            let object = ExportedTask {
                outputs: task.outputs().map(bytes_to_json).collect(),
                values: task.values().iter().map(|value| bytes_to_json(value)).collect(),
                ..ExportedTask::new(self.0, &task)
            };
            push_line(&mut lines, "task", &object);
        }
        lines
    }
}

/// A table in which every row has as many cells as the header.
pub struct CsvTable<'a> {
    history: &'a BatchHistory,
    formulas: FormulaHandling,
    value_count: usize,
    /// The columns of the input table, each with the position of its value.
    named_columns: Vec<(usize, String)>,
}

impl<'a> CsvTable<'a> {
    pub fn new(history: &'a BatchHistory, formulas: FormulaHandling) -> Self {
        let value_count =
            history.tasks().map(|task| task.values().len()).fold(history.column_names().len().max(1), usize::max);
        Self { history, formulas, value_count, named_columns: name_columns(history.column_names(), value_count) }
    }

    fn push_row(&self, task: &TaskView<'_>, table: &mut Vec<u8>) {
        let exported = ExportedTask::new(self.history, task);
        let format_integer = |integer: Option<i32>| integer.map(|integer| integer.to_string());
        let format_seconds = |seconds: Option<f64>| seconds.map(|seconds| format!("{seconds:.6}"));
        let leading_cells = [
            Some(task.job_name().to_owned()),
            Some(exported.task.to_string()),
            Some(exported.label),
            Some(exported.state.to_owned()),
            Some(exported.attempts.to_string()),
            exported.attempt,
            exported.host.map(str::to_owned),
            format_integer(exported.exit),
            format_integer(exported.signal),
            // A further column would move either the values or the id.
            task.remark().map(String::from),
            exported.ended,
            format_seconds(exported.seconds),
            format_seconds(exported.cpu_seconds),
            exported.max_rss.map(|bytes| bytes.to_string()),
        ];
        let outputs = task.outputs().collect::<Vec<_>>().join(&b' ');
        let mut values = task.values();
        values.resize(self.value_count, Default::default());
        let cells = leading_cells.iter().map(|cell| cell.as_deref().unwrap_or_default().as_bytes());
        let cells = cells.chain([&outputs[..]]).chain(values.iter().map(AsRef::as_ref));
        let named_cells = self.named_columns.iter().map(|(position, _)| &*values[*position]);
        csv::write_row(table, cells.chain(named_cells).chain([exported.id.as_bytes()]), self.formulas);
    }
}

impl RowFormat for CsvTable<'_> {
    fn header(&self) -> Vec<u8> {
        let mut names = standard_column_names(self.value_count);
        names.extend(self.named_columns.iter().map(|(_, name)| name.clone()));
        let mut header = Vec::new();
        csv::write_row(&mut header, names.iter().map(String::as_bytes).chain([ID_COLUMN.as_bytes()]), self.formulas);
        header
    }

    fn rows(&self, tasks: &mut dyn Iterator<Item = TaskView<'_>>) -> Vec<u8> {
        let mut table = Vec::new();
        for task in tasks {
            self.push_row(&task, &mut table);
        }
        table
    }
}

/// Returns the names of the columns before those of the input table.
fn standard_column_names(value_count: usize) -> Vec<String> {
    LEADING_COLUMNS.split(',').map(str::to_owned).chain(csv::value_column_names(value_count)).collect()
}

/// Returns the position of each value whose column has a name in `header`, and a unique name for it.
fn name_columns(header: &[Vec<u8>], value_count: usize) -> Vec<(usize, String)> {
    let mut columns = Vec::new();
    // A task can have several rows of the table.
    for (position, name) in header.iter().cycle().take(value_count).enumerate().filter(|(_, name)| !name.is_empty()) {
        let name = String::from_utf8_lossy(name);
        let row_number = position / header.len() + 1;
        columns.push((position, if row_number == 1 { name.into_owned() } else { format!("{name}_{row_number}") }));
    }
    let mut used_names = BTreeSet::from([ID_COLUMN.to_owned()]);
    used_names.extend(standard_column_names(value_count));
    // Reserve all free names first, so that a prefixed name cannot displace one of them.
    let mut collisions = Vec::new();
    for (_, name) in &mut columns {
        if !used_names.insert(name.clone()) {
            collisions.push(name);
        }
    }
    for name in collisions {
        while !used_names.insert(name.clone()) {
            name.insert_str(0, COLLISION_PREFIX);
        }
    }
    columns
}
