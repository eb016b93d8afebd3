//! Renders the sections below the timeline: failures, the critical path, task durations and hosts.

use maud::{Html, ToHtml, html};
use titan_config::text::{pluralize, printable, printable_lines, shorten};
use titan_config::units::{human_duration, human_size};
use titan_manager::HostId;
use titan_proto::id::TaskId;
use titan_proto::terminal::last_visible_lines;
use titan_store::failures::FailureGroup;
use titan_store::history::{AttemptRecord, AttemptStatus, BatchHistory, OutputExtent};

use super::ReportSource;
use super::analysis::{HostUsage, JobStats, duration_from_ms, sorted_failure_groups};
use super::commands::rerun_command;
use super::critical_path::CriticalPathStep;

const MAX_FAILURE_GROUPS: usize = 50;
/// Maximum number of tasks that are listed in a failure group.
const MAX_TASKS_PER_GROUP: usize = 20;
/// Number of a group's first tasks that are searched for one that has printed to stderr.
const MAX_STDERR_CANDIDATES: usize = 3;
/// Maximum number of lines shown from a failed task's stderr.
const MAX_STDERR_LINES: usize = 8;
/// The end of stderr, from which the shown lines are taken.
const STDERR_TAIL: OutputExtent = OutputExtent::Tails { stdout_bytes: 0, stderr_bytes: 4_000 };
/// Number of bins over which a histogram spreads the durations.
const BIN_COUNT: usize = 31;
const JOB_COLUMNS: &[&str] =
    &["job", "tasks", "median", "p95", "max", "median memory", "max memory", "duration histogram"];
const HOST_COLUMNS: &[&str] = &[
    "host",
    "slots",
    "utilization",
    "wasted",
    "COMPLETED",
    "failed attempts",
    "host failures",
    "uploaded",
    "downloaded",
];

pub(super) fn failures_section(source: &ReportSource<'_>, groups: &[FailureGroup]) -> Html {
    html! { section {
        h2 { "Failures" } "\n"
        @for group in groups.iter().take(MAX_FAILURE_GROUPS) { (failure_group(source, group)) "\n" }
    } }
}

/// Returns the output that a page reads for its failures, which is all that it reads apart from a task's details.
pub fn failure_outputs(history: &BatchHistory) -> Vec<(&AttemptRecord, OutputExtent)> {
    let groups = sorted_failure_groups(history).into_iter().take(MAX_FAILURE_GROUPS);
    groups.flat_map(|group| stderr_candidates(history, &group)).map(|attempt| (attempt, STDERR_TAIL)).collect()
}

fn stderr_candidates<'h>(history: &'h BatchHistory, group: &FailureGroup) -> Vec<&'h AttemptRecord> {
    group.first_tasks(MAX_STDERR_CANDIDATES).into_iter().filter_map(|task| history.task(task).attempt).collect()
}

fn failure_group(source: &ReportSource<'_>, group: &FailureGroup) -> Html {
    let history = source.history;
    let tasks: Vec<_> = group.first_tasks(MAX_TASKS_PER_GROUP).into_iter().map(|task| history.task(task)).collect();
    let host_names: Vec<&str> = group.hosts.iter().map(|host| history.host_name(*host)).collect();
    let stderr_tail = stderr_candidates(history, group).into_iter().find_map(|attempt| {
        let [_, stderr] = source.read_output_tails(attempt, STDERR_TAIL);
        Some(last_visible_lines(&stderr, MAX_STDERR_LINES, "\n")).filter(|text| !text.is_empty())
    });
    let is_single = group.tasks.len() == 1;
    html! { article {
        h3 {
            (pluralize(group.tasks.len() as u64, "task")) " " (group.state.as_str())
            @if !host_names.is_empty() { " on " (host_names.join(", ")) }
            ": " (printable(&group.reason)) @if group.has_varying_reasons { ", and similar errors" }
        } "\n"
        p {
            @if is_single { "Task " } @else { "Tasks " }
            @for (index, task) in tasks.iter().enumerate() {
                @if index > 0 { ", " }
                (task.id())
                @if !task.values().is_empty() { " (" code { (shorten(&task.values_text())) } ")" }
            }
            @if group.tasks.len() > tasks.len() { ", …" }
        } "\n"
        @if let Some(tail) = stderr_tail { pre { (printable_lines(&tail)) } "\n" }
        @if !group.is_cancelled() && let Some(command) = rerun_command(history, &tasks[0]) {
            p { "To rerun " @if is_single { "this task" } @else { "one of these tasks" } ": " code { (printable_lines(&command)) } } "\n"
        }
    } }
}

pub(super) fn critical_path_section(history: &BatchHistory, steps: &[CriticalPathStep<'_>]) -> Html {
    html! { section {
        h2 { "Critical path" } "\n"
        p { "Each step started after the previous step finished." } "\n"
        ol { "\n"
            @for step in steps {
                li {
                    @if step.task_count == 1 { (task_name(history, step.last_attempt.task)) }
                    @else { (step.task_count) " consecutive tasks in job " (history.naming.job_name(step.last_attempt.task.job)) }
                    @if step.last_attempt.status != AttemptStatus::Completed { ", an attempt that " (attempt_phrase(step.last_attempt.status)) }
                    ": " (format_duration(step.duration_ms)) " on " (history.host_name(step.last_attempt.host))
                    @if step.idle_ms > 1_000 { ", after waiting " (format_duration(step.idle_ms)) }
                } "\n"
            }
        }
    } }
}

fn attempt_phrase(status: AttemptStatus) -> &'static str {
    match status {
        AttemptStatus::Running => "is running",
        AttemptStatus::Failed | AttemptStatus::Retried => "failed",
        AttemptStatus::Lost => "was lost",
        _ => "was stopped",
    }
}

