//! `titan clean`: removes finished batches, and the caches and pods that Titan has left on hosts.

mod report;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use clap::Args;
use titan_config::cluster::{Cluster, Host};
use titan_config::text::printable;
use titan_control::client::BatchClient;
use titan_launch::allocation::kubernetes;
use titan_launch::helper::storage_host;
use titan_launch::script::CleanupScope;
use titan_launch::{bootstrap, launcher_for};
use titan_lifecycle::{BatchHandle, records};
use titan_spec::hosts::HostSelectionEnv;
use titan_store::detached::DetachRecord;
use titan_store::removal::{KeepReason, RemovalRule};
use titan_store::retained_files::{RetainedFileIndex, retention_key};
use titan_store::specification::reject_legacy;
use titan_store::{BatchStore, StoredBatch, known_hosts};

use super::frontend;
use super::hosts::run_on_each_host;
use crate::exit::{self, CliError};
use crate::host_options::HostOptions;
use crate::options::StorageOptions;
use crate::stdio::{print, print_json, print_stderr};
use report::{CleanReport, HostCleanupResult, HostLeftovers, RemovedBatch};

/// Remove finished batches, leftover pods and Titan's caches on the hosts
#[derive(Debug, Args)]
#[command(after_help = CLEAN_EXAMPLES)]
pub(crate) struct CleanArgs {
    /// Remove only these batches and their files on the hosts: IDs, ID prefixes or names
    #[arg(value_name = "BATCH")]
    batches: Vec<String>,
    /// Remove only caches and other leftovers on the hosts, and no batch
    #[arg(long, conflicts_with_all = ["batches", "force"])]
    caches: bool,
    /// Also remove unread output, unfetched files and backups, of which there is no other copy
    #[arg(long)]
    force: bool,
    /// Like --force, but also delete the results of the named detached batches without downloading them
    #[arg(long, requires = "batches", conflicts_with = "caches")]
    discard: bool,
    /// Also remove the records of batch files, so that --reuse forgets all earlier results
    #[arg(long, conflicts_with_all = ["batches", "caches"])]
    records: bool,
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
  titan clean --dry-run         Show what would be removed and kept, with sizes
  titan clean                   Remove finished batches, and clear the caches on the default hosts
  titan clean --hosts render1   Remove the finished batches of render1, and clear its caches
  titan clean --caches          Clear the caches on the default hosts, and keep all batches
  titan clean --records         Also make --reuse forget all earlier results
  titan clean --force k3f9      Remove batch k3f9, even if it has results that you have not read
  titan clean --discard k3f9    Remove the finished batch k3f9, even if it is still on its hosts

Without --force or --discard, titan clean keeps the only copy of anything, and lists what it kept.
It never removes a batch that is running or interrupted.";

pub(super) fn run(args: &CleanArgs) -> Result<u8, CliError> {
    let store = BatchStore::locate_existing(args.storage.batch_dir.as_deref())?;
    let request = args.hosts.to_request();
    let selection = request.resolve_for_cleanup(&HostSelectionEnv::from_process()?)?;
    crate::host_options::warn_of_duplicates(&selection);
    let mut cluster = selection.cluster;
    let batches = select_batches(args, &store, &cluster)?;
    if !args.dry_run {
        titan_engine::runtime::block_on(async {
            remove_remote_copies(&batches).await;
            Ok::<_, CliError>(())
        })?;
    }
    let mut report = CleanReport { is_dry_run: args.dry_run, ..CleanReport::default() };
    let rule = if args.force || args.discard { RemovalRule::Forced } else { RemovalRule::Unprotected(cluster.state) };
    let uses_hosts_of_batches = !args.batches.is_empty() && !request.specifies_hosts();
    let mut batch_hosts = BTreeMap::new();
    let mut keys = Vec::new();
    let mut has_failed_to_discard = false;
    let batches_to_remove = if args.caches { Vec::new() } else { batches };
    for batch in batches_to_remove {
        // These cannot be read after the removal.
        let key = batch.specification(&reject_legacy).map(|specification| retention_key(specification.secret));
        let detach_record = if args.discard { DetachRecord::read(&batch.path) } else { None };
        let hosts = match &detach_record {
            _ if !uses_hosts_of_batches => Vec::new(),
            // The machine that started the batch may still fetch its files.
            Some(record) if record.adopted_id.is_some() => Vec::new(),
            // Only the log on the hosts shows which of them have kept files.
            Some(record) => hosts_of(&batch).into_iter().chain(record.hosts().cloned()).collect(),
            None => hosts_with_kept_files(&batch),
        };
        let is_removed = if detach_record.is_some() {
            discard_batch(&batch, &mut report)
        } else {
            remove_batch(&batch, rule, &mut report)
        };
        has_failed_to_discard |= args.discard && !is_removed;
        if is_removed {
            keys.extend(key);
            batch_hosts.extend(hosts.into_iter().map(|host| (host.name.clone(), host)));
        }
    }
    if args.records {
        report.removed_records = records::remove_all(&store, args.dry_run).map_err(titan_config::Error::from)?;
    }
    if uses_hosts_of_batches {
        cluster.hosts = batch_hosts.into_values().collect();
    }
    let scope = if !args.batches.is_empty() {
        cluster.hosts = cluster.hosts.iter().filter(|host| host.pod().is_none()).map(storage_host).collect();
        CleanupScope::Batches(keys)
    } else if args.force {
        CleanupScope::Everything
    } else {
        CleanupScope::CachesAndBatches(keys)
    };
    report.hosts = clean_hosts(cluster, scope, !args.dry_run)?;
    if args.json { print_json("clean", report.to_json()) } else { print(report.to_text()) }?;
    let has_cleaned_all_hosts = report.hosts.iter().all(|(_, result)| result.is_ok());
    Ok(if has_cleaned_all_hosts && !has_failed_to_discard { exit::SUCCESS } else { exit::TASKS_FAILED })
}

/// Returns the named batches, or else the batches of the named hosts, or else all batches.
fn select_batches(args: &CleanArgs, store: &BatchStore, cluster: &Cluster) -> Result<Vec<StoredBatch>, CliError> {
    let mut batches = store.list();
    if !args.batches.is_empty() {
        let ids = args.batches.iter().map(|query| super::target::resolve(store, query).map(|batch| batch.id));
        let ids = ids.collect::<Result<Vec<_>, _>>()?;
        batches.retain(|batch| ids.contains(&batch.id));
    } else if !args.hosts.hosts.is_empty() || !args.hosts.sshloginfile.is_empty() {
        batches.retain(|batch| hosts_of(batch).iter().any(|host| cluster.find_host(&host.name).is_some()));
    }
    Ok(batches)
}

/// Returns the hosts of all runs of a batch, as far as they can be read. The latest settings of a host come last.
fn hosts_of(batch: &StoredBatch) -> Vec<Host> {
    let specification = batch.current_specification(&|legacy| frontend::terminal().convert_legacy_hosts(legacy));
    let hosts = specification.map(|specification| specification.batch.cluster.hosts).unwrap_or_default();
    [hosts, known_hosts::read(&batch.path)].concat()
}

fn hosts_with_kept_files(batch: &StoredBatch) -> Vec<Host> {
    // If the journal is unreadable, the files stay until the user selects their hosts.
    let reports = RetainedFileIndex::read(&batch.path).unwrap_or_default().reports;
    let names: BTreeSet<String> = reports.into_iter().map(|(host, _)| host).collect();
    hosts_of(batch).into_iter().filter(|host| names.contains(&host.name)).collect()
}

/// Applies `rule` to a batch, and adds the outcome to `report`. Returns `true` if the batch counts as removed.
fn remove_batch(batch: &StoredBatch, rule: RemovalRule, report: &mut CleanReport) -> bool {
    let removable = match rule.check(&batch.path) {
        Ok(removable) => removable,
        Err(reasons) => {
            report.kept_batches.push((batch.clone(), reasons));
            return false;
        }
    };
    let entry =
        RemovedBatch { batch: batch.clone(), total_bytes: total_size_bytes(&batch.path), state: removable.state };
    if !report.is_dry_run {
        records::save_before_removal(batch);
        if let Err(error) = removable.remove() {
            print_stderr(&format!("titan: warning: {}", printable(&error.to_string())));
            return false;
        }
    }
    report.removed_batches.push(entry);
    true
}

/// Like [`remove_batch`], for a detached batch whose results the user does not want.
fn discard_batch(batch: &StoredBatch, report: &mut CleanReport) -> bool {
    let handle = BatchHandle::new(batch.clone(), frontend::terminal());
    let is_adopted = DetachRecord::read(&batch.path).is_some_and(|record| record.adopted_id.is_some());
    let outcome = handle.check_discardable().and_then(|end_marker| {
        if !report.is_dry_run {
            handle.discard_results(&end_marker)?;
        }
        report.has_discarded_results |= !is_adopted;
        Ok(end_marker.state)
    });
    let keep_reason = match outcome {
        Err(error) => {
            let hint = error.remedy.map(|hint| format!("\n  {hint}")).unwrap_or_default();
            print_stderr(&format!("titan: {}{hint}", error.problem));
            KeepReason::Detached
        }
        Ok(state) if report.is_dry_run => {
            let total_bytes = total_size_bytes(&batch.path);
            report.removed_batches.push(RemovedBatch { batch: batch.clone(), total_bytes, state });
            return true;
        }
        // Only the local batch knows where the remaining copies are.
        Ok(_) if DetachRecord::last_leftover(&batch.path).is_some() => KeepReason::RemoteCopy,
        Ok(_) => return remove_batch(batch, RemovalRule::Forced, report),
    };
    report.kept_batches.push((batch.clone(), vec![keep_reason]));
    false
}

fn clean_hosts(cluster: Cluster, scope: CleanupScope, should_remove: bool) -> Result<Vec<HostCleanupResult>, CliError> {
    run_on_each_host(&collapse_pools(cluster), "clean", move |host, context| {
        let scope = scope.clone();
        async move {
            if host.pod().is_some() {
                let is_running = |batch_dir: &Path| titan_store::lock::batch_holder(batch_dir).is_some();
                let pods = kubernetes::list_or_delete_orphaned_pods(&host, &context, should_remove, is_running).await?;
                return Ok(HostLeftovers { pods, ..HostLeftovers::default() });
            }
            let mut shell = launcher_for(&host, &context.ssh).shell(&context).await?;
            let caches = bootstrap::clean_host(&mut shell, &scope, should_remove).await?;
            Ok(HostLeftovers { caches, ..HostLeftovers::default() })
        }
    })
}

/// Replaces each pool (a group of Slurm nodes or Kubernetes pods) with a single host that represents it.
///
/// A Slurm pool with a login node is represented by that node, which shares the pool's cache. A Kubernetes pool is
/// represented by one of its pods.
fn collapse_pools(mut cluster: Cluster) -> Cluster {
    let representative = |host: Host| match host.pod() {
        Some(pod) => host.clone().with_name(&pod.pool),
        None => host.login_node().unwrap_or(host),
    };
    cluster.hosts = cluster.hosts.into_iter().map(representative).collect();
    cluster.hosts.dedup_by(|a, b| a.name == b.name);
    cluster
}

/// Removes the copies of detached batches that remain on hosts, such as hosts that were unreachable when the results
/// were downloaded.
async fn remove_remote_copies(batches: &[StoredBatch]) {
    for batch in batches {
        for host in BatchClient::new(batch).remove_leftovers().await {
            print_stderr(&format!(
                "titan: cannot reach {}, which may still have a copy of batch {}",
                printable(&host),
                batch.id
            ));
        }
    }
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
