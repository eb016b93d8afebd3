//! The template of the report. Text and tables are rendered here, and the script only draws the timeline.

use maud::{Markup, PreEscaped, html};
use titan_config::text::printable;
use titan_config::units::human_duration;
use titan_store::Stored;
use titan_store::ended::BatchState;
use titan_store::view::View;

use super::data::data;
use super::findings::{Findings, ms};
use super::story::Story;
use super::tables::{failures, hosts, jobs, path};

const STYLE: &str = include_str!("page.css");
const TIMELINE: &str = include_str!("timeline.html");
const SCRIPT: &str = include_str!("page.js");
/// Makes the browser block all network requests.
const POLICY: &str = "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'";
const EARLY_NOTE: &str = "This batch was started by Titan 0.1.0, which did not record wait reasons, host outages, \
    lost attempts or uploaded bytes.";

/// Renders the report. `is_early` is true if Titan 0.1.0 started the batch.
pub(super) fn render(batch: &Stored, view: &View, story: &Story, findings: &Findings, is_early: bool) -> Markup {
    let heading = batch.heading.clone().unwrap_or_default();
    let title = format!("{} {}", printable(&heading.name), batch.id);
    // A script element does not decode entities. Without `<`, the JSON can contain neither `</script>` nor `<!--`.
    let data = data(story, findings).to_string().replace('<', "\\u003c");
    html! {
        (PreEscaped("<!doctype html>\n"))
        html lang="en" { "\n"
            head { "\n"
                meta charset="utf-8"; "\n"
                meta http-equiv="Content-Security-Policy" content=(POLICY); "\n"
                meta name="viewport" content="width=device-width, initial-scale=1"; "\n"
                title { (title) } "\n"
                style { (PreEscaped(STYLE)) } "\n"
            } "\n"
            body { "\n"
                header {
                    h1 { (title) } "\n"
                    p.command { code { (heading.shown) } } "\n"
                    p.finding { (findings.sentence(story)) } "\n"
                    p { (state(view, story)) }
                } "\n"
                main { "\n"
                    (PreEscaped(TIMELINE))
                    @if !findings.failures.is_empty() { (failures(&findings.failures)) "\n" }
                    @if findings.path.len() > 1 && story.jobs.len() > 1 { (path(story, &findings.path)) "\n" }
                    @if !findings.spreads.is_empty() { (jobs(story, &findings.spreads)) "\n" }
                    (hosts(story, &findings.hosts)) "\n"
                    @if is_early { p.note { (EARLY_NOTE) } "\n" }
                } "\n"
                script type="application/json" id="data" { (PreEscaped(data)) } "\n"
                script { (PreEscaped(SCRIPT)) } "\n"
            } "\n"
        } "\n"
    }
}

fn state(view: &View, story: &Story) -> String {
    let live = &view.live;
    let total = if live.is_growing { "?".to_owned() } else { live.total.to_string() };
    let span = human_duration(ms(story.last_ms.saturating_sub(story.first_ms())));
    let begun = time(story.first_ms());
    let at = match view.state {
        BatchState::Running => format!("RUNNING, as of {}", time(titan_store::now_ms())),
        state => state.word().to_owned(),
    };
    let lives = match story.began_ms.len() {
        0 | 1 => String::new(),
        lives => format!(" across {lives} runs"),
    };
    let cancelled = if live.cancelled > 0 { format!(", {} CANCELLED", live.cancelled) } else { String::new() };
    let completed = live.completed;
    let failed = live.failed;
    format!(
        "{at}: {completed} of {total} tasks COMPLETED, {failed} FAILED{cancelled}. Started {begun}; elapsed time {span}{lives}."
    )
}

fn time(at_ms: u64) -> String {
    let at = std::time::UNIX_EPOCH + ms(at_ms);
    humantime::format_rfc3339_seconds(at).to_string().replace('T', " ").replace('Z', " UTC")
}
