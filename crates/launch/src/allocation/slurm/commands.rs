//! Builds the command lines of Slurm's clients, which take many of their options from the environment.

use std::ffi::OsString;

use super::super::site::command_line;

/// Variables that would make `squeue` and `scancel` skip a job.
const FILTERS: &str = "SQUEUE_ACCOUNT SQUEUE_LICENSES SQUEUE_NAMES SQUEUE_PARTITION SQUEUE_QOS SQUEUE_STATES SQUEUE_USERS \
     SQUEUE_FORMAT SQUEUE_FORMAT2 SCANCEL_ACCOUNT SCANCEL_BATCH SCANCEL_FULL SCANCEL_INTERACTIVE SCANCEL_NAME \
     SCANCEL_PARTITION SCANCEL_QOS SCANCEL_STATE SCANCEL_USER SCANCEL_WCKEY";
/// Variables that would redirect or label the streams of `srun`, or make `sbatch` wait or submit an array.
const STREAM_OPTIONS: &str = "SLURM_LABELIO SLURM_STDINMODE SLURM_STDOUTMODE SLURM_STDERRMODE SRUN_INPUT SRUN_OUTPUT \
     SRUN_ERROR SBATCH_WAIT SBATCH_ARRAY_INX";
/// Prefixes of the variables in srun's manual that describe a job or step as a whole. A step on one node must not inherit them.
const STEP_OPTIONS: [&str; 26] = [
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
/// Variables that lead to the controller.
const CONNECTION: [&str; 3] = ["SLURM_CONF", "SLURM_CONF_SERVER", "SLURM_JWT"];

/// Runs its arguments. Many sites add Slurm to the PATH only in a login shell, whose start-up files must not use the streams.
const RUN: &str = r#"run() { command -v "$1" >/dev/null || ! command -v bash >/dev/null || exec bash -lc 'exec "$@" <&3 >&4 3<&- 4>&-' bash "$@" 3<&0 4>&1 </dev/null >/dev/null; exec "$@"; }; run"#;

/// Returns a script that runs a client. Arguments may be appended to it.
pub(super) fn client<A: AsRef<str>>(arguments: impl IntoIterator<Item = A>) -> String {
    format!("unset {FILTERS} {STREAM_OPTIONS}; {RUN} {}", command_line(arguments))
}

/// Returns a script that requests a new job, even if this process runs in one.
pub(super) fn new_job(arguments: &[String]) -> String {
    let is_in_job = std::env::var_os("SLURM_JOB_ID").is_some();
    let is_inherited = |name: &str| name.starts_with("SLURM_") || name == "SRUN_CPUS_PER_TASK";
    unset(|name| is_in_job && is_inherited(name) && !CONNECTION.contains(&name)) + &client(arguments)
}

/// Returns a script that starts a step with all of a job's resources on one node.
pub(super) fn step<A: AsRef<str>>(arguments: impl IntoIterator<Item = A>) -> String {
    unset(|name| STEP_OPTIONS.iter().any(|prefix| name.starts_with(prefix))) + &client(arguments)
}

/// Returns a script that starts a step in a job other than the one that this process may run in.
pub(super) fn step_in_other_job(arguments: &[String]) -> String {
    unset(|name| name.starts_with("SLURM_") && !CONNECTION.contains(&name)) + &step(arguments)
}

fn unset(is_unwanted: impl Fn(&str) -> bool) -> String {
    let names = std::env::vars_os().map(|(name, _)| name).filter_map(|name| OsString::into_string(name).ok());
    let is_identifier = |name: &str| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    names.filter(|name| is_identifier(name) && is_unwanted(name)).map(|name| format!("unset {name}; ")).collect()
}
