//! The options that select the hosts on which a command runs.

#[cfg(test)]
mod tests;

use std::path::PathBuf;

use clap::Args;
use titan_config::cluster::slots::{Jobs, parse_jobs};
use titan_config::text::printable;
use titan_config::{PodError, SrunError, SrunErrorKind, parse_partial_pod, parse_srun_options};
use titan_spec::hosts::{HostRequest, HostSelection, HostSelectionEnv};

use crate::exit::CliError;
use crate::stdio;

/// Maximum number of local agents. Each one is a separate process with its own pipes.
const MAX_LOCAL_AGENTS: u32 = 1024;

/// Help for `--hosts`. If this text were a doc comment on the field, rustdoc would parse its brackets as links.
const HOSTS_HELP: &str = "Comma-separated list of hosts. Write each host as [SLOTS/][USER@]HOST[:PORT], or as `:` for \
     localhost. A host may contain ranges, as in `node[01-16]`. With --cluster, use host names from the cluster file";

/// Options that select the hosts on which a command runs, and the number of concurrent tasks per host.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Where to run")]
pub(crate) struct HostOptions {
    /// Cluster file [default: $TITAN_CLUSTER, ./cluster.toml, then ~/.config/titan/cluster.toml]
    #[arg(long, value_name = "FILE", global = true)]
    pub(crate) cluster: Option<PathBuf>,
    #[arg(short = 'S', long, alias = "sshlogin", value_name = "LIST", global = true, help = HOSTS_HELP)]
    pub(crate) hosts: Vec<String>,
    /// File with one host per line, written as for --hosts
    #[arg(
        long,
        visible_alias = "slf",
        value_name = "FILE",
        global = true,
        help_heading = "SSH",
        hide_short_help = true
    )]
    pub(crate) sshloginfile: Vec<PathBuf>,
    /// Run on the local machine. One agent uses all cores; if you specify N, then N agents share the cores
    #[arg(long, value_name = "N", num_args = 0..=1, value_parser = parse_local, require_equals = true, global = true)]
    #[expect(clippy::option_option, reason = "the flag is optional, and so is its value")]
    pub(crate) local: Option<Option<u32>>,
    /// Run on Slurm nodes, with srun options such as '-p batch -c 8 -t 1h -N 4' [default: the current allocation]
    #[arg(long, value_name = "OPTIONS", num_args = 0..=1, value_parser = parse_slurm, require_equals = true, global = true)]
    #[expect(clippy::option_option, reason = "the flag is optional, and so is its value")]
    pub(crate) slurm: Option<Option<String>>,
    /// Run in Kubernetes pods, with an image and settings such as python:3.13,cpus=4,memory=8G,pods=10. The other
    /// settings are gpus, namespace, context and template
    #[arg(long, value_name = "SETTINGS", value_parser = parse_kubernetes, global = true)]
    #[arg(help_heading = "Kubernetes", hide_short_help = true)]
    pub(crate) kubernetes: Option<String>,
    /// Number of concurrent tasks per host. The forms N%, +N and -N are relative to the host's number of cores
    /// [default: 100%]
    #[arg(
        short,
        long,
        visible_alias = "slots",
        alias = "max-procs",
        short_alias = 'P',
        value_name = "N",
        value_parser = parse_jobs,
        allow_hyphen_values = true,
        global = true
    )]
    pub(crate) jobs: Option<Jobs>,
}

impl HostOptions {
    pub(crate) fn to_request(&self) -> HostRequest {
        let Self { cluster, hosts, sshloginfile, local, slurm, kubernetes, jobs } = self.clone();
        HostRequest { cluster, hosts, login_files: sshloginfile, local, slurm, kubernetes, jobs }
    }

    /// Resolves the options in the environment of this process, and warns about duplicate hosts.
    pub(crate) fn select(&self) -> Result<HostSelection, CliError> {
        let selection = self.to_request().resolve(&HostSelectionEnv::from_process()?)?;
        warn_of_duplicates(&selection);
        Ok(selection)
    }

