//! `titan resume`: continues a batch where it was when its last titan process ended.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use titan_config::cluster::Host;
use titan_config::cluster::slots::Slots;
use titan_config::text::printable;
use titan_config::units::parse_duration;
use titan_manager::journal::Past;
use titan_proto::id::JobId;
use titan_spec::batch::{Batch, Kind, ProgressMode, Values};
use titan_spec::hosts::{HostSelection, Reselection};
use titan_store::detached::Detached;
use titan_store::dir::{BatchDir, Opened};
use titan_store::ended::{BatchState, EndMark};
use titan_store::intake::Intake;
use titan_store::owner::Owner;
use titan_store::specification::Heading;
use titan_store::values::unread;
use titan_store::{Store, Stored, values};

use super::legacy_format;
use crate::batch::inputs::{self, Version};
use crate::batch::{Running, check_project};
use crate::exit::{self, Failure};
use crate::host_options::HostOptions;
use crate::options::{DetachOption, NoiseOptions, StateArgs};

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
    let batch_dir = args.state.batch_dir.as_deref();
    let store = Store::existing(batch_dir)?;
    let stored = match &args.batch {
        Some(word) => store.named(word)?,
        None => match meant(&store, args.retry_failed) {
            Some(batch) => batch,
            None => return nothing_to_do(&store),
        },
    };
    if Detached::of(&stored.path).is_some() {
        let problem = format!("cannot resume batch {}: it is detached and managed by its hosts", stored.id);
        return Err(Failure::hinted(
            exit::USAGE,
            problem,
            format!("attach to download its results: {}", stored.command("attach")),
        ));
    }
    let other_place = args.place.request().selects_hosts().then(|| args.place.select()).transpose()?;
    let more = args.more.as_deref().map(open_values).transpose()?;
    let Opened { directory, specification, past } = store.open(&stored, &legacy_format::convert)?;
    let counts = past.counts();
    let may_go_on =
        |end: &EndMark| end.state != BatchState::Cancelled && args.retry_failed && counts.completed < counts.total;
    if let Some(end) = EndMark::read(&stored.path).filter(|end| !may_go_on(end) && !stored.has_unprinted_results()) {
        return over(&stored, &end);
    }
    if more.is_some() && !Intake::is_part(directory.path()) {
        let problem = format!(
            "cannot add values to batch {}: -a only applies to a batch that was interrupted while reading a pipe",
            stored.id
        );
        let hint = "omit -a, or run the values as a new batch with 'titan map'";
        return Err(Failure::hinted(exit::USAGE, problem, hint));
    }
    let mut batch = specification.batch;
    if args.batch.is_none() && !args.noise.quiet {
        tell_folder(&batch, &directory, &specification.heading);
    }
    check_project(&batch, &stored, "resume")?;
    let place = match other_place {
        Some(place) => Some(place),
        None => match HostSelection::repeat(&batch, args.place.jobs)? {
            Reselection::Selected(selection) => Some(*selection),
            Reselection::Fixed => None,
            Reselection::FileMissing(file) => {
                let file = titan_config::text::printable(&file.to_string_lossy());
                crate::tell::warnings(!args.noise.quiet)(&format!(
                    "{file} no longer exists: resuming the batch with its previous hosts"
                ));
                None
            }
        },
    };
    adapt(&mut batch, place, args);
    batch.printing.on_finish.take_if(|_| stored.has_unprinted_results());
    if !args.place.request().selects_hosts() {
        batch.add_hosts(&past.added_hosts);
    }
    titan_report::check(&batch.printing, &batch.folder)?;
    go_on_with_pipe(&batch, &directory, &past, more)?;
    super::run::check(&batch, directory.path())?;
    // A retry usually follows a fix.
    inputs::choose(
        &batch,
        &directory,
        &past,
        args.inputs.unwrap_or(if args.retry_failed { Version::New } else { Version::Old }),
    )?;
    super::batch::earlier::warn(&batch, batch_dir, Some(directory.id()))?;
    let reuse = super::batch::earlier::reuse(&batch, batch_dir, false)?.resumed();
    let retries_failed = args.retry_failed && !past.is_cancel_requested;
    let running =
        Running { past, is_resumed: true, retries_failed, reuse, ..Running::new(&batch, &directory, batch_dir) };
    running.run()
}

