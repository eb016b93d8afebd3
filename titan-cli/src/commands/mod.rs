//! The top-level argument parser and command dispatch.
//!
//! Each command has a module of the same name, which holds its arguments and its implementation. The exception is
//! `unpause`, which is in `pause`. The remaining modules support the commands:
//!
//! - [`control`]: the arguments shared by commands that modify a running batch.
//! - [`dry_run`]: the `--dry-run` output shared by commands that start a batch.
//! - [`frontend`]: connects the batch lifecycle to the terminal.
//! - [`legacy_format`]: loads batches created by Titan 0.1.0.
//! - [`parser`]: parses a command line, suggests corrections and groups the commands in `--help`.
//! - [`short_help`]: selects the options that `-h` shows.
//! - `reference` (tests only): generates `docs/reference/cli.md`.

mod add;
pub(crate) mod attach;
pub(crate) mod batch;
mod batches;
mod bench;
mod cancel;
mod clean;
mod completions;
mod control;
mod detach;
mod dry_run;
mod explore;
mod export;
mod fetch;
mod frontend;
mod host;
mod hosts;
mod init;
mod legacy_format;
mod logs;
mod man;
pub(crate) mod map;
pub(crate) mod parser;
mod pause;
#[cfg(test)]
mod reference;
mod report;
mod resume;
mod retry;
pub(crate) mod run;
mod short_help;
mod status;
mod target;
mod tasks;

use std::io::{self, IsTerminal};

use clap::{Parser, Subcommand};
use titan_config::templates::shell::quote_for_message;
use titan_control::client::ReplicaPlacement;

use crate::exit::{self, CliError};
use crate::host_options::HostOptions;
use crate::options::{CommonOptions, ReportingOptions};
use crate::stdio::{self, print};
use crate::{background, srun_ranks};

/// Width at which the help is wrapped on a wide terminal.
const MAX_HELP_WIDTH: usize = 100;

/// A distributed job scheduler for machines you can reach over SSH
#[derive(Debug, Parser)]
#[command(name = "titan", version, max_term_width = MAX_HELP_WIDTH, mut_subcommands = short_help::shorten)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Option<CliCommand>,
    /// Fail instead of letting ssh ask for a password, a passphrase or a new host key
    #[arg(long, global = true, hide_short_help = true, help_heading = "SSH")]
    no_prompt: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum CliCommand {
    Run(run::RunArgs),
    Map(Box<map::args::MapArgs>),
    Batch(batch::BatchArgs),
    Resume(resume::ResumeArgs),
    Detach(detach::DetachArgs),
    Attach(attach::AttachArgs),
    Batches(batches::BatchesArgs),
    Status(status::StatusArgs),
    Tasks(tasks::TasksArgs),
    Logs(logs::LogsArgs),
    Fetch(fetch::FetchArgs),
    Cancel(cancel::CancelArgs),
    Retry(retry::RetryArgs),
    Add(add::AddArgs),
    /// Stop starting new tasks in a running batch; running tasks finish
    #[command(after_help = pause::PAUSE_EXAMPLES)]
    Pause(control::TargetBatchArgs),
    /// Continue a paused batch
    #[command(after_help = "Examples:\n  titan unpause k3f9")]
    Unpause(control::TargetBatchArgs),
    Host(host::HostArgs),
    Explore(explore::ExploreArgs),
    Export(export::ExportArgs),
    Report(report::ReportArgs),
    Clean(clean::CleanArgs),
    Hosts(hosts::HostsArgs),
    Init(init::InitArgs),
    Bench(bench::BenchArgs),
    Completions(completions::CompletionsArgs),
    /// Print the man page
    #[command(after_help = "Examples:\n  titan man | man -l -")]
    Man,
    /// Serve one session on stdin and stdout
    #[command(hide = true)]
    Agent,
}

impl CliCommand {
    /// Returns the reporting options and the common options of a command that runs a batch with `--detach`.
    ///
    /// Returns `None` for any other command. The inner `Option` is `None` for `titan resume`, which has no
    /// [`CommonOptions`].
    fn detach_options(&self) -> Option<(&ReportingOptions, Option<&CommonOptions>)> {
        let common = match self {
            Self::Run(run::RunArgs { common, dry_run: false, .. })
            | Self::Batch(batch::BatchArgs { common, dry_run: false, check: false, .. }) => common,
            Self::Map(args) if !args.printing.dry_run => &args.common,
            Self::Resume(args) if args.detach.detach => return Some((&args.reporting, None)),
            _ => return None,
        };
        common.detach.detach.then_some((&common.reporting, Some(common)))
    }

    /// Returns the host options, or `None` if the command does not run a batch.
    fn host_options(&self) -> Option<&HostOptions> {
        match self {
            Self::Run(run::RunArgs { common, .. }) | Self::Batch(batch::BatchArgs { common, .. }) => {
                Some(&common.hosts)
            }
            Self::Map(args) => Some(&args.common.hosts),
            Self::Resume(args) => Some(&args.hosts),
            _ => None,
        }
    }
}

