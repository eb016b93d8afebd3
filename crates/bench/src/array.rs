//! Benchmarks a job array of a million tasks: the time to the first task, the memory and journal size per task, and the
//! time to resume from 50% complete.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Instant;

use crate::Bench;
use crate::hyperqueue::{self, HyperQueue};
use crate::metric::{MetricSpec, Threshold};
use crate::runner::{BatchStats, CommandRunner};

const TASK_COUNT: u32 = 1_000_000;
/// Arguments that run [`TASK_COUNT`] no-op tasks.
const ARRAY_ARGS: &[&str] = &["run", "noop", "--local", "--tasks", "1000000"];
/// Arguments that run a single no-op task, to measure Titan's fixed overhead.
const SINGLE_TASK_ARGS: &[&str] = &["run", "noop", "--local", "--tasks", "1"];
/// Size of the journal when about half of the tasks have completed.
const HALFWAY_JOURNAL_BYTES: u64 = 22_500_000;
const MEMORY_BUDGET_BYTES_PER_TASK: f64 = 300.0;
const JOURNAL_BUDGET_BYTES_PER_TASK: f64 = 100.0;
/// Identifies the `--progress json` event that reports a task as started.
const TASK_STARTED_PATTERN: &str = r#""state":"RUNNING""#;

/// Runs the array benchmarks. Each [`Threshold`] holds the limit and then the target for the ratio to the baseline.
pub(crate) fn measure(bench: &mut Bench) -> io::Result<()> {
    let first_task_metric_name = "time to first task of a million";
    bench.measure(
        MetricSpec::new(first_task_metric_name, "s", "a batch of one task", Threshold::AtMost(3.0, 1.5)),
        |runner| Ok((time_to_first_task(runner, ARRAY_ARGS)?, time_to_first_task(runner, SINGLE_TASK_ARGS)?)),
    )?;
    let memory_metric_name = "memory per task";
    bench.measure(MetricSpec::new(memory_metric_name, "bytes", "budget", Threshold::AtMost(1.0, 0.5)), |runner| {
        Ok((memory_bytes_per_task(runner)?, MEMORY_BUDGET_BYTES_PER_TASK))
    })?;
    if bench.options.compare_other_tools && hyperqueue::is_installed() {
        bench.measure(
            MetricSpec::new(first_task_metric_name, "s", "hq submit", Threshold::AtMost(1.0, 0.3)),
            |runner| {
                let hq_seconds = HyperQueue::start(runner)?.submit_array(&[], TASK_COUNT, &["true"])?.seconds;
                Ok((time_to_first_task(runner, ARRAY_ARGS)?, hq_seconds))
            },
        )?;
        let baseline_name = "HyperQueue server after submission";
        bench.measure(
            MetricSpec::new(memory_metric_name, "bytes", baseline_name, Threshold::AtMost(0.875, 0.44)),
            |runner| {
                let hyperqueue = HyperQueue::start(runner)?;
                let idle_bytes = hyperqueue.server_peak_bytes()?;
                hyperqueue.submit_array(&[], TASK_COUNT, &["true"])?;
                let hq_bytes = hyperqueue.server_peak_bytes()?.saturating_sub(idle_bytes);
                drop(hyperqueue);
                Ok((memory_bytes_per_task(runner)?, hq_bytes as f64 / f64::from(TASK_COUNT)))
            },
        )?;
    }
    bench.measure(
        MetricSpec::new("journal size per task", "bytes", "budget", Threshold::AtMost(1.0, 0.8)),
        |runner| {
            let (stats, journal_path) = run_half_of_array(runner)?;
            Ok((
                fs::metadata(journal_path)?.len() as f64 / stats.completed_tasks.max(1) as f64,
                JOURNAL_BUDGET_BYTES_PER_TASK,
            ))
        },
    )?;
    let baseline_name = "1 s + 3 reads of the journal";
    bench.measure(
        MetricSpec::new("time to resume at 50% complete", "s", baseline_name, Threshold::AtMost(1.0, 0.5)),
        |runner| {
            let (_, journal_path) = run_half_of_array(runner)?;
            let batch_id =
                journal_path.parent().and_then(Path::file_name).unwrap_or_default().to_string_lossy().into_owned();
            let start = Instant::now();
            fs::read(&journal_path)?;
            let baseline_seconds = 1.0 + 3.0 * start.elapsed().as_secs_f64();
            Ok((time_to_first_task(runner, &["resume", &batch_id])?, baseline_seconds))
        },
    )
}

/// Measures Titan's peak memory while running the first half of the array, minus its fixed overhead. The result is
/// divided by the size of the full array.
fn memory_bytes_per_task(runner: &CommandRunner) -> io::Result<f64> {
    let (stats, _) = run_half_of_array(runner)?;
    let single_task_stats = runner.run_batch_until(SINGLE_TASK_ARGS, || false)?;
    Ok(stats.peak_bytes.saturating_sub(single_task_stats.peak_bytes) as f64 / f64::from(TASK_COUNT))
}

/// Measures the time until a `titan` command starts its first task, in seconds.
fn time_to_first_task(runner: &CommandRunner, args: &[&str]) -> io::Result<f64> {
    runner.time_until_stderr_contains(&[args, &["--progress", "json"]].concat(), TASK_STARTED_PATTERN)
}

/// Runs the array until about half of its tasks have completed. Returns the batch's statistics and journal path.
fn run_half_of_array(runner: &CommandRunner) -> io::Result<(BatchStats, PathBuf)> {
    runner.remove_batches()?;
    let stats = runner.run_batch_until(ARRAY_ARGS, || {
        let journal_path = runner.journal_path();
        journal_path
            .and_then(|journal_path| fs::metadata(journal_path).ok())
            .is_some_and(|metadata| metadata.len() >= HALFWAY_JOURNAL_BYTES)
    })?;
    let journal_path = runner.journal_path().ok_or_else(|| io::Error::other("the interrupted batch has no journal"))?;
    Ok((stats, journal_path))
}
