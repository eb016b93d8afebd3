//! Benchmarks a job array of a million tasks: the time to the first task, the memory and journal size per task, and the
//! time to resume from 50% complete.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use crate::Bench;
use crate::metric::{Metric, MetricSpec, Threshold};
use crate::process::measure_seconds;
use crate::runner::{BatchStats, CommandRunner};
use crate::workloads::{ARRAY_TASK_COUNT, local, noop_tasks};

/// Size of the journal when about half of the tasks have completed.
const HALFWAY_JOURNAL_BYTES: u64 = 22_500_000;
/// Sizes do not depend on the machine's speed, so their baselines are constants.
const MEMORY_BUDGET_BYTES_PER_TASK: f64 = 100.0;
const JOURNAL_BUDGET_BYTES_PER_TASK: f64 = 70.0;
/// Identifies the `--progress json` event that reports a task as started.
const TASK_STARTED_PATTERN: &str = r#""state":"RUNNING""#;

/// Runs the array benchmarks. Each [`Threshold`] holds the limit and then the target for the ratio to the baseline.
pub(crate) fn measure(bench: &mut Bench) -> io::Result<()> {
    let spec =
        MetricSpec::new("time to first task of a million", "s", "a batch of one task", Threshold::AtMost(6.0, 1.5));
    bench.measure(spec, |runner| {
        let time_batch = |task_count| time_to_first_task(runner, &local(&noop_tasks(task_count)));
        Ok((time_batch(ARRAY_TASK_COUNT)?, time_batch(1)?))
    })?;
    let mut runs = Vec::new();
    // The first run is a warm-up.
    for _ in 0..=bench.options.runs {
        runs.push(measure_half_of_array(&bench.runner)?);
    }
    let specs = [
        // The peak memory of a healthy build varies by nearly a factor of two between runs.
        MetricSpec::new("memory per task", "bytes", "budget", Threshold::AtMost(1.5, 0.5)),
        MetricSpec::new("journal size per task", "bytes", "budget", Threshold::AtMost(1.0, 0.7)),
        // Replaying the journal is CPU-bound, like running the tasks that it records. Only the latter gains from more
        // cores, which the limit allows for.
        MetricSpec::new("time to resume at 50% complete", "s", "running that half", Threshold::AtMost(0.8, 0.25)),
    ];
    for (index, spec) in specs.into_iter().enumerate() {
        bench.add(Metric::from_samples(spec, &runs[1..].iter().map(|run| run[index]).collect::<Vec<_>>()));
    }
    Ok(())
}

/// Runs half of the array and resumes it. Returns the memory per task, the journal size per task and the time to
/// resume, each with its baseline. The memory excludes Titan's fixed overhead.
fn measure_half_of_array(runner: &CommandRunner) -> io::Result<[(f64, f64); 3]> {
    let fixed_bytes = runner.run_batch_until(&local(&noop_tasks(1)), || false)?.peak_bytes;
    runner.remove_batches()?;
    let (run_seconds, result) = measure_seconds(|| run_half_of_array(runner));
    let (stats, journal_path) = result?;
    let memory_bytes = stats.peak_bytes.saturating_sub(fixed_bytes) as f64 / f64::from(ARRAY_TASK_COUNT);
    let journal_bytes = fs::metadata(&journal_path)?.len() as f64 / stats.completed_tasks.max(1) as f64;
    let batch_id = journal_path.parent().and_then(Path::file_name).unwrap_or_default();
    Ok([
        (memory_bytes, MEMORY_BUDGET_BYTES_PER_TASK),
        (journal_bytes, JOURNAL_BUDGET_BYTES_PER_TASK),
        (time_to_first_task(runner, &format!("resume {}", batch_id.display()))?, run_seconds),
    ])
}

/// Measures the time until a `titan` command starts its first task, in seconds.
fn time_to_first_task(runner: &CommandRunner, workload: &str) -> io::Result<f64> {
    runner.time_until_stderr_contains(&format!("{workload} --progress json"), TASK_STARTED_PATTERN)
}

/// Runs the array until about half of its tasks have completed. Returns the batch's statistics and journal path.
fn run_half_of_array(runner: &CommandRunner) -> io::Result<(BatchStats, PathBuf)> {
    let stats = runner.run_batch_until(&local(&noop_tasks(ARRAY_TASK_COUNT)), || {
        let journal_path = runner.journal_path();
        journal_path
            .and_then(|journal_path| fs::metadata(journal_path).ok())
            .is_some_and(|metadata| metadata.len() >= HALFWAY_JOURNAL_BYTES)
    })?;
    let journal_path = runner.journal_path().ok_or_else(|| io::Error::other("the interrupted batch has no journal"))?;
    Ok((stats, journal_path))
}
