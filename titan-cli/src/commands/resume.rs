//! `titan resume`: resumes an interrupted batch from its journal, optionally retrying failed tasks.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, ValueEnum};
use titan_config::Error;
use titan_config::text::printable;
use titan_config::units::{parse_duration, parse_memory, parse_timeout};
use titan_lifecycle::{
    BatchHandle, InputVersion, RecoveryGoal, ResumeOptions, ResumeOutcome, TaskLimits, can_resume_by_default,
    output_paths,
};
use titan_spec::batch::output::Verbosity;
use titan_spec::batch::{Batch, BatchKind, ProgressMode};
use titan_store::end_marker::{BatchLifecycle, EndMarker};
use titan_store::owner::BatchOwner;
use titan_store::{BatchStore, StoredBatch};

use super::{frontend, target};
use crate::exit::{self, CliError};
use crate::host_options::HostOptions;
use crate::options::{DetachOptions, ReportingOptions, StorageOptions};
use crate::stdio::print_stderr;

/// Resume an interrupted batch or retry its failed tasks; completed tasks are not rerun
#[derive(Debug, Args)]
#[command(after_help = RESUME_EXAMPLES)]
pub(crate) struct ResumeArgs {
    /// Batch ID, ID prefix or name [default: the most recent batch of this directory that can be resumed or retried]
    #[arg(value_name = "BATCH")]
    pub(super) batch: Option<String>,
    /// Also retry failed tasks
    #[arg(long)]
    retry_failed: bool,
    /// Version of the --sync and --base files to use if they have changed [default: old, or new with --retry-failed]
    #[arg(long, value_name = "VERSION")]
    inputs: Option<InputVersionArg>,
    /// Give local tasks the current environment variables, although the batch started with other ones
    #[arg(long)]
    new_env: bool,
    /// Read the remaining values from FILE (- for stdin), if the batch was interrupted while reading a pipe
    #[arg(short = 'a', long = "arg-file", value_name = "FILE")]
    arg_file: Option<PathBuf>,
    /// New time limit for each task
    #[arg(long, value_name = "TIME", value_parser = parse_timeout, allow_hyphen_values = true)]
    timeout: Option<Duration>,
    /// New memory reservation and limit for each task
    #[arg(long, value_name = "SIZE", value_parser = parse_memory, allow_hyphen_values = true)]
    memory: Option<u64>,
    /// Maximum time to wait when no host is available [default: the batch's previous setting]
    #[arg(long, value_name = "TIME", value_parser = parse_duration, allow_hyphen_values = true)]
    wait_for_hosts: Option<Duration>,
    #[command(flatten)]
    recovery: RecoveryOptions,
    #[command(flatten)]
    pub(super) hosts: HostOptions,
    #[command(flatten)]
    pub(super) reporting: ReportingOptions,
    #[command(flatten)]
    pub(super) detach: DetachOptions,
    #[command(flatten)]
    pub(super) storage: StorageOptions,
}

