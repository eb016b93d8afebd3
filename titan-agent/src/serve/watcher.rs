//! The watcher: the agent's parent process.
//!
//! It starts the agent, and kills it if it outlives its lease. When the agent exits for any reason, the watcher kills
//! the remaining task processes and removes leftover files. It deliberately takes no part in running tasks, so that a
//! failure in the agent cannot affect it.

use std::hash::{BuildHasher, RandomState};
use std::io::Read;
use std::net::Shutdown;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt;
use std::process::{ExitCode, ExitStatus};
use std::sync::Arc;
use std::thread;

use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::{Pid, Signal, kill_process};
use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM};
use titan_fs::in_use::InUseMarker;
use titan_platform::{cgroup, child_exit, descriptors, executable, tree};

use super::WATCHED_ARG;
use super::bridge::DETACHED_ARG;
use super::lease::LeaseMonitor;
use super::socket::AgentSocket;
use crate::scratch::ScratchDirs;
use crate::{env_vars, files};

/// Re-executes this program as the agent, waits for it to exit, and cleans up after it.
///
/// Returns immediately if the liveness lock of `socket` is held, which means that another agent is running, or that a
/// previous agent's tasks have not exited yet.
pub(super) fn watch(socket: Option<&AgentSocket>) -> std::io::Result<ExitCode> {
    descriptors::close_others_on_exec();
    let liveness_lock = socket.map(AgentSocket::try_lock_liveness).transpose()?;
    // `None` means that there is no socket, and `Some(None)` that another process holds the lock.
    if matches!(liveness_lock, Some(None)) {
        return Ok(ExitCode::SUCCESS);
    }
    // A cleaner may have removed the file that a previous agent has locked. If that agent is still running, it
    // recreates its socket.
    if socket.is_some_and(|socket| !tree::processes_with_args(&[DETACHED_ARG, socket.name()]).is_empty()) {
        return Ok(ExitCode::SUCCESS);
    }
    // The agent inherits the lock, so no other agent can start while either process is alive.
    let liveness_lock = liveness_lock.flatten();
    if let Some(liveness_lock) = &liveness_lock {
        fcntl_setfd(liveness_lock, FdFlags::empty())?;
    }
    let scratch_id = format!("{}-{:016x}", std::process::id(), RandomState::new().hash_one(0));
    let mut args = std::env::args_os();
    let mut command = executable::command(args.next().as_deref())?;
    tree::become_subreaper();
    let (mut lease_monitor, lease_writer) = LeaseMonitor::new()?;
    command
        .args(args)
        .arg(WATCHED_ARG)
        .env(env_vars::SCRATCH_ID, &scratch_id)
        .env(env_vars::LEASE_FD, lease_writer.as_raw_fd().to_string());
    // The lifeline is an optional pipe that ties the agent to a Slurm allocation: the agent is killed when it closes.
    let lifeline =
        std::env::var(env_vars::LIFELINE_FD).ok().and_then(|fd| descriptors::duplicate(fd.parse().ok()?).ok());
    if lifeline.is_some() {
        // With a lifeline, a shell has started this process in the background, and therefore with SIGINT and SIGQUIT
        // ignored. Tasks would inherit that. Installing a handler prevents it, because `exec` resets handlers to the
        // default.
        for signal in [SIGINT, SIGQUIT] {
            signal_hook::flag::register(signal, Arc::default())?;
        }
    }
    let mut agent = command.spawn()?;
    drop(lease_writer);
    let signal_receiver = forward_termination_signals(Pid::from_child(&agent))?;
    redirect_stdio_to_null()?;
    announce_agent(lifeline.as_ref(), &agent.id().to_string());
    let in_use_marker = InUseMarker::create(agent.id());
    ScratchDirs::remove_abandoned();
    files::retained::remove_expired();
    let agent_pid = agent.id();
    let exit_fd = child_exit::pollable_fd(Pid::from_child(&agent));
    // If monitoring fails, rely on the agent to enforce the lease itself.
    let must_kill_agent = exit_fd
        .and_then(|exit_fd| lease_monitor.wait_for_exit_or_expiry(exit_fd.as_fd(), lifeline.as_ref().map(AsFd::as_fd)))
        .unwrap_or(false);
    if must_kill_agent {
        agent.kill()?;
    }
    // Once the agent is reaped, its PID may be reused.
    let _ = signal_receiver.shutdown(Shutdown::Read);
    let status = agent.wait()?;
    announce_agent(lifeline.as_ref(), "");
    if let Err(error) = tree::kill_leftovers(Pid::from_child(&agent)) {
        eprintln!("titan-agent: processes of tasks may still be running: {error}");
    }
    titan_blobs::store::remove_partial_blobs(agent_pid);
    ScratchDirs::new(&scratch_id).remove_all();
    cgroup::clean_up(&scratch_id);
    drop(in_use_marker);
    socket.inspect(|socket| socket.remove());
    drop(liveness_lock);
    Ok(exit_code(status))
}

/// Records which agent the allocation's main process must drain if the allocation is stopped. An empty `pid` means
/// none.
fn announce_agent(lifeline: Option<&OwnedFd>, pid: &str) {
    // The write fails only if the main process has exited.
    let _ = lifeline.map(|lifeline| rustix::io::write(lifeline, format!("agent {pid}\n").as_bytes()));
}

/// Passes the first termination signal on to the agent, unless the returned socket has been shut down.
///
/// Whichever of the two processes is signaled, the agent drains, and the watcher survives to clean up.
fn forward_termination_signals(agent: Pid) -> std::io::Result<UnixStream> {
    let (receiver, sender) = UnixStream::pair()?;
    for signal in [SIGHUP, SIGINT, SIGTERM] {
        signal_hook::low_level::pipe::register(signal, sender.try_clone()?)?;
    }
    let mut reader = receiver.try_clone()?;
    // Without a thread to spare, only a signal to the agent itself has an effect.
    let _ = thread::Builder::new()
        .name("signals".to_owned())
        .spawn(move || reader.read_exact(&mut [0]).map(|()| kill_process(agent, Signal::TERM)));
    Ok(receiver)
}

/// Closes this process's copies of stdin and stdout, so that the process at their other end sees EOF as soon as the
/// agent exits.
fn redirect_stdio_to_null() -> std::io::Result<()> {
    let dev_null = std::fs::OpenOptions::new().read(true).write(true).open("/dev/null")?;
    rustix::stdio::dup2_stdin(&dev_null)?;
    rustix::stdio::dup2_stdout(&dev_null)?;
    Ok(())
}

/// Converts an exit status to an exit code. As in a shell, death by signal `N` becomes `128 + N`.
fn exit_code(status: ExitStatus) -> ExitCode {
    let code = status.code().or(status.signal().map(|signal| 128 + signal)).unwrap_or(1);
    ExitCode::from(u8::try_from(code).unwrap_or(1))
}
