//! Benchmarks the throughput of command tasks and of no-op kernel tasks.
//!
//! Each command task runs `true` with the task's number as its argument. Titan captures the output and writes its
//! journal. The main baseline is a bare loop that spawns the same program with the same concurrency, and reads its
//! stdout and stderr. The baselines that run `true` pass an argument too, because it does less work without one.

use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Instant;
use std::{fs, io, thread};

use titan_platform::programs::program_exists;

use crate::Bench;
use crate::hyperqueue::{self, HyperQueue};
use crate::metric::{MetricSpec, Threshold};
use crate::runner::CommandRunner;

/// Number of command tasks per run.
const TASK_COUNT: u32 = 3000;

/// Number of tasks per run for tools that are much slower than Titan.
const SLOW_TOOL_TASK_COUNT: u32 = 300;

/// The tools to compare with, as `(name, command, task count, minimum speedup of Titan)`.
const OTHER_TOOLS: &[(&str, &[&str], u32, f64)] = &[
    ("xargs -P", &["xargs", "-P", SLOTS_PLACEHOLDER, "-n", "1", "true"], TASK_COUNT, 1.1),
    ("GNU parallel", &["parallel", "-j", SLOTS_PLACEHOLDER, "true"], SLOW_TOOL_TASK_COUNT, 5.0),
];

/// Number of tasks in the Slurm job array. It is small because each task takes half a second.
const SLURM_TASK_COUNT: u32 = 20;

/// Number of no-op kernel tasks per run.
const NOOP_TASK_COUNT: u32 = 200_000;

/// Python program that prints how many empty tasks Dask runs per second.
const DASK_SCRIPT: &str = "
import time
from distributed import Client
if __name__ == '__main__':
    client = Client(dashboard_address=None)
    noop = lambda number: None
    client.gather(client.map(noop, range(100)))
    start = time.time()
    client.gather(client.map(noop, range(100, 5100)))
    print(5000 / (time.time() - start))
";

/// Replaced with the number of cores in the commands of [`OTHER_TOOLS`].
const SLOTS_PLACEHOLDER: &str = "{slots}";

/// Name of the baseline that [`spawn_loop_rate`] measures.
const SPAWN_LOOP_BASELINE: &str = "bare spawn loop";

/// Runs the task benchmarks. Each [`Threshold`] holds the limit and then the target for the ratio to the baseline.
pub(crate) fn measure(bench: &mut Bench) -> io::Result<()> {
    measure_command_throughput(bench, SPAWN_LOOP_BASELINE, Threshold::AtLeast(0.85, 0.92), |_| {
        spawn_loop_rate(TASK_COUNT)
    })?;
    for &(name, args, task_count, min_speedup) in OTHER_TOOLS {
        if bench.options.compare_other_tools && program_exists(args[0]) {
            let slots = Bench::core_count().to_string();
            let args: Vec<&str> = args.iter().map(|&arg| if arg == SLOTS_PLACEHOLDER { &slots } else { arg }).collect();
            measure_command_throughput(bench, name, Threshold::AtLeast(min_speedup, min_speedup), |runner| {
                Ok(f64::from(task_count) / runner.run_program(&args, &format_task_inputs(task_count))?.seconds)
            })?;
        }
    }
    if bench.options.compare_other_tools && hyperqueue::is_installed() {
        measure_command_throughput(bench, "HyperQueue", Threshold::AtLeast(2.0, 2.0), |runner| {
            let output = HyperQueue::start(runner)?.submit_array(&["--wait"], TASK_COUNT, &["true", "1"])?;
            Ok(f64::from(TASK_COUNT) / output.seconds)
        })?;
    }
    // `sinfo` fails if no Slurm controller is reachable.
    if bench.options.compare_other_tools && program_exists("sbatch") && bench.runner.run_program(&["sinfo"], "").is_ok()
    {
        measure_command_throughput(bench, "Slurm job array", Threshold::Informational, |runner| {
            let array_range = format!("1-{SLURM_TASK_COUNT}");
            let script = "true $SLURM_ARRAY_TASK_ID";
            let args = ["sbatch", "--wait", "--array", &array_range, "--output", "slurm-%a.out", "--wrap", script];
            Ok(f64::from(SLURM_TASK_COUNT) / runner.run_program(&args, "")?.seconds)
        })?;
    }
    measure_noop_throughput(bench, SPAWN_LOOP_BASELINE, Threshold::Informational, |_| spawn_loop_rate(TASK_COUNT))?;
    if bench.options.compare_other_tools
        && bench.runner.run_program(&["python3", "-c", "import distributed"], "").is_ok()
    {
        let script_path = bench.runner.temp_dir().join("noops.py");
        fs::write(&script_path, DASK_SCRIPT)?;
        measure_noop_throughput(bench, "Dask", Threshold::AtLeast(100.0, 150.0), |runner| {
            let stdout = runner.run_program(&["python3", &script_path.to_string_lossy()], "")?.stdout;
            let rate = String::from_utf8_lossy(&stdout).lines().last().and_then(|line| line.trim().parse().ok());
            rate.ok_or_else(|| io::Error::other("the Dask benchmark did not print a rate"))
        })?;
    }
    Ok(())
}

/// Measures the throughput of no-op kernel tasks against a baseline rate.
fn measure_noop_throughput(
    bench: &mut Bench,
    baseline_name: &str,
    threshold: Threshold,
    measure_baseline_rate: impl Fn(&CommandRunner) -> io::Result<f64>,
) -> io::Result<()> {
    bench.measure(MetricSpec::new("no-op kernel tasks, journaled", "/s", baseline_name, threshold), |runner| {
        let baseline_rate = measure_baseline_rate(runner)?;
        let (output, _) = runner.run_local_batch(&["run", "noop", "--tasks", &NOOP_TASK_COUNT.to_string()])?;
        Ok((f64::from(NOOP_TASK_COUNT) / output.seconds, baseline_rate))
    })
}

/// Measures the throughput of command tasks, including Titan's startup and shutdown, against a baseline rate.
fn measure_command_throughput(
    bench: &mut Bench,
    baseline_name: &str,
    threshold: Threshold,
    measure_baseline_rate: impl Fn(&CommandRunner) -> io::Result<f64>,
) -> io::Result<()> {
    bench.measure(MetricSpec::new("commands, journaled, output captured", "/s", baseline_name, threshold), |runner| {
        let baseline_rate = measure_baseline_rate(runner)?;
        Ok((
            f64::from(TASK_COUNT) / runner.run_local_map(&["true"], &format_task_inputs(TASK_COUNT))?.seconds,
            baseline_rate,
        ))
    })
}

/// Runs `task_count` processes, one at a time on each core, and returns the number of processes per second.
fn spawn_loop_rate(task_count: u32) -> io::Result<f64> {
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
        let threads: Vec<_> = (0..Bench::core_count()).map(|_| scope.spawn(spawn_loop)).collect();
        threads.into_iter().try_for_each(|thread| thread.join().expect("the spawn loop does not panic"))
    })?;
    Ok(f64::from(task_count) / start.elapsed().as_secs_f64())
}

/// Returns the stdin text that defines `task_count` tasks: one number per line.
fn format_task_inputs(task_count: u32) -> String {
    (0..task_count).map(|number| format!("{number}\n")).collect()
}
