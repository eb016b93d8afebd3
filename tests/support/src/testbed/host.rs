//! A simulated SSH host: its boot sequence, and methods to inspect it without going through ssh.

use super::client::ClientMachine;
use super::holder::NamespaceHolder;
use super::processes::{self, ProcessInfo};
use super::snapshot::MachineInventory;
use super::spec::{HomeKind, HostSpec};
use super::user_dirs::write_file;
use super::{etc, files, network, tools};
use std::collections::BTreeSet;
use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Size of the file system that backs a [`HomeKind::Full`] home directory.
const FULL_HOME_KIB: u32 = 64;

/// Directories that are checked for leftover files, in addition to the home directory.
const WATCHED_DIRS: [&str; 5] = ["/root", "/tmp", "/var/tmp", "/run", "/dev/shm"];

/// A host in a [`Testbed`](super::Testbed). The methods that inject faults are in [`faults`](super::faults).
pub struct TestHost {
    spec: HostSpec,
    /// The host's number on the network, from which its addresses are derived.
    node_index: usize,
    host_dir: PathBuf,
    home_source: PathBuf,
    pub(super) client: Arc<ClientMachine>,
    power: Mutex<PowerState>,
}

/// Whether a host is running, and how many times it has booted.
struct PowerState {
    boot_count: u32,
    /// `None` while the host is powered off.
    booted_host: Option<BootedHost>,
}

struct BootedHost {
    holder: NamespaceHolder,
    /// The PID of the host's init process, as seen from the test's PID namespace. It is 0 until
    /// [`TestHost::finish_boot`] has read it.
    init_pid: u32,
}

impl TestHost {
    /// Creates a host without booting it. Its `/etc` files must already exist in `host_dir`.
    pub(super) fn new(
        spec: HostSpec,
        node_index: usize,
        host_count: usize,
        host_dir: PathBuf,
        client: Arc<ClientMachine>,
    ) -> Self {
        let home_source = match spec.home {
            HomeKind::Shared => host_dir.with_file_name("shared-home"),
            _ => host_dir.join("home"),
        };
        etc::create_home(&home_source, &spec);
        write_file(&host_dir.join("network"), &network::interface_ip_commands(node_index, host_count));
        Self {
            spec,
            node_index,
            host_dir,
            home_source,
            client,
            power: Mutex::new(PowerState { boot_count: 0, booted_host: None }),
        }
    }

    /// Returns the host's name, which is both its ssh alias and its hostname.
    pub fn name(&self) -> &str {
        &self.spec.name
    }

    /// Returns the host's IP address.
    pub fn address(&self) -> Ipv4Addr {
        network::address(self.node_index)
    }

    /// Returns the home directory of `worker`, the account that ssh logs in to, as a path on the host.
    pub fn home(&self) -> PathBuf {
        Path::new("/home").join(etc::WORKER_USER)
    }

    /// Returns the directory on the test machine that is mounted as the home directory. For [`HomeKind::Full`] and
    /// [`HomeKind::Small`], the host gets a copy instead.
    pub fn home_source(&self) -> &Path {
        &self.home_source
    }

    /// Returns `true` if the host is powered on.
    pub fn is_up(&self) -> bool {
        self.lock_power().booted_host.is_some()
    }

    /// Returns the directory on the test machine that is mounted as the host's `/etc/ssh`.
    pub fn etc_ssh_dir(&self) -> PathBuf {
        self.host_dir.join("ssh")
    }

    /// Returns the contents of sshd's log.
    pub fn sshd_log(&self) -> String {
        fs::read_to_string(self.etc_ssh_dir().join("sshd.log")).unwrap_or_default()
    }

    /// Runs a shell script on the host as root, bypassing ssh.
    pub fn exec(&self, script: &str) -> Output {
        self.nsenter_command(&["sh", "-c", script]).output().expect("failed to run nsenter")
    }

