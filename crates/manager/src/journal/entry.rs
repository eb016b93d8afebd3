//! Entries of a batch's journal.

use std::collections::BTreeMap;

use std::ops::AddAssign;

use serde::{Deserialize, Serialize};
use titan_proto::files::BlobId;
use titan_proto::id::{AttemptId, Epoch, JobId, TaskId};
use titan_proto::message::RetainedFiles;

use super::outputs::{CommittedFile, OutputNote};
use super::rows::RowChunk;
use super::signature::{NamedFilesCheck, ResultOrigin, StoredSignature, TaskFingerprint, TaskIdentity};
use crate::control::RequestId;
use crate::effect::{BatchCompletion, ManagerRecord, WasteReason};
use crate::event::HostId;

/// Maximum number of files in one entry. A task with more output files uses several entries.
pub const MAX_ENTRY_FILES: usize = 500;

/// An entry in a batch's journal. Timestamps are Unix milliseconds on the clock of the machine that wrote the entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum JournalEntry {
    /// A manager has started or resumed the batch.
    ManagerStarted {
        epoch: Epoch,
        boot: BootId,
        /// Names of all hosts that the batch has ever had, indexed by host ID.
        host_names: Vec<String>,
        jobs: Vec<JobDisplayInfo>,
        /// Hash of the batch's task definitions. It is the same for all managers of the batch.
        plan_hash: BlobId,
        /// Whether this manager reruns FAILED tasks.
        should_retry_failed: bool,
        at_ms: u64,
    },
    /// A record that the manager has emitted.
    Manager { record: ManagerRecord, at_ms: u64 },
    /// The parameter values of a task were read from their source.
    ValuesRead { task: TaskId, values: Vec<Vec<u8>> },
    /// The hash of a task's command, inputs and declared outputs. Formats up to 5 have it for [`Self::TaskSigned`].
    TaskIdentified { task: TaskId, identity: TaskIdentity },
    /// A task will run again, because its result was lost before it was reported.
    Reopened { task: TaskId },
    /// Some of a task's output files were committed. The files are listed in order.
    FilesCommitted { task: TaskId, files: Vec<CommittedFile> },
    /// A task's outcome has been fully reported: printed, logged and written to any result files.
    TaskReported { task: TaskId },
    /// A manager has exited.
    ManagerExited {
        completion: BatchCompletion,
        /// Exit code of the `titan` process.
        exit_code: u8,
        /// Whether the batch has no work left to resume.
        is_final: bool,
        at_ms: u64,
    },
    /// A download from a detached batch has reached these positions in the batch's replicated log: one for task
    /// results, and one for journal entries.
    Downloaded { results_position: u64, entries_position: u64 },
    /// Continues the job list of the preceding [`JournalEntry::ManagerStarted`] if it did not fit into one frame.
    /// [`super::read`] merges it into the preceding entry.
    MoreJobs(Vec<JobDisplayInfo>),
    /// A service was updated. `definition` is serialized, and opaque to the manager.
    ServiceUpdated { job: JobId, definition: Vec<u8> },
    /// An informational event. It appears in reports, but does not affect scheduling.
    Timeline { event: TimelineEvent, at_ms: u64 },
    /// The user has asked to cancel the batch.
    CancelRequested,
    /// A service's input files have changed, and now have this digest.
    ServiceFilesChanged { job: JobId, digest: BlobId },
    /// The user has added a host. If its name is new, it is appended to the host names of
    /// [`JournalEntry::ManagerStarted`].
    HostAdded(AddedHost),
    /// Information about a task's outputs beyond [`JournalEntry::FilesCommitted`].
    Output(OutputNote),
    /// Committed entries are missing before this one, and the user has chosen to continue without them.
    EntriesLost,
    /// Rows of a job that fans out at run time.
    RowsRead(RowChunk),
    /// Accompanies [`JournalEntry::TaskIdentified`]. If the task is reused, `ran_at_ms` is when its result was made.
    TaskFingerprinted { task: TaskId, fingerprint: TaskFingerprint, ran_at_ms: Option<u64> },
    /// An attempt of a task starts with this signature, or is reused with it.
    TaskSigned { task: TaskId, signature: Box<StoredSignature> },
    /// A task does not run, because an earlier result is used.
    TaskReused { task: TaskId, origin: Box<ResultOrigin> },
    /// Omitted if the task's command names no local file.
    NamedFilesChecked { task: TaskId, check: NamedFilesCheck },
    /// The files and notes that were journaled for a completed task are void, because its result is committed again.
    OutputsWithdrawn { task: TaskId },
    /// The locale variables with which all tasks run. Since batch format 7.
    LocaleChosen { variables: BTreeMap<String, String> },
}

/// A host that was added while the batch ran.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddedHost {
    /// The request that added the host.
    pub request: RequestId,
    /// The name of the host.
    pub name: String,
    /// The host's serialized settings, which are opaque to the manager.
    pub settings: Vec<u8>,
    /// The serialized contact details of the host's daemon, for the manager replicas. Empty unless the batch is
    /// detached.
    pub daemon: Vec<u8>,
    /// When the host was added.
    pub at_ms: u64,
}

impl AddedHost {
    /// Appends the host to a batch's host names, unless it is already listed. Returns its ID.
    pub fn add_to(&self, host_names: &mut Vec<String>) -> HostId {
        let existing_index = host_names.iter().position(|name| *name == self.name);
        HostId(existing_index.unwrap_or_else(|| {
            host_names.push(self.name.clone());
            host_names.len() - 1
        }) as u32)
    }
}

