//! Builds the shell scripts that run Slurm's client tools. The tools read many options from the environment, so the
//! scripts unset the variables that would interfere.

use std::ffi::OsString;

use super::super::submit_host::shell_join;

/// Variables that would make `squeue` and `scancel` skip a job.
const FILTER_VARIABLES: &str = "SQUEUE_ACCOUNT SQUEUE_LICENSES SQUEUE_NAMES SQUEUE_PARTITION SQUEUE_QOS SQUEUE_STATES SQUEUE_USERS \
     SQUEUE_FORMAT SQUEUE_FORMAT2 SCANCEL_ACCOUNT SCANCEL_BATCH SCANCEL_FULL SCANCEL_INTERACTIVE SCANCEL_NAME \
     SCANCEL_PARTITION SCANCEL_QOS SCANCEL_STATE SCANCEL_USER SCANCEL_WCKEY";
/// Variables that would redirect or label the streams of `srun`, or make `sbatch` wait or submit an array.
const IO_AND_SUBMIT_VARIABLES: &str = "SLURM_LABELIO SLURM_STDINMODE SLURM_STDOUTMODE SLURM_STDERRMODE SRUN_INPUT SRUN_OUTPUT \
     SRUN_ERROR SBATCH_WAIT SBATCH_ARRAY_INX";
/// Prefixes of the variables, from srun(1), that describe an entire job or step. A single-node step must not inherit
/// them.
const STEP_VARIABLE_PREFIXES: [&str; 26] = [
    "SLURM_BCAST",
    "SLURM_CPU_BIND",
    "SLURM_CPUS_PER_",
    "SLURM_DIST",
    "SLURM_EXACT",
    "SLURM_EXCLUSIVE",
    "SLURM_EXPORT_ENV",
    "SLURM_GPU",
    "SLURM_GRES",
    "SLURM_HINT",
    "SLURM_HOSTFILE",
    "SLURM_IMMEDIATE",
    "SLURM_MEM_",
    "SLURM_NCORES_PER_",
    "SLURM_NPROCS",
    "SLURM_NSOCKETS_PER_",
    "SLURM_NTASKS",
    "SLURM_OVERCOMMIT",
    "SLURM_STEP_GRES",
    "SLURM_THREADS",
    "SLURM_TIMELIMIT",
    "SLURM_TRES_",
    "SLURM_WAIT",
    "SRUN_CPUS_PER_TASK",
    "SRUN_EXPORT_ENV",
    "SRUN_SEGMENT_SIZE",
];
/// Variables that are needed to connect to the Slurm controller.
const CONNECTION_VARIABLES: [&str; 3] = ["SLURM_CONF", "SLURM_CONF_SERVER", "SLURM_JWT"];

/// Shell code that executes the command that is appended to it.
///
/// Many clusters add Slurm to the `PATH` only in login shells, so the code falls back to `bash -l`. The shell's startup
/// files run with stdin and stdout redirected, so that they cannot interfere with the connection.
const EXEC_PREFIX: &str = r#"run() { command -v "$1" >/dev/null || ! command -v bash >/dev/null || exec bash -lc 'exec "$@" <&3 >&4 3<&- 4>&-' bash "$@" 3<&0 4>&1 </dev/null >/dev/null; exec "$@"; }; run"#;

/// Returns a script that runs a Slurm tool. Arguments may be appended to it.
pub(super) fn client_script<A: AsRef<str>>(arguments: impl IntoIterator<Item = A>) -> String {
    format!("unset {FILTER_VARIABLES} {IO_AND_SUBMIT_VARIABLES}; {EXEC_PREFIX} {}", shell_join(arguments))
}

/// Returns a script that requests a new job, even if this process is running inside a job.
pub(super) fn new_job_script(arguments: &[String]) -> String {
    let is_in_job = std::env::var_os("SLURM_JOB_ID").is_some();
    let is_job_variable = |name: &str| name.starts_with("SLURM_") || name == "SRUN_CPUS_PER_TASK";
    format_unset_commands(|name| is_in_job && is_job_variable(name) && !CONNECTION_VARIABLES.contains(&name))
        + &client_script(arguments)
}

/// Returns a script that starts a job step on one node. The script unsets the inherited resource settings, so that the
/// step can use all of the job's resources on that node.
pub(super) fn step_script<A: AsRef<str>>(arguments: impl IntoIterator<Item = A>) -> String {
    format_unset_commands(|name| STEP_VARIABLE_PREFIXES.iter().any(|prefix| name.starts_with(prefix)))
        + &client_script(arguments)
}

/// Returns a script that starts a step in another job, ignoring any job that this process is running in.
pub(super) fn step_in_other_job_script(arguments: &[String]) -> String {
    format_unset_commands(|name| name.starts_with("SLURM_") && !CONNECTION_VARIABLES.contains(&name))
        + &step_script(arguments)
}

/// Returns shell commands that unset each variable of this process that matches `should_unset`.
fn format_unset_commands(should_unset: impl Fn(&str) -> bool) -> String {
    let names = std::env::vars_os().map(|(name, _)| name).filter_map(|name| OsString::into_string(name).ok());
    let is_identifier = |name: &str| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    names.filter(|name| is_identifier(name) && should_unset(name)).map(|name| format!("unset {name}; ")).collect()
}
