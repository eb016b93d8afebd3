//! Shows what the running processes of a task do, using `/proc`. A process that exits during a query is left out.

use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use rustix::process::Pid;

use super::tree::{ProcessTree, parse_pid, peak_resident_bytes};
use crate::{FileAccess, OpenFile, ProcessUsage};

impl ProcessTree {
    /// Lists the files that the processes have open, and their working directories.
    pub fn open_files(&self) -> io::Result<Vec<OpenFile>> {
        let mut files = Vec::new();
        for pid in self.members() {
            let Ok(descriptors) = fs::read_dir(format!("/proc/{pid}/fd")) else { continue };
            for descriptor in descriptors.flatten() {
                // The target of a pipe or a socket is not a path.
                if let Ok(path) = fs::read_link(descriptor.path())
                    && path.is_absolute()
                {
                    // The permissions of the link show the descriptor's access mode.
                    let access = match descriptor.metadata().map(|link| link.mode() & 0o600) {
                        Ok(0o600) => FileAccess::ReadWrite,
                        Ok(0o200) => FileAccess::Write,
                        _ => FileAccess::Read,
                    };
                    files.push(OpenFile { path, access });
                }
            }
            if let Ok(path) = fs::read_link(format!("/proc/{pid}/cwd")) {
                files.push(OpenFile { path, access: FileAccess::Read });
            }
        }
        Ok(files)
    }

    /// Returns true if the processes may change a file below `dir` through a shared mapping, now or without opening it
    /// again. `dir` must be free of symlinks.
    pub fn can_map_files_in(&self, dir: &Path) -> bool {
        let is_mappable = |file: &OpenFile| file.access == FileAccess::ReadWrite && file.path.starts_with(dir);
        // A line has the addresses, the permissions, three more fields, and the path.
        let is_writable_mapping = |line: &[u8]| {
            let permissions = line.split(|byte| *byte == b' ').nth(1).unwrap_or_default();
            let path =
                line.iter().position(|byte| *byte == b'/').map(|start| Path::new(OsStr::from_bytes(&line[start..])));
            matches!(permissions, [_, b'w', _, b's']) && path.is_some_and(|path| path.starts_with(dir))
        };
        let has_mapping = |pid: Pid| match fs::read(format!("/proc/{pid}/maps")) {
            Ok(maps) => maps.split(|byte| *byte == b'\n').any(is_writable_mapping),
            Err(_) => true,
        };
        // A process closes the descriptor only after it has created the mapping.
        self.open_files().map_or(true, |files| files.iter().any(is_mappable))
            || self.members().into_iter().any(has_mapping)
    }

    /// Returns the IDs of all threads.
    pub(super) fn threads(&self) -> Vec<Pid> {
        let mut threads = Vec::new();
        for pid in self.members() {
            let Ok(entries) = fs::read_dir(format!("/proc/{pid}/task")) else { continue };
            threads.extend(entries.flatten().filter_map(|entry| parse_pid(entry.file_name().to_str()?)));
        }
        threads
    }

    /// Measures what the processes have used so far.
    pub fn usage(&self) -> ProcessUsage {
        let mut usage = ProcessUsage::default();
        for pid in self.members() {
            usage.cpu_time += cpu_time(pid).unwrap_or_default();
            usage.max_rss_bytes = usage.max_rss_bytes.max(peak_resident_bytes(pid).unwrap_or_default().unwrap_or(0));
        }
        usage
    }

    /// Returns true if a process is blocked in a `read` of its stdin, and that is the socket with this inode.
    pub fn is_reading_stdin(&self, socket_inode: u64) -> bool {
        // The file has the number of the system call, followed by its arguments.
        let read_call = format!("{} 0x0 ", libc::SYS_read);
        self.members().into_iter().any(|pid| {
            fs::read_to_string(format!("/proc/{pid}/syscall")).is_ok_and(|call| call.starts_with(&read_call))
                && fs::metadata(format!("/proc/{pid}/fd/0")).is_ok_and(|stdin| stdin.ino() == socket_inode)
        })
    }
}

fn cpu_time(pid: Pid) -> Option<Duration> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The 12th to 15th fields after the process name are `utime`, `stime`, `cutime` and `cstime`.
    let times = stat.rsplit_once(") ")?.1.split_ascii_whitespace().skip(11).take(4);
    let ticks: u64 = times.map(|field| field.parse::<u64>().ok()).sum::<Option<_>>()?;
    Some(Duration::from_micros(ticks * 1_000_000 / rustix::param::clock_ticks_per_second()))
}
