//! The client machine, on which the programs under test run. `laptop.sh` sets it up, and its hostname is `laptop`.
//!
//! The client has its own network, home directory and `/etc/passwd`. It shares all other files and the PID namespace
//! with the test.
//!
//! ssh finds `~/.ssh` through `/etc/passwd` rather than `$HOME`. The client's mount namespace therefore has a passwd
//! file that points to the testbed's home directory.
//!
//! The client has no PID namespace of its own, because entering one requires a fork. The test would then hold a handle
//! to the program's parent, and signals would not reach the program. Client processes are therefore identified by their
//! network namespace.

use super::holder::NamespaceHolder;
use super::processes::{self, ProcessInfo};
use super::snapshot::MachineInventory;
use super::spec::HostSpec;
use super::user_dirs::{UserDirs, write_file};
use super::{Signal, etc, files, network, tools};
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fmt::Write as _;
use std::fs;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// Shell script that enters the namespaces of process `$1` and executes the remaining arguments, preserving the working
/// directory.
const ENTER_SCRIPT: &str =
    r#"pid=$1; shift; exec nsenter -t "$pid" -m -u -i -n -- sh -c 'cd "$0" && exec "$@"' "$PWD" "$@""#;

/// The machine on which the simulated user runs titan. Dereferences to that user's [`UserDirs`].
pub struct ClientMachine {
    // Must be dropped first, so that all processes in the namespaces have exited before the other fields are dropped.
    holder: NamespaceHolder,
    user_dirs: UserDirs,
    etc_dir: PathBuf,
    /// The contents of `/etc/hosts` while name resolution works.
    etc_hosts: String,
}

/// How host name lookups behave on the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NameResolution {
    /// All testbed hosts resolve, and all other names are reported as unknown.
    Working,
    /// All host names are reported as unknown, as if they belonged to a VPN that is disconnected.
    HostNotFound,
    /// Lookups fail because no name server responds.
    ServerUnreachable,
}

/// The bytes that have crossed the client's network interface, including packet headers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkTraffic {
    /// Bytes from the client to the hosts.
    pub sent_bytes: u64,
    /// Bytes from the hosts to the client.
    pub received_bytes: u64,
}

impl ClientMachine {
    /// Starts the client, which removes `testbed_dir` when it shuts down. The user's ssh key must already exist.
    pub(super) fn start(testbed_dir: &Path, user_dirs: UserDirs, hosts: &[HostSpec], host_keys: &[String]) -> Self {
        let client_dir = testbed_dir.join("laptop");
        let etc_dir = client_dir.join("etc");
        fs::create_dir_all(&etc_dir).expect("the testbed directory is writable");
        write_file(&etc_dir.join("passwd"), &etc::client_passwd(&user_dirs.home()));
        let etc_hosts = network::hosts_file(hosts.iter().map(|host| host.name.as_str()));
        write_resolver_files(&etc_dir, NameResolution::Working, &etc_hosts);
        write_file(&etc_dir.join("network"), &network::client_ip_commands(hosts.len()));
        write_file(&user_dirs.ssh_dir().join("config"), &ssh_config(hosts));
        write_file(&user_dirs.ssh_dir().join("known_hosts"), &known_hosts(hosts, host_keys));

        let env_vars = [("RIG_DIR", testbed_dir.display().to_string())];
        let script = include_str!("laptop.sh");
        // The flags create mount, UTS, IPC and network namespaces.
        let mut holder = NamespaceHolder::spawn(&["-m", "-u", "-i", "-n"], script, &env_vars, &client_dir);
        holder.wait_until_ready();
        Self { holder, user_dirs, etc_dir, etc_hosts }
    }

    /// Sets the behavior of subsequent host name lookups.
    pub fn set_name_resolution(&self, resolution: NameResolution) {
        write_resolver_files(&self.etc_dir, resolution, &self.etc_hosts);
    }

    /// Limits the bandwidth of the client's interface in each direction. Traffic between hosts is not limited.
    pub fn limit_bandwidth(&self, kbit_per_second: u32) {
        for device in [network::INTERFACE, network::CLIENT_PORT] {
            let script = network::rate_limit_script(device, kbit_per_second);
            tools::run_checked(self.network_command("sh").args(["-c", &script]));
        }
    }

    /// Adds `round_trip` to the client's link, once. `wire` is the path of that helper program.
    pub fn add_latency(&self, round_trip: Duration, wire: &str) {
        self.add_port_latency(network::CLIENT_PORT, round_trip, wire);
    }

    pub(super) fn add_port_latency(&self, port: &str, round_trip: Duration, wire: &str) {
        let script = network::latency_script(port, round_trip, wire);
        tools::run_checked(self.network_command("sh").args(["-c", &script]));
    }

