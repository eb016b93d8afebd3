//! `titan batch`: runs the jobs of a batch file in dependency order.

mod dot;
mod dry_run;

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::Args;
use titan_config::text::{pluralize, printable};
use titan_control::client::can_run_detached;
use titan_engine::run::plan::Plan;
use titan_engine::tasks::kernel_array::KernelArray;
use titan_lifecycle::batch_file::{self, BatchFileRequest, Selection};
use titan_lifecycle::{BatchHandle, NewBatch, StartOptions};
use titan_spec::batch::output::{LineTag, OutputDestination, OutputOrder, TaskOutputMode};
use titan_spec::batch::{Batch, BatchKind, Job, JobValues, RunSpec};
use titan_spec::batch_file::BatchFileContext;
use titan_store::{BatchStore, lock};

use super::frontend;
use super::map::checks::parse_env_arguments;
use crate::background;
use crate::exit::{self, CliError};
use crate::options::CommonOptions;
use crate::stdio::{print, print_stderr};

/// Run the jobs in a batch file: commands, kernels and services with dependencies
#[derive(Debug, Args)]
#[command(after_help = BATCH_EXAMPLES, after_long_help = format!("{BATCH_EXAMPLES}\n\n{}", exit::EXIT_CODES_HELP))]
pub(crate) struct BatchArgs {
    /// Batch file (TOML)
    #[arg(value_name = "FILE")]
    pub(crate) file: PathBuf,
    #[command(flatten)]
    pub(crate) common: CommonOptions,
    /// Set a variable that the file declares in its vars table
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_assignment, help_heading = None)]
    pub(crate) set: Vec<(String, String)>,
    /// Set an environment variable for all tasks; NAME alone copies the local value
    #[arg(long, value_name = "NAME[=VALUE]", help_heading = None)]
    pub(crate) env: Vec<OsString>,
    /// Validate the file and report all errors without running anything
    #[arg(long, help_heading = None)]
    pub(crate) check: bool,
    /// Run only this job, or only task N of its array; its inputs must already exist. Can be repeated
    #[arg(long, value_name = "JOB[:N]", help_heading = None)]
    pub(crate) only: Vec<String>,
    /// Run only this job and the jobs that it depends on. Can be repeated
    #[arg(long, value_name = "JOB", conflicts_with = "only", help_heading = None)]
    pub(crate) until: Vec<String>,
    /// Allow jobs with more than ten million tasks
    #[arg(long = "yes", value_name = "YES", help_heading = None)]
    pub(crate) allow_large_jobs: bool,
    /// Reuse results from earlier runs of this file. Titan skips a task if its command, the variables and files that it
    /// names, its inputs and its outputs are all unchanged
    #[arg(long, conflicts_with = "fresh", help_heading = None)]
    pub(crate) reuse: bool,
    /// Like --reuse, but run this job again, and whatever its new outputs affect. Can be repeated
    #[arg(long, value_name = "JOB", conflicts_with = "fresh", help_heading = None)]
    pub(crate) force: Vec<String>,
    /// Record the existing outputs of this job, or of its task N, as the results of its current inputs, and run
    /// nothing. Can be repeated
    #[arg(long, value_name = "JOB[:N]", conflicts_with_all = ["only", "until", "force", "fresh", "detach"], help_heading = None)]
    pub(crate) accept: Vec<String>,
    /// Run every task, even if the file has reuse = true, and do not suggest --reuse
    #[arg(long, help_heading = None)]
    pub(crate) fresh: bool,
    /// Choose the versions of the conda packages again, instead of using those of earlier batches
    #[arg(long, help_heading = None)]
    pub(crate) update_conda: bool,
    /// Do not print the output of tasks
    #[arg(long, help_heading = "Output")]
    pub(crate) no_output: bool,
    /// Print each task's shell command without running it; with --reuse, also whether it would run
    #[arg(long, help_heading = "Output")]
    pub(crate) dry_run: bool,
    /// With --dry-run, print the graph of the jobs in the DOT language of Graphviz instead
    #[arg(long, requires = "dry_run", help_heading = "Output")]
    pub(crate) dot: bool,
}

const BATCH_EXAMPLES: &str = "\
Examples:
  titan batch nightly.toml                   # run the jobs in dependency order
  titan batch --set quality=30 nightly.toml  # override a variable
  titan batch --check nightly.toml           # report errors with line and column
  titan batch --dry-run nightly.toml | less  # list the tasks
  titan batch --only stamp video.toml        # rerun one job
  titan batch --only stamp:7 video.toml      # rerun task 7 of that job's array
  titan batch --reuse video.toml             # run only what changed since the last run
  titan batch --force stamp video.toml       # the same, but also rerun one job
  titan batch --accept stamp video.toml      # take the existing outputs of one job for its results
  titan batch --until stamp video.toml       # run one job, with the jobs that it needs
  titan batch --detach web.toml              # start services, or update those that changed

