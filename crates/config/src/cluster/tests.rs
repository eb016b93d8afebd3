//! Tests for cluster file parsing and its size limits.

use std::path::Path;
use std::time::Duration;

use super::{Cluster, ConnectionMethod, Control, Trust};
use crate::cluster::slots::Slots;
use crate::policy::PolicyKind;

pub(super) fn parse(text: &str) -> Cluster {
    Cluster::parse(text, Path::new("cluster.toml"), Trust::Named).unwrap_or_else(|error| panic!("{error}"))
}

pub(super) fn parse_error(text: &str) -> String {
    Cluster::parse(text, Path::new("cluster.toml"), Trust::Named).unwrap_err().to_string()
}

#[test]
fn empty_file_yields_defaults() {
    assert_eq!(parse(""), Cluster::default());
}

#[test]
fn host_names_default_from_connection_method() {
    let cluster = parse(
        "[[host]]\nssh = 'ann@render1:2222'\n[[host]]\nlocal = true\n[[host]]\ncommand = ['docker', 'exec', '-i', 'c1']\n\
         [[host]]\nssh = 'gate'\nname = 'my gate'\n",
    );
    assert_eq!(cluster.names().collect::<Vec<_>>(), ["render1", "localhost", "c1", "my gate"]);
    let ssh =
        ConnectionMethod::Ssh { destination: "render1".to_owned(), user: Some("ann".to_owned()), port: Some(2222) };
    assert_eq!(cluster.hosts[0].reach, ssh);
}

#[test]
fn host_overrides_defaults_and_merges_env() {
    let cluster = parse(
        "[[host]]\nssh = 'a'\nslots = 2\nenv = { A = 'host' }\n[[host]]\nssh = 'b'\n\
         [defaults]\nslots = 4\nmemory = '4GiB'\nworkdir = '/w'\nenv = { A = 'all', B = 'all' }\n",
    );
    let [a, b] = &cluster.hosts[..] else { panic!("expected two hosts") };
    assert_eq!((a.slots, b.slots), (Slots::Exactly(2), Slots::Exactly(4)));
    assert_eq!((a.memory, b.memory), (Some(4 << 30), Some(4 << 30)));
    assert_eq!(a.env.values().collect::<Vec<_>>(), ["host", "all"]);
    assert_eq!(b.workdir.as_deref(), Some(Path::new("/w")));
}

#[test]
fn parses_scheduler_and_ssh_tables() {
    let cluster = parse(
        "[scheduler]\npolicy = 'round-robin'\nlease = 0\nheartbeat = '500ms'\nretries = 0\n\
         [ssh]\ncontrol = 'user'\nconnect_timeout = 3\nport = 2222\njump_hosts = ['gate', 'ann@inner:22']\n",
    );
    assert_eq!(cluster.scheduler.policy, PolicyKind::RoundRobin);
    assert_eq!(cluster.scheduler.lease, Duration::ZERO);
    assert_eq!(cluster.scheduler.heartbeat, Duration::from_millis(500));
    assert_eq!(cluster.scheduler.retries, Some(0));
    assert_eq!(cluster.ssh.control, Control::User);
    assert_eq!(cluster.ssh.connect_timeout, Duration::from_secs(3));
    assert_eq!(cluster.ssh.jump_hosts, ["gate", "ann@inner:22"]);
}

#[test]
fn numeric_env_values_keep_source_spelling() {
    let cluster = parse("[[host]]\nssh = 'a'\nenv = { OMP_NUM_THREADS = 4, PYTHON = 3.10, MASK = 0x1F }\n");
    assert_eq!(cluster.hosts[0].env.values().collect::<Vec<_>>(), ["0x1F", "4", "3.10"]);
}

#[test]
fn detects_two_spellings_of_same_host() {
    let are_duplicates = |first: &str, second: &str| {
        let cluster = parse(&format!("[[host]]\nssh = '{first}'\n[[host]]\nssh = '{second}'\nname = 'other'\n"));
        cluster.find_twice().is_some()
    };
    assert!(are_duplicates("render1", "Render1") && are_duplicates("a.lab", "a.lab.") && are_duplicates("ann@a", "A"));
    assert!(!are_duplicates("a", "b") && !are_duplicates("a:22", "A:23") && !are_duplicates("a", "a"));
}

#[test]
fn untrusted_file_may_set_ssh_timeouts() {
    let text = "[[host]]\nssh = 'a'\nworkdir = '/w'\n[ssh]\ncontrol = 'user'\nconnect_timeout = 3\nstart_timeout = 9\n\
                server_alive_interval = 5\n";
    assert!(Cluster::parse(text, Path::new("./cluster.toml"), Trust::Found).is_ok());
}

#[test]
fn reported_errors_are_capped() {
    let report = parse_error(&"[[host]]\n".repeat(1000));
    // The report has 100 errors, and one more `error:` line that counts the rest.
    assert_eq!(report.matches("error: ").count(), 101);
    assert!(report.ends_with("error: 900 more errors in cluster.toml"), "{report}");
}

#[test]
fn nesting_depth_and_file_size_are_limited() {
    for text in ["a = ".to_owned() + &"[".repeat(500_000), "a.".repeat(300_000) + "b = 1", "{".repeat(500_000)] {
        // Deep nesting must cause a short error report instead of a stack overflow.
        assert!(parse_error(&text).len() < 1000);
    }
    assert!(parse_error(&"#".repeat((1 << 20) + 1)).contains("larger than 1.0 MiB"));
    let labels: String = (0..110_000).map(|number| format!("'{number}',")).collect();
    assert!(parse_error(&format!("[[host]]\nssh = 'a'\nlabels = [{labels}]\n")).contains("more than 256 labels"));
    let hosts: String = (0..20_000).map(|number| format!("[[host]]\nssh = 'h{number}'\n")).collect();
    assert_eq!(parse(&hosts).hosts.len(), 20_000);
}
