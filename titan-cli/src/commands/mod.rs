//! The command line: one file for each command, with its arguments beside its code.
//!
//! # Layout
//! Every module that is not listed here is the command of that name; `pause` also has `unpause`.
//! - this file: the list of commands.
//! - [`control`]: sends a change to a running batch, for several commands.
//! - [`dry_run`]: shows tasks instead of running them, for several commands.
//! - [`frontend`]: connects the batch lifecycle to the terminal, for several commands.
//! - [`legacy_format`]: opens batches of Titan 0.1.0 by parsing their stored command lines.
//! - [`short_help`]: the options that `-h` shows.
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
mod pause;
#[cfg(test)]
mod reference;
mod report;
mod resume;
mod retry;
pub(crate) mod run;
mod short_help;
mod status;

use clap::{Parser, Subcommand};
use titan_control::client::Placement;

use crate::exit::{self, Failure};
use crate::host_options::HostOptions;
use crate::options::{CommonOptions, Managers, NoiseOptions};
use crate::tell::{self, print};
use crate::{background, srun_ranks};

/// A distributed job scheduler for machines you can reach over SSH
#[derive(Debug, Parser)]
#[command(name = "titan", version, max_term_width = 100, mut_subcommands = short_help::shorten)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Option<Command>,
    /// Fail instead of letting ssh ask for a password, a passphrase or a new host key
    #[arg(long, global = true, hide_short_help = true, help_heading = "SSH")]
    no_prompt: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    Run(run::RunArgs),
    Map(Box<map::args::MapArgs>),
    Batch(batch::BatchArgs),
    Resume(resume::ResumeArgs),
    Detach(detach::DetachArgs),
    Attach(attach::AttachArgs),
    Batches(batches::BatchesArgs),
    Status(status::StatusArgs),
    Logs(logs::LogsArgs),
    Fetch(fetch::FetchArgs),
    Cancel(cancel::CancelArgs),
    Retry(retry::RetryArgs),
    Add(add::AddArgs),
    /// Stop starting new tasks in a running batch; running tasks finish
    #[command(after_help = pause::PAUSE_EXAMPLES)]
    Pause(control::Target),
    /// Continue a paused batch
    #[command(after_help = "Examples:\n  titan unpause k3f9")]
    Unpause(control::Target),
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

impl Command {
    /// Returns the options about messages, and about where to run, if the command runs a batch that is to go on without this terminal.
    fn detached(&self) -> Option<(&NoiseOptions, Option<&CommonOptions>)> {
        let common = match self {
            Self::Run(run::RunArgs { common, dry_run: false, .. })
            | Self::Batch(batch::BatchArgs { common, dry_run: false, check: false, .. }) => common,
            Self::Map(args) if !args.printing.dry_run => &args.common,
            Self::Resume(args) if args.detach.detach => return Some((&args.noise, None)),
            _ => return None,
        };
        common.detach.detach.then_some((&common.noise, Some(common)))
    }

    /// Returns where the command runs a batch, if it runs one.
    fn batch_hosts(&self) -> Option<&HostOptions> {
        match self {
            Self::Run(run::RunArgs { common, .. }) | Self::Batch(batch::BatchArgs { common, .. }) => {
                Some(&common.place)
            }
            Self::Map(args) => Some(&args.common.place),
            Self::Resume(args) => Some(&args.place),
            _ => None,
        }
    }
}

