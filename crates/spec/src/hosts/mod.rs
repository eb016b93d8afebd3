//! Selects the hosts of a batch from options, the environment and cluster files.
//!
//! [`HostRequest::resolve`] contacts no host, and gives the same selection for the same [`Environment`].

mod error;
mod file;
mod kubernetes;
mod list;
mod login_file;
mod requirements;
mod slurm;

use std::collections::HashSet;
use std::env;
use std::path::PathBuf;

use titan_config::cluster::slots::{Jobs, Slots};
use titan_config::cluster::{Cluster, Host, LOCAL_NAME, Reach};
use titan_config::text::{counted, printable};

use crate::batch::{Batch, Choice, Origin};

pub use error::{HostError, ListError};
use file::ClusterFile;
pub use list::{MOST_HOSTS, THIS_MACHINE};
pub use requirements::{KnownHost, RequirementError};

/// Line for a command that runs on this machine because nobody named a host.
pub const DEFAULT: &str = "hosts: localhost (no cluster file, no --hosts)";
/// The hosts that a user asked for. Each field is the value of the option of that name.
#[derive(Debug, Clone, Default)]
pub struct HostRequest {
    pub cluster: Option<PathBuf>,
    pub hosts: Vec<String>,
    pub login_files: Vec<PathBuf>,
    pub local: Option<Option<u32>>,
    pub slurm: Option<Option<String>>,
    pub kubernetes: Option<String>,
    pub jobs: Option<Jobs>,
}

/// Everything beside the arguments that decides where a command runs.
#[derive(Clone, Debug)]
pub struct Environment {
    /// Value of `$TITAN_CLUSTER`; empty counts as unset.
    pub titan_cluster: Option<PathBuf>,
    pub current_dir: PathBuf,
    /// The user's config directory, which may hold `titan/cluster.toml`.
    pub config_dir: Option<PathBuf>,
    /// The user's home, for `~/` in cluster files.
    pub home: Option<PathBuf>,
    /// Number of cores that this process may use.
    pub cores: u32,
    /// Cluster file that was found when the batch began, if one was. `None` for a new batch.
    pub found_before: Option<Option<(PathBuf, Origin)>>,
}

impl Environment {
    pub fn of_process() -> Result<Self, HostError> {
        let current_dir = env::current_dir().map_err(HostError::CurrentDirectory)?;
        Ok(Self {
            titan_cluster: env::var_os("TITAN_CLUSTER").map(PathBuf::from),
            current_dir,
            config_dir: titan_platform::directories::config(),
            home: dirs::home_dir(),
            cores: titan_platform::machine::cores(),
            found_before: None,
        })
    }
}

/// The hosts that a command runs on, and the settings for them.
#[derive(Debug)]
pub struct HostSelection {
    /// First line on stderr, such as `hosts: ./cluster.toml (3 hosts)`. `None` if nobody named a host, so that it is this machine.
    pub source: Option<String>,
    /// The hosts, and the settings of the cluster file.
    pub cluster: Cluster,
    pub choice: Choice,
}

impl HostRequest {
    /// Returns true if an option says which hosts to use.
    pub fn selects_hosts(&self) -> bool {
        self.cluster.is_some() || self.lists_hosts() || self.adds_hosts()
    }

    /// Returns true if an option defines hosts without a cluster file or a list.
    fn adds_hosts(&self) -> bool {
        self.local.is_some() || self.slurm.is_some() || self.kubernetes.is_some()
    }

    fn lists_hosts(&self) -> bool {
        !self.hosts.is_empty() || !self.login_files.is_empty()
    }

    /// Selects the hosts on which a batch runs.
    pub fn resolve(&self, environment: &Environment) -> Result<HostSelection, HostError> {
        self.select(environment, true)
    }

    /// Like [`Self::resolve`], but also accepts a cluster file without hosts, and a pool of pods without an image.
    pub fn resolve_for_cleanup(&self, environment: &Environment) -> Result<HostSelection, HostError> {
        self.select(environment, false)
    }

