//! Decides where a command runs. Only this module turns arguments, the environment and cluster files into hosts.
//!
//! # Layout
//! - this file: the options, and the choice between them.
//! - [`mod@file`]: finds the cluster file.
//! - [`list`]: the hosts of `--hosts`. [`login_file`]: `--sshloginfile`. [`slurm`]: `--slurm`. [`kubernetes`]: `--kubernetes`.
//!
//! Everything that isn't an argument of titan comes in as [`Surroundings`]: the same input gives the same selection.

mod file;
mod kubernetes;
mod list;
mod login_file;
pub(crate) mod slurm;
#[cfg(test)]
mod tests;

use std::collections::HashSet;
use std::path::PathBuf;
use std::{env, thread};

use clap::Args;
use titan_config::cluster::slots::{Jobs, Slots, parse_jobs};
use titan_config::cluster::slurm::Asked;
use titan_config::cluster::{Cluster, Host, LOCAL_NAME, Reach};
use titan_config::text::{counted, printable};
use titan_engine::batch::{Batch, Choice, Origin};

use crate::exit::{self, Failure};
use file::ClusterFile;
pub(crate) use list::{MOST_HOSTS, THIS_MACHINE};

/// Line for a command that runs on this machine because nobody named a host.
pub(crate) const DEFAULT: &str = "hosts: localhost (no cluster file, no --hosts)";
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
    #[arg(long, value_name = "SETTINGS", value_parser = kubernetes::parse, global = true)]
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
    /// Returns true if an option says which hosts to use.
    pub(crate) fn selects_hosts(&self) -> bool {
        self.cluster.is_some() || self.lists_hosts() || self.adds_hosts()
    }

    /// Returns true if an option defines hosts without a cluster file or a list.
    fn adds_hosts(&self) -> bool {
        self.local.is_some() || self.slurm.is_some() || self.kubernetes.is_some()
    }

    fn lists_hosts(&self) -> bool {
        !self.hosts.is_empty() || !self.sshloginfile.is_empty()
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

/// Reads the number of `--local=N`. The error is a clause that follows the value after a colon.
fn parse_local(text: &str) -> Result<u32, String> {
    if text.is_empty() || !text.bytes().all(|digit| digit.is_ascii_digit()) {
        return Err(
            "expected a number of agents: use --local=N; to omit the number, write 'titan run KERNEL --local' or \
             'titan map --local -- COMMAND'"
                .to_owned(),
        );
    }
    let count = text.parse().ok().filter(|count| (1..=MOST_AGENTS).contains(count));
    count.ok_or_else(|| format!("expected 1 to {MOST_AGENTS} agents"))
}

/// Reads the value of `--slurm`. The error is a clause that follows the value after a colon.
fn parse_slurm(text: &str) -> Result<String, String> {
    Asked::parse(text).map(|_| text.to_owned()).map_err(|problem| match problem.strip_prefix(text) {
        Some(" requires a value") => format!("{problem}; quote all options together, as in --slurm '-p batch -c 8'"),
        _ => problem,
    })
}

/// Everything beside the arguments that decides where a command runs.
#[derive(Clone, Debug)]
pub(crate) struct Surroundings {
    /// Value of `$TITAN_CLUSTER`; empty counts as unset.
    pub(crate) titan_cluster: Option<PathBuf>,
    pub(crate) current_dir: PathBuf,
    /// The user's config directory, which may hold `titan/cluster.toml`.
    pub(crate) config_dir: Option<PathBuf>,
    /// The user's home, for `~/` in cluster files.
    pub(crate) home: Option<PathBuf>,
    /// Number of cores that this process may use.
    pub(crate) cores: u32,
    /// Cluster file that was found when the batch began, if one was. `None` for a new batch.
    pub(crate) found_before: Option<Option<(PathBuf, Origin)>>,
}

impl Surroundings {
    pub(crate) fn of_this_process() -> Result<Self, Failure> {
        let current_dir = env::current_dir()
            .map_err(|error| Failure::plain(exit::USAGE, format!("cannot determine the current directory: {error}")))?;
        Ok(Self {
            titan_cluster: env::var_os("TITAN_CLUSTER").map(PathBuf::from),
            current_dir,
            config_dir: titan_platform::directories::config(),
            home: dirs::home_dir(),
            cores: thread::available_parallelism().map_or(1, |cores| u32::try_from(cores.get()).unwrap_or(u32::MAX)),
            found_before: None,
        })
    }
}

/// The hosts that a command runs on, and the settings for them.
#[derive(Debug)]
pub(crate) struct HostSelection {
    /// First line on stderr, such as `hosts: ./cluster.toml (3 hosts)`. `None` if nobody named a host, so that it is this machine.
    pub(crate) source: Option<String>,
    /// The hosts, and the settings of the cluster file.
    pub(crate) cluster: Cluster,
    pub(crate) choice: Choice,
}

impl HostSelection {
    /// Decides where a command of this process runs, and warns about a likely mistake.
    pub(crate) fn of(options: &HostOptions) -> Result<Self, Failure> {
        let place = Self::resolve(options, &Surroundings::of_this_process()?, true)?;
        place.warn_of_twins();
        Ok(place)
    }

    /// Decides where to run. Reads at most one cluster file, and contacts no host. A cluster file without hosts is refused if `needs_host` is
    /// true.
    pub(crate) fn resolve(
        options: &HostOptions,
        surroundings: &Surroundings,
        needs_host: bool,
    ) -> Result<Self, Failure> {
        let listed = [options.hosts.clone(), login_file::read(&options.sshloginfile, surroundings)?].concat();
        let list = list::parse(&listed)?;
        let only_local = options.cluster.is_none() && list.is_empty() && options.adds_hosts();
        let file = if only_local { None } else { ClusterFile::find(options.cluster.as_deref(), surroundings)? };
        let mut hosts = match &file {
            Some(file) if list.is_empty() && file.cluster.hosts.is_empty() && needs_host => {
                let hint = "(hint: add a [[host]] with ssh = \"alias\", or pass --hosts ':' to run locally)";
                return Err(Failure::plain(exit::USAGE, format!("{} defines no hosts {hint}", file.shown)));
            }
            Some(file) if list.is_empty() => {
                file.cluster.hosts.iter().map(|host| with_slots(host.clone(), None, options.jobs)).collect()
            }
            file => list::choose(&list, file.as_ref(), options.jobs)?,
        };
        let source = source(options, &hosts, file.as_ref());
        let agents = match options.local {
            Some(count) => agents(count, options.jobs, surroundings.cores),
            None if source.is_none() => agents(None, options.jobs, surroundings.cores),
            None => Vec::new(),
        };
        if let Some(twice) = agents.iter().find(|agent| hosts.iter().any(|host| host.name == agent.name)) {
            let problem = format!(
                "'{}' is already a host, so --local would add it a second time (hint: remove the host, or omit \
                 --local)",
                twice.name
            );
            return Err(Failure::plain(exit::USAGE, problem));
        }
        hosts.extend(agents);
        if let Some(asked) = &options.slurm {
            hosts.extend(slurm::nodes(asked.as_deref(), options.jobs)?);
        }
        if let Some(settings) = &options.kubernetes {
            hosts.extend(kubernetes::pods(settings, options.jobs, surroundings, needs_host)?);
        }
        kubernetes::check_templates(&hosts)?;
        let mut names = HashSet::new();
        if let Some(twice) = hosts.iter().find(|host| !names.insert(&host.name)) {
            let problem = format!("two hosts are named '{}'", printable(&twice.name));
            return Err(Failure::hinted(exit::USAGE, problem, "give the host in the cluster file another name"));
        }
        // As srun does it: clusters share their disks.
        for host in hosts.iter_mut().filter(|host| matches!(host.reach, Reach::Slurm(_)) && host.login_node().is_none())
        {
            host.workdir.get_or_insert_with(|| surroundings.current_dir.clone());
        }
        let mut choice = Choice {
            hosts: listed,
            local: options.local.map(Option::unwrap_or_default),
            jobs: options.jobs,
            slurm: options.slurm.clone().map(Option::unwrap_or_default),
            kubernetes: options.kubernetes.clone(),
            ..Choice::default()
        };
        let mut cluster = Cluster::default();
        if let Some(file) = file {
            (choice.file, choice.origin, cluster) = (Some(file.path), Some(file.origin), file.cluster);
        }
        Ok(Self { source, cluster: Cluster { hosts, ..cluster }, choice })
    }

    /// Chooses the hosts of an interrupted batch again. Returns `None` if a program chose them, or if their file is gone.
    pub(crate) fn again(batch: &Batch, jobs: Option<Jobs>, is_quiet: bool) -> Result<Option<Self>, Failure> {
        let Some(choice) = batch.choice.clone() else { return Ok(None) };
        if let Some(file) = choice.file.as_ref().filter(|file| !batch.folder.join(file).exists()) {
            let file = printable(&file.to_string_lossy());
            crate::tell::warnings(!is_quiet)(&format!(
                "{file} no longer exists: resuming the batch with its previous hosts"
            ));
            return Ok(None);
        }
        let options = HostOptions {
            cluster: choice.file.clone().filter(|_| choice.origin == Some(Origin::Argument)),
            hosts: choice.hosts,
            sshloginfile: Vec::new(),
            local: choice.local.map(|count| (count > 0).then_some(count)),
            jobs: jobs.or(choice.jobs),
            slurm: choice.slurm.map(|options| Some(options).filter(|options| !options.is_empty())),
            kubernetes: choice.kubernetes,
        };
        let surroundings = Surroundings {
            current_dir: batch.folder.clone(),
            found_before: Some(choice.file.zip(choice.origin)),
            ..Surroundings::of_this_process()?
        };
        Self::resolve(&options, &surroundings, true).map(Some)
    }

    /// Warns if two hosts are most likely the same one: that is probably not meant, but it works.
    pub(crate) fn warn_of_twins(&self) {
        if let Some([first, second]) = self.cluster.find_twice().map(|twice| twice.map(printable)) {
            crate::tell::to_stderr(&format!(
                "titan: warning: '{first}' and '{second}' appear to be the same host, so that host would run twice as \
                 many concurrent tasks; remove one of the two entries"
            ));
        }
    }
}

/// Returns a host with its slots: those written in the list win over `-j`, and `-j` over the file's `slots`.
fn with_slots(host: Host, written: Option<u32>, jobs: Option<Jobs>) -> Host {
    let slots = written.map(Slots::Exactly).or(jobs.map(Slots::Jobs)).unwrap_or(host.slots);
    Host { slots, ..host }
}

/// Returns the agents on this machine: one with all cores, or `count` that divide them.
fn agents(count: Option<u32>, jobs: Option<Jobs>, cores: u32) -> Vec<Host> {
    let agent = |name: String, slots: Slots| Host { slots, ..Host::new(name, Reach::Local) };
    let Some(count) = count else {
        return vec![agent(LOCAL_NAME.to_owned(), jobs.map_or(Slots::Cores, Slots::Jobs))];
    };
    // An agent sees all cores of the machine, so its share has to be counted out here.
    let share = (cores / count).max(1);
    let slots = Slots::Exactly(jobs.map_or(share, |jobs| jobs.resolve(share)));
    match count {
        1 => vec![agent(LOCAL_NAME.to_owned(), slots)],
        _ => (1..=count).map(|number| agent(format!("local-{number}"), slots)).collect(),
    }
}

/// Says what decided where the command runs. `hosts` are those of the file or the list.
fn source(options: &HostOptions, hosts: &[Host], file: Option<&ClusterFile>) -> Option<String> {
    let count = counted(hosts.len() as u64, "host");
    let agents = options.local.map(|agents| counted(agents.unwrap_or(1).into(), "local agent"));
    let lent = options.slurm.as_ref().map(|asked| match asked {
        Some(asked) => format!("Slurm nodes ({})", printable(asked)),
        None => "the nodes of the current Slurm allocation".to_owned(),
    });
    let pods = options.kubernetes.as_ref().map(|settings| format!("Kubernetes pods ({})", printable(settings)));
    let agents = [agents, lent, pods].into_iter().flatten().reduce(|agents, lent| format!("{agents} and {lent}"));
    let option = if options.hosts.is_empty() { "--sshloginfile" } else { "--hosts" };
    let hosts = match file {
        None if hosts.is_empty() => return agents.map(|agents| format!("hosts: {agents}")),
        None => format!("{option} ({count})"),
        Some(file) if !options.lists_hosts() => format!("{} ({count})", file.words()),
        Some(file) => match hosts.iter().filter(|host| file.cluster.find_host(&host.name).is_some()).count() {
            0 => format!("{option} ({count}; settings from {})", file.words()),
            named if named == hosts.len() => format!("{option} ({count} from {})", file.words()),
            named => format!("{option} ({count}, including {named} from {})", file.words()),
        },
    };
    let agents = agents.map(|agents| format!(" and {agents}")).unwrap_or_default();
    Some(format!("hosts: {hosts}{agents}"))
}
