//! The sections of the page below its picture: what failed, what decided how long it took, times, hosts.

use std::fmt::Write as _;

use titan_config::text::{counted, printable};
use titan_config::units::{human_duration, human_size};
use titan_proto::id::TaskId;

use super::findings::{FailureKind, Findings, HostUse, Spread, ms};
use super::story::Story;

/// Bars of a histogram.
const BINS: usize = 30;

pub(super) fn failures(page: &mut String, failures: &[FailureKind]) {
    if failures.is_empty() {
        return;
    }
    page.push_str("<section><h2>Failures</h2>\n");
    for kind in failures {
        let hosts = if kind.hosts.is_empty() { String::new() } else { format!(" on {}", kind.hosts.join(", ")) };
        let _ = write!(
            page,
            "<article><h3>{} {}{}: {}</h3>\n<p>{} {}{}</p>\n",
            counted(kind.count as u64, "task"),
            kind.state,
            escape(&hosts),
            escape(&printable(&kind.reason)),
            if kind.count == 1 { "Task" } else { "Tasks" },
            escape(&kind.tasks.join(", ")),
            if kind.count > kind.tasks.len() { ", …" } else { "" },
        );
        if !kind.stderr.is_empty() {
            let _ = writeln!(page, "<pre>{}</pre>", escape(&lines(&kind.stderr)));
        }
        if let Some(alone) = &kind.alone {
            let which = if kind.count == 1 { "this task" } else { "one of these tasks" };
            let _ = writeln!(page, "<p>To rerun {which}: <code>{}</code></p>", escape(&lines(alone)));
        }
        page.push_str("</article>\n");
    }
    page.push_str("</section>\n");
}

pub(super) fn path(page: &mut String, story: &Story, findings: &Findings) {
    if findings.path.len() < 2 || story.jobs.len() < 2 {
        return;
    }
    page.push_str(
        "<section><h2>Critical path</h2>\n<p>Each step started after the previous step finished.</p>\n<ol>\n",
    );
    for step in &findings.path {
        let idle = if step.idle_ms > 1_000 {
            format!(", after waiting {}", human_duration(ms(step.idle_ms)))
        } else {
            String::new()
        };
        let _ = writeln!(
            page,
            "<li>{}: {} on {}{}</li>",
            escape(&match step.tasks {
                1 => task(story, step.attempt.task),
                tasks => format!("{tasks} consecutive tasks in job {}", story.job(step.attempt.task.job)),
            }),
            human_duration(ms(step.span_ms)),
            escape(story.host(step.attempt.host)),
            escape(&idle)
        );
    }
    page.push_str("</ol></section>\n");
}

fn task(story: &Story, task: TaskId) -> String {
    let label = story.label(task);
    if story.jobs.len() > 1 { label } else { format!("task {label}") }
}

/// Writes a table. Cells are HTML; each has its column's name too, for narrow screens.
fn table(page: &mut String, heads: &[&str], rows: impl Iterator<Item = Vec<String>>) {
    page.push_str("<table><thead><tr>");
    heads.iter().for_each(|head| *page += &format!("<th>{head}</th>"));
    page.push_str("</tr></thead>\n<tbody>\n");
    for row in rows {
        page.push_str("<tr>");
        heads.iter().zip(row).for_each(|(head, cell)| *page += &format!("<td data-head=\"{head}\">{cell}</td>"));
        page.push_str("</tr>\n");
    }
    page.push_str("</tbody></table>\n");
}

