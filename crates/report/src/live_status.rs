//! Renders the progress of a batch and the state of its hosts, at the top of the live page.

use maud::{Html, html};
use titan_config::text::{pluralize, printable};
use titan_manager::HostId;
use titan_store::end_marker::BatchLifecycle;
use titan_store::progress::{BatchProgress, WorkerProgress};

use super::ReportSource;
use super::tables::{row, table};

const HOST_COLUMNS: &[&str] = &["host", "state", "load", "completed"];

pub(super) fn progress_section(source: &ReportSource<'_>, progress: &BatchProgress) -> Html {
    let is_running = source.view.state == BatchLifecycle::Running;
    let finished_count = progress.completed + progress.failed + progress.cancelled;
    html! {
        p.controls {
            // A bar for an unknown total would be animated, which costs the browser a tenth of a core.
            @if let Some(total) = progress.final_total() { progress max=(total.max(1)) value=(finished_count) {} }
            @if is_running && let Some(time_left) = progress.describe_time_left() { span { (time_left) } }
        }
        @for transfer in progress.describe_transfers() { p.note { (transfer) } }
        @for reason in &progress.wait_reasons { p.note { (printable(&reason.to_string())) } }
        @if is_running {
            (table(HOST_COLUMNS, &html! { @for worker in &progress.workers { (host_row(source, worker)) } }))
        }
    }
}

fn host_row(source: &ReportSource<'_>, worker: &WorkerProgress) -> Html {
    let history = source.history;
    let host_id = history.host_names.iter().position(|name| *name == worker.host).map(|index| HostId(index as u32));
    let slots = host_id.and_then(|host| history.annotations.max_slots.get(&host));
    let state = html! {
        (worker.state.name()) @if let Some(reason) = &worker.reason { ": " (printable(reason)) }
    };
    let running_count = worker.running.len();
    let load = html! {
        @if let Some(slots) = slots {
            meter max=(slots) value=(running_count) {}
            " " (running_count) " running, " (pluralize(u64::from(*slots), "slot"))
        }
    };
    row(HOST_COLUMNS, &[&printable(&worker.host), &state, &load, &worker.completed])
}
