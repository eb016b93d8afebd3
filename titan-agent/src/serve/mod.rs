//! The agent as a program. A process that a shell or titan starts is a bridge: it gives its own streams to an agent that runs
//! apart from it, in a session of its own, and starts that agent if there is none yet. So a connection can end and another one
//! begin, and the agent goes on. With `--lease 0`, or without a private directory for its socket, it exits with the connection.
//!
//! The agent's parent, the *watcher*, enforces the lease even if the agent hangs, and kills what a dead agent has left running. The
//! two share a lock, so a new agent that acquires it proves that no old task is running.
//!
//! # Layout
//! - this file: chooses which of the three processes this one is, and ends the agent.
//! - `bridge`: leads from a connection to the agent.
//! - `meeting`: the private socket where the two meet; `handover`: gives the bridge's streams to the agent there.
//! - `surroundings`: the locale of the tasks, and what the host does when its user logs out, which `logind` finds out.
//! - `watcher`: the agent's parent; `lease`: the pipe on which it learns of the lease.
//! - `line`: one connection, as the agent sees it; `error`: why the agent stops serving.
//! - `helper`: answers requests outside a session.
//! - `server`: carries out the agent's decisions; `inbox`: the queue of the thread that decides.

mod bridge;
mod error;
mod handover;
mod helper;
mod inbox;
mod lease;
mod line;
mod logind;
pub mod meeting;
mod server;
pub mod surroundings;
mod watcher;

pub use crate::variables::LIFELINE as LIFELINE_VARIABLE;
pub use bridge::lasting;

use std::io;
use std::process::ExitCode;

use crate::core::Exit;
use crate::{own_file, panics, variables};
use bridge::DETACHED;
use meeting::Meeting;

/// The name with which a host checks that it can run the agent. It has the form of a rendezvous name, so programs that embed Titan
/// accept it.
pub const SELF_CHECK: &str = "000000000000000000000001";
/// The output of a successful check.
pub const SELF_CHECK_PASSED: &str = "titan-agent-ok";

/// Number of hexadecimal digits in a rendezvous name.
const RENDEZVOUS_DIGITS: usize = 24;

/// Checks whether an argument has the form of the name under which a manager finds its agent.
pub fn is_rendezvous_name(argument: &str) -> bool {
    argument.len() == RENDEZVOUS_DIGITS && argument.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Runs the agent as a program. After the word that makes a program an agent, the command line holds the name under which the agent is
/// met. Without a name it serves its own streams and ends with them.
pub fn main() -> ExitCode {
    // In a session of its own the agent doesn't get a terminal's Ctrl-C, which reaches titan alone. The call fails if there is such a
    // session already, and that is as good.
    let _ = rustix::process::setsid();
    let words: Vec<String> = std::env::args().skip(2).collect();
    let words: Vec<&str> = words.iter().map(String::as_str).filter(|word| *word != watcher::WORD).collect();
    let result = match (std::env::var(variables::WATCHED), &words[..]) {
        (_, [titan_proto::helper::NAME]) => helper::serve().map(|()| ExitCode::SUCCESS),
        (_, [SELF_CHECK]) => self_check(),
        (Ok(watched), [DETACHED, name]) => run(&watched, Meeting::named(name)),
        (Ok(watched), _) => run(&watched, None),
        (Err(_), [DETACHED, name]) => watcher::watch(Meeting::named(name).as_ref()),
        (Err(_), [name]) => match Meeting::named(name) {
            Some(meeting) => bridge::run(&meeting),
            // There is no place to meet.
            None => {
                eprintln!("titan-agent: {}", meeting::NOWHERE);
                watcher::watch(None)
            }
        },
        (Err(_), _) => watcher::watch(None),
    };
    result.unwrap_or_else(|error| {
        eprintln!("titan-agent: startup failed: {error}");
        ExitCode::FAILURE
    })
}

/// Checks that this process can start itself again. Under a compatibility loader such as gcompat, it cannot.
fn self_check() -> io::Result<ExitCode> {
    let started_as = std::fs::canonicalize(std::env::args_os().next().unwrap_or_default())?;
    if started_as != titan_platform::executable::path()? {
        return Err(io::Error::other("the host runs the agent through an incompatible loader"));
    }
    println!("{SELF_CHECK_PASSED}");
    Ok(ExitCode::SUCCESS)
}

/// Runs the agent itself, below its watcher. `watched` is the last word of the name of their scratch folder.
fn run(watched: &str, meeting: Option<Meeting>) -> io::Result<ExitCode> {
    // Processes that lose their parents are found among our own children.
    titan_platform::tree::adopt_orphans();
    titan_platform::descriptors::close_others_on_exec();
    panics::end_process();
    own_file::prune_cache();
    let watcher = rustix::process::getppid();
    let exit = match meeting {
        Some(meeting) => {
            let listener = meeting.listen()?;
            bridge::say_ready();
            let exit = server::serve_all(listener, watched);
            // If the watcher still lives, it removes the place itself, when all is over.
            if rustix::process::getppid() != watcher {
                meeting.remove();
            }
            exit
        }
        None => server::serve_streams(watched),
    };
    // The process exits here and doesn't return from main: kernels may still run, and a goodbye doesn't wait for them. The
    // watcher ends what commands left.
    match exit {
        Ok(Exit::Goodbye | Exit::ChannelClosed | Exit::Superseded) => std::process::exit(0),
        Ok(Exit::LeaseOver) => eprintln!("titan-agent: lease expired: no heartbeat from the manager"),
        Ok(Exit::Protocol { reason }) => eprintln!("titan-agent: {reason}"),
        Err(error) => eprintln!("titan-agent: {error}"),
    }
    std::process::exit(1)
}