pub(super) fn jobs(page: &mut String, story: &Story, spreads: &[Spread]) {
    if spreads.is_empty() {
        return;
    }
    page.push_str("<section><h2>Task duration and memory</h2>\n");
    let heads = ["job", "tasks", "median", "p95", "max", "median memory", "max memory", "duration histogram"];
    let row = |spread: &Spread| {
        // The smallest value that so many of all don't exceed.
        let at = |values: &[u64], share: f64| {
            let rank = ((values.len() as f64 * share).ceil() as usize).max(1) - 1;
            values.get(rank).copied()
        };
        let [median, most, longest] = [0.5, 0.95, 1.0]
            .map(|share| at(&spread.times_ms, share).map_or(String::new(), |span| human_duration(ms(span))));
        let [usual, peak] = [0.5, 1.0].map(|share| at(&spread.memory_bytes, share).map_or("–".to_owned(), human_size));
        let (job, tasks) = (escape(story.job(spread.job)), spread.times_ms.len().to_string());
        vec![job, tasks, median, most, longest, usual, peak, histogram(&spread.times_ms)]
    };
    table(page, &heads, spreads.iter().map(row));
    for spread in spreads.iter().filter(|spread| !spread.long.is_empty()) {
        let named = spread.long.iter().map(|attempt| {
            let (task, host) = (task(story, attempt.task), story.host(attempt.host));
            format!("{task} ({} on {host})", human_duration(ms(attempt.span_ms())))
        });
        let named: Vec<String> = named.collect();
        let _ = writeln!(page, "<p>Stragglers: {}</p>", escape(&named.join(", ")));
    }
    page.push_str("</section>\n");
}

/// Draws how many tasks took how long.
fn histogram(times_ms: &[u64]) -> String {
    let (Some(&least), Some(&most)) = (times_ms.first(), times_ms.last()) else { return String::new() };
    let width = ((most - least) / BINS as u64 + 1).max(1);
    let mut bins = [0_usize; BINS + 1];
    times_ms.iter().for_each(|time| bins[((time - least) / width) as usize] += 1);
    let highest = bins.iter().copied().max().unwrap_or(1).max(1);
    let mut drawing = format!(
        "<svg class=\"bins\" viewBox=\"0 0 {} 24\" role=\"img\" aria-label=\"Histogram of task durations from {} to {}\">",
        (BINS + 1) * 4,
        human_duration(ms(least)),
        human_duration(ms(most))
    );
    for (place, count) in bins.iter().enumerate().filter(|(_, count)| **count > 0) {
        let height = (24.0 * (*count as f64 / highest as f64)).max(1.0);
        let _ = write!(
            drawing,
            "<rect x=\"{}\" y=\"{:.1}\" width=\"3\" height=\"{height:.1}\"/>",
            place * 4,
            24.0 - height
        );
    }
    drawing + "</svg>"
}

pub(super) fn hosts(page: &mut String, story: &Story, findings: &Findings) {
    page.push_str("<section><h2>Hosts</h2>\n");
    let heads = [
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
    let row = |(host, number): (&HostUse, u32)| {
        let percents = host.percents(story).map(|percent| format!("{percent:.0}%"));
        let [used, in_vain] = if host.lanes > 0 { percents } else { ["–", "–"].map(str::to_owned) };
        let counts = [host.completed, host.failed, host.faults].map(|count| count.to_string());
        let sent = story.traffics.sent_bytes(number).map_or("unknown".to_owned(), human_size);
        let received = human_size(story.traffics.received_bytes(number));
        let first = [escape(story.host(number)), host.slots.to_string(), used, in_vain];
        first.into_iter().chain(counts).chain([sent, received]).collect()
    };
    table(page, &heads, findings.hosts.iter().zip(0..).map(row));
    page.push_str("</section>\n");
}

/// Makes control characters visible, but for the ends of lines.
fn lines(text: &str) -> String {
    text.lines().map(printable).collect::<Vec<_>>().join("\n")
}

/// Returns a text such that a page shows it as it is.
pub(super) fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '&' => escaped.push_str("&amp;"),
            '<' => escaped.push_str("&lt;"),
            '>' => escaped.push_str("&gt;"),
            '"' => escaped.push_str("&quot;"),
            '\'' => escaped.push_str("&#39;"),
            c => escaped.push(c),
        }
    }
    escaped
}
