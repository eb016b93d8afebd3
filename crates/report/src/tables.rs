//! The sections below the timeline: failures, the critical path, task durations and hosts.

use maud::{Markup, PreEscaped, Render, html};
use titan_config::text::{counted, printable};
use titan_config::units::{human_duration, human_size};
use titan_proto::id::TaskId;

use super::findings::{FailureKind, HostUse, Spread, ms};
use super::path::Step;
use super::story::Story;

/// Bars of a histogram.
const BINS: usize = 30;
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

pub(super) fn failures(failures: &[FailureKind]) -> Markup {
    html! { section {
        h2 { "Failures" } "\n"
        @for kind in failures {
            article {
                h3 {
                    (counted(kind.count as u64, "task")) " " (kind.state)
                    @if !kind.hosts.is_empty() { " on " (kind.hosts.join(", ")) }
                    ": " (printable(&kind.reason))
                } "\n"
                p {
                    @if kind.count == 1 { "Task " } @else { "Tasks " }
                    (kind.tasks.join(", ")) @if kind.count > kind.tasks.len() { ", …" }
                } "\n"
                @if !kind.stderr.is_empty() { pre { (lines(&kind.stderr)) } "\n" }
                @if let Some(command) = &kind.alone {
                    @let which = if kind.count == 1 { "this task" } else { "one of these tasks" };
                    p { "To rerun " (which) ": " code { (lines(command)) } } "\n"
                }
            } "\n"
        }
    } }
}

pub(super) fn path(story: &Story, steps: &[Step]) -> Markup {
    html! { section {
        h2 { "Critical path" } "\n"
        p { "Each step started after the previous step finished." } "\n"
        ol { "\n"
            @for step in steps {
                li {
                    @if step.tasks == 1 { (task(story, step.attempt.task)) }
                    @else { (step.tasks) " consecutive tasks in job " (story.job(step.attempt.task.job)) }
                    ": " (duration(step.span_ms)) " on " (story.host(step.attempt.host))
                    @if step.idle_ms > 1_000 { ", after waiting " (duration(step.idle_ms)) }
                } "\n"
            }
        }
    } }
}

pub(super) fn jobs(story: &Story, spreads: &[Spread]) -> Markup {
    let job_row = |Spread { job, times_ms, memory_bytes, .. }: &Spread| {
        let [median, p95, max] = [0.5, 0.95, 1.0].map(|q| quantile(times_ms, q).map_or(String::new(), duration));
        let [usual, peak] = [0.5, 1.0].map(|q| quantile(memory_bytes, q).map_or("–".to_owned(), human_size));
        row(JOB_COLUMNS, &[&story.job(*job), &times_ms.len(), &median, &p95, &max, &usual, &peak, &histogram(times_ms)])
    };
    html! { section {
        h2 { "Task duration and memory" } "\n"
        (table(JOB_COLUMNS, &html! { @for spread in spreads { (job_row(spread)) } }))
        @for spread in spreads.iter().filter(|spread| !spread.long.is_empty()) {
            p { "Stragglers: " @for (index, attempt) in spread.long.iter().enumerate() {
                @if index > 0 { ", " }
                (task(story, attempt.task)) " (" (duration(attempt.span_ms())) " on " (story.host(attempt.host)) ")"
            } } "\n"
        }
    } }
}

/// Returns the nearest-rank quantile of sorted values.
fn quantile(values: &[u64], q: f64) -> Option<u64> {
    values.get(((values.len() as f64 * q).ceil() as usize).max(1) - 1).copied()
}

/// Draws the distribution of sorted durations.
fn histogram(times_ms: &[u64]) -> Markup {
    let (Some(&min), Some(&max)) = (times_ms.first(), times_ms.last()) else { return Markup::default() };
    let width = (max - min) / BINS as u64 + 1;
    let mut bins = [0_usize; BINS + 1];
    times_ms.iter().for_each(|time| bins[((time - min) / width) as usize] += 1);
    let highest = bins.iter().copied().max().unwrap_or(1);
    let label = format!("Histogram of task durations from {} to {}", duration(min), duration(max));
    html! { svg.bins viewBox={ "0 0 " (bins.len() * 4) " 24" } role="img" aria-label=(label) {
        @for (index, count) in bins.into_iter().enumerate().filter(|(_, count)| *count > 0) {
            @let height = (24.0 * (count as f64 / highest as f64)).max(1.0);
            // maud has no self-closing tags. Only numbers are inserted.
            (PreEscaped(format!(r#"<rect x="{}" y="{:.1}" width="3" height="{height:.1}"/>"#, index * 4, 24.0 - height)))
        }
    } }
}

pub(super) fn hosts(story: &Story, hosts: &[HostUse]) -> Markup {
    let host_row = |host: &HostUse, number| {
        let HostUse { slots, lanes, completed, failed, faults, .. } = host;
        let [used, wasted] = host.percents(story).map(|n| if *lanes > 0 { format!("{n:.0}%") } else { "–".to_owned() });
        let sent = story.traffics.sent_bytes(number).map_or("unknown".to_owned(), human_size);
        let received = human_size(story.traffics.received_bytes(number));
        row(HOST_COLUMNS, &[&story.host(number), slots, &used, &wasted, completed, failed, faults, &sent, &received])
    };
    html! { section {
        h2 { "Hosts" } "\n"
        (table(HOST_COLUMNS, &html! { @for (host, number) in hosts.iter().zip(0..) { (host_row(host, number)) } }))
    } }
}

fn table(columns: &[&str], rows: &Markup) -> Markup {
    html! { table { thead { tr { @for column in columns { th { (column) } } } } "\n" tbody { "\n" (rows) } } "\n" }
}

/// Each cell repeats the name of its column, because narrow screens show no header row.
fn row(columns: &[&str], cells: &[&dyn Render]) -> Markup {
    html! { tr { @for (column, cell) in columns.iter().zip(cells) { td data-head=(column) { (cell) } } } "\n" }
}

fn task(story: &Story, task: TaskId) -> String {
    let label = story.label(task);
    if story.jobs.len() > 1 { label } else { format!("task {label}") }
}

fn duration(span_ms: u64) -> String {
    human_duration(ms(span_ms))
}

/// Makes control characters visible, except for line breaks.
fn lines(text: &str) -> String {
    text.lines().map(printable).collect::<Vec<_>>().join("\n")
}
