//! Cluster configuration: the hosts, how to connect to them, and the scheduler settings.
//!
//! Create a [`Cluster`] with [`Cluster::local`] or [`Cluster::from_hosts`], or load a cluster file with
//! [`Cluster::read`]. `cluster.toml.example` documents every key and its default.

mod advertise;
pub mod destination;
#[cfg(test)]
mod error_tests;
#[cfg(test)]
mod example_tests;
mod file;
#[cfg(test)]
mod fuzz;
mod gpus;
mod host;
pub mod kubernetes;
pub mod labels;
mod paths;
pub(crate) mod pod_settings;
mod pool;
pub(crate) mod scheduler;
mod sleep;
pub mod slots;
pub mod slurm;
pub(crate) mod srun_options;
mod ssh;
mod state;
mod stored_host;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use titan_fs::parent_dir;

pub use advertise::Advertise;
#[doc(hidden)]
pub use pool::Pool;
pub use scheduler::{Ports, Scheduler, parse_policy, parse_speculate};
#[doc(hidden)]
pub use sleep::SleepPolicy;
pub use ssh::{Control, SshOptions};
pub use state::StateOptions;

use crate::toml_file::anchor::Anchor;
use crate::toml_file::{ErrorCollector, SectionReader, read_text};
use crate::{Error, as_text};
use destination::Destination;
use slots::Slots;

/// Default host name of the local machine.
pub const LOCAL_NAME: &str = "localhost";

/// Number of cores assumed for a remote host until its agent reports the actual count.
const ASSUMED_REMOTE_CORES: u32 = 8;

/// A validated cluster configuration with all defaults applied.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Cluster {
    /// The hosts, in the order they were defined. Names are unique. May be empty.
    pub hosts: Vec<Host>,
    /// Scheduler settings.
    pub scheduler: Scheduler,
    /// Settings for all ssh hosts.
    pub ssh: SshOptions,
    /// Retention settings for finished batches.
    pub state: StateOptions,
}

impl Cluster {
    /// Creates a cluster that consists of the local machine and uses all its cores.
    pub fn local() -> Self {
        Self { hosts: vec![Host::new(LOCAL_NAME, ConnectionMethod::Local)], ..Self::default() }
    }

    /// Creates a cluster from ssh destinations of the form `[USER@]HOST[:PORT]`.
    ///
    /// # Errors
    /// Returns an error if a destination is invalid.
    pub fn from_hosts<H: AsRef<str>>(hosts: impl IntoIterator<Item = H>) -> Result<Self, Error> {
        let parse_host = |text: H| {
            let destination = Destination::parse(text.as_ref()).map_err(Error::usage)?;
            Ok(Host::new(destination.to_string(), ConnectionMethod::from(destination)))
        };
        Ok(Self { hosts: hosts.into_iter().map(parse_host).collect::<Result<_, Error>>()?, ..Self::default() })
    }

    /// Loads a cluster file, such as one created by `titan init`.
    ///
    /// # Errors
    /// Returns an error if the file cannot be read or is invalid.
    pub fn read(path: impl AsRef<Path>) -> Result<Self, Error> {
        let path = path.as_ref();
        let text = read_text(path, &path.display().to_string(), "run 'titan init' to create a cluster file")
            .map_err(Error::usage)?;
        let mut cluster = Self::parse(&text, path, Trust::Named).map_err(Error::usage)?;
        let home = dirs::home_dir();
        // Resolve relative paths against the directory of the cluster file.
        cluster.anchor_paths(Anchor { base_dir: parent_dir(&std::path::absolute(path)?), home: home.as_deref() });
        Ok(cluster)
    }

    /// Returns `true` if every host is the local machine.
    pub fn is_local(&self) -> bool {
        self.hosts.iter().all(|host| host.reach == ConnectionMethod::Local)
    }

    /// Returns a cluster with the settings of this one and other hosts.
    #[must_use]
    pub fn with_hosts(&self, hosts: Vec<Host>) -> Self {
        Self { hosts, scheduler: self.scheduler.clone(), ssh: self.ssh.clone(), state: self.state }
    }

    /// Returns the host with the given name.
    pub fn find_host(&self, name: &str) -> Option<&Host> {
        self.hosts.iter().find(|host| host.name == name)
    }

    /// Returns the hosts of the pool with the given name. A pool is a group of Slurm nodes or Kubernetes pods.
    pub fn pool(&self, name: &str) -> impl Iterator<Item = &Host> {
        self.hosts.iter().filter(move |host| host.pool().is_some_and(|pool| pool.name == name))
    }

    /// Finds a host that is probably listed twice, and returns the two spellings of its ssh destination.
    ///
    /// Two destinations match if they have the same port and differ only in case or in a trailing dot.
    pub fn find_twice(&self) -> Option<[&str; 2]> {
        let mut seen: HashMap<(String, Option<u16>), &str> = HashMap::new();
        let destinations = self.hosts.iter().filter_map(|host| match &host.reach {
            ConnectionMethod::Ssh { destination, port, .. } => Some((destination.as_str(), *port)),
            _ => None,
        });
        for (destination, port) in destinations {
            let normalized_destination = destination.trim_end_matches('.').to_lowercase();
            // An identical spelling is not reported: one destination may be listed under two host names on purpose.
            match seen.insert((normalized_destination, port), destination) {
                Some(first) if first != destination => return Some([first, destination]),
                _ => {}
            }
        }
        None
    }

    /// Returns the host names in order.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.hosts.iter().map(|host| host.name.as_str())
    }

    /// Returns each local host's share of the local machine's memory, in bytes. All local hosts get an equal share.
    pub fn local_share_bytes(&self) -> u64 {
        let local_host_count = self.hosts.iter().filter(|host| host.reach == ConnectionMethod::Local).count() as u64;
        titan_platform::machine::memory_bytes() / local_host_count.max(1)
    }
}

