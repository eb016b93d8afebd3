//! A snapshot of a running batch's progress, written periodically for other processes to read. It is informational: no
//! scheduling decision depends on it.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use std::{fs, io};

use serde::{Deserialize, Serialize};
use titan_config::units::human_duration;
use titan_manager::journal::{HostTraffic, JournalEntry, TimelineEvent};
use titan_manager::{Explanation, HostId, StartedAttempt, TaskCounts, TaskLifecycle};
use titan_proto::id::{AttemptId, JobId, TaskId};

use super::end_marker::EndMarker;
use super::failures::{FailureGroup, FailureGroups};
use super::hints::format_explanation;
use super::host_status::HostStatus;
use super::job_progress::JobList;
use super::naming::TaskNaming;
use super::transfer_progress::{TransferProgress, describe_transfers};

const PROGRESS_FILE: &str = "live.json";
/// A larger progress file is ignored.
const MAX_FILE_BYTES: u64 = 16 << 20;
/// Maximum number of running attempts that are listed for all hosts together.
pub const MAX_LISTED_RUNNING_TASKS: usize = 1_000;
const MAX_LISTED_FAILURE_GROUPS: usize = 100;
/// Maximum number of tasks that are listed for each failure group.
const MAX_LISTED_FAILED_TASKS: usize = 10;

/// A snapshot of a batch's progress.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct BatchProgress {
    /// Total number of tasks.
    pub total: u64,
    /// Whether more tasks may still be added, so that `total` is not final.
    pub is_growing: bool,
    /// The value that `total` will reach, if the batch is growing and its values have been counted.
    pub expected_total: Option<u64>,
    /// Number of tasks in the SCHEDULED state. The next four fields likewise count the tasks in the states that they
    /// name.
    pub scheduled: u64,
    pub running: u64,
    pub completed: u64,
    pub failed: u64,
    pub cancelled: u64,
    /// Number of attempts that were retried.
    pub retries: u64,
    /// Number of completed tasks whose results come from an earlier batch.
    pub reused: u64,
    pub jobs: JobList,
    /// What `jobs` wait for, one phrase per job.
    pub dependency_wait_reasons: Vec<String>,
    /// Time since the batch was started or resumed.
    #[serde(rename = "seconds")]
    pub elapsed_seconds: f64,
    /// Lower and upper estimates of the remaining time, if available.
    #[serde(rename = "left")]
    pub eta_seconds: Option<[f64; 2]>,
    pub workers: Vec<WorkerProgress>,
    /// The upload of inputs from the manager to the hosts, if a large one is in progress.
    pub upload: Option<TransferProgress>,
    /// The download of results from the hosts to the manager, if a large one is in progress.
    pub download: Option<TransferProgress>,
    /// The replicas of the batch's services.
    pub services: Vec<ServiceReplicaProgress>,
    /// The tails of the service logs, for clients that cannot read the log files directly.
    pub logs: Vec<ServiceLogTail>,
    /// Why tasks are waiting, one phrase per reason.
    pub wait_reasons: Vec<Explanation>,
    /// Why the batch currently cannot make progress, as a message for the user. Also listed in `wait_reasons`.
    pub blocked_reason: Option<Explanation>,
    /// The state of the Raft group, if the batch is detached.
    pub group: Option<RaftGroupProgress>,
    pub failures: Vec<FailureSummary>,
    /// The outcome of a finished batch whose results are still on its hosts.
    #[serde(rename = "end")]
    pub end_marker: Option<EndMarker>,
}

/// The state of a detached batch's manager replicas.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftGroupProgress {
    pub leader: Option<String>,
    pub has_quorum: bool,
    /// The manager replicas that are not participating, as (host name, reason) pairs.
    #[serde(rename = "missing")]
    pub unavailable: Vec<(String, String)>,
}

/// The state of a host and the tasks that it is running.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct WorkerProgress {
    pub host: String,
    pub state: HostStatus,
    /// Number of tasks that completed on this host.
    pub completed: u64,
    /// Number of failures on this host that were not caused by a task.
    #[serde(default)]
    pub faults: u64,
    /// Bytes sent to and received from the host.
    #[serde(default)]
    pub traffic: HostTraffic,
    /// The host's last error, if the host is unavailable.
    pub reason: Option<String>,
    pub running: Vec<TaskProgress>,
}

