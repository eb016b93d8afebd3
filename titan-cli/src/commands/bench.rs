//! `titan bench`: benchmarks Titan locally and on remote hosts.

use std::path::PathBuf;
use std::{process, thread};

use clap::Args;
use titan_bench::{Bench, BenchHosts, BenchOptions, BenchSection};
use titan_spec::hosts::HostSelection;

use crate::exit::{self, CliError};
use crate::host_options::HostOptions;
use crate::signals::SignalListener;
use crate::stdio::{print, print_stderr};

const BENCH_EXAMPLES: &str = "\
Examples:
  titan bench                      run all local benchmarks (a few minutes)
  titan bench kernel --runs 3      compare the Mandelbrot kernel with the CPU's peak
  titan bench tasks start --peers  compare with other installed tools
  titan bench hosts -S render1     compare startup and transfers with plain ssh

In the table, '!' marks a median ratio that misses its limit, which other load can cause.
'!!' marks a ratio that misses its limit in every run.
The exit code is 1 if a benchmark cannot run, or if --check finds a ratio marked '!!'.";

/// Benchmark Titan against baselines measured in the same run
#[derive(Debug, Args)]
#[command(after_help = BENCH_EXAMPLES)]
pub(crate) struct BenchArgs {
    /// Benchmarks to run [default: all]
    #[arg(value_name = "SECTION")]
    sections: Vec<BenchSection>,
    /// Number of runs per benchmark, after one warm-up run; the median is reported
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    runs: u32,
    /// Also benchmark xargs, GNU parallel, Slurm, and the Python packages of HyperQueue and Dask, if installed
    #[arg(long = "peers", value_name = "PEERS")]
    compare_other_tools: bool,
    /// Comma-separated hosts for the 'hosts' section
    #[arg(short = 'S', long, value_name = "LIST")]
    hosts: Vec<String>,
    /// Cluster file for the 'hosts' section; --hosts selects from it
    #[arg(long, value_name = "FILE")]
    cluster: Option<PathBuf>,
    /// Exit with code 1 if a ratio misses its limit in every run
    #[arg(long)]
    check: bool,
    /// Print the result as a JSON object
    #[arg(long, help_heading = "Output")]
    json: bool,
}

pub(super) fn run(args: &BenchArgs) -> Result<u8, CliError> {
    let on_progress = if args.json { |_: &str| () } else { |message: &str| print_stderr(&format!("titan: {message}")) };
    let sections = args.sections.clone();
    let hosts = select_hosts(args)?;
    let options =
        BenchOptions { sections, runs: args.runs, compare_other_tools: args.compare_other_tools, hosts, on_progress };
    let bench = Bench::new(options).map_err(|error| CliError::new(exit::CANNOT_WRITE, error))?;
    clean_up_on_signal(bench.cleanup_fn());
    let results = bench.run().map_err(|error| CliError::new(exit::TASKS_FAILED, error))?;
    if args.json {
        crate::stdio::print_json("bench", results.to_json())?
    } else {
        print(results.to_table())?
    };
    match results.metric_and_regression_counts() {
        (metric_count, regression_count) if args.check && regression_count > 0 => {
            let message = format!("{regression_count} of {metric_count} benchmarks missed their limit in every run");
            let hint = "see the rows marked '!!' in the table; if the machine was busy, repeat them when it is idle";
            Err(CliError::with_hint(exit::TASKS_FAILED, message, hint))
        }
        _ => Ok(exit::SUCCESS),
    }
}

/// Spawns a thread that runs `cleanup` and exits the process if a signal interrupts the benchmarks.
fn clean_up_on_signal(cleanup: impl FnOnce() + Send + 'static) {
    thread::spawn(move || {
        let shutdown_reason = titan_engine::runtime::block_on(async {
            let mut signals = SignalListener::install()?;
            Ok::<_, CliError>(signals.next().await)
        });
        if let Ok(shutdown_reason) = shutdown_reason {
            cleanup();
            process::exit(exit::for_shutdown(shutdown_reason).into());
        }
    });
}

/// Resolves the hosts to benchmark. Returns `None` if neither `--hosts` nor `--cluster` is set.
fn select_hosts(args: &BenchArgs) -> Result<Option<BenchHosts>, CliError> {
    if args.cluster.is_some() || !args.hosts.is_empty() {
        let options =
            HostOptions { cluster: args.cluster.clone(), hosts: args.hosts.clone(), ..HostOptions::default() };
        let HostSelection { cluster, request, .. } = options.select()?;
        return Ok(Some(BenchHosts {
            cluster,
            cluster_file: request
                .cluster_file
                .map(std::path::absolute)
                .transpose()
                .map_err(titan_config::Error::from)?,
        }));
    }
    if args.sections.contains(&BenchSection::Hosts) {
        let hint = "select hosts with --hosts render1 or --cluster FILE";
        return Err(CliError::with_hint(exit::USAGE, "the 'hosts' section requires at least one host", hint));
    }
    Ok(None)
}