Example batch file (see docs/reference/batch-file.md for all keys):
  [[job]]
  name = \"pack\"
  array = { file = { glob = \"logs/*.log\" } }
  shell = \"gzip -9 < {inputs} > {outputs}\"
  inputs = [\"{file}\"]
  outputs = [\"{file}.gz\"]";

fn parse_assignment(text: &str) -> Result<(String, String), &'static str> {
    text.split_once('=').map(|(name, value)| (name.to_owned(), value.to_owned())).ok_or("expected NAME=VALUE")
}

pub(crate) fn run(args: &BatchArgs) -> Result<u8, CliError> {
    if (args.check || args.dry_run) && args.common.reporting.json {
        let hint = "remove --json; --dry-run and --check print plain text";
        return Err(CliError::with_hint(exit::USAGE, "--json cannot be used with --dry-run or --check", hint));
    }
    let batch = build_batch(args)?;
    let options = StartOptions {
        suggest_reuse: !args.fresh && background::handover_placement().is_none(),
        ..frontend::start_options(&args.common.storage, &batch)
    };
    let would_detach =
        (args.check || args.dry_run) && args.common.detach.detach && background::try_plan_handover(&args.common);
    if would_detach {
        batch.check_detachable(batch.jobs.iter(), can_run_detached).map_err(titan_config::Error::from)?;
    }
    if args.check {
        titan_lifecycle::check(&batch, &options, &*frontend::terminal())?;
        if let Some(hosts) = crate::batch::host_summary_line(&batch) {
            frontend::terminal().notice(&batch, &hosts);
        }
        let (services, jobs): (Vec<&Job>, Vec<&Job>) = batch.jobs.iter().partition(|job| job.service.is_some());
        let task_count = jobs.iter().copied().map(count_tasks).sum::<Result<u64, titan_config::Error>>()?;
        let jobs_label = pluralize(jobs.len() as u64, "job");
        let mut tasks_label = pluralize(task_count, "task");
        let deferred_names: Vec<&str> =
            jobs.iter().filter(|job| job.values.is_deferred()).map(|job| job.name.as_str()).collect();
        if !deferred_names.is_empty() {
            tasks_label += &format!(" and more at run time ({})", deferred_names.join(", "));
        }
        let services_prefix = match services.len() {
            0 => String::new(),
            count => format!("{}, ", pluralize(count as u64, "service")),
        };
        print_stderr(&format!(
            "{}: {services_prefix}{jobs_label}, {tasks_label}, no errors",
            printable(&args.file.to_string_lossy())
        ));
        return Ok(exit::SUCCESS);
    }
    if args.dry_run {
        let mut plan = Plan::default();
        if batch.settings.reuse_results {
            plan = titan_lifecycle::plan(&batch, &options, would_detach, &*frontend::terminal())?;
        }
        if args.dot {
            print(dot::format_graph(&batch, &plan.jobs)?)?;
            return Ok(exit::SUCCESS);
        }
        return dry_run::print_tasks(&batch, &plan.jobs);
    }
    Ok(crate::batch::run(NewBatch::create(batch, options, frontend::terminal())?.open()?)?)
}

/// If a batch from the same batch file is already running, updates its services and returns the exit code.
///
/// Returns `None` if there is no such batch, if either batch has a job that is not a service, or if the options rule
/// out an update. The caller then starts a new batch.
pub(super) fn try_update_services(args: &BatchArgs) -> Result<Option<u8>, CliError> {
    if args.check || args.dry_run || !args.only.is_empty() || !args.until.is_empty() || !args.accept.is_empty() {
        return Ok(None);
    }
    let batch = build_batch(args)?;
    let store = BatchStore::locate(args.common.storage.batch_dir.as_deref())?;
    let Some(handle) = BatchHandle::update_services(&batch, &store, &frontend::terminal())? else {
        return Ok(None);
    };
    let running_batch = handle.stored;
    print(format!("{}\n", running_batch.id))?;
    if !batch.output.verbosity.is_quiet() {
        print_stderr(&format!(
            "titan: batch {} is already running these services; updating the changed services one replica at a time\n  \
             follow the progress:  {}",
            running_batch.id,
            running_batch.command("status -f")
        ));
        if let Some(lock_holder) = lock::batch_holder(&running_batch.path)
            && !background::is_detached(&running_batch)
        {
            let cancel_command = running_batch.command("cancel");
            print_stderr(&format!(
                "  the services were started without --detach, so they will stop when {lock_holder} exits; to start over, \
                 run: {cancel_command}"
            ));
        }
    }
    Ok(Some(exit::SUCCESS))
}

fn build_batch(args: &BatchArgs) -> Result<Batch, CliError> {
    let batch = args.common.new_batch("", BatchKind::Command)?;
    let is_detached = background::handover_placement().is_some();
    let context = BatchFileContext { is_detached, ..BatchFileContext::for_cluster(&batch.cluster) };
    load_jobs(args, &args.file, batch, context)
}

/// Adds the jobs from the batch file at `path` to `batch`.
pub(super) fn load_jobs(
    args: &BatchArgs,
    path: &Path,
    mut batch: Batch,
    context: BatchFileContext,
) -> Result<Batch, CliError> {
    batch.settings.reuse_results = args.reuse;
    batch.settings.updates_conda = args.update_conda;
    // With `--json`, stdout must contain only the summary.
    if args.no_output {
        let (order, tag) = (OutputOrder::Completion, LineTag::None);
        batch.output.mode = TaskOutputMode::Grouped { order, tag, destination: OutputDestination::Discard };
    } else if batch.output.json {
        batch.output.mode.store_instead();
    }
    let (variables, env) = (args.set.clone(), parse_env_arguments(&args.env)?);
    let context = BatchFileContext { allows_large_jobs: args.allow_large_jobs, variables, env, ..context };
    let (batch_dir, frontend) = (args.common.storage.batch_dir.as_deref(), &*frontend::terminal());
    let selection = Selection {
        only: &args.only,
        until: &args.until,
        forced: &args.force,
        accepted: &args.accept,
        is_fresh: args.fresh,
        batch_dir,
        frontend,
    };
    Ok(batch_file::load(batch, &BatchFileRequest { path, display_path: &args.file, selection, context })?)
}

fn count_tasks(job: &Job) -> Result<u64, titan_config::Error> {
    match (&job.run, &job.values) {
        (RunSpec::KernelPerTask { .. }, _) => Ok(KernelArray::new(job)?.task_count().into()),
        (_, JobValues::Array(array)) => Ok(array.count()),
        (_, JobValues::Deferred(_)) => Ok(0),
        _ => Ok(1),
    }
}
