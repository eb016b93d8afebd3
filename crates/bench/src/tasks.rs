//! Measures processes per second: `true N` with captured output and a journal, against a loop that only starts as many at once and reads
//! their two pipes. `true` is given an argument because it does less without one.

use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Instant;
use std::{fs, io, thread};

use titan_launch::child::is_program;

use crate::Bench;
use crate::figure::{Subject, Target};
use crate::hyperqueue::{self, HyperQueue};
use crate::runner::Runner;

/// Tasks of a run.
const TASKS: u32 = 3000;

/// Tasks of a run with a slower program.
const FEW_TASKS: u32 = 300;

/// Other programs that run many processes: name, words, number of tasks, and how many times as fast titan has to be at least.
const PEERS: &[(&str, &[&str], u32, f64)] = &[
    ("xargs -P", &["xargs", "-P", SLOTS, "-n", "1", "true"], TASKS, 1.1),
    ("GNU parallel", &["parallel", "-j", SLOTS, "true"], FEW_TASKS, 5.0),
];

/// Tasks of Slurm job array, which takes half a second for each.
const SLURM_TASKS: u32 = 20;

/// Tasks of a run whose kernel does nothing.
const NOOPS: u32 = 200_000;

/// Python program that prints how many empty tasks Dask runs per second.
const DASK: &str = "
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

const SLOTS: &str = "{slots}";

/// Name of the baseline that [`bare`] measures.
const SPAWN_LOOP: &str = "bare spawn loop";

pub(crate) fn measure(bench: &mut Bench) -> io::Result<()> {
    against(bench, SPAWN_LOOP, Target::AtLeast(0.85, 0.92), |_| bare(TASKS))?;
    for &(name, words, tasks, multiple) in PEERS {
        if bench.options.peers && is_program(words[0]) {
            let slots = Bench::cores().to_string();
            let words: Vec<&str> = words.iter().map(|&word| if word == SLOTS { &slots } else { word }).collect();
            against(bench, name, Target::AtLeast(multiple, multiple), |runner| {
                Ok(f64::from(tasks) / runner.program(&words, &numbers(tasks))?.seconds)
            })?;
        }
    }
    if bench.options.peers && hyperqueue::is_installed() {
        against(bench, "HyperQueue", Target::AtLeast(2.0, 2.0), |runner| {
            let ran = HyperQueue::start(runner)?.submit(&["--wait"], TASKS, &["true", "1"])?;
            Ok(f64::from(TASKS) / ran.seconds)
        })?;
    }
    // `sinfo` fails where no controller answers.
    if bench.options.peers && is_program("sbatch") && bench.runner.program(&["sinfo"], "").is_ok() {
        against(bench, "Slurm job array", Target::Told, |runner| {
            let array = format!("1-{SLURM_TASKS}");
            let script = "true $SLURM_ARRAY_TASK_ID";
            let words = ["sbatch", "--wait", "--array", &array, "--output", "slurm-%a.out", "--wrap", script];
            Ok(f64::from(SLURM_TASKS) / runner.program(&words, "")?.seconds)
        })?;
    }
    noops(bench, SPAWN_LOOP, Target::Told, |_| bare(TASKS))?;
    if bench.options.peers && bench.runner.program(&["python3", "-c", "import distributed"], "").is_ok() {
        let script = bench.runner.folder().join("noops.py");
        fs::write(&script, DASK)?;
        noops(bench, "Dask", Target::AtLeast(100.0, 150.0), |runner| {
            let stdout = runner.program(&["python3", &script.to_string_lossy()], "")?.stdout;
            let rate = String::from_utf8_lossy(&stdout).lines().last().and_then(|line| line.trim().parse().ok());
            rate.ok_or_else(|| io::Error::other("the Dask benchmark did not print a rate"))
        })?;
    }
    Ok(())
}

/// Measures kernel tasks that do nothing, against the rate of another program.
fn noops(
    bench: &mut Bench,
    bound: &str,
    target: Target,
    their_rate: impl Fn(&Runner) -> io::Result<f64>,
) -> io::Result<()> {
    bench.add(Subject::new("no-op kernel tasks, journaled", "/s", bound, target), |runner| {
        let theirs = their_rate(runner)?;
        let (ran, _) = runner.summary(&["run", "noop", "--tasks", &NOOPS.to_string()])?;
        Ok((f64::from(NOOPS) / ran.seconds, theirs))
    })
}

/// Measures processes, from the start of titan to its end, against the rate of another program.
fn against(
    bench: &mut Bench,
    bound: &str,
    target: Target,
    their_rate: impl Fn(&Runner) -> io::Result<f64>,
) -> io::Result<()> {
    bench.add(Subject::new("commands, journaled, output captured", "/s", bound, target), |runner| {
        let theirs = their_rate(runner)?;
        Ok((f64::from(TASKS) / runner.map(&["true"], &numbers(TASKS))?.seconds, theirs))
    })
}

/// Runs `tasks` processes, one at a time on each core, and returns how many ran per second.
fn bare(tasks: u32) -> io::Result<f64> {
    let begun = AtomicU32::new(0);
    let start = Instant::now();
    let work = || -> io::Result<()> {
        while begun.fetch_add(1, Ordering::Relaxed) < tasks {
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
        let threads: Vec<_> = (0..Bench::cores()).map(|_| scope.spawn(work)).collect();
        threads.into_iter().try_for_each(|thread| thread.join().expect("it calls only the system"))
    })?;
    Ok(f64::from(tasks) / start.elapsed().as_secs_f64())
}

fn numbers(tasks: u32) -> String {
    (0..tasks).map(|number| format!("{number}\n")).collect()
}
