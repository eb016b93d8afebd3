//! Entries of a batch's journal.

use std::ops::AddAssign;

use serde::{Deserialize, Serialize};
use titan_proto::files::BlobId;
use titan_proto::id::{AttemptId, Epoch, JobId, TaskId};
use titan_proto::message::KeptFiles;

use crate::control::RequestId;
use crate::effect::{Record, Verdict};
use crate::event::HostId;

/// Most files in one entry. The files of a task that has left more take several entries.
pub const MAX_ENTRY_FILES: usize = 500;

/// Something that has happened, or is about to. Times are Unix milliseconds, by the clock of the machine that wrote the entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a field without a comment is what it is called")]
pub enum Entry {
    /// A manager begins to work on the batch.
    Began {
        epoch: Epoch,
        boot: Boot,
        /// Names of all hosts that the batch has ever had. A host's id is its place here.
        hosts: Vec<String>,
        jobs: Vec<JobName>,
        /// Hash of what the tasks of the batch are. All managers of the batch have the same.
        plan: BlobId,
        /// True if tasks that have FAILED are tried again.
        retries_failed: bool,
        at_ms: u64,
    },
    /// The manager has something to keep.
    Manager { record: Record, at_ms: u64 },
    /// A task is made of these values, which have been read from their source.
    Taken { task: TaskId, values: Vec<Vec<u8>> },
    /// A task has this hash of what it runs, what it is given and what it is to leave.
    Identified { task: TaskId, identity: Identity },
    /// A task runs again, because its result is lost and nobody was told of it.
    Reopened { task: TaskId },
    /// Some of the files that a task has left are in their places. The files come in order.
    Placed { task: TaskId, files: Vec<PlacedFile> },
    /// Everything about the end of a task has been told: printed, logged, written.
    Told { task: TaskId },
    /// A manager has come to its end.
    Ended {
        verdict: Verdict,
        /// Exit code of titan.
        exit_code: u8,
        /// True if nothing is left to resume.
        is_final: bool,
        at_ms: u64,
    },
    /// Part of the replicated log has been downloaded: results up to position `from`, entries up to `until`.
    Downloaded { from: u64, until: u64 },
    /// More jobs of the [`Entry::Began`] before this entry, where one frame couldn't hold all. It exists only in the
    /// file: readers get these jobs as part of [`Entry::Began`].
    Jobs(Vec<JobName>),
    /// A service runs otherwise from now on. The bytes describe it, and only the engine reads them.
    Changed { job: JobId, service: Vec<u8> },
    /// Something on which no decision rests. Only reports read it.
    Aside { aside: Aside, at_ms: u64 },
    /// The user has asked to cancel the batch.
    CancelRequested,
    /// The input files of a service have this digest from now on.
    ServiceFiles { job: JobId, digest: BlobId },
    /// The user has added a host. A new name is appended to the hosts of [`Entry::Began`].
    HostAdded(AddedHost),
    /// Something that [`Entry::Placed`] does not say about the outputs of a task.
    Output(OutputNote),
}

/// A fact about one path among a task's outputs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutputNote {
    /// The task.
    pub task: TaskId,
    /// The local path.
    pub path: Vec<u8>,
    /// The fact.
    pub kind: NoteKind,
}

/// The kinds of [`OutputNote`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum NoteKind {
    /// The file was saved under another name, because of a conflict.
    Renamed {
        /// Where it is instead.
        saved_as: Vec<u8>,
        /// The path that was taken: its own, or that of a file that it belongs with.
        taken: Vec<u8>,
        /// The task that wrote that path first; `None` if the file is the user's.
        other: Option<TaskId>,
    },
    /// The file is not in the project, because something is in the way.
    Unplaced {
        /// See [`PlacedFile::anchor`].
        anchor: u32,
        /// What it is.
        content: PlacedContent,
        /// What is in the way.
        reason: String,
    },
    /// Further tasks of the job for which the same holds need not log it.
    Remark(Remark),
    /// The path is in a cache, which successors get but the project does not.
    Cached(PlacedContent),
    /// The task left the file or directory with these attributes. They are logged if the batch has dependencies, since
    /// versions with the same content share one stored copy.
    Attributes(Attributes),
}

/// What a version of a file has beside its content.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attributes {
    /// The permission bits.
    pub mode: u32,
    /// The modification time, since the Unix epoch.
    pub mtime_ns: i64,
}

