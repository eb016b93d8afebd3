//! `titan explore`: serves an interactive view of the Mandelbrot set to the browser.

use std::time::Duration;

use clap::Args;
use titan_config::units::parse_duration;
use titan_explore::{Explorer, StartupConfig, StartupOptions};
use titan_spec::hosts::{DEFAULT_HOST_SUMMARY, HostSelection};
use titan_web::WebServer;

use crate::exit::{self, CliError};
use crate::host_options::HostOptions;
use crate::signals::SignalListener;
use crate::stdio::{print, print_stderr};

/// Explore the Mandelbrot set in a browser while your hosts render it
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  titan explore                          Render on the default hosts\n  \
                  titan explore --hosts render1,render2  Render on two remote hosts\n  \
                  titan explore --location flake.png     Continue from an earlier image")]
pub(crate) struct ExploreArgs {
    #[command(flatten)]
    hosts: HostOptions,
    /// Start at the location in this file, as for `titan run mandelbrot`
    #[arg(long, value_name = "FILE", help_heading = None)]
    location: Option<String>,
    /// Entry of a Fractint .par file, by name or number
    #[arg(long, value_name = "NAME", requires = "location", help_heading = None)]
    entry: Option<String>,
    /// Start with this palette or gradient file. Repeat the option to add more files to the list of palettes
    #[arg(long = "palette", value_name = "NAME|FILE", help_heading = None)]
    palettes: Vec<String>,
    /// Gradient of each Ultra Fractal .ugr file, by name or number
    #[arg(long, value_name = "NAME", requires = "palettes", help_heading = None)]
    gradient: Option<String>,
    /// Print the URL without opening a browser
    #[arg(long, help_heading = None)]
    no_open: bool,
    /// Time to wait before exiting after the last browser tab is closed
    #[arg(long, value_name = "TIME", value_parser = parse_duration, default_value = "1m")]
    #[arg(help_heading = None)]
    idle_timeout: Duration,
}

pub(super) fn run(args: ExploreArgs) -> Result<u8, CliError> {
    let ExploreArgs { hosts: host_options, location, entry, palettes, gradient, no_open, idle_timeout } = args;
    let startup_options = StartupOptions { location, entry, palettes, gradient };
    let startup_config = StartupConfig::load(&startup_options, |notice| print_stderr(&format!("titan: {notice}")))?;
    let HostSelection { summary, cluster, .. } = host_options.select()?;
    print_stderr(&format!("titan: {}", summary.as_deref().unwrap_or(DEFAULT_HOST_SUMMARY)));
    let explorer = Explorer::start(cluster, host_options.to_args(), startup_config)?;
    announce_page(&explorer.server, !no_open)?;
    print_stderr("titan: press Ctrl-C or close the page to exit");
    let exit_result = titan_engine::runtime::block_on(async {
        let mut signals = SignalListener::install()?;
        tokio::select! {
            reason = signals.next() => return Ok(exit::for_shutdown(reason)),
            result = explorer.wait_until_idle(idle_timeout) => result?,
        }
        print_stderr("titan: exiting because the page was closed");
        Ok(exit::SUCCESS)
    });
    explorer.stop();
    exit_result
}

/// Prints the URL of a server's page, and opens the page or explains how to reach it.
pub(super) fn announce_page(server: &WebServer, should_open_browser: bool) -> Result<(), CliError> {
    print(format!("{}\n", server.url()))?;
    match server.port_forwarding_command() {
        Some(command) => print_stderr(&format!(
            "titan: to open the page, forward the port from the machine that runs your browser: {command}"
        )),
        None if should_open_browser => server.open_browser(),
        None => {}
    }
    Ok(())
}
