//! Tests for the quality of schedules, in virtual time.

mod generated;
mod mix;
mod optimum;
mod run;

use super::*;
use mix::{Mix, MixHost, MixJob, host, job};
use run::{Schedule, TaskRun, makespan_ms, run};

/// Asserts that `measure` is within 5% of `best_s`, with and without outputs and a history, and with tasks that do not
/// all finish at the same moment.
#[track_caller]
fn assert_near(best_s: u64, mix: &Mix, measure: impl Fn(&Schedule) -> u64) {
    for seed in 0..12 {
        let mut mix = Mix { has_history: seed % 2 == 1, commit_ms: seed % 3 * 5, latency_ms: 1, ..mix.clone() };
        for (number, duration_ms) in (1..).zip(mix.jobs.iter_mut().flat_map(|job| &mut job.durations_ms)) {
            *duration_ms += *duration_ms * (number * number * seed % 13) / 1_000;
        }
        let schedule = run(&mix);
        let measured_ms = measure(&schedule);
        let starts: BTreeSet<_> = schedule.iter().map(|(task, run)| (run.start_ms, task.job.0, run.host)).collect();
        assert!(
            measured_ms <= best_s * 1_050,
            "seed {seed}: {measured_ms} ms instead of {best_s} s; (start, job, host): {starts:?}"
        );
    }
}

fn end_of(job: JobId) -> impl Fn(&Schedule) -> u64 {
    move |schedule| schedule.iter().filter(|(task, _)| task.job == job).map(|(_, run)| run.end_ms).min().unwrap()
}

#[test]
fn scarce_resources_are_used_throughout_in_either_order_of_jobs() {
    let labeled = MixHost { has_label: true, ..host(2) };
    for (hosts, scarce, other) in [
        (&[host(4)][..], MixJob { devices: 1, ..job(10) }, job(30)),
        (&[host(4)], MixJob { memory_gib: 3, ..job(10) }, job(30)),
        (&[host(6), host(6)], MixJob { cpus: 4, ..job(20) }, job(40)),
        (&[host(8), host(4)], MixJob { cpus: 3, ..job(30) }, job(30)),
        (&[labeled, host(2)], MixJob { needs_label: true, ..job(20) }, job(20)),
        (&[host(2), labeled], MixJob { needs_label: true, ..job(20) }, job(20)),
    ] {
        assert_near(10, &Mix::on(hosts).with(scarce.clone()).with(other.clone()), makespan_ms);
        assert_near(10, &Mix::on(hosts).with(other).with(scarce), makespan_ms);
    }
}

#[test]
fn first_host_leaves_job_to_starting_host_that_has_its_label() {
    let labels =
        |names: &[&str]| names.iter().map(|name| (name.to_string(), String::new())).collect::<BTreeMap<_, _>>();
    let needing = |label: &str| {
        let constraints = vec![crate::LabelConstraint { label: label.into(), value: None, negated: false }];
        JobSpec { request: ResourceRequest { constraints, ..ResourceRequest::default() }, ..test_job(TaskCount(8)) }
    };
    let configured_labels = [(HOST_1, labels(&["x", "y"])), (HOST_2, labels(&["x"]))].into();
    let mut harness = ManagerHarness::with_config(ManagerConfig { configured_labels, ..test_config() });
    harness.launch_host(HOST_1);
    harness.launch_host(HOST_2);
    harness.submit_all(vec![needing("x"), needing("y")]);
    harness.join_with_capacity(WORKER_1, WorkerCapacity { labels: labels(&["x", "y"]), ..capacity(SlotCount(2)) });
    assert_eq!(BTreeSet::from_iter(harness.assigned_tasks().iter().map(|task| task.job)), [JOB_1].into());
}

#[test]
fn large_tasks_use_special_host_only_if_they_are_the_bottleneck() {
    let labeled = MixHost { has_label: true, ..host(6) };
    for hosts in [[labeled, host(6)], [host(6), labeled]] {
        for (large_count, labeled_count) in [(6, 36), (12, 12)] {
            let mix = Mix::on(&hosts).with(MixJob { cpus: 4, ..job(large_count) });
            assert_near(6, &mix.with(MixJob { needs_label: true, ..job(labeled_count) }), makespan_ms);
        }
    }
}

#[test]
fn job_limited_by_cores_runs_beside_job_limited_by_memory() {
    let mix = Mix::on(&[MixHost { memory_gib: 16, ..host(8) }]).with(MixJob { cpus: 4, memory_gib: 1, ..job(6) });
    assert_near(6, &mix.with(MixJob { memory_gib: 5, ..job(18) }), makespan_ms);
}

#[test]
fn two_scarce_resources_share_one_host() {
    let mix = Mix::on(&[host(4)]).with(job(20)).with(MixJob { devices: 1, ..job(10) });
    assert_near(10, &mix.with(MixJob { memory_gib: 3, ..job(10) }), makespan_ms);
}

#[test]
fn large_tasks_that_become_ready_later_get_every_host() {
    let mix = Mix::on(&[host(6), host(6)]).with(job(60)).with(job(1)).then(after_job, MixJob { cpus: 4, ..job(20) });
    // One second for the first job, one for the running tasks, and ten for the large ones.
    assert_near(12, &mix, |schedule| schedule[&task_in(JOB_2, 19)].end_ms);
}

