//! Tests host selection for combinations of arguments and environment, using real files in a temporary directory.

use std::fs;
use std::path::PathBuf;

use clap::Parser;
use proptest::prelude::*;
use tempfile::TempDir;
use titan_config::cluster::ConnectionMethod;
use titan_config::cluster::slots::{Jobs, Slots};
use titan_config::policy::PolicyKind;
use titan_spec::hosts::{DEFAULT_HOST_SUMMARY, HostSelection, HostSelectionEnv};

use super::{HostOptions, parse_local};
use crate::exit::CliError;

/// A cluster file with keys (`agent` and `command`) that are allowed only in a trusted file.
const PRIVILEGED_CLUSTER: &str = "[[host]]\nssh = 'render1'\nslots = 8\n[[host]]\nssh = 'render2'\nagent = 'arm'\n\
                   [[host]]\nname = 'box'\ncommand = ['sh']\n[scheduler]\npolicy = 'round-robin'\n";
/// A cluster file that is allowed even if it is auto-discovered in the current directory.
const BASIC_CLUSTER: &str = "[[host]]\nssh = 'near'\n[[host]]\nlocal = true\nslots = 3\n";

/// A simulated eight-core machine.
///
/// Its current directory (`here`) and its configuration directory (`config`) are in `temp_dir`, and start without
/// files.
struct TestMachine {
    temp_dir: TempDir,
    env: HostSelectionEnv,
}

impl TestMachine {
    fn new() -> Self {
        let temp_dir = tempfile::tempdir().expect("failed to create temp dir");
        for name in ["here", "config/titan"] {
            fs::create_dir_all(temp_dir.path().join(name)).expect("failed to create directory");
        }
        let env = HostSelectionEnv {
            previous_cluster_file: None,
            titan_cluster: None,
            current_dir: temp_dir.path().join("here"),
            config_dir: Some(temp_dir.path().join("config")),
            home: Some(PathBuf::from("/home/ann")),
            cores: 8,
        };
        Self { temp_dir, env }
    }

    fn with_file(self, path: &str, text: &str) -> Self {
        fs::write(self.temp_dir.path().join(path), text).expect("failed to write file");
        self
    }

    fn select(&self, args: &[&str]) -> HostSelection {
        parse_options(args).to_request().resolve(&self.env).unwrap_or_else(|error| panic!("{args:?}: {error:?}"))
    }

    fn error_message(&self, args: &[&str]) -> String {
        parse_options(args)
            .to_request()
            .resolve(&self.env)
            .map_err(CliError::from)
            .expect_err("the selection should fail")
            .render()
            .expect("the error should have a message")
    }

    /// Returns the summary line of the selection, followed by each host and its slots. Paths are shown without the
    /// prefix of the temporary directory.
    fn describe(&self, args: &[&str]) -> String {
        let selection = self.select(args);
        let hosts = selection.cluster.hosts.iter().map(|host| format!("\n{} {:?}", host.name, host.slots));
        let description =
            selection.summary.as_deref().unwrap_or(DEFAULT_HOST_SUMMARY).to_owned() + &hosts.collect::<String>();
        description.replace(&*self.temp_dir.path().to_string_lossy(), "")
    }
}

/// Parses command-line arguments into host options.
fn parse_options(args: &[&str]) -> HostOptions {
    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        hosts: HostOptions,
    }
    TestCli::parse_from([&["titan"], args].concat()).hosts
}

