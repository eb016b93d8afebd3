//! `titan explore`: a map of the Mandelbrot set in the browser.

use std::time::Duration;

use clap::Args;
use titan_config::units::parse_duration;

use crate::exit::Failure;
use crate::explore::{self, Options, StartFiles, Startup};
use crate::host_selection::{DEFAULT, HostOptions, HostSelection};
use crate::tell::to_stderr;

/// Explore the Mandelbrot set in a browser while your hosts render it
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  titan explore                          Render on the default hosts\n  \
                  titan explore --hosts render1,render2  Render on two remote hosts\n  \
                  titan explore --location flake.png     Continue from an earlier image")]
pub(crate) struct ExploreArgs {
    #[command(flatten)]
    place: HostOptions,
    #[command(flatten)]
    files: StartFiles,
    /// Print the URL without opening a browser
    #[arg(long, help_heading = None)]
    no_open: bool,
    /// Time to wait before exiting after the last browser tab is closed
    #[arg(long, alias = "stay", value_name = "TIME", value_parser = parse_duration, default_value = "1m")]
    #[arg(help_heading = None)]
    idle_timeout: Duration,
}

pub(super) fn run(args: &ExploreArgs) -> Result<u8, Failure> {
    let startup = Startup::read(&args.files)?;
    let HostSelection { source, cluster, .. } = HostSelection::of(&args.place)?;
    to_stderr(&format!("titan: {}", source.as_deref().unwrap_or(DEFAULT)));
    explore::run(Options {
        cluster,
        place: args.place.words(),
        startup,
        opens: !args.no_open,
        stays: args.idle_timeout,
    })
}

#[cfg(test)]
mod tests {
    use clap::{Command, FromArgMatches};

    use super::*;

    fn command() -> Command {
        ExploreArgs::augment_args(Command::new("explore"))
    }

    fn idle_timeout(arguments: &[&str]) -> Duration {
        let matches = command().no_binary_name(true).try_get_matches_from(arguments).unwrap();
        ExploreArgs::from_arg_matches(&matches).unwrap().idle_timeout
    }

    #[test]
    fn stay_is_a_hidden_alias_of_idle_timeout() {
        assert_eq!(idle_timeout(&[]), Duration::from_secs(60));
        assert_eq!(idle_timeout(&["--idle-timeout", "5s"]), Duration::from_secs(5));
        assert_eq!(idle_timeout(&["--stay", "5s"]), Duration::from_secs(5));
        let help = command().render_long_help().to_string();
        assert!(help.contains("--idle-timeout") && !help.contains("--stay"), "{help}");
    }
}