    /// Returns the client's traffic since the testbed started.
    pub fn traffic(&self) -> LinkTraffic {
        let table = fs::read_to_string(self.proc_dir().join("net/dev")).expect("the client is running");
        let row = table.lines().find_map(|line| line.trim_start().strip_prefix(network::INTERFACE)?.strip_prefix(':'));
        let counters: Vec<&str> = row.expect("the client has an interface").split_whitespace().collect();
        let counter = |column: usize| counters[column].parse().expect("a counter is a number");
        LinkTraffic { received_bytes: counter(0), sent_bytes: counter(8) }
    }

    /// Returns a command that runs `program` in the client's namespaces, with the client's home and XDG directories.
    /// The test's own `SSH_*`, `TITAN_*` and `XDG_*` variables are removed.
    ///
    /// The wrapper execs `program`, so the child handle can be used to signal it and wait for it. If `program` does not
    /// exist, the exit code is 127.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", ENTER_SCRIPT, "sh", &self.holder.pid().to_string()]).arg(program);
        self.user_dirs.apply_env(&mut command);
        command
    }

    /// Returns the processes in the client's network namespace, except the holder process that keeps the namespace
    /// alive and the relays that add latency. The PIDs are valid in the test's PID namespace.
    pub fn processes(&self) -> Vec<ProcessInfo> {
        let holder_proc_dir = self.proc_dir();
        let Ok(net_namespace) = fs::read_link(holder_proc_dir.join("ns/net")) else { return Vec::new() };
        let is_on_client = |dir: &Path| {
            dir != holder_proc_dir
                && fs::read_link(dir.join("ns/net")).is_ok_and(|namespace| namespace == net_namespace)
        };
        let mut processes = processes::list(Path::new("/proc"), is_on_client);
        processes.retain(|process| !process.command_line().contains("/wire link "));
        processes
    }

    /// Signals each client process whose command line contains `pattern`, and returns those processes.
    pub fn signal_matching(&self, pattern: &str, signal: Signal) -> Vec<ProcessInfo> {
        let mut processes = self.processes();
        processes.retain(|process| process.command_line().contains(pattern));
        for process in &processes {
            processes::send_signal(process, signal);
        }
        processes
    }

    /// Returns all paths under `$HOME`, `$XDG_RUNTIME_DIR` and `$TMPDIR`.
    pub fn files(&self) -> BTreeSet<PathBuf> {
        let mut paths = BTreeSet::new();
        for dir in self.user_dirs.watched_dirs() {
            files::collect_paths(Path::new("/"), &dir, &mut paths);
        }
        paths
    }

    /// Returns the addresses of all listening sockets, in `/proc/net` format.
    pub fn listeners(&self) -> BTreeSet<String> {
        processes::read_listeners(&self.proc_dir())
    }

    pub(super) fn inventory(&self) -> MachineInventory {
        MachineInventory { processes: self.processes(), files: self.files(), listeners: self.listeners() }
    }

    /// Returns the `/proc` path of the client's network namespace.
    pub(super) fn net_namespace_path(&self) -> String {
        self.proc_dir().join("ns/net").display().to_string()
    }

    /// Returns a command that runs an administrative tool in the client's network namespace.
    pub(super) fn network_command(&self, program: &str) -> Command {
        let mut command = tools::isolated_command("nsenter");
        command.arg(format!("--net={}", self.net_namespace_path())).arg(program);
        command
    }

    /// Returns the `/proc` directory of the process that keeps the client's namespaces alive.
    fn proc_dir(&self) -> PathBuf {
        PathBuf::from(format!("/proc/{}", self.holder.pid()))
    }
}

impl Deref for ClientMachine {
    type Target = UserDirs;

    fn deref(&self) -> &UserDirs {
        &self.user_dirs
    }
}

/// Writes the resolver configuration. The files are bind-mounted on the client, so they must be overwritten in place.
fn write_resolver_files(etc_dir: &Path, resolution: NameResolution, etc_hosts: &str) {
    let sources = if resolution == NameResolution::ServerUnreachable { "files dns" } else { "files" };
    write_file(&etc_dir.join("nsswitch.conf"), &format!("passwd: files\ngroup: files\nhosts: {sources}\n"));
    // No name server listens at this address.
    write_file(&etc_dir.join("resolv.conf"), "nameserver 127.0.0.1\n");
    write_file(
        &etc_dir.join("hosts"),
        if resolution == NameResolution::Working { etc_hosts } else { "127.0.0.1 localhost\n" },
    );
}

/// Returns the contents of `~/.ssh/config`. Host addresses start at node index 1, because the client has index 0.
fn ssh_config(hosts: &[HostSpec]) -> String {
    let mut config = String::new();
    for (index, host) in hosts.iter().enumerate() {
        let _ = writeln!(config, "Host {}\n    HostName {}", host.name, network::address(index + 1));
    }
    config + &format!("Host *\n    User {}\n    StrictHostKeyChecking yes\n", etc::WORKER_USER)
}

fn known_hosts(hosts: &[HostSpec], host_keys: &[String]) -> String {
    let format_entry = |(index, (host, key)): (usize, (&HostSpec, &String))| {
        format!("{},{} {key}\n", host.name, network::address(index + 1))
    };
    hosts.iter().zip(host_keys).enumerate().map(format_entry).collect()
}
