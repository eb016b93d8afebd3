//! `titan detach`: leaves a batch to its hosts, whether or not a titan process runs it here.

use clap::Args;
use titan_control::client::Placement;

use super::frontend;
use crate::batch::announce_detached;
use crate::exit::{self, Failure};
use crate::options::{Managers, StateArgs, parse_managers};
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
    let batch = frontend::find(&args.state, args.batch.as_deref())?;
    let stored = &batch.stored;
    if batch.is_on_hosts() {
        tell::to_stderr(&format!(
            "titan: batch {} is already detached; attach with: {}",
            stored.id,
            stored.command("attach")
        ));
        return Ok(exit::SUCCESS);
    }
    let placement = match &args.managers {
        Some(Managers::Hosts(placement)) => placement,
        Some(Managers::Here) | None => &Placement::Default,
    };
    announce_detached(&batch.detach(placement)?, stored);
    Ok(exit::SUCCESS)
}
