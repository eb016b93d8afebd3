//! The behavior that both implementations share.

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

use crate::spawn::{Goes, Process, Program};
use crate::tree::{self, ProcessTree};
use crate::{descriptors, executable, exits, fs, machine, network, signals};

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

/// Starts a bash script, and waits for its first line.
fn start(script: &CStr) -> (Process, ProcessTree, BufReader<File>) {
    let program = Program {
        path: c"/bin/bash".into(),
        words: vec![c"bash".into(), c"-c".into(), script.into()],
        environment: vec![c"PATH=/usr/bin:/bin".into()],
        folder: None,
        stdin: None,
        writes: [Goes::Captured, Goes::Nowhere],
        open_files: None,
        nice: 0,
        cgroup: None,
    };
    let mut process = program.spawn().unwrap();
    let tree = ProcessTree::new(process.pid, vec![b"UNUSED=mark".to_vec()]);
    let mut stdout = BufReader::new(process.pipes[0].take().unwrap());
    stdout.read_line(&mut String::new()).unwrap();
    (process, tree, stdout)
}

#[test]
fn a_tree_includes_descendants_in_other_process_groups() {
    let (process, tree, mut stdout) = start(c"set -m; sleep 600 & echo started; wait");
    wait_until(|| tree.names().unwrap().contains("sleep"));
    wait_until(|| tree.resident_bytes().unwrap() > 100_000);
    assert_eq!(tree::descendants(process.pid).unwrap().len(), 1);
    tree.signal(Signal::KILL);
    assert!(is_readable(&process.exited, TIMEOUT));
    assert_eq!(stdout.read(&mut [0]).unwrap(), 0, "sleep has closed the pipe");
    wait_until(|| tree.is_gone());
    assert!(!process.wait().unwrap().status.success());
}

#[test]
#[cfg(all(target_os = "linux", not(feature = "portable")))]
fn a_monitor_finishes_removing_a_container_that_has_exited() {
    let directory = tempfile::tempdir().unwrap();
    let monitor = directory.path().join("conmon");
    std::os::unix::fs::symlink("/bin/sh", &monitor).unwrap();
    // The helper removes the container once the root has exited, which the signal causes.
    let helper = "(echo started; while read -r _; do :; done; sleep 0.1; echo removed); echo exited";
    let script = format!("exec 3> >(exec setsid {} -c '{helper}'); exec sleep 600", monitor.display());
    for signal in [Signal::TERM, Signal::KILL] {
        let (process, tree, stdout) = start(&std::ffi::CString::new(script.as_str()).unwrap());
        tree.signal(signal);
        assert_eq!(std::io::read_to_string(stdout).unwrap(), "removed\nexited\n", "{signal:?}");
        assert!(!process.wait().unwrap().status.success());
    }
}

#[test]
fn an_exit_is_reported_but_a_stop_is_not() {
    let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
    let pid = Pid::from_child(&child);
    let exited = exits::of_child(pid).unwrap();
    assert!(tree::peak_resident_bytes(pid).unwrap().is_some());
    kill_process(pid, Signal::STOP).unwrap();
    assert!(!is_readable(&exited, Duration::from_millis(50)));
    kill_process(pid, Signal::CONT).unwrap();
    drop(child.stdin.take());
    assert!(is_readable(&exited, TIMEOUT));
    assert_eq!(tree::peak_resident_bytes(pid).unwrap(), None);
    assert!(child.wait().unwrap().success(), "the child was not reaped");
}

#[test]
fn the_machine_reports_plausible_values() {
    assert!((1 << 20..=1 << 50).contains(&machine::memory_bytes()));
    assert!(machine::available_memory_bytes().unwrap() > 0);
    assert!(machine::load_average().unwrap() >= 0.0);
    assert!(machine::since_boot() > Duration::ZERO);
    assert_eq!(machine::boot_id().unwrap().len(), 36);
    assert!(network::addresses().unwrap().iter().any(std::net::IpAddr::is_loopback));
}

#[test]
fn files_can_be_copied_synced_and_found_after_a_rename() {
    let directory = tempfile::tempdir().unwrap();
    let [before, after] = ["before", "after"].map(|name| directory.path().canonicalize().unwrap().join(name));
    let mut source = fs::anonymous_file().unwrap();
    let mut target = File::create(&before).unwrap();
    source.write_all(b"content").and_then(|()| source.rewind()).unwrap();
    fs::copy(&mut source, &mut target).and_then(|()| fs::sync(&target)).unwrap();
    std::fs::rename(before, &after).unwrap();
    assert_eq!(fs::path_of(&target).unwrap(), after);
    assert_eq!(target.metadata().unwrap().mode() & 0o777, 0o666 & !fs::umask().unwrap());

    let (reader, writer) = std::io::pipe().unwrap();
    fs::copy_to_pipe(&mut File::open(after).unwrap(), &OwnedFd::from(writer).into(), 4).unwrap();
    assert_eq!(std::io::read_to_string(reader).unwrap(), "cont");
}

#[test]
fn inherited_descriptors_are_marked_and_can_be_duplicated() {
    let file = File::open("/dev/null").unwrap();
    fcntl_setfd(&file, FdFlags::empty()).unwrap();
    descriptors::close_others_on_exec();
    assert_eq!(fcntl_getfd(&file).unwrap(), FdFlags::CLOEXEC);
    assert!(descriptors::duplicate(file.as_raw_fd()).is_ok() && descriptors::duplicate(1 << 30).is_err());
}

#[test]
fn the_peer_of_a_socket_is_this_user() {
    let (stream, _peer) = UnixStream::pair().unwrap();
    assert_eq!(network::peer_uid(&stream).unwrap(), rustix::process::geteuid().as_raw());
}

#[test]
fn this_program_can_start_itself() {
    let output = executable::command(None).unwrap().arg("--list").output().unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains("this_program_can_start_itself"));
}

#[test]
fn a_shielded_command_survives_an_interrupt() {
    assert!(signals::is_ignored(libc::SIGPIPE) && !signals::is_ignored(libc::SIGUSR2));
    let mut command = Command::new("/bin/sh");
    signals::shield_from_terminal(command.args(["-c", "kill -INT $$; kill -HUP $$"]));
    assert!(command.status().unwrap().success());
}

#[test]
#[cfg(any(not(target_os = "linux"), feature = "portable"))]
fn what_a_session_leader_has_left_is_killed() {
    let mut command = Command::new("/bin/bash");
    signals::start_new_session(command.args(["-c", "set -m; sleep 600 &"]).stdout(Stdio::piped()));
    let mut child = command.spawn().unwrap();
    child.wait().unwrap();
    tree::kill_leftovers(Pid::from_child(&child)).unwrap();
    assert_eq!(child.stdout.take().unwrap().read(&mut [0]).unwrap(), 0, "sleep has closed the pipe");
}
