//! `titan clean`: removes batches that are over, and what titan keeps on hosts for later batches.

use std::fs;
use std::path::Path;

use clap::Args;
use serde_json::{Value, json};
use titan_config::cluster::{Cluster, Host};
use titan_config::text::{counted, printable};
use titan_config::units::human_size;
use titan_control::client::Client;
use titan_launch::allocation::kubernetes;
use titan_launch::{LaunchError, bootstrap, launcher_for};
use titan_spec::hosts::Environment;
use titan_store::detached::Detached;
use titan_store::dir::FETCHED;
use titan_store::ended::EndMark;
use titan_store::leftovers::Leftovers;
use titan_store::{Store, Stored, lock};

use super::hosts::ask_each_host;
use crate::exit::{self, Failure};
use crate::host_options::HostOptions;
use crate::options::StateArgs;
use crate::tell::{print, to_stderr};

/// Remove finished batches, leftover pods and Titan's caches on the hosts
#[derive(Debug, Args)]
#[command(after_help = CLEAN_EXAMPLES)]
pub(crate) struct CleanArgs {
    #[command(flatten)]
    place: HostOptions,
    /// Show what would be removed, without removing anything
    #[arg(long, help_heading = "Output")]
    dry_run: bool,
    #[command(flatten)]
    state: StateArgs,
    /// Print the result as a JSON object
    #[arg(long, help_heading = "Output")]
    json: bool,
}

const CLEAN_EXAMPLES: &str = "\
Examples:
  titan clean --dry-run         Show what would be removed, with sizes
  titan clean                   Remove finished batches, and clear the caches on the default hosts
  titan clean --hosts render1   Remove finished batches, and clear the caches on render1";

/// A batch that is removed, or would be without `--dry-run`.
struct Gone {
    batch: Stored,
    bytes: u64,
    state: &'static str,
}

/// What Titan has left on a host.
#[derive(Default)]
struct Left {
    /// Cache directories, with their sizes in bytes.
    caches: Vec<(String, u64)>,
    pods: Vec<String>,
}

/// A host's name, and what is left there, or why that can't be listed.
type Caches = (String, Result<Left, LaunchError>);

pub(super) fn run(args: &CleanArgs) -> Result<u8, Failure> {
    let store = Store::existing(args.state.batch_dir.as_deref())?;
    let place = args.place.request().resolve_for_cleanup(&Environment::of_process()?)?;
    crate::host_options::warn_of_duplicates(&place);
    let removes = !args.dry_run;
    if removes {
        titan_engine::runtime::block_on(async {
            remove_left(&store).await;
            Ok::<_, Failure>(())
        })?;
    }
    let batches = remove_batches(&store, removes);
    let hosts = ask_each_host(&without_allocations(place.cluster), "clean", move |host, launching| async move {
        if host.pod().is_some() {
            return Ok(Left { pods: kubernetes::clean(&host, &launching, removes).await?, ..Left::default() });
        }
        let mut shell = launcher_for(&host, &launching.ssh).shell(&launching).await?;
        Ok(Left { caches: bootstrap::clean(&mut shell, removes).await?, ..Left::default() })
    })?;
    match args.json {
        true => crate::tell::print_json("clean", object(&batches, &hosts, args.dry_run))?,
        false => print(table(&batches, &hosts, args.dry_run))?,
    };
    let failed = hosts.iter().filter(|(_, kept)| kept.is_err()).count();
    Ok(if failed == 0 { exit::SUCCESS } else { exit::TASKS_FAILED })
}

/// Replaces a pool behind a login node with that node, which shares its cache, and a pool of pods with one of them.
fn without_allocations(mut cluster: Cluster) -> Cluster {
    let stand_in = |host: Host| match host.pod() {
        Some(pod) => Host { name: pod.pool, ..host },
        None => host.login_node().unwrap_or(host),
    };
    cluster.hosts = cluster.hosts.into_iter().map(stand_in).collect();
    cluster.hosts.dedup_by(|one, other| one.name == other.name);
    cluster
}