    /// Runs a shell script on the host as the `worker` account, in its home directory, bypassing ssh.
    pub fn exec_as_worker(&self, script: &str) -> Output {
        let user_option = format!("--reuid={}", etc::WORKER_USER);
        let group_option = format!("--regid={}", etc::WORKER_USER);
        let mut command = self.nsenter_command(&["setpriv", &user_option, &group_option, "--init-groups", "sh", "-c"]);
        command.env("HOME", self.home()).arg(format!("cd && {script}"));
        command.output().expect("failed to run nsenter")
    }

    /// Returns the host's processes, except init and sshd. The result is empty if the host is powered off.
    pub fn processes(&self) -> Vec<ProcessInfo> {
        let Some(root_dir) = self.root_dir() else { return Vec::new() };
        // Init is PID 1.
        let is_included = |proc_dir: &Path| !proc_dir.ends_with("1") && !is_sshd(proc_dir);
        processes::list(&root_dir.join("proc"), is_included)
    }

    /// Returns all paths under `/root`, `/tmp`, `/var/tmp`, `/run`, `/dev/shm` and the home directory, except sshd's
    /// own files. The result is empty if the host is powered off.
    pub fn files(&self) -> BTreeSet<PathBuf> {
        let mut paths = BTreeSet::new();
        let Some(root_dir) = self.root_dir() else { return paths };
        for dir in WATCHED_DIRS.into_iter().map(PathBuf::from).chain([self.home()]) {
            files::collect_paths(&root_dir, &dir, &mut paths);
        }
        paths.retain(|path| !path.starts_with("/run/sshd") && path != Path::new("/run/sshd.pid"));
        paths
    }

    /// Returns the addresses of all listening sockets, including sshd's, in `/proc/net` format. For example,
    /// `tcp 0101D50A:0016` is 10.213.1.1:22.
    pub fn listeners(&self) -> BTreeSet<String> {
        let init_pid = self.lock_power().booted_host.as_ref().map(|booted_host| booted_host.init_pid);
        init_pid.map(|pid| processes::read_listeners(&PathBuf::from(format!("/proc/{pid}")))).unwrap_or_default()
    }

    pub(super) fn inventory(&self) -> MachineInventory {
        MachineInventory { processes: self.processes(), files: self.files(), listeners: self.listeners() }
    }

    /// Returns `true` if the host boots when the testbed starts.
    pub(super) fn is_powered_at_start(&self) -> bool {
        self.spec.starts_powered_on
    }

    /// Starts booting the host. Call [`Self::finish_boot`] to wait for the boot to complete.
    pub(super) fn start_boot(&self) {
        let mut power = self.lock_power();
        if power.booted_host.is_some() {
            return;
        }
        power.boot_count += 1;
        let env_vars = self.boot_env_vars(power.boot_count);
        // These flags create mount, UTS, IPC, network and PID namespaces, and fork the script as PID 1.
        let unshare_args = ["-m", "-u", "-i", "-n", "-p", "-f", "--kill-child"];
        let holder = NamespaceHolder::spawn(&unshare_args, include_str!("host.sh"), &env_vars, &self.host_dir);
        power.booted_host = Some(BootedHost { holder, init_pid: 0 });
    }

    /// Waits until the host has booted and its sshd, if enabled, is listening.
    pub(super) fn finish_boot(&self) {
        let mut power = self.lock_power();
        let Some(booted_host) = &mut power.booted_host else { return };
        booted_host.init_pid = booted_host.holder.read_line().parse().expect("the script's first line is its pid");
        booted_host.holder.wait_until_ready();
        drop(power);
        if self.spec.starts_sshd {
            self.wait_for_sshd();
        }
    }

    /// Starts shutting down the host, without waiting.
    pub(super) fn request_shutdown(&self) {
        if let Some(booted_host) = &mut self.lock_power().booted_host {
            booted_host.holder.request_shutdown();
        }
    }

