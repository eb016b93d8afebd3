//! The roles in which Titan starts a copy of the running program: agent, gateway and host daemon.

use std::process::ExitCode;

use titan_agent::serve::is_rendezvous_name;
use titan_launch::gateway;
use titan_launch::local::AGENT_WORD;

/// Returns the arguments after `agent`, if that is the first argument of this process.
pub fn arguments() -> Option<Vec<String>> {
    let mut arguments = std::env::args_os().skip(1).map(|argument| argument.to_string_lossy().into_owned());
    (arguments.next()? == AGENT_WORD).then(|| arguments.collect())
}

/// Runs the role that the arguments name. Returns `None` if Titan did not write them: a program may have its own `agent` command.
pub fn run(arguments: &[String]) -> Option<ExitCode> {
    if arguments.first().is_some_and(|name| name == gateway::NAME) {
        return Some(gateway::main());
    }
    #[cfg(target_os = "linux")]
    if let Some(code) = titan_control::daemon::process::main(arguments) {
        return Some(code);
    }
    arguments.iter().any(|argument| is_rendezvous_name(argument)).then(titan_agent::main)
}
