//! Prevents `srun -N 2 titan …` from running a batch twice. srun starts one process per rank, all with the same
//! arguments.

use crate::host_options::HostOptions;
use crate::stdio;

/// Returns `true` if this process should exit because rank 0 of the same Slurm job step runs the batch.
///
/// On rank 0, prints a notice that the other ranks do not run the batch.
pub(crate) fn is_redundant_rank(host_options: &HostOptions) -> bool {
    let env_number = |name: &str| std::env::var(name).ok()?.parse::<u32>().ok();
    // `--slurm` without a value selects the current Slurm allocation.
    let uses_current_allocation = host_options.slurm == Some(None);
    // If srun started a wrapper script instead of Titan itself, that script may give each rank different work.
    let is_started_by_srun = env_number("SLURM_TASK_PID") == Some(std::process::id());
    let Some(rank_count) = env_number("SLURM_STEP_NUM_TASKS")
        .filter(|rank_count| *rank_count > 1 && (is_started_by_srun || uses_current_allocation))
    else {
        return false;
    };
    if env_number("SLURM_PROCID").is_some_and(|rank| rank > 0) {
        return true;
    }
    let hint = if uses_current_allocation { "" } else { " (to use all nodes of the job, add --slurm)" };
    stdio::print_stderr(&format!(
        "titan: srun started {rank_count} Titan processes; only the first runs the batch{hint}"
    ));
    false
}
