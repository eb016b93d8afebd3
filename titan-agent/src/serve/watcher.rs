//! The process above the agent. It starts the agent and waits. When the agent has ended, in whatever way, it ends the processes
//! that the agent left. It also holds the agent's lease. It has no other work, so that nothing can
//! stop it but a signal of its own.

use std::hash::{BuildHasher, RandomState};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::process::ExitStatusExt;
use std::process::{ExitCode, ExitStatus};
use std::sync::Arc;

use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::Pid;
use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM};
use titan_platform::{cgroup, descriptors, executable, exits, tree};

use super::lease::Holder;
use super::meeting::Meeting;
use crate::scratch::ScratchRoot;
use crate::{files, variables};

/// Last word of the agent's command line, for people who look at what runs.
pub(super) const WORD: &str = "watched";

/// Runs this very program again as the watched agent, and cleans up after it. `meeting` is the place where the agent is met. Nothing
/// happens if an agent is met there already, or if what an earlier one ran hasn't ended.
pub(super) fn watch(meeting: Option<&Meeting>) -> std::io::Result<ExitCode> {
    descriptors::close_others_on_exec();
    let alive = meeting.map(Meeting::take_alive).transpose()?;
    if matches!(alive, Some(None)) {
        return Ok(ExitCode::SUCCESS);
    }
    // The agent inherits the lock: as long as either process lives, nobody else takes the place.
    let alive = alive.flatten();
    if let Some(alive) = &alive {
        fcntl_setfd(alive, FdFlags::empty())?;
    }
    let word = format!("{}-{:016x}", std::process::id(), RandomState::new().hash_one(0));
    let mut words = std::env::args_os();
    let mut agent = executable::command(words.next().as_deref())?;
    tree::adopt_orphans();
    let (mut lease, told) = Holder::new()?;
    agent.args(words).arg(WORD).env(variables::WATCHED, &word).env(variables::LEASE, told.as_raw_fd().to_string());
    let lifeline =
        std::env::var(variables::LIFELINE).ok().and_then(|number| descriptors::duplicate(number.parse().ok()?).ok());
    if lifeline.is_some() {
        // A shell ignores these in its background processes. Unlike that, a handler is not passed on to tasks.
        for signal in [SIGINT, SIGQUIT] {
            signal_hook::flag::register(signal, Arc::default())?;
        }
    }
    let mut agent = agent.spawn()?;
    drop(told);
    outlast_the_agent()?;
    leave_streams()?;
    ScratchRoot::remove_left();
    files::kept::remove_expired();
    let number = agent.id();
    // If the lease can't be waited for, only the agent's own clock is left.
    let exited = exits::of_child(Pid::from_child(&agent));
    if exited.and_then(|exited| lease.wait(exited.as_fd(), lifeline.as_ref().map(AsFd::as_fd))).unwrap_or(false) {
        agent.kill()?;
    }
    let status = agent.wait()?;
    if let Err(error) = tree::kill_leftovers(Pid::from_child(&agent)) {
        eprintln!("titan-agent: processes of tasks may still be running: {error}");
    }
    files::clean_up(number);
    ScratchRoot::named(&word).remove_all();
    cgroup::clean_up(&word);
    meeting.inspect(|meeting| meeting.remove());
    drop(alive);
    Ok(code(status))
}

/// Has this process stay when all of a job or a login is told to end, so that it can clean up after the agent, which does end.
fn outlast_the_agent() -> std::io::Result<()> {
    for signal in [SIGHUP, SIGINT, SIGTERM] {
        signal_hook::flag::register(signal, Arc::default())?;
    }
    Ok(())
}

/// Closes this process's copies of the agent's streams, so that they close when the agent ends.
fn leave_streams() -> std::io::Result<()> {
    let nothing = std::fs::OpenOptions::new().read(true).write(true).open("/dev/null")?;
    rustix::stdio::dup2_stdin(&nothing)?;
    rustix::stdio::dup2_stdout(&nothing)?;
    Ok(())
}

fn code(status: ExitStatus) -> ExitCode {
    let code = status.code().or(status.signal().map(|signal| 128 + signal)).unwrap_or(1);
    ExitCode::from(u8::try_from(code).unwrap_or(1))
}
