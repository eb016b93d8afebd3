//! `titan bench`: measures titan on this machine, and on hosts.

use std::path::PathBuf;
use std::{process, thread};

use clap::Args;
use titan_bench::{Bench, Options, Section, Targets};
use titan_spec::hosts::HostSelection;

use crate::exit::{self, Failure};
use crate::host_options::HostOptions;
use crate::signals::Signals;
use crate::tell::{print, to_stderr};

const AFTER_HELP: &str = "\
Examples:
  titan bench                      run all local benchmarks (a few minutes)
  titan bench kernel --runs 3      compare the Mandelbrot kernel with the CPU's peak
  titan bench tasks start --peers  compare with other installed tools
  titan bench hosts -S render1     compare startup and transfers with plain ssh

In the table, '!' marks a ratio that misses its limit.
'!!' marks a ratio that misses its limit by more than a factor of two.
The exit code is 1 if a benchmark cannot run, or if --check finds a ratio marked '!!'.";

/// Benchmark Titan against baselines measured in the same run
#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct BenchArgs {
    /// Benchmarks to run [default: all]
    #[arg(value_name = "SECTION")]
    sections: Vec<Section>,
    /// Number of runs per benchmark, after one warm-up run; the median is reported
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    runs: u32,
    /// Also benchmark xargs, GNU parallel, HyperQueue, Slurm and Dask, if installed
    #[arg(long)]
    peers: bool,
    /// Comma-separated hosts for the 'hosts' section
    #[arg(short = 'S', long, value_name = "LIST")]
    hosts: Vec<String>,
    /// Cluster file for the 'hosts' section; --hosts selects from it
    #[arg(long, value_name = "FILE")]
    cluster: Option<PathBuf>,
    /// Exit with code 1 if a ratio misses its limit by more than a factor of two
    #[arg(long)]
    check: bool,
    /// Print the result as a JSON object
    #[arg(long, help_heading = "Output")]
    json: bool,
}

pub(super) fn run(args: &BenchArgs) -> Result<u8, Failure> {
    let tell = if args.json { |_: &str| () } else { |sentence: &str| to_stderr(&format!("titan: {sentence}")) };
    let sections = args.sections.clone();
    let place = place(args)?;
    let options = Options { sections, runs: args.runs, peers: args.peers, place, tell };
    let bench = Bench::new(options).map_err(|error| Failure::plain(exit::CANNOT_WRITE, error))?;
    clear_when_ended(bench.clearer());
    let figures = bench.run().map_err(|error| Failure::plain(exit::TASKS_FAILED, error))?;
    if args.json {
        crate::tell::print_json("bench", figures.json())?
    } else {
        print(figures.table())?
    };
    match figures.count() {
        (all, missed) if args.check && missed > 0 => {
            let message = format!("{missed} of {all} benchmarks missed their limit by more than a factor of two");
            Err(Failure::hinted(exit::TASKS_FAILED, message, "see the rows marked '!!' in the table"))
        }
        _ => Ok(exit::SUCCESS),
    }
}

/// Clears up and ends titan when a signal ends the measurement early.
fn clear_when_ended(clear: impl FnOnce() + Send + 'static) {
    thread::spawn(move || {
        let ending = titan_engine::runtime::block_on(async {
            let mut signals = Signals::listen()?;
            Ok::<_, Failure>(signals.next().await)
        });
        if let Ok(ending) = ending {
            clear();
            process::exit(exit::of_ending(ending).into());
        }
    });
}

/// Resolves the hosts to measure, if any are named.
fn place(args: &BenchArgs) -> Result<Option<Targets>, Failure> {
    if args.cluster.is_some() || !args.hosts.is_empty() {
        let cluster = args.cluster.clone();
        let hosts = args.hosts.clone();
        let HostSelection { cluster, choice, .. } =
            HostOptions { cluster, hosts, ..HostOptions::default() }.select()?;
        return Ok(Some(Targets {
            cluster,
            file: choice.file.map(std::path::absolute).transpose().map_err(titan_config::Error::from)?,
        }));
    }
    if args.sections.contains(&Section::Hosts) {
        let hint = "select hosts with --hosts render1 or --cluster FILE";
        return Err(Failure::hinted(exit::USAGE, "the 'hosts' section requires at least one host", hint));
    }
    Ok(None)
}