/// A machine, container or pod that runs tasks. The local machine can be listed as several hosts, each with its own
/// agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
#[non_exhaustive]
pub struct Host {
    /// Name used in messages and in `--hosts`. Unique within a cluster.
    pub name: String,
    /// The connection method by which Titan reaches the host.
    pub reach: ConnectionMethod,
    /// Number of concurrent tasks.
    pub slots: Slots,
    /// Total memory that tasks can request, in bytes. Defaults to the amount the agent detects.
    pub memory: Option<u64>,
    /// Countable resources that tasks can request, such as GPUs or licenses, by name.
    pub resources: BTreeMap<String, u32>,
    /// Labels for `--where` to match, such as `audio` or `site=lab`.
    pub labels: Vec<String>,
    /// Environment variables for tasks, including those from `[defaults]`.
    pub env: BTreeMap<String, String>,
    /// Script that runs once in `sh` before the first task. Tasks inherit the resulting environment.
    pub setup: Option<String>,
    /// Local path of an agent executable to upload, for a host that cannot run the agent that is built into Titan.
    #[serde(with = "as_text")]
    pub agent: Option<PathBuf>,
    /// Working directory for tasks, as a path on the host.
    #[serde(with = "as_text")]
    pub workdir: Option<PathBuf>,
    /// The address at which the other hosts of a detached batch connect to this one, if it cannot be detected.
    pub advertise: Option<Advertise>,
}

impl Host {
    /// Creates a host with the given name and connection method, and default settings.
    pub fn new(name: impl Into<String>, connection_method: ConnectionMethod) -> Self {
        Self {
            name: name.into(),
            reach: connection_method,
            slots: Slots::Cores,
            memory: None,
            resources: BTreeMap::new(),
            labels: Vec::new(),
            env: BTreeMap::new(),
            setup: None,
            agent: None,
            workdir: None,
            advertise: None,
        }
    }

    /// Returns the host under another name.
    #[must_use]
    pub fn with_name(self, name: impl Into<String>) -> Self {
        Self { name: name.into(), ..self }
    }

    /// Returns the host with another number of slots.
    #[must_use]
    pub fn with_slots(self, slots: Slots) -> Self {
        Self { slots, ..self }
    }

    /// Returns the host for a connection that runs no task, and must work even if the working directory is gone.
    #[doc(hidden)]
    pub fn without_workdir(&self) -> Self {
        Self { workdir: None, ..self.clone() }
    }

    /// Estimates the number of slots before the agent has reported its core count.
    pub fn guessed_slots(&self) -> u32 {
        let cores = match &self.reach {
            ConnectionMethod::Local => titan_platform::machine::cores(),
            _ => self.allocated_cores().unwrap_or(if self.pod().is_some() { 1 } else { ASSUMED_REMOTE_CORES }),
        };
        self.slots.resolve(cores)
    }
}

/// How Titan reaches a host and starts its agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ConnectionMethod {
    /// Run the agent on the local machine.
    Local,
    /// Connect over ssh. Unset fields fall back to the user's ssh config.
    Ssh {
        /// Host name, ssh alias or IP address (IPv6 without brackets). Never starts with `-`.
        destination: String,
        /// Login user name.
        user: Option<String>,
        /// Port of the ssh server.
        port: Option<u16>,
    },
    /// Run a command that starts a shell reading from stdin. Holds the program, which is required, and its arguments.
    Command(Vec<String>),
    /// Allocate a node through Slurm.
    Slurm(slurm::SlurmNode),
    /// Connect through the host daemon (the "deputy") with this ID. Used only by the manager of a detached batch, in
    /// which every host runs a daemon.
    Deputy(u16),
    /// Create a pod through Kubernetes.
    Kubernetes(kubernetes::Pod),
}

impl ConnectionMethod {
    /// Returns the destination of an ssh connection, and `None` for any other method.
    pub fn destination(&self) -> Option<Destination> {
        let Self::Ssh { destination, user, port } = self else { return None };
        Some(Destination { host: destination.clone(), user: user.clone(), port: *port })
    }
}

impl From<Destination> for ConnectionMethod {
    fn from(destination: Destination) -> Self {
        Self::Ssh { destination: destination.host, user: destination.user, port: destination.port }
    }
}

/// Trust level of a cluster file. It depends on how the file was selected and determines which keys are allowed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Trust {
    /// Trusted: the user named the file explicitly, or it is in the user's config directory. All keys are allowed.
    Named,
    /// Untrusted: Titan found the file in the current directory by auto-discovery. Keys that would run a local program
    /// or upload a local file are not allowed.
    Found,
}

impl Trust {
    /// Records an error for each of `keys` that is present in `section`, which belongs to an untrusted file.
    fn reject_untrusted_keys<'k>(section: &mut SectionReader<'_, '_>, keys: impl Iterator<Item = &'k str>) {
        for key in keys {
            if section.has_key(key) {
                let span = section.key_span(key);
                Self::reject_untrusted(section.errors(), span, &format!("'{key}'"));
            }
        }
    }

    /// Records the error that `subject`, which describes a key or a setting, is not allowed in an untrusted file.
    fn reject_untrusted(errors: &mut ErrorCollector, span: Range<usize>, subject: &str) {
        let message =
            format!("{subject} is not allowed in a cluster file that was auto-discovered in the current directory");
        errors.add(span, message, "to trust this file, pass it explicitly: --cluster ./cluster.toml");
    }
}