/// Removes the copies of batches on hosts that were unreachable when the results were downloaded.
async fn remove_left(store: &Store) {
    for batch in store.list() {
        for host in Client::new(&batch).remove_leftovers().await {
            to_stderr(&format!(
                "titan: cannot reach {}, which may still have a copy of batch {}",
                printable(&host),
                batch.id
            ));
        }
    }
}

/// Finds the batches that are over and that no titan process works on. Removes them if `removes` is true.
fn remove_batches(store: &Store, removes: bool) -> Vec<Gone> {
    let over = store.list().into_iter().filter(|batch| lock::holder(&batch.path).is_none());
    let gone = over.filter_map(|batch| {
        let state = EndMark::read(&batch.path)
            .filter(|_| Detached::leftover(&batch.path).or(Detached::of(&batch.path)).is_none())?
            .state
            .word();
        let bytes = size_of(&batch.path);
        let kept = Leftovers::read(&batch.path).map(|leftovers| leftovers.totals(|_| true).files).unwrap_or(0);
        if kept > 0 && !batch.path.join(FETCHED).exists() {
            let id = &batch.id;
            let files = counted(kept, "file");
            let outcome = if removes { "can no longer" } else { "could no longer" };
            to_stderr(&format!("titan: batch {id} left {files} on its hosts, which {outcome} be fetched"));
        }
        let is_gone = !removes || fs::remove_dir_all(&batch.path).is_ok();
        is_gone.then_some(Gone { batch, bytes, state })
    });
    gone.collect()
}

fn table(batches: &[Gone], hosts: &[Caches], is_dry: bool) -> String {
    let mut lines = Vec::new();
    for Gone { batch, bytes, state } in batches {
        let name = printable(batch.heading.as_ref().map_or("?", |heading| &heading.name));
        lines.push(format!("batch {}  {name}  {state}  {}", batch.id, human_size(*bytes)));
    }
    for (host, kept) in hosts {
        match kept {
            Ok(Left { caches, pods }) => {
                let host = printable(host);
                lines.extend(
                    caches.iter().map(|(path, bytes)| format!("{host}  {}  {}", printable(path), human_size(*bytes))),
                );
                lines.extend(pods.iter().map(|pod| format!("{host}  pod {pod}")));
            }
            Err(error) => lines.push(format!("{}: {}", printable(host), error.reason)),
        }
    }
    let kept =
        hosts.iter().filter_map(|(_, kept)| kept.as_ref().ok()).flat_map(|left| &left.caches).map(|(_, bytes)| bytes);
    let bytes: u64 = batches.iter().map(|gone| gone.bytes).chain(kept.copied()).sum();
    let word = if is_dry { "would remove" } else { "removed" };
    lines.push(format!("{word}: {}", human_size(bytes)));
    lines.join("\n") + "\n"
}

fn object(batches: &[Gone], hosts: &[Caches], is_dry: bool) -> Value {
    let batch = |Gone { batch, bytes, state }: &Gone| {
        let name = batch.heading.as_ref().map(|heading| heading.name.clone());
        json!({ "batch": batch.id.as_str(), "name": name, "state": state, "bytes": bytes })
    };
    let host = |(host, kept): &Caches| match kept {
        Ok(Left { caches, pods }) => {
            let caches = caches.iter().map(|(path, bytes)| json!({ "path": path, "bytes": bytes }));
            json!({ "host": host, "caches": caches.collect::<Vec<_>>(), "pods": pods, "reason": null })
        }
        Err(error) => json!({ "host": host, "caches": [], "pods": [], "reason": error.reason }),
    };
    json!({
        "dry_run": is_dry,
        "batches": batches.iter().map(batch).collect::<Vec<_>>(),
        "hosts": hosts.iter().map(host).collect::<Vec<_>>(),
    })
}

/// Returns the size of a file, or of a folder with all that is in it, in bytes.
fn size_of(path: &Path) -> u64 {
    let Ok(data) = fs::symlink_metadata(path) else { return 0 };
    if !data.is_dir() {
        return data.len();
    }
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    entries.map(|entry| size_of(&entry.path())).sum()
}
