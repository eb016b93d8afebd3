//! The self-contained description of a batch, which can be stored, sent to another host and run there.
//!
//! These types are stored as JSON, so their serialized names must not change.
//!
//! # Layout
//! - [`job`]: a job's command and files. [`input`]: its inputs and its stdin.
//! - [`reads`]: the list of everything that a task reads.
//! - `declared_files`: the files of all rows, and the outputs that a script appends to.
//! - `old_outputs`: the files of earlier runs that tasks do not get. `earlier_outputs`: those of jobs that `--only` skips.
//! - [`path_template`]: the path of an input or an output. [`row_paths`]: confines those that other jobs provide.
//! - [`translate`]: makes a command name the task's copies of files with absolute paths.
//! - [`file_lists`]: the paths for `{inputs}` and `{outputs}`. [`scripts`]: the shell of each script, and its checks.
//! - [`env_vars`]: the variables that a job sets. `script_variables`: those that its scripts need from the host.
//! - [`builder`]: job defaults and validation.
//! - [`limits`], `environment` and `rerun`: a job's resources, its packages, and whether its attempts may overlap.
//! - [`service`]: settings of long-running services.
//! - [`update`]: updates to the services of a running batch.
//! - [`mod@array`]: values that are computed from a task's index.
//! - [`deferred`]: values that are read from the outputs of other jobs. [`file_query`]: how files become values.
//! - [`join`]: pairs the rows of two jobs.
//! - [`lists`]: values that are read from lists while the batch runs.
//! - [`packing`]: passing multiple values to one task.
//! - [`persistent`]: passing tasks to a process that handles many of them.
//! - `embedded`: a job that another program drives.
//! - [`output`]: how task output is printed and saved.
//! - [`host_request`]: the options that selected the batch's hosts.

pub(crate) mod array;
pub mod builder;
pub mod command_line;
mod declared_files;
pub mod deferred;
mod earlier_outputs;
mod embedded;
pub mod env_vars;
mod environment;
pub mod file_lists;
pub mod file_query;
pub mod host_request;
pub mod input;
pub mod job;
pub mod join;
pub mod limits;
pub mod lists;
mod old_outputs;
pub mod output;
pub mod packing;
pub mod path_template;
pub mod persistent;
pub mod reads;
mod rerun;
pub mod row_paths;
mod script_variables;
pub mod scripts;
pub mod service;
pub mod translate;
pub mod update;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use titan_config::as_text;
use titan_config::cluster::{Cluster, Scheduler, SleepPolicy};
use titan_config::policy::PolicyKind;
use titan_manager::{HaltPolicy, LoadLimit};
use titan_proto::files::{BlobId, LocalPath};

pub use array::{AxisValues, InterpolatedRange, TaskArray};
pub use builder::{GpuAmount, JobBuilder};
pub use earlier_outputs::EarlierOutputs;
pub use environment::{PackageEnvironment, VenvSource};
pub use host_request::{ClusterFileOrigin, StoredHostRequest};
pub use input::{InputSpec, ReadOnlyInputs, StdinSpec};
pub use job::{Checkpoint, DerivedFacts, Job, JobValues, ProjectSync, ReusePolicy, RunSpec, Workdir};
pub use limits::{LimitTemplates, Limits};
pub use lists::{ListSource, ListSourceKind, ValueLists};
pub use old_outputs::{OldOutput, OldOutputs};
pub use output::{OutputSettings, ProgressMode};
pub use path_template::PathTemplate;
pub use reads::{JobRead, Read};
pub use rerun::Rerun;
pub use scripts::{JobOrigin, ScriptRules};
pub use service::ServiceSettings;

/// Default grace period between SIGTERM and SIGKILL when a task is stopped.
pub const DEFAULT_KILL_AFTER: Duration = Duration::from_secs(5);

/// The complete specification of a batch.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Batch {
    /// Display name of the batch.
    pub name: String,
    pub kind: BatchKind,
    /// Absolute path of the directory in which the batch was started. Local processes start in this directory.
    #[serde(with = "as_text")]
    #[serde(rename = "folder")]
    pub working_dir: PathBuf,
    /// Absolute path of the directory that input and output paths are relative to.
    #[serde(with = "as_text")]
    pub root: PathBuf,
    /// The hosts and their settings.
    pub cluster: Cluster,
    pub sleep_policy: SleepPolicy,
    /// A one-line description of where the hosts came from. `None` if the user specified no hosts.
    #[serde(rename = "place")]
    pub host_summary: Option<String>,
    /// The options that selected the hosts. `None` if they were supplied through the library API.
    #[serde(rename = "choice")]
    pub host_request: Option<StoredHostRequest>,
    /// Per-batch settings, which override those of the cluster.
    #[serde(rename = "rules")]
    pub settings: BatchSettings,
    /// The jobs, in topological order.
    pub jobs: Vec<Job>,
    /// How the CLI prints and saves task output.
    #[serde(rename = "printing")]
    pub output: OutputSettings,
}

impl Batch {
    /// See [`BatchFileInfo::edited_outputs`].
    pub fn edited_outputs(&self) -> &[EditedOutput] {
        if let BatchKind::File(file) = &self.kind { &file.edited_outputs } else { &[] }
    }

    pub fn origin(&self) -> JobOrigin {
        match (&self.kind, &self.host_request) {
            (BatchKind::File(_), _) => JobOrigin::BatchFile,
            (_, Some(_)) => JobOrigin::CommandLine,
            (_, None) => JobOrigin::Program,
        }
    }

    pub fn old_outputs(&self) -> &OldOutputs {
        static NONE: OldOutputs = OldOutputs(Vec::new());
        if let BatchKind::File(file) = &self.kind { &file.old_outputs } else { &NONE }
    }
}