/// The state of one replica of a service.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ServiceReplicaProgress {
    /// Name of the service.
    pub service: String,
    /// The replica's number, starting at 1.
    pub replica: u32,
    pub state: ReplicaState,
    pub host: Option<String>,
    /// The replica's address, if it is ready.
    #[serde(alias = "at")]
    pub address: Option<String>,
    pub restarts: u32,
    /// The reason for the last failure. `None` while the replica is ready.
    pub failure: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ReplicaState {
    Waiting,
    Starting,
    Ready,
    #[serde(rename = "ended")]
    Stopped,
    #[serde(rename = "FAILED")]
    Failed,
}

impl ReplicaState {
    /// Returns the name that is shown to the user.
    pub fn name(self) -> &'static str {
        match self {
            Self::Waiting => "waiting",
            Self::Starting => "starting",
            Self::Ready => "ready",
            Self::Stopped => "stopped",
            Self::Failed => "FAILED",
        }
    }
}

/// The most recent output of a service replica.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ServiceLogTail {
    /// The service's job ID.
    pub job: u32,
    /// The index of the replica's task within the job.
    pub task: u32,
    /// Length of the current log file. It only grows until the log is rotated.
    #[serde(rename = "bytes")]
    pub file_bytes: u64,
    /// The last bytes of the log. Invalid UTF-8 is replaced with question marks.
    #[serde(rename = "end")]
    pub tail: String,
}

/// A running attempt of a task.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TaskProgress {
    /// The job's ID.
    pub job: u32,
    /// The task's index within the job.
    pub task: u32,
    /// The id by which users know the task.
    #[serde(default)]
    pub id: String,
    /// See [`running_batch_label`].
    pub label: String,
    /// The attempt's ID, as text.
    pub attempt: String,
    /// How long the task has been running.
    #[serde(rename = "seconds")]
    pub elapsed_seconds: f64,
}

impl TaskProgress {
    pub fn new(naming: &TaskNaming, task: TaskId, attempt: AttemptId, elapsed: Duration) -> Self {
        Self {
            job: task.job.0,
            task: task.index,
            id: naming.id(task).to_string(),
            label: running_batch_label(naming, task),
            attempt: attempt.to_string(),
            elapsed_seconds: elapsed.as_secs_f64(),
        }
    }

    fn to_attempt(&self, host: HostId) -> Option<StartedAttempt> {
        Some(StartedAttempt {
            task: TaskId { job: JobId(self.job), index: self.task },
            attempt: AttemptId::parse(&self.attempt)?,
            host,
            elapsed: Duration::try_from_secs_f64(self.elapsed_seconds).ok()?,
        })
    }
}

/// Returns a task's name in the released JSON of a running batch, which has a space between the job and the number.
pub fn running_batch_label(naming: &TaskNaming, task: TaskId) -> String {
    naming.id(task).to_string().replace(':', " ")
}

/// A group of tasks that failed for the same reason.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct FailureSummary {
    pub reason: String,
    /// FAILED or CANCELLED.
    pub state: TaskLifecycle,
    pub count: u64,
    /// The labels of the first few tasks in the group.
    #[serde(rename = "tasks")]
    pub task_labels: Vec<String>,
    /// The same tasks.
    #[serde(default)]
    pub task_ids: Vec<TaskId>,
}

impl FailureSummary {
    /// Summarizes the first groups.
    pub fn list(groups: &FailureGroups, task_label: &dyn Fn(TaskId) -> String) -> Vec<Self> {
        let summarize = |group: &FailureGroup| {
            let task_ids = group.first_tasks(MAX_LISTED_FAILED_TASKS);
            Self {
                reason: group.reason.to_string(),
                state: group.state,
                count: group.tasks.len() as u64,
                task_labels: task_ids.iter().map(|task| task_label(*task)).collect(),
                task_ids,
            }
        };
        groups.as_slice().iter().take(MAX_LISTED_FAILURE_GROUPS).map(summarize).collect()
    }
}

impl BatchProgress {
    /// Returns the hosts that may be running tasks, but do not respond.
    pub fn silent_hosts(&self) -> Vec<&str> {
        let is_silent =
            |worker: &&WorkerProgress| matches!(worker.state, HostStatus::Unhealthy | HostStatus::Disconnected);
        self.workers.iter().filter(is_silent).map(|worker| worker.host.as_str()).collect()
    }

