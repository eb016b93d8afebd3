//! Property tests on generated mixes. `--nocapture` shows the ratios to the shortest schedules.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;

use super::*;

fn any_host(max_cores: u32) -> impl Strategy<Value = MixHost> {
    (1..=max_cores, 2..=8_u32, 0..=2_u32, any::<bool>()).prop_map(|(cores, memory_gib, devices, has_label)| MixHost {
        cores,
        memory_gib,
        devices,
        has_label,
    })
}

fn any_job(max_tasks: usize) -> impl Strategy<Value = MixJob> {
    let durations = (select(&[20, 1_000, 1_000, 2_000, 5_000][..]), vec(70..=130_u64, 1..=max_tasks));
    let rarely = |max: u32| prop_oneof![2 => Just(0), 1 => 1..=max];
    (durations, rarely(6), rarely(6), rarely(1), rarely(1)).prop_map(
        |((typical_ms, percents), cpus, memory_gib, devices, label)| {
            let durations_ms = percents.iter().map(|percent| typical_ms * percent / 100).collect();
            MixJob { durations_ms, cpus, memory_gib, devices, needs_label: label > 0, ..MixJob::default() }
        },
    )
}

fn any_mix(
    hosts: impl Strategy<Value = Vec<MixHost>>,
    max_jobs: usize,
    max_tasks: usize,
) -> impl Strategy<Value = Mix> {
    let jobs = vec((any_job(max_tasks), any::<Index>(), vec(any::<(Index, bool)>(), 0..=2)), 2..=max_jobs);
    (hosts, jobs).prop_map(|(hosts, jobs)| {
        let mut mix = Mix::on(&hosts);
        for (mut job, host, dependencies) in jobs {
            // Reduce the request until one host can run the job.
            let host = host.get(&hosts);
            job.cpus = job.cpus.min(host.cores);
            job.memory_gib = job.memory_gib.min(host.memory_gib);
            job.devices = job.devices.min(host.devices);
            job.needs_label &= host.has_label;
            for (upstream, is_per_task) in dependencies {
                let index = upstream.index(mix.jobs.len() + 2);
                let Some(upstream) = mix.jobs.get(index) else { continue };
                if is_per_task {
                    job.durations_ms.truncate(upstream.durations_ms.len());
                }
                job.dependencies.push(JobDependency { is_per_task, ..after_job(JobId(index as u32)) });
            }
            mix.jobs.push(job);
        }
        mix
    })
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn backfilling_neither_overcommits_nor_starves_nor_idles(
        mut mix in any_mix(vec(any_host(8), 1..=3), 6, 16),
        priorities in vec(-1..=1, 0..3),
        policy in select(&[Placement::LeastLoaded, Placement::RoundRobin, Placement::BinPacking][..]),
        has_history: bool,
        row_memory_percents in vec(prop::option::weighted(0.3, vec(1..=100_u32, 16)), 6),
        [latency_ms, upload_ms, commit_ms] in prop::array::uniform3(select(&[0, 0, 10, 600][..])),
    ) {
        for (job, priority) in mix.jobs.iter_mut().rev().zip(priorities) {
            job.priority = priority;
        }
        for (job, percents) in mix.jobs.iter_mut().zip(row_memory_percents) {
            if let Some(percents) = percents {
                // Every host has 2 GiB.
                let max_gib = std::mem::take(&mut job.memory_gib).max(2);
                job.row_memory_gib = percents.iter().map(|percent| (max_gib * percent).div_ceil(100)).collect();
            }
        }
        run(&Mix { policy, has_history, latency_ms, upload_ms, commit_ms, ..mix });
    }
}

#[test]
fn small_mixes_are_close_to_shortest_schedule() {
    let mixes =
        any_mix(vec(any_host(3), 1..=2), 4, 3).prop_filter("size", |mix| (5..=7).contains(&mix.tasks().count()));
    let mut runner = TestRunner::deterministic();
    let mut ratios = [Vec::new(), Vec::new()];
    for _ in 0..200 {
        let mix = mixes.new_tree(&mut runner).unwrap().current();
        let makespans_ms = [false, true].map(|has_history| makespan_ms(&run(&Mix { has_history, ..mix.clone() })));
        let best_ms = optimum::shortest_makespan_ms(&mix, makespans_ms[1]);
        for (ratios, makespan_ms) in ratios.iter_mut().zip(makespans_ms) {
            assert!(makespan_ms >= best_ms, "the search has missed a schedule of {mix:?}");
            ratios.push(makespan_ms as f64 / best_ms as f64);
        }
    }
    for (name, ratios) in ["first run", "second run"].iter().zip(ratios) {
        let mean = ratios.iter().sum::<f64>() / ratios.len() as f64;
        let worst = ratios.into_iter().fold(0.0, f64::max);
        println!("{name}: mean {mean:.3}, worst {worst:.3}");
        assert!(mean < 1.06 && worst < 2.0);
    }
}
