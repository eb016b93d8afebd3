//! Parses the command line, and runs a single scenario under a panic hook and a watchdog.

use std::path::Path;
use std::process::{self, ExitCode};
use std::sync::mpsc;
use std::time::Duration;
use std::{env, fs, io, panic, thread};

use titan_sim::{OracleRule, SimScenario, SimulationOutcome, TraceMode};

use crate::{entropy, runner};

const USAGE: &str = "\
usage: simulate FROM TO          run the seeds from FROM up to, but not including, TO
       simulate first FROM TO    the same, but stop at the first violation
       simulate seed N           run one seed and print its trace
       simulate save N           print the scenario of a seed as JSON
       simulate run FILE         run a saved scenario and print its trace";

/// Real time after which a simulation counts as hung.
const WATCHDOG_TIMEOUT: Duration = Duration::from_secs(60);

const STOP_AT_FIRST_VIOLATION: usize = 1;
const NO_VIOLATION_LIMIT: usize = usize::MAX;

pub(crate) fn run() -> ExitCode {
    let args: Vec<String> = env::args().skip(1).collect();
    let numbers: Vec<u64> = args.iter().filter_map(|arg| arg.parse().ok()).collect();
    match (args.first().map(String::as_str), args.len(), &numbers[..]) {
        (Some("seed"), 2, &[seed]) => run_scenario(SimScenario::generate(seed), TraceMode::Print),
        (Some("save"), 2, &[seed]) => {
            println!("{}", serde_json::to_string(&SimScenario::generate(seed)).expect("a scenario is valid JSON"));
            ExitCode::SUCCESS
        }
        (Some("run"), 2, _) => match read_scenario(Path::new(&args[1])) {
            Ok(scenario) => run_scenario(scenario, TraceMode::Print),
            Err(error) => {
                eprintln!("error: {}: {error}", args[1]);
                ExitCode::from(2)
            }
        },
        (Some(runner::CHILD_SUBCOMMAND), 2, &[seed]) => run_scenario(SimScenario::generate(seed), TraceMode::Off),
        (Some("first"), 3, &[from, to]) => runner::run(from..to, STOP_AT_FIRST_VIOLATION),
        (_, 2, &[from, to]) => runner::run(from..to, NO_VIOLATION_LIMIT),
        _ => {
            eprintln!("{USAGE}");
            ExitCode::from(2)
        }
    }
}

fn read_scenario(path: &Path) -> io::Result<SimScenario> {
    Ok(serde_json::from_slice(&fs::read(path)?)?)
}

/// Runs one scenario and exits. Each needs a fresh process, because tokio's RNG depends on a process-wide counter.
fn run_scenario(scenario: SimScenario, trace: TraceMode) -> ! {
    entropy::seed(scenario.seed);
    if trace == TraceMode::Print {
        print!("seed {}\n{scenario}", scenario.seed);
    }
    // The `entropy` module replaces libc's `getpid`, but `rustix` bypasses libc, so this is the real PID. It is padded
    // to a fixed length, because paths appear in messages, whose lengths must be reproducible.
    let dir_name = format!("titan-sim-{:010}", rustix::process::getpid().as_raw_pid());
    let shm_dir = Path::new("/dev/shm").join(&dir_name);
    let directory = if fs::create_dir(&shm_dir).is_ok() { shm_dir } else { env::temp_dir().join(dir_name) };

    let panic_dir = directory.clone();
    let watchdog_dir = directory.clone();
    let default_hook = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        if trace == TraceMode::Print {
            default_hook(info);
        }
        report_and_exit(&SimulationOutcome::failed(OracleRule::Panic, info.to_string()), &panic_dir)
    }));
    thread::spawn(move || {
        // Wait on a channel, because `thread::sleep` returns immediately: the `syscalls` module replaces `nanosleep`.
        let (_sender, receiver) = mpsc::channel::<()>();
        let _ = receiver.recv_timeout(WATCHDOG_TIMEOUT);
        report_and_exit(
            &SimulationOutcome::failed(OracleRule::Hang, format!("no result after {WATCHDOG_TIMEOUT:?} of real time")),
            &watchdog_dir,
        )
    });
    let outcome = titan_sim::simulate(scenario, &directory, trace);
    report_and_exit(&outcome.expect("the temporary directory is writable"), &directory)
}

fn report_and_exit(outcome: &SimulationOutcome, directory: &Path) -> ! {
    let _ = fs::remove_dir_all(directory);
    println!("{}", serde_json::to_string(outcome).expect("an outcome is valid JSON"));
    process::exit(outcome.violation.is_some().into())
}
