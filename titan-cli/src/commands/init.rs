//! `titan init`: creates a commented `cluster.toml` and probes its hosts. An existing file is never overwritten.

use std::fs::{self, OpenOptions};
use std::io::Write;
use std::path::{Path, PathBuf};

use clap::Args;
use titan_config::cluster::destination::Destination;
use titan_config::cluster::{Cluster, Trust};
use titan_config::ranges;
use titan_spec::hosts::{LOCAL_HOST_SHORTHAND, MAX_HOSTS};

use super::hosts::probe_and_print;
use crate::exit::{self, CliError};

/// Create a cluster.toml in the current directory and check its hosts
#[derive(Debug, Args)]
#[command(after_help = INIT_EXAMPLES)]
pub(crate) struct InitArgs {
    /// Hosts to add, as ssh destinations such as render1, ann@render1 or `node[01-16]`
    #[arg(value_name = "HOST")]
    hosts: Vec<String>,
}

const INIT_EXAMPLES: &str = "\
Examples:
  titan init render1 render2   Create a cluster file with two hosts
  titan init                   Create a cluster file that lists the hosts from ~/.ssh/config as comments";

const CLUSTER_FILE: &str = "cluster.toml";
/// An example cluster file that lists every setting with its default. It is appended to the generated file as comments.
const EXAMPLE_CONFIG: &str = include_str!("../../../cluster.toml.example");
/// Maximum number of hosts to suggest from the SSH config.
const MAX_SUGGESTED_HOSTS: usize = 100;

pub(super) fn run(args: &InitArgs) -> Result<u8, CliError> {
    let suggested_hosts = read_ssh_config_hosts();
    let text = if args.hosts.is_empty() {
        render_cluster_file(&suggested_hosts, "# ")
    } else {
        render_cluster_file(&expand_and_validate_hosts(&args.hosts)?, "")
    };
    // Validate the text before writing it. `Trust::Named` allows every key, as for a file passed with `--cluster`.
    let cluster = Cluster::parse(&text, Path::new(CLUSTER_FILE), Trust::Named)?;
    create_cluster_file(&text)?;
    crate::stdio::print_stderr(&format!("titan: wrote ./{CLUSTER_FILE}"));
    if cluster.hosts.is_empty() {
        let hint = if suggested_hosts.is_empty() {
            "add a [[host]] section to the file"
        } else {
            "uncomment the hosts that you want to use"
        };
        let check_command = check_command();
        crate::stdio::print_stderr(&format!(
            "titan: {hint}, then run: {check_command}; until {CLUSTER_FILE} lists a host, pass --local (or remove \
             the file) to run a batch in this directory"
        ));
        return Ok(exit::SUCCESS);
    }
    let exit_code = probe_and_print(&cluster, /* as_json */ false, None)?;
    if exit_code == exit::NO_WORKERS {
        crate::stdio::print_stderr(&format!(
            "titan: no host is usable; fix the hosts in ./{CLUSTER_FILE}, or remove the file: rm {CLUSTER_FILE}"
        ));
    }
    Ok(exit_code)
}

/// Returns the command line that checks the hosts in [`CLUSTER_FILE`], over which `TITAN_CLUSTER` takes precedence.
fn check_command() -> String {
    if std::env::var_os("TITAN_CLUSTER").is_some_and(|path| !path.is_empty()) {
        format!("titan hosts --cluster {CLUSTER_FILE}")
    } else {
        "titan hosts".to_owned()
    }
}

/// Expands comma-separated lists and ranges such as `node[01-16]`, and checks that each host is a valid destination.
fn expand_and_validate_hosts(hosts: &[String]) -> Result<Vec<String>, CliError> {
    let mut expanded_hosts = Vec::new();
    for host in hosts.iter().flat_map(|list| ranges::split(list)) {
        let usage_error =
            |message| CliError::new(exit::USAGE, format!("'{}' {message}", titan_config::text::shorten(host)));
        expanded_hosts.extend(ranges::expand(host, MAX_HOSTS).map_err(usage_error)?);
    }
    for host in expanded_hosts.iter().filter(|host| *host != LOCAL_HOST_SHORTHAND) {
        Destination::parse(host).map_err(|error| CliError::new(exit::USAGE, error))?;
    }
    Ok(expanded_hosts)
}

