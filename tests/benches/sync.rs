//! Compares `titan map --sync` with `rsync -a` over the same sshd, in a network namespace. Needs root.
//!
//! `cargo bench --workspace --bench sync [-- FILESxBYTES…]` measures projects of the given shapes, or [`PROJECTS`] by
//! default.
//!
//! Unlike rsync, Titan hashes every file on both ends, and writes it twice on the host.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, fs, io, thread};

use titan_tests::benchmark::{create_project, median};
use titan_tests::program::titan_path;
use titan_tests::testbed::{self, Testbed};

/// The default projects, as `(file count, bytes per file)`.
const PROJECTS: [(usize, u64); 3] = [(10_000, 100_000), (10_000, 1_000), (100_000, 1_000)];
const RUN_COUNT: usize = 3;
/// Number of additional tasks from which the time per task is computed.
const EXTRA_TASK_COUNT: usize = 40;

/// The duration of a command, and its peak memory excluding child processes.
struct SyncCost {
    seconds: f64,
    peak_megabytes: f64,
}

fn main() -> io::Result<()> {
    let parse_project = |arg: String| {
        arg.split_once('x').and_then(|(file_count, file_bytes)| file_count.parse().ok().zip(file_bytes.parse().ok()))
    };
    let requested_projects: Vec<(usize, u64)> = env::args().filter_map(parse_project).collect();
    if testbed::should_skip() {
        return Ok(());
    }
    println!(
        "| Project | First sync | rsync | Ratio | Unchanged | rsync | Ratio | Per task | Memory, local | Memory, agent |"
    );
    for &(file_count, file_bytes) in if requested_projects.is_empty() { &PROJECTS[..] } else { &requested_projects } {
        let testbed = Testbed::new(1);
        let project_dir = testbed.client().work_dir().join("project");
        create_project(&project_dir, file_count, file_bytes)?;
        let runs: Vec<[f64; 9]> = (0..RUN_COUNT).map(|_| measure(&testbed, &project_dir)).collect::<io::Result<_>>()?;
        let cells = ["s", "s", "", "s", "s", "", "ms", "MB", "MB"]
            .iter()
            .enumerate()
            .map(|(column, unit)| format!("{:.2} {unit}", median(runs.iter().map(|run| run[column]).collect())));
        println!("| {file_count} x {file_bytes} B | {} |", cells.collect::<Vec<_>>().join(" | "));
    }
    Ok(())
}

/// Measures one run, and returns one value per table column.
fn measure(testbed: &Testbed, project_dir: &Path) -> io::Result<[f64; 9]> {
    let host = &testbed.hosts()[0];
    let run_map = |options: &str, task_count: usize| {
        let mut command = testbed.command(titan_path());
        // The task's parent process is the agent, so this saves the agent's peak memory.
        let script = "grep VmHWM /proc/$PPID/status >~/agent-memory";
        command
            .args(format!("map -q -j1 -n0 --hosts {} {options}", host.name()).split_whitespace())
            .args(["-s", script, ":::"]);
        run_measured(command.args(vec!["1"; task_count]).current_dir(project_dir))
    };
    let run_rsync = || {
        run_measured(
            testbed.command("rsync").args(["-a", "./", &format!("{}:copy", host.name())]).current_dir(project_dir),
        )
    };
    let read_agent_megabytes = || {
        fs::read_to_string(host.home_source().join("agent-memory"))
            .map(|proc_status| parse_peak_megabytes(&proc_status))
    };

    // Flush the disk between runs, so that neither tool is slowed by the other's writes.
    host.exec_as_worker("rm -rf copy .cache; sync");
    let _ = fs::remove_dir_all(testbed.client().cache_dir().join("titan"));
    let rsync_first_seconds = run_rsync()?.seconds;
    let rsync_unchanged_seconds = run_rsync()?.seconds;
    host.exec_as_worker("rm -rf copy; sync");
    // This call only uploads the agent, and is not measured.
    run_map("", 1)?;
    let first_sync = run_map("--sync", 1)?;
    let agent_peak_megabytes = read_agent_megabytes()?;
    host.exec_as_worker("sync");
    let unchanged_seconds = run_map("--sync", 1)?.seconds;
    let many_tasks_seconds = run_map("--sync", 1 + EXTRA_TASK_COUNT)?.seconds;
    let per_task_ms = (many_tasks_seconds - unchanged_seconds) * 1e3 / EXTRA_TASK_COUNT as f64;
    Ok([
        first_sync.seconds,
        rsync_first_seconds,
        first_sync.seconds / rsync_first_seconds,
        unchanged_seconds,
        rsync_unchanged_seconds,
        unchanged_seconds / rsync_unchanged_seconds,
        per_task_ms,
        first_sync.peak_megabytes,
        agent_peak_megabytes,
    ])
}

/// Runs `command` to completion, while sampling its peak memory.
fn run_measured(command: &mut Command) -> io::Result<SyncCost> {
    let started = Instant::now();
    let mut child = command.stdin(Stdio::null()).spawn()?;
    let mut peak_megabytes = 0.0;
    loop {
        match child.try_wait()? {
            Some(status) if status.success() => {
                return Ok(SyncCost { seconds: started.elapsed().as_secs_f64(), peak_megabytes });
            }
            Some(status) => return Err(io::Error::other(format!("{command:?}: {status}"))),
            None => thread::sleep(Duration::from_millis(5)),
        }
        peak_megabytes =
            parse_peak_megabytes(&fs::read_to_string(format!("/proc/{}/status", child.id())).unwrap_or_default())
                .max(peak_megabytes);
    }
}

/// Parses the peak resident memory from the text of `/proc/PID/status`. Returns 0 if the field is missing.
fn parse_peak_megabytes(proc_status: &str) -> f64 {
    let kibibytes = proc_status
        .lines()
        .find_map(|line| line.strip_prefix("VmHWM:")?.trim_end_matches("kB").trim().parse::<f64>().ok());
    kibibytes.unwrap_or(0.0) * 1024.0 / 1e6
}
