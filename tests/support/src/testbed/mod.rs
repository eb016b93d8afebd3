//! A simulated network of SSH hosts and one client machine, with fault injection.
//!
//! Each host has its own network, mount, UTS, IPC and PID namespaces, a real sshd, a home directory and an empty
//! `/tmp`. Programs under test run on the client, which has its own network namespace and home directory. A testbed
//! cannot reach the real network or another testbed, so tests can run in parallel.
//!
//! The lifetime of each namespace is tied to a pipe that the test process holds. If the testbed is dropped or the test
//! is killed, the pipes close. That removes the namespaces, their processes, links and mounts, and the testbed's
//! directory.
//!
//! ```no_run
//! use std::time::Duration;
//! use titan_tests::testbed::{self, HomeKind, HostSpec, LoginShell, Testbed, TestbedSnapshot};
//!
//! if testbed::should_skip() {
//!     return;
//! }
//! let alpha = HostSpec::new("alpha").shell(LoginShell::Fish).noisy_rc_files();
//! let testbed = Testbed::with_hosts([alpha, HostSpec::new("beta").home(HomeKind::Full)]);
//! let baseline = TestbedSnapshot::capture(&testbed);
//! let output = testbed.ssh_command("alpha", "hostname").output().unwrap();
//! assert!(output.stdout.ends_with(b"alpha\n"));
//! testbed.host("alpha").partition();
//! assert!(!testbed.command("ssh").args(["-oConnectTimeout=1", "alpha", "true"]).status().unwrap().success());
//! baseline.assert_restored(&testbed, Duration::from_secs(10), |path| path.starts_with("/home/worker/.cache"));
//! ```
//!
//! # Modules
//! - [`client`], [`host`]: the machines, which `laptop.sh` (the client) and `host.sh` set up.
//! - [`faults`]: injects faults into a host.
//! - [`loopback`]: a lightweight alternative that needs neither namespaces nor root.
//! - [`prerequisites`]: checks whether this machine can run a testbed.
//! - [`snapshot`]: detects leaked processes, files and sockets.
//! - [`spec`]: the configuration of a host.
//! - [`user_dirs`]: the directories and environment variables of the programs under test.
//! - [`wait`]: polling with a timeout.

pub mod client;
mod etc;
pub mod faults;
mod files;
pub(crate) mod holder;
pub mod host;
pub mod loopback;
mod network;
pub mod prerequisites;
pub(crate) mod processes;
pub mod snapshot;
pub mod spec;
mod temp_dir;
pub(crate) mod tools;
pub mod user_dirs;
pub mod wait;

pub use client::{ClientMachine, LinkTraffic, NameResolution};
pub use etc::{WORKER_PASSWORD, WORKER_USER};
pub use host::TestHost;
pub use loopback::LoopbackSshd;
pub use prerequisites::should_skip;
pub use processes::ProcessInfo;
pub use rustix::process::Signal;
pub use snapshot::{InventorySource, TestbedSnapshot};
pub use spec::{HomeKind, HostSpec, LoginShell};
pub use wait::{poll_until, wait_until};

use crate::budget::BudgetPermit;
use snapshot::MachineInventory;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::path::Path;
use std::process::{Command, Output};
use std::sync::Arc;
use temp_dir::TestbedDir;
use user_dirs::UserDirs;

/// Names of the first hosts created by [`Testbed::new`]. Additional hosts are numbered.
const DEFAULT_HOST_NAMES: [&str; 6] = ["alpha", "beta", "gamma", "delta", "epsilon", "zeta"];

/// A client machine and a set of SSH hosts on a private network. All resources are released on drop.
pub struct Testbed {
    hosts: Vec<TestHost>,
    client: Arc<ClientMachine>,
    // Declared after the machines, so that they have stopped using the directory when it is dropped.
    dir: TestbedDir,
    _permit: BudgetPermit,
}

impl Testbed {
    /// Starts `host_count` hosts with default settings, named alpha, beta, gamma, delta, epsilon, zeta, host6, host7
    /// and so on.
    pub fn new(host_count: usize) -> Self {
        let host_name = |index: usize| {
            DEFAULT_HOST_NAMES.get(index).map_or_else(|| format!("host{index}"), |name| (*name).to_owned())
        };
        Self::with_hosts((0..host_count).map(host_name).map(HostSpec::new))
    }

