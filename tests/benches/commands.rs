//! Compares `titan map /bin/true` with a loop that only spawns and waits, with `xargs -P`, and with other builds of Titan.
//!
//! `cargo bench --workspace --bench commands [-- OTHER_TITAN…]` runs them in turn, so that a change in the machine's speed
//! affects all alike.
//!
//! Target: at least 0.85 of the loop's speed.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Instant;
use std::{env, io, thread};

use titan_tests::program::titan;

const PROGRAM: &str = "/bin/true";
const TASKS: u32 = 10_000;
const ROUNDS: usize = 11;

fn main() -> io::Result<()> {
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))?;
    let values = directory.path().join("values");
    let cores = thread::available_parallelism()?.get();
    fs::write(&values, (0..TASKS).map(|value| format!("{value}\n")).collect::<String>())?;
    let others = env::args().skip(1).filter(|word| !word.starts_with('-')).map(PathBuf::from);
    let builds = [titan().to_path_buf()].into_iter().chain(others);
    let mut commands: Vec<Command> = builds.map(|build| map(&build, directory.path())).collect();
    commands.push(Command::new("xargs"));
    commands.last_mut().expect("it was just added").args(["-n1", &format!("-P{cores}"), PROGRAM]);

    let mut rates = Vec::new();
    let mut ratios = vec![Vec::new(); commands.len()];
    for _ in 0..ROUNDS {
        let baseline = seconds(|| spawn_loop(cores))?;
        rates.push(f64::from(TASKS) / baseline);
        for (command, ratios) in commands.iter_mut().zip(&mut ratios) {
            ratios.push(baseline / seconds(|| run(command.stdin(File::open(&values)?).stderr(Stdio::null())))?);
        }
    }
    rates.sort_by(f64::total_cmp);
    println!("spawn loop: {:.0} per second\n| Program | Speed relative to the loop (range) |", rates[ROUNDS / 2]);
    for (command, mut ratios) in commands.iter().zip(ratios) {
        ratios.sort_by(f64::total_cmp);
        let [worst, median, best] = [0, ROUNDS / 2, ROUNDS - 1].map(|rank| ratios[rank]);
        println!("| {} | {median:.2} ({worst:.2}–{best:.2}) |", command.get_program().display());
    }
    Ok(())
}

fn map(titan: &Path, state: &Path) -> Command {
    let mut command = Command::new(titan);
    command.args(["map", "--local", "--", PROGRAM]).env("XDG_STATE_HOME", state);
    command
}

/// Calls `posix_spawn` and `waitpid` on each core, without pipes.
fn spawn_loop(cores: usize) -> io::Result<()> {
    let started = AtomicU32::new(0);
    let work = || {
        while started.fetch_add(1, Ordering::Relaxed) < TASKS {
            run(Command::new(PROGRAM).arg("1"))?;
        }
        Ok(())
    };
    thread::scope(|scope| {
        let threads: Vec<_> = (0..cores).map(|_| scope.spawn(work)).collect();
        threads.into_iter().try_for_each(|thread| thread.join().expect("the loop does not panic"))
    })
}

fn run(command: &mut Command) -> io::Result<()> {
    let status = command.status()?;
    if status.success() { Ok(()) } else { Err(io::Error::other(format!("{command:?}: {status}"))) }
}

fn seconds(work: impl FnOnce() -> io::Result<()>) -> io::Result<f64> {
    let started = Instant::now();
    work().map(|()| started.elapsed().as_secs_f64())
}
