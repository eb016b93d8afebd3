//! The agent's entry point and process structure.
//!
//! The executable runs in one of three roles:
//!
//! - The *bridge* is the process that a shell or Titan starts. It passes its stdin and stdout to a detached agent,
//!   which it starts first if necessary.
//! - The *agent* runs tasks. It is detached, so it survives a lost connection and accepts a new one. It exits
//!   with the connection only under `--lease 0`, or if there is no private directory for its socket.
//! - The *watcher* is the agent's parent. It kills an agent that hangs beyond its lease (the time for which it may run
//!   without contact with the manager), and kills the processes that a dead agent leaves behind.
//!
//! The agent and its watcher share a file lock, which the watcher releases only after that cleanup. Acquiring the lock
//! therefore proves that no task of a previous agent is still running, unless a cleaner has removed the file. A new
//! watcher therefore also checks that the processes of the previous agent are gone.
//!
//! # Layout
//! - `bridge`, `watcher`: the two supporting processes.
//! - `socket`: the agent's Unix socket; `fd_passing`: sends the bridge's streams over that socket.
//! - `host_environment`: the tasks' locale and the host's logout behavior; `logind`: parses the logind configuration.
//! - `lease`: the pipe on which the agent reports lease renewals to the watcher.
//! - `connection`: the I/O threads of one connection; `error`: the errors that stop the agent.
//! - `helper`: answers one-off requests that need no running agent, such as installing a Python environment.
//! - `server`: the event loop; `inbox`: its event queue.

mod bridge;
mod connection;
mod error;
mod fd_passing;
mod helper;
pub mod host_environment;
mod inbox;
mod lease;
mod logind;
mod server;
pub mod socket;
mod watcher;

pub use crate::env_vars::LIFELINE_FD as LIFELINE_VARIABLE;
pub use bridge::logout_resistant_command;

use std::io;
use std::process::ExitCode;

use crate::core::AgentExitReason;
use crate::{env_vars, executable_cache, panics};
use bridge::DETACHED_ARG;
use socket::AgentSocket;

/// The argument that makes the agent check whether it can run on this host, and then exit.
///
/// A program that embeds Titan runs the agent only if one of its arguments passes [`is_rendezvous_name`], so this
/// argument has that form.
pub const SELF_CHECK_ARG: &str = "000000000000000000000001";
/// The output of a successful self-check.
pub const SELF_CHECK_PASSED: &str = "titan-agent-ok";

/// The last argument of the agent, by which it differs from its watcher.
const WATCHED_ARG: &str = "watched";

/// Number of hexadecimal digits in a rendezvous name.
const RENDEZVOUS_NAME_LEN: usize = 24;

/// Returns true if `argument` has the form of a *rendezvous name*: the name that identifies an agent's socket on its
/// host.
pub fn is_rendezvous_name(argument: &str) -> bool {
    argument.len() == RENDEZVOUS_NAME_LEN && argument.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Runs the bridge, the watcher or the agent, depending on the command line and the environment.
///
/// The first argument is the subcommand that selected agent mode. It is usually followed by the rendezvous name.
/// Without a name, the agent serves its own stdin and stdout, and exits when they are closed.
pub fn main() -> ExitCode {
    // Start a new process session, so that a terminal's Ctrl-C reaches only Titan and not the agent. The call fails
    // harmlessly if this process is already a session leader.
    let _ = rustix::process::setsid();
    let args: Vec<String> = std::env::args().skip(2).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).filter(|arg| *arg != WATCHED_ARG).collect();
    // Only the watcher sets `SCRATCH_ID`, so the variable is present exactly if this process is the agent.
    let result = match (std::env::var(env_vars::SCRATCH_ID), &args[..]) {
        (_, [titan_proto::helper::HELPER_MODE_ARG]) => helper::serve().map(|()| ExitCode::SUCCESS),
        (_, [SELF_CHECK_ARG]) => self_check(),
        (Ok(scratch_id), [DETACHED_ARG, rendezvous_name]) => {
            run_agent(&scratch_id, AgentSocket::locate(rendezvous_name))
        }
        (Ok(scratch_id), _) => run_agent(&scratch_id, None),
        (Err(_), [DETACHED_ARG, rendezvous_name]) => watcher::watch(AgentSocket::locate(rendezvous_name).as_ref()),
        (Err(_), [rendezvous_name]) => match AgentSocket::locate(rendezvous_name) {
            Some(socket) => bridge::run(&socket),
            // Without a socket, fall back to serving this process's own streams.
            None => {
                eprintln!("titan-agent: {}", socket::NO_SOCKET_DIR_WARNING);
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

/// Checks that this process can re-execute itself.
///
/// That is impossible under a compatibility loader such as gcompat, where the running executable is the loader instead
/// of `argv[0]`.
fn self_check() -> io::Result<ExitCode> {
    let arg0_path = std::fs::canonicalize(std::env::args_os().next().unwrap_or_default())?;
    if arg0_path != titan_platform::executable::path()? {
        return Err(io::Error::other("the host runs the agent through an incompatible loader"));
    }
    println!("{SELF_CHECK_PASSED}");
    Ok(ExitCode::SUCCESS)
}

/// Runs the agent, as the child of a watcher.
fn run_agent(scratch_id: &str, socket: Option<AgentSocket>) -> io::Result<ExitCode> {
    // Adopt orphaned task processes, so that they can still be found and killed.
    titan_platform::tree::become_subreaper();
    titan_platform::descriptors::close_others_on_exec();
    panics::install_exit_hook();
    executable_cache::prune_cache();
    let watcher_pid = rustix::process::getppid();
    let result = match socket {
        Some(socket) => {
            let listener = socket.listen()?;
            bridge::signal_ready();
            let result = server::serve_socket(socket.clone(), listener, scratch_id);
            // Normally, the watcher removes the socket's files after its cleanup. Remove them here only if the watcher
            // has died.
            if rustix::process::getppid() != watcher_pid {
                socket.remove();
            }
            result
        }
        None => server::serve_stdio(scratch_id),
    };
    // Exit directly instead of returning, because kernels may still be running and must not delay the shutdown. The
    // watcher kills any remaining task processes.
    match result {
        Ok(
            AgentExitReason::Goodbye
            | AgentExitReason::Interrupted
            | AgentExitReason::ConnectionClosed
            | AgentExitReason::Superseded,
        ) => std::process::exit(0),
        Ok(AgentExitReason::Terminated) => eprintln!("titan-agent: received a termination signal"),
        Ok(AgentExitReason::LeaseExpired) => eprintln!("titan-agent: lease expired: no heartbeat from the manager"),
        Ok(AgentExitReason::Protocol { reason }) => eprintln!("titan-agent: {reason}"),
        Err(error) => eprintln!("titan-agent: {error}"),
    }
    std::process::exit(1)
}