    fn select(&self, environment: &Environment, needs_host: bool) -> Result<HostSelection, HostError> {
        let listed = [self.hosts.clone(), login_file::read(&self.login_files, environment)?].concat();
        let list = list::parse(&listed)?;
        let only_local = self.cluster.is_none() && list.is_empty() && self.adds_hosts();
        let file = if only_local { None } else { ClusterFile::find(self.cluster.as_deref(), environment)? };
        let mut hosts = match &file {
            Some(file) if list.is_empty() && file.cluster.hosts.is_empty() && needs_host => {
                return Err(HostError::EmptyClusterFile { file: file.shown.clone() });
            }
            Some(file) if list.is_empty() => {
                file.cluster.hosts.iter().map(|host| with_slots(host.clone(), None, self.jobs)).collect()
            }
            file => list::choose(&list, file.as_ref(), self.jobs)?,
        };
        let source = source(self, &hosts, file.as_ref());
        let agents = match self.local {
            Some(count) => agents(count, self.jobs, environment.cores),
            None if source.is_none() => agents(None, self.jobs, environment.cores),
            None => Vec::new(),
        };
        if let Some(twice) = agents.iter().find(|agent| hosts.iter().any(|host| host.name == agent.name)) {
            return Err(HostError::DuplicateLocal { name: twice.name.clone() });
        }
        hosts.extend(agents);
        if let Some(asked) = &self.slurm {
            hosts.extend(slurm::nodes(asked.as_deref(), self.jobs)?);
        }
        if let Some(settings) = &self.kubernetes {
            hosts.extend(kubernetes::pods(settings, self.jobs, environment, needs_host)?);
        }
        kubernetes::check_templates(&hosts)?;
        let mut names = HashSet::new();
        if let Some(twice) = hosts.iter().find(|host| !names.insert(&host.name)) {
            return Err(HostError::DuplicateName { name: printable(&twice.name) });
        }
        // As srun does it: clusters share their disks.
        for host in hosts.iter_mut().filter(|host| matches!(host.reach, Reach::Slurm(_)) && host.login_node().is_none())
        {
            host.workdir.get_or_insert_with(|| environment.current_dir.clone());
        }
        let mut choice = Choice {
            hosts: listed,
            local: self.local.map(Option::unwrap_or_default),
            jobs: self.jobs,
            slurm: self.slurm.clone().map(Option::unwrap_or_default),
            kubernetes: self.kubernetes.clone(),
            ..Choice::default()
        };
        let mut cluster = Cluster::default();
        if let Some(file) = file {
            choice.file = Some(file.path);
            choice.origin = Some(file.origin);
            cluster = file.cluster;
        }
        Ok(HostSelection { source, cluster: Cluster { hosts, ..cluster }, choice })
    }
}

impl HostSelection {
    /// Selects the hosts of an interrupted batch again, since their cluster file may have been fixed.
    pub fn repeat(batch: &Batch, jobs: Option<Jobs>) -> Result<Reselection, HostError> {
        let Some(choice) = batch.choice.clone() else { return Ok(Reselection::Fixed) };
        if let Some(file) = choice.file.as_ref().filter(|file| !batch.folder.join(file).exists()) {
            return Ok(Reselection::FileMissing(file.clone()));
        }
        let request = HostRequest {
            cluster: choice.file.clone().filter(|_| choice.origin == Some(Origin::Argument)),
            hosts: choice.hosts,
            login_files: Vec::new(),
            local: choice.local.map(|count| (count > 0).then_some(count)),
            jobs: jobs.or(choice.jobs),
            slurm: choice.slurm.map(|options| Some(options).filter(|options| !options.is_empty())),
            kubernetes: choice.kubernetes,
        };
        let environment = Environment {
            current_dir: batch.folder.clone(),
            found_before: Some(choice.file.zip(choice.origin)),
            ..Environment::of_process()?
        };
        request.resolve(&environment).map(|selection| Reselection::Selected(Box::new(selection)))
    }

    /// Makes a batch run on these hosts.
    pub fn apply_to(self, batch: &mut Batch) {
        batch.cluster = self.cluster;
        batch.place = self.source;
        batch.choice = Some(self.choice);
    }
}

/// The result of [`HostSelection::repeat`].
#[derive(Debug)]
pub enum Reselection {
    Selected(Box<HostSelection>),
    /// A program supplied the hosts.
    Fixed,
    /// The cluster file no longer exists.
    FileMissing(PathBuf),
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
fn source(options: &HostRequest, hosts: &[Host], file: Option<&ClusterFile>) -> Option<String> {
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
