//! Tasks that run a command: what they run, and how their process ended. Words, paths and values are bytes, because
//! what a person typed isn't always UTF-8.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::files::{BlobId, FileSet, OutputPattern};
use crate::service::Service;
pub use crate::word::{Blank, Word};

/// Line of sh between a setup script and the lines after it. It exits if the last command of the setup has failed.
pub const SETUP_CHECK: &[u8] = b"\ncase $? in 0) ;; *) exit ;; esac\n";

/// Variable that tells a setup where its copy of the shared inputs is.
pub const SETUP_DIRECTORY: &str = "TITAN_SETUP_DIR";
/// Variable that tells a setup where the job's Python environment is.
pub const VENV_DIRECTORY: &str = "TITAN_VENV";
/// Variable that tells a Python environment where the task's copy of the project is.
pub const PROJECT_DIRECTORY: &str = "TITAN_PROJECT_DIR";
/// Variable that lists the GPUs that tasks may use on a host.
pub const GPU_LIST: &str = "TITAN_GPUS";
/// Name of the resource that stands for a whole GPU.
pub const GPU_RESOURCE: &str = "gpu";
/// One GPU, in the unit of [`CommandJob::gpu_thousandths`].
pub const WHOLE_GPU: u32 = 1_000;
/// Path in the task directory at which the previous attempt's checkpoint arrives, as an archive.
pub const CHECKPOINT_ARCHIVE: &[u8] = b".titan-checkpoint";
/// Path of the entries that are not files in the task directory: their contents, in order, are the task's stdin.
pub const STDIN_CHUNK: &[u8] = b".titan-stdin-chunk";
/// Path of a symlink entry that is not created in the task directory. It points a local agent to the store that has the
/// inputs whose files were replaced in the meantime.
pub const VERSION_STORE: &[u8] = b".titan-version-store";

/// Identifies a project directory across batches, so that a host can update its last copy instead of making a new one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectId(pub u64);

/// A file or directory that is passed from one attempt of a task to the next.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    /// Its path in the task directory.
    pub path: Vec<u8>,
    /// Time between two saves while the task runs, in ms.
    pub interval_ms: u64,
}

/// Value of an environment variable, or a script that sets some. It may hold a password, so only tasks see it and no log shows it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret<T = Vec<u8>>(pub T);

impl<T> fmt::Debug for Secret<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("…")
    }
}

/// Settings that all tasks of a command job share.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommandJob {
    /// Name of the job, which is passed on to its tasks.
    pub name: String,
    /// Variables added to the agent's own environment, in order. A later value replaces an earlier one.
    pub env: Vec<(Vec<u8>, Secret<Word>)>,
    /// Script that each agent runs once under `sh` before its first task of the job. Tasks get the environment that it leaves.
    pub setup: Option<Secret>,
    /// True if the setup gets a copy of the job's shared inputs, in the directory that [`SETUP_DIRECTORY`] names.
    pub setup_has_inputs: bool,
    /// The synced project, if the job has one. Of its outputs, only the files that a task has created or changed are sent.
    pub project: Option<ProjectId>,
    /// The hash of the dependency files, if the job has a Python environment. It is already installed on the host.
    pub venv: Option<BlobId>,
    /// Folder in which tasks run.
    pub workdir: Workdir,
    /// Longest time that a task may run, in ms; 0: no limit.
    pub timeout_ms: u64,
    /// Time between SIGTERM and SIGKILL when a task is ended, in ms.
    pub kill_after_ms: u64,
    /// Number added to the niceness of tasks.
    pub nice: i32,
    /// Cores that a task asks for and is kept on; 0: it asks for none.
    pub cpus: u32,
    /// Resident memory at which a task's process tree is ended, in bytes; 0: no limit.
    pub memory_bytes: u64,
    /// Counted resources that a task asks for, by name.
    pub resources: Vec<(String, u32)>,
    /// GPUs that a task asks for, in thousandths of a device.
    pub gpu_thousandths: u32,
    /// True if the output of tasks is wanted; otherwise it goes to /dev/null.
    pub captures: bool,
    /// Rules for a command that runs as long as others need it. None: it runs to its end.
    pub service: Option<Box<Service>>,
    /// Names of services that the tasks need.
    pub needs: Vec<String>,
}

/// Folder in which a command's tasks run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Workdir {
    /// The working directory of the agent.
    #[default]
    Inherited,
    /// This folder on the host.
    Folder(Vec<u8>),
    /// A fresh folder for each attempt, which is removed with the attempt.
    Scratch,
}

/// The command that one task of a job runs, with its environment and files.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommandTask {
    /// The program and its arguments; never empty.
    pub words: Vec<Word>,
    /// Number of the task as people and the task itself know it, from 1.
    pub number: u64,
    /// Variables added to the environment after those of the job.
    pub env: Vec<(Vec<u8>, Secret<Word>)>,
    /// Folder on the host in which the task runs; None: the folder that its job names.
    pub folder: Option<Vec<u8>>,
    /// File on the host that is the task's stdin; None: /dev/null.
    pub stdin: Option<Vec<u8>>,
    /// Input files that are put into the task's folder before it starts. Their entries are sent before the task.
    pub inputs: Vec<FileSet>,
    /// Output files that the task has to leave in its folder.
    pub outputs: Vec<OutputPattern>,
    /// The task's checkpoint, if it has one.
    pub checkpoint: Option<Checkpoint>,
}

/// Exit status and resource use of a process that has ended.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessEnd {
    /// Its exit code, if it exited.
    pub exit: Option<i32>,
    /// The signal that ended it, if one did.
    pub signal: Option<i32>,
    /// Time from its start to its end, in µs.
    pub wall_us: u64,
    /// Time on processors, its waited-for children included, in µs.
    pub cpu_us: u64,
    /// Most resident memory of it or of one of its waited-for children, in bytes.
    pub max_rss_bytes: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_shows_no_value_of_a_variable() {
        assert_eq!(format!("{:?}", (b"A", Secret(b"hunter2".to_vec()))), "([65], …)");
    }
}
