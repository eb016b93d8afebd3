//! Measures titan on this machine, for `titan bench`. Each figure stands beside its bound, which is measured in the same run.
//!
//! # Layout
//! - `figure`: a ratio with its target, measured several times, and the printed table.
//! - The sections: `kernel` (shares of the floating-point limit), `picture` (a whole command, and PNG), `start` (start-up, one task),
//!   `tasks` (processes and kernel tasks per second, and other programs), `array` (a million tasks), `hosts` (everything over ssh).
//! - `runner`: runs titan and other programs as a user would; `memory`: watches their memory.
//! - `hyperqueue`: runs HyperQueue, which needs a server.

#![forbid(unsafe_code)]

mod array;
mod figure;
mod hosts;
mod hyperqueue;
mod kernel;
mod memory;
mod picture;
mod runner;
mod start;
mod tasks;

use std::path::PathBuf;
use std::{fs, io};

use clap::ValueEnum;
use serde_json::{Value, json};
use titan_config::cluster::Cluster;

use figure::{Figure, Subject};
use kernels::mandelbrot::escape::Simd;
use runner::Runner;

/// A part of what is measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Section {
    /// Mandelbrot iteration rate, against the floating-point peak of one core
    Kernel,
    /// End-to-end image rendering and PNG encoding
    #[value(name = "image", alias = "picture")]
    Picture,
    /// Startup latency
    Start,
    /// Task throughput
    Tasks,
    /// Time, memory and journal size for a million tasks
    Array,
    /// Startup latency and transfer rates over SSH; requires --hosts or --cluster
    Hosts,
}

/// The parts to measure, and how.
#[derive(Debug)]
pub struct Options {
    /// The sections; none: all of them.
    pub sections: Vec<Section>,
    /// Number of times that each figure is measured, after once to warm up.
    pub runs: u32,
    /// True if other programs are measured too.
    pub peers: bool,
    /// Hosts for the section of that name.
    pub place: Option<Targets>,
    /// Receives each figure as a sentence, as soon as it is there.
    pub tell: fn(&str),
}

/// Hosts to measure.
#[derive(Debug)]
pub struct Targets {
    /// The hosts.
    pub cluster: Cluster,
    /// The cluster file that they are from, if they are from one.
    pub file: Option<PathBuf>,
}

/// A measurement that may run programs and write files.
#[derive(Debug)]
pub struct Bench {
    options: Options,
    runner: Runner,
    /// Name of the section that is measured now.
    section: String,
    figures: Vec<Figure>,
}

impl Bench {
    /// Makes a folder for a measurement.
    ///
    /// # Errors
    /// The folder can't be made.
    pub fn new(options: Options) -> io::Result<Self> {
        Ok(Self { options, runner: Runner::new()?, section: String::new(), figures: Vec::new() })
    }

    /// Returns a function that ends the programs and removes the files of the measurement, for a process that ends early.
    pub fn clearer(&self) -> impl FnOnce() + Send + use<> {
        let folder = self.runner.folder().to_owned();
        let lasting = self.runner.lasting();
        move || {
            lasting.end();
            let _ = fs::remove_dir_all(&folder);
        }
    }

    /// Measures all that was asked for.
    ///
    /// # Errors
    /// Something can't be measured.
    pub fn run(mut self) -> io::Result<Figures> {
        let place = self.options.place.take();
        for &section in Section::value_variants() {
            if self.options.sections.is_empty() || self.options.sections.contains(&section) {
                self.section = section.to_possible_value().expect("none is hidden").get_name().to_owned();
                match section {
                    Section::Kernel => kernel::measure(&mut self)?,
                    Section::Picture => picture::measure(&mut self)?,
                    Section::Start => start::measure(&mut self)?,
                    Section::Tasks => tasks::measure(&mut self)?,
                    Section::Array => array::measure(&mut self)?,
                    Section::Hosts => place.iter().try_for_each(|place| hosts::measure(&mut self, place))?,
                }
            }
        }
        Ok(Figures(self.figures))
    }

    /// Returns the number of cores. Each of them is kept busy.
    fn cores() -> usize {
        std::thread::available_parallelism().map_or(1, usize::from)
    }

    /// Measures a figure and keeps it.
    fn add(&mut self, subject: Subject, mut measure: impl FnMut(&Runner) -> io::Result<(f64, f64)>) -> io::Result<()> {
        let figure = Figure::take(self.section.clone(), subject, self.options.runs, || measure(&self.runner))?;
        (self.options.tell)(&figure.sentence());
        self.figures.push(figure);
        Ok(())
    }
}

/// The figures of a measurement.
#[derive(Debug)]
pub struct Figures(Vec<Figure>);

impl Figures {
    /// Returns the number of figures, and the number of those that are worse than half of what is promised.
    pub fn count(&self) -> (usize, usize) {
        (self.0.len(), self.0.iter().filter(|figure| figure.is_far_off()).count())
    }

    /// Returns them as a table for people.
    pub fn table(&self) -> String {
        figure::table(&self.0)
    }

    /// Returns them as JSON, with what they depend on.
    pub fn json(&self) -> Value {
        json!({
            "cores": Bench::cores(),
            "simd": Simd::chosen().name(),
            "figures": self.0.iter().map(Figure::json).collect::<Vec<_>>(),
        })
    }
}
