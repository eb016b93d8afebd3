//! Detects input that was redirected to `titan map`, but that neither Titan nor the tasks read.
//!
//! A script passes its own stdin to every command, such as the list of a `while read` loop. That input is not meant for
//! Titan, and must not cause a warning.

use std::ffi::OsString;
use std::fs::{self, File, Metadata};
use std::io::{self, Seek};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use titan_spec::batch::{ListSource, ListSourceKind};

use super::args::MapArgs;
use crate::background::is_background_process;

/// Maximum wait for the first output of the previous command in a pipeline, which starts at the same time as Titan.
const PRODUCER_TIMEOUT: Timespec = Timespec { tv_sec: 0, tv_nsec: 50_000_000 };

/// Returns a warning if stdin has input for this command that will be ignored.
pub(super) fn find_warning(args: &MapArgs, command: &[OsString], sources: &[ListSource]) -> Option<String> {
    let mut stdin = File::from(io::stdin().as_fd().try_clone_to_owned().ok()?);
    let metadata = stdin.metadata().ok()?;
    let value_files = sources.iter().filter_map(|source| match &source.kind {
        ListSourceKind::File(path) => Some(path),
        _ => None,
    });
    let mut read_paths = value_files.chain(&args.common.hosts.sshloginfile).chain(&args.common.hosts.cluster);
    if args.process.stdin.is_some() || read_paths.any(|path| path == "-" || is_same_file(path, &metadata) == Some(true))
    {
        return None;
    }
    let has_input = match metadata.file_type() {
        // A script that reads the file itself has moved the offset.
        kind if kind.is_file() => metadata.len() > 0 && stdin.stream_position().is_ok_and(|offset| offset == 0),
        kind if kind.is_fifo() => {
            let runs_script_on_each_host = args.process.each_host && reads_script(command);
            let is_meant_for_tasks = runs_script_on_each_host || !may_be_inherited(&metadata);
            is_meant_for_tasks && has_pending_bytes(&stdin)
        }
        _ => false,
    };
    let hint = if args.process.each_host {
        "to pass it to the command on every host, add --stdin -"
    } else {
        "to read values from it, add ':::: -'; to pass it to every task, add --stdin -"
    };
    has_input.then(|| format!("the input on stdin is ignored; {hint}"))
}

/// Returns `true` if the command is an interpreter without a script, such as `bash -s`. Its input is then meant for it
/// even if the parent process has the same stdin, as with `timeout`, or with a here-document in dash.
fn reads_script(command: &[OsString]) -> bool {
    let Some((program, args)) = command.split_first() else { return false };
    let name = Path::new(program).file_name().unwrap_or_default();
    ["sh", "bash", "dash", "zsh", "python", "python3"].iter().any(|interpreter| name == *interpreter)
        && args.iter().all(|arg| arg.as_encoded_bytes().starts_with(b"-"))
}

/// Returns `None` if `path` is not accessible.
fn is_same_file(path: &Path, file: &Metadata) -> Option<bool> {
    fs::metadata(path).ok().map(|other| (other.dev(), other.ino()) == (file.dev(), file.ino()))
}

/// Returns `false` if the process that started Titan has another stdin. Without `/proc`, that cannot be known.
fn may_be_inherited(stdin: &Metadata) -> bool {
    let parent_pid = std::os::unix::process::parent_id();
    // The parent of a background process is the `titan` that the user started.
    let caller_pid = if is_background_process() { read_parent_pid(parent_pid) } else { Some(parent_pid) };
    caller_pid.and_then(|pid| is_same_file(Path::new(&format!("/proc/{pid}/fd/0")), stdin)).unwrap_or(true)
}

fn read_parent_pid(pid: u32) -> Option<u32> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    status.lines().find_map(|line| line.strip_prefix("PPid:"))?.trim().parse().ok()
}

fn has_pending_bytes(pipe: &File) -> bool {
    let _ = poll(&mut [PollFd::new(pipe, PollFlags::IN)], Some(&PRODUCER_TIMEOUT));
    rustix::io::ioctl_fionread(pipe).is_ok_and(|byte_count| byte_count > 0)
}
