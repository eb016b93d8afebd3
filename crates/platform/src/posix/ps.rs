//! Reads the process table by running `ps`, which is the only portable way. Concurrent callers share the output of one
//! `ps` process.

use std::io;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use rustix::process::{Pid, getpid};

/// A live process in the output of `ps`.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct PsEntry {
    pub(super) pid: Pid,
    pub(super) parent: Option<Pid>,
    pub(super) group: Pid,
    pub(super) resident_bytes: u64,
    /// Whether the process is running or waiting for disk I/O.
    pub(super) is_busy: bool,
    pub(super) name: String,
}

pub(super) type ProcessTable = Arc<[PsEntry]>;

/// Returns a snapshot of the process table that was taken at most `max_age` before this call.
pub(super) fn table(max_age: Duration) -> io::Result<ProcessTable> {
    static CACHE: Mutex<Option<(Instant, ProcessTable)>> = Mutex::new(None);
    let requested_at = Instant::now();
    let mut cache = CACHE.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some((_, table)) = cache.as_ref().filter(|(started_at, _)| *started_at + max_age >= requested_at) {
        return Ok(Arc::clone(table));
    }
    let started_at = Instant::now();
    let table = run_ps().map_err(|error| io::Error::other(format!("cannot list processes with ps: {error}")))?;
    *cache = Some((started_at, Arc::clone(&table)));
    Ok(table)
}

/// Lists this user's processes, one per line: the PID, followed by the arguments.
pub(super) fn command_lines() -> io::Result<String> {
    let uid = rustix::process::geteuid().as_raw().to_string();
    let args = ["-ww", "-U", &uid, "-o", "pid=", "-o", "args="];
    let output = Command::new("/bin/ps").args(args).env_clear().stdin(Stdio::null()).output()?;
    Ok(String::from_utf8_lossy_owned(output.stdout))
}

fn run_ps() -> io::Result<ProcessTable> {
    let columns = ["pid=", "ppid=", "pgid=", "rss=", "stat=", "comm="].into_iter().flat_map(|column| ["-o", column]);
    let output = Command::new("/bin/ps").arg("-A").args(columns).env_clear().stdin(Stdio::null()).output()?;
    let table: ProcessTable = String::from_utf8_lossy(&output.stdout).lines().filter_map(parse_line).collect();
    // Complete output always includes this process, so its absence means that `ps` has failed.
    if table.iter().any(|entry| entry.pid == getpid()) {
        return Ok(table);
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(stderr.lines().next().map_or_else(|| output.status.to_string(), str::to_owned)))
}

/// Parses one line of `ps` output. Returns `None` if the line is malformed or describes a zombie.
fn parse_line(line: &str) -> Option<PsEntry> {
    let mut fields = line.split_ascii_whitespace();
    let mut next_pid = || fields.next()?.parse().ok().filter(|pid| *pid > 0).and_then(Pid::from_raw);
    let pid = next_pid()?;
    let parent = next_pid();
    let group = next_pid()?;
    let resident_kib: u64 = fields.next()?.parse().ok()?;
    let state = fields.next().filter(|state| !state.starts_with(['Z', 'X']))?;
    // macOS prints the full path, which may contain spaces.
    let name = fields.collect::<Vec<_>>().join(" ").rsplit('/').next()?.to_owned();
    // Uninterruptible sleep is `D` on Linux and `U` on macOS.
    let is_busy = state.starts_with(['R', 'D', 'U']);
    Some(PsEntry { pid, parent, group, resident_bytes: resident_kib << 10, is_busy, name })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_macos_and_linux_lines_and_skips_zombies() {
        let entry = parse_line("  512     1   512  2048 U+   /Applications/My App.app/Contents/MacOS/My App").unwrap();
        assert_eq!(
            (entry.group.as_raw_pid(), entry.resident_bytes, entry.is_busy, &*entry.name),
            (512, 2 << 20, true, "My App")
        );
        assert_eq!(parse_line("      1       0       1  9000 Ss   init").unwrap().parent, None);
        assert_eq!(parse_line("  513   512   512     0 Z+   <defunct>"), None);
    }
}
