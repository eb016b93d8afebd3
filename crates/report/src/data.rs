//! What the page's script draws: tasks on the lanes of their hosts, or sums of them where they are many. All times are in milliseconds from
//! the batch's beginning.

use serde_json::{Value, json};
use titan_collections::SortedMap;

use super::findings::Findings;
use super::story::{Attempt, Outcome, Story};

/// Most attempts, and most marks of a kind, that are drawn one by one. More attempts are summed by time.
const MAX_DRAWN: usize = 5_000;
/// Pieces of time for which attempts are summed.
const PIECES: usize = 500;

/// Returns the data of the page. The names of its fields are those that `page.js` uses.
pub(super) fn data(story: &Story, findings: &Findings) -> Value {
    let first = story.first_ms();
    let chronicle = &story.chronicle;
    let since = |at_ms: u64| at_ms.saturating_sub(first);
    let span = since(story.last_ms).max(1);
    let is_summed = story.attempts.len() > MAX_DRAWN;
    let bar = |(attempt, lane): (&Attempt, &usize)| {
        let Attempt { host, task, start_ms, .. } = *attempt;
        let begun = since(start_ms);
        let label = story.label(task);
        json!([host, lane, task.job.0, number_of(attempt.outcome), begun, attempt.span_ms(), label])
    };
    let bars = story.attempts.iter().zip(&findings.lanes).filter(|_| !is_summed).map(bar);
    let (mut running, sums) = summed(story, span, is_summed);
    // Times are noted in milliseconds, and short tasks seem to overlap.
    let slots = findings.slots() as f64;
    running.iter_mut().for_each(|running| *running = running.min(slots));
    let hosts = findings.hosts.iter().zip(0..);
    let hosts = hosts.map(|(host, number)| json!([story.host(number), host.lanes + host.service_lanes, host.slots]));
    let faults = story.faults.iter().map(|fault| json!([fault.host, since(fault.at_ms)]));
    let outages = chronicle.outages.iter().map(|out| json!([out.host, out.why, since(out.from_ms), since(out.to_ms)]));
    json!({
        "span": span,
        "hosts": hosts.collect::<Vec<_>>(),
        "jobs": story.jobs.iter().map(|job| &job.name).collect::<Vec<_>>(),
        "bars": bars.collect::<Vec<_>>(),
        "sums": sums,
        "running": running,
        "faults": faults.take(MAX_DRAWN).collect::<Vec<_>>(),
        "began": story.began_ms.iter().map(|at| since(*at)).collect::<Vec<_>>(),
        "waits": chronicle.waits.iter().take(MAX_DRAWN).map(|(at, why)| json!([since(*at), why])).collect::<Vec<_>>(),
        "out": outages.take(MAX_DRAWN).collect::<Vec<_>>(),
        "helps": chronicle.helps.iter().take(MAX_DRAWN).map(|(host, at)| json!([host, since(*at)])).collect::<Vec<_>>(),
    })
}

/// Returns the place of an outcome in the script's list.
fn number_of(outcome: Outcome) -> u8 {
    match outcome {
        Outcome::Completed => 0,
        Outcome::Failed => 1,
        Outcome::Retried => 2,
        Outcome::Runs => 3,
        Outcome::Lost => 4,
        Outcome::Stopped => 5,
        Outcome::Slower => 6,
    }
}

/// Sums what ran in slots in each piece of time: on all hosts, and if `is_each` for each host, job and outcome too.
fn summed(story: &Story, span: u64, is_each: bool) -> (Vec<f64>, Vec<Value>) {
    let first = story.first_ms();
    let piece = span as f64 / PIECES as f64;
    let mut running = vec![0.0; PIECES];
    let mut sums: SortedMap<(u32, usize, u32, u8), f64> = SortedMap::new();
    for attempt in story.attempts.iter().filter(|attempt| !story.is_service(attempt)) {
        let [from, to] = [attempt.start_ms, attempt.end_ms].map(|at| at.saturating_sub(first) as f64);
        let places = (from / piece) as usize..=((to / piece) as usize).min(PIECES - 1);
        for place in places {
            let start = place as f64 * piece;
            let end = (place + 1) as f64 * piece;
            let share = (to.min(end) - from.max(start)).max(0.0) / piece;
            running[place] += share;
            if is_each {
                let key = (attempt.host, place, attempt.task.job.0, number_of(attempt.outcome));
                *sums.entry(key).or_default() += share;
            }
        }
    }
    let round = |value: f64| (value * 100.0).round() / 100.0;
    let sum = |((host, place, job, outcome), share)| json!([host, place, job, outcome, round(share)]);
    (running.into_iter().map(round).collect(), sums.into_iter().map(sum).collect())
}
