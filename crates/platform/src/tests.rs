//! Tests of the public API, which run against whichever implementation is compiled in.

use std::ffi::CStr;
use std::fs::File;
use std::io::{BufRead, BufReader, Read, Seek, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{FdFlags, fcntl_getfd, fcntl_setfd};
use rustix::process::{Pid, Signal, kill_process};

use crate::spawn::{ProgramSpec, Redirect, SpawnedProcess};
use crate::tree::{self, ProcessTree};
use crate::{child_exit, descriptors, executable, fs, machine, network, signals};

const TIMEOUT: Duration = Duration::from_secs(60);

fn is_readable(descriptor: &OwnedFd, timeout: Duration) -> bool {
    poll(&mut [PollFd::new(descriptor, PollFlags::IN)], Some(&Timespec::try_from(timeout).unwrap())).unwrap() == 1
}

#[track_caller]
fn wait_until(condition: impl Fn() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Spawns a bash script, and waits until it prints its first line. Returns the process, its tree and the rest of its
/// stdout.
fn spawn_script(script: &CStr) -> (SpawnedProcess, ProcessTree, BufReader<File>) {
    let program = ProgramSpec {
        path: c"/bin/bash".into(),
        args: vec![c"bash".into(), c"-c".into(), script.into()],
        environment: vec![c"PATH=/usr/bin:/bin".into()],
        working_dir: None,
        stdin: None,
        outputs: [Redirect::Pipe, Redirect::Null],
        open_file_limit: None,
        nice_increment: 0,
        cgroup_procs: None,
    };
    let mut process = program.spawn().unwrap();
    let tree = ProcessTree::new(process.pid, vec![b"UNUSED=mark".to_vec()]);
    let mut stdout = BufReader::new(process.pipes[0].take().unwrap());
    stdout.read_line(&mut String::new()).unwrap();
    (process, tree, stdout)
}

#[test]
fn tree_includes_descendants_in_other_process_groups() {
    let (process, tree, mut stdout) = spawn_script(c"set -m; sleep 600 & echo started; wait");
    wait_until(|| tree.process_names().unwrap().contains("sleep"));
    wait_until(|| tree.memory_above(100_000).unwrap().is_some());
    assert_eq!(tree::descendants(process.pid).unwrap().len(), 1);
    tree.signal(Signal::KILL);
    assert!(is_readable(&process.exit_fd, TIMEOUT));
    assert_eq!(stdout.read(&mut [0]).unwrap(), 0, "sleep has closed the pipe");
    wait_until(|| tree.has_exited());
    assert!(!process.wait().unwrap().status.success());
}

#[test]
#[cfg(all(target_os = "linux", not(feature = "portable")))]
fn pages_that_processes_share_count_once() {
    const TEXT_BYTES: u64 = 8_000_000;
    // Each of the 16 subshells inherits the text. Bash may hold a few copies of it.
    let (process, tree, _stdout) =
        spawn_script(c"printf -v text %8000000s; for _ in {1..16}; do (sleep 600; :) & done; echo started; wait");
    let is_exceeded =
        [TEXT_BYTES, 10 * TEXT_BYTES].map(|limit_bytes| tree.memory_above(limit_bytes).unwrap().is_some());
    tree.signal(Signal::KILL);
    process.wait().unwrap();
    assert_eq!(is_exceeded, [true, false]);
}

#[test]
#[cfg(all(target_os = "linux", not(feature = "portable")))]
fn container_monitor_finishes_cleanup_after_signal() {
    let directory = tempfile::tempdir().unwrap();
    let monitor = directory.path().join("conmon");
    std::os::unix::fs::symlink("/bin/sh", &monitor).unwrap();
    // The fake `conmon` (Podman's container monitor) waits for EOF on stdin, which arrives when the signal kills the
    // script's main process. The monitor then simulates removing a container.
    let monitor_script = "(echo started; while read -r _; do :; done; sleep 0.1; echo removed); echo exited";
    let script = format!("exec 3> >(exec setsid {} -c '{monitor_script}'); exec sleep 600", monitor.display());
    for signal in [Signal::TERM, Signal::KILL] {
        let (process, tree, stdout) = spawn_script(&std::ffi::CString::new(script.as_str()).unwrap());
        tree.signal(signal);
        assert_eq!(std::io::read_to_string(stdout).unwrap(), "removed\nexited\n", "{signal:?}");
        assert!(!process.wait().unwrap().status.success());
    }
}

#[test]
fn exit_fd_reports_exit_but_not_stop() {
    let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
    let pid = Pid::from_child(&child);
    let exit_fd = child_exit::pollable_fd(pid).unwrap();
    assert!(tree::peak_resident_bytes(pid).unwrap().is_some());
    kill_process(pid, Signal::STOP).unwrap();
    assert!(!is_readable(&exit_fd, Duration::from_millis(50)));
    kill_process(pid, Signal::CONT).unwrap();
    drop(child.stdin.take());
    assert!(is_readable(&exit_fd, TIMEOUT));
    assert_eq!(tree::peak_resident_bytes(pid).unwrap(), None);
    assert!(child.wait().unwrap().success(), "watching for the exit must not reap the child");
}

#[test]
fn machine_info_is_plausible() {
    assert!((1 << 20..=1 << 50).contains(&machine::memory_bytes()));
    assert!(machine::available_memory_bytes().unwrap() > 0);
    assert!(machine::load_average().unwrap() >= 0.0);
    assert!(machine::uptime() > Duration::ZERO);
    assert_eq!(machine::boot_id().unwrap().len(), 36, "the boot ID is a UUID");
    assert!(network::addresses().unwrap().iter().any(std::net::IpAddr::is_loopback));
}

#[test]
fn copies_syncs_and_locates_renamed_file() {
    let directory = tempfile::tempdir().unwrap();
    let [old_path, new_path] = ["before", "after"].map(|name| directory.path().canonicalize().unwrap().join(name));
    let mut source = fs::anonymous_file().unwrap();
    let mut destination = File::create(&old_path).unwrap();
    source.write_all(b"content").and_then(|()| source.rewind()).unwrap();
    fs::copy(&mut source, &mut destination).and_then(|()| fs::sync(&destination)).unwrap();
    std::fs::rename(old_path, &new_path).unwrap();
    assert_eq!(fs::path_of(&destination).unwrap(), new_path);
    assert_eq!(destination.metadata().unwrap().mode() & 0o777, 0o666 & !fs::umask().unwrap());

    let (reader, writer) = std::io::pipe().unwrap();
    fs::copy_to_pipe(&mut File::open(new_path).unwrap(), &OwnedFd::from(writer).into(), 4).unwrap();
    assert_eq!(std::io::read_to_string(reader).unwrap(), "cont");
}

#[test]
fn marks_and_duplicates_inherited_descriptors() {
    // `close_others_on_exec` marks a descriptor as close-on-exec, and `duplicate` accepts only an open descriptor.
    let file = File::open("/dev/null").unwrap();
    fcntl_setfd(&file, FdFlags::empty()).unwrap();
    descriptors::close_others_on_exec();
    assert_eq!(fcntl_getfd(&file).unwrap(), FdFlags::CLOEXEC);
    assert!(descriptors::duplicate(file.as_raw_fd()).is_ok() && descriptors::duplicate(1 << 30).is_err());
}

#[test]
fn peer_uid_of_socket_pair_is_current_user() {
    let (stream, _peer) = UnixStream::pair().unwrap();
    assert_eq!(network::peer_uid(&stream).unwrap(), rustix::process::geteuid().as_raw());
}

#[test]
fn command_reexecutes_current_program() {
    let output = executable::command(None).unwrap().arg("--list").output().unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains("command_reexecutes_current_program"));
}

#[test]
fn command_ignores_terminal_signals() {
    // The Rust runtime ignores SIGPIPE at startup.
    assert!(signals::is_ignored(libc::SIGPIPE) && !signals::is_ignored(libc::SIGUSR2));
    let mut command = Command::new("/bin/sh");
    signals::ignore_terminal_signals(command.args(["-c", "kill -INT $$; kill -HUP $$"]));
    assert!(command.status().unwrap().success());
}

#[test]
#[cfg(any(not(target_os = "linux"), feature = "portable"))]
fn kills_leftovers_of_exited_session_leader() {
    let mut command = Command::new("/bin/bash");
    signals::start_new_session(command.args(["-c", "set -m; sleep 600 &"]).stdout(Stdio::piped()));
    let mut child = command.spawn().unwrap();
    child.wait().unwrap();
    tree::kill_leftovers(Pid::from_child(&child)).unwrap();
    assert_eq!(child.stdout.take().unwrap().read(&mut [0]).unwrap(), 0, "sleep has closed the pipe");
}
