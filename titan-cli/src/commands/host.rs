//! `titan host`: changes the hosts of a running batch.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use titan_config::cluster::slots::MAX_SLOTS;
use titan_config::text::printable;
use titan_spec::hosts::HostSelectionEnv;
use titan_store::request::ControlAction;

use super::control::TargetBatchArgs;
use crate::exit::{self, CliError};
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
        target: TargetBatchArgs,
        /// Hosts, written as for --hosts, or names from the cluster file
        #[arg(value_name = "HOST", required = true)]
        hosts: Vec<String>,
        /// Cluster file that defines the hosts [default: the batch's cluster file]
        #[arg(long, value_name = "FILE")]
        cluster: Option<PathBuf>,
    },
    /// Start no more tasks on hosts; their running tasks finish
    #[command(after_help = "Examples:\n  titan host drain k3f9 render2")]
    Drain(HostListArgs),
    /// Use hosts again that were drained or declared dead
    #[command(after_help = "Examples:\n  titan host undrain k3f9 render2")]
    Undrain(HostListArgs),
    /// Declare unreachable hosts dead, and rerun their tasks without waiting for the lease
    #[command(after_help = DOWN_EXAMPLES)]
    Down(HostListArgs),
    /// Change the number of concurrent tasks on a host; running tasks finish
    #[command(after_help = "Examples:\n  titan host slots k3f9 render2 4")]
    Slots {
        #[command(flatten)]
        target: TargetBatchArgs,
        /// Host name, as 'titan status' shows it
        #[arg(value_name = "HOST")]
        host: String,
        /// Number of concurrent tasks
        #[arg(value_name = "N", value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_SLOTS)))]
        slots: u32,
    },
}

#[derive(Debug, Args)]
struct HostListArgs {
    #[command(flatten)]
    target: TargetBatchArgs,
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

pub(super) fn run(args: &HostArgs) -> Result<u8, CliError> {
    // `action_name` appears in the JSON output. `operation` completes an error message, as in "cannot drain hosts of
    // batch k3f9".
    let send_and_confirm = |HostListArgs { target, hosts }: &HostListArgs,
                            make_action: fn(Vec<String>) -> ControlAction,
                            action_name,
                            operation,
                            confirmation: &str| {
        let handle = target.find_batch()?;
        handle.send(operation, make_action(hosts.clone()))?;
        target.print_confirmation(&handle, action_name, &format!("{}: {confirmation}", printable(&hosts.join(", "))))
    };
    match &args.command {
        HostCommand::Add { target, hosts, cluster } => add_hosts(target, hosts, cluster.clone()),
        HostCommand::Drain(host_list) => send_and_confirm(
            host_list,
            ControlAction::Drain,
            "drain",
            "drain hosts of",
            "draining; running tasks will finish",
        ),
        HostCommand::Undrain(host_list) => {
            send_and_confirm(host_list, ControlAction::Undrain, "undrain", "undrain hosts of", "back in use")
        }
        HostCommand::Down(host_list) => {
            send_and_confirm(host_list, ControlAction::Down, "down", "declare hosts dead in", "declared dead")
        }
        HostCommand::Slots { target, host, slots } => {
            let handle = target.find_batch()?;
            handle.send("change slots in", ControlAction::Slots { hosts: vec![host.clone()], slots: *slots })?;
            target.print_confirmation(&handle, "slots", &format!("{}: slots set to {slots}", printable(host)))
        }
    }
}

/// Resolves the hosts with the batch's original host settings, and adds them one at a time.
fn add_hosts(
    target: &TargetBatchArgs,
    hosts: &[String],
    requested_cluster_file: Option<PathBuf>,
) -> Result<u8, CliError> {
    let handle = target.find_batch()?;
    let batch = handle.partial_specification()?.batch;
    let original_request = batch.host_request.clone().unwrap_or_default();
    let original_cluster_file =
        original_request.cluster_file.map(|path| batch.working_dir.join(path)).filter(|path| path.exists());
    // Without `--cluster`, reuse the batch's original cluster file instead of searching for one.
    let previous_cluster_file =
        requested_cluster_file.is_none().then(|| original_cluster_file.zip(original_request.origin));
    let selection_env = HostSelectionEnv { previous_cluster_file, ..HostSelectionEnv::from_process()? };
    let options = HostOptions {
        cluster: requested_cluster_file,
        hosts: hosts.to_vec(),
        jobs: original_request.jobs,
        ..HostOptions::default()
    };
    for host in options.to_request().resolve(&selection_env)?.cluster.hosts {
        handle.add_host("add a host to", &batch, &host)?;
        target.print_confirmation(&handle, "add-host", &format!("{}: added", printable(&host.name)))?;
    }
    Ok(exit::SUCCESS)
}
