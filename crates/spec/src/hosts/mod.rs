//! Selects the hosts of a batch from command-line options, the environment and cluster files.
//!
//! [`HostRequest::resolve`] does not contact any host, and is deterministic for a given [`HostSelectionEnv`].

mod cluster_file;
mod error;
mod kubernetes;
mod list;
mod local_jobs;
mod login_file;
mod requirements;
mod slurm;

use std::collections::HashSet;
use std::env;
use std::path::PathBuf;

use titan_config::cluster::slots::{Jobs, Slots};
use titan_config::cluster::{Cluster, ConnectionMethod, Host, LOCAL_NAME, SleepPolicy};
use titan_config::text::{pluralize, printable};

use crate::batch::{Batch, ClusterFileOrigin, StoredHostRequest};

use cluster_file::ClusterFile;
pub use error::{HostError, HostListError};
pub use list::{LOCAL_HOST_SHORTHAND, MAX_HOSTS};
pub use requirements::{RequirementError, StaticHostInfo};

/// The summary line for a command that runs locally because no hosts were specified.
pub const DEFAULT_HOST_SUMMARY: &str = "hosts: localhost (no cluster file, no --hosts)";

/// The host selection options of a command.
#[derive(Debug, Clone, Default)]
pub struct HostRequest {
    /// `--cluster`: the path of a cluster file.
    pub cluster: Option<PathBuf>,
    /// `--hosts`: comma-separated host lists.
    pub hosts: Vec<String>,
    /// `--sshloginfile`: files with one host list per line.
    pub login_files: Vec<PathBuf>,
    /// `--local[=N]`: the number of agents to run on the local machine. `Some(None)` if the number is omitted.
    pub local: Option<Option<u32>>,
    /// `--slurm[=OPTIONS]`: the `srun` options. `Some(None)` selects the nodes of the current Slurm allocation.
    pub slurm: Option<Option<String>>,
    /// `--kubernetes`: the pod settings.
    pub kubernetes: Option<String>,
    /// `--jobs`: the number of slots (concurrent tasks) per host.
    pub jobs: Option<Jobs>,
}

/// The inputs to host selection other than the command-line options.
#[derive(Clone, Debug)]
pub struct HostSelectionEnv {
    /// The value of `$TITAN_CLUSTER`. An empty value is treated as unset.
    pub titan_cluster: Option<PathBuf>,
    pub current_dir: PathBuf,
    /// The user's config directory, which may hold `titan/cluster.toml`.
    pub config_dir: Option<PathBuf>,
    /// The user's home directory, for expanding `~/` in cluster files.
    pub home: Option<PathBuf>,
    /// Number of cores that this process may use.
    pub cores: u32,
    /// The cluster file that was found when the batch first started. A resumed batch uses it instead of searching
    /// again.
    ///
    /// `None` for a new batch, and `Some(None)` if the original search found no file.
    pub previous_cluster_file: Option<Option<(PathBuf, ClusterFileOrigin)>>,
}

impl HostSelectionEnv {
    pub fn from_process() -> Result<Self, HostError> {
        let current_dir = env::current_dir().map_err(HostError::CurrentDirectory)?;
        Ok(Self {
            titan_cluster: env::var_os("TITAN_CLUSTER").map(PathBuf::from),
            current_dir,
            config_dir: titan_platform::directories::config(),
            home: dirs::home_dir(),
            cores: titan_platform::machine::cores(),
            previous_cluster_file: None,
        })
    }
}

/// The hosts that were selected for a command, and their settings.
#[derive(Debug)]
pub struct HostSelection {
    /// A line for stderr that describes where the hosts came from, such as `hosts: ./cluster.toml (3 hosts)`.
    ///
    /// `None` if no hosts were specified, in which case the command runs locally.
    pub summary: Option<String>,
    /// The selected hosts, with the settings from the cluster file.
    pub cluster: Cluster,
    /// The options to store with the batch, so that the selection can be repeated on resume.
    pub request: StoredHostRequest,
}

impl HostRequest {
    /// Returns `true` if any option specifies which hosts to use.
    pub fn specifies_hosts(&self) -> bool {
        self.cluster.is_some() || self.has_host_lists() || self.has_provisioning_options()
    }

    /// Returns `true` if `--local`, `--slurm` or `--kubernetes` is set. These options provision their own hosts, so
    /// they need no cluster file or host list.
    fn has_provisioning_options(&self) -> bool {
        self.local.is_some() || self.slurm.is_some() || self.kubernetes.is_some()
    }

    fn has_host_lists(&self) -> bool {
        !self.hosts.is_empty() || !self.login_files.is_empty()
    }

    /// Selects the hosts on which a batch runs.
    pub fn resolve(&self, environment: &HostSelectionEnv) -> Result<HostSelection, HostError> {
        self.select(environment, true)
    }

