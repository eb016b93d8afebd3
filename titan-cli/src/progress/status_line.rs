//! Summarizes the progress of a batch in one line.

use titan_config::units::human_duration;
use titan_engine::tally::BatchTally;
use titan_manager::TaskCounts;
use titan_store::host_status::HostStatus;

/// Formats the total number of tasks, or `?` if more tasks may be added.
pub(super) fn format_total(counts: &TaskCounts) -> String {
    if counts.is_growing { "?".to_owned() } else { counts.total.to_string() }
}

/// Summarizes the progress of a batch, as in `12/64, 3.1/s, about 20 s left`.
pub(super) fn format_status_line(tally: &BatchTally, counts: &TaskCounts) -> String {
    if tally.is_stopping {
        return format!("{} of {} done, stopping", counts.completed, format_total(counts));
    }
    let finished_count = counts.finished();
    let waiting_count = counts.waiting();
    let mut text = format!("{finished_count}/{}", format_total(counts));
    if let Some(first_started_at) = tally.first_task_started_at
        && tally.completed_count > 0
    {
        let rate = tally.completed_count as f64 / first_started_at.elapsed().as_secs_f64().max(0.001);
        text.push_str(&format!(", {rate:.1}/s"));
    }
    if counts.failed > 0 {
        text.push_str(&format!(", {} failed", counts.failed));
    }
    if finished_count < counts.total && !tally.hosts.iter().any(|host| host.state == HostStatus::Healthy) {
        let is_installing = tally.transfers.is_uploading_executables();
        text.push_str(if is_installing { ", installing the agent" } else { ", no host available" });
        return text;
    }
    if counts.is_growing {
        return text;
    }
    match tally.estimate_remaining_time(waiting_count) {
        Some(remaining_time) => text.push_str(&format!(", about {} left", human_duration(remaining_time))),
        None if waiting_count == 0 && counts.running == 1 => text.push_str(", last task running"),
        None if waiting_count == 0 && counts.running > 0 => {
            text.push_str(&format!(", last {} tasks running", counts.running));
        }
        None if finished_count == counts.total => text.push_str(", writing output"),
        None => {}
    }
    text
}