/// Renders the contents of the cluster file. Pass `"# "` as `line_prefix` to comment out the hosts.
fn render_cluster_file(hosts: &[String], line_prefix: &str) -> String {
    let mut text = String::from("# Hosts for batches started from this directory. Check them with `titan hosts`.\n\n");
    for host in hosts {
        let connection_setting = if host == LOCAL_HOST_SHORTHAND {
            "local = true".to_owned()
        } else {
            format!("ssh = {}", toml::Value::String(host.clone()))
        };
        text.push_str(&format!("{line_prefix}[[host]]\n{line_prefix}{connection_setting}\n\n"));
    }
    text.push_str("# All other settings, with their defaults. A host setting applies to the preceding [[host]];\n");
    text.push_str("# settings for all hosts go in [defaults].\n#\n");
    for line in EXAMPLE_CONFIG.lines() {
        // Comment out the example's settings.
        let is_comment = line.starts_with('#') || line.is_empty();
        text.push_str(if is_comment { "" } else { "# " });
        text.push_str(line);
        text.push('\n');
    }
    text
}

fn create_cluster_file(text: &str) -> Result<(), CliError> {
    let mut file =
        OpenOptions::new().write(true).create_new(true).open(CLUSTER_FILE).map_err(|error| match error.kind() {
            std::io::ErrorKind::AlreadyExists => {
                let hint = format!(
                    "check its hosts with: {}; edit the file, or rename the file: mv {CLUSTER_FILE} {CLUSTER_FILE}.old",
                    check_command()
                );
                CliError::with_hint(exit::USAGE, format!("./{CLUSTER_FILE} already exists"), hint)
            }
            _ => CliError::new(exit::CANNOT_WRITE, format!("cannot write ./{CLUSTER_FILE}: {error}")),
        })?;
    file.write_all(text.as_bytes())
        .map_err(|error| CliError::new(exit::CANNOT_WRITE, format!("cannot write ./{CLUSTER_FILE}: {error}")))
}

/// Returns the host names in the user's SSH config, excluding wildcard patterns.
fn read_ssh_config_hosts() -> Vec<String> {
    let ssh_config_path: Option<PathBuf> = dirs::home_dir().map(|home| home.join(".ssh").join("config"));
    let bytes = ssh_config_path.and_then(|path| fs::read(path).ok()).unwrap_or_default();
    parse_ssh_config_hosts(&String::from_utf8_lossy(&titan_config::encoding::normalize_text(bytes)))
}

fn parse_ssh_config_hosts(text: &str) -> Vec<String> {
    let names = text.lines().filter_map(parse_host_line).flat_map(str::split_whitespace);
    let mut hosts: Vec<String> = Vec::new();
    for name in names.filter(|name| !name.contains(['*', '?', '!', '"'])) {
        let is_new = !hosts.iter().any(|host| host == name);
        if is_new && hosts.len() < MAX_SUGGESTED_HOSTS && Destination::parse(name).is_ok() {
            hosts.push(name.to_owned());
        }
    }
    hosts
}

/// Returns the names in a `Host` line, or `None` for any other line.
fn parse_host_line(line: &str) -> Option<&str> {
    let (keyword, names) = line.trim().split_once([' ', '\t', '='])?;
    keyword.eq_ignore_ascii_case("host").then_some(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ssh_config_hosts_exclude_wildcard_patterns() {
        let config = "Host a b *.lab\n  HostName x\nhost=c\nHost !d e? a\nMatch host z\n";
        assert_eq!(parse_ssh_config_hosts(config), ["a", "b", "c"]);
    }

    #[test]
    fn generated_cluster_file_is_valid() {
        let text = render_cluster_file(&["render1".to_owned(), "me@[::1]:2222".to_owned()], "");
        let cluster =
            Cluster::parse(&text, Path::new(CLUSTER_FILE), Trust::Found).expect("generated file should parse");
        assert_eq!(cluster.hosts.len(), 2, "{text}");
        let text_without_active_hosts = render_cluster_file(&["render1".to_owned()], "# ");
        assert_eq!(
            Cluster::parse(&text_without_active_hosts, Path::new(CLUSTER_FILE), Trust::Found)
                .expect("generated file should parse")
                .hosts
                .len(),
            0
        );
    }
}
