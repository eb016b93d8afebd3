//! Benchmarks the throughput of command tasks and of no-op kernel tasks.
//!
//! Each command task runs `true` with the task's number as its argument. Titan captures the output and writes its
//! journal. The main baseline is a bare loop that spawns the same program with the same concurrency, and reads its
//! stdout and stderr. The baselines that run `true` pass an argument too, because it does less work without one.

use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Instant;
use std::{io, thread};

use crate::metric::{MetricSpec, Threshold};
use crate::peers::Peer;
use crate::runner::CommandRunner;
use crate::workloads::{COMMAND_COUNT, COMMANDS, NOOP_TASK_COUNT, noop_tasks, numbered_lines, with_options};
use crate::{Bench, checked_slot_count, core_count};

/// A batch whose rate is measured, including Titan's startup and shutdown.
struct Throughput {
    name: &'static str,
    /// Takes the option that sets the number of slots.
    measure_rate: fn(&CommandRunner, &str) -> io::Result<f64>,
    /// The requirement on the ratio to the spawn loop.
    threshold: Threshold,
    /// The tools to compare with, and the number of tasks for each. A slow tool gets fewer.
    peers: &'static [(Peer, u32)],
}

const THROUGHPUTS: [Throughput; 2] = [
    Throughput {
        name: "commands, journaled, output captured",
        measure_rate: |runner, slots_option| {
            let workload = with_options(COMMANDS, slots_option);
            Ok(f64::from(COMMAND_COUNT) / runner.run_workload(&workload, &numbered_lines(COMMAND_COUNT))?.seconds)
        },
        threshold: Threshold::AtLeast(0.5, 0.85),
        peers: &[
            (Peer::Xargs, COMMAND_COUNT),
            (Peer::GnuParallel, 600),
            (Peer::HyperQueue, COMMAND_COUNT),
            (Peer::HyperQueueWithoutOutput, COMMAND_COUNT),
            (Peer::Slurm, 20),
        ],
    },
    Throughput {
        name: "no-op kernel tasks, journaled",
        measure_rate: |runner, slots_option| {
            let workload = with_options(&noop_tasks(NOOP_TASK_COUNT), slots_option);
            Ok(f64::from(NOOP_TASK_COUNT) / runner.run_workload(&workload, "")?.seconds)
        },
        threshold: Threshold::AtLeast(25.0, 80.0),
        peers: &[(Peer::Dask, 1000)],
    },
];

/// Runs the task benchmarks.
pub(crate) fn measure(bench: &mut Bench) -> io::Result<()> {
    for Throughput { name, measure_rate, threshold, peers } in THROUGHPUTS {
        let rate_with = |runner: &CommandRunner, slots: usize| measure_rate(runner, &format!("-j{slots}"));
        let checked_slots = checked_slot_count();
        let loop_rows = if checked_slots == core_count() {
            vec![(name.to_owned(), checked_slots, threshold)]
        } else {
            vec![
                (name.to_owned(), core_count(), Threshold::Informational),
                (format!("{name}, {checked_slots} slots"), checked_slots, threshold),
            ]
        };
        for (name, slots, threshold) in loop_rows {
            bench.measure(MetricSpec::new(name, "/s", "bare spawn loop", threshold), |runner| {
                Ok((rate_with(runner, slots)?, spawn_loop_rate(COMMAND_COUNT, slots)?))
            })?;
        }
        for &(peer, task_count) in peers {
            if bench.compares_with(peer) {
                bench.measure(MetricSpec::new(name, "/s", peer.name(), Threshold::Informational), |runner| {
                    Ok((rate_with(runner, core_count())?, f64::from(task_count) / peer.time_tasks(runner, task_count)?))
                })?;
            }
        }
    }
    Ok(())
}

/// Runs `task_count` processes, one at a time on each thread, and returns the number of processes per second.
pub(crate) fn spawn_loop_rate(task_count: u32, thread_count: usize) -> io::Result<f64> {
    let started_count = AtomicU32::new(0);
    let start = Instant::now();
    let spawn_loop = || -> io::Result<()> {
        while started_count.fetch_add(1, Ordering::Relaxed) < task_count {
            Command::new("true")
                .arg("1")
                .stdin(Stdio::null())
                .stdout(Stdio::piped())
                .stderr(Stdio::piped())
                .output()?;
        }
        Ok(())
    };
    thread::scope(|scope| {
        let threads: Vec<_> = (0..thread_count).map(|_| scope.spawn(spawn_loop)).collect();
        threads.into_iter().try_for_each(|thread| thread.join().expect("the spawn loop does not panic"))
    })?;
    Ok(f64::from(task_count) / start.elapsed().as_secs_f64())
}
