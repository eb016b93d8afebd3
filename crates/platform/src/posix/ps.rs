//! The process table. POSIX offers it only through `ps`, so concurrent callers share one run.

use std::io;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use rustix::process::{Pid, getpid};

/// A process that has not exited.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) pid: Pid,
    pub(super) parent: Option<Pid>,
    pub(super) group: Pid,
    pub(super) resident_bytes: u64,
    /// Whether it is running or waiting for a disk.
    pub(super) is_busy: bool,
    pub(super) name: String,
}

pub(super) type Table = Arc<[Entry]>;

/// Returns the processes as they were at most `max_age` before this call.
pub(super) fn table(max_age: Duration) -> io::Result<Table> {
    static LAST: Mutex<Option<(Instant, Table)>> = Mutex::new(None);
    let requested_at = Instant::now();
    let mut last = LAST.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some((_, table)) = last.as_ref().filter(|(started_at, _)| *started_at + max_age >= requested_at) {
        return Ok(Arc::clone(table));
    }
    let started_at = Instant::now();
    let table = run().map_err(|error| io::Error::other(format!("cannot list processes with ps: {error}")))?;
    *last = Some((started_at, Arc::clone(&table)));
    Ok(table)
}

fn run() -> io::Result<Table> {
    let columns = ["pid=", "ppid=", "pgid=", "rss=", "stat=", "comm="].into_iter().flat_map(|column| ["-o", column]);
    let output = Command::new("/bin/ps").arg("-A").args(columns).env_clear().stdin(Stdio::null()).output()?;
    let table: Table = String::from_utf8_lossy(&output.stdout).lines().filter_map(parse).collect();
    if table.iter().any(|entry| entry.pid == getpid()) {
        return Ok(table);
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(stderr.lines().next().map_or_else(|| output.status.to_string(), str::to_owned)))
}

fn parse(line: &str) -> Option<Entry> {
    let mut fields = line.split_ascii_whitespace();
    let mut next_pid = || fields.next()?.parse().ok().filter(|pid| *pid > 0).and_then(Pid::from_raw);
    let pid = next_pid()?;
    let parent = next_pid();
    let group = next_pid()?;
    let resident_kib: u64 = fields.next()?.parse().ok()?;
    let state = fields.next().filter(|state| !state.starts_with(['Z', 'X']))?;
    // macOS prints the whole path.
    let name = fields.collect::<Vec<_>>().join(" ").rsplit('/').next()?.to_owned();
    let is_busy = state.starts_with(['R', 'D', 'U']);
    Some(Entry { pid, parent, group, resident_bytes: resident_kib << 10, is_busy, name })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_of_macos_and_linux_are_parsed_and_zombies_are_skipped() {
        let entry = parse("  512     1   512  2048 U+   /Applications/My App.app/Contents/MacOS/My App").unwrap();
        assert_eq!(
            (entry.group.as_raw_pid(), entry.resident_bytes, entry.is_busy, &*entry.name),
            (512, 2 << 20, true, "My App")
        );
        assert_eq!(parse("      1       0       1  9000 Ss   init").unwrap().parent, None);
        assert_eq!(parse("  513   512   512     0 Z+   <defunct>"), None);
    }
}
