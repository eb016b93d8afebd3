//! What the journal stores about a task so that a later batch can reuse its result.

use serde::{Deserialize, Serialize};
use titan_proto::files::BlobId;
use titan_proto::id::{AttemptId, TaskId};

/// What a task was started with. Since batch format 6.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredSignature {
    /// Recognizes the task after a change: a hash of the paths of its outputs, or else of its values.
    pub key: u64,
    /// The task's definition and its own inputs.
    pub parts: PartList,
    /// A hash of the inputs that all tasks of the job share.
    pub shared_inputs: Option<BlobId>,
    /// Where the task runs.
    pub workdir: WorkdirKind,
}

/// A hash of several things, with a short hash of each to explain a difference.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartList {
    /// Covers all parts, including omitted ones.
    pub hash: TaskIdentity,
    /// The parts, in ascending order.
    pub parts: Vec<(SignaturePart, u64)>,
    /// False if the files were too many to list.
    pub has_all_files: bool,
}

/// Something that affects a task's result.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum SignaturePart {
    /// The command, its interpreter, its setup script, its working directory and the path of its stdin.
    Command,
    /// The paths of the declared outputs.
    Outputs,
    /// The environment variable with this name.
    Variable(Vec<u8>),
    /// The definition of the service with this name.
    Service(String),
    /// The installed Python environment.
    PythonEnvironment,
    /// The files in a copy of the project that a predecessor has written in an earlier run, but not in this one.
    OldOutputs,
    /// The content of the file at this path.
    File(Vec<u8>),
    /// The solution of the conda environment.
    CondaEnvironment,
    /// The paths that `{inputs}` stands for, in order. Since batch format 7.
    InputOrder,
    /// Present if the script runs in the default Bash of batch files. Since batch format 7.
    DefaultBash,
}

/// The kind of directory in which a task runs, and in which it leaves the files that it does not declare.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum WorkdirKind {
    /// The project directory.
    Project,
    /// A directory of the host that outlives the task.
    Host,
    /// A new directory for each attempt.
    Scratch,
}

/// The state, after a task has completed, of the local files that its command names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum NamedFilesCheck {
    /// The task has seen these files, or has created them.
    Unchanged(PartList),
    /// It is unknown which version of the file at this path the task has seen.
    Changed(Vec<u8>),
}

/// Identifies a batch, even after its ID has been given to another one.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BatchKey {
    /// When the batch was created, in Unix milliseconds.
    pub started_at_ms: u64,
    /// The batch's ID.
    pub id: String,
}

/// The attempt that made a result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResultOrigin {
    /// The batch in which the attempt ran.
    pub batch: BatchKey,
    /// The task in that batch.
    pub task: TaskId,
    /// `None` if an earlier release has reused the result, and has not recorded where it came from.
    pub attempt: Option<AttemptId>,
    /// When the task finished, in Unix milliseconds.
    pub ran_at_ms: u64,
    /// The name of the host on which a task without outputs may have left files, and the kind of their directory.
    pub left_files_on: Option<(String, WorkdirKind)>,
}

/// A hash of a task's definition: the first half of a SHA-256. This is enough to distinguish tasks, unless a collision
/// is crafted deliberately.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TaskIdentity(pub [u8; 16]);

impl TaskIdentity {
    /// Truncates a SHA-256 to an identity.
    pub fn from_sha256(sha256: BlobId) -> Self {
        Self(*sha256.0.first_chunk().expect("a SHA-256 has 32 bytes"))
    }
}

/// Short hashes of the parts of a [`TaskIdentity`], as batch format 5 stores them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskFingerprint {
    /// Recognizes the task after a change: the paths of its outputs, or else its values.
    pub key: u64,
    /// The command, its interpreter and its setup script.
    pub command: u32,
    /// The environment variables and services.
    pub environment: u32,
    /// The task's own inputs, and the files that its script names.
    pub files: u32,
}
