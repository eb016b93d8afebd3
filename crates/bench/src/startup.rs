//! Benchmarks the time to the first task and the total duration of a one-task batch. The baseline is the cost of the
//! unavoidable steps: starting `titan`, syncing files and spawning processes.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use titan_platform::programs::program_exists;

use crate::Bench;
use crate::hyperqueue::{self, HyperQueue};
use crate::metric::{MetricSpec, Threshold};
use crate::runner::CommandRunner;

/// Number of fsyncs or spawns that are averaged into one sample.
const OPERATIONS_PER_SAMPLE: u32 = 20;

/// The baseline for a one-task batch includes the time of this many small fsyncs and process spawns.
const BUDGETED_FSYNC_COUNT: f64 = 6.0;
const BUDGETED_SPAWN_COUNT: f64 = 10.0;

/// Name of the metric for the total duration of a one-task batch.
const SINGLE_TASK_METRIC_NAME: &str = "titan map -- true ::: 1";

/// Runs the startup benchmarks. Each [`Threshold`] holds the limit and then the target for the ratio to the baseline.
pub(crate) fn measure(bench: &mut Bench) -> io::Result<()> {
    let first_task_spec =
        MetricSpec::new("time to first task, local", "ms", "titan --version", Threshold::AtMost(5.0, 3.0));
    bench.measure(first_task_spec, |runner| {
        let version_seconds = runner.run_titan(&["--version"], "")?.seconds;
        let launch_time = unix_time_seconds();
        // The task runs `date +%s.%N`, which prints the time at which the task started.
        let output = runner.run_local_map(&["date", ":::", "+%s.%N"], "")?;
        let task_start_time: f64 = String::from_utf8_lossy(&output.stdout).trim().parse().map_err(io::Error::other)?;
        Ok(((task_start_time - launch_time) * 1e3, version_seconds * 1e3))
    })?;
    let single_task_spec = MetricSpec::new(
        SINGLE_TASK_METRIC_NAME,
        "ms",
        "titan --version + 6 fsyncs + 10 spawns",
        Threshold::AtMost(1.0, 0.8),
    );
    bench.measure(single_task_spec, |runner| {
        let version_seconds = runner.run_titan(&["--version"], "")?.seconds;
        let baseline_seconds = version_seconds
            + BUDGETED_FSYNC_COUNT * mean_fsync_seconds(runner.temp_dir())?
            + BUDGETED_SPAWN_COUNT * mean_spawn_seconds(runner)?;
        Ok((runner.run_local_map(&["true", ":::", "1"], "")?.seconds * 1e3, baseline_seconds * 1e3))
    })?;
    if bench.options.compare_other_tools && program_exists("parallel") {
        bench.measure(
            MetricSpec::new(SINGLE_TASK_METRIC_NAME, "ms", "parallel true ::: 1", Threshold::AtMost(1.0, 0.5)),
            |runner| {
                let parallel_seconds = runner.run_program(&["parallel", "true", ":::", "1"], "")?.seconds;
                Ok((runner.run_local_map(&["true", ":::", "1"], "")?.seconds * 1e3, parallel_seconds * 1e3))
            },
        )?;
    }
    if bench.options.compare_other_tools && hyperqueue::is_installed() {
        bench.measure(
            MetricSpec::new(
                SINGLE_TASK_METRIC_NAME,
                "ms",
                "hq submit --wait true (server running)",
                Threshold::AtMost(1.0, 0.5),
            ),
            |runner| {
                let hyperqueue = HyperQueue::start(runner)?;
                // Warm up the worker, whose first task may be slower.
                hyperqueue.submit_and_wait(&["true"])?;
                let hq_seconds = hyperqueue.submit_and_wait(&["true"])?.seconds;
                // Stop HyperQueue, so that it does not compete with Titan for the CPU.
                drop(hyperqueue);
                Ok((runner.run_local_map(&["true", ":::", "1"], "")?.seconds * 1e3, hq_seconds * 1e3))
            },
        )?;
    }
    Ok(())
}

/// Returns the current Unix time, for comparison with the output of `date`.
#[expect(clippy::disallowed_methods, reason = "only compared with another process's timestamp")]
fn unix_time_seconds() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64()
}

/// Measures the mean time to append a small record to a file and sync it.
fn mean_fsync_seconds(dir: &Path) -> io::Result<f64> {
    let path = dir.join("synced");
    let mut file = File::create(&path)?;
    let start = Instant::now();
    for _ in 0..OPERATIONS_PER_SAMPLE {
        file.write_all(&[0; 100])?;
        titan_platform::fs::sync_data(&file)?;
    }
    let seconds = start.elapsed().as_secs_f64() / f64::from(OPERATIONS_PER_SAMPLE);
    std::fs::remove_file(&path).map(|()| seconds)
}

/// Measures the mean time to run a trivial process with stdout and stderr captured.
fn mean_spawn_seconds(runner: &CommandRunner) -> io::Result<f64> {
    let start = Instant::now();
    for _ in 0..OPERATIONS_PER_SAMPLE {
        runner.run_program(&["true"], "")?;
    }
    Ok(start.elapsed().as_secs_f64() / f64::from(OPERATIONS_PER_SAMPLE))
}