pub(super) fn jobs_section(history: &BatchHistory, job_stats: &[JobStats<'_>]) -> Html {
    let job_row = |JobStats { job, durations_ms, memory_bytes, .. }: &JobStats<'_>| {
        let [median, p95, max] =
            [0.5, 0.95, 1.0].map(|q| quantile(durations_ms, q).map_or(String::new(), format_duration));
        let [median_memory, max_memory] =
            [0.5, 1.0].map(|q| quantile(memory_bytes, q).map_or("–".to_owned(), human_size));
        row(
            JOB_COLUMNS,
            &[
                &history.naming.job_name(*job),
                &durations_ms.len(),
                &median,
                &p95,
                &max,
                &median_memory,
                &max_memory,
                &histogram(durations_ms),
            ],
        )
    };
    html! { section {
        h2 { "Task duration and memory" } "\n"
        (table(JOB_COLUMNS, &html! { @for stats in job_stats { (job_row(stats)) } }))
        @for stats in job_stats.iter().filter(|stats| !stats.stragglers.is_empty()) {
            p { "Stragglers: " @for (index, attempt) in stats.stragglers.iter().enumerate() {
                @if index > 0 { ", " }
                (task_name(history, attempt.task)) " (" (format_duration(attempt.duration_ms())) " on " (history.host_name(attempt.host)) ")"
            } } "\n"
        }
    } }
}

/// Returns the nearest-rank quantile of sorted values.
fn quantile(values: &[u64], q: f64) -> Option<u64> {
    values.get(((values.len() as f64 * q).ceil() as usize).max(1) - 1).copied()
}

/// Draws a histogram of sorted durations as an SVG that is 24 units high, with 4 units of width per bin.
fn histogram(durations_ms: &[u64]) -> Html {
    let (Some(&min_ms), Some(&max_ms)) = (durations_ms.first(), durations_ms.last()) else { return Html::default() };
    let bin_width_ms = (max_ms - min_ms) / BIN_COUNT as u64 + 1;
    let mut bins = [0_usize; BIN_COUNT];
    for duration_ms in durations_ms {
        bins[((duration_ms - min_ms) / bin_width_ms) as usize] += 1;
    }
    let max_count = bins.iter().copied().max().unwrap_or(1);
    let label = format!("Histogram of task durations from {} to {}", format_duration(min_ms), format_duration(max_ms));
    html! { svg.bins viewBox={ "0 0 " (bins.len() * 4) " 24" } role="img" aria-label=(label) {
        @for (index, count) in bins.into_iter().enumerate().filter(|(_, count)| *count > 0) {
            @let height = (24.0 * (count as f64 / max_count as f64)).max(1.0);
            // maud cannot emit the self-closing `<rect/>`. Skipping its escaping is safe, because only numbers are
            // inserted.
            (Html::from_already_escaped(format!(r#"<rect x="{}" y="{:.1}" width="3" height="{height:.1}"/>"#, index * 4, 24.0 - height)))
        }
    } }
}

pub(super) fn hosts_section(history: &BatchHistory, hosts: &[HostUsage]) -> Html {
    let host_row = |host: &HostUsage, host_id| {
        let HostUsage { slot_count, task_lane_count, .. } = host;
        let counts = history.counters.host(HostId(host_id));
        let [used_percent, wasted_percent] = host
            .used_and_wasted_percent(history)
            .map(|percent| if *task_lane_count > 0 { format!("{percent:.0}%") } else { "–".to_owned() });
        let uploaded_size = history.traffic.sent_bytes(host_id).map_or("unknown".to_owned(), human_size);
        let downloaded_size = human_size(history.traffic.received_bytes(host_id));
        row(
            HOST_COLUMNS,
            &[
                &history.host_name(HostId(host_id)),
                slot_count,
                &used_percent,
                &wasted_percent,
                &counts.completed,
                &counts.failed_attempts,
                &counts.faults,
                &uploaded_size,
                &downloaded_size,
            ],
        )
    };
    html! { section {
        h2 { "Hosts" } "\n"
        (table(HOST_COLUMNS, &html! { @for (host, host_id) in hosts.iter().zip(0..) { (host_row(host, host_id)) } }))
    } }
}

pub(super) fn table(columns: &[&str], rows: &Html) -> Html {
    html! { table { thead { tr { @for column in columns { th { (column) } } } } "\n" tbody { "\n" (rows) } } "\n" }
}

/// Renders a table row. Each cell repeats the name of its column, because narrow screens hide the header row.
pub(super) fn row(columns: &[&str], cells: &[&dyn ToHtml]) -> Html {
    html! { tr { @for (column, cell) in columns.iter().zip(cells) { td data-head=(column) { (cell) } } } "\n" }
}

/// Returns the task's name for use in a sentence. In a batch with a single job, an id may be only a number.
fn task_name(history: &BatchHistory, task: TaskId) -> String {
    format!("{}{}", if history.jobs.len() > 1 { "" } else { "task " }, history.naming.id(task))
}

pub(super) fn format_duration(duration_ms: u64) -> String {
    human_duration(duration_from_ms(duration_ms))
}
