//! The command line, and the process that runs one seed.

use std::path::Path;
use std::process::{self, ExitCode};
use std::sync::mpsc;
use std::time::Duration;
use std::{env, fs, panic, thread};

use titan_sim::{Outcome, Rule, Scenario, Trace};

use crate::{entropy, runner};

const USAGE: &str = "\
usage: simulate FROM TO          run the seeds from FROM up to, but not including, TO
       simulate first FROM TO    the same, but stop at the first violation
       simulate seed N           run one seed and print its trace";

/// Real time after which a simulation counts as hung.
const WATCHDOG_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) fn run() -> ExitCode {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let numbers: Vec<u64> = arguments.iter().filter_map(|argument| argument.parse().ok()).collect();
    match (arguments.first().map(String::as_str), arguments.len(), &numbers[..]) {
        (Some("seed"), 2, &[seed]) => {
            print!("seed {seed}\n{}", Scenario::generate(seed));
            simulate(seed, Trace::Print)
        }
        (Some(runner::CHILD), 2, &[seed]) => simulate(seed, Trace::Off),
        (Some("first"), 3, &[from, to]) => runner::run(from..to, 1),
        (_, 2, &[from, to]) => runner::run(from..to, usize::MAX),
        _ => {
            eprintln!("{USAGE}");
            ExitCode::from(2)
        }
    }
}

/// Runs one seed and exits. A process can run only one, because tokio's randomness depends on a process-wide counter.
fn simulate(seed: u64, trace: Trace) -> ! {
    entropy::seed(seed);
    // `rustix` asks the kernel for the real ID. The name has a fixed length because paths end up in messages.
    let name = format!("titan-sim-{:010}", rustix::process::getpid().as_raw_pid());
    let shared_memory = Path::new("/dev/shm").join(&name);
    let directory = if fs::create_dir(&shared_memory).is_ok() { shared_memory } else { env::temp_dir().join(name) };

    let on_panic = directory.clone();
    let on_hang = directory.clone();
    let print_panic = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        if trace == Trace::Print {
            print_panic(panic);
        }
        finish(&Outcome::failed(Rule::Panic, panic.to_string()), &on_panic)
    }));
    thread::spawn(move || {
        // `thread::sleep` returns at once in this program.
        let (_sender, never) = mpsc::channel::<()>();
        let _ = never.recv_timeout(WATCHDOG_TIMEOUT);
        finish(&Outcome::failed(Rule::Hang, format!("no result after {WATCHDOG_TIMEOUT:?} of real time")), &on_hang)
    });
    let outcome = titan_sim::simulate(Scenario::generate(seed), &directory, trace);
    finish(&outcome.expect("the temporary directory is writable"), &directory)
}

fn finish(outcome: &Outcome, directory: &Path) -> ! {
    let _ = fs::remove_dir_all(directory);
    println!("{}", serde_json::to_string(outcome).expect("an outcome is valid JSON"));
    process::exit(outcome.violation.is_some().into())
}
