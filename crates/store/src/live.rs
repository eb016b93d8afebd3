//! A snapshot of a running batch's progress, written periodically for other processes to read. No decision depends on
//! it.

use std::path::{Path, PathBuf};
use std::time::SystemTime;
use std::{fs, io};

use serde::{Deserialize, Serialize};
use titan_manager::HostId;
use titan_manager::journal::{Aside, Entry, Traffic};
use titan_proto::id::{AttemptId, JobId, TaskId};

use super::ended::EndMark;

/// Name of the file in a batch's directory.
const FILE: &str = "live.json";
/// Longest file that is read, in bytes.
const MAX_BYTES: u64 = 16 << 20;

/// Progress of a batch.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Live {
    pub total: u64,
    pub is_growing: bool,
    pub scheduled: u64,
    pub running: u64,
    pub completed: u64,
    pub failed: u64,
    pub cancelled: u64,
    pub retries: u64,
    /// Time since the batch was begun or resumed.
    pub seconds: f64,
    /// Shortest and longest time until the end, in seconds, as far as that can be guessed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub left: Option<[f64; 2]>,
    pub workers: Vec<LiveWorker>,
    /// Replicas of services.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub services: Vec<LiveReplica>,
    /// Ends of the replicas' logs, where whoever asks can't read the logs themselves.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub logs: Vec<LiveLog>,
    /// Reasons why tasks wait, a clause each.
    pub waits: Vec<String>,
    /// The reason why the batch cannot finish for now, with how long that lasts and how to avoid it. Also in `waits`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub blocked: Option<String>,
    /// The state of the Raft group, if the batch is detached.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<LiveGroup>,
    pub failures: Vec<LiveFailure>,
    /// End of a batch whose results are still on its hosts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub end: Option<EndMark>,
}

/// The manager replicas of a detached batch.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LiveGroup {
    pub leader: Option<String>,
    pub has_quorum: bool,
    /// Replicas that take no part, each with the reason.
    pub missing: Vec<(String, String)>,
}

/// A host, and what it runs.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct LiveWorker {
    pub host: String,
    pub state: String,
    pub completed: u64,
    /// Number of times that something went wrong there that was no task's own fault.
    #[serde(default)]
    pub faults: u64,
    /// Bytes that went there and came from there.
    #[serde(default)]
    pub traffic: Traffic,
    pub reason: Option<String>,
    pub running: Vec<LiveTask>,
}

/// A replica of a service.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct LiveReplica {
    /// Name of the service.
    pub service: String,
    /// Number of the replica, from 1.
    pub replica: u32,
    /// `ready`, or the state of its task.
    pub state: String,
    pub host: Option<String>,
    /// Place where it is reached, if it is ready.
    pub at: Option<String>,
    pub restarts: u32,
    /// Reason of its last failure, unless it is ready.
    #[serde(default)]
    pub failure: Option<String>,
}

/// What a replica has said last.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct LiveLog {
    pub job: u32,
    pub task: u32,
    /// Length of the log's newer file, in bytes. It only grows, until the next file begins.
    pub bytes: u64,
    /// End of the log. Bytes that are no text are question marks.
    pub end: String,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct LiveTask {
    pub job: u32,
    pub task: u32,
    /// Name of the task, for people.
    pub label: String,
    pub attempt: String,
    /// Time for which the task has run.
    pub seconds: f64,
}

/// Failures of one kind.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct LiveFailure {
    pub reason: String,
    pub state: String,
    pub count: u64,
    /// Names of the first of these tasks.
    pub tasks: Vec<String>,
}

impl Live {
    /// Writes the progress into a batch's directory.
    pub fn write(&self, batch: &Path) -> io::Result<()> {
        let temporary = batch.join(format!("{FILE}.new"));
        let text = serde_json::to_vec(self).map_err(io::Error::other)?;
        super::write_file(&temporary, &text).and_then(|()| fs::rename(&temporary, path(batch)))
    }

    /// Reads what was written last, if anything was.
    pub fn read(batch: &Path) -> Option<Self> {
        let path = path(batch);
        let is_short = fs::metadata(&path).is_ok_and(|data| data.len() <= MAX_BYTES);
        is_short.then(|| super::read_json(&path))?
    }

    /// Returns what a killed titan was running when it wrote its progress last, as entries for the journal. `hosts` are the batch's.
    pub fn left_running(batch: &Path, hosts: &[String]) -> Vec<Entry> {
        let written = fs::metadata(path(batch)).and_then(|data| data.modified()).ok();
        let at_ms = written.and_then(|at| at.duration_since(SystemTime::UNIX_EPOCH).ok()).map(|at| at.as_millis());
        let (Some(at_ms), Some(live)) = (at_ms, Self::read(batch)) else { return Vec::new() };
        let entry = |worker: &LiveWorker, running: &LiveTask| {
            let aside = Aside::LeftRunning {
                task: TaskId { job: JobId(running.job), index: running.task },
                attempt: AttemptId::parse(&running.attempt)?,
                host: HostId(hosts.iter().position(|host| *host == worker.host)? as u32),
                ran_ms: (running.seconds * 1e3) as u64,
            };
            Some(Entry::Aside { aside, at_ms: at_ms as u64 })
        };
        let of_host = |worker: &LiveWorker| -> Vec<Entry> {
            worker.running.iter().filter_map(|running| entry(worker, running)).collect()
        };
        live.workers.iter().flat_map(of_host).collect()
    }

    /// Removes the file, because no process works on the batch any more.
    pub fn forget(batch: &Path) {
        let _ = fs::remove_file(path(batch));
    }
}

fn path(batch: &Path) -> PathBuf {
    batch.join(FILE)
}
