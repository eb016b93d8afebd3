//! `titan fetch`: downloads the files that tasks have left on their hosts.

use std::path::Path;

use clap::Args;
use serde_json::json;
use titan_config::cluster::Cluster;
use titan_config::text::{counted, printable};
use titan_config::units::human_size;
use titan_project::fetch::{Fetch, FetchOutcome, FetchedTask};
use titan_proto::id::TaskId;
use titan_spec::batch::Batch;
use titan_spec::hosts::{HostSelection, Reselection};
use titan_store::view;

use super::logs::find_task;
use super::{frontend, legacy_format};
use crate::exit::{self, Failure};
use crate::host_options::HostOptions;
use crate::options::StateArgs;
use crate::signals::Signals;
use crate::tell::{print, to_stderr};

/// Download the files that tasks have left on their hosts, such as those of failed tasks
#[derive(Debug, Args)]
#[command(after_help = FETCH_EXAMPLES)]
pub(crate) struct FetchArgs {
    /// Batch ID, ID prefix or name
    #[arg(value_name = "BATCH")]
    batch: String,
    /// Task number, JOB:NUMBER, or a job's name for all of its tasks [default: all tasks]
    #[arg(value_name = "TASK")]
    task: Option<String>,
    #[command(flatten)]
    place: HostOptions,
    #[command(flatten)]
    state: StateArgs,
    /// Print the result as a JSON object
    #[arg(long, help_heading = "Output")]
    json: bool,
}

const FETCH_EXAMPLES: &str = "\
Examples:
  titan fetch k3f9      Download the kept files of batch k3f9, into one directory per task
  titan fetch k3f9 17   Download those of task 17, including its failed attempts

The directories are created in the current directory. An existing one only gets a subdirectory
for each attempt that it lacks.
Hosts keep files for 14 days, up to 10 GiB each.

Exit codes: 0 if everything was downloaded, 1 if a host or a file is unavailable.";

pub(super) fn run(args: &FetchArgs) -> Result<u8, Failure> {
    let handle = frontend::find(&args.state, Some(&args.batch))?;
    let stored = &handle.stored;
    let specification = stored.current_specification(&legacy_format::convert)?;
    let cluster = match args.place.request().selects_hosts() {
        true => args.place.select()?.cluster,
        false => hosts_of(&specification.batch),
    };
    let state = handle.current_state()?;
    let batch = &state.batch;
    let tasks = args.task.as_deref().map(|word| {
        let past = view::past(&batch.path)?;
        let task = find_task(&past, word)?;
        let is_job = past.names.iter().any(|job| job.name == word);
        let indices = if is_job { 0..past.tasks_of(task.job) } else { task.index..task.index + 1 };
        Ok::<_, Failure>(indices.map(|index| TaskId { index, ..task }).collect())
    });
    let fetch = Fetch {
        batch: stored,
        journal: &batch.path,
        secret: specification.secret,
        jobs: &specification.batch.jobs,
        cluster: &cluster,
        tasks: tasks.transpose()?,
        destination: Path::new(""),
    };
    let outcome = titan_engine::runtime::block_on(async {
        let mut signals = Signals::listen()?;
        tokio::select! {
            outcome = fetch.run() => Ok(outcome?),
            ending = signals.next() => Err(Failure::silent(exit::of_ending(ending))),
        }
    })?;
    if args.json { print_json(&outcome) } else { print_text(&outcome, batch.id.as_str()) }?;
    Ok(if outcome.problems.is_empty() { exit::SUCCESS } else { exit::TASKS_FAILED })
}

/// Returns the hosts that the batch started with, updated from its cluster file, which a resume reloads.
fn hosts_of(batch: &Batch) -> Cluster {
    let Ok(Reselection::Selected(selection)) = HostSelection::repeat(batch, None) else {
        return batch.cluster.clone();
    };
    let mut cluster = selection.cluster;
    let removed: Vec<_> =
        batch.cluster.hosts.iter().filter(|host| cluster.find_host(&host.name).is_none()).cloned().collect();
    cluster.hosts.extend(removed);
    cluster
}

fn print_text(
    FetchOutcome { fetched, existing, problems, has_superseded }: &FetchOutcome,
    batch: &str,
) -> Result<u8, Failure> {
    let shown = |path: &Path| printable(&path.to_string_lossy());
    for FetchedTask { directory, files, bytes, .. } in fetched {
        print(format!("{}  {}, {}\n", shown(directory), counted(*files, "file"), human_size(*bytes)))?;
    }
    existing.iter().for_each(|path| to_stderr(&format!("titan: skipping {}: it already exists", shown(path))));
    problems.iter().for_each(|problem| to_stderr(&format!("error: {}", printable(problem))));
    if fetched.is_empty() && existing.is_empty() && problems.is_empty() {
        let why = match has_superseded {
            true => "only failed attempts of completed tasks have left files; to get them, name the task".to_owned(),
            false => format!("found no kept files of batch {batch}"),
        };
        to_stderr(&format!("titan: nothing to download: {why}"));
    }
    Ok(exit::SUCCESS)
}

fn print_json(FetchOutcome { fetched, existing, problems, .. }: &FetchOutcome) -> Result<u8, Failure> {
    let task = |FetchedTask { task, directory, files, bytes }: &FetchedTask| json!({ "job": task.job.0, "task": task.index, "directory": directory.to_string_lossy(), "files": files, "bytes": bytes });
    let existing: Vec<_> = existing.iter().map(|path| path.to_string_lossy()).collect();
    crate::tell::print_json(
        "fetch",
        json!({ "tasks": fetched.iter().map(task).collect::<Vec<_>>(), "existing": existing, "problems": problems }),
    )
}
