//! `titan bench`: measures titan on this machine, and on hosts.

use std::path::PathBuf;
use std::{process, thread};

use clap::Args;
use titan_bench::{Bench, Options, Place, Section};

use crate::exit::{self, Failure};
use crate::json;
use crate::place::{self, PlaceOptions};
use crate::signals::{Signals, exit_code};
use crate::tell::{print, to_stderr};

/// Measure titan on this machine, each figure beside what bounds it
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  titan bench                      everything, about three minutes\n  titan bench kernel --runs 3      how near the kernel is to what the CPU can do\n  titan bench tasks start --peers  beside the other programs of the kind that are installed\n  titan bench hosts -S render1     start-up, output and files over ssh, against plain ssh\n\nFigures that miss what is promised are marked '!', those by more than a factor of two '!!'.\nExit codes: 0 measured, 1 something couldn't be, or with --check a figure is marked '!!'."
)]
pub(crate) struct BenchArgs {
    /// What to measure [default: all of it]
    #[arg(value_name = "SECTION")]
    sections: Vec<Section>,
    /// How often each figure is measured, after once to warm up; the median counts
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    runs: u32,
    /// Measure other programs as well: xargs, GNU parallel, as far as they are installed
    #[arg(long)]
    peers: bool,
    /// Measure these hosts as well, against plain ssh; separated by commas, as for the other commands
    #[arg(short = 'S', long, value_name = "LIST")]
    hosts: Vec<String>,
    /// Measure the hosts of this file as well; with --hosts those of them
    #[arg(long, value_name = "FILE")]
    cluster: Option<PathBuf>,
    /// End with exit code 1 if a figure is worse than half of what is promised
    #[arg(long)]
    check: bool,
    /// Print one JSON object instead of the table
    #[arg(long, help_heading = "Output")]
    json: bool,
}

pub(super) fn run(args: &BenchArgs) -> Result<u8, Failure> {
    let tell = if args.json { |_: &str| () } else { |sentence: &str| to_stderr(&format!("titan: {sentence}")) };
    let (sections, place) = (args.sections.clone(), place(args)?);
    let options = Options { sections, runs: args.runs, peers: args.peers, place, tell };
    let bench = Bench::new(options).map_err(|error| Failure::plain(exit::CANNOT_WRITE, error))?;
    clear_when_ended(bench.clearer());
    let figures = bench.run().map_err(|error| Failure::plain(exit::TASKS_FAILED, error))?;
    if args.json {
        json::print("bench", figures.json())?
    } else {
        print(figures.table())?
    };
    match figures.count() {
        (all, missed) if args.check && missed > 0 => {
            let message = format!("{missed} of {all} figures are worse than half of what is promised");
            Err(Failure::hinted(exit::TASKS_FAILED, message, "those are marked '!!'; see docs/benchmarks.md"))
        }
        _ => Ok(exit::SUCCESS),
    }
}

/// Clears up and ends titan when a signal ends the measurement early.
fn clear_when_ended(clear: impl FnOnce() + Send + 'static) {
    thread::spawn(move || {
        let ending = titan::runtime::block_on(async {
            let mut signals = Signals::listen()?;
            Ok::<_, Failure>(signals.next().await)
        });
        if let Ok(ending) = ending {
            clear();
            process::exit(exit_code(ending).into());
        }
    });
}

/// Resolves the hosts to measure, if any are named.
fn place(args: &BenchArgs) -> Result<Option<Place>, Failure> {
    if args.cluster.is_some() || !args.hosts.is_empty() {
        let (cluster, hosts) = (args.cluster.clone(), args.hosts.clone());
        let place::Place { cluster, choice, .. } =
            place::Place::of(&PlaceOptions { cluster, hosts, ..PlaceOptions::default() })?;
        return Ok(Some(Place {
            cluster,
            file: choice.file.map(std::path::absolute).transpose().map_err(titan::Error::from)?,
        }));
    }
    if args.sections.contains(&Section::Hosts) {
        let hint = "say which: --hosts render1, or --cluster FILE";
        return Err(Failure::hinted(exit::USAGE, "the section `hosts` measures hosts, and none are named", hint));
    }
    Ok(None)
}
