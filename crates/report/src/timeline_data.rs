//! Builds the JSON from which `page.js` draws the timeline.
//!
//! Attempts are drawn as bars in the lanes (rows) of their hosts, or aggregated into time buckets if there are too
//! many. All times are milliseconds since the start of the batch.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use titan_manager::HostId;
use titan_store::history::{AttemptRecord, AttemptStatus, BatchHistory, ManagerChange};

use super::analysis::BatchAnalysis;

/// Maximum number of items of each kind that are drawn individually. With more attempts, all attempts are aggregated.
/// Excess markers, such as host faults, are omitted.
const MAX_DRAWN_ITEMS: usize = 5_000;
/// Number of time buckets into which attempts are aggregated.
const BUCKET_COUNT: usize = 500;

/// Returns the timeline data. The keys must match those that `page.js` reads.
pub(super) fn build_timeline_data(history: &BatchHistory, analysis: &BatchAnalysis<'_>) -> Value {
    let origin_ms = history.first_event_ms();
    let annotations = &history.annotations;
    let offset_ms = |at_ms: u64| at_ms.saturating_sub(origin_ms);
    let total_ms = offset_ms(history.last_event_ms).max(1);
    let is_aggregated = analysis.attempts.len() > MAX_DRAWN_ITEMS;
    let bar_to_json = |(attempt, lane): (&&AttemptRecord, &usize)| {
        let AttemptRecord { host, task, start_ms, .. } = **attempt;
        let start_offset_ms = offset_ms(start_ms);
        let id = history.naming.id(task).to_string();
        json!([host, lane, task.job.0, status_index(attempt.status), start_offset_ms, attempt.duration_ms(), id])
    };
    let bars: Vec<_> = if is_aggregated {
        Vec::new()
    } else {
        analysis.attempts.iter().zip(&analysis.attempt_lanes).map(bar_to_json).collect()
    };
    let (mut busy_slots, breakdown) = aggregate_busy_slots(history, analysis, total_ms, is_aggregated);
    // Timestamps are rounded to milliseconds, so short tasks can appear to overlap. Clamp to the number of slots.
    let total_slots = analysis.total_slots() as f64;
    for count in &mut busy_slots {
        *count = count.min(total_slots);
    }
    let hosts = analysis.host_usage.iter().zip(0..);
    let hosts = hosts.map(|(host, index)| {
        json!([history.host_name(HostId(index)), host.task_lane_count + host.service_lane_count, host.slot_count])
    });
    let faults = history.host_faults.iter().map(|(host, at_ms)| json!([host, offset_ms(*at_ms)]));
    let outages = annotations
        .outages_until(history.last_event_ms)
        .map(|outage| json!([outage.host, outage.description, offset_ms(outage.start_ms), offset_ms(outage.end_ms)]));
    let manager_changes =
        history.manager_changes().into_iter().map(|(at_ms, change)| json!([offset_ms(at_ms), change_label(change)]));
    let waits = annotations.wait_reasons.iter().map(|(at_ms, reasons)| json!([offset_ms(*at_ms), reasons]));
    let speculative_attempts =
        annotations.speculative_attempts.iter().map(|(host, at_ms)| json!([host, offset_ms(*at_ms)]));
    json!({
        // The duration of the timeline.
        "span": total_ms,
        "hosts": hosts.collect::<Vec<_>>(),
        "jobs": history.jobs.iter().map(|job| &job.name).collect::<Vec<_>>(),
        "bars": bars,
        "sums": breakdown,
        "running": busy_slots,
        "faults": faults.take(MAX_DRAWN_ITEMS).collect::<Vec<_>>(),
        "manager_changes": manager_changes.collect::<Vec<_>>(),
        "waits": waits.take(MAX_DRAWN_ITEMS).collect::<Vec<_>>(),
        // Host outages.
        "out": outages.take(MAX_DRAWN_ITEMS).collect::<Vec<_>>(),
        // Speculative attempts, which duplicate a task that is slow on another host.
        "helps": speculative_attempts.take(MAX_DRAWN_ITEMS).collect::<Vec<_>>(),
    })
}

fn change_label(change: ManagerChange) -> &'static str {
    match change {
        ManagerChange::Resume => "resumed",
        ManagerChange::Detach => "detached",
        ManagerChange::Failover => "new leader",
    }
}

/// Returns the index of a status in the `outcomes` array of `page.js`.
fn status_index(status: AttemptStatus) -> u8 {
    match status {
        AttemptStatus::Completed => 0,
        AttemptStatus::Failed => 1,
        AttemptStatus::Retried => 2,
        AttemptStatus::Scheduled | AttemptStatus::Running => 3,
        AttemptStatus::Lost => 4,
        AttemptStatus::Withdrawn | AttemptStatus::Stopped => 5,
        AttemptStatus::Superseded => 6,
    }
}

/// Returns the average number of busy slots in each time bucket.
///
/// If `with_breakdown` is true, the second list splits those averages by host, job and status. Otherwise it is empty.
fn aggregate_busy_slots(
    history: &BatchHistory,
    analysis: &BatchAnalysis<'_>,
    total_ms: u64,
    with_breakdown: bool,
) -> (Vec<f64>, Vec<Value>) {
    let origin_ms = history.first_event_ms();
    let bucket_ms = total_ms as f64 / BUCKET_COUNT as f64;
    let mut busy_slots = vec![0.0; BUCKET_COUNT];
    let mut breakdown: BTreeMap<(u32, usize, u32, u8), f64> = BTreeMap::new();
    for attempt in analysis.attempts.iter().filter(|attempt| !history.is_service(attempt.task.job)) {
        let [start_ms, end_ms] = [attempt.start_ms, attempt.end_ms].map(|at_ms| at_ms.saturating_sub(origin_ms) as f64);
        let buckets = (start_ms / bucket_ms) as usize..=((end_ms / bucket_ms) as usize).min(BUCKET_COUNT - 1);
        for bucket in buckets {
            let bucket_start_ms = bucket as f64 * bucket_ms;
            let bucket_end_ms = (bucket + 1) as f64 * bucket_ms;
            let occupancy = (end_ms.min(bucket_end_ms) - start_ms.max(bucket_start_ms)).max(0.0) / bucket_ms;
            busy_slots[bucket] += occupancy;
            if with_breakdown {
                let key = (attempt.host.0, bucket, attempt.task.job.0, status_index(attempt.status));
                *breakdown.entry(key).or_default() += occupancy;
            }
        }
    }
    let round = |value: f64| (value * 100.0).round() / 100.0;
    let entry_to_json = |((host, bucket, job, status), occupancy)| json!([host, bucket, job, status, round(occupancy)]);
    (busy_slots.into_iter().map(round).collect(), breakdown.into_iter().map(entry_to_json).collect())
}