impl Cli {
    /// Runs the command, and returns its exit code.
    pub(crate) fn run(self) -> Result<u8, CliError> {
        // Slurm's `srun` may start several copies (ranks) of this process, but only the first one must run the batch.
        if !background::is_background_process()
            && self.command.as_ref().and_then(CliCommand::host_options).is_some_and(srun_ranks::is_redundant_rank)
        {
            return Ok(exit::SUCCESS);
        }
        titan_launch::ssh::banner::set_listener(crate::progress::prompts::on_banner);
        // A program that embeds Titan reads its stderr, but may still share a terminal with it.
        let is_embedded = matches!(&self.command, Some(CliCommand::Map(args)) if args.process.embedded);
        if !self.no_prompt && (is_embedded || io::stderr().is_terminal()) {
            titan_launch::prompt::enable(crate::progress::prompts::on_prompt);
        }
        // The foreground process handles `--detach`. The background process that it starts has the same arguments, and
        // must not detach again.
        let detach_options = if background::is_background_process() {
            None
        } else {
            self.command.as_ref().and_then(CliCommand::detach_options)
        };
        if let (Some(_), Some(CliCommand::Batch(args))) = (&detach_options, &self.command)
            && let Some(code) = batch::try_update_services(args)?
        {
            return Ok(code);
        }
        // A resumed batch is always managed locally, so warn if `--managers` requests anything else.
        if let (Some(_), Some(CliCommand::Resume(args))) = (&detach_options, &self.command)
            && let Some(placement) = &args.detach.managers
            && *placement != ReplicaPlacement::Hosts(vec!["local".to_owned()])
        {
            stdio::print_stderr(&format!(
                "titan: ignoring --managers: a resumed batch runs locally; move it to its hosts with: {} {}",
                args.storage.command("detach"),
                args.batch.as_deref().map_or("BATCH".to_owned(), |batch| quote_for_message(batch.as_bytes())),
            ));
        }
        // Unless the batch will be handed over to its hosts, rerun this command in a local background process.
        if let Some((reporting, common)) = detach_options
            && !common.is_some_and(background::try_plan_handover)
        {
            return background::start(reporting.quiet);
        }
        match self.command {
            Some(CliCommand::Run(args)) => run::run(&args),
            Some(CliCommand::Map(args)) => map::run(&args),
            Some(CliCommand::Batch(args)) => batch::run(&args),
            Some(CliCommand::Resume(args)) => resume::run(&args),
            Some(CliCommand::Detach(args)) => detach::run(&args),
            Some(CliCommand::Attach(args)) => attach::run(&args),
            Some(CliCommand::Batches(args)) => batches::run(&args),
            Some(CliCommand::Status(args)) => status::run(&args),
            Some(CliCommand::Tasks(args)) => tasks::run(&args),
            Some(CliCommand::Logs(args)) => logs::run(&args),
            Some(CliCommand::Fetch(args)) => fetch::run(&args),
            Some(CliCommand::Cancel(args)) => cancel::run(&args),
            Some(CliCommand::Retry(args)) => retry::run(&args),
            Some(CliCommand::Add(args)) => add::run(&args),
            Some(CliCommand::Pause(target)) => pause::pause(&target),
            Some(CliCommand::Unpause(target)) => pause::unpause(&target),
            Some(CliCommand::Host(args)) => host::run(&args),
            Some(CliCommand::Explore(args)) => explore::run(args),
            Some(CliCommand::Export(args)) => export::run(&args),
            Some(CliCommand::Report(args)) => report::run(&args),
            Some(CliCommand::Clean(args)) => clean::run(&args),
            Some(CliCommand::Hosts(args)) => hosts::run(&args),
            Some(CliCommand::Init(args)) => init::run(&args),
            Some(CliCommand::Bench(args)) => bench::run(&args),
            Some(CliCommand::Completions(args)) => completions::run(&args),
            Some(CliCommand::Man) => man::run(),
            Some(CliCommand::Agent) => unreachable!("`main` handles the agent command before parsing arguments"),
            None => print(OVERVIEW),
        }
    }
}

/// The text that `titan` prints when it is run without a command.
const OVERVIEW: &str = "\
Titan is a distributed job scheduler for machines you can reach over SSH.

  titan init host1 host2                      Set up a cluster of two hosts
  titan map -i {} -o {}.gz gzip {} ::: *.log  Run a command once per file
  titan run mandelbrot -o out.png             Render an image on all hosts

Run 'titan --help' to list the commands, or 'titan COMMAND -h' for options.
";

/// Prints Titan's version, along with the protocol version and the hash of the built-in kernels. An agent must have the
/// same protocol version and hash.
pub(crate) fn print_version() -> Result<u8, CliError> {
    let kernels_hash = &titan_agent::kernels_hash()[..12];
    let version = env!("CARGO_PKG_VERSION");
    let protocol = titan_proto::PROTOCOL_VERSION;
    print(format!("titan {version} (protocol {protocol}, agent {kernels_hash})\n"))
}

/// Returns `true` if the only argument is `--version` or `-V`.
///
/// This is a fast path: building the clap parser takes longer than printing the version.
pub(crate) fn is_version_requested() -> bool {
    let args: Vec<_> = std::env::args_os().skip(1).collect();
    args.len() == 1 && (args[0] == "--version" || args[0] == "-V")
}

/// Prints clap's help text or usage error, and returns an error that carries clap's exit code but no message.
pub(crate) fn print_clap_error(error: &clap::Error) -> CliError {
    match error.print() {
        Err(write_error) if !error.use_stderr() => stdio::stdout_error(&write_error),
        _ => CliError::silent(u8::try_from(error.exit_code()).unwrap_or(exit::USAGE)),
    }
}
