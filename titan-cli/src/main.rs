//! The `titan` executable.

use std::process::ExitCode;

fn main() -> ExitCode {
    titan_cli::main()
}