/// The form in which a batch was submitted, which determines how its tasks are labeled in messages.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[expect(clippy::large_enum_variant, reason = "a batch has only one")]
pub enum BatchKind {
    /// A single run of a kernel (a computation that is built into Titan), whose tasks contribute to the same outputs.
    Kernel,
    /// One command, run for many values.
    #[default]
    Command,
    /// The jobs of a batch file.
    File(BatchFileInfo),
}

/// Identifies the batch file that a batch was created from.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BatchFileInfo {
    /// The absolute path.
    #[serde(with = "as_text")]
    pub path: PathBuf,
    /// The path as the user typed it.
    #[serde(with = "as_text")]
    #[serde(rename = "shown")]
    pub display_path: PathBuf,
    /// Hash of the file's contents when the batch started.
    #[serde(rename = "text")]
    pub content_hash: BlobId,
    /// The `--set` and `--env` arguments, which a command needs in order to run the same tasks again.
    pub arguments: Vec<String>,
    /// The `--only` and `--until` arguments. Since batch format 7.
    pub selection: Vec<String>,
    /// The durations from the last run of the file.
    pub earlier_durations_us: JobDurations,
    /// The names of the file's jobs that `--only` or `--until` has left out.
    pub omitted_jobs: Vec<String>,
    /// The values of all variables, by name. Since batch format 7.
    pub variables: BTreeMap<String, String>,
    /// The variables that only `env` and `setup` use, whose values may be passwords. Since batch format 7.
    pub private_variables: BTreeSet<String>,
    /// Hash of the variables of `--env`, if there are any. Since batch format 7.
    pub env_hash: Option<BlobId>,
    /// The outputs of earlier runs that the user had edited when the batch started. Since batch format 7.
    pub edited_outputs: Vec<EditedOutput>,
    /// As of when the batch was last started or resumed. Since batch format 7.
    pub old_outputs: OldOutputs,
}

/// A file that is backed up before a task's output replaces it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EditedOutput {
    /// The local path.
    #[serde(with = "as_text")]
    pub path: LocalPath,
    /// Hash of the user's version.
    pub blob: BlobId,
}

/// The mean duration of each job's tasks in microseconds, by the job's name.
pub type JobDurations = BTreeMap<String, u64>;

/// Scheduling settings of one batch.
///
/// The fields from `policy` to `speculates` override the cluster's [`Scheduler`] settings of the same names, unless
/// they are `None`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct BatchSettings {
    /// When to stop the batch early.
    pub halt: Option<HaltPolicy>,
    /// Minimum delay between two task starts.
    pub start_delay: Duration,
    /// A host whose load exceeds this limit receives no new tasks.
    pub max_load: Option<LoadLimit>,
    /// A host with less free memory than this receives no new tasks.
    pub min_free_memory_bytes: Option<u64>,
    /// Grace period between SIGTERM and SIGKILL when a task is stopped.
    pub kill_after: Duration,
    /// How the host for a task is selected.
    pub policy: Option<PolicyKind>,
    /// Interval between heartbeats.
    pub heartbeat: Option<Duration>,
    /// Time without a heartbeat after which a host receives no more tasks.
    pub unhealthy_after: Option<Duration>,
    /// How long a host keeps running tasks without contact with the manager.
    pub lease: Option<Duration>,
    /// How long to wait for a host when none is connected.
    pub wait_for_hosts: Option<Duration>,
    /// Initial period during which a host with repeated failures receives no tasks.
    pub quarantine: Option<Duration>,
    /// Number of retries for a failed task.
    pub retries: Option<u32>,
    /// Delay before the first retry of a task.
    pub retry_wait: Option<Duration>,
    /// Whether idle hosts run duplicate attempts of unusually slow tasks (speculative execution).
    pub speculates: Option<bool>,
    /// Whether to reuse the results of unchanged tasks from earlier runs of the same batch file.
    #[serde(rename = "reuses")]
    pub reuse_results: bool,
    /// Whether to solve conda environments again, instead of using the solutions of earlier batches. Since batch
    /// format 6.
    pub updates_conda: bool,
    /// Whether tasks get the outputs of earlier runs and conflicting ones, and their deletions leave the local files in
    /// place. This is how the batches of formats up to 6 were started.
    pub keeps_old_files: bool,
}

impl Default for BatchSettings {
    fn default() -> Self {
        Self {
            halt: None,
            start_delay: Duration::ZERO,
            max_load: None,
            min_free_memory_bytes: None,
            kill_after: DEFAULT_KILL_AFTER,
            policy: None,
            heartbeat: None,
            unhealthy_after: None,
            lease: None,
            wait_for_hosts: None,
            quarantine: None,
            retries: None,
            retry_wait: None,
            speculates: None,
            reuse_results: false,
            updates_conda: false,
            keeps_old_files: false,
        }
    }
}

impl BatchSettings {
    /// Returns the cluster's scheduler settings with this batch's overrides applied.
    pub fn apply_to(&self, scheduler: &Scheduler) -> Scheduler {
        let mut merged = scheduler.clone();
        merged.policy = self.policy.unwrap_or(scheduler.policy);
        merged.heartbeat = self.heartbeat.unwrap_or(scheduler.heartbeat);
        merged.unhealthy_after = self.unhealthy_after.unwrap_or(scheduler.unhealthy_after);
        merged.lease = self.lease.unwrap_or(scheduler.lease);
        merged.wait_for_hosts = self.wait_for_hosts.or(scheduler.wait_for_hosts);
        merged.quarantine = self.quarantine.unwrap_or(scheduler.quarantine);
        merged.retries = self.retries.or(scheduler.retries);
        merged.retry_wait = self.retry_wait.or(scheduler.retry_wait);
        merged.speculates = self.speculates.unwrap_or(scheduler.speculates);
        merged
    }
}
