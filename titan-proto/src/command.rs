//! Jobs and tasks that run a command, and the exit status of their processes.
//!
//! Arguments, paths and environment variables are byte strings, because user input is not always valid UTF-8.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

pub use crate::command_arg::{AgentPlaceholder, CommandArg};
use crate::files::{BlobId, FileSetId, OutputPattern};
use crate::service::ServiceConfig;

/// Shell code that is appended to a setup script. It exits the shell if the script's last command failed.
pub const SETUP_STATUS_CHECK: &[u8] = b"\ncase $? in 0) ;; *) exit ;; esac\n";

/// Environment variable that points a setup script to its copy of the inputs that all tasks of the job share.
pub const SETUP_DIR_ENV: &str = "TITAN_SETUP_DIR";
/// Environment variable that points a setup script to the job's Python environment.
pub const VENV_DIR_ENV: &str = "TITAN_VENV";
/// Environment variable that points a setup script to the job's conda environment.
pub const CONDA_DIR_ENV: &str = "TITAN_CONDA";
/// The file in a conda environment that a setup script sources to activate the environment.
pub const CONDA_ACTIVATION_FILE: &str = ".titan-activate";
/// Environment variable with the path of the task's copy of the project. Set for jobs with an environment.
pub const PROJECT_DIR_ENV: &str = "TITAN_PROJECT_DIR";
/// Environment variable that sets where an agent creates task directories. It may start with `~/`.
pub const SCRATCH_DIR_ENV: &str = "TITAN_SCRATCH";
/// Environment variable that is set for an agent whose disk is deleted with it, as in a pod. Such an agent sends the
/// files of a completed task that declares no outputs, instead of retaining them.
pub const EPHEMERAL_HOST_ENV: &str = "TITAN_AGENT_EPHEMERAL";
/// Environment variable that lists the GPUs available to tasks on a host.
pub const GPU_LIST_ENV: &str = "TITAN_GPUS";
/// Name of the resource through which a task requests whole GPUs.
pub const GPU_RESOURCE: &str = "gpu";
/// One GPU, in the unit of [`CommandJob::gpu_thousandths`].
pub const THOUSANDTHS_PER_GPU: u32 = 1_000;
/// Reserved input path of the archive that contains the previous attempt's checkpoint.
pub const CHECKPOINT_ARCHIVE_PATH: &[u8] = b".titan-checkpoint";
/// Reserved input path for stdin data. Entries with this path are not created as files: their contents are concatenated
/// to form the task's stdin.
pub const STDIN_CHUNK_PATH: &[u8] = b".titan-stdin-chunk";
/// Reserved input path of a symlink entry that is not created in the task directory.
///
/// The link's target is the directory in which the manager stores past versions of input files. An agent on the
/// manager's machine reads an input from there if the original file has been replaced.
pub const VERSION_STORE_PATH: &[u8] = b".titan-version-store";
/// How long an idle persistent worker may take to exit after its stdin was closed.
pub const WORKER_EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Identifies a project directory across batches, so that a host can update its previous copy instead of creating a new
/// one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectId(pub u64);

/// A file or directory that is passed from one attempt of a task to the next.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointConfig {
    /// Path relative to the task directory.
    pub path: Vec<u8>,
    /// Interval between saves while the task runs.
    pub interval_ms: u64,
}

/// An environment variable's value or a setup script. Either may contain a password, so the `Debug` output is redacted
/// to keep it out of logs.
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
    /// Job name, which is exposed to tasks.
    pub name: String,
    /// Variables to add to the agent's environment. Later values override earlier ones.
    pub env: Vec<(Vec<u8>, Secret<CommandArg>)>,
    /// Script that each agent runs once, before its first task of the job. Tasks inherit the resulting environment.
    pub setup: Option<Secret>,
    /// The shell that runs the setup script, instead of `/bin/sh`.
    pub setup_shell: Option<String>,
    /// Whether the agent copies the job's shared inputs for the setup script, into the directory named by
    /// [`SETUP_DIR_ENV`].
    pub copies_inputs_for_setup: bool,
    /// Set if the user's project directory is copied to the host for the tasks. Only the project files that a task
    /// creates or modifies are sent back.
    pub project: Option<ProjectId>,
    /// Identifies the job's environment, which is already installed on the host: a Python virtual environment, a conda
    /// environment, or both.
    pub environment: Option<BlobId>,
    /// Working directory of the tasks.
    pub workdir: TaskWorkdir,
    /// Maximum run time of a task, or 0 for no limit.
    pub timeout_ms: u64,
    /// Grace period between SIGTERM and SIGKILL when a task is stopped.
    pub kill_after_ms: u64,
    /// Amount to add to the niceness of the tasks' processes.
    pub nice: i32,
    /// Number of cores that each task requests and is pinned to, or 0 for no request.
    pub cpus: u32,
    /// Resident memory at which a task's process tree is killed, or 0 for no limit.
    pub memory_bytes: u64,
    /// Names and amounts of the custom resources that each task requests.
    pub resources: Vec<(String, u32)>,
    /// GPUs that each task requests, in thousandths of a device.
    pub gpu_thousandths: u32,
    /// Whether to capture stdout and stderr. If false, they are redirected to `/dev/null`.
    pub captures_output: bool,
    /// Settings of the service that the job runs, or `None` for an ordinary job, whose tasks run to completion.
    pub service: Option<Box<ServiceConfig>>,
    /// Names of the services that the tasks depend on.
    pub required_services: Vec<String>,
    /// Whether the agent adds the tasks' output files to its blob cache, because other tasks will read them.
    pub caches_outputs: bool,
}

