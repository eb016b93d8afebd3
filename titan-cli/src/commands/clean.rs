//! `titan clean`: removes finished batches, and the caches and pods that Titan has left on hosts.

use std::fs;
use std::path::Path;

use clap::Args;
use serde_json::{Value, json};
use titan_config::cluster::{Cluster, Host};
use titan_config::text::{pluralize, printable};
use titan_config::units::human_size;
use titan_control::client::BatchClient;
use titan_launch::allocation::kubernetes;
use titan_launch::{LaunchError, bootstrap, launcher_for};
use titan_spec::hosts::HostSelectionEnv;
use titan_store::detached::DetachRecord;
use titan_store::dir::FETCHED_DIR;
use titan_store::end_marker::EndMarker;
use titan_store::retained_files::RetainedFileIndex;
use titan_store::{BatchStore, StoredBatch, lock};

use super::hosts::run_on_each_host;
use crate::exit::{self, CliError};
use crate::host_options::HostOptions;
use crate::options::StorageOptions;
use crate::stdio::{print, print_stderr};

/// Remove finished batches, leftover pods and Titan's caches on the hosts
#[derive(Debug, Args)]
#[command(after_help = CLEAN_EXAMPLES)]
pub(crate) struct CleanArgs {
    #[command(flatten)]
    hosts: HostOptions,
    /// Show what would be removed, without removing anything
    #[arg(long, help_heading = "Output")]
    dry_run: bool,
    #[command(flatten)]
    storage: StorageOptions,
    /// Print the result as a JSON object
    #[arg(long, help_heading = "Output")]
    json: bool,
}

const CLEAN_EXAMPLES: &str = "\
Examples:
  titan clean --dry-run         Show what would be removed, with sizes
  titan clean                   Remove finished batches, and clear the caches on the default hosts
  titan clean --hosts render1   Remove finished batches, and clear the caches on render1";

/// A batch that was removed, or that a dry run would remove.
struct RemovedBatch {
    batch: StoredBatch,
    total_bytes: u64,
    /// The name of the state in which the batch finished, such as `COMPLETED`.
    final_state: &'static str,
}

/// The caches and pods that Titan has left on a host.
#[derive(Default)]
struct HostLeftovers {
    /// Cache directories, with their sizes in bytes.
    caches: Vec<(String, u64)>,
    /// Names of Kubernetes pods.
    pods: Vec<String>,
}

/// A host's name and the result of cleaning that host.
type HostCleanupResult = (String, Result<HostLeftovers, LaunchError>);

pub(super) fn run(args: &CleanArgs) -> Result<u8, CliError> {
    let store = BatchStore::locate_existing(args.storage.batch_dir.as_deref())?;
    let selection = args.hosts.to_request().resolve_for_cleanup(&HostSelectionEnv::from_process()?)?;
    crate::host_options::warn_of_duplicates(&selection);
    let should_remove = !args.dry_run;
    if should_remove {
        titan_engine::runtime::block_on(async {
            remove_remote_copies(&store).await;
            Ok::<_, CliError>(())
        })?;
    }
    let removed_batches = remove_finished_batches(&store, should_remove);
    let host_results =
        run_on_each_host(&collapse_pools(selection.cluster), "clean", move |host, context| async move {
            if host.pod().is_some() {
                return Ok(HostLeftovers {
                    pods: kubernetes::list_or_delete_orphaned_pods(&host, &context, should_remove, |dir| {
                        titan_store::lock::batch_holder(dir).is_some()
                    })
                    .await?,
                    ..HostLeftovers::default()
                });
            }
            let mut shell = launcher_for(&host, &context.ssh).shell(&context).await?;
            Ok(HostLeftovers {
                caches: bootstrap::list_or_delete_caches(&mut shell, should_remove).await?,
                ..HostLeftovers::default()
            })
        })?;
    match args.json {
        true => crate::stdio::print_json("clean", format_json(&removed_batches, &host_results, args.dry_run))?,
        false => print(format_text(&removed_batches, &host_results, args.dry_run))?,
    };
    let failed_count = host_results.iter().filter(|(_, result)| result.is_err()).count();
    Ok(if failed_count == 0 { exit::SUCCESS } else { exit::TASKS_FAILED })
}

/// Replaces each pool (a group of Slurm nodes or Kubernetes pods) with a single host that represents it.
///
/// A Slurm pool with a login node is represented by that node, which shares the pool's cache. A Kubernetes pool is
/// represented by one of its pods.
fn collapse_pools(mut cluster: Cluster) -> Cluster {
    let representative = |host: Host| match host.pod() {
        Some(pod) => Host { name: pod.pool, ..host },
        None => host.login_node().unwrap_or(host),
    };
    cluster.hosts = cluster.hosts.into_iter().map(representative).collect();
    cluster.hosts.dedup_by(|a, b| a.name == b.name);
    cluster
}

