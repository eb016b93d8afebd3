//! The benchmarks behind `titan bench`. Each metric is compared with a baseline that is measured in the same run.
//!
//! # Layout
//! Each benchmark section has a module:
//! - `kernel`: the Mandelbrot iteration rate against the CPU's floating-point peak.
//! - `image`: end-to-end rendering and PNG encoding.
//! - `startup`: startup latency and the duration of a one-task batch.
//! - `tasks`: task throughput, compared with other tools.
//! - `array`: a batch of a million tasks.
//! - `hosts`: startup latency and transfer rates over SSH.
//!
//! The sections share these modules, and the benchmarks in `tests/benches` also use the first three:
//! - `workloads`: the batches that are measured.
//! - `process`: times a process.
//! - `metric`: summarizes the runs of a measurement, checks it against its limit and formats the results.
//! - `memory`: tracks the peak memory of a process.
//! - `runner`: runs Titan and other programs in a temporary directory.
//! - `peers`: runs the other tools that Titan is compared with.

#![forbid(unsafe_code)]

mod array;
mod hosts;
mod image;
mod kernel;
mod memory;
mod metric;
mod peers;
mod process;
mod runner;
mod startup;
mod tasks;
pub mod workloads;

use std::path::PathBuf;
use std::{fs, io};

use clap::ValueEnum;
use serde_json::{Value, json};
use titan_config::cluster::Cluster;

use kernels::mandelbrot::escape::Simd;
pub use metric::{Metric, MetricSpec, Threshold, format_table};
use peers::Peer;
pub use process::{ProcessStats, measure_seconds};
use runner::CommandRunner;

/// A group of related benchmarks that can be selected on the command line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum BenchSection {
    /// Mandelbrot iteration rate, against the floating-point peak of one core
    Kernel,
    /// End-to-end image rendering and PNG encoding
    Image,
    /// Startup latency
    #[value(name = "start")]
    Startup,
    /// Task throughput
    Tasks,
    /// Time, memory and journal size for a million tasks
    Array,
    /// Startup latency and transfer rates over SSH; requires --hosts or --cluster
    Hosts,
}

/// Options for a benchmark run.
#[derive(Debug)]
pub struct BenchOptions {
    /// The sections to run. If empty, all sections run.
    pub sections: Vec<BenchSection>,
    /// Number of runs per metric, after one warm-up run.
    pub runs: u32,
    /// Whether to also benchmark other installed tools, such as GNU parallel.
    pub compare_other_tools: bool,
    /// The hosts for the `hosts` section, which is skipped if this is `None`.
    pub hosts: Option<BenchHosts>,
    /// Called with a one-line summary after each metric is measured.
    pub on_progress: fn(&str),
}

/// The remote hosts to benchmark.
#[derive(Debug)]
pub struct BenchHosts {
    /// The cluster that contains the selected hosts.
    pub cluster: Cluster,
    /// The cluster file that defines the hosts, if any.
    pub cluster_file: Option<PathBuf>,
}

/// A benchmark run. Owns a temporary directory and collects the metrics.
#[derive(Debug)]
pub struct Bench {
    options: BenchOptions,
    runner: CommandRunner,
    /// Name of the section that is running.
    current_section: String,
    report: BenchReport,
}

impl Bench {
    /// Prepares a benchmark run.
    ///
    /// # Errors
    /// Fails if the temporary directory cannot be created.
    pub fn new(options: BenchOptions) -> io::Result<Self> {
        Ok(Self {
            options,
            runner: CommandRunner::new()?,
            current_section: String::new(),
            report: BenchReport::default(),
        })
    }

    /// Returns a function that removes the temporary directory. Call it before exiting early, when destructors will
    /// not run.
    pub fn cleanup_fn(&self) -> impl FnOnce() + Send + use<> {
        let dir = self.runner.temp_dir().to_owned();
        // The process is about to exit, so an error could not be handled.
        move || drop(fs::remove_dir_all(&dir))
    }

    /// Runs the selected sections.
    ///
    /// # Errors
    /// Fails if any benchmark cannot run.
    pub fn run(mut self) -> io::Result<BenchReport> {
        let hosts = self.options.hosts.take();
        for &section in BenchSection::value_variants() {
            if self.options.sections.is_empty() || self.options.sections.contains(&section) {
                self.current_section = section.to_possible_value().expect("no section is hidden").get_name().to_owned();
                match section {
                    BenchSection::Kernel => kernel::measure(&mut self)?,
                    BenchSection::Image => image::measure(&mut self)?,
                    BenchSection::Startup => startup::measure(&mut self)?,
                    BenchSection::Tasks => tasks::measure(&mut self)?,
                    BenchSection::Array => array::measure(&mut self)?,
                    BenchSection::Hosts => {
                        if let Some(hosts) = &hosts {
                            hosts::measure(&mut self, hosts)?;
                        }
                    }
                }
            }
        }
        Ok(self.report)
    }

    /// Returns true if `--peers` is set and `peer` is installed.
    fn compares_with(&self, peer: Peer) -> bool {
        self.options.compare_other_tools && peer.is_available(&self.runner)
    }

    /// Measures a metric, reports it through `on_progress` and stores it. `take_sample` performs one run, and returns
    /// the measured value and the baseline value.
    fn measure(
        &mut self,
        spec: MetricSpec,
        mut take_sample: impl FnMut(&CommandRunner) -> io::Result<(f64, f64)>,
    ) -> io::Result<()> {
        let metric = Metric::measure(spec, self.options.runs, || take_sample(&self.runner))?;
        self.add(metric);
        Ok(())
    }

    fn add(&mut self, metric: Metric) {
        (self.options.on_progress)(&metric.in_section(&self.current_section).progress_message());
        self.report.0.push((self.current_section.clone(), metric));
    }
}

/// Returns the number of cores that the parallel benchmarks use.
fn core_count() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// Returns the number of slots for a ratio that has a limit. Parts of Titan are serial, so with all cores of a large
/// machine, the ratio would depend on their number.
fn checked_slot_count() -> usize {
    core_count().min(2)
}

/// The metrics of a completed benchmark run, each with the name of its section.
#[derive(Debug, Default)]
pub struct BenchReport(Vec<(String, Metric)>);

impl BenchReport {
    /// Returns the total number of metrics, and the number of those that missed their limit in every run.
    pub fn metric_and_regression_counts(&self) -> (usize, usize) {
        (self.0.len(), self.0.iter().filter(|(_, metric)| metric.is_regression()).count())
    }

    /// Formats the report as a Markdown table.
    pub fn to_table(&self) -> String {
        format_table(&self.0.iter().map(|(section, metric)| metric.in_section(section)).collect::<Vec<_>>())
    }

    /// Returns the report as JSON, including the machine's core count and instruction set.
    pub fn to_json(&self) -> Value {
        json!({
            "cores": core_count(),
            "simd": Simd::selected().name(),
            "figures": self.0.iter().map(|(section, metric)| metric.to_json(section)).collect::<Vec<_>>(),
        })
    }
}
