//! `titan detach`: hands a batch over to its hosts, whether or not a local titan process is running it.

use clap::Args;
use titan_control::client::ReplicaPlacement;
use titan_lifecycle::LifecycleError;
use titan_store::BatchStore;

use super::{frontend, target};
use crate::batch::announce_detached;
use crate::exit::{self, CliError};
use crate::options::{StorageOptions, parse_managers};
use crate::stdio;

/// Detach a batch, so that it keeps running on its hosts without the local machine
#[derive(Debug, Args)]
#[command(after_help = DETACH_EXAMPLES)]
pub(crate) struct DetachArgs {
    /// Batch ID, ID prefix or name [default: the most recent batch of this directory]
    #[arg(value_name = "BATCH")]
    batch: Option<String>,
    /// Number of manager replicas, or the hosts to run them on [default: 3, or 1 with fewer than 3 hosts]
    #[arg(long, value_name = "N|HOSTS", value_parser = parse_managers)]
    managers: Option<ReplicaPlacement>,
    #[command(flatten)]
    storage: StorageOptions,
}

const DETACH_EXAMPLES: &str = "\
Examples:
  titan detach k3f9   Detach the batch; you can then turn off the local machine
  titan attach k3f9   Attach again and download the results";

pub(super) fn run(args: &DetachArgs) -> Result<u8, CliError> {
    let store = BatchStore::locate_existing(args.storage.batch_dir.as_deref())?;
    let handle = frontend::batch_handle(match &args.batch {
        Some(selector) => target::resolve(&store, selector)?,
        None => target::choose(&store.list(), "batch")?.ok_or(LifecycleError::NoBatches)?,
    });
    let batch = &handle.stored;
    if handle.is_detached() {
        stdio::print_stderr(&format!(
            "titan: batch {} is already detached; attach with: {}",
            batch.id,
            batch.command("attach")
        ));
        return Ok(exit::SUCCESS);
    }
    let placement = args.managers.as_ref().unwrap_or(&ReplicaPlacement::Default);
    announce_detached(&handle.detach(placement)?, batch);
    Ok(exit::SUCCESS)
}
