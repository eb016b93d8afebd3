//! Compares `titan map /bin/true` with a bare spawn-and-wait loop, with `xargs -P`, and with other builds of Titan.
//!
//! `cargo bench --workspace --bench commands [-- OTHER_TITAN…]` interleaves the programs, so that changes in the
//! machine's speed affect all of them equally.
//!
//! Target: at least 0.85 times the speed of the loop.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Instant;
use std::{env, io, thread};

use titan_tests::program::titan_path;

const PROGRAM: &str = "/bin/true";
const TASK_COUNT: u32 = 10_000;
const ROUND_COUNT: usize = 11;

fn main() -> io::Result<()> {
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))?;
    let values_file = directory.path().join("values");
    let core_count = thread::available_parallelism()?.get();
    fs::write(&values_file, (0..TASK_COUNT).map(|value| format!("{value}\n")).collect::<String>())?;
    let other_builds = env::args().skip(1).filter(|arg| !arg.starts_with('-')).map(PathBuf::from);
    let builds = [titan_path().to_path_buf()].into_iter().chain(other_builds);
    let mut commands: Vec<Command> = builds.map(|build| map_command(&build, directory.path())).collect();
    let mut xargs = Command::new("xargs");
    xargs.args(["-n1", &format!("-P{core_count}"), PROGRAM]);
    commands.push(xargs);

    let mut baseline_rates = Vec::new();
    let mut ratios_by_command = vec![Vec::new(); commands.len()];
    for _ in 0..ROUND_COUNT {
        let baseline_seconds = measure_seconds(|| run_spawn_loop(core_count))?;
        baseline_rates.push(f64::from(TASK_COUNT) / baseline_seconds);
        for (command, ratios) in commands.iter_mut().zip(&mut ratios_by_command) {
            let seconds = measure_seconds(|| run(command.stdin(File::open(&values_file)?).stderr(Stdio::null())))?;
            ratios.push(baseline_seconds / seconds);
        }
    }
    baseline_rates.sort_by(f64::total_cmp);
    println!(
        "spawn loop: {:.0} per second\n| Program | Speed relative to the loop (range) |",
        baseline_rates[ROUND_COUNT / 2]
    );
    for (command, mut ratios) in commands.iter().zip(ratios_by_command) {
        ratios.sort_by(f64::total_cmp);
        let [worst, median, best] = [0, ROUND_COUNT / 2, ROUND_COUNT - 1].map(|rank| ratios[rank]);
        println!("| {} | {median:.2} ({worst:.2}–{best:.2}) |", command.get_program().display());
    }
    Ok(())
}

fn map_command(titan: &Path, state_dir: &Path) -> Command {
    let mut command = Command::new(titan);
    command.args(["map", "--local", "--", PROGRAM]).env("XDG_STATE_HOME", state_dir);
    command
}

/// Runs [`PROGRAM`] a total of [`TASK_COUNT`] times, on one thread per core. Each run only calls `posix_spawn` and
/// `waitpid`, and creates no pipes.
fn run_spawn_loop(core_count: usize) -> io::Result<()> {
    let spawn_count = AtomicU32::new(0);
    let spawn_until_done = || {
        while spawn_count.fetch_add(1, Ordering::Relaxed) < TASK_COUNT {
            run(Command::new(PROGRAM).arg("1"))?;
        }
        Ok(())
    };
    thread::scope(|scope| {
        let threads: Vec<_> = (0..core_count).map(|_| scope.spawn(spawn_until_done)).collect();
        threads.into_iter().try_for_each(|thread| thread.join().expect("the loop does not panic"))
    })
}

fn run(command: &mut Command) -> io::Result<()> {
    let status = command.status()?;
    if status.success() { Ok(()) } else { Err(io::Error::other(format!("{command:?}: {status}"))) }
}

fn measure_seconds(work: impl FnOnce() -> io::Result<()>) -> io::Result<f64> {
    let started = Instant::now();
    work().map(|()| started.elapsed().as_secs_f64())
}
