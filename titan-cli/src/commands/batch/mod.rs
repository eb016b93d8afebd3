//! `titan batch FILE.toml`: runs jobs of commands and kernels that wait for each other.
//!
//! # Layout
//! - this file: from a batch file to a batch.
//! - [`changed`]: services that run already and are to run otherwise.
//! - [`earlier`]: results of earlier batches of the file.
//! - [`dry_run`]: prints the tasks instead of running them.

pub(super) mod changed;
mod dry_run;
pub(super) mod earlier;

use std::fs;
use std::path::{Path, PathBuf};

use clap::Args;
use titan_collections::SortedSet;
use titan_config::text::{counted, printable};
use titan_config::toml_file::Problems;
use titan_engine::tasks::kernels::KernelRuns;
use titan_proto::id::JobId;
use titan_spec::batch::job::task_order;
use titan_spec::batch::{Batch, InputSpec, Job, Kind, Printing, Run, Values};
use titan_spec::batch_file;
use titan_spec::batch_file::{BatchFile, Entry, KnownHost, Surroundings};
use titan_spec::order::Extent;

use crate::background;
use crate::batch::Running;
use crate::batch::begin::begin;
use crate::exit::{self, Failure};
use crate::options::CommonOptions;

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
        let (there, tasks) = (counted(jobs.len() as u64, "job"), counted(tasks, "task"));
        let beside = match services.len() {
            0 => String::new(),
            services => format!("{}, ", counted(services as u64, "service")),
        };
        crate::tell::to_stderr(&format!("{}: {beside}{there}, {tasks}, no errors", args.file.display()));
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
    let batch_dir = args.common.state.batch_dir.as_deref();
    earlier::warn(&batch, batch_dir, None)?;
    let reuse = earlier::reuse(&batch, batch_dir, !args.fresh)?;
    let (batch, directory) = begin(batch, batch_dir)?;
    Running { reuse, ..Running::new(&batch, &directory, batch_dir) }.run()
}

/// Returns the batch that was asked for.
fn batch_to_run(args: &BatchArgs) -> Result<Batch, Failure> {
    let batch = args.common.new_batch("", Kind::Command)?;
    let hosts = KnownHost::all(&batch.cluster);
    let surroundings = Surroundings { yes: args.yes, hosts, recorded: None, home: dirs::home_dir() };
    batch_of(args, &args.file, batch, &surroundings)
}

/// Fills a batch with the jobs of the file at this path.
pub(crate) fn batch_of(
    args: &BatchArgs,
    path: &Path,
    batch: Batch,
    surroundings: &Surroundings,
) -> Result<Batch, Failure> {
    let file = batch_file::read(path, surroundings)?;
    let mark = file.mark(path, &args.file);
    let mut file = only(file, args.only.as_deref())?;
    let root = fs::canonicalize(&file.base).map_err(|error| {
        Failure::plain(exit::USAGE, format!("cannot access directory {}: {error}", file.base.display()))
    })?;
    let (mut jobs, mut problems) = (Vec::new(), Problems::default());
    for Entry { job, places, .. } in std::mem::take(&mut file.entries) {
        if let Run::Kernels { .. } = &job.run
            && let Err(error) = KernelRuns::new(&job)
        {
            problems.add(places.of("params"), error.problem, error.remedy.unwrap_or_default());
        }
        jobs.push(job);
    }
    let file = file.unless_any(problems)?;
    let mut rules = batch.rules;
    rules.reuses = args.reuse;
    // With JSON, stdout has nothing but the summary.
    let printing = Printing { is_mute: batch.printing.json, ..batch.printing };
    Ok(Batch { name: file.name, kind: Kind::File(mark), root, jobs, rules, printing, ..batch })
}

fn tasks_of(job: &Job) -> Result<u64, titan_config::Error> {
    match (&job.run, &job.values) {
        (Run::Kernels { .. }, _) => KernelRuns::new(job).map(|runs| runs.tasks().into()),
        (_, Values::Array(array)) => Ok(array.count()),
        _ => Ok(1),
    }
}

/// Keeps only the job, or the task of its array, that `--only` names, and the services that it needs. It waits for no other job, so its
/// inputs have to be there.
fn only(mut file: BatchFile, name: Option<&str>) -> Result<BatchFile, Failure> {
    let Some(name) = name else { return Ok(file) };
    let (name, number) = name.split_once(':').map_or((name, None), |(name, number)| (name, Some(number)));
    let Some(place) = file.entries.iter().position(|entry| entry.job.name == name) else {
        let names = file.entries.iter().map(|entry| entry.job.name.as_str());
        let hint = match titan_config::suggest::nearest(name, names.clone()) {
            Some(near) => format!("did you mean '{near}'?"),
            None => format!("available jobs: {}", names.collect::<Vec<_>>().join(", ")),
        };
        return Err(Failure::hinted(exit::USAGE, format!("--only: unknown job '{}'", printable(name)), hint));
    };
    // Outputs of other jobs are named one by one, since they have to be there.
    let outputs_of = |other: &Entry| -> Vec<InputSpec> {
        let of_task = |index: u32| {
            let (values, number) = other.task(index);
            other.job.outputs.iter().map(move |output| InputSpec::Path(output.fixed(&values, number)))
        };
        (0..other.array().count() as u32).flat_map(of_task).collect()
    };
    let (job, order) = (&file.entries[place].job, task_order(file.entries.iter().map(|entry| (&entry.job, 1))));
    let given = order.ancestors(JobId(place as u32)).iter().filter(|(other, extent)| {
        (job.sync.is_some() && **extent == Extent::All) || job.inputs.contains(&InputSpec::OfJob(**other))
    });
    let named: Vec<InputSpec> = given.flat_map(|(other, _)| outputs_of(&file.entries[other.0 as usize])).collect();
    let services = needed_services(&file.entries, place);
    let mut entries: Vec<Option<Entry>> = std::mem::take(&mut file.entries).into_iter().map(Some).collect();
    let mut take = |place: usize| entries[place].take().expect("each is there once");
    let mut entry = take(place);
    if let Some(number) = number {
        let count = entry.array().whole_count();
        let index = number.parse::<u64>().ok().filter(|number| (1..=count).contains(number));
        let index = index.and_then(|number| u32::try_from(number - 1).ok());
        let index = index.ok_or_else(|| {
            let problem = format!("--only: job '{name}' has no task {}", printable(number));
            let hint = if count == 0 {
                "the job's array is empty".to_owned()
            } else {
                format!("use a task number from 1 to {count}")
            };
            Failure::hinted(exit::USAGE, problem, hint)
        })?;
        if let Values::Array(array) = &mut entry.job.values {
            array.only = Some(index);
        }
    }
    entry.job.inputs.retain(|input| !matches!(input, InputSpec::OfJob(_)));
    entry.job.inputs.extend(named);
    file.entries = services.iter().copied().map(take).chain([entry]).collect();
    for entry in &mut file.entries {
        entry.job.after.retain_mut(|after| {
            let place = services.iter().position(|service| *service == after.job.0 as usize);
            place.map(|place| after.job = JobId(place as u32)).is_some()
        });
    }
    Ok(file)
}

/// Returns the positions of the services that a job needs, directly or through others, in order.
fn needed_services(entries: &[Entry], job: usize) -> Vec<usize> {
    let (mut found, mut next) = (SortedSet::new(), vec![job]);
    while let Some(at) = next.pop() {
        let after = entries[at].job.after.iter().map(|after| after.job.0 as usize);
        next.extend(after.filter(|other| entries[*other].job.service.is_some() && found.insert(*other)));
    }
    found.into_iter().collect()
}
