//! The process that a connection ends in, and which goes with the connection. It finds the agent, or starts one, and gives it the
//! connection's streams.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, ExitCode, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{ioctl_fionread, retry_on_intr};
use titan_platform::executable;

use super::meeting::Meeting;
use super::{handover, surroundings};

/// Word that makes a process the one that runs apart from its streams.
pub(super) const DETACHED: &str = "detached";
/// Longest wait until an agent is there: an earlier one may still have to end what it ran.
const START_SPAN: Duration = Duration::from_secs(20);
/// Time between two looks for the agent.
const LOOK_SPAN: Duration = Duration::from_millis(20);
/// Number of bytes that are shown from the end of an agent's log.
const LAST_WORDS_BYTES: u64 = 8 << 10;
/// Line that an agent prints when it can be met.
const READY: &str = "ready";

/// Finds or starts the agent of that name, gives it this process's streams, and waits until it has done with them.
pub(super) fn run(meeting: &Meeting) -> io::Result<ExitCode> {
    let (agent, watcher) = reach(meeting)?;
    let served = hand_over(meeting, agent);
    // A process without a visible parent was started from outside its container. Process 1 there may be something like `sleep`, which
    // would leave the orphaned watcher as a zombie forever.
    if let Some(mut watcher) = watcher.filter(|_| rustix::process::getppid().is_none()) {
        close_stdout();
        watcher.wait()?;
    }
    served
}

fn hand_over(meeting: &Meeting, mut agent: UnixStream) -> io::Result<ExitCode> {
    if has_hung_up(io::stdin().as_fd())? {
        // The next titan may already talk to the agent, and streams without a reader would take its place.
        return Ok(ExitCode::SUCCESS);
    }
    let log = meeting.open_log();
    handover::give(&agent, io::stdin().as_fd(), io::stdout().as_fd())?;
    // The agent says nothing here: it closes this socket when the connection is over.
    let waited = agent.read(&mut [0]);
    if let (Ok(_), Ok(log)) = (waited, log) {
        tell_last_words(log);
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns true if the other end of a stream is closed and has left nothing to read.
fn has_hung_up(stream: BorrowedFd<'_>) -> io::Result<bool> {
    let mut polled = [PollFd::from_borrowed_fd(stream, PollFlags::IN)];
    let now = Timespec { tv_sec: 0, tv_nsec: 0 };
    retry_on_intr(|| poll(&mut polled, Some(&now)))?;
    // macOS also reports the end of the stream as readable.
    Ok(polled[0].revents().contains(PollFlags::HUP) && ioctl_fionread(stream) == Ok(0))
}

/// Prints the end of the agent's log. The agent has closed the connection: if it has ended, it may have said why.
fn tell_last_words(mut log: File) {
    let length = log.metadata().map_or(0, |data| data.len());
    let _ = log.seek(SeekFrom::Start(length.saturating_sub(LAST_WORDS_BYTES)));
    let mut said = Vec::new();
    if log.read_to_end(&mut said).is_ok() {
        let _ = io::stderr().write_all(&said);
    }
}

/// Connects to the agent. Also returns its watcher, if this process has started it.
fn reach(meeting: &Meeting) -> io::Result<(UnixStream, Option<Child>)> {
    let deadline = Instant::now() + START_SPAN;
    loop {
        if let Ok(stream) = meeting.connect() {
            return Ok((stream, None));
        }
        if let Some(watcher) = start(meeting)? {
            return Ok((meeting.connect()?, Some(watcher)));
        }
        if Instant::now() > deadline {
            return Err(io::Error::other("timed out waiting for the previous agent to exit"));
        }
        thread::sleep(LOOK_SPAN);
    }
}

/// Starts an agent apart from this process, and returns its watcher. None: there is one already, or what an earlier one ran hasn't ended.
fn start(meeting: &Meeting) -> io::Result<Option<Child>> {
    let mut words = std::env::args_os();
    let program = words.next().unwrap_or_else(|| "titan-agent".into());
    let own: Vec<_> = words.collect();
    let (first, name) = own.split_first().ok_or_else(|| io::Error::other("missing command-line arguments"))?;
    let (mut command, end_after_logout) = lasting(&program)?;
    command.arg(first).arg(DETACHED).args(name);
    surroundings::prepare(&mut command, end_after_logout);
    let log = meeting.make_log()?;
    let mut agent = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(log).spawn()?;
    let log = meeting.open_log();
    let mut said = String::new();
    if let Some(stdout) = agent.stdout.take() {
        BufReader::new(stdout).read_line(&mut said)?;
    }
    if said.trim() == READY {
        return Ok(Some(agent));
    }
    let status = agent.wait()?;
    if status.success() {
        return Ok(None);
    }
    log.map(tell_last_words)?;
    Err(io::Error::other(format!("the agent exited during startup ({status})")))
}

/// Returns a command that starts this program anew, under this name, so that it lives on after the user's last login if that is possible.
/// Otherwise the time is how long after that login it ends.
pub fn lasting(name: &OsStr) -> io::Result<(Command, Option<Duration>)> {
    let (end_after_logout, needs_scope) = surroundings::after_logout(can_scope);
    if !needs_scope {
        return Ok((executable::command(Some(name))?, end_after_logout));
    }
    let mut command = Command::new("systemd-run");
    command.args(["--user", "--scope", "--quiet", "--"]).args(executable::invocation()?);
    Ok((command, end_after_logout))
}

/// Returns true if the user's own systemd makes scopes. A process in a scope stays as long as that systemd does, and not
/// only as long as a session.
fn can_scope() -> bool {
    let tried = Command::new("systemd-run")
        .args(["--user", "--scope", "--quiet", "true"])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status();
    tried.is_ok_and(|status| status.success())
}

/// Tells the bridge that has started this agent that the agent can be met, and closes the pipe to it.
pub(super) fn say_ready() {
    let _ = writeln!(io::stdout(), "{READY}");
    let _ = io::stdout().flush();
    close_stdout();
}

fn close_stdout() {
    if let Ok(nothing) = fs::File::options().write(true).open("/dev/null") {
        let _ = rustix::stdio::dup2_stdout(&nothing);
    }
}
