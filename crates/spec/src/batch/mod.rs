//! A batch as a value: it says all that is to be done, and can be stored, sent and run anywhere.
//!
//! # Layout
//! - this file: the batch and its rules; [`printing`]: how its output is printed and kept.
//! - [`choice`]: how its hosts were chosen.
//! - [`service`]: jobs that run as long as others need them; [`change`]: what differs in them when their file is read again.
//! - [`job`]: what the tasks of a job run, with which files, and what they need; [`builder`]: validates a job.
//! - [`packing`]: adapts a job to many values per task.
//! - [`mod@array`]: values that are computed from a task's number.
//! - [`lists`]: values that are read while the batch runs.

pub(crate) mod array;
pub mod builder;
pub mod change;
pub mod choice;
pub mod job;
pub mod lists;
pub mod packing;
pub mod printing;
pub mod service;

use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use titan_config::as_text;
use titan_config::cluster::{Cluster, Scheduler};
use titan_manager::policy::PolicyKind;
use titan_manager::{Halt, LoadLimit};
use titan_proto::files::BlobId;

pub use array::{Array, Set, Span};
pub use builder::{FrontEnd, Gpus, JobBuilder};
pub use choice::{Choice, Origin};
pub use job::{Checkpoint, InputSpec, Job, ProjectSync, Run, Stdin, Values, Workdir};
pub use lists::{Lists, Source, SourceKind};
pub use printing::{Printing, ProgressMode};
pub use service::Service;

/// Default time that tasks have to stop after SIGTERM, before they get SIGKILL.
pub const KILL_AFTER: Duration = Duration::from_secs(5);

/// All that a batch is.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Batch {
    /// Name of the batch, for people.
    pub name: String,
    /// Way in which it was asked for.
    pub kind: Kind,
    /// Absolute path of the folder in which it was begun. What runs on this machine starts there.
    #[serde(with = "as_text")]
    pub folder: PathBuf,
    /// Absolute path of the folder that the files of tasks are relative to.
    #[serde(with = "as_text")]
    pub root: PathBuf,
    /// The hosts, and the settings for them.
    pub cluster: Cluster,
    /// Description of where these hosts were found; None: nobody named any.
    pub place: Option<String>,
    /// Way in which these hosts were chosen; None: a program gave them.
    pub choice: Option<Choice>,
    /// Rules for this batch alone, over those of the cluster.
    pub rules: Rules,
    /// The jobs. Each comes after those that it waits for.
    pub jobs: Vec<Job>,
    /// Rules for printing and keeping output, where a person reads it.
    pub printing: Printing,
}

/// Way in which a batch was asked for. It decides how people know its tasks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// A kernel, whose outputs all tasks make together.
    Kernel,
    /// One command for many values.
    #[default]
    Command,
    /// The jobs of a file.
    File(FileMark),
}

/// The file that a batch was made of.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileMark {
    /// The absolute path.
    #[serde(with = "as_text")]
    pub path: PathBuf,
    /// The path as it was typed.
    #[serde(with = "as_text")]
    pub shown: PathBuf,
    /// Hash of the text, as it was when the batch began.
    pub text: BlobId,
}

/// Rules of one batch. What isn't set is as the cluster has it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Rules {
    /// Rule for ending the batch early.
    pub halt: Option<Halt>,
    /// Least time between two starts.
    pub start_delay: Duration,
    /// Load of a host above which it gets no new tasks.
    pub max_load: Option<LoadLimit>,
    /// Free memory of a host below which it gets no new tasks, in bytes.
    pub min_free_memory_bytes: Option<u64>,
    /// Time that tasks have to stop after SIGTERM, before they get SIGKILL.
    pub kill_after: Duration,
    pub policy: Option<PolicyKind>,
    pub heartbeat: Option<Duration>,
    pub unhealthy_after: Option<Duration>,
    pub lease: Option<Duration>,
    pub wait_for_hosts: Option<Duration>,
    pub quarantine: Option<Duration>,
    pub retries: Option<u32>,
    pub retry_wait: Option<Duration>,
    pub speculates: Option<bool>,
    /// True if results of earlier batches of the same file are kept, as far as they are still the same.
    pub reuses: bool,
}

impl Default for Rules {
    fn default() -> Self {
        Self {
            halt: None,
            start_delay: Duration::ZERO,
            max_load: None,
            min_free_memory_bytes: None,
            kill_after: KILL_AFTER,
            policy: None,
            heartbeat: None,
            unhealthy_after: None,
            lease: None,
            wait_for_hosts: None,
            quarantine: None,
            retries: None,
            retry_wait: None,
            speculates: None,
            reuses: false,
        }
    }
}

impl Rules {
    /// Returns the settings of a cluster with these rules over them.
    pub fn over(&self, scheduler: &Scheduler) -> Scheduler {
        Scheduler {
            policy: self.policy.unwrap_or(scheduler.policy),
            heartbeat: self.heartbeat.unwrap_or(scheduler.heartbeat),
            unhealthy_after: self.unhealthy_after.unwrap_or(scheduler.unhealthy_after),
            lease: self.lease.unwrap_or(scheduler.lease),
            wait_for_hosts: self.wait_for_hosts.or(scheduler.wait_for_hosts),
            quarantine: self.quarantine.unwrap_or(scheduler.quarantine),
            retries: self.retries.or(scheduler.retries),
            retry_wait: self.retry_wait.or(scheduler.retry_wait),
            speculates: self.speculates.unwrap_or(scheduler.speculates),
            ..scheduler.clone()
        }
    }
}