/// Identifies the system boot during which a manager wrote its entries. Unsynced entries do not survive a reboot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub enum BootId {
    /// The operating system provides no boot ID.
    #[default]
    Unknown,
    /// The boot ID of the manager's machine.
    Machine(String),
    /// The journal is replicated, so a reboot loses nothing.
    Replicated,
}

impl BootId {
    /// The stored form of [`BootId::Replicated`]. It is part of the journal format.
    const REPLICATED: &str = "deputies";
}

impl From<&str> for BootId {
    fn from(text: &str) -> Self {
        match text {
            "" => Self::Unknown,
            Self::REPLICATED => Self::Replicated,
            id => Self::Machine(id.to_owned()),
        }
    }
}

impl From<String> for BootId {
    fn from(text: String) -> Self {
        text.as_str().into()
    }
}

impl From<BootId> for String {
    fn from(boot: BootId) -> Self {
        match boot {
            BootId::Unknown => Self::new(),
            BootId::Machine(id) => id,
            BootId::Replicated => BootId::REPLICATED.to_owned(),
        }
    }
}

/// An informational event that cannot be derived from the other entries.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum TimelineEvent {
    /// The current reasons why tasks are waiting, each as a clause for display.
    WaitReasons(Vec<String>),
    /// A host has become unreachable.
    HostUnreachable(HostId),
    /// A host was quarantined after repeated faults.
    HostQuarantined(HostId),
    /// An unreachable or quarantined host is available again.
    HostAvailable(HostId),
    /// A host has started a speculative attempt of a straggler.
    SpeculativeAttempt(HostId),
    /// A host has joined with this number of slots.
    HostJoined { host: HostId, slots: u32 },
    /// Bytes transferred to and from a host since the previous such event.
    BytesTransferred { host: HostId, traffic: HostTraffic },
    /// An attempt has ended after `ran_ms` without completing its task.
    AttemptWasted { task: TaskId, attempt: AttemptId, host: HostId, ran_ms: u64, reason: WasteReason },
    /// An attempt had been running for `ran_ms` when Titan was killed. If it continued to run, later entries record its
    /// outcome.
    AttemptOrphaned { task: TaskId, attempt: AttemptId, host: HostId, ran_ms: u64 },
    /// A host has retained an attempt's files for `titan fetch`.
    FilesRetained { host: HostId, files: RetainedFiles },
    /// A host has sent a warning for the user.
    Warning { host: HostId, text: String },
    /// A task left processes of these programs running. Only the first such task of a batch is logged.
    StrayProcesses { host: HostId, task: TaskId, program_names: String },
    /// The remaining values of a job cannot be read. The batch stops once its existing tasks have finished.
    FeedFailed { reason: String },
    /// A task that may have side effects has started again, because an attempt that had started was lost.
    RunsAgain { task: TaskId },
    /// An attempt was given a checkpoint of an earlier attempt.
    CheckpointRestored { task: TaskId, attempt: AttemptId },
    /// Some of the rows that were read from the outputs of a job were probably not meant as tasks.
    RowsWarning { text: String },
    /// A host has lost a part of what completed tasks produced, which fails the batch. Since batch format 7.
    ResultsLost { host: HostId, text: String },
}

/// The number of bytes transferred between Titan and a host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostTraffic {
    /// Bytes sent to the host.
    pub sent_bytes: u64,
    /// Bytes received from the host.
    pub received_bytes: u64,
}

impl AddAssign for HostTraffic {
    fn add_assign(&mut self, other: Self) {
        self.sent_bytes = self.sent_bytes.saturating_add(other.sent_bytes);
        self.received_bytes = self.received_bytes.saturating_add(other.received_bytes);
    }
}

impl HostTraffic {
    /// Returns the sum of both directions.
    pub fn total_bytes(self) -> u64 {
        self.sent_bytes.saturating_add(self.received_bytes)
    }
}

impl JournalEntry {
    /// Splits an entry that is too long for one frame into two equivalent entries. Returns `None` if it cannot be
    /// split.
    pub fn split_in_half(&self) -> Option<[Self; 2]> {
        let (Self::ManagerStarted { jobs, .. } | Self::MoreJobs(jobs)) = self else { return None };
        let (first, rest) = jobs.split_at(jobs.len() / 2);
        let mut first_half = self.clone();
        if let Self::ManagerStarted { jobs, .. } | Self::MoreJobs(jobs) = &mut first_half {
            jobs.truncate(first.len());
        }
        (!first.is_empty()).then(|| [first_half, Self::MoreJobs(rest.to_vec())])
    }

    /// Merges `next` into this entry if it is a continuation. Otherwise returns `next` unchanged.
    pub(super) fn try_merge(&mut self, next: Self) -> Option<Self> {
        match (self, next) {
            (Self::ManagerStarted { jobs, .. }, Self::MoreJobs(more_jobs)) => {
                jobs.extend(more_jobs);
                None
            }
            (_, next) => Some(next),
        }
    }
}

/// The information needed to show a job's tasks by name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobDisplayInfo {
    /// The job's name.
    pub name: String,
    /// Number of consecutive tasks that form a group. Users see the tasks numbered by group.
    pub group_size: u32,
}
