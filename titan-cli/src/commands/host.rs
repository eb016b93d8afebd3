//! `titan host`: changes the hosts of a running batch.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use titan_config::cluster::slots::MOST_SLOTS;
use titan_config::text::printable;
use titan_spec::hosts::Environment;
use titan_store::request::Action;

use super::control::Target;
use crate::exit::{self, Failure};
use crate::host_options::HostOptions;

/// Add, drain or resize the hosts of a running batch
#[derive(Debug, Args)]
#[command(after_help = HOST_EXAMPLES)]
pub(crate) struct HostArgs {
    #[command(subcommand)]
    command: HostCommand,
}

#[derive(Debug, Subcommand)]
enum HostCommand {
    /// Add hosts to a running batch
    #[command(after_help = "Examples:\n  titan host add k3f9 render4 8/ann@render5")]
    Add {
        #[command(flatten)]
        target: Target,
        /// Hosts, written as for --hosts, or names from the cluster file
        #[arg(value_name = "HOST", required = true)]
        hosts: Vec<String>,
        /// Cluster file that defines the hosts [default: the batch's cluster file]
        #[arg(long, value_name = "FILE")]
        cluster: Option<PathBuf>,
    },
    /// Start no more tasks on hosts; their running tasks finish
    #[command(after_help = "Examples:\n  titan host drain k3f9 render2")]
    Drain(Named),
    /// Use hosts again that were drained or declared dead
    #[command(after_help = "Examples:\n  titan host undrain k3f9 render2")]
    Undrain(Named),
    /// Declare unreachable hosts dead, and rerun their tasks without waiting for the lease
    #[command(after_help = DOWN_EXAMPLES)]
    Down(Named),
    /// Change the number of concurrent tasks on a host; running tasks finish
    #[command(after_help = "Examples:\n  titan host slots k3f9 render2 4")]
    Slots {
        #[command(flatten)]
        target: Target,
        /// Host name, as 'titan status' shows it
        #[arg(value_name = "HOST")]
        host: String,
        /// Number of concurrent tasks
        #[arg(value_name = "N", value_parser = clap::value_parser!(u32).range(1..=i64::from(MOST_SLOTS)))]
        slots: u32,
    },
}

#[derive(Debug, Args)]
struct Named {
    #[command(flatten)]
    target: Target,
    /// Host names, as 'titan status' shows them
    #[arg(value_name = "HOST", required = true)]
    hosts: Vec<String>,
}

const HOST_EXAMPLES: &str = "\
Examples:
  titan host add k3f9 render4       Also run tasks on render4
  titan host drain k3f9 render2     Give render2 back once its running tasks have finished
  titan host slots k3f9 render1 4   Run four tasks at a time on render1
  titan host down k3f9 render3      Rerun the tasks of render3, which has lost power

To check hosts before you run a batch, use 'titan hosts'.";

const DOWN_EXAMPLES: &str = "\
Examples:
  titan host down k3f9 render3

Use this only if you know that the host is off or has rebooted. If it is merely cut off from
the network, its tasks are still running, and will run twice at the same time.";

pub(super) fn run(args: &HostArgs) -> Result<u8, Failure> {
    let send = |Named { target, hosts }: &Named, make: fn(Vec<String>) -> Action, action, attempt, done: &str| {
        let batch = target.find()?;
        batch.send(attempt, make(hosts.clone()))?;
        target.confirm(&batch, action, &format!("{}: {done}", printable(&hosts.join(", "))))
    };
    match &args.command {
        HostCommand::Add { target, hosts, cluster } => add(target, hosts, cluster.clone()),
        HostCommand::Drain(named) => {
            send(named, Action::Drain, "drain", "drain hosts of", "draining; running tasks will finish")
        }
        HostCommand::Undrain(named) => send(named, Action::Undrain, "undrain", "undrain hosts of", "back in use"),
        HostCommand::Down(named) => send(named, Action::Down, "down", "declare hosts dead in", "declared dead"),
        HostCommand::Slots { target, host, slots } => {
            let batch = target.find()?;
            batch.send("change slots in", Action::Slots { hosts: vec![host.clone()], slots: *slots })?;
            target.confirm(&batch, "slots", &format!("{}: slots set to {slots}", printable(host)))
        }
    }
}

/// Resolves the hosts as `--hosts` would have when the batch started, and adds them one by one.
fn add(target: &Target, hosts: &[String], cluster: Option<PathBuf>) -> Result<u8, Failure> {
    let handle = target.find()?;
    let batch = handle.partial_specification()?.batch;
    let choice = batch.choice.clone().unwrap_or_default();
    let file = choice.file.map(|file| batch.folder.join(file)).filter(|file| file.exists());
    let found_before = cluster.is_none().then(|| file.zip(choice.origin));
    let surroundings = Environment { found_before, ..Environment::of_process()? };
    let options = HostOptions { cluster, hosts: hosts.to_vec(), jobs: choice.jobs, ..HostOptions::default() };
    for host in options.request().resolve(&surroundings)?.cluster.hosts {
        handle.add_host("add a host to", &batch, &host)?;
        target.confirm(&handle, "add-host", &format!("{}: added", printable(&host.name)))?;
    }
    Ok(exit::SUCCESS)
}
