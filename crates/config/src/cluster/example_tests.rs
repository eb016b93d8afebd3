//! Checks that `cluster.toml.example` documents every key, and that its default values match the code.

use std::path::Path;
use std::time::Duration;

use super::Ports;
use super::{Cluster, ConnectionMethod, Host, Scheduler, SshOptions, Trust, host, scheduler, ssh};
use crate::cluster::slots::Slots;
use crate::cluster::slurm::AllocationRequest;

const EXAMPLE: &str = include_str!("../../../../cluster.toml.example");
/// Trailing comment that marks a value in the example file as a sample value instead of the key's default.
const NO_DEFAULT_MARKER: &str = "# no default";

fn parse(text: &str) -> Cluster {
    Cluster::parse(text, Path::new("cluster.toml.example"), Trust::Named).unwrap_or_else(|error| panic!("{error}"))
}

/// Strips the leading `# ` from a commented-out table header or key. Returns `None` for any other line.
fn uncomment_setting(line: &str) -> Option<&str> {
    let line = line.strip_prefix("# ")?;
    let is_header = line.starts_with('[') && line.ends_with(']');
    let is_key =
        line.split_once(" = ").is_some_and(|(key, _)| key.bytes().all(|b| b.is_ascii_lowercase() || b == b'_'));
    (is_header || is_key).then_some(line)
}

/// Returns the example file, with the settings that match the predicate uncommented.
fn uncomment_example(should_uncomment: impl Fn(&str) -> bool) -> String {
    let lines =
        EXAMPLE.lines().map(|line| uncomment_setting(line).filter(|line| should_uncomment(line)).unwrap_or(line));
    lines.collect::<Vec<_>>().join("\n")
}

#[test]
fn unmodified_example_equals_default_cluster() {
    assert_eq!(parse(EXAMPLE), Cluster::default());
}

#[test]
fn documented_defaults_match_code() {
    let is_connection_key = |line: &str| {
        ["ssh = ", "local = ", "container = ", "slurm = ", "command = ", "kubernetes = "]
            .iter()
            .any(|key| line.starts_with(key))
    };
    // Uncomment the default values. Also uncomment the connection keys, which have no default but are required.
    let cluster = parse(&uncomment_example(|line| !line.ends_with(NO_DEFAULT_MARKER) || is_connection_key(line)));

    assert_eq!(cluster.scheduler, Scheduler::default());
    assert_eq!(cluster.ssh, SshOptions::default());
    let render1 = ConnectionMethod::Ssh { destination: "render1".to_owned(), user: None, port: None };
    let podman = ConnectionMethod::Command(["podman", "exec", "-i", "c1", "sh"].map(str::to_owned).to_vec());
    let custom_command = ConnectionMethod::Command(
        ["podman", "exec", "-i", "--env", "LANG=C.UTF-8", "c2", "sh"].map(str::to_owned).to_vec(),
    );
    let slurm = ConnectionMethod::Slurm(AllocationRequest::parse("-p batch -c 8 -t 1h").unwrap().node);
    let hosts = [
        ("render1", render1),
        ("localhost", ConnectionMethod::Local),
        ("c1", podman),
        ("slurm", slurm),
        ("c2", custom_command),
    ];
    assert_eq!(cluster.hosts[..hosts.len()], hosts.map(|(name, connection_method)| Host::new(name, connection_method)));
    // The remaining host is the Kubernetes pod, which shares its default idle timeout with Slurm nodes.
    assert_eq!(cluster.hosts[5].pool().and_then(|pool| pool.idle), Some(super::slurm::DEFAULT_IDLE_TIMEOUT));
}

#[test]
fn fully_uncommented_example_is_valid() {
    let cluster = parse(&uncomment_example(|_| true));
    assert_eq!(cluster.hosts[0].slots, Slots::Exactly(8));
    assert_eq!(
        cluster.scheduler,
        Scheduler {
            lease: Duration::from_mins(30),
            has_fixed_lease: true,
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
fn example_documents_every_key() {
    let documented_keys: Vec<_> =
        EXAMPLE.lines().filter_map(uncomment_setting).filter_map(|line| line.split(" = ").next()).collect();
    for schema in [host::SCHEMA, host::DEFAULTS_SCHEMA, scheduler::SCHEMA, ssh::SCHEMA] {
        assert!(documented_keys.contains(&schema.name), "{} is missing from the example", schema.name);
        for key in schema.keys {
            assert!(documented_keys.contains(key), "{key} of {} is missing from the example", schema.name);
        }
    }
    // This test ignores which table a key appears in. `fully_uncommented_example_is_valid` checks that.
}
