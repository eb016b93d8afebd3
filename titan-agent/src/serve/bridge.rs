//! The bridge: a process that exists for the duration of one connection from a manager.
//!
//! It connects to the agent, and passes its own stdin and stdout to the agent. If no agent is running, it first spawns
//! a *watcher*: a detached process that starts the agent and cleans up after it.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, ExitCode, Stdio};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{ioctl_fionread, retry_on_intr};
use rustix::process::{Signal, kill_process};
use titan_platform::{executable, tree};

use super::socket::AgentSocket;
use super::{WATCHED_ARG, fd_passing, host_environment};

/// The argument that selects the detached mode, in which a process outlives the connection that started it.
pub(super) const DETACHED_ARG: &str = "detached";
/// How long to wait for an agent to become available. A previous agent may still be killing its tasks.
const START_TIMEOUT: Duration = Duration::from_secs(20);
const EXIT_TIMEOUT_MESSAGE: &str = "timed out waiting for the previous agent to exit";
const CONNECT_RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// How much of the end of an agent's log is printed.
const LOG_TAIL_BYTES: u64 = 8 << 10;
/// The line that an agent prints once it is listening on its socket.
const READY_LINE: &str = "ready";

/// Connects to the agent or starts it, passes it stdin and stdout, and waits until the agent closes the connection.
pub(super) fn run(socket: &AgentSocket) -> io::Result<ExitCode> {
    let (agent_stream, watcher) = connect_or_spawn(socket)?;
    // Slurm signals all processes of a job, and closes its streams once this one has exited. The agent needs them to
    // drain.
    if std::env::var_os("SLURM_STEP_ID").is_some() {
        signal_hook::flag::register(signal_hook::consts::SIGTERM, Arc::default())?;
    }
    let result = pass_streams_and_wait(socket, agent_stream);
    // If this process has no visible parent, it was started from outside its container. The container's PID 1 may be a
    // program like `sleep` that never reaps orphans, so wait for the watcher here to avoid leaving a zombie.
    if let Some(mut watcher) = watcher
        && rustix::process::getppid().is_none()
    {
        close_stdout();
        watcher.wait()?;
    }
    result
}

