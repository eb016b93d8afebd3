//! Entry points for the copies of this program that Titan starts as an agent, a gateway or a host daemon.
//!
//! A gateway runs several processes on a login node over a single ssh session.

use std::process::ExitCode;

use titan_agent::serve::is_rendezvous_name;
use titan_launch::gateway;
use titan_launch::local::AGENT_SUBCOMMAND;

/// Returns the arguments that follow the `agent` subcommand, or `None` if this process was not started with it.
pub fn agent_args() -> Option<Vec<String>> {
    let mut args = std::env::args_os().skip(1).map(|arg| arg.to_string_lossy().into_owned());
    (args.next()? == AGENT_SUBCOMMAND).then(|| args.collect())
}

/// Runs the agent, gateway or host daemon that `args` select.
///
/// Returns `None` if Titan did not generate the arguments, since a program may define its own `agent` subcommand.
pub fn run(args: &[String]) -> Option<ExitCode> {
    if args.first().is_some_and(|first_arg| first_arg == gateway::MODE_ARG) {
        return Some(gateway::main());
    }
    #[cfg(target_os = "linux")]
    if let Some(exit_code) = titan_control::daemon::process::main(args) {
        return Some(exit_code);
    }
    // Titan always passes an agent its rendezvous name, which identifies the agent's socket.
    args.iter().any(|arg| is_rendezvous_name(arg)).then(titan_agent::main)
}