impl CommandJob {
    /// Returns the GPUs that each task needs, in thousandths, whether requested directly or as [`GPU_RESOURCE`].
    pub fn required_gpu_thousandths(&self) -> u32 {
        let resource_count =
            self.resources.iter().find(|(name, _)| name == GPU_RESOURCE).map_or(0, |(_, count)| *count);
        self.gpu_thousandths.max(resource_count.saturating_mul(THOUSANDTHS_PER_GPU))
    }
}

/// The resources of a host that an idle persistent worker can hold, apart from GPUs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "self-explanatory fields are not documented")]
pub struct HostResources {
    pub memory_bytes: u64,
    /// The quantities of the custom resources, by name.
    pub custom: BTreeMap<String, u32>,
}

/// Values that replace the fields of the same names in a [`CommandJob`] for one attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "`CommandJob` documents the fields")]
pub struct AttemptLimits {
    pub cpus: u32,
    pub memory_bytes: u64,
    pub timeout_ms: u64,
}

/// The working directory of a command job's tasks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskWorkdir {
    /// The working directory of the agent.
    #[default]
    Inherited,
    /// An explicit path on the host.
    Path(Vec<u8>),
    /// A new temporary directory for each attempt, which is removed with the attempt.
    Scratch,
}

/// The command that one task of a job runs, with its environment and files.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommandTask {
    /// The program and its arguments. Never empty.
    pub args: Vec<CommandArg>,
    /// The 1-based task number that users and the task itself see.
    pub number: u64,
    /// Environment variables, which override those in [`CommandJob::env`].
    pub env: Vec<(Vec<u8>, Secret<CommandArg>)>,
    /// Working directory on the host. Overrides [`CommandJob::workdir`] if set.
    pub workdir: Option<Vec<u8>>,
    /// File on the host to use as stdin. Defaults to `/dev/null`.
    pub stdin: Option<Vec<u8>>,
    /// The sets of input files to create in the task directory before the task starts. The manager sends the entries of
    /// each set before it sends the task.
    pub inputs: Vec<FileSetId>,
    /// Output files that the task must create in its directory.
    pub outputs: Vec<OutputPattern>,
    /// The task's checkpoint, if it has one.
    pub checkpoint: Option<CheckpointConfig>,
    /// `None` if the attempt has the limits of its job.
    pub limits: Option<AttemptLimits>,
    /// The indexes of the [`Self::outputs`] that the task may leave out.
    pub optional_outputs: Vec<u32>,
    /// Whether the user sees each line at once, so that the task should not buffer its output.
    pub is_unbuffered: bool,
    /// Set if a *persistent worker* runs the attempt, which is a process that handles many tasks. The task's command
    /// starts the worker, and this is the line to write to its stdin, without the newline.
    pub worker_line: Option<CommandArg>,
    /// The indexes of the [`Self::outputs`] that are also declared as inputs, and may therefore stay unchanged.
    pub updated_outputs: Vec<u32>,
    /// The shared symlinks that point outside the task directory, and whose targets the host need not have.
    pub dangling_links: Vec<Vec<u8>>,
    /// The variables that the task's script reads, and that are set on the user's machine. The task fails without them.
    pub required_variables: Vec<String>,
    /// The outputs that are sent, as far as they exist, if the task fails.
    pub failure_outputs: Vec<OutputPattern>,
    /// Selects those of the task's own inputs of which all tasks of a host share one copy.
    pub read_only_inputs: ReadOnlySelection,
}

/// Selects the read-only inputs among the files in a task directory.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadOnlySelection {
    /// The inputs that are declared read-only.
    pub patterns: Vec<OutputPattern>,
    /// The task's other declared inputs. Those that lie within one of the `patterns` are exceptions to it.
    pub writable: Vec<OutputPattern>,
}

/// Exit status and resource usage of a terminated process.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessExit {
    /// The exit code, if the process exited normally.
    pub exit_code: Option<i32>,
    /// The signal that terminated the process, if any.
    pub signal: Option<i32>,
    /// Elapsed wall-clock time.
    pub wall_us: u64,
    /// CPU time of the process and its reaped children.
    pub cpu_us: u64,
    /// Largest peak resident set size among the process and its reaped children.
    pub max_rss_bytes: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_output_redacts_secret() {
        assert_eq!(format!("{:?}", (b"A", Secret(b"hunter2".to_vec()))), "([65], …)");
    }
}
