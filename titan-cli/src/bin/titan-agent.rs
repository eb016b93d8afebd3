//! The standalone agent, which Titan uploads to hosts that only run tasks.
//!
//! It is part of this package so that `cargo install` installs it along with `titan`.

use std::env;
use std::process::ExitCode;

use titan_agent::SOURCE_HASH;
use titan_proto::PROTOCOL_VERSION;

fn main() -> ExitCode {
    match env::args_os().nth(1).unwrap_or_default().to_str() {
        Some("agent") => titan_agent::main(),
        Some("--version" | "-V") => {
            // Printing the hash also embeds it in the executable, where Titan looks for it to identify the agent.
            println!("titan-agent {} (protocol {PROTOCOL_VERSION}, sources {SOURCE_HASH})", titan_agent::build_id());
            ExitCode::SUCCESS
        }
        _ => {
            eprintln!("error: titan-agent is started by titan, which uploads it to hosts\nhint: run 'titan --help'");
            ExitCode::from(2)
        }
    }
}