    /// Converts the options back to command-line arguments. Defaults and auto-discovered files are not included.
    pub(crate) fn to_args(&self) -> Vec<String> {
        let cluster =
            self.cluster.iter().flat_map(|file| ["--cluster".to_owned(), file.to_string_lossy().into_owned()]);
        let hosts = self.hosts.iter().flat_map(|list| ["--hosts".to_owned(), list.clone()]);
        let login_files = self.sshloginfile.iter().map(|file| format!("--sshloginfile={}", file.display()));
        let local =
            self.local.map(|count| count.map_or_else(|| "--local".to_owned(), |count| format!("--local={count}")));
        let jobs = self.jobs.map(|jobs| format!("--jobs={jobs}"));
        let slurm = self.slurm.as_ref().map(|options| match options {
            Some(options) => format!("--slurm={options}"),
            None => "--slurm".to_owned(),
        });
        let kubernetes = self.kubernetes.as_ref().map(|settings| format!("--kubernetes={settings}"));
        cluster.chain(hosts).chain(login_files).chain(local).chain(slurm).chain(kubernetes).chain(jobs).collect()
    }
}

#[derive(Debug, thiserror::Error)]
enum HostOptionError {
    #[error("expected a number of agents")]
    AgentsNotANumber,
    #[error("expected 1 to {MAX_LOCAL_AGENTS} agents")]
    AgentsOutOfRange,
    #[error(transparent)]
    Slurm(SrunError),
    /// The shell has probably split the srun options into several arguments.
    #[error("{0}; quote all options together, as in --slurm '-p batch -c 8'")]
    UnquotedSlurm(#[source] SrunError),
}

/// Returns `true` if an argument that follows `--local` is its value.
pub(crate) fn is_agent_count(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

fn parse_local(text: &str) -> Result<u32, HostOptionError> {
    if !is_agent_count(text) {
        return Err(HostOptionError::AgentsNotANumber);
    }
    text.parse().ok().filter(|count| (1..=MAX_LOCAL_AGENTS).contains(count)).ok_or(HostOptionError::AgentsOutOfRange)
}

fn parse_slurm(text: &str) -> Result<String, HostOptionError> {
    parse_srun_options(text).map(|_| text.to_owned()).map_err(|error| match &error.problem {
        SrunErrorKind::MissingValue { option } if option == text => HostOptionError::UnquotedSlurm(error),
        _ => HostOptionError::Slurm(error),
    })
}

fn parse_kubernetes(text: &str) -> Result<String, PodError> {
    parse_partial_pod(text).map(|_| text.to_owned())
}

/// Warns if two entries of the host list appear to be the same host. This is allowed, but is probably a mistake.
pub(crate) fn warn_of_duplicates(selection: &HostSelection) {
    if let Some([first, second]) = selection.cluster.find_twice().map(|names| names.map(printable)) {
        stdio::print_stderr(&format!(
            "titan: warning: '{first}' and '{second}' appear to be the same host, so that host would run twice as \
             many concurrent tasks; remove one of the two entries"
        ));
    }
}

/// Long srun options that become the value of `--slurm` if they directly follow it. Titan's own options must not be
/// listed here.
const SRUN_LONG_OPTIONS: [&str; 15] = [
    "--account",
    "--clusters",
    "--constraint",
    "--cpus-per-task",
    "--exclusive",
    "--gpus",
    "--gpus-per-node",
    "--gres",
    "--mem",
    "--mem-per-cpu",
    "--nodelist",
    "--nodes",
    "--partition",
    "--qos",
    "--time",
];

/// Like [`SRUN_LONG_OPTIONS`], but for short options.
const SRUN_SHORT_OPTIONS: [&str; 6] = ["-A", "-G", "-c", "-p", "-t", "-w"];

/// Returns `true` if an argument that follows `--slurm` is its value.
pub(crate) fn is_srun_options(text: &str) -> bool {
    let name = text.split('=').next().unwrap_or_default();
    let is_short_option = SRUN_SHORT_OPTIONS.iter().any(|option| text.starts_with(option));
    let has_several_arguments = text.trim().contains(char::is_whitespace);
    let resembles_srun_options = has_several_arguments || SRUN_LONG_OPTIONS.contains(&name) || is_short_option;
    // In `--slurm --gpus 1`, the value is a separate argument, so the option is Titan's own.
    text.starts_with('-') && text != "--gpus" && resembles_srun_options
}
