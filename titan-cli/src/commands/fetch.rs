//! `titan fetch`: downloads the files that tasks have left on their hosts.

use std::path::Path;

use clap::Args;
use serde_json::json;
use titan_config::cluster::{Cluster, Host};
use titan_config::text::{pluralize, printable};
use titan_config::units::human_size;
use titan_project::fetch::{FetchOutcome, FetchRequest, FetchedAttempt};
use titan_spec::batch::Batch;
use titan_spec::hosts::{HostSelection, Reselection};
use titan_store::history::HistoryReader;
use titan_store::naming::TaskNaming;

use super::{frontend, legacy_format};
use crate::exit::{self, CliError};
use crate::host_options::HostOptions;
use crate::options::StorageOptions;
use crate::signals::SignalListener;
use crate::stdio::{print, print_stderr};

/// Download the files that tasks have left on their hosts, such as those of failed tasks
#[derive(Debug, Args)]
#[command(after_help = FETCH_EXAMPLES)]
pub(crate) struct FetchArgs {
    /// Batch ID, ID prefix or name [default: the most recent batch]
    #[arg(value_name = "BATCH")]
    batch: Option<String>,
    /// Task ID, such as 17 or JOB:17, or a job's name for all of its tasks [default: all tasks]
    #[arg(value_name = "TASK")]
    task: Option<String>,
    #[command(flatten)]
    hosts: HostOptions,
    #[command(flatten)]
    storage: StorageOptions,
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
Hosts keep the files of completed tasks without outputs until you fetch or clean them. They keep
other files for 14 days, up to 10 GiB each.

Exit codes: 0 if everything was downloaded, 1 if a host or a file is unavailable.";

pub(super) fn run(args: &FetchArgs) -> Result<u8, CliError> {
    let (handle, selector) = frontend::find_batch_and_task(&args.storage, args.batch.as_deref(), args.task.as_deref())?;
    let stored = &handle.stored;
    let specification = stored.current_specification(&legacy_format::convert)?;
    let cluster = if args.hosts.to_request().specifies_hosts() {
        args.hosts.select()?.cluster
    } else {
        current_cluster_of_batch(&specification.batch, handle.known_hosts())
    };
    // For a detached batch, this downloads the journal to a temporary directory.
    let local_copy = handle.current_state()?;
    let local_batch = &local_copy.batch;
    let history = HistoryReader::read_stopped(&local_batch.path, Some(specification.batch.clone()))?;
    let request = FetchRequest {
        batch: stored,
        journal_dir: &local_batch.path,
        batch_secret: specification.secret,
        jobs: &specification.batch.jobs,
        cluster: &cluster,
        tasks: selector.map(|selector| history.select(selector)).transpose()?.map(FromIterator::from_iter),
        // An empty path is the current directory.
        destination: Path::new(""),
    };
    let outcome = titan_engine::runtime::block_on(async {
        let mut signals = SignalListener::install()?;
        tokio::select! {
            outcome = request.run() => Ok(outcome?),
            reason = signals.next() => Err(CliError::silent(exit::for_shutdown(reason))),
        }
    })?;
    handle.record_exports(&Vec::from_iter(outcome.fetched_attempts.iter().map(|attempt| attempt.directory.clone())));
    if args.json {
        print_outcome_json(&outcome, &history.naming)
    } else {
        print_outcome_text(&outcome, local_batch.id.as_str())
    }?;
    Ok(if outcome.errors.is_empty() { exit::SUCCESS } else { exit::TASKS_FAILED })
}

/// Returns the hosts that the batch's host options select now, plus any other hosts that it has used.
///
/// The cluster file is reloaded because `titan resume` also reloads it, so tasks may have run on hosts that were added
/// later.
fn current_cluster_of_batch(batch: &Batch, known_hosts: Vec<Host>) -> Cluster {
    let mut cluster = match HostSelection::reselect(batch, None) {
        Ok(Reselection::Selected(selection)) => selection.cluster,
        _ => batch.cluster.clone(),
    };
    for host in known_hosts.into_iter().chain(batch.cluster.hosts.iter().cloned()) {
        if cluster.find_host(&host.name).is_none() {
            cluster.hosts.push(host);
        }
    }
    cluster
}

fn print_outcome_text(
    FetchOutcome { fetched_attempts, existing_dirs, errors, has_skipped_attempts }: &FetchOutcome,
    batch_id: &str,
) -> Result<u8, CliError> {
    let format_path = |path: &Path| printable(&path.to_string_lossy());
    for FetchedAttempt { directory, file_count, total_bytes, .. } in fetched_attempts {
        print(format!(
            "{}  {}, {}\n",
            format_path(directory),
            pluralize(*file_count, "file"),
            human_size(*total_bytes)
        ))?;
    }
    for path in existing_dirs {
        print_stderr(&format!("titan: skipping {}: it already exists", format_path(path)));
    }
    for error in errors {
        print_stderr(&format!("error: {}", printable(error)));
    }
    if fetched_attempts.is_empty() && existing_dirs.is_empty() && errors.is_empty() {
        let reason = if *has_skipped_attempts {
            "only failed attempts of completed tasks have left files; to get them, name the task".to_owned()
        } else {
            format!("found no kept files of batch {batch_id}")
        };
        print_stderr(&format!("titan: nothing to download: {reason}"));
    }
    Ok(exit::SUCCESS)
}

fn print_outcome_json(
    FetchOutcome { fetched_attempts, existing_dirs, errors, .. }: &FetchOutcome,
    naming: &TaskNaming,
) -> Result<u8, CliError> {
    let attempt_to_json = |FetchedAttempt { task, directory, file_count, total_bytes }: &FetchedAttempt| {
        json!({
            "id": naming.id(*task).to_string(), "job": task.job.0, "task": task.index,
            "directory": directory.to_string_lossy(), "files": file_count, "bytes": total_bytes,
        })
    };
    let existing_paths: Vec<_> = existing_dirs.iter().map(|path| path.to_string_lossy()).collect();
    crate::stdio::print_json(
        "fetch",
        json!({ "tasks": fetched_attempts.iter().map(attempt_to_json).collect::<Vec<_>>(), "existing": existing_paths, "problems": errors }),
    )
}
