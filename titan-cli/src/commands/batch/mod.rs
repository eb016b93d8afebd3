//! `titan batch FILE.toml`: runs jobs of commands and kernels that wait for each other.

mod dry_run;

use std::path::{Path, PathBuf};

use clap::Args;
use titan_config::text::counted;
use titan_engine::tasks::kernels::KernelRuns;
use titan_lifecycle::batch_file::{self, FileRequest};
use titan_lifecycle::{BatchHandle, NewBatch, StartOptions};
use titan_spec::batch::{Batch, Job, Kind, Run, Values};
use titan_spec::batch_file::Surroundings;
use titan_store::{Store, lock};

use super::frontend;
use crate::background;
use crate::exit::{self, Failure};
use crate::options::CommonOptions;
use crate::tell::{print, to_stderr};

/// Run the jobs in a batch file: commands, kernels and services with dependencies
#[derive(Debug, Args)]
#[command(after_help = BATCH_EXAMPLES, after_long_help = format!("{BATCH_EXAMPLES}\n\n{}", exit::CODES_HELP))]
pub(crate) struct BatchArgs {
    /// Batch file (TOML)
    #[arg(value_name = "FILE")]
    pub(crate) file: PathBuf,
    #[command(flatten)]
    pub(crate) common: CommonOptions,
    /// Validate the file and report all errors without running anything
    #[arg(long, help_heading = None)]
    pub(crate) check: bool,
    /// Run only this job, or only task N of its array; its inputs must already exist
    #[arg(long, value_name = "JOB[:N]", help_heading = None)]
    pub(crate) only: Option<String>,
    /// Allow jobs with more than ten million tasks
    #[arg(long, help_heading = None)]
    pub(crate) yes: bool,
    /// Reuse results from earlier runs of this file. Titan skips a task if its command, environment, input contents and
    /// outputs are all unchanged
    #[arg(long, conflicts_with = "fresh", help_heading = None)]
    pub(crate) reuse: bool,
    /// Run every task, and do not suggest --reuse
    #[arg(long, help_heading = None)]
    pub(crate) fresh: bool,
    /// Print each task's shell command without running it
    #[arg(long, help_heading = "Output")]
    pub(crate) dry_run: bool,
}

const BATCH_EXAMPLES: &str = "\
Examples:
  titan batch nightly.toml                   # run the jobs in dependency order
  titan batch --check nightly.toml           # report errors with line and column
  titan batch --dry-run nightly.toml | less  # list the tasks
  titan batch --only stamp video.toml        # rerun one job
  titan batch --only stamp:7 video.toml      # rerun task 7 of that job's array
  titan batch --reuse video.toml             # run only what changed since the last run
  titan batch --detach web.toml              # start services, or update those that changed

Example batch file (see docs/reference/batch-file.md for all keys):
  [[job]]
  name = \"pack\"
  array = { file = { glob = \"logs/*.log\" } }
  shell = \"gzip -9 < {file} > {file}.gz\"
  inputs = [\"{file}\"]
  outputs = [\"{file}.gz\"]";

pub(crate) fn run(args: &BatchArgs) -> Result<u8, Failure> {
    if (args.check || args.dry_run) && args.common.noise.json {
        let hint = "remove --json; --dry-run and --check print plain text";
        return Err(Failure::hinted(exit::USAGE, "--json cannot be used with --dry-run or --check", hint));
    }
    let batch = batch_to_run(args)?;
    if args.check {
        let (services, jobs): (Vec<&Job>, Vec<&Job>) = batch.jobs.iter().partition(|job| job.service.is_some());
        let tasks = jobs.iter().copied().map(tasks_of).sum::<Result<u64, titan_config::Error>>()?;
        let there = counted(jobs.len() as u64, "job");
        let tasks = counted(tasks, "task");
        let beside = match services.len() {
            0 => String::new(),
            services => format!("{}, ", counted(services as u64, "service")),
        };
        to_stderr(&format!("{}: {beside}{there}, {tasks}, no errors", args.file.display()));
        return Ok(exit::SUCCESS);
    }
    if args.dry_run {
        return dry_run::dry_run(&batch);
    }
    if args.reuse && background::handed_to().is_some() {
        let hint = "add --managers local to manage the batch on the local machine, or remove --reuse";
        return Err(Failure::hinted(
            exit::USAGE,
            "--reuse is not supported when remote hosts manage a detached batch",
            hint,
        ));
    }
    let options = StartOptions { suggests_reuse: !args.fresh, ..frontend::start_options(&args.common.state) };
    Ok(crate::batch::run(NewBatch::create(batch, options, frontend::terminal())?.open()?, &args.common.state)?)
}

/// Updates the services of the file, if a batch is running them. Returns the exit code if so.
pub(super) fn update_services(args: &BatchArgs) -> Result<Option<u8>, Failure> {
    if args.check || args.dry_run || args.only.is_some() {
        return Ok(None);
    }
    let batch = batch_to_run(args)?;
    let store = Store::find(args.common.state.batch_dir.as_deref())?;
    let Some(running) = BatchHandle::update_services(&batch, &store, &frontend::terminal())? else { return Ok(None) };
    let running = running.stored;
    print(format!("{}\n", running.id))?;
    if !batch.printing.verbosity.is_quiet() {
        to_stderr(&format!(
            "titan: batch {} is already running these services; updating the changed services one replica at a time\n  \
             follow the progress:  {}",
            running.id,
            running.command("status -f")
        ));
        if let Some(holder) = lock::holder(&running.path).filter(|_| !background::is_detached(&running)) {
            let cancel = running.command("cancel");
            to_stderr(&format!(
                "  the services were started without --detach, so they will stop when {holder} exits; to start over, \
                 run: {cancel}"
            ));
        }
    }
    Ok(Some(exit::SUCCESS))
}

fn batch_to_run(args: &BatchArgs) -> Result<Batch, Failure> {
    let batch = args.common.new_batch("", Kind::Command)?;
    let surroundings = Surroundings::of(&batch.cluster);
    load(args, &args.file, batch, surroundings)
}

/// Fills a batch with the jobs of the file at this path.
pub(super) fn load(
    args: &BatchArgs,
    path: &Path,
    mut batch: Batch,
    surroundings: Surroundings,
) -> Result<Batch, Failure> {
    batch.rules.reuses = args.reuse;
    // With JSON, stdout has nothing but the summary.
    if batch.printing.json {
        batch.printing.tasks.mute();
    }
    let surroundings = Surroundings { yes: args.yes, ..surroundings };
    Ok(batch_file::load(batch, &FileRequest { path, shown: &args.file, only: args.only.as_deref(), surroundings })?)
}

fn tasks_of(job: &Job) -> Result<u64, titan_config::Error> {
    match (&job.run, &job.values) {
        (Run::Kernels { .. }, _) => KernelRuns::new(job).map(|runs| runs.tasks().into()),
        (_, Values::Array(array)) => Ok(array.count()),
        _ => Ok(1),
    }
}
