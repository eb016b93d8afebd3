//! Finds the shortest schedule of a small mix by exhaustive search.

use super::*;

/// Returns the length of the shortest schedule, given the length of any one.
pub(super) fn shortest_makespan_ms(mix: &Mix, known_ms: u64) -> u64 {
    let mut best_ms = known_ms;
    extend(mix, &mut Schedule::new(), (0, None), &mut best_ms);
    best_ms
}

/// Tries each remaining task on each host as the next to start. Some shortest schedule starts every task as early as
/// this order allows, which includes those that leave a host idle on purpose.
fn extend(mix: &Mix, schedule: &mut Schedule, last_start: (u64, Option<TaskId>), best_ms: &mut u64) {
    let remaining: Vec<TaskId> = mix.tasks().filter(|task| !schedule.contains_key(task)).collect();
    if remaining.is_empty() {
        *best_ms = makespan_ms(schedule).min(*best_ms);
    }
    if remaining.iter().any(|task| last_start.0 + mix.duration_ms(*task) >= *best_ms) {
        return;
    }
    for task in remaining {
        for host in 0..mix.hosts.len() {
            let Some(start_ms) = earliest_start_ms(mix, schedule, task, host, last_start.0) else { continue };
            let end_ms = start_ms + mix.duration_ms(task);
            // Tasks that start together are tried in only one order.
            if (start_ms, Some(task)) > last_start && end_ms < *best_ms {
                schedule.insert(task, TaskRun { host, start_ms, end_ms });
                extend(mix, schedule, (start_ms, Some(task)), best_ms);
                schedule.remove(&task);
            }
        }
    }
}

fn earliest_start_ms(mix: &Mix, schedule: &Schedule, task: TaskId, host: usize, mut ready_ms: u64) -> Option<u64> {
    for dependency in &mix.job_of(task).dependencies {
        let is_upstream =
            |other: &TaskId| other.job == dependency.job && (!dependency.is_per_task || other.index == task.index);
        for upstream in mix.tasks().filter(is_upstream) {
            ready_ms = ready_ms.max(schedule.get(&upstream)?.end_ms);
        }
    }
    let fits_at = |time_ms: &u64| {
        let running = schedule.iter().filter(|(_, run)| run.host == host && run.end_ms > *time_ms);
        mix.hosts[host].fits(mix.needs(task), running.map(|(other, _)| mix.needs(*other)))
    };
    schedule.values().map(|run| run.end_ms).filter(|end_ms| *end_ms > ready_ms).chain([ready_ms]).filter(fits_at).min()
}

#[test]
fn search_beats_longest_task_first() {
    let mix = Mix::on(&[host(2)]).with(MixJob { durations_ms: vec![3, 3, 2, 2, 2], ..job(0) });
    assert_eq!(shortest_makespan_ms(&mix, u64::MAX), 6);
}
