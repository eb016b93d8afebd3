//! `titan init [HOST…]`: writes a commented cluster.toml, unless there is one already, then looks at its hosts.

use std::fs::{self, OpenOptions};
use std::io::Write;
use std::path::{Path, PathBuf};

use clap::Args;
use titan_config::cluster::destination::Destination;
use titan_config::cluster::{Cluster, Trust};
use titan_config::ranges;
use titan_spec::hosts::{MOST_HOSTS, THIS_MACHINE};

use super::hosts::look_and_print;
use crate::exit::{self, Failure};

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

const FILE: &str = "cluster.toml";
/// Every key with its default. The written file ends with this text, as comments.
const EXAMPLE: &str = include_str!("../../../cluster.toml.example");
/// Most hosts of the ssh config that are listed.
const MAX_LISTED: usize = 100;

pub(super) fn run(args: &InitArgs) -> Result<u8, Failure> {
    let known = known_hosts();
    let text = match args.hosts.is_empty() {
        true => document(&known, "# "),
        false => document(&checked(&args.hosts)?, ""),
    };
    let cluster = Cluster::parse(&text, Path::new(FILE), Trust::Named)?;
    write_new(&text)?;
    crate::tell::to_stderr(&format!("titan: wrote ./{FILE}"));
    if cluster.hosts.is_empty() {
        let remedy = if known.is_empty() {
            "add a [[host]] section to the file"
        } else {
            "uncomment the hosts that you want to use"
        };
        crate::tell::to_stderr(&format!(
            "titan: {remedy}, then run 'titan hosts'; until {FILE} lists a host, pass --local (or remove the file) to \
             run a batch in this directory"
        ));
        return Ok(exit::SUCCESS);
    }
    let code = look_and_print(&cluster, false, None)?;
    if code == exit::NO_WORKERS {
        crate::tell::to_stderr(&format!(
            "titan: no host is usable; fix the hosts in ./{FILE}, or remove the file: rm {FILE}"
        ));
    }
    Ok(code)
}

fn checked(hosts: &[String]) -> Result<Vec<String>, Failure> {
    let mut checked = Vec::new();
    for host in hosts.iter().flat_map(|list| ranges::split(list)) {
        let invalid =
            |problem| Failure::plain(exit::USAGE, format!("'{}' {problem}", titan_config::text::shorten(host)));
        checked.extend(ranges::expand(host, MOST_HOSTS).map_err(invalid)?);
    }
    for host in checked.iter().filter(|host| *host != THIS_MACHINE) {
        Destination::parse(host).map_err(|error| Failure::plain(exit::USAGE, error))?;
    }
    Ok(checked)
}

fn document(hosts: &[String], comment: &str) -> String {
    let mut text = String::from("# Hosts for batches started from this directory. Check them with `titan hosts`.\n\n");
    for host in hosts {
        let reach = match host == THIS_MACHINE {
            true => "local = true".to_owned(),
            false => format!("ssh = {}", toml::Value::String(host.clone())),
        };
        text.push_str(&format!("{comment}[[host]]\n{comment}{reach}\n\n"));
    }
    text.push_str("# All other settings, with their defaults. A host setting applies to the preceding [[host]];\n");
    text.push_str("# settings for all hosts go in [defaults].\n#\n");
    for line in EXAMPLE.lines() {
        // Lines that aren't comments in the example become comments here.
        let is_comment = line.starts_with('#') || line.is_empty();
        text.push_str(if is_comment { "" } else { "# " });
        text.push_str(line);
        text.push('\n');
    }
    text
}

fn write_new(text: &str) -> Result<(), Failure> {
    let mut file = OpenOptions::new().write(true).create_new(true).open(FILE).map_err(|error| match error.kind() {
        std::io::ErrorKind::AlreadyExists => {
            let hint = format!(
                "run 'titan hosts' to check its hosts, edit the file, or rename the file: mv {FILE} {FILE}.old"
            );
            Failure::hinted(exit::USAGE, format!("./{FILE} already exists"), hint)
        }
        _ => Failure::plain(exit::CANNOT_WRITE, format!("cannot write ./{FILE}: {error}")),
    })?;
    file.write_all(text.as_bytes())
        .map_err(|error| Failure::plain(exit::CANNOT_WRITE, format!("cannot write ./{FILE}: {error}")))
}

/// Returns the host names in the user's ssh config, without wildcards.
fn known_hosts() -> Vec<String> {
    let config: Option<PathBuf> = dirs::home_dir().map(|home| home.join(".ssh").join("config"));
    let bytes = config.and_then(|path| fs::read(path).ok()).unwrap_or_default();
    ssh_config_hosts(&String::from_utf8_lossy(&titan_config::saved::text(bytes)))
}

fn ssh_config_hosts(text: &str) -> Vec<String> {
    let names = text.lines().filter_map(host_line).flat_map(str::split_whitespace);
    let mut hosts: Vec<String> = Vec::new();
    for name in names.filter(|name| !name.contains(['*', '?', '!', '"'])) {
        let is_new = !hosts.iter().any(|host| host == name);
        if is_new && hosts.len() < MAX_LISTED && Destination::parse(name).is_ok() {
            hosts.push(name.to_owned());
        }
    }
    hosts
}

/// Returns the names after the keyword `Host`.
fn host_line(line: &str) -> Option<&str> {
    let (keyword, names) = line.trim().split_once([' ', '\t', '='])?;
    keyword.eq_ignore_ascii_case("host").then_some(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_names_of_an_ssh_config_are_found_and_wildcards_left_out() {
        let config = "Host a b *.lab\n  HostName x\nhost=c\nHost !d e? a\nMatch host z\n";
        assert_eq!(ssh_config_hosts(config), ["a", "b", "c"]);
    }

    #[test]
    fn what_is_written_can_be_read() {
        let text = document(&["render1".to_owned(), "me@[::1]:2222".to_owned()], "");
        let cluster = Cluster::parse(&text, Path::new(FILE), Trust::Found).expect("it is ours");
        assert_eq!(cluster.hosts.len(), 2, "{text}");
        let commented = document(&["render1".to_owned()], "# ");
        assert_eq!(Cluster::parse(&commented, Path::new(FILE), Trust::Found).expect("it is ours").hosts.len(), 0);
    }
}