#[test]
fn defaults_to_localhost() {
    let machine = TestMachine::new();
    insta::assert_snapshot!(machine.describe(&[]), @"
    hosts: localhost (no cluster file, no --hosts)
    localhost Cores
    ");
    assert_eq!(machine.select(&[]).summary, None);
    assert_ne!(machine.select(&["--local"]).summary, None);
}

#[test]
fn local_agents_share_cores() {
    let machine = TestMachine::new();
    insta::assert_snapshot!(machine.describe(&["--local"]), @"
    hosts: 1 local agent
    localhost Cores
    ");
    insta::assert_snapshot!(machine.describe(&["--local=3"]), @"
    hosts: 3 local agents
    local-1 Exactly(2)
    local-2 Exactly(2)
    local-3 Exactly(2)
    ");
    insta::assert_snapshot!(machine.describe(&["--local=2", "-j=50%"]), @"
    hosts: 2 local agents
    local-1 Exactly(2)
    local-2 Exactly(2)
    ");
    assert_eq!(machine.select(&["--local=1"]).cluster.hosts[0].name, "localhost");
    let selection = machine.select(&["--local=1024"]);
    assert!(selection.cluster.hosts.iter().all(|host| host.slots == Slots::Exactly(1)));
}

#[test]
fn cluster_file_discovery_follows_precedence() {
    let mut machine = TestMachine::new().with_file("config/titan/cluster.toml", PRIVILEGED_CLUSTER);
    insta::assert_snapshot!(machine.describe(&[]), @"
    hosts: /config/titan/cluster.toml (3 hosts)
    render1 Exactly(8)
    render2 Cores
    box Cores
    ");
    machine = machine.with_file("here/cluster.toml", BASIC_CLUSTER);
    insta::assert_snapshot!(machine.describe(&[]), @"
    hosts: ./cluster.toml (2 hosts)
    near Cores
    localhost Exactly(3)
    ");
    machine.env.titan_cluster = Some(PathBuf::from("../config/titan/cluster.toml"));
    insta::assert_snapshot!(machine.describe(&[]), @"
    hosts: ../config/titan/cluster.toml from $TITAN_CLUSTER (3 hosts)
    render1 Exactly(8)
    render2 Cores
    box Cores
    ");
    insta::assert_snapshot!(machine.describe(&["--cluster=cluster.toml", "--local=2"]), @"
    hosts: cluster.toml (2 hosts) and 2 local agents
    near Cores
    localhost Exactly(3)
    local-1 Exactly(4)
    local-2 Exactly(4)
    ");
    // An empty `$TITAN_CLUSTER` counts as unset.
    machine.env.titan_cluster = Some(PathBuf::new());
    assert_eq!(machine.select(&[]).cluster.names().next(), Some("near"));
    insta::assert_snapshot!(machine.describe(&["--local"]), @"
    hosts: 1 local agent
    localhost Cores
    ");
}

#[test]
fn cluster_file_in_current_dir_is_trusted_only_if_explicit() {
    let machine = TestMachine::new().with_file("here/cluster.toml", PRIVILEGED_CLUSTER);
    insta::assert_snapshot!(machine.error_message(&[]), @"
    error: 'agent' is not allowed in a cluster file that was auto-discovered in the current directory
     --> ./cluster.toml:6:1
      |
    6 | agent = 'arm'
      | ^^^^^ to trust this file, pass it explicitly: --cluster ./cluster.toml

    error: 'command' is not allowed in a cluster file that was auto-discovered in the current directory
     --> ./cluster.toml:9:1
      |
    9 | command = ['sh']
      | ^^^^^^^ to trust this file, pass it explicitly: --cluster ./cluster.toml
    ");
    assert_eq!(machine.select(&["--cluster=./cluster.toml"]).cluster.hosts.len(), 3);
}

#[test]
fn hosts_flag_accepts_cluster_file_names_and_ssh_destinations() {
    let machine = TestMachine::new().with_file("config/titan/cluster.toml", PRIVILEGED_CLUSTER);
    insta::assert_snapshot!(machine.describe(&["--hosts=2/render1,ann@other:22,[::1]:22", "--hosts=:", "--local=2"]), @"
    hosts: --hosts (4 hosts, including 1 from /config/titan/cluster.toml) and 2 local agents
    render1 Exactly(2)
    ann@other:22 Cores
    [::1]:22 Cores
    localhost Cores
    local-1 Exactly(4)
    local-2 Exactly(4)
    ");
    insta::assert_snapshot!(machine.describe(&["--hosts=other"]), @"
    hosts: --hosts (1 host; settings from /config/titan/cluster.toml)
    other Cores
    ");
    let selection = machine.select(&["--hosts=ann@render2:2222"]);
    let connection_method =
        ConnectionMethod::Ssh { destination: "render2".into(), user: Some("ann".into()), port: Some(2222) };
    assert_eq!(selection.cluster.hosts[0].reach, connection_method);
    assert_eq!(selection.cluster.hosts[0].agent, Some(machine.temp_dir.path().join("config/titan/arm")));
    assert_eq!(selection.cluster.scheduler.policy, PolicyKind::RoundRobin);
    insta::assert_snapshot!(TestMachine::new().describe(&["--hosts=a,b"]), @"
    hosts: --hosts (2 hosts)
    a Cores
    b Cores
    ");
}

#[test]
fn colon_selects_local_host_of_cluster_file() {
    let machine = TestMachine::new().with_file("here/cluster.toml", BASIC_CLUSTER);
    assert_eq!(machine.select(&["--hosts=:"]).cluster.hosts[0].slots, Slots::Exactly(3));
    assert_eq!(TestMachine::new().select(&["--hosts=:"]).cluster.hosts[0].reach, ConnectionMethod::Local);
}

#[test]
fn hosts_flag_selects_from_explicit_cluster_file() {
    let machine = TestMachine::new().with_file("here/lab.toml", PRIVILEGED_CLUSTER);
    insta::assert_snapshot!(machine.describe(&["--cluster=lab.toml", "--hosts=box,4/render1"]), @"
    hosts: --hosts (2 hosts from lab.toml)
    box Cores
    render1 Exactly(4)
    ");
    insta::assert_snapshot!(machine.error_message(&["--cluster=lab.toml", "--hosts=rendr1"]), @"error: no host 'rendr1' in lab.toml (hint: did you mean 'render1'?)");
    insta::assert_snapshot!(machine.error_message(&["--cluster=lab.toml", "--hosts=ann@elsewhere"]), @"error: no host 'elsewhere' in lab.toml (hint: available hosts are render1, render2, box)");
    insta::assert_snapshot!(machine.error_message(&["--cluster=lab.toml", "--hosts=ann@box"]), @"error: 'box' in lab.toml is not an SSH host (hint: remove the user and port)");
}

#[test]
fn slot_prefix_overrides_jobs_which_overrides_cluster_file() {
    let machine = TestMachine::new().with_file("here/lab.toml", PRIVILEGED_CLUSTER);
    let slots = |args: &[&str]| machine.select(args).cluster.hosts[0].slots;
    assert_eq!(slots(&["--cluster=lab.toml"]), Slots::Exactly(8));
    assert_eq!(slots(&["--cluster=lab.toml", "-j=50%"]), Slots::Jobs(Jobs::Percent(50)));
    assert_eq!(slots(&["--cluster=lab.toml", "--hosts=render1", "-j=3"]), Slots::Jobs(Jobs::Count(3)));
    assert_eq!(slots(&["--cluster=lab.toml", "--hosts=2/render1", "-j=3"]), Slots::Exactly(2));
    assert_eq!(slots(&["-j=+1"]), Slots::Jobs(Jobs::More(1)));
}

#[test]
fn invalid_selections_fail_with_hints() {
    let machine = TestMachine::new().with_file("here/empty.toml", "").with_file("here/cluster.toml", BASIC_CLUSTER);
    insta::assert_snapshot!(machine.error_message(&["--cluster=missing.toml"]), @"error: cannot read missing.toml: No such file or directory (hint: check the --cluster path, or run 'titan init' to create a cluster file)");
    insta::assert_snapshot!(machine.error_message(&["--cluster=empty.toml"]), @r#"error: empty.toml defines no hosts (hint: add a [[host]] with ssh = "alias", or pass --hosts ':' to run locally)"#);
    insta::assert_snapshot!(machine.error_message(&["--hosts=a,2/a"]), @"error: --hosts lists 'a' twice (hint: to run N concurrent tasks on this host, use N/a)");
    insta::assert_snapshot!(machine.error_message(&["--hosts=::1,[::1]"]), @"error: --hosts lists '::1' twice (hint: to run N concurrent tasks on this host, use N/::1)");
    insta::assert_snapshot!(machine.error_message(&["--hosts=:", "--local"]), @"error: 'localhost' is already a host, so --local would add it a second time (hint: remove the host, or omit --local)");
    insta::assert_snapshot!(machine.error_message(&["--hosts=a b"]), @"error: --hosts: 'a b' contains whitespace (hint: use USER@HOST:PORT or an alias from your ssh config)");
}

#[test]
fn local_flag_rejects_invalid_agent_counts() {
    assert_eq!(parse_local("4").unwrap(), 4);
    insta::assert_snapshot!(parse_local("mandelbrot").expect_err("not a number"), @"expected a number of agents");
    for text in ["0", "1025", "99999999999"] {
        assert_eq!(parse_local(text).unwrap_err().to_string(), "expected 1 to 1024 agents");
    }
}

#[test]
fn discovery_skips_directory_named_cluster_toml() {
    let machine = TestMachine::new();
    fs::create_dir(machine.env.current_dir.join("cluster.toml")).expect("failed to create directory");
    assert_eq!(machine.select(&[]).summary, None);
}

proptest! {
    #[test]
    fn selected_hosts_have_unique_names(
        hosts in proptest::collection::vec("[:a0-3/,]{1,6}|near|localhost|local-1", 0..4),
        local in proptest::option::of(proptest::option::of(1..4u32)),
        jobs in proptest::option::of(1..9u32),
        cores: u32,
    ) {
        let mut machine = TestMachine::new().with_file("here/cluster.toml", BASIC_CLUSTER);
        machine.env.cores = cores;
        let options = HostOptions { sshloginfile: Vec::new(), cluster: None, hosts, local, slurm: None, kubernetes: None, jobs: jobs.map(Jobs::Count) };
        if let Ok(selection) = options.to_request().resolve(&machine.env) {
            let mut names: Vec<_> = selection.cluster.names().collect();
            prop_assert!(!names.is_empty());
            names.sort_unstable();
            names.dedup();
            prop_assert_eq!(names.len(), selection.cluster.hosts.len());
        }
    }
}
