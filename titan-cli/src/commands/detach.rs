//! `titan detach`: leaves a batch to its hosts, whether or not a titan process runs it here.

use std::io;
use std::time::{Duration, Instant};

use clap::Args;
use titan_config::text::printable;
use titan_engine::deputy::appoint::{Members, stays};
use titan_engine::deputy::home::Away;
use titan_engine::state::dir::{self, Opened};
use titan_engine::state::ended::EndMark;
use titan_engine::state::lock::Handover;
use titan_engine::state::{Store, Stored, lock};

use super::legacy_format;
use super::status::over_line;
use crate::batch::Running;
use crate::exit::{self, Failure};
use crate::options::{Managers, StateArgs, parse_managers};
use crate::{background, tell};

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

/// Time between two checks whether the titan that runs the batch has left it.
const LOOK_SPAN: Duration = Duration::from_millis(50);
/// Longest wait for that.
const MAX_WAIT: Duration = Duration::from_secs(60);

pub(super) fn run(args: &DetachArgs) -> Result<u8, Failure> {
    let batch_dir = args.state.batch_dir.as_deref();
    let store = Store::existing(batch_dir)?;
    let batch = match &args.batch {
        Some(word) => store.named(word)?,
        None => store.list().into_iter().next().ok_or_else(|| Failure::plain(exit::USAGE, "no batches found"))?,
    };
    if Away::of(&batch.path).is_some() {
        tell::to_stderr(&format!(
            "titan: batch {} is already detached; attach with: {}",
            batch.id,
            batch.command("attach")
        ));
        return Ok(exit::SUCCESS);
    }
    refuse_if_over(&batch)?;
    check(&batch, args.managers.as_ref())?;
    let _handover = Handover::start(&batch.path).map_err(|error| cannot_detach(&batch, &error))?.map_err(|other| {
        Failure::plain(exit::USAGE, format!("batch {} is already being detached by {other}", batch.id))
    })?;
    if let Some(holder) = lock::holder(&batch.path) {
        wait_for(&batch, &holder)?;
        // The last task may have ended just then.
        refuse_if_over(&batch)?;
    }
    background::hand_to(args.managers.as_ref());
    let Opened { directory, specification, past } = store.open(&batch, &legacy_format::convert)?;
    let left = Running { past, is_resumed: true, ..Running::new(&specification.batch, &directory, batch_dir) }.run();
    if left.is_err() {
        tell::to_stderr(&format!(
            "titan: batch {} is not running; resume it locally with: {}",
            batch.id,
            batch.way_on("")
        ));
    }
    left
}

fn cannot_detach(batch: &Stored, error: &io::Error) -> Failure {
    Failure::plain(exit::CANNOT_WRITE, format!("cannot detach batch {}: {error}", batch.id))
}

fn refuse_if_over(batch: &Stored) -> Result<(), Failure> {
    match EndMark::read(&batch.path).filter(|_| lock::holder(&batch.path).is_none()) {
        Some(end) => Err(Failure::plain(exit::USAGE, over_line(batch, &end).trim_start_matches("titan: "))),
        None => Ok(()),
    }
}

/// Checks that hosts can take the batch over, before it is taken from the titan that runs it.
fn check(batch: &Stored, managers: Option<&Managers>) -> Result<(), Failure> {
    let cluster = batch.specification(&legacy_format::convert)?.batch.cluster;
    if !cluster.hosts.iter().any(stays) {
        let problem = format!("cannot detach batch {}: all of its hosts depend on the local machine", batch.id);
        let hint =
            format!("to run the batch in the background on the local machine, use: {}", batch.way_on(" --detach"));
        return Err(Failure::hinted(exit::USAGE, problem, hint));
    }
    if let Some(Managers::Hosts(Members::Named(names))) = managers
        && let Some(name) = names.iter().find(|name| cluster.find_host(name).is_none_or(|host| !stays(host)))
    {
        let hosts: Vec<String> =
            cluster.hosts.iter().filter(|host| stays(host)).map(|host| printable(&host.name)).collect();
        let problem = format!("--managers: '{}' is not a host that can manage batch {}", printable(name), batch.id);
        return Err(Failure::hinted(exit::USAGE, problem, format!("choose from: {}", hosts.join(", "))));
    }
    Ok(())
}

/// Asks the titan process that runs the batch to leave it, and waits until it has. What runs on the hosts goes on.
fn wait_for(batch: &Stored, holder: &lock::Holder) -> Result<(), Failure> {
    dir::ask_to_leave(&batch.path).map_err(|error| cannot_detach(batch, &error))?;
    let begun = Instant::now();
    while lock::holder(&batch.path).is_some() {
        if begun.elapsed() > MAX_WAIT {
            let problem = format!("timed out waiting to detach batch {}: {holder} is still running it", batch.id);
            return Err(Failure::hinted(
                exit::CANNOT_WRITE,
                problem,
                "check whether the batch is still reading values from a pipe",
            ));
        }
        std::thread::sleep(LOOK_SPAN);
    }
    Ok(())
}
