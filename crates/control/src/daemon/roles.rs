//! Finds a daemon's socket and processes. The arguments of a process are the daemon's name and a role.

use rustix::process::Pid;
use titan_agent::serve::socket::AgentSocket;
use titan_platform::tree::processes_with_args;

pub(super) const SUPERVISE_ROLE: &str = "supervise";
pub(super) const SERVE_ROLE: &str = "serve";
/// The same two roles in a daemon of batch format 2.
const FORMAT_2_ROLES: [&str; 2] = ["stays", "serves"];

/// Returns the running processes of the daemon called `name`. A supervisor precedes the process that it would restart.
pub(super) fn find_processes(name: &str) -> Vec<Pid> {
    let roles = [SUPERVISE_ROLE, SERVE_ROLE].into_iter().chain(FORMAT_2_ROLES);
    roles.flat_map(|role| processes_with_args(&[name, role])).collect()
}

/// Locates the socket of the daemon called `name`. The name of a socket is alphanumeric, and at most 32 bytes long.
pub(super) fn locate_socket(name: &str) -> Option<AgentSocket> {
    AgentSocket::locate(&name.replace('.', ""))
}

const _: () = assert!(titan_proto::PROTOCOL_VERSION < 100, "the name of a daemon's socket has room for two digits");