/// A way in which a path may differ from what the user expects of a local run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Remark {
    /// Independent tasks wrote it, and one version stands for all.
    Shared,
    /// The task deleted it, but the local file stays.
    Deleted,
    /// It is a declared output that was only sent to the task.
    NotWritten,
    /// It is the glob pattern of a declared output that may also cover older files.
    Collection,
    /// It is an output of a predecessor, and the task got it with an edit of the user.
    Edited,
    /// It is a cache in which independent predecessors of the task have changed the same files.
    ContestedCache,
    /// It replaced an executable file that the task was not given, and is not executable locally or for successors.
    NotExecutable,
    /// The task has set its mode, and a local run could have left it with another one.
    UncertainMode,
}

/// A host that was added while the batch ran.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddedHost {
    /// The request that added it.
    pub request: RequestId,
    /// Its name.
    pub name: String,
    /// Its settings, which only the engine reads.
    pub settings: Vec<u8>,
    /// How the manager replicas reach its daemon. Empty unless the batch is detached.
    pub daemon: Vec<u8>,
    /// When it was added.
    pub at_ms: u64,
}

impl AddedHost {
    /// Adds the host to a batch's host names, unless it has been there before. Returns its ID.
    pub fn add_to(&self, names: &mut Vec<String>) -> HostId {
        let known = names.iter().position(|name| *name == self.name);
        HostId(known.unwrap_or_else(|| {
            names.push(self.name.clone());
            names.len() - 1
        }) as u32)
    }
}

/// The boot during which a manager wrote its entries. Entries that were not synced survive only within one boot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub enum Boot {
    /// The operating system provides no boot id.
    #[default]
    Unknown,
    /// The boot id of the manager's machine.
    Machine(String),
    /// The journal is replicated, so a reboot loses nothing.
    Replicated,
}

impl Boot {
    /// The stored form of [`Boot::Replicated`]. It is part of the journal format.
    const REPLICATED: &str = "deputies";
}

impl From<&str> for Boot {
    fn from(stored: &str) -> Self {
        match stored {
            "" => Self::Unknown,
            Self::REPLICATED => Self::Replicated,
            id => Self::Machine(id.to_owned()),
        }
    }
}

impl From<String> for Boot {
    fn from(stored: String) -> Self {
        stored.as_str().into()
    }
}

impl From<Boot> for String {
    fn from(boot: Boot) -> Self {
        match boot {
            Boot::Unknown => Self::new(),
            Boot::Machine(id) => id,
            Boot::Replicated => Boot::REPLICATED.to_owned(),
        }
    }
}

/// Something that is worth telling of a batch, and that the other entries don't say.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a field without a comment is what it is called")]
pub enum Aside {
    /// From now on tasks wait for these reasons, a clause each.
    Waits(Vec<String>),
    /// A host can't be reached.
    Away(HostId),
    /// A host gets no tasks for a while, because it has failed too often.
    Quarantined(HostId),
    /// A host takes part again.
    Back(HostId),
    /// A host tries a task that takes long elsewhere.
    Helps(HostId),
    /// A host has joined, and may run that many tasks at once.
    Slots { host: HostId, slots: u32 },
    /// This much more has gone to a host, and come from it.
    Moved { host: HostId, traffic: Traffic },
    /// An attempt that ran for `ran_ms` has ended, and its task isn't COMPLETED by it.
    InVain { task: TaskId, attempt: AttemptId, host: HostId, ran_ms: u64, why: Why },
    /// An attempt had run for `ran_ms` when titan was killed. It may have gone on, and then other entries tell of its end.
    LeftRunning { task: TaskId, attempt: AttemptId, host: HostId, ran_ms: u64 },
    /// A host keeps files of an attempt, for `titan fetch`.
    KeptFiles { host: HostId, files: KeptFiles },
    /// A host has sent a warning for the user.
    Warning { host: HostId, text: String },
    /// A task left processes with these names running. Only the first such task of a batch is logged.
    StrayProcesses { host: HostId, task: TaskId, names: String },
}

/// Reason why an attempt ran in vain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Why {
    /// It failed.
    Failed,
    /// It was lost with its host's agent.
    Lost,
    /// The batch, or its task, was stopped.
    Stopped,
    /// Another attempt at its task was faster.
    Slower,
}

/// Bytes between titan and a host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Traffic {
    /// Bytes that went to the host.
    pub sent_bytes: u64,
    /// Bytes that came from it.
    pub received_bytes: u64,
}

impl AddAssign for Traffic {
    fn add_assign(&mut self, more: Self) {
        self.sent_bytes = self.sent_bytes.saturating_add(more.sent_bytes);
        self.received_bytes = self.received_bytes.saturating_add(more.received_bytes);
    }
}

