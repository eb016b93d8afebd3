//! Tests the place that each combination of arguments and environment gives, with real files in a folder of the test's
//! own.

use std::ffi::OsString;
use std::fs;
use std::path::PathBuf;

use clap::Parser;
use proptest::prelude::*;
use tempfile::TempDir;
use titan_config::cluster::Reach;
use titan_config::cluster::slots::{Jobs, Slots};
use titan_manager::policy::PolicyKind as Policy;
use titan_spec::hosts::{DEFAULT, Environment, HostSelection};

use super::{HostOptions, join_slurm_options, parse_local};
use crate::exit::Failure;

const LAB: &str = "[[host]]\nssh = 'render1'\nslots = 8\n[[host]]\nssh = 'render2'\nagent = 'arm'\n\
                   [[host]]\nname = 'box'\ncommand = ['sh']\n[scheduler]\npolicy = 'round-robin'\n";
const FOUND: &str = "[[host]]\nssh = 'near'\n[[host]]\nlocal = true\nslots = 3\n";

/// A machine of eight cores with empty folders.
struct Machine {
    folder: TempDir,
    environment: Environment,
}

impl Machine {
    fn new() -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        for name in ["here", "config/titan"] {
            fs::create_dir_all(folder.path().join(name)).expect("a folder");
        }
        let environment = Environment {
            found_before: None,
            titan_cluster: None,
            current_dir: folder.path().join("here"),
            config_dir: Some(folder.path().join("config")),
            home: Some(PathBuf::from("/home/ann")),
            cores: 8,
        };
        Self { folder, environment }
    }

    fn with(self, path: &str, text: &str) -> Self {
        fs::write(self.folder.path().join(path), text).expect("written");
        self
    }

    fn place(&self, typed: &[&str]) -> HostSelection {
        options(typed).request().resolve(&self.environment).unwrap_or_else(|error| panic!("{typed:?}: {error:?}"))
    }

    fn refusal(&self, typed: &[&str]) -> String {
        options(typed)
            .request()
            .resolve(&self.environment)
            .map_err(Failure::from)
            .expect_err("refused")
            .text()
            .expect("it says why")
    }

    /// Returns the first line on stderr, and each host with its slots.
    fn told(&self, typed: &[&str]) -> String {
        let place = self.place(typed);
        let hosts = place.cluster.hosts.iter().map(|host| format!("\n{} {:?}", host.name, host.slots));
        let told = place.source.as_deref().unwrap_or(DEFAULT).to_owned() + &hosts.collect::<String>();
        told.replace(&*self.folder.path().to_string_lossy(), "")
    }
}

/// Reads the options as they are typed.
fn options(typed: &[&str]) -> HostOptions {
    #[derive(Parser)]
    struct Typed {
        #[command(flatten)]
        place: HostOptions,
    }
    Typed::parse_from([&["titan"], typed].concat()).place
}