#[test]
fn every_device_gets_its_cores_from_small_tasks() {
    let mix = Mix::on(&[MixHost { devices: 2, ..host(8) }]).with(job(100)).with(job(1));
    let mix = mix.then(after_job, MixJob { cpus: 3, devices: 1, ..job(20) });
    assert_near(12, &mix, |schedule| schedule[&task_in(JOB_2, 19)].end_ms);
}

#[test]
fn tasks_that_wait_for_memory_leave_other_slots_to_small_tasks() {
    let mix = Mix::on(&[host(4)]).with(MixJob { memory_gib: 4, durations_ms: vec![10_000], ..job(0) });
    assert_near(12, &mix.with(MixJob { memory_gib: 1, ..job(8) }).with(job(30)), makespan_ms);
}

#[test]
fn short_step_before_scarce_job_starts_before_longer_tasks() {
    let mix = Mix::on(&[host(4)]).with(MixJob { durations_ms: vec![3_000; 12], ..job(0) }).with(job(1));
    assert_near(12, &mix.then(after_job, MixJob { devices: 1, ..job(11) }), makespan_ms);
}

#[test]
fn step_before_device_tasks_starts_before_large_tasks() {
    let mix = Mix::on(&[host(4), MixHost { devices: 0, ..host(4) }]).with(MixJob { cpus: 4, ..job(6) }).with(job(1));
    // The first host takes a large task before the second joins, which costs one second.
    assert_near(7, &mix.then(after_job, MixJob { devices: 1, ..job(5) }), makespan_ms);
}

#[test]
fn large_task_gets_slots_of_predecessors_that_finish_together() {
    let other = MixJob { durations_ms: vec![2_000; 12], ..job(0) };
    let (step, large) = (MixJob { priority: 1, ..job(1) }, MixJob { cpus: 4, priority: 1, ..job(1) });
    let mix = Mix::on(&[host(4)]).with(other);
    let one_job = mix.clone().with(MixJob { priority: 1, ..job(4) }).then(after_job, large.clone());
    assert_near(8, &one_job, makespan_ms);
    let four_jobs = (0..4).fold(mix, |mix, _| mix.with(step.clone()));
    let dependencies = (1..=4).map(|id| after_job(JobId(id))).collect();
    assert_near(8, &four_jobs.with(MixJob { dependencies, ..large }), makespan_ms);
}

#[test]
fn device_in_any_step_of_pipeline_stays_busy() {
    for step in 0..3 {
        let mut steps = [job(12), job(12), job(12)];
        steps[step].devices = 1;
        assert_near(14, &Mix::on(&[host(4)]).with_pipeline(steps), makespan_ms);
    }
}

#[test]
fn long_chain_advances_beside_other_tasks() {
    assert_near(10, &Mix::on(&[host(5)]).with(job(40)).with_chain(10, &job(1)), makespan_ms);
    assert_near(10, &Mix::on(&[host(3), host(2)]).with(job(40)).with_chain(10, &job(1)), makespan_ms);
    assert_near(10, &Mix::on(&[host(6)]).with(MixJob { cpus: 2, ..job(20) }).with_chain(10, &job(1)), makespan_ms);
}

#[test]
fn chain_with_priority_does_not_wait_behind_queued_tasks() {
    for durations_ms in [vec![1_000; 60], vec![25; 200]] {
        let mix = Mix::on(&[host(2)])
            .with_chain(4, &MixJob { priority: 1, ..job(1) })
            .with(MixJob { durations_ms, ..job(0) });
        let end_ms = end_of(JOB_3)(&run(&mix));
        assert!(end_ms < 4_300, "{end_ms} ms");
    }
}

#[test]
fn rows_finish_before_new_ones_start() {
    let mix = Mix::on(&[host(4)]).with_pipeline([job(16), job(16), job(16)]);
    assert_near(3, &mix, end_of(JOB_2));
    assert_near(6, &mix, |schedule| schedule[&task_in(JOB_2, 7)].end_ms);
}

#[test]
fn last_rows_start_early_enough_to_fill_slots() {
    assert_near(11, &Mix::on(&[host(4)]).with_pipeline([job(14), job(14), job(14)]), makespan_ms);
}

#[test]
fn first_row_finishes_early_although_its_first_step_is_largest() {
    for cpus in [2, 4] {
        assert_near(
            3,
            &Mix::on(&[host(4)]).with_pipeline([MixJob { cpus, ..job(16) }, job(16), job(16)]),
            end_of(JOB_2),
        );
    }
}

#[test]
fn first_row_gets_all_of_its_inputs_early() {
    let merge = MixJob { dependencies: vec![after_matching_task(JOB_0), after_matching_task(JOB_1)], ..job(16) };
    assert_near(2, &Mix::on(&[host(4)]).with(job(16)).with(job(16)).with(merge), end_of(JOB_2));
}

