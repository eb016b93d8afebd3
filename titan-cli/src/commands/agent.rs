//! `titan agent`, hidden: runs this executable as an agent, a gateway or a host daemon.

use std::process::ExitCode;

use titan_launch::gateway;
use titan_launch::local::AGENT_WORD;

/// Checks whether the command line asks this process to run as an agent.
pub(crate) fn is_asked_for() -> bool {
    std::env::args_os().nth(1).is_some_and(|word| word == AGENT_WORD)
}

pub(crate) fn run() -> ExitCode {
    let words: Vec<String> = std::env::args_os().skip(2).map(|word| word.to_string_lossy().into_owned()).collect();
    if words == [gateway::NAME] {
        return gateway::main();
    }
    #[cfg(target_os = "linux")]
    if let Some(code) = titan_control::daemon::process::main(&words) {
        return code;
    }
    titan_agent::main()
}