#[test]
fn with_nothing_it_is_this_machine() {
    let machine = Machine::new();
    insta::assert_snapshot!(machine.told(&[]), @"
    hosts: localhost (no cluster file, no --hosts)
    localhost Cores
    ");
    assert_eq!(machine.place(&[]).source, None);
    assert_ne!(machine.place(&["--local"]).source, None);
}

#[test]
fn local_agents_divide_the_cores() {
    let machine = Machine::new();
    insta::assert_snapshot!(machine.told(&["--local"]), @"
    hosts: 1 local agent
    localhost Cores
    ");
    insta::assert_snapshot!(machine.told(&["--local=3"]), @"
    hosts: 3 local agents
    local-1 Exactly(2)
    local-2 Exactly(2)
    local-3 Exactly(2)
    ");
    insta::assert_snapshot!(machine.told(&["--local=2", "-j=50%"]), @"
    hosts: 2 local agents
    local-1 Exactly(2)
    local-2 Exactly(2)
    ");
    assert_eq!(machine.place(&["--local=1"]).cluster.hosts[0].name, "localhost");
    let many = machine.place(&["--local=1024"]);
    assert!(many.cluster.hosts.iter().all(|host| host.slots == Slots::Exactly(1)));
}

#[test]
fn files_are_looked_for_in_order() {
    let mut machine = Machine::new().with("config/titan/cluster.toml", LAB);
    insta::assert_snapshot!(machine.told(&[]), @"
    hosts: /config/titan/cluster.toml (3 hosts)
    render1 Exactly(8)
    render2 Cores
    box Cores
    ");
    machine = machine.with("here/cluster.toml", FOUND);
    insta::assert_snapshot!(machine.told(&[]), @"
    hosts: ./cluster.toml (2 hosts)
    near Cores
    localhost Exactly(3)
    ");
    machine.environment.titan_cluster = Some(PathBuf::from("../config/titan/cluster.toml"));
    insta::assert_snapshot!(machine.told(&[]), @"
    hosts: ../config/titan/cluster.toml from $TITAN_CLUSTER (3 hosts)
    render1 Exactly(8)
    render2 Cores
    box Cores
    ");
    insta::assert_snapshot!(machine.told(&["--cluster=cluster.toml", "--local=2"]), @"
    hosts: cluster.toml (2 hosts) and 2 local agents
    near Cores
    localhost Exactly(3)
    local-1 Exactly(4)
    local-2 Exactly(4)
    ");
    machine.environment.titan_cluster = Some(PathBuf::new());
    assert_eq!(machine.place(&[]).cluster.names().next(), Some("near"));
    insta::assert_snapshot!(machine.told(&["--local"]), @"
    hosts: 1 local agent
    localhost Cores
    ");
}

#[test]
fn a_file_that_is_merely_found_is_not_trusted_and_a_named_one_is() {
    let machine = Machine::new().with("here/cluster.toml", LAB);
    insta::assert_snapshot!(machine.refusal(&[]), @"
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
    assert_eq!(machine.place(&["--cluster=./cluster.toml"]).cluster.hosts.len(), 3);
}

#[test]
fn hosts_are_names_of_the_file_that_would_be_found_or_destinations() {
    let machine = Machine::new().with("config/titan/cluster.toml", LAB);
    insta::assert_snapshot!(machine.told(&["--hosts=2/render1,ann@other:22,[::1]:22", "--hosts=:", "--local=2"]), @"
    hosts: --hosts (4 hosts, including 1 from /config/titan/cluster.toml) and 2 local agents
    render1 Exactly(2)
    ann@other:22 Cores
    [::1]:22 Cores
    localhost Cores
    local-1 Exactly(4)
    local-2 Exactly(4)
    ");
    insta::assert_snapshot!(machine.told(&["--hosts=other"]), @"
    hosts: --hosts (1 host; settings from /config/titan/cluster.toml)
    other Cores
    ");
    let place = machine.place(&["--hosts=ann@render2:2222"]);
    let reach = Reach::Ssh { destination: "render2".into(), user: Some("ann".into()), port: Some(2222) };
    assert_eq!(place.cluster.hosts[0].reach, reach);
    assert_eq!(place.cluster.hosts[0].agent, Some(machine.folder.path().join("config/titan/arm")));
    assert_eq!(place.cluster.scheduler.policy, Policy::RoundRobin);
    insta::assert_snapshot!(Machine::new().told(&["--hosts=a,b"]), @"
    hosts: --hosts (2 hosts)
    a Cores
    b Cores
    ");
}

#[test]
fn this_machine_in_a_list_is_the_entry_of_the_file_that_is_this_machine() {
    let machine = Machine::new().with("here/cluster.toml", FOUND);
    assert_eq!(machine.place(&["--hosts=:"]).cluster.hosts[0].slots, Slots::Exactly(3));
    assert_eq!(Machine::new().place(&["--hosts=:"]).cluster.hosts[0].reach, Reach::Local);
}

#[test]
fn hosts_beside_a_named_file_select_from_it() {
    let machine = Machine::new().with("here/lab.toml", LAB);
    insta::assert_snapshot!(machine.told(&["--cluster=lab.toml", "--hosts=box,4/render1"]), @"
    hosts: --hosts (2 hosts from lab.toml)
    box Cores
    render1 Exactly(4)
    ");
    insta::assert_snapshot!(machine.refusal(&["--cluster=lab.toml", "--hosts=rendr1"]), @"error: no host 'rendr1' in lab.toml (hint: did you mean 'render1'?)");
    insta::assert_snapshot!(machine.refusal(&["--cluster=lab.toml", "--hosts=ann@elsewhere"]), @"error: no host 'elsewhere' in lab.toml (hint: available hosts are render1, render2, box)");
    insta::assert_snapshot!(machine.refusal(&["--cluster=lab.toml", "--hosts=ann@box"]), @"error: 'box' in lab.toml is not an SSH host (hint: remove the user and port)");
}

#[test]
fn slots_before_a_host_win_over_jobs_and_jobs_over_the_file() {
    let machine = Machine::new().with("here/lab.toml", LAB);
    let slots = |typed: &[&str]| machine.place(typed).cluster.hosts[0].slots;
    assert_eq!(slots(&["--cluster=lab.toml"]), Slots::Exactly(8));
    assert_eq!(slots(&["--cluster=lab.toml", "-j=50%"]), Slots::Jobs(Jobs::Percent(50)));
    assert_eq!(slots(&["--cluster=lab.toml", "--hosts=render1", "-j=3"]), Slots::Jobs(Jobs::Count(3)));
    assert_eq!(slots(&["--cluster=lab.toml", "--hosts=2/render1", "-j=3"]), Slots::Exactly(2));
    assert_eq!(slots(&["-j=+1"]), Slots::Jobs(Jobs::More(1)));
}

#[test]
fn what_can_not_be_is_refused_with_what_to_do() {
    let machine = Machine::new().with("here/empty.toml", "").with("here/cluster.toml", FOUND);
    insta::assert_snapshot!(machine.refusal(&["--cluster=missing.toml"]), @"error: cannot read missing.toml: No such file or directory (hint: check the --cluster path, or run 'titan init' to create a cluster file)");
    insta::assert_snapshot!(machine.refusal(&["--cluster=empty.toml"]), @r#"error: empty.toml defines no hosts (hint: add a [[host]] with ssh = "alias", or pass --hosts ':' to run locally)"#);
    insta::assert_snapshot!(machine.refusal(&["--hosts=a,2/a"]), @"error: --hosts lists 'a' twice (hint: to run N concurrent tasks on this host, use N/a)");
    insta::assert_snapshot!(machine.refusal(&["--hosts=::1,[::1]"]), @"error: --hosts lists '::1' twice (hint: to run N concurrent tasks on this host, use N/::1)");
    insta::assert_snapshot!(machine.refusal(&["--hosts=:", "--local"]), @"error: 'localhost' is already a host, so --local would add it a second time (hint: remove the host, or omit --local)");
    insta::assert_snapshot!(machine.refusal(&["--hosts=a b"]), @"error: --hosts: 'a b' contains whitespace (hint: use USER@HOST:PORT or an alias from your ssh config)");
}

#[test]
fn a_word_after_local_that_is_no_number_is_told_what_to_write() {
    assert_eq!(parse_local("4").unwrap(), 4);
    insta::assert_snapshot!(parse_local("mandelbrot").expect_err("refused"), @"expected a number of agents: use --local=N; to omit the number, write 'titan run KERNEL --local' or 'titan map --local -- COMMAND'");
    for text in ["0", "1025", "99999999999"] {
        assert_eq!(parse_local(text).unwrap_err().to_string(), "expected 1 to 1024 agents");
    }
}

#[test]
fn a_folder_in_the_place_of_a_file_is_passed_over() {
    let machine = Machine::new();
    fs::create_dir(machine.environment.current_dir.join("cluster.toml")).expect("a folder");
    assert_eq!(machine.place(&[]).source, None);
}

proptest! {
    #[test]
    fn a_place_has_hosts_with_names_of_their_own(
        hosts in proptest::collection::vec("[:a0-3/,]{1,6}|near|localhost|local-1", 0..4),
        local in proptest::option::of(proptest::option::of(1..4u32)),
        jobs in proptest::option::of(1..9u32),
        cores: u32,
    ) {
        let mut machine = Machine::new().with("here/cluster.toml", FOUND);
        machine.environment.cores = cores;
        let options = HostOptions { sshloginfile: Vec::new(), cluster: None, hosts, local, slurm: None, kubernetes: None, jobs: jobs.map(Jobs::Count) };
        if let Ok(place) = options.request().resolve(&machine.environment) {
            let mut names: Vec<_> = place.cluster.names().collect();
            prop_assert!(!names.is_empty());
            names.sort_unstable();
            names.dedup();
            prop_assert_eq!(names.len(), place.cluster.hosts.len());
        }
    }
}

#[test]
fn the_options_of_srun_belong_to_slurm_and_others_do_not() {
    let joined = |words: &[&str]| {
        join_slurm_options(words.iter().map(OsString::from)).map(|word| word.into_string().unwrap()).collect::<Vec<_>>()
    };
    assert_eq!(joined(&["map", "--slurm", "-p batch -N 4", "x"]), ["map", "--slurm=-p batch -N 4", "x"]);
    assert_eq!(joined(&["map", "--slurm", "--mem=9G", "x"]), ["map", "--slurm=--mem=9G", "x"]);
    assert_eq!(joined(&["map", "--slurm", "-c2", "x"]), ["map", "--slurm=-c2", "x"]);
    for words in [["map", "--slurm", "-s", "a b"], ["map", "--slurm=-N4", "-k", "x"], ["map", "--slurm", "a b", "x"]] {
        assert_eq!(joined(&words), words);
    }
}