    /// Returns the task counts, without the tasks whose values are unread.
    pub fn counts(&self) -> TaskCounts {
        let Self { total, scheduled, running, completed, failed, cancelled, is_growing, .. } = *self;
        TaskCounts { total, scheduled, running, completed, failed, cancelled, is_growing }
    }

    /// Returns the listed attempts. `host_names` is indexed by host ID.
    pub fn running_attempts(&self, host_names: &[String]) -> Vec<StartedAttempt> {
        let mut attempts = Vec::new();
        for worker in self.workers.iter().filter(|worker| !worker.running.is_empty()) {
            if let Some(index) = host_names.iter().position(|name| *name == worker.host) {
                attempts.extend(worker.running.iter().filter_map(|task| task.to_attempt(HostId(index as u32))));
            }
        }
        attempts
    }

    /// Describes the estimate of the remaining time, if there is one.
    pub fn describe_time_left(&self) -> Option<String> {
        // The clamp keeps the estimates between one second and about 30 years.
        let [min, max] =
            self.eta_seconds?.map(|seconds| human_duration(Duration::from_secs(seconds.clamp(1.0, 1e9) as u64)));
        Some(if min == max { format!("about {min} left") } else { format!("{min} to {max} left") })
    }

    /// Describes the transfers in progress.
    pub fn describe_transfers(&self) -> Vec<String> {
        describe_transfers(self.upload, self.download)
    }

    /// Returns the number of tasks that the batch will have in the end, if it is known.
    pub fn final_total(&self) -> Option<u64> {
        if self.is_growing { self.expected_total } else { Some(self.total) }
    }

    /// Formats [`Self::final_total`], or `?` if it is unknown.
    pub fn describe_total(&self) -> String {
        self.final_total().map_or("?".to_owned(), |total| total.to_string())
    }

    /// Completes the commands that the manager suggests, for the user whose copy of the batch is in `batch_dir`.
    #[must_use]
    pub fn with_completed_commands(mut self, batch_dir: &Path) -> Self {
        for reason in self.wait_reasons.iter_mut().chain(&mut self.blocked_reason) {
            *reason = format_explanation(batch_dir, reason).into();
        }
        self
    }

    /// Atomically replaces the progress file in the batch directory.
    pub fn write(&self, batch_dir: &Path) -> io::Result<()> {
        titan_fs::replace_file(&progress_path(batch_dir), &serde_json::to_vec(self)?)
    }

    /// Reads the latest snapshot, if there is one.
    pub fn read(batch_dir: &Path) -> Option<Self> {
        let path = progress_path(batch_dir);
        let is_within_limit = fs::metadata(&path).is_ok_and(|metadata| metadata.len() <= MAX_FILE_BYTES);
        if is_within_limit { super::read_json(&path) } else { None }
    }

    /// Returns a journal entry for each attempt that was running in the last snapshot written by a killed process.
    /// `host_names` is indexed by host ID.
    pub fn orphaned_attempt_entries(batch_dir: &Path, host_names: &[String]) -> Vec<JournalEntry> {
        let modified_at = fs::metadata(progress_path(batch_dir)).and_then(|metadata| metadata.modified()).ok();
        let at_ms =
            modified_at.and_then(|time| time.duration_since(SystemTime::UNIX_EPOCH).ok()).map(|time| time.as_millis());
        let (Some(at_ms), Some(progress)) = (at_ms, Self::read(batch_dir)) else { return Vec::new() };
        let to_entry = |StartedAttempt { task, attempt, host, elapsed }| {
            let event = TimelineEvent::AttemptOrphaned { task, attempt, host, ran_ms: elapsed.as_millis() as u64 };
            JournalEntry::Timeline { event, at_ms: at_ms as u64 }
        };
        progress.running_attempts(host_names).into_iter().map(to_entry).collect()
    }

    /// Removes the progress file once no process is running the batch.
    pub fn remove(batch_dir: &Path) {
        titan_fs::remove_replaced_file(&progress_path(batch_dir));
    }
}

fn progress_path(batch_dir: &Path) -> PathBuf {
    batch_dir.join(PROGRESS_FILE)
}
