//! The HTML template of the report. Text and tables are rendered in Rust; `page.js` only draws the timeline.
//!
//! A page consists of *fragments*, each in an element with its own id, so that the live page can replace them.

use maud::{Html, html};
use titan_config::text::printable;
use titan_config::units::human_duration;
use titan_store::end_marker::BatchLifecycle;
use titan_store::progress::BatchProgress;
use titan_store::specification::reject_legacy;

use super::analysis::{BatchAnalysis, duration_from_ms};
use super::job_graph::pipeline_section;
use super::live_status::progress_section;
use super::tables::{critical_path_section, failures_section, hosts_section, jobs_section};
use super::task_table::tasks_section;
use super::timeline_data::build_timeline_data;
use super::{PageKind, ReportSource};

pub const STYLESHEET: &str = include_str!("page.css");
pub const TIMELINE_SCRIPT: &str = include_str!("page.js");
const TASK_FILTER_SCRIPT: &str = include_str!("task_filter.js");
const TIMELINE_HTML: &str = include_str!("timeline.html");
/// Makes the browser block all network requests.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'";
const LEGACY_NOTE: &str = "This batch was started by Titan 0.1.0, which did not record wait reasons, host outages, \
    lost attempts or uploaded bytes.";

/// The id of an element of the page, and its content.
pub type Fragment = (&'static str, Html);

pub(super) fn render(source: &ReportSource<'_>, kind: PageKind) -> Html {
    let batch_header = source.stored.header.clone().unwrap_or_default();
    let title = format!("{} {}", printable(&batch_header.name), source.stored.id);
    let analysis = BatchAnalysis::new(source.history);
    let [status, progress, finding, jobs, failures, statistics] =
        overview_fragments(source, &analysis).map(|(_, markup)| markup);
    // HTML escaping does not work inside a script element, so use a JSON escape for `<`. This keeps `</script>` and
    // `<!--` out of the data.
    let timeline_json = build_timeline_data(source.history, &analysis).to_string().replace('<', "\\u003c");
    let is_live = kind == PageKind::Live;
    html! {
        (Html::from_already_escaped_const("<!doctype html>\n"))
        html lang="en" { "\n"
            head { "\n"
                meta charset="utf-8"; "\n"
                @if !is_live { meta http-equiv="Content-Security-Policy" content=(CONTENT_SECURITY_POLICY); "\n" }
                meta name="viewport" content="width=device-width, initial-scale=1"; "\n"
                title { (title) } "\n"
                @if is_live {
                    link rel="stylesheet" href="page.css"; link rel="icon" href="data:,";
                } @else {
                    style { (Html::from_already_escaped_const(STYLESHEET)) }
                } "\n"
            } "\n"
            body { "\n"
                header {
                    div {
                        h1 { (title) } "\n"
                        p.command { code { (batch_header.command_line) } } "\n"
                        p.finding id="finding" { (finding) } "\n"
                        p id="status" { (status) }
                        @if is_live { p id="problem" role="alert" {} div id="progress" { (progress) } }
                    }
                    @if is_live { img id="image" alt="The image that the batch renders" hidden; }
                } "\n"
                main { "\n"
                    div id="pipeline" { (jobs) } "\n"
                    (Html::from_already_escaped_const(TIMELINE_HTML))
                    div id="failures" { (failures) } "\n"
                    (tasks_section(source.history, kind)) "\n"
                    div id="statistics" { (statistics) } "\n"
                    @if source.stored.specification(&reject_legacy).is_err() { p.note { (LEGACY_NOTE) } "\n" }
                } "\n"
                script type="application/json" id="data" { (Html::from_already_escaped(timeline_json)) } "\n"
                @if is_live {
                    dialog id="task" { button id="close" type="button" { "Close" } div id="task-details" {} } "\n"
                    script src="page.js" {} script src="live.js" {}
                } @else {
                    script { (Html::from_already_escaped_const(TIMELINE_SCRIPT)) } script { (Html::from_already_escaped_const(TASK_FILTER_SCRIPT)) }
                } "\n"
            } "\n"
        } "\n"
    }
}

pub(super) fn overview_fragments(source: &ReportSource<'_>, analysis: &BatchAnalysis<'_>) -> [Fragment; 6] {
    let progress = source.progress();
    let history = source.history;
    let statistics = html! {
        @if analysis.critical_path.len() > 1 { (critical_path_section(history, &analysis.critical_path)) "\n" }
        @if !analysis.job_stats.is_empty() { (jobs_section(history, &analysis.job_stats)) "\n" }
        (hosts_section(history, &analysis.host_usage))
    };
    [
        ("status", html! { (status_line(source, &progress)) }),
        ("progress", progress_section(source, &progress)),
        ("finding", html! { (analysis.summary(history)) }),
        ("pipeline", html! { @if progress.jobs.is_pipeline { (pipeline_section(history, &progress.jobs)) } }),
        (
            "failures",
            html! { @if !analysis.failure_groups.is_empty() { (failures_section(source, &analysis.failure_groups)) } },
        ),
        ("statistics", statistics),
    ]
}

fn status_line(ReportSource { view, history, .. }: &ReportSource<'_>, progress: &BatchProgress) -> String {
    let total = progress.describe_total();
    let elapsed = human_duration(duration_from_ms(history.elapsed_ms()));
    let started_at = format_time(history.first_event_ms());
    let state_text = match view.state {
        BatchLifecycle::Running => format!("RUNNING, as of {}", format_time(history.last_event_ms)),
        state => state.as_str().to_owned(),
    };
    let runs_suffix = match history.run_count() {
        1 => String::new(),
        run_count => format!(" across {run_count} runs"),
    };
    let cancelled_suffix =
        if progress.cancelled > 0 { format!(", {} CANCELLED", progress.cancelled) } else { String::new() };
    let reused_suffix = if progress.reused > 0 { format!(" ({} reused)", progress.reused) } else { String::new() };
    let retried_suffix = if progress.retries > 0 { format!(", {} retried", progress.retries) } else { String::new() };
    let completed = progress.completed;
    let failed = progress.failed;
    format!(
        "{state_text}: {completed} of {total} tasks COMPLETED{reused_suffix}, {failed} FAILED{cancelled_suffix}{retried_suffix}. Started {started_at}; elapsed time {elapsed}{runs_suffix}."
    )
}

fn format_time(at_ms: u64) -> String {
    let time = std::time::UNIX_EPOCH + duration_from_ms(at_ms);
    humantime::format_rfc3339_seconds(time).to_string().replace('T', " ").replace('Z', " UTC")
}