impl Cli {
    /// Runs the command, and returns its exit code.
    pub(crate) fn run(self) -> Result<u8, Failure> {
        if !background::is_here()
            && self.command.as_ref().and_then(Command::batch_hosts).is_some_and(srun_ranks::is_redundant)
        {
            return Ok(exit::SUCCESS);
        }
        if !self.no_prompt {
            titan_launch::prompt::enable(crate::progress::prompts::on_prompt);
        }
        let detached = self.command.as_ref().and_then(Command::detached).filter(|_| !background::is_here());
        if let (Some(_), Some(Command::Batch(args))) = (&detached, &self.command)
            && let Some(code) = batch::update_services(args)?
        {
            return Ok(code);
        }
        if let (Some(_), Some(Command::Resume(args))) = (&detached, &self.command)
            && matches!(&args.detach.managers, Some(Managers::Hosts(placement)) if *placement != Placement::Hosts(vec!["local".to_owned()]))
        {
            tell::to_stderr(
                "titan: ignoring --managers: a resumed batch runs locally; move it to its hosts with 'titan detach'",
            );
        }
        if let Some((noise, common)) = detached
            && !common.is_some_and(background::hands_over)
        {
            return background::start(noise.quiet);
        }
        match self.command {
            Some(Command::Run(args)) => run::run(&args),
            Some(Command::Map(args)) => map::run(&args),
            Some(Command::Batch(args)) => batch::run(&args),
            Some(Command::Resume(args)) => resume::run(&args),
            Some(Command::Detach(args)) => detach::run(&args),
            Some(Command::Attach(args)) => attach::run(&args),
            Some(Command::Batches(args)) => batches::run(&args),
            Some(Command::Status(args)) => status::run(&args),
            Some(Command::Logs(args)) => logs::run(&args),
            Some(Command::Fetch(args)) => fetch::run(&args),
            Some(Command::Cancel(args)) => cancel::run(&args),
            Some(Command::Retry(args)) => retry::run(&args),
            Some(Command::Add(args)) => add::run(&args),
            Some(Command::Pause(target)) => pause::pause(&target),
            Some(Command::Unpause(target)) => pause::unpause(&target),
            Some(Command::Host(args)) => host::run(&args),
            Some(Command::Explore(args)) => explore::run(args),
            Some(Command::Export(args)) => export::run(&args),
            Some(Command::Report(args)) => report::run(&args),
            Some(Command::Clean(args)) => clean::run(&args),
            Some(Command::Hosts(args)) => hosts::run(&args),
            Some(Command::Init(args)) => init::run(&args),
            Some(Command::Bench(args)) => bench::run(&args),
            Some(Command::Completions(args)) => completions::run(&args),
            Some(Command::Man) => man::run(),
            Some(Command::Agent) => unreachable!("main has looked for it before it parsed anything"),
            None => print(OVERVIEW),
        }
    }
}

const OVERVIEW: &str = "\
Titan is a distributed job scheduler for machines you can reach over SSH.

  titan init host1 host2                      Set up a cluster of two hosts
  titan map -i {} -o {}.gz gzip {} ::: *.log  Run a command once per file
  titan run mandelbrot -o out.png             Render an image on all hosts

Run 'titan --help' to list the commands, or 'titan COMMAND -h' for options.
";

/// Prints the version, and what an agent must share with this build: the protocol and the hash of the kernels.
pub(crate) fn version() -> Result<u8, Failure> {
    let agent = &titan_agent::kernels_hash()[..12];
    let version = env!("CARGO_PKG_VERSION");
    let protocol = titan_proto::PROTOCOL_VERSION;
    print(format!("titan {version} (protocol {protocol}, agent {agent})\n"))
}

/// Checks whether only the version is asked for. Building clap's parser would take longer than printing it.
pub(crate) fn is_version_asked_for() -> bool {
    let words: Vec<_> = std::env::args_os().skip(1).collect();
    words.len() == 1 && (words[0] == "--version" || words[0] == "-V")
}

/// Prints clap's message, which is help that was asked for or a usage error, and returns a failure with clap's exit code.
pub(crate) fn told_by_parser(error: &clap::Error) -> Failure {
    match error.print() {
        Err(problem) if !error.use_stderr() => tell::failure(&problem),
        _ => Failure::silent(u8::try_from(error.exit_code()).unwrap_or(exit::USAGE)),
    }
}
