//! Compares `cluster.toml.example` with the code: the example shows every key, and the defaults that it shows are the
//! real ones.

use std::path::Path;
use std::time::Duration;

use super::Ports;
use super::{Cluster, Host, Reach, Scheduler, SshOptions, Trust, host, scheduler, ssh};
use crate::cluster::slots::Slots;
use crate::cluster::slurm::Asked;

const EXAMPLE: &str = include_str!("../../../../cluster.toml.example");
/// End of a line whose key has no default, so that its value is only an example.
const NO_DEFAULT: &str = "# no default";

fn parse(text: &str) -> Cluster {
    Cluster::parse(text, Path::new("cluster.toml.example"), Trust::Named).unwrap_or_else(|error| panic!("{error}"))
}

/// The line without its `# `, if what is left is a table's header or a key's line.
fn uncommented(line: &str) -> Option<&str> {
    let line = line.strip_prefix("# ")?;
    let is_header = line.starts_with('[') && line.ends_with(']');
    let is_key =
        line.split_once(" = ").is_some_and(|(key, _)| key.bytes().all(|b| b.is_ascii_lowercase() || b == b'_'));
    (is_header || is_key).then_some(line)
}

/// The example with the lines uncommented that `wanted` accepts.
fn example_with(wanted: impl Fn(&str) -> bool) -> String {
    let lines = EXAMPLE.lines().map(|line| uncommented(line).filter(|line| wanted(line)).unwrap_or(line));
    lines.collect::<Vec<_>>().join("\n")
}

#[test]
fn the_example_as_it_is_changes_nothing() {
    assert_eq!(parse(EXAMPLE), Cluster::default());
}

#[test]
fn the_shown_defaults_are_those_of_the_code() {
    let needed = |line: &str| {
        ["ssh = ", "local = ", "container = ", "slurm = ", "command = ", "kubernetes = "]
            .iter()
            .any(|key| line.starts_with(key))
    };
    let cluster = parse(&example_with(|line| !line.ends_with(NO_DEFAULT) || needed(line)));

    assert_eq!(cluster.scheduler, Scheduler::default());
    assert_eq!(cluster.ssh, SshOptions::default());
    let render1 = Reach::Ssh { destination: "render1".to_owned(), user: None, port: None };
    let podman = Reach::Command(["podman", "exec", "-i", "c1", "sh"].map(str::to_owned).to_vec());
    let custom =
        Reach::Command(["podman", "exec", "-i", "--env", "LANG=C.UTF-8", "c2", "sh"].map(str::to_owned).to_vec());
    let slurm = Reach::Slurm(Asked::parse("-p batch -c 8 -t 1h").unwrap().node);
    let hosts = [("render1", render1), ("localhost", Reach::Local), ("c1", podman), ("slurm", slurm), ("c2", custom)];
    assert_eq!(cluster.hosts[..hosts.len()], hosts.map(|(name, reach)| Host::new(name, reach)));
    assert_eq!(cluster.hosts[5].pool().and_then(|pool| pool.idle), Some(super::slurm::IDLE));
}

#[test]
fn the_example_in_full_is_a_valid_file() {
    let cluster = parse(&example_with(|_| true));
    assert_eq!(cluster.hosts[0].slots, Slots::Exactly(8));
    assert_eq!(
        cluster.scheduler,
        Scheduler {
            retries: Some(2),
            retry_wait: Some(Duration::from_secs(10)),
            wait_for_hosts: Some(Duration::from_secs(3_600)),
            ports: Some(Ports { first: 7070, last: 7090 }),
            ..Scheduler::default()
        }
    );
    assert_eq!(cluster.ssh.user.as_deref(), Some("ann"));
}

#[test]
fn every_key_is_shown() {
    let shown: Vec<_> = EXAMPLE.lines().filter_map(uncommented).filter_map(|line| line.split(" = ").next()).collect();
    for rules in [host::RULES, host::DEFAULTS_RULES, scheduler::RULES, ssh::RULES] {
        assert!(shown.contains(&rules.name), "{} isn't shown", rules.name);
        for key in rules.keys {
            assert!(shown.contains(key), "{key} of {} isn't shown", rules.name);
        }
    }
    // Each key is below its own table's header, or parsing the whole example would have failed.
}