    /// Like [`Self::resolve`], but for `titan clean`, which runs no tasks. Also accepts a cluster file without hosts,
    /// and Kubernetes settings without a container image.
    pub fn resolve_for_cleanup(&self, environment: &HostSelectionEnv) -> Result<HostSelection, HostError> {
        self.select(environment, false)
    }

    /// Selects the hosts. If `requires_hosts` is false, the selection does not have to yield hosts that can run tasks.
    fn select(&self, environment: &HostSelectionEnv, requires_hosts: bool) -> Result<HostSelection, HostError> {
        let host_lists = [self.hosts.clone(), login_file::read(&self.login_files, environment)?].concat();
        let host_list_items = list::parse(&host_lists)?;
        let skips_cluster_file =
            self.cluster.is_none() && host_list_items.is_empty() && self.has_provisioning_options();
        let cluster_file =
            if skips_cluster_file { None } else { ClusterFile::find_and_read(self.cluster.as_deref(), environment)? };
        let mut hosts = match &cluster_file {
            Some(cluster_file)
                if host_list_items.is_empty() && cluster_file.cluster.hosts.is_empty() && requires_hosts =>
            {
                return Err(HostError::EmptyClusterFile { file: cluster_file.display_path.clone() });
            }
            Some(cluster_file) if host_list_items.is_empty() => {
                cluster_file.cluster.hosts.iter().map(|host| with_slots(host.clone(), None, self.jobs)).collect()
            }
            cluster_file => list::resolve(&host_list_items, cluster_file.as_ref(), self.jobs)?,
        };
        let summary = format_summary(self, &hosts, cluster_file.as_ref());
        let local_hosts = match self.local {
            Some(count) => build_local_agents(count, self.jobs, environment.cores),
            // No hosts were specified, so run locally.
            None if summary.is_none() => build_local_agents(None, self.jobs, environment.cores),
            None => Vec::new(),
        };
        if let Some(duplicate) =
            local_hosts.iter().find(|local_host| hosts.iter().any(|host| host.name == local_host.name))
        {
            return Err(HostError::DuplicateLocal { name: duplicate.name.clone() });
        }
        hosts.extend(local_hosts);
        if let Some(srun_options) = &self.slurm {
            hosts.extend(slurm::node_hosts(srun_options.as_deref(), self.jobs)?);
        }
        if let Some(settings) = &self.kubernetes {
            hosts.extend(kubernetes::pod_hosts(settings, self.jobs, environment, requires_hosts)?);
        }
        kubernetes::check_templates(&hosts)?;
        let mut names = HashSet::new();
        for host in &hosts {
            if !names.insert(&host.name) {
                return Err(HostError::DuplicateName { name: printable(&host.name) });
            }
        }
        // Like `srun`, run tasks in the current directory by default, because the nodes of a Slurm cluster share a file
        // system. This does not apply to a remote Slurm cluster that is reached through an SSH login node.
        for host in hosts
            .iter_mut()
            .filter(|host| matches!(host.reach, ConnectionMethod::Slurm(_)) && host.login_node().is_none())
        {
            host.workdir.get_or_insert_with(|| environment.current_dir.clone());
        }
        // In the stored form, `--local` without a number is 0, and `--slurm` without options is the empty string.
        let mut stored_request = StoredHostRequest {
            host_lists,
            local_agent_count: self.local.map(Option::unwrap_or_default),
            jobs: self.jobs,
            slurm: self.slurm.clone().map(Option::unwrap_or_default),
            kubernetes: self.kubernetes.clone(),
            ..StoredHostRequest::default()
        };
        let mut cluster = Cluster::default();
        if let Some(cluster_file) = cluster_file {
            stored_request.cluster_file = Some(cluster_file.path);
            stored_request.origin = Some(cluster_file.origin);
            cluster = cluster_file.cluster;
        }
        Ok(HostSelection { summary, cluster: cluster.with_hosts(hosts), request: stored_request })
    }
}

impl HostSelection {
    /// Selects the hosts of an interrupted batch again, because the user may have corrected the cluster file.
    ///
    /// `jobs` overrides the stored value of `--jobs`.
    pub fn reselect(batch: &Batch, jobs: Option<Jobs>) -> Result<Reselection, HostError> {
        let Some(stored_request) = batch.host_request.clone() else { return Ok(Reselection::NotApplicable) };
        if let Some(file) = stored_request.cluster_file.as_ref().filter(|file| !batch.working_dir.join(file).exists()) {
            return Ok(Reselection::FileMissing(file.clone()));
        }
        let is_file_from_argument = stored_request.origin == Some(ClusterFileOrigin::Argument);
        let request = HostRequest {
            cluster: if is_file_from_argument { stored_request.cluster_file.clone() } else { None },
            hosts: stored_request.host_lists,
            login_files: Vec::new(),
            local: stored_request.local_agent_count.map(|agent_count| (agent_count > 0).then_some(agent_count)),
            jobs: jobs.or(stored_request.jobs),
            slurm: stored_request.slurm.map(|options| Some(options).filter(|options| !options.is_empty())),
            kubernetes: stored_request.kubernetes,
        };
        let environment = HostSelectionEnv {
            current_dir: batch.working_dir.clone(),
            previous_cluster_file: Some(stored_request.cluster_file.zip(stored_request.origin)),
            ..HostSelectionEnv::from_process()?
        };
        request.resolve(&environment).map(|selection| Reselection::Selected(Box::new(selection)))
    }

