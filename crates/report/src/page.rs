//! The page. Texts and tables are written here; the script only draws what the data in the page says, and asks nobody for anything.

use std::fmt::Write as _;

use titan_config::text::printable;
use titan_config::units::human_duration;
use titan_store::Stored;
use titan_store::ended::BatchState;
use titan_store::view::View;

use super::data::data;
use super::findings::{Findings, ms};
use super::story::Story;
use super::tables::{escape, failures, hosts, jobs, path};

const STYLE: &str = include_str!("page.css");
const TIMELINE: &str = include_str!("timeline.html");
const SCRIPT: &str = include_str!("page.js");
/// The browser itself keeps the page from asking anybody for anything.
const POLICY: &str = "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'";

/// Writes the page. `is_early`: titan 0.1.0 has begun the batch.
pub(super) fn write(batch: &Stored, view: &View, story: &Story, findings: &Findings, is_early: bool) -> String {
    let heading = batch.heading.clone().unwrap_or_default();
    let title = escape(&format!("{} {}", printable(&heading.name), batch.id));
    // The script can't be ended by a text in its data.
    let data = data(story, findings).to_string().replace('<', "\\u003c");
    let mut page = format!(
        "<!doctype html>\n<html lang=\"en\">\n<head>\n<meta charset=\"utf-8\">\n\
         <meta http-equiv=\"Content-Security-Policy\" content=\"{POLICY}\">\n\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\n\
         <title>{title}</title>\n<style>{STYLE}</style>\n</head>\n<body>\n\
         <header><h1>{title}</h1>\n<p class=\"command\"><code>{}</code></p>\n\
         <p class=\"finding\">{}</p>\n<p>{}</p></header>\n<main>\n{TIMELINE}",
        escape(&heading.shown),
        escape(&findings.sentence(story)),
        escape(&state(view, story)),
    );
    failures(&mut page, &findings.failures);
    path(&mut page, story, findings);
    jobs(&mut page, story, &findings.spreads);
    hosts(&mut page, story, findings);
    if is_early {
        page.push_str(
            "<p class=\"note\">This batch was started by Titan 0.1.0, which did not record wait reasons, host outages, \
             lost attempts or uploaded bytes.</p>\n",
        );
    }
    let _ = write!(
        page,
        "</main>\n<script type=\"application/json\" id=\"data\">{data}</script>\n<script>{SCRIPT}</script>\n</body>\n</html>\n"
    );
    page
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
    let (completed, failed) = (live.completed, live.failed);
    format!(
        "{at}: {completed} of {total} tasks COMPLETED, {failed} FAILED{cancelled}. Started {begun}; elapsed time {span}{lives}."
    )
}

fn time(at_ms: u64) -> String {
    let at = std::time::UNIX_EPOCH + ms(at_ms);
    humantime::format_rfc3339_seconds(at).to_string().replace('T', " ").replace('Z', " UTC")
}
