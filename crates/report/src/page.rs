//! The HTML template of the report. Text and tables are rendered in Rust; the embedded `page.js` only draws the
//! timeline.

use maud::{Markup, PreEscaped, html};
use titan_config::text::printable;
use titan_config::units::human_duration;
use titan_store::StoredBatch;
use titan_store::end_marker::BatchLifecycle;
use titan_store::view::BatchView;

use super::analysis::{BatchAnalysis, duration_from_ms};
use super::history::BatchHistory;
use super::tables::{critical_path_section, failures_section, hosts_section, jobs_section};
use super::timeline_data::build_timeline_data;

const STYLESHEET: &str = include_str!("page.css");
const TIMELINE_HTML: &str = include_str!("timeline.html");
const SCRIPT: &str = include_str!("page.js");
/// Makes the browser block all network requests.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'";
const LEGACY_NOTE: &str = "This batch was started by Titan 0.1.0, which did not record wait reasons, host outages, \
    lost attempts or uploaded bytes.";

/// Renders the report. `is_legacy` is true if Titan 0.1.0 started the batch.
pub(super) fn render(
    batch: &StoredBatch,
    view: &BatchView,
    history: &BatchHistory,
    analysis: &BatchAnalysis,
    is_legacy: bool,
) -> Markup {
    let batch_header = batch.header.clone().unwrap_or_default();
    let title = format!("{} {}", printable(&batch_header.name), batch.id);
    // HTML escaping does not work inside a script element, so use a JSON escape for `<`. This keeps `</script>` and
    // `<!--` out of the data.
    let timeline_json = build_timeline_data(history, analysis).to_string().replace('<', "\\u003c");
    html! {
        (PreEscaped("<!doctype html>\n"))
        html lang="en" { "\n"
            head { "\n"
                meta charset="utf-8"; "\n"
                meta http-equiv="Content-Security-Policy" content=(CONTENT_SECURITY_POLICY); "\n"
                meta name="viewport" content="width=device-width, initial-scale=1"; "\n"
                title { (title) } "\n"
                style { (PreEscaped(STYLESHEET)) } "\n"
            } "\n"
            body { "\n"
                header {
                    h1 { (title) } "\n"
                    p.command { code { (batch_header.command_line) } } "\n"
                    p.finding { (analysis.summary(history)) } "\n"
                    p { (status_line(view, history)) }
                } "\n"
                main { "\n"
                    (PreEscaped(TIMELINE_HTML))
                    @if !analysis.failure_groups.is_empty() { (failures_section(&analysis.failure_groups)) "\n" }
                    @if analysis.critical_path.len() > 1 && history.jobs.len() > 1 { (critical_path_section(history, &analysis.critical_path)) "\n" }
                    @if !analysis.job_stats.is_empty() { (jobs_section(history, &analysis.job_stats)) "\n" }
                    (hosts_section(history, &analysis.host_usage)) "\n"
                    @if is_legacy { p.note { (LEGACY_NOTE) } "\n" }
                } "\n"
                script type="application/json" id="data" { (PreEscaped(timeline_json)) } "\n"
                script { (PreEscaped(SCRIPT)) } "\n"
            } "\n"
        } "\n"
    }
}

fn status_line(view: &BatchView, history: &BatchHistory) -> String {
    let progress = &view.progress;
    let total = if progress.is_growing { "?".to_owned() } else { progress.total.to_string() };
    let elapsed = human_duration(duration_from_ms(history.last_event_ms.saturating_sub(history.first_event_ms())));
    let started_at = format_time(history.first_event_ms());
    let state_text = match view.state {
        BatchLifecycle::Running => format!("RUNNING, as of {}", format_time(titan_store::now_ms())),
        state => state.as_str().to_owned(),
    };
    let runs_suffix = match history.manager_starts_ms.len() {
        0 | 1 => String::new(),
        run_count => format!(" across {run_count} runs"),
    };
    let cancelled_suffix =
        if progress.cancelled > 0 { format!(", {} CANCELLED", progress.cancelled) } else { String::new() };
    let completed = progress.completed;
    let failed = progress.failed;
    format!(
        "{state_text}: {completed} of {total} tasks COMPLETED, {failed} FAILED{cancelled_suffix}. Started {started_at}; elapsed time {elapsed}{runs_suffix}."
    )
}

fn format_time(at_ms: u64) -> String {
    let time = std::time::UNIX_EPOCH + duration_from_ms(at_ms);
    humantime::format_rfc3339_seconds(time).to_string().replace('T', " ").replace('Z', " UTC")
}