    /// Assigns the selected hosts to `batch`.
    pub fn apply_to(self, batch: &mut Batch) {
        // A batch whose lease is fixed keeps it, because it may have been stored in a format without grants.
        let policy = SleepPolicy::new(&self.cluster.scheduler);
        batch.sleep_policy = SleepPolicy { max_lease: batch.sleep_policy.max_lease.and(policy.max_lease), ..policy };
        batch.cluster = self.cluster;
        batch.host_summary = self.summary;
        batch.host_request = Some(self.request);
    }
}

/// The result of [`HostSelection::reselect`].
#[derive(Debug)]
pub enum Reselection {
    Selected(Box<HostSelection>),
    /// The hosts were supplied through the library API, so there is no selection to repeat.
    NotApplicable,
    /// The cluster file no longer exists.
    FileMissing(PathBuf),
}

/// Sets the slot count of `host`. `explicit_slots`, from a host list item such as `4/HOST`, takes precedence over
/// `--jobs`, which takes precedence over the cluster file.
fn with_slots(host: Host, explicit_slots: Option<u32>, jobs: Option<Jobs>) -> Host {
    let slots = explicit_slots.map(Slots::Exactly).or(jobs.map(Slots::Jobs)).unwrap_or(host.slots);
    host.with_slots(slots)
}

/// Returns the local agents: a single agent that uses all cores, or `count` agents that divide the cores evenly.
fn build_local_agents(count: Option<u32>, jobs: Option<Jobs>, cores: u32) -> Vec<Host> {
    let agent = |name: String, slots: Slots| Host::new(name, ConnectionMethod::Local).with_slots(slots);
    let Some(count) = count else {
        return vec![agent(LOCAL_NAME.to_owned(), jobs.map_or(Slots::Cores, Slots::Jobs))];
    };
    // Each agent would detect all cores of the machine, so its share must be set explicitly.
    let cores_per_agent = (cores / count).max(1);
    let slots = Slots::Exactly(jobs.map_or(cores_per_agent, |jobs| jobs.resolve(cores_per_agent)));
    match count {
        1 => vec![agent(LOCAL_NAME.to_owned(), slots)],
        _ => (1..=count).map(|number| agent(format!("local-{number}"), slots)).collect(),
    }
}

/// Describes where the hosts came from, or returns `None` if no hosts were specified.
///
/// `hosts` contains only the hosts from the cluster file or the host lists.
fn format_summary(request: &HostRequest, hosts: &[Host], file: Option<&ClusterFile>) -> Option<String> {
    let host_count_label = pluralize(hosts.len() as u64, "host");
    let local_agents_label = request.local.map(|agent_count| pluralize(agent_count.unwrap_or(1).into(), "local agent"));
    let slurm_label = request.slurm.as_ref().map(|srun_options| match srun_options {
        Some(srun_options) => format!("Slurm nodes ({})", printable(srun_options)),
        None => "the nodes of the current Slurm allocation".to_owned(),
    });
    let pods_label = request.kubernetes.as_ref().map(|settings| format!("Kubernetes pods ({})", printable(settings)));
    let provisioned_hosts = [local_agents_label, slurm_label, pods_label]
        .into_iter()
        .flatten()
        .reduce(|left, right| format!("{left} and {right}"));
    let option_name = if request.hosts.is_empty() { "--sshloginfile" } else { "--hosts" };
    let listed_hosts = match file {
        None if hosts.is_empty() => {
            return provisioned_hosts.map(|provisioned_hosts| format!("hosts: {provisioned_hosts}"));
        }
        None => format!("{option_name} ({host_count_label})"),
        Some(file) if !request.has_host_lists() => format!("{} ({host_count_label})", file.description()),
        Some(file) => match hosts.iter().filter(|host| file.cluster.find_host(&host.name).is_some()).count() {
            0 => format!("{option_name} ({host_count_label}; settings from {})", file.description()),
            file_host_count if file_host_count == hosts.len() => {
                format!("{option_name} ({host_count_label} from {})", file.description())
            }
            file_host_count => {
                format!("{option_name} ({host_count_label}, including {file_host_count} from {})", file.description())
            }
        },
    };
    let suffix = provisioned_hosts.map(|provisioned_hosts| format!(" and {provisioned_hosts}")).unwrap_or_default();
    Some(format!("hosts: {listed_hosts}{suffix}"))
}