/// The options that continue a batch from an incomplete log.
#[derive(Debug, Args)]
pub(super) struct RecoveryOptions {
    /// Continue from the best surviving log if the journal is damaged or the manager replicas have lost their
    /// majority. Tasks may run again
    #[arg(long)]
    pub(super) recover: bool,
    /// With --recover: manager replicas that do not respond because they are permanently down
    #[arg(long, value_name = "HOSTS", value_delimiter = ',', requires = "recover")]
    pub(super) dead: Vec<String>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum InputVersionArg {
    /// The files as they were when the batch started
    Old,
    /// The files as they are now
    New,
}

const RESUME_EXAMPLES: &str = "\
Examples:
  titan resume                        Resume the most recent interrupted batch
  titan resume k3f9 --retry-failed    Resume batch k3f9 and retry its failed tasks
  titan resume k3f9 --hosts render3   Run the remaining tasks on a different host
  tail -n +31 list | titan resume k3f9 -a -
                                      Supply the values that were not read before the interruption

The batch runs in its original directory with its original options. The cluster file is reloaded.
Use 'titan batches' to list batch IDs and 'titan status BATCH' to see why tasks failed.

A batch that was cancelled with 'titan cancel' cannot be resumed, even with --retry-failed:
titan resume runs nothing, prints any remaining output and exits with the batch's exit code.

Exit codes are the same as for the command that started the batch.";

pub(super) fn run(args: &ResumeArgs) -> Result<u8, CliError> {
    args.reporting.warn(args.reporting.dash_path_warnings());
    let store = BatchStore::locate_existing(args.storage.batch_dir.as_deref())?;
    let handle = frontend::batch_handle(match &args.batch {
        Some(selector) => target::resolve(&store, selector)?,
        None => match default_batch(&store, args)? {
            Some(batch) => batch,
            None => return report_nothing_to_resume(&store, args.retry_failed),
        },
    });
    if args.recovery.recover {
        handle.recover(&args.recovery.dead, RecoveryGoal::Resume, &|open_batch| {
            crate::batch::run(open_batch).map(drop)
        })?;
    }
    let options = ResumeOptions {
        retry_failed: args.retry_failed,
        inputs: args.inputs.map(|version| match version {
            InputVersionArg::Old => InputVersion::Old,
            InputVersionArg::New => InputVersion::New,
        }),
        hosts: if args.hosts.to_request().specifies_hosts() { Some(args.hosts.select()?) } else { None },
        more_values: args.arg_file.as_deref().map(open_values).transpose()?,
        jobs: args.hosts.jobs,
        accepts_new_env: args.new_env,
        limits: TaskLimits { timeout: args.timeout, memory_bytes: args.memory },
    };
    match handle.resume(options, &|resumed_batch| apply_overrides(resumed_batch, args))? {
        ResumeOutcome::Finished(end_marker) => Ok(report_outcome(&handle, &end_marker)),
        ResumeOutcome::Open(open_batch) => Ok(crate::batch::run(*open_batch)?),
    }
}

/// Returns the most recent batch of the current directory that has tasks to run.
fn default_batch(store: &BatchStore, args: &ResumeArgs) -> Result<Option<StoredBatch>, CliError> {
    let mut candidates = store.list();
    let newest = candidates.iter().find(|batch| target::is_in_current_dir(batch)).map(|batch| batch.id.clone());
    candidates.retain(|batch| can_resume_by_default(batch, args.retry_failed));
    let chosen = target::choose(&candidates, "batch to resume");
    let notice = match &chosen {
        // The user may have meant the newer batch.
        Ok(Some(batch)) if newest.as_ref() != Some(&batch.id) => {
            let command_line = printable(batch.header.as_ref().map_or("", |header| &header.command_line));
            Some(format!("batch {} is the most recent one with tasks to run: {command_line}", batch.id))
        }
        Err(_) if newest.is_some() => Some(target::list_others(&candidates)),
        _ => None,
    };
    if let Some(notice) = notice
        && !args.reporting.quiet
    {
        print_stderr(&format!("titan: {notice}"));
    }
    // Another project must not change the exit code for a directory whose own batches have finished.
    if newest.is_some() { Ok(chosen.unwrap_or_default()) } else { chosen }
}

/// Overrides the batch's stored settings with the options passed to `titan resume`. Fails if the batch would write a
/// kernel output to stdout and stdout cannot accept it.
fn apply_overrides(batch: &mut Batch, args: &ResumeArgs) -> Result<(), Error> {
    let overrides = &args.reporting;
    batch.settings.wait_for_hosts = args.wait_for_hosts.or(batch.settings.wait_for_hosts);
    let output = &mut batch.output;
    if overrides.progress != ProgressMode::Auto {
        output.progress = overrides.progress;
    }
    output.json |= overrides.json;
    // With `--json`, stdout must contain only JSON.
    if overrides.json && matches!(batch.kind, BatchKind::File(_)) {
        output.mode.store_instead();
    }
    // Resolve paths against the current directory, because the batch may run in a different one.
    let absolute_path = |path: &Option<PathBuf>| path.as_ref().and_then(|path| std::path::absolute(path).ok());
    output.report_path = absolute_path(&overrides.report).or(output.report_path.take());
    output.metrics_path = absolute_path(&overrides.metrics).or(output.metrics_path.take());
    output.on_finish = overrides.on_finish.clone().or(output.on_finish.take());
    if overrides.quiet || overrides.verbose > 0 {
        output.verbosity = Verbosity::new(overrides.quiet, overrides.verbose);
    }
    // The stored paths alone are never refused, because earlier releases did not check them.
    if overrides.report.is_some() || overrides.metrics.is_some() {
        output_paths::check_distinct(batch)?;
    }
    Ok(super::run::check_stdout_targets(batch)?)
}

/// Explains why there is no batch to resume by default, and returns the exit code.
///
/// Fails if a batch is already running. Otherwise, reports the state of the newest batch, if there is one.
fn report_nothing_to_resume(store: &BatchStore, should_retry_failed: bool) -> Result<u8, CliError> {
    let batches: Vec<StoredBatch> = store.list().into_iter().filter(target::is_in_current_dir).collect();
    if let Some((owner_process, batch)) =
        batches.iter().find_map(|batch| Some((BatchOwner::detect(&batch.path).process()?.clone(), batch)))
    {
        let message = format!("no batch to resume: batch {} is already being run by {owner_process}", batch.id);
        let hint = if should_retry_failed {
            format!("retry its failed tasks while it runs: {}", batch.command("retry"))
        } else {
            format!("follow its progress: {}", batch.command("status -f"))
        };
        return Err(CliError::with_hint(exit::USAGE, message, hint));
    }
    let Some(newest_batch) = batches.into_iter().next() else {
        print_stderr("titan: no batch to resume");
        return Ok(exit::SUCCESS);
    };
    let handle = frontend::batch_handle(newest_batch);
    match EndMarker::read(&handle.stored.path) {
        Some(end_marker) => Ok(report_outcome(&handle, &end_marker)),
        None if handle.is_detached() => {
            let (id, attach) = (&handle.stored.id, handle.stored.command("attach"));
            print_stderr(&format!("titan: no batch to resume; batch {id} is detached, so download it with: {attach}"));
            Ok(exit::SUCCESS)
        }
        None => Ok(exit::SUCCESS),
    }
}

/// Prints the outcome of a finished batch, and returns its exit code.
fn report_outcome(handle: &BatchHandle, end_marker: &EndMarker) -> u8 {
    print_stderr(&format!("titan: {}", handle.describe_outcome(end_marker)));
    if end_marker.state == BatchLifecycle::Cancelled && !handle.stored.has_unprinted_results() {
        print_stderr("  a cancelled batch cannot be resumed; start a new one");
    }
    end_marker.exit_code
}

/// Opens the file with the remaining values of a batch that was interrupted while reading them from a pipe.
fn open_values(path: &Path) -> Result<File, CliError> {
    let result = crate::stdio::open_values(path);
    result.map_err(|error| CliError::new(exit::USAGE, format!("cannot read values from {}: {error}", path.display())))
}