    /// Starts the client and the given hosts, and waits until each sshd is listening.
    pub fn with_hosts(hosts: impl IntoIterator<Item = HostSpec>) -> Self {
        let specs: Vec<HostSpec> = hosts.into_iter().collect();
        assert!(specs.len() <= network::MAX_HOSTS, "a testbed has at most {} hosts", network::MAX_HOSTS);
        let permit = BudgetPermit::acquire(specs.len());
        let dir = TestbedDir::create();
        let user_dirs = UserDirs::create(dir.to_owned());
        let client_public_key = tools::generate_ssh_key(&user_dirs.ssh_dir().join("id_ed25519"));
        let etc_hosts = network::hosts_file(specs.iter().map(|spec| spec.name.as_str()));
        // The client is node 0 of the network, so a host's node index is its position in `specs` plus 1.
        let host_dir = |node_index: usize| dir.join("hosts").join(node_index.to_string());
        let prepare_host = |(index, spec): (usize, &HostSpec)| {
            etc::write_host_files(&host_dir(index + 1), spec, index + 1, &etc_hosts, &client_public_key);
            etc::generate_host_key(&host_dir(index + 1))
        };
        let host_public_keys: Vec<String> = specs.iter().enumerate().map(prepare_host).collect();

        let client = Arc::new(ClientMachine::start(&dir, user_dirs, &specs, &host_public_keys));
        let host_count = specs.len();
        let new_host =
            |(index, spec)| TestHost::new(spec, index + 1, host_count, host_dir(index + 1), Arc::clone(&client));
        let hosts = specs.into_iter().enumerate().map(new_host).collect();
        let testbed = Self { hosts, client, dir, _permit: permit };
        testbed.boot();
        testbed
    }

    /// Boots all hosts concurrently, except those that start powered off.
    fn boot(&self) {
        let powered_hosts = || self.hosts.iter().filter(|host| host.is_powered_at_start());
        for host in powered_hosts() {
            host.start_boot();
        }
        for host in powered_hosts() {
            host.finish_boot();
        }
    }

    /// Returns all hosts in the order of their specs.
    pub fn hosts(&self) -> &[TestHost] {
        &self.hosts
    }

    /// Returns the host named `name`. Panics if there is no such host.
    #[track_caller]
    pub fn host(&self, name: &str) -> &TestHost {
        let host = self.hosts.iter().find(|host| host.name() == name);
        host.unwrap_or_else(|| panic!("the testbed has no host {name}"))
    }

    /// Returns the client machine.
    pub fn client(&self) -> &ClientMachine {
        &self.client
    }

    /// Returns a command that runs `program` on the client. See [`ClientMachine::command`].
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        self.client.command(program)
    }

    /// Returns a command that runs `remote_command` on `host` through a non-interactive ssh.
    pub fn ssh_command(&self, host: &str, remote_command: &str) -> Command {
        let mut command = self.command("ssh");
        command.args(["-oBatchMode=yes", host, remote_command]);
        command
    }

    /// Runs a shell script on `host` as root, bypassing ssh. See [`TestHost::exec`].
    pub fn exec(&self, host: &str, script: &str) -> Output {
        self.host(host).exec(script)
    }

    /// Returns the directory that contains all of the testbed's files.
    pub fn dir(&self) -> &Path {
        &self.dir
    }
}

impl InventorySource for Testbed {
    fn inventories(&self) -> BTreeMap<String, MachineInventory> {
        // `laptop` is the client's host name.
        let client = ("laptop".to_owned(), self.client.inventory());
        let running_hosts = self.hosts.iter().filter(|host| host.is_up());
        running_hosts.map(|host| (host.name().to_owned(), host.inventory())).chain([client]).collect()
    }
}

impl Drop for Testbed {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let batches_dir = self.client.state_dir().join("titan/batches");
            crate::failure_report::print_batch_logs(&batches_dir, |program| self.command(program));
        }
        self.dir.preserve_on_failure();
        // Signal all hosts first, so that they shut down concurrently. Dropping each host then waits for it.
        for host in &self.hosts {
            host.request_shutdown();
        }
    }
}