    /// Kills all of the host's processes at once, and waits for the shutdown.
    pub(super) fn shut_down(&self) {
        self.lock_power().booted_host = None;
    }

    /// Returns the name of this host's port on the client's network bridge, which is one end of a veth pair.
    ///
    /// The name changes on each boot, because the kernel removes the previous pair asynchronously.
    pub(super) fn bridge_port(&self) -> String {
        bridge_port_name(self.node_index, self.lock_power().boot_count)
    }

    /// Returns the host's subdirectory of the testbed directory.
    pub(super) fn host_dir(&self) -> &Path {
        &self.host_dir
    }

    /// Returns a path through which the test can access the host's root directory, or `None` if the host is powered
    /// off.
    pub(super) fn root_dir(&self) -> Option<PathBuf> {
        let power = self.lock_power();
        power.booted_host.as_ref().map(|booted_host| PathBuf::from(format!("/proc/{}/root", booted_host.init_pid)))
    }

    fn nsenter_command(&self, args: &[&str]) -> Command {
        let init_pid = self.lock_power().booted_host.as_ref().map(|booted_host| booted_host.init_pid);
        let init_pid = init_pid.unwrap_or_else(|| panic!("{} is powered off", self.name()));
        let mut nsenter = tools::isolated_command("nsenter");
        nsenter.args(["-t", &init_pid.to_string(), "-m", "-u", "-i", "-n", "-p", "--"]).args(args);
        nsenter.env("HOME", "/root");
        nsenter
    }

    /// Returns the environment variables that configure `host.sh`. `LAPTOP_NET` is the client's network namespace.
    fn boot_env_vars(&self, boot_count: u32) -> Vec<(&'static str, String)> {
        let yes_or_no = |flag: bool| if flag { "yes" } else { "no" }.to_owned();
        let (home_kib, mount_flags) = match self.spec.home {
            HomeKind::Private | HomeKind::Shared => (String::new(), ""),
            HomeKind::NoExec => (String::new(), "noexec"),
            HomeKind::ReadOnly => (String::new(), "ro"),
            HomeKind::Full => (FULL_HOME_KIB.to_string(), ""),
            HomeKind::Small { kib } => (kib.to_string(), ""),
        };
        let sshd = tools::find_program("sshd").expect("checked by should_skip()");
        vec![
            ("HOST", self.spec.name.clone()),
            ("HOST_DIR", self.host_dir.display().to_string()),
            ("HOME_DIR", self.home_source.display().to_string()),
            ("WORKER", etc::WORKER_USER.to_owned()),
            ("MAC", network::mac_address(self.node_index)),
            ("PORT", bridge_port_name(self.node_index, boot_count)),
            ("LAPTOP_NET", self.client.net_namespace_path()),
            ("HOME_KIB", home_kib),
            ("HOME_FILLED", yes_or_no(self.spec.home == HomeKind::Full)),
            ("HOME_FLAGS", mount_flags.to_owned()),
            ("SHARED_FLAGS", if self.spec.noexec_everywhere { ",noexec" } else { "" }.to_owned()),
            ("START_SSHD", yes_or_no(self.spec.starts_sshd)),
            (
                "ROOT",
                self.spec.chroot_dir.as_ref().map(|chroot_dir| chroot_dir.display().to_string()).unwrap_or_default(),
            ),
            ("SSHD", sshd.display().to_string()),
        ]
    }

    fn lock_power(&self) -> MutexGuard<'_, PowerState> {
        self.power.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn bridge_port_name(node_index: usize, boot_count: u32) -> String {
    format!("h{node_index}b{boot_count}")
}

/// Returns `true` if the process is an sshd listener or session. Checks the executable, because any process can set its
/// name to `sshd`.
pub(super) fn is_sshd(proc_dir: &Path) -> bool {
    let executable = fs::read_link(proc_dir.join("exe")).unwrap_or_default();
    executable.file_name().is_some_and(|name| name.to_string_lossy().starts_with("sshd"))
}
