//! The options that say where a command runs.

#[cfg(test)]
mod tests;

use std::ffi::OsString;
use std::path::PathBuf;

use clap::Args;
use titan_config::cluster::slots::{Jobs, parse_jobs};
use titan_config::text::printable;
use titan_config::{PodError, SrunError, SrunProblem, parse_partial_pod, parse_srun_options};
use titan_spec::hosts::{Environment, HostRequest, HostSelection};

use crate::exit::Failure;
use crate::tell;

/// Most agents on this machine: each is a process with pipes of its own.
const MOST_AGENTS: u32 = 1024;

/// Not a doc comment: its brackets would be links.
const HOSTS_HELP: &str = "Comma-separated list of hosts. Write each host as [SLOTS/][USER@]HOST[:PORT], or as `:` for \
     localhost. A host may contain ranges, as in `node[01-16]`. With --cluster, use host names from the cluster file";

/// Where to run; the same for every command.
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
    #[arg(long, value_name = "N", num_args = 0..=1, value_parser = parse_local, global = true)]
    #[expect(clippy::option_option, reason = "not given, given, given with a number")]
    pub(crate) local: Option<Option<u32>>,
    /// Run on Slurm nodes, with srun options such as '-p batch -c 8 -t 1h -N 4' [default: the current allocation]
    #[arg(long, value_name = "OPTIONS", num_args = 0..=1, value_parser = parse_slurm, require_equals = true, global = true)]
    #[expect(clippy::option_option, reason = "not given, given, given with options")]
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
    pub(crate) fn request(&self) -> HostRequest {
        let Self { cluster, hosts, sshloginfile, local, slurm, kubernetes, jobs } = self.clone();
        HostRequest { cluster, hosts, login_files: sshloginfile, local, slurm, kubernetes, jobs }
    }

    /// Selects the hosts for a command of this process, and warns about a likely mistake.
    pub(crate) fn select(&self) -> Result<HostSelection, Failure> {
        let selection = self.request().resolve(&Environment::of_process()?)?;
        warn_of_duplicates(&selection);
        Ok(selection)
    }

    /// Returns the words that choose the same place, without what is found by itself.
    pub(crate) fn words(&self) -> Vec<String> {
        let cluster =
            self.cluster.iter().flat_map(|file| ["--cluster".to_owned(), file.to_string_lossy().into_owned()]);
        let hosts = self.hosts.iter().flat_map(|list| ["--hosts".to_owned(), list.clone()]);
        let files = self.sshloginfile.iter().map(|file| format!("--sshloginfile={}", file.display()));
        let local =
            self.local.map(|count| count.map_or_else(|| "--local".to_owned(), |count| format!("--local={count}")));
        let jobs = self.jobs.map(|jobs| format!("--jobs={jobs}"));
        let slurm = self.slurm.as_ref().map(|options| match options {
            Some(options) => format!("--slurm={options}"),
            None => "--slurm".to_owned(),
        });
        let kubernetes = self.kubernetes.as_ref().map(|settings| format!("--kubernetes={settings}"));
        cluster.chain(hosts).chain(files).chain(local).chain(slurm).chain(kubernetes).chain(jobs).collect()
    }
}

#[derive(Debug, thiserror::Error)]
enum OptionError {
    #[error(
        "expected a number of agents: use --local=N; to omit the number, write 'titan run KERNEL --local' or 'titan map \
         --local -- COMMAND'"
    )]
    AgentsNotANumber,
    #[error("expected 1 to {MOST_AGENTS} agents")]
    AgentsOutOfRange,
    #[error(transparent)]
    Slurm(SrunError),
    /// The shell has probably split the options of srun into several arguments.
    #[error("{0}; quote all options together, as in --slurm '-p batch -c 8'")]
    UnquotedSlurm(#[source] SrunError),
}

fn parse_local(text: &str) -> Result<u32, OptionError> {
    if text.is_empty() || !text.bytes().all(|digit| digit.is_ascii_digit()) {
        return Err(OptionError::AgentsNotANumber);
    }
    text.parse().ok().filter(|count| (1..=MOST_AGENTS).contains(count)).ok_or(OptionError::AgentsOutOfRange)
}

fn parse_slurm(text: &str) -> Result<String, OptionError> {
    parse_srun_options(text).map(|_| text.to_owned()).map_err(|error| match &error.problem {
        SrunProblem::MissingValue { option } if option == text => OptionError::UnquotedSlurm(error),
        _ => OptionError::Slurm(error),
    })
}

fn parse_kubernetes(text: &str) -> Result<String, PodError> {
    parse_partial_pod(text).map(|_| text.to_owned())
}

/// Warns if two hosts are most likely the same one. That works, but is probably a mistake.
pub(crate) fn warn_of_duplicates(selection: &HostSelection) {
    if let Some([first, second]) = selection.cluster.find_twice().map(|twice| twice.map(printable)) {
        tell::to_stderr(&format!(
            "titan: warning: '{first}' and '{second}' appear to be the same host, so that host would run twice as \
             many concurrent tasks; remove one of the two entries"
        ));
    }
}

/// Options of srun, and none of titan's, that somebody may write alone.
const ALONE: [&str; 15] = [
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

/// Short options of srun, and none of titan's.
const ALONE_AND_SHORT: [&str; 6] = ["-A", "-G", "-c", "-p", "-t", "-w"];

/// Joins `--slurm` with the options of srun if these are its next word. Other words after it have nothing to do with it.
pub(crate) fn join_slurm_options(words: impl Iterator<Item = OsString>) -> impl Iterator<Item = OsString> {
    let mut words = words.peekable();
    std::iter::from_fn(move || {
        let word = words.next()?;
        let is_asked = |next: &OsString| {
            let next = next.to_string_lossy();
            let name = next.split('=').next().unwrap_or_default();
            let is_short = ALONE_AND_SHORT.iter().any(|short| next.starts_with(short));
            next.starts_with('-') && (next.trim().contains(char::is_whitespace) || ALONE.contains(&name) || is_short)
        };
        match word == "--slurm" {
            true => words.next_if(is_asked).map_or(Some(word), |options| {
                let mut whole = OsString::from("--slurm=");
                whole.push(options);
                Some(whole)
            }),
            false => Some(word),
        }
    })
}