impl Traffic {
    /// Returns all bytes, whichever way they went.
    pub fn bytes(self) -> u64 {
        self.sent_bytes.saturating_add(self.received_bytes)
    }
}

impl Entry {
    /// Returns true if a release that writes this batch format, 3 or later, can read the entry.
    pub fn exists_in_format(&self, format: u8) -> bool {
        let is_from_format_4 = match self {
            Self::Manager { record, .. } => matches!(record, Record::Saved(_)),
            Self::Aside { aside, .. } => matches!(aside, Aside::StrayProcesses { .. }),
            Self::Placed { files, .. } => files.iter().any(|file| {
                matches!(
                    file.content,
                    PlacedContent::Symlink(_)
                        | PlacedContent::UnchangedSymlink(_)
                        | PlacedContent::UnchangedDirectory
                        | PlacedContent::Deleted
                )
            }),
            entry => matches!(entry, Self::Output(_)),
        };
        format >= 4 || !is_from_format_4
    }

    /// Splits an entry that is too long for one frame into two that say the same. None: it can't be split.
    pub fn halves(&self) -> Option<[Self; 2]> {
        let (Self::Began { jobs, .. } | Self::Jobs(jobs)) = self else { return None };
        let (first, rest) = jobs.split_at(jobs.len() / 2);
        let mut shorter = self.clone();
        if let Self::Began { jobs, .. } | Self::Jobs(jobs) = &mut shorter {
            jobs.truncate(first.len());
        }
        (!first.is_empty()).then(|| [shorter, Self::Jobs(rest.to_vec())])
    }

    /// Joins the next entry to this one if it belongs to it. Otherwise returns the next entry.
    pub(super) fn join(&mut self, next: Self) -> Option<Self> {
        match (self, next) {
            (Self::Began { jobs, .. }, Self::Jobs(more)) => {
                jobs.extend(more);
                None
            }
            (_, next) => Some(next),
        }
    }
}

/// Hash of what a task is: the first half of a SHA-256. That is enough to tell tasks apart, as long as nobody makes two alike on purpose.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Identity(pub [u8; 16]);

impl Identity {
    /// Makes the identity of a task from its SHA-256.
    pub fn of(sha256: BlobId) -> Self {
        Self(*sha256.0.first_chunk().expect("it is longer"))
    }
}

/// Names that people use for the tasks of a job.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobName {
    /// The job's name.
    pub name: String,
    /// Number of tasks that belong together as a group.
    pub group: u32,
}

/// A file, link or folder that is in its place. Paths are bytes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlacedFile {
    /// Its path, below the batch's folder or absolute.
    pub path: Vec<u8>,
    /// Length of the path before the file's place in a task's folder, in bytes.
    pub anchor: u32,
    /// Kind and content.
    pub content: PlacedContent,
}

/// Kind and content of something that is in its place.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum PlacedContent {
    /// A file of that content.
    File(BlobId),
    /// A symlink with an unknown target, as formats up to 3 have it.
    Link,
    /// A folder.
    Folder,
    /// A file of that content, which the task was given and has not changed. Another task's version replaces it.
    UnchangedInput(BlobId),
    /// A symlink, with the hash of its target.
    Symlink(BlobId),
    /// Like [`Self::UnchangedInput`], for a symlink.
    UnchangedSymlink(BlobId),
    /// An input that the task has deleted. The local file stays, but the task's successors do not get it.
    Deleted,
    /// Like [`Self::UnchangedInput`], for a directory.
    UnchangedDirectory,
}

impl PlacedContent {
    /// Returns the hash of a file or symlink. It is zero for [`Self::Link`].
    pub fn blob(self) -> Option<BlobId> {
        match self {
            Self::File(blob) | Self::UnchangedInput(blob) | Self::Symlink(blob) | Self::UnchangedSymlink(blob) => {
                Some(blob)
            }
            Self::Link => Some(BlobId::default()),
            Self::Folder | Self::UnchangedDirectory | Self::Deleted => None,
        }
    }

    /// Returns true for a symlink.
    pub fn is_symlink(self) -> bool {
        matches!(self, Self::Link | Self::Symlink(_) | Self::UnchangedSymlink(_))
    }

    /// Returns true for a directory.
    pub fn is_directory(self) -> bool {
        matches!(self, Self::Folder | Self::UnchangedDirectory)
    }

    /// Returns true for an input that is among the outputs although the task has not changed it.
    pub fn is_unchanged(self) -> bool {
        matches!(self, Self::UnchangedInput(_) | Self::UnchangedSymlink(_) | Self::UnchangedDirectory)
    }
}