/// Returns the batch that is gone on with if the user names none: the newest that nobody runs and that isn't over. One that has FAILED is
/// meant only if nothing has run since.
fn meant(store: &Store, retries_failed: bool) -> Option<Stored> {
    let is_idle = |batch: &Stored| matches!(Owner::of(&batch.path), Owner::Nobody);
    let has_failed = |batch: &Stored| {
        let end = EndMark::read(&batch.path);
        end.is_some_and(|end| end.state == BatchState::Failed && end.verdict.failed + end.verdict.cancelled > 0)
    };
    let mut idle = store.list().into_iter().filter(is_idle).peekable();
    let failed = idle.next_if(|newest| retries_failed && has_failed(newest));
    failed.or_else(|| idle.find(|batch| EndMark::read(&batch.path).is_none()))
}

/// Names the folder of the batch if it isn't the current one, since the user may have meant another batch.
fn tell_folder(batch: &Batch, directory: &BatchDir, heading: &Heading) {
    if std::env::current_dir().is_ok_and(|here| here != batch.folder) {
        let (id, shown) = (directory.id(), printable(&heading.shown));
        let folder = printable(&batch.folder.to_string_lossy());
        crate::tell::to_stderr(&format!("titan: batch {id} will resume in its original directory, {folder}: {shown}"));
    }
}

/// Opens the file with the values that an interrupted pipe didn't deliver.
fn open_values(path: &Path) -> Result<File, Failure> {
    let file = crate::tell::open_values(path);
    file.map_err(|error| Failure::plain(exit::USAGE, format!("cannot read values from {}: {error}", path.display())))
}

/// Opens what an earlier titan process has kept of the pipe that the batch's values come from, unless it has taken them all.
fn go_on_with_pipe(batch: &Batch, directory: &BatchDir, past: &Past, more: Option<File>) -> Result<(), Failure> {
    let lists = batch.jobs.iter().zip(0..).find_map(|(job, number)| match &job.values {
        Values::Lists(lists) => Some((lists, JobId(number))),
        _ => None,
    });
    let Some((lists, job)) = lists else { return Ok(()) };
    let path = directory.path();
    let is_closed = past.is_closed(job) && !Intake::is_part(path);
    let Some(name) = lists.pipe().filter(|_| !is_closed && Intake::is_kept(path)) else { return Ok(()) };
    let intake = Intake::go_on(name, values::framing(lists), path, more).map_err(|error| unread(name, &error))?;
    directory.take_in(intake).map_err(|error| unread(name, &error))?;
    Ok(())
}

fn nothing_to_do(store: &Store) -> Result<u8, Failure> {
    let running = store.list().into_iter().find_map(|batch| Some((Owner::of(&batch.path).process()?.clone(), batch)));
    if let Some((holder, batch)) = running {
        let problem = format!("no batch to resume: batch {} is already being run by {holder}", batch.id);
        return Err(Failure::hinted(
            exit::USAGE,
            problem,
            format!("follow its progress: titan status -f {}", batch.id),
        ));
    }
    let Some(newest) = store.list().into_iter().find(|batch| Owner::of(&batch.path).process().is_none()) else {
        crate::tell::to_stderr("titan: no batch to resume");
        return Ok(exit::SUCCESS);
    };
    match EndMark::read(&newest.path) {
        Some(end) => over(&newest, &end),
        None => Ok(exit::SUCCESS),
    }
}

fn over(batch: &Stored, end: &EndMark) -> Result<u8, Failure> {
    crate::tell::to_stderr(&super::status::over_line(batch, end));
    Ok(end.exit_code)
}

/// Applies the options that `titan resume` may change.
fn adapt(batch: &mut Batch, place: Option<HostSelection>, args: &ResumeArgs) {
    match place {
        Some(place) => (batch.place, batch.cluster) = (place.source, place.cluster),
        None => {
            let slots = |host: &mut Host| host.slots = args.place.jobs.map_or(host.slots, Slots::Jobs);
            batch.cluster.hosts.iter_mut().for_each(slots);
        }
    }
    batch.rules.wait_for_hosts = args.wait_for_hosts.or(batch.rules.wait_for_hosts);
    let printing = &mut batch.printing;
    if args.noise.progress != ProgressMode::Auto {
        printing.progress = args.noise.progress;
    }
    printing.json |= args.noise.json;
    // With JSON, stdout has nothing else.
    printing.is_mute |= args.noise.json && matches!(batch.kind, Kind::File(_));
    // The batch may have been begun in another folder than this one.
    let here = |file: &Option<PathBuf>| file.as_ref().and_then(|file| std::path::absolute(file).ok());
    printing.report = here(&args.noise.report).or(printing.report.take());
    printing.metrics = here(&args.noise.metrics).or(printing.metrics.take());
    printing.on_finish = args.noise.on_finish.clone().or(printing.on_finish.take());
    if args.noise.quiet || args.noise.verbose > 0 {
        (printing.is_quiet, printing.verbose) = (args.noise.quiet, args.noise.verbose);
    }
}
