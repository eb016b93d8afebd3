//! Compares `titan map --sync` with `rsync -a` over the same sshd, in a network namespace. Needs root.
//!
//! `cargo bench --workspace --bench sync [-- FILESxBYTES…]` measures the named projects, or those of [`PROJECTS`].
//!
//! Targets for 10,000 files of 1 GB: a first sync within 1.2 times rsync's time, an unchanged one no slower than rsync, under 50 ms per
//! further task, and under 200 MB. Unlike rsync, both ends hash every file, and the host writes it twice.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, thread};

use titan_tests::program::titan;
use titan_tests::testbed::{self, Rig};

/// The number of files, and the size of each.
const PROJECTS: [(usize, u64); 3] = [(10_000, 100_000), (10_000, 1_000), (100_000, 1_000)];
const RUNS: usize = 3;
/// Number of additional tasks from which the time per task is computed.
const MORE_TASKS: usize = 40;

/// The duration of a command, and the peak memory of its own process in MB.
struct Cost {
    seconds: f64,
    megabytes: f64,
}

fn main() -> io::Result<()> {
    let parse =
        |word: String| word.split_once('x').and_then(|(files, bytes)| files.parse().ok().zip(bytes.parse().ok()));
    let chosen: Vec<(usize, u64)> = env::args().filter_map(parse).collect();
    if testbed::skipped() {
        return Ok(());
    }
    println!(
        "| Project | First sync | rsync | Ratio | Unchanged | rsync | Ratio | Per task | Memory, local | Memory, agent |"
    );
    for &(files, bytes) in if chosen.is_empty() { &PROJECTS[..] } else { &chosen } {
        let rig = Rig::new(1);
        let project = rig.laptop().work_dir().join("project");
        create(&project, files, bytes)?;
        let runs: Vec<[f64; 9]> = (0..RUNS).map(|_| measure(&rig, &project)).collect::<io::Result<_>>()?;
        let cells = ["s", "s", "", "s", "s", "", "ms", "MB", "MB"].iter().enumerate().map(|(column, unit)| {
            let mut values: Vec<f64> = runs.iter().map(|run| run[column]).collect();
            values.sort_by(f64::total_cmp);
            format!("{:.2} {unit}", values[RUNS / 2])
        });
        println!("| {files} x {bytes} B | {} |", cells.collect::<Vec<_>>().join(" | "));
    }
    Ok(())
}

fn create(project: &Path, files: usize, bytes: u64) -> io::Result<()> {
    let mut random = File::open("/dev/urandom")?;
    for number in 0..files {
        let directory = project.join(format!("{}", number / 100));
        fs::create_dir_all(&directory)?;
        io::copy(&mut random.by_ref().take(bytes), &mut File::create(directory.join(format!("{number}.dat")))?)?;
    }
    Ok(())
}

/// Returns the columns of the table.
fn measure(rig: &Rig, project: &Path) -> io::Result<[f64; 9]> {
    let host = &rig.hosts()[0];
    let map = |options: &str, tasks: usize| {
        let mut map = rig.command(titan());
        let script = "grep VmHWM /proc/$PPID/status >~/agent-memory";
        map.args(format!("map -q -j1 -n0 --hosts {} {options}", host.name()).split_whitespace())
            .args(["-s", script, ":::"]);
        run(map.args(vec!["1"; tasks]).current_dir(project))
    };
    let rsync = || run(rig.command("rsync").args(["-a", "./", &format!("{}:copy", host.name())]).current_dir(project));
    let agent_megabytes =
        || fs::read_to_string(host.home_source().join("agent-memory")).map(|status| peak_megabytes(&status));

    // Neither tool pays for the other's writes, nor Titan for the upload of its agent.
    host.exec_as_worker("rm -rf copy .cache; sync");
    let _ = fs::remove_dir_all(rig.laptop().cache_dir().join("titan"));
    let rsync_first = rsync()?.seconds;
    let rsync_unchanged = rsync()?.seconds;
    host.exec_as_worker("rm -rf copy; sync");
    map("", 1)?;
    let first = map("--sync", 1)?;
    let agent = agent_megabytes()?;
    host.exec_as_worker("sync");
    let unchanged = map("--sync", 1)?.seconds;
    let many = map("--sync", 1 + MORE_TASKS)?.seconds;
    let per_task_ms = (many - unchanged) * 1e3 / MORE_TASKS as f64;
    Ok([
        first.seconds,
        rsync_first,
        first.seconds / rsync_first,
        unchanged,
        rsync_unchanged,
        unchanged / rsync_unchanged,
        per_task_ms,
        first.megabytes,
        agent,
    ])
}

fn run(command: &mut Command) -> io::Result<Cost> {
    let started = Instant::now();
    let mut child = command.stdin(Stdio::null()).spawn()?;
    let mut megabytes = 0.0;
    loop {
        match child.try_wait()? {
            Some(status) if status.success() => {
                return Ok(Cost { seconds: started.elapsed().as_secs_f64(), megabytes });
            }
            Some(status) => return Err(io::Error::other(format!("{command:?}: {status}"))),
            None => thread::sleep(Duration::from_millis(5)),
        }
        megabytes = peak_megabytes(&fs::read_to_string(format!("/proc/{}/status", child.id())).unwrap_or_default())
            .max(megabytes);
    }
}

fn peak_megabytes(status: &str) -> f64 {
    let kibibytes =
        status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.trim_end_matches("kB").trim().parse::<f64>().ok());
    kibibytes.unwrap_or(0.0) * 1024.0 / 1e6
}
