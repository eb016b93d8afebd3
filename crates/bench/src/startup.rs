//! Benchmarks the time to the first task and the total duration of a one-task batch. The baseline is the cost of the
//! unavoidable steps: syncing files and spawning processes.

use std::fs::File;
use std::io::{self, Write};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use crate::Bench;
use crate::metric::{MetricSpec, Threshold};
use crate::peers::Peer;
use crate::runner::CommandRunner;
use crate::tasks::spawn_loop_rate;
use crate::workloads::ONE_COMMAND;

/// Number of fsyncs or spawns that are averaged into one sample.
const OPERATIONS_PER_SAMPLE: u32 = 20;

/// The baseline is the time of this many small fsyncs and process spawns.
const BUDGETED_FSYNC_COUNT: f64 = 6.0;
const BUDGETED_SPAWN_COUNT: f64 = 10.0;
const BASELINE_NAME: &str = "6 fsyncs + 10 spawns";

/// Name of the metric for the total duration of a one-task batch.
const SINGLE_TASK_METRIC_NAME: &str = "titan map -- true ::: 1";

/// Runs the startup benchmarks. Each [`Threshold`] holds the limit and then the target for the ratio to the baseline.
pub(crate) fn measure(bench: &mut Bench) -> io::Result<()> {
    let spec = MetricSpec::new("time to first task, local", "ms", BASELINE_NAME, Threshold::AtMost(4.0, 1.0));
    bench.measure(spec, |runner| {
        let baseline_ms = baseline_ms(runner)?;
        let launch_time = unix_time_seconds();
        // The task prints the time at which it started.
        let task_start_time = runner.run_workload("map date ::: +%s.%N", "")?.printed_number()?;
        Ok(((task_start_time - launch_time) * 1e3, baseline_ms))
    })?;
    let one_command_ms = |runner: &CommandRunner| runner.run_workload(ONE_COMMAND, "").map(|stats| stats.seconds * 1e3);
    let spec = MetricSpec::new(SINGLE_TASK_METRIC_NAME, "ms", BASELINE_NAME, Threshold::AtMost(5.0, 1.5));
    bench.measure(spec, |runner| Ok((one_command_ms(runner)?, baseline_ms(runner)?)))?;
    for peer in [Peer::GnuParallel, Peer::HyperQueue] {
        if bench.compares_with(peer) {
            let spec = MetricSpec::new(SINGLE_TASK_METRIC_NAME, "ms", peer.name(), Threshold::Informational);
            bench.measure(spec, |runner| Ok((one_command_ms(runner)?, peer.time_tasks(runner, 1)? * 1e3)))?;
        }
    }
    Ok(())
}

fn baseline_ms(runner: &CommandRunner) -> io::Result<f64> {
    let fsync_seconds = mean_fsync_seconds(runner)?;
    let spawn_seconds = 1.0 / spawn_loop_rate(OPERATIONS_PER_SAMPLE, 1)?;
    Ok((BUDGETED_FSYNC_COUNT * fsync_seconds + BUDGETED_SPAWN_COUNT * spawn_seconds) * 1e3)
}

/// Returns the current Unix time, for comparison with the output of `date`.
#[expect(clippy::disallowed_methods, reason = "only compared with another process's timestamp")]
fn unix_time_seconds() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64()
}

/// Measures the mean time to append a small record to a file and sync it.
fn mean_fsync_seconds(runner: &CommandRunner) -> io::Result<f64> {
    let path = runner.temp_dir().join("synced");
    let mut file = File::create(&path)?;
    let start = Instant::now();
    for _ in 0..OPERATIONS_PER_SAMPLE {
        file.write_all(&[0; 100])?;
        titan_platform::fs::sync_data(&file)?;
    }
    let seconds = start.elapsed().as_secs_f64() / f64::from(OPERATIONS_PER_SAMPLE);
    std::fs::remove_file(&path).map(|()| seconds)
}
