//! `titan resume`: continues a batch where it was when its last titan process ended.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, ValueEnum};
use titan_config::Error;
use titan_config::text::printable;
use titan_config::units::parse_duration;
use titan_lifecycle::{BatchHandle, InputVersion, ResumeOptions, Resumption, default_to_resume};
use titan_spec::batch::printing::Verbosity;
use titan_spec::batch::{Batch, Kind, ProgressMode};
use titan_store::ended::EndMark;
use titan_store::owner::Owner;
use titan_store::{Store, Stored};

use super::frontend;
use crate::exit::{self, Failure};
use crate::host_options::HostOptions;
use crate::options::{DetachOption, NoiseOptions, StateArgs};
use crate::tell::to_stderr;

/// Resume an interrupted batch or retry its failed tasks; completed tasks are not rerun
#[derive(Debug, Args)]
#[command(after_help = RESUME_EXAMPLES)]
pub(crate) struct ResumeArgs {
    /// Batch ID, ID prefix or name [default: the most recent batch that can be resumed or retried]
    #[arg(value_name = "BATCH")]
    batch: Option<String>,
    /// Also retry failed tasks
    #[arg(long)]
    retry_failed: bool,
    /// Version of the --sync and --base files to use if they have changed [default: old, or new with --retry-failed]
    #[arg(long, value_name = "VERSION")]
    inputs: Option<Version>,
    /// Read the remaining values from FILE (- for stdin), if the batch was interrupted while reading a pipe
    #[arg(short = 'a', long = "arg-file", value_name = "FILE")]
    more: Option<PathBuf>,
    /// Maximum time to wait when no host is available [default: the batch's previous setting]
    #[arg(long, value_name = "TIME", value_parser = parse_duration, allow_hyphen_values = true)]
    wait_for_hosts: Option<Duration>,
    #[command(flatten)]
    pub(super) place: HostOptions,
    #[command(flatten)]
    pub(super) noise: NoiseOptions,
    #[command(flatten)]
    pub(super) detach: DetachOption,
    #[command(flatten)]
    state: StateArgs,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Version {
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

pub(super) fn run(args: &ResumeArgs) -> Result<u8, Failure> {
    let store = Store::existing(args.state.batch_dir.as_deref())?;
    let batch = frontend::handle(match &args.batch {
        Some(name) => store.named(name)?,
        None => match default_to_resume(&store, args.retry_failed) {
            Some(batch) => batch,
            None => return nothing_to_resume(&store),
        },
    });
    let options = ResumeOptions {
        retry_failed: args.retry_failed,
        inputs: args.inputs.map(|version| match version {
            Version::Old => InputVersion::Old,
            Version::New => InputVersion::New,
        }),
        hosts: args.place.request().selects_hosts().then(|| args.place.select()).transpose()?,
        more_values: args.more.as_deref().map(open_values).transpose()?,
        jobs: args.place.jobs,
    };
    match batch.resume(options, &|resumed| adjust(resumed, &batch.stored, args))? {
        Resumption::Finished(end) => Ok(report_end(&batch, &end)),
        Resumption::Open(open) => Ok(crate::batch::run(*open, &args.state)?),
    }
}

/// Applies the options that `titan resume` may change.
fn adjust(batch: &mut Batch, stored: &Stored, args: &ResumeArgs) -> Result<(), Error> {
    let noise = &args.noise;
    // The user may have meant another batch.
    if args.batch.is_none() && !noise.quiet && std::env::current_dir().is_ok_and(|current| current != batch.folder) {
        let shown = printable(stored.heading.as_ref().map_or("", |heading| &heading.shown));
        let directory = printable(&batch.folder.to_string_lossy());
        to_stderr(&format!("titan: batch {} will resume in its original directory, {directory}: {shown}", stored.id));
    }
    batch.rules.wait_for_hosts = args.wait_for_hosts.or(batch.rules.wait_for_hosts);
    let printing = &mut batch.printing;
    if noise.progress != ProgressMode::Auto {
        printing.progress = noise.progress;
    }
    printing.json |= noise.json;
    // With JSON, stdout has nothing else.
    if noise.json && matches!(batch.kind, Kind::File(_)) {
        printing.tasks.mute();
    }
    // The batch may have been started in another directory.
    let absolute = |file: &Option<PathBuf>| file.as_ref().and_then(|file| std::path::absolute(file).ok());
    printing.report = absolute(&noise.report).or(printing.report.take());
    printing.metrics = absolute(&noise.metrics).or(printing.metrics.take());
    printing.on_finish = noise.on_finish.clone().or(printing.on_finish.take());
    if noise.quiet || noise.verbose > 0 {
        printing.verbosity = Verbosity::new(noise.quiet, noise.verbose);
    }
    Ok(super::run::check_stdout(batch)?)
}

fn nothing_to_resume(store: &Store) -> Result<u8, Failure> {
    let all = store.list();
    if let Some((holder, batch)) = all.iter().find_map(|it| Some((Owner::of(&it.path).process()?.clone(), it))) {
        let problem = format!("no batch to resume: batch {} is already being run by {holder}", batch.id);
        return Err(Failure::hinted(
            exit::USAGE,
            problem,
            format!("follow its progress: titan status -f {}", batch.id),
        ));
    }
    let Some(newest) = all.into_iter().next() else {
        to_stderr("titan: no batch to resume");
        return Ok(exit::SUCCESS);
    };
    Ok(EndMark::read(&newest.path).map_or(exit::SUCCESS, |end| report_end(&frontend::handle(newest), &end)))
}

fn report_end(batch: &BatchHandle, end: &EndMark) -> u8 {
    to_stderr(&format!("titan: {}", batch.describe_end(end)));
    end.exit_code
}

/// Opens the file with the values that an interrupted pipe didn't deliver.
fn open_values(path: &Path) -> Result<File, Failure> {
    let file = crate::tell::open_values(path);
    file.map_err(|error| Failure::plain(exit::USAGE, format!("cannot read values from {}: {error}", path.display())))
}
