//! Renders the table of tasks, and the details of one task.

use maud::{Html, html};
use titan_config::text::{pluralize, printable, printable_lines, truncate_chars};
use titan_listing::columns::TaskColumn;
use titan_manager::TaskLifecycle;
use titan_proto::id::TaskId;
use titan_proto::terminal::visible_text;
use titan_store::history::query::{TaskOrder, TaskQuery};
use titan_store::history::{AttemptRecord, BatchHistory, OutputExtent, TaskView};

use super::commands::task_command;
use super::tables::format_duration;
use super::{PageKind, ReportSource};

/// Maximum number of rows in a report file.
const MAX_STATIC_ROWS: usize = 1_000;
/// Number of rows that the live page shows at a time.
const LIVE_PAGE_ROWS: usize = 100;
const MAX_CELL_CHARS: usize = 200;
/// Number of bytes that the details show from the end of each stream.
const MAX_SHOWN_OUTPUT_BYTES: usize = 64 << 10;
const SHOWN_TAILS: OutputExtent =
    OutputExtent::Tails { stdout_bytes: MAX_SHOWN_OUTPUT_BYTES, stderr_bytes: MAX_SHOWN_OUTPUT_BYTES };
/// Number of a task's latest attempts that its details show.
const MAX_SHOWN_ATTEMPTS: usize = 5;

pub(super) fn tasks_section(history: &BatchHistory, kind: PageKind) -> Html {
    html! { section id="tasks" {
        h2 { "Tasks" } "\n"
        div.controls {
            label { "Search " input id="task-text" type="search" placeholder="id, host, value or reason"; }
            label { "State " select id="task-state" {
                option value="" { "all" }
                @for state in TaskLifecycle::ALL { option { (state.as_str()) } }
            } }
            @if kind == PageKind::Live {
                label { "Sort by " select id="task-order" { @for (name, _) in TaskOrder::NAMED { option { (name) } } } }
            }
        } "\n"
        div id="task-list" {
            @match kind {
                PageKind::File => (static_list(history)),
                PageKind::Live => (live_list(history, &TaskQuery::default(), 0)),
            }
        }
    } }
}

fn static_list(history: &BatchHistory) -> Html {
    let tasks = TaskQuery { order: TaskOrder::State, ..TaskQuery::default() }.run(history);
    html! {
        (table(history, &tasks[..tasks.len().min(MAX_STATIC_ROWS)], PageKind::File))
        @if tasks.len() > MAX_STATIC_ROWS {
            p.note {
                "The table has " (MAX_STATIC_ROWS) " of the " (tasks.len()) " tasks, failed ones first. To see all, use "
                code { "titan tasks" } " or " code { "titan report --serve" } "."
            }
        }
    }
}

/// Renders the rows that match `query` from `offset` on, and the buttons that show other rows.
pub(super) fn live_list(history: &BatchHistory, query: &TaskQuery, offset: usize) -> Html {
    let tasks = query.run(history);
    let start = offset.min(tasks.len().saturating_sub(1)) / LIVE_PAGE_ROWS * LIVE_PAGE_ROWS;
    let end = tasks.len().min(start + LIVE_PAGE_ROWS);
    html! {
        (table(history, &tasks[start..end], PageKind::Live))
        p.controls {
            @if tasks.len() > LIVE_PAGE_ROWS {
                button type="button" data-offset=(start.saturating_sub(LIVE_PAGE_ROWS)) disabled[start == 0] { "Previous" }
                button type="button" data-offset=(end) disabled[end == tasks.len()] { "Next" }
                span { (start + 1) " to " (end) " of " (tasks.len()) " tasks" }
            } @else {
                span { (pluralize(tasks.len() as u64, "task")) }
            }
        }
    }
}

fn table(history: &BatchHistory, tasks: &[TaskId], kind: PageKind) -> Html {
    html! { div.scroll { table {
        thead { tr { @for column in TaskColumn::ALL { th { (column.title()) } } } } "\n"
        tbody { @for task in tasks.iter().map(|task| history.task(*task)) {
            tr class=(task.state.as_str()) {
                @for column in TaskColumn::ALL {
                    @let text = truncate_chars(&column.text(&task), MAX_CELL_CHARS);
                    td { @if column == TaskColumn::Id && kind == PageKind::Live { button type="button" { (text) } } @else { (text) } }
                }
            } "\n"
        } }
    } } }
}

/// Returns the output that [`ReportSource::task_fragment`] reads for the task with this id.
pub fn task_outputs<'h>(history: &'h BatchHistory, id: &str) -> Vec<(&'h AttemptRecord, OutputExtent)> {
    let Ok(tasks) = history.select(id) else { return Vec::new() };
    let attempts = history.task(tasks[0]).attempts().into_iter().filter(|attempt| attempt.has_started());
    attempts.rev().take(MAX_SHOWN_ATTEMPTS).map(|attempt| (attempt, SHOWN_TAILS)).collect()
}

/// Renders a task's values, command and output.
pub(super) fn task_details(source: &ReportSource<'_>, task: &TaskView<'_>) -> Html {
    let attempts: Vec<&AttemptRecord> = task.attempts().into_iter().filter(|attempt| attempt.has_started()).collect();
    let logs_command = source.stored.command("logs --all-attempts");
    html! {
        h2 { "Task " (task.id()) ": " (task.state.as_str()) }
        @if let Some(remark) = task.remark() { p { (printable(&remark)) } }
        @if !task.values().is_empty() { p { "Values: " code { (task.values_text()) } } }
        @if let Some(command) = task_command(source.history, task) { pre { (printable_lines(&command)) } }
        @for (index, attempt) in attempts.iter().enumerate().rev().take(MAX_SHOWN_ATTEMPTS) {
            h3 {
                "Attempt " (index + 1) " on " (source.history.host_name(attempt.host)) ": "
                (attempt.status.describe()) ", " (format_duration(attempt.duration_ms()))
                @if let Some(reason) = &attempt.reason { " (" (printable(reason)) ")" }
            }
            @let tails = source.read_output_tails(attempt, SHOWN_TAILS);
            @for (name, tail) in ["stdout", "stderr"].into_iter().zip(&tails).filter(|(_, tail)| !tail.is_empty()) {
                p.note { @if tail.len() >= MAX_SHOWN_OUTPUT_BYTES { "end of " } (name) }
                pre class=(name) { (printable_lines(&visible_text(tail))) }
            }
        }
        @if !attempts.is_empty() || task.is_reused() { p.note { "All output: " code { (logs_command) " " (task.id()) } } }
    }
}