#[test]
fn large_task_does_not_starve_behind_queue_for_device() {
    let mix = Mix::on(&[host(8)]).with(job(1)).then(after_job, MixJob { cpus: 4, ..job(1) });
    assert_near(4, &mix.with(MixJob { devices: 1, ..job(12) }).with(job(80)), end_of(JOB_1));
}

#[test]
fn reservation_does_not_count_queued_tasks() {
    let short = MixJob { durations_ms: vec![14; 10], ..job(0) };
    let merge = MixJob { dependencies: vec![after_job(JOB_0), after_job(JOB_1)], ..short.clone() };
    let large = MixJob { cpus: 2, needs_label: true, dependencies: vec![after_job(JOB_2)], ..short.clone() };
    let hosts = [MixHost { devices: 2, ..host(2) }, MixHost { devices: 2, has_label: true, ..host(6) }];
    let long = MixJob { durations_ms: [vec![1_460; 4], vec![1_560; 4], vec![1_400; 7]].concat(), ..job(0) };
    let device = MixJob { devices: 1, durations_ms: vec![790, 830, 700, 700, 700, 910, 700, 800, 700, 700], ..job(0) };
    let mix = Mix::on(&hosts).with(long).with(short).with(merge).with(device).with(large);
    assert_eq!(run(&Mix { latency_ms: 600, ..mix }).len(), 55);
}

#[test]
fn equal_tasks_keep_their_reservations_when_their_jobs_change_order() {
    let short = |task_count| MixJob { durations_ms: vec![14; task_count], ..job(0) };
    let mix = Mix::on(&[MixHost { memory_gib: 6, ..host(8) }, MixHost { memory_gib: 2, ..host(1) }])
        .with(MixJob { memory_gib: 4, ..short(2) })
        .then(after_matching_task, short(2))
        .with(short(14))
        .with(short(1))
        .with(MixJob { durations_ms: vec![15], ..job(0) })
        .with(MixJob { dependencies: vec![after_matching_task(JOB_2)], ..short(1) });
    assert_eq!(run(&Mix { has_history: true, ..mix }).len(), 21);
}

#[test]
fn history_starts_longest_job_first() {
    let mix = Mix::on(&[host(2)]).with(job(10)).with(MixJob { durations_ms: vec![10_000], ..job(0) });
    assert_eq!(
        [false, true].map(|has_history| makespan_ms(&run(&Mix { has_history, ..mix.clone() }))),
        [15_000, 10_000]
    );
}

#[test]
fn single_slot_keeps_order_of_file() {
    let mix = Mix::on(&[host(1)]).with(job(2)).with_chain(2, &MixJob { durations_ms: vec![9_000], ..job(0) });
    assert!(run(&Mix { has_history: true, ..mix }).values().is_sorted_by_key(|run| run.start_ms));
}

#[test]
fn pipeline_overlaps_round_trips_and_uploads_with_running_tasks() {
    for (latency_ms, upload_ms) in [(150, 0), (0, 900), (150, 600)] {
        let mix =
            Mix { latency_ms, upload_ms, ..Mix::on(&[host(2), host(2)]).with_pipeline([job(60), job(60), job(60)]) };
        let makespan_ms = makespan_ms(&run(&mix));
        assert!(
            makespan_ms < 45 * 1_150,
            "{makespan_ms} ms with {latency_ms} ms of latency and {upload_ms} ms per upload"
        );
    }
}

#[test]
fn distant_host_queues_short_tasks_beside_large_one() {
    let mix = Mix::on(&[host(4)]).with(MixJob { cpus: 2, durations_ms: vec![6_000], ..job(0) });
    let mix = Mix { latency_ms: 150, ..mix.with(MixJob { durations_ms: vec![50; 200], ..job(0) }) };
    assert_eq!(makespan_ms(&run(&mix)), 6_150);
}

#[test]
fn distant_host_queues_short_tasks_while_large_ones_wait() {
    let long_tasks = MixJob { durations_ms: vec![5_000; 4], ..job(0) };
    for (large, free_cores) in [
        (MixJob { devices: 1, ..long_tasks.clone() }, 3),
        (MixJob { memory_gib: 3, ..long_tasks.clone() }, 3),
        (MixJob { cpus: 3, ..long_tasks }, 1),
    ] {
        for duration_ms in [50, 500] {
            let short =
                MixJob { durations_ms: vec![duration_ms; free_cores * 20_000 / duration_ms as usize], ..job(0) };
            let mix = Mix { latency_ms: 150, ..Mix::on(&[host(4)]).with(short).with(large.clone()) };
            // Each large task needs a round trip.
            let makespan_ms = makespan_ms(&run(&mix));
            assert!(makespan_ms < 21_500, "{makespan_ms} ms with tasks of {duration_ms} ms beside {large:?}");
        }
    }
}

#[test]
fn deep_queue_is_recalled_when_its_tasks_turn_out_long() {
    let misleading_job = MixJob { durations_ms: [vec![1; 5], vec![1_000; 60]].concat(), ..job(0) };
    let mix = Mix::on(&[host(2)]).with_chain(4, &MixJob { priority: 1, ..job(1) }).with(misleading_job);
    assert_near(6, &mix, end_of(JOB_3));
}