/// Removes the copies of detached batches that remain on hosts, such as hosts that were unreachable when the results
/// were downloaded.
async fn remove_remote_copies(store: &BatchStore) {
    for batch in store.list() {
        for host in BatchClient::new(&batch).remove_leftovers().await {
            print_stderr(&format!(
                "titan: cannot reach {}, which may still have a copy of batch {}",
                printable(&host),
                batch.id
            ));
        }
    }
}

/// Returns the finished batches that no titan process has locked, and removes them if `should_remove` is set.
///
/// Skips a batch if any host may still have a copy of it, because the local batch directory lists those hosts.
fn remove_finished_batches(store: &BatchStore, should_remove: bool) -> Vec<RemovedBatch> {
    let unlocked_batches = store.list().into_iter().filter(|batch| lock::batch_holder(&batch.path).is_none());
    let removed_batches = unlocked_batches.filter_map(|batch| {
        let final_state = EndMarker::read(&batch.path)
            .filter(|_| DetachRecord::last_leftover(&batch.path).or(DetachRecord::read(&batch.path)).is_none())?
            .state
            .as_str();
        let total_bytes = total_size_bytes(&batch.path);
        let retained_file_count =
            RetainedFileIndex::read(&batch.path).map(|index| index.totals(|_| true).file_count).unwrap_or(0);
        // Warn about files that tasks have left on the hosts, unless the user has run `titan fetch` for this batch.
        if retained_file_count > 0 && !batch.path.join(FETCHED_DIR).exists() {
            let id = &batch.id;
            let files_phrase = pluralize(retained_file_count, "file");
            let tense = if should_remove { "can no longer" } else { "could no longer" };
            print_stderr(&format!("titan: batch {id} left {files_phrase} on its hosts, which {tense} be fetched"));
        }
        let should_list = !should_remove || fs::remove_dir_all(&batch.path).is_ok();
        should_list.then_some(RemovedBatch { batch, total_bytes, final_state })
    });
    removed_batches.collect()
}

fn format_text(batches: &[RemovedBatch], host_results: &[HostCleanupResult], is_dry_run: bool) -> String {
    let mut lines = Vec::new();
    for RemovedBatch { batch, total_bytes, final_state } in batches {
        let name = printable(batch.header.as_ref().map_or("?", |header| &header.name));
        lines.push(format!("batch {}  {name}  {final_state}  {}", batch.id, human_size(*total_bytes)));
    }
    for (host, result) in host_results {
        match result {
            Ok(HostLeftovers { caches, pods }) => {
                let host = printable(host);
                lines.extend(
                    caches
                        .iter()
                        .map(|(path, size_bytes)| format!("{host}  {}  {}", printable(path), human_size(*size_bytes))),
                );
                lines.extend(pods.iter().map(|pod| format!("{host}  pod {pod}")));
            }
            Err(error) => lines.push(format!("{}: {}", printable(host), error.reason)),
        }
    }
    let cache_sizes = host_results
        .iter()
        .filter_map(|(_, result)| result.as_ref().ok())
        .flat_map(|leftovers| &leftovers.caches)
        .map(|(_, size_bytes)| size_bytes);
    let total_bytes: u64 = batches.iter().map(|batch| batch.total_bytes).chain(cache_sizes.copied()).sum();
    let verb = if is_dry_run { "would remove" } else { "removed" };
    lines.push(format!("{verb}: {}", human_size(total_bytes)));
    lines.join("\n") + "\n"
}

fn format_json(batches: &[RemovedBatch], host_results: &[HostCleanupResult], is_dry_run: bool) -> Value {
    let batch_to_json = |RemovedBatch { batch, total_bytes, final_state }: &RemovedBatch| {
        let name = batch.header.as_ref().map(|header| header.name.clone());
        json!({ "batch": batch.id.as_str(), "name": name, "state": final_state, "bytes": total_bytes })
    };
    let host_to_json = |(host, result): &HostCleanupResult| match result {
        Ok(HostLeftovers { caches, pods }) => {
            let caches = caches.iter().map(|(path, size_bytes)| json!({ "path": path, "bytes": size_bytes }));
            json!({ "host": host, "caches": caches.collect::<Vec<_>>(), "pods": pods, "reason": null })
        }
        Err(error) => json!({ "host": host, "caches": [], "pods": [], "reason": error.reason }),
    };
    json!({
        "dry_run": is_dry_run,
        "batches": batches.iter().map(batch_to_json).collect::<Vec<_>>(),
        "hosts": host_results.iter().map(host_to_json).collect::<Vec<_>>(),
    })
}

/// Returns the size of a file, or the recursive size of a directory.
fn total_size_bytes(path: &Path) -> u64 {
    let Ok(metadata) = fs::symlink_metadata(path) else { return 0 };
    if !metadata.is_dir() {
        return metadata.len();
    }
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    entries.map(|entry| total_size_bytes(&entry.path())).sum()
}
