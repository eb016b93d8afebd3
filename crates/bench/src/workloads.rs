//! The workloads that `titan bench` shares with the benchmarks in `tests/benches`.
//!
//! Each is a list of arguments for `titan`, separated by spaces, unless it says otherwise. None selects hosts.

/// A batch of one command.
pub const ONE_COMMAND: &str = "map true ::: 1";

/// Number of tasks in [`COMMANDS`].
pub const COMMAND_COUNT: u32 = 3000;
/// Runs `true` for each line of stdin. The input is [`numbered_lines`].
pub const COMMANDS: &str = "map true";

/// Number of tasks with which the rate of [`noop_tasks`] is measured.
pub const NOOP_TASK_COUNT: u32 = 200_000;
/// Number of tasks in a very large batch of [`noop_tasks`].
pub const ARRAY_TASK_COUNT: u32 = 1_000_000;

/// Renders the preset view named `titan`.
pub const TITAN_VIEW: &str = "run mandelbrot --view titan";

/// Prints one line as soon as its task starts.
pub const FIRST_OUTPUT: &str = "map --line-buffer echo ::: 1";

/// Returns a batch of kernel tasks that do no work.
pub fn noop_tasks(task_count: u32) -> String {
    format!("run noop --tasks {task_count}")
}

/// Returns a command that prints `size_bytes` bytes. They are random, because Titan would compress zeros.
pub fn print_command(size_bytes: u64) -> String {
    format!("head -c {size_bytes} /dev/urandom")
}

/// Returns a batch whose one task runs `command`.
pub fn single_task(command: &str) -> String {
    format!("map -n0 {command} ::: 1")
}

/// Returns `workload` with `options` inserted after its subcommand.
pub fn with_options(workload: &str, options: &str) -> String {
    workload.replacen(' ', &format!(" {options} "), 1)
}

/// Returns `workload` for the local machine, even if the user has a default cluster file.
pub(crate) fn local(workload: &str) -> String {
    with_options(workload, "--local")
}

/// Returns the input that defines `task_count` tasks: one number per line.
pub fn numbered_lines(task_count: u32) -> String {
    (0..task_count).map(|number| format!("{number}\n")).collect()
}

/// Returns a shell script that runs `true` as a Slurm job array, and waits for it. It polls the queue, because
/// `sbatch --wait` can return many seconds late.
pub fn slurm_array_script(task_count: u32) -> String {
    format!(
        "job=$(sbatch --parsable --array 1-{task_count} --output /dev/null --wrap 'true $SLURM_ARRAY_TASK_ID')
        queued=yes
        while [ -n \"$queued\" ]; do sleep 0.25; queued=$(squeue --noheader --jobs \"${{job%;*}}\"); done"
    )
}
