//! The process above the agent. It starts the agent and waits. When the agent has ended, in whatever way, it ends the processes
//! that the agent left, which the kernel gives to it. It also holds the agent's lease. It has no other work, so that nothing can
//! stop it but a signal of its own.

use std::hash::{BuildHasher, RandomState};
use std::os::fd::AsFd;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitCode, ExitStatus};
use std::sync::Arc;
use std::time::Duration;

use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, set_child_subreaper, waitpid};

use rustix::io::{FdFlags, fcntl_setfd};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use super::cgroup;
use super::exits;
use super::lease::{self, Holder};
use super::scratch::ScratchRoot;
use super::tree::descendants;
use crate::files;
use crate::serve::meeting::Meeting;

/// Variable that makes a process the watched agent. Its value names the scratch folder of both.
pub(crate) const VARIABLE: &str = "TITAN_AGENT_WATCHED";

/// Last word of the agent's command line, for people who look at what runs.
pub(crate) const WORD: &str = "watched";
/// Time between two looks at what is left.
const LOOK_SPAN: Duration = Duration::from_millis(5);

/// Runs this very program again as the watched agent, and cleans up after it. `meeting` is the place where the agent is met. Nothing
/// happens if an agent is met there already, or if what an earlier one ran hasn't ended.
pub(crate) fn watch(meeting: Option<&Meeting>) -> std::io::Result<ExitCode> {
    crate::descriptors::close_others_on_exec();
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
    let mut agent = Command::new("/proc/self/exe");
    if let Some(name) = words.next() {
        agent.arg0(name);
    }
    let _ = set_child_subreaper(Some(getpid()));
    let (mut lease, told) = Holder::new()?;
    agent.args(words).arg(WORD).env(VARIABLE, &word).env(lease::VARIABLE, lease::number(&told));
    let mut agent = agent.spawn()?;
    drop(told);
    outlast_the_agent()?;
    leave_streams()?;
    ScratchRoot::remove_left();
    files::kept::remove_expired();
    let number = agent.id();
    let exited = exits::of_child(Pid::from_child(&agent))?;
    // If the lease can't be waited for, only the agent's own clock is left.
    if lease.wait(exited.as_fd()).unwrap_or(false) {
        agent.kill()?;
    }
    let status = agent.wait()?;
    end_all_that_is_left();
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

/// Kills everything that the agent has started, and what that started. All of it is below this process by then.
fn end_all_that_is_left() {
    loop {
        for pid in descendants() {
            let _ = kill_process(pid, Signal::KILL);
        }
        // Processes that were born meanwhile are found by the next look. So nothing is waited for that wasn't killed.
        loop {
            match waitpid(None, WaitOptions::NOHANG) {
                Ok(Some(_)) | Err(rustix::io::Errno::INTR) => {}
                Ok(None) => break,
                Err(_) => return,
            }
        }
        std::thread::sleep(LOOK_SPAN);
    }
}

fn code(status: ExitStatus) -> ExitCode {
    let code = status.code().or(status.signal().map(|signal| 128 + signal)).unwrap_or(1);
    ExitCode::from(u8::try_from(code).unwrap_or(1))
}
