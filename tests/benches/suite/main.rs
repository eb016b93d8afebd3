//! The benchmarks of the real program. Most need root, and `.ci/benchmarks` installs the tools that they compare with.
//!
//! `cargo bench --workspace --bench suite -- [SECTION[/PREFIX]…] [OPTION…]` measures the named entries of [`SECTIONS`],
//! or those of docs/benchmarks.md. A prefix selects some of a section's cases. The exit code is 1 if a benchmark cannot
//! run or misses a limit.
//!
//! - `--runs=N`: number of runs of each benchmark (default 3).
//! - `--scale=FACTOR`: multiplies the numbers of tasks and files, except in `titan bench` and on the laptop's link.
//! - `--mbit=RATE`: bandwidth of the laptop's link (default 20).
//! - `--rtt=MILLISECONDS`: round-trip time of the laptop's link (default: both 30 and 200).
//! - `--baseline=PATH`: absolute path of the build that `regression` compares with.

mod bench_command;
mod declared_files;
mod distance;
mod executor;
mod growth;
mod inspection;
mod latency;
mod pipelines;
mod schedulers;
mod schedules;
mod script;
mod suite;
mod uplink;
mod workloads;

use std::panic::{self, AssertUnwindSafe};
use std::process::ExitCode;
use std::{env, io};

use suite::{Options, Suite};
use titan_bench::{format_table, measure_seconds};

/// The name of a section, its heading, and the function that measures it.
type Section = (&'static str, &'static str, fn(&mut Suite<'_>) -> io::Result<()>);

/// Number of the first [`SECTIONS`] that make up docs/benchmarks.md.
const PAGE_SECTION_COUNT: usize = 14;

const SECTIONS: [Section; 20] = [
    ("tasks", "Tasks", bench_command::measure_tasks),
    ("executor", "Python executor", executor::measure),
    ("laptop", "A laptop's link", uplink::compare_with_peers),
    ("distance", "Distant hosts", distance::measure),
    ("pipelines", "Pipelines", pipelines::measure),
    ("schedules", "Schedules", schedules::measure),
    ("slurm", "Slurm", schedulers::measure_slurm),
    ("detach", "Detached batches", workloads::measure_detach),
    ("ssh", "SSH", bench_command::measure_ssh),
    ("files", "Files", workloads::measure_files),
    ("declared", "Declared files", declared_files::measure),
    ("rendering", "Rendering", bench_command::measure_rendering),
    ("inspection", "Inspecting a batch", inspection::measure),
    ("scalability", "Scalability", workloads::measure_scalability),
    ("links", "SSH over other links", bench_command::measure_links),
    ("uplink", "Bytes on a laptop's link", uplink::check_limits),
    ("latency", "Latency", latency::measure),
    ("kubernetes", "Kubernetes", schedulers::measure_kubernetes),
    ("regression", "Another build", workloads::compare_with_baseline),
    ("growth", "The manager with simulated workers", growth::measure),
];

fn main() -> io::Result<ExitCode> {
    let (options, mut selectors) = parse_args()?;
    if selectors.is_empty() {
        selectors =
            SECTIONS[..PAGE_SECTION_COUNT].iter().map(|(name, ..)| ((*name).to_owned(), String::new())).collect();
    }
    let mut exit_code = ExitCode::SUCCESS;
    for section in SECTIONS {
        let prefixes: Vec<&str> =
            selectors.iter().filter(|(name, _)| name == section.0).map(|(_, prefix)| prefix.as_str()).collect();
        if !prefixes.is_empty() && !section_passes(section, Suite::new(&options, prefixes)) {
            exit_code = ExitCode::FAILURE;
        }
    }
    Ok(exit_code)
}

/// Returns the options, and the section and prefix of each other argument.
fn parse_args() -> io::Result<(Options, Vec<(String, String)>)> {
    let mut options =
        Options { run_count: 3, scale: 1.0, mbit_per_second: 20.0, round_trips_ms: vec![30, 200], baseline: None };
    let mut selectors = Vec::new();
    for arg in env::args().skip(1).filter(|arg| arg != "--bench") {
        let invalid = || {
            let names = SECTIONS.map(|(name, ..)| name).join(", ");
            io::Error::other(format!("invalid argument '{arg}'; the sections are {names}"))
        };
        let positive = |text: &str| text.parse::<f64>().ok().filter(|number| *number > 0.0).ok_or_else(invalid);
        match arg.split_once(['=', '/']).unwrap_or((&arg, "")) {
            ("--runs", count) => options.run_count = positive(count)?.ceil() as usize,
            ("--scale", factor) => options.scale = positive(factor)?,
            ("--mbit", rate) => options.mbit_per_second = positive(rate)?,
            ("--rtt", millis) => options.round_trips_ms = vec![millis.parse().map_err(|_| invalid())?],
            ("--baseline", path) => options.baseline = Some(path.into()),
            (name, prefix) if SECTIONS.iter().any(|section| section.0 == name) => {
                selectors.push((name.to_owned(), prefix.to_owned()));
            }
            _ => return Err(invalid()),
        }
    }
    Ok((options, selectors))
}

/// Measures a section and prints its table. A failure does not hide the results so far, or those of other sections.
fn section_passes((name, heading, measure): Section, mut suite: Suite<'_>) -> bool {
    println!("\n## {heading}\n");
    let (seconds, result) = measure_seconds(|| panic::catch_unwind(AssertUnwindSafe(|| measure(&mut suite))));
    if !suite.metrics().is_empty() {
        print!("{}", format_table(suite.metrics()));
    }
    let result = result.unwrap_or_else(|_| Err(io::Error::other("a benchmark panicked"))).and_then(|()| suite.result());
    match &result {
        Ok(()) => eprintln!("{name}: passed in {seconds:.0} s"),
        Err(error) => eprintln!("{name}: FAILED in {seconds:.0} s: {error}"),
    }
    result.is_ok()
}
