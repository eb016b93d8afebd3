//! `titan detach`: leaves a batch to its hosts, whether or not a titan process runs it here.

use clap::Args;
use titan_config::cluster::Cluster;
use titan_config::text::printable;
use titan_control::client::{Placement, can_run_detached};
use titan_store::detached::Detached;
use titan_store::ended::EndMark;
use titan_store::{Store, Stored, lock};

use super::status::over_line;
use super::{legacy_format, request};
use crate::batch::detached;
use crate::exit::{self, Failure};
use crate::options::{Managers, StateArgs, parse_managers};
use crate::signals::{self, Signals};
use crate::tell;

/// Detach a batch, so that it keeps running on its hosts without the local machine
#[derive(Debug, Args)]
#[command(after_help = DETACH_EXAMPLES)]
pub(crate) struct DetachArgs {
    /// Batch ID, ID prefix or name [default: the most recent batch]
    #[arg(value_name = "BATCH")]
    batch: Option<String>,
    /// Number of manager replicas, or the hosts to run them on [default: 3, or 1 with fewer than 3 hosts]
    #[arg(long, value_name = "N|HOSTS", value_parser = parse_managers)]
    managers: Option<Managers>,
    #[command(flatten)]
    state: StateArgs,
}

const DETACH_EXAMPLES: &str = "\
Examples:
  titan detach k3f9   Detach the batch; you can then turn off the local machine
  titan attach k3f9   Attach again and download the results";

pub(super) fn run(args: &DetachArgs) -> Result<u8, Failure> {
    let batch_dir = args.state.batch_dir.as_deref();
    let store = Store::existing(batch_dir)?;
    let batch = match &args.batch {
        Some(word) => store.named(word)?,
        None => store.list().into_iter().next().ok_or_else(|| Failure::plain(exit::USAGE, "no batches found"))?,
    };
    if Detached::of(&batch.path).is_some() {
        tell::to_stderr(&format!(
            "titan: batch {} is already detached; attach with: {}",
            batch.id,
            batch.command("attach")
        ));
        return Ok(exit::SUCCESS);
    }
    refuse_if_over(&batch)?;
    let specification = batch.specification(&legacy_format::convert)?;
    check(&batch, &specification.batch.cluster, args.managers.as_ref())?;
    let placement =
        if let Some(Managers::Hosts(placement)) = &args.managers { placement.clone() } else { Placement::Default };
    let mut report = |line: &str| tell::to_stderr(&format!("titan: {line}"));
    detached::report_left_out(&specification.batch, &mut report);
    request::run(&batch, "detach", async |client| client.check_local_manager().await)?;
    titan_engine::runtime::block_on(async {
        let ((client, _), mut signals) = (crate::client::interruptible(&batch), Signals::listen()?);
        let handover = tokio::select! {
            prepared = client.prepare_detach(&store, &legacy_format::convert, &placement, &mut report) => prepared?,
            ending = signals.next() => {
                tell::to_stderr(&format!("titan: interrupted; batch {} was not detached", batch.id));
                return Ok(signals::exit_code(ending));
            }
        };
        detached::announce(&detached::commit(handover, &batch).await?, &batch);
        Ok(exit::SUCCESS)
    })
}

fn refuse_if_over(batch: &Stored) -> Result<(), Failure> {
    match EndMark::read(&batch.path).filter(|_| lock::holder(&batch.path).is_none()) {
        Some(end) => Err(Failure::plain(exit::USAGE, over_line(batch, &end).trim_start_matches("titan: "))),
        None => Ok(()),
    }
}

/// Checks that hosts can take the batch over, before it is taken from the titan that runs it.
fn check(batch: &Stored, cluster: &Cluster, managers: Option<&Managers>) -> Result<(), Failure> {
    if !cluster.hosts.iter().any(can_run_detached) {
        let problem = format!("cannot detach batch {}: all of its hosts depend on the local machine", batch.id);
        let hint =
            format!("to run the batch in the background on the local machine, use: {}", batch.way_on(" --detach"));
        return Err(Failure::hinted(exit::USAGE, problem, hint));
    }
    let daemons = titan_control::daemon_hosts::daemon_hosts(cluster);
    if let Some(Managers::Hosts(Placement::Hosts(names))) = managers
        && let Some(name) = names.iter().find(|name| daemons.iter().all(|host| host.name != **name))
    {
        let hosts: Vec<String> = daemons.iter().map(|host| printable(&host.name)).collect();
        let problem = format!("--managers: '{}' is not a host that can manage batch {}", printable(name), batch.id);
        return Err(Failure::hinted(exit::USAGE, problem, format!("choose from: {}", hosts.join(", "))));
    }
    Ok(())
}