fn pass_streams_and_wait(socket: &AgentSocket, mut agent_stream: UnixStream) -> io::Result<ExitCode> {
    if has_hung_up(io::stdin().as_fd())? {
        // The manager that started this bridge has disconnected, and another one may already be connected to the agent.
        // Passing the closed streams would replace that manager's connection.
        return Ok(ExitCode::SUCCESS);
    }
    // Open the log now, because it is removed when the agent exits.
    let log = socket.open_log();
    fd_passing::send_streams(&agent_stream, io::stdin().as_fd(), io::stdout().as_fd())?;
    // The agent never writes to this socket, so the read blocks until the agent closes the connection.
    let read_result = agent_stream.read(&mut [0]);
    if let (Ok(_), Ok(log)) = (read_result, log) {
        print_log_tail(log);
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns true if the peer has closed `stream` and no unread data remains.
fn has_hung_up(stream: BorrowedFd<'_>) -> io::Result<bool> {
    let mut poll_fds = [PollFd::from_borrowed_fd(stream, PollFlags::IN)];
    let zero_timeout = Timespec { tv_sec: 0, tv_nsec: 0 };
    retry_on_intr(|| poll(&mut poll_fds, Some(&zero_timeout)))?;
    // macOS also reports EOF as readable, so check the number of pending bytes instead of `POLLIN`.
    Ok(poll_fds[0].revents().contains(PollFlags::HUP) && ioctl_fionread(stream) == Ok(0))
}

/// Copies the end of the agent's log to stderr. If the agent has exited, the log may explain why.
fn print_log_tail(mut log: File) {
    let log_bytes = log.metadata().map_or(0, |metadata| metadata.len());
    let _ = log.seek(SeekFrom::Start(log_bytes.saturating_sub(LOG_TAIL_BYTES)));
    let mut tail = Vec::new();
    if log.read_to_end(&mut tail).is_ok() {
        let _ = io::stderr().write_all(&tail);
    }
}

/// Connects to the agent, starting it if necessary. Also returns the watcher process if this call spawned it.
fn connect_or_spawn(socket: &AgentSocket) -> io::Result<(UnixStream, Option<Child>)> {
    let deadline = Instant::now() + START_TIMEOUT;
    stop_agent_of_other_build(socket, deadline)?;
    loop {
        if let Ok(stream) = socket.connect() {
            return Ok((stream, None));
        }
        if let Some(watcher) = spawn_detached(socket)? {
            return Ok((socket.connect()?, Some(watcher)));
        }
        if Instant::now() > deadline {
            return Err(io::Error::other(EXIT_TIMEOUT_MESSAGE));
        }
        thread::sleep(CONNECT_RETRY_INTERVAL);
    }
}

/// Terminates an agent that no manager of this build can talk to. It stops its tasks, and stores their results for the
/// next agent.
fn stop_agent_of_other_build(socket: &AgentSocket, deadline: Instant) -> io::Result<()> {
    if !socket.is_listening() || socket.is_of_this_build() {
        return Ok(());
    }
    let find_agent_and_watcher = || tree::processes_with_args(&[DETACHED_ARG, socket.name()]);
    let old_processes = find_agent_and_watcher();
    for agent in tree::processes_with_args(&[DETACHED_ARG, socket.name(), WATCHED_ARG]) {
        // The agent may have exited since it was found.
        let _ = kill_process(agent, Signal::TERM);
    }
    // An exiting agent loses its arguments before it closes its socket, so wait for its watcher too.
    while find_agent_and_watcher().iter().any(|process| old_processes.contains(process)) {
        if Instant::now() > deadline {
            return Err(io::Error::other(EXIT_TIMEOUT_MESSAGE));
        }
        thread::sleep(CONNECT_RETRY_INTERVAL);
    }
    Ok(())
}

/// Spawns a detached watcher, waits until its agent is ready, and returns the watcher process.
///
/// Returns `None` if another agent is already running, or if a previous agent's tasks have not exited yet.
fn spawn_detached(socket: &AgentSocket) -> io::Result<Option<Child>> {
    let mut argv = std::env::args_os();
    let program = argv.next().unwrap_or_else(|| "titan-agent".into());
    let args: Vec<_> = argv.collect();
    let (subcommand, remaining_args) =
        args.split_first().ok_or_else(|| io::Error::other("missing command-line arguments"))?;
    let (mut command, logout_kill_delay) = logout_resistant_command(&program)?;
    command.arg(subcommand).arg(DETACHED_ARG).args(remaining_args);
    host_environment::configure_command(&mut command, logout_kill_delay);
    let log = socket.open_log_for_append()?;
    let mut watcher = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(log).spawn()?;
    let log = socket.open_log();
    let mut first_line = String::new();
    if let Some(stdout) = watcher.stdout.take() {
        BufReader::new(stdout).read_line(&mut first_line)?;
    }
    if first_line.trim() == READY_LINE {
        return Ok(Some(watcher));
    }
    let status = watcher.wait()?;
    // A watcher exits successfully without starting an agent if another agent holds the socket's lock.
    if status.success() {
        return Ok(None);
    }
    log.map(print_log_tail)?;
    Err(io::Error::other(format!("the agent exited during startup ({status})")))
}

/// Builds a command that re-executes this program in a way that survives the user's last logout, if possible.
///
/// Also returns how long after that logout the process will be killed, or `None` if it survives. `arg0` becomes the new
/// process's `argv[0]`, unless the process has to be started through `systemd-run`.
pub fn logout_resistant_command(arg0: &OsStr) -> io::Result<(Command, Option<Duration>)> {
    let (logout_kill_delay, needs_scope) = host_environment::logout_policy(can_create_scope);
    if !needs_scope {
        return Ok((executable::command(Some(arg0))?, logout_kill_delay));
    }
    let mut command = Command::new("systemd-run");
    command.args(["--user", "--scope", "--quiet", "--"]).args(executable::command_line()?);
    Ok((command, logout_kill_delay))
}

/// Returns true if the user's systemd instance can create scopes (units that group externally started processes).
///
/// A process in a scope lives as long as that systemd instance, instead of being tied to a login session.
fn can_create_scope() -> bool {
    let probe = Command::new("systemd-run")
        .args(["--user", "--scope", "--quiet", "true"])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status();
    probe.is_ok_and(|status| status.success())
}

/// Notifies the bridge that started this agent that the socket is ready, and closes the pipe to the bridge.
pub(super) fn signal_ready() {
    let _ = writeln!(io::stdout(), "{READY_LINE}");
    let _ = io::stdout().flush();
    close_stdout();
}

/// Closes the stream behind stdout, by replacing it with `/dev/null`.
fn close_stdout() {
    if let Ok(dev_null) = fs::File::options().write(true).open("/dev/null") {
        let _ = rustix::stdio::dup2_stdout(&dev_null);
    }
}
