//! Keeps `srun -N 2 titan …` from running a batch twice: srun starts one process per task, all with the same arguments.

use crate::host_options::HostOptions;
use crate::tell;

/// Returns true if another process of the same step runs the batch.
pub(crate) fn is_redundant(hosts: &HostOptions) -> bool {
    let number = |name: &str| std::env::var(name).ok()?.parse::<u32>().ok();
    let uses_allocation = hosts.slurm == Some(None);
    // A script between srun and Titan may give each rank its own part of the work.
    let is_task = number("SLURM_TASK_PID") == Some(std::process::id());
    let Some(tasks) = number("SLURM_STEP_NUM_TASKS").filter(|tasks| *tasks > 1 && (is_task || uses_allocation)) else {
        return false;
    };
    if number("SLURM_PROCID").is_some_and(|rank| rank > 0) {
        return true;
    }
    let hint = if uses_allocation { "" } else { " (to use all nodes of the job, add --slurm)" };
    tell::to_stderr(&format!("titan: srun started {tasks} Titan processes; only the first runs the batch{hint}"));
    false
}
