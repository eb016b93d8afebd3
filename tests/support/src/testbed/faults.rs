//! Methods of [`TestHost`] that inject and revert faults.

use super::host::{TestHost, is_sshd};
use super::processes::{self, ProcessInfo};
use super::wait::wait_until;
use super::{Signal, etc, network, tools};
use crate::test_env::WAIT_TIMEOUT;
use std::fs;
use std::io;
use std::process::Output;

/// Bridge port state that blocks all traffic.
const PORT_DISABLED: &str = "0";
/// Bridge port state that forwards all traffic.
const PORT_FORWARDING: &str = "3";

/// A classic BPF program that drops every packet, in tc's `bytecode` format: the instruction count, followed by the
/// instructions. The only instruction returns 2 (`TC_ACT_SHOT`).
const DROP_ALL_BPF: &str = "1,6 0 0 2";

/// The XDG state directory of the host's login account, relative to its home directory. Titan stores detached batches
/// there.
const STATE_DIR: &str = ".local/state";

impl TestHost {
    /// Disconnects the host from the network. Packets are dropped silently in both directions.
    pub fn partition(&self) {
        self.set_port_state(PORT_DISABLED);
    }

    /// Reverts [`partition`](Self::partition).
    pub fn heal_partition(&self) {
        self.set_port_state(PORT_FORWARDING);
    }

    /// Simulates a power failure: all processes die at once, and peers receive no FIN or RST. `/tmp` is lost, but the
    /// home directory persists.
    pub fn power_off(&self) {
        if self.is_up() {
            self.partition();
            self.shut_down();
        }
    }

    /// Boots the host and waits until its sshd is listening.
    pub fn power_on(&self) {
        self.start_boot();
        self.finish_boot();
    }

    /// Kills the listening sshd. Existing sessions continue, but new connections are refused.
    pub fn stop_sshd(&self) {
        let listening_sshd_pid =
            self.listening_sshd_pid().unwrap_or_else(|| panic!("{} has no listening sshd", self.name()));
        self.exec_checked(&format!("rm /run/sshd.pid && kill -KILL {listening_sshd_pid}"));
        let has_exited = || self.sshd_processes().iter().all(|process| process.pid != listening_sshd_pid);
        wait_until(WAIT_TIMEOUT, "sshd has exited", has_exited);
    }

    /// Kills the sshd processes of all sessions. Their connections close, and their programs see EOF on stdin.
    pub fn kill_ssh_sessions(&self) {
        let listening_sshd_pid = self.listening_sshd_pid();
        for session in self.sshd_processes().iter().filter(|process| Some(process.pid) != listening_sshd_pid) {
            // Ignore failures: a session consists of several processes, and killing one may already have stopped the
            // others.
            self.exec(&format!("kill -KILL {}", session.pid));
        }
    }

    /// Starts sshd on a host where it is not running, and waits until it is listening.
    pub fn start_sshd(&self) {
        let sshd = tools::find_program("sshd").expect("checked by should_skip()");
        self.exec_checked(&format!("{} -E /etc/ssh/sshd.log </dev/null >/dev/null 2>&1", sshd.display()));
        self.wait_for_sshd();
    }

    /// Replaces the host key with one that the client does not know, and restarts sshd.
    pub fn change_host_key(&self) {
        etc::generate_host_key(self.host_dir());
        self.stop_sshd();
        self.start_sshd();
    }

    /// Signals each process whose command line contains `pattern`, except sshd. Returns those that have called `exec`,
    /// so that a child which is being started does not count as a second copy of its parent.
    pub fn signal_matching(&self, pattern: &str, signal: Signal) -> Vec<ProcessInfo> {
        let mut processes = self.processes();
        processes.retain(|process| process.command_line().contains(pattern));
        for process in &processes {
            self.exec(&format!("kill -{} {}", signal.as_raw(), process.pid));
        }
        processes.retain(|process| process.has_called_exec);
        processes
    }

    /// Waits until a process's command line contains `pattern`, then kills and returns all matching processes.
    ///
    /// Waiting is necessary because hosts start concurrently, so one host may return results before another has started
    /// its agent.
    #[track_caller]
    pub fn kill_matching(&self, pattern: &str) -> Vec<ProcessInfo> {
        let mut killed_processes = Vec::new();
        wait_until(WAIT_TIMEOUT, &format!("a process on {} has {pattern:?} in its command line", self.name()), || {
            killed_processes = self.signal_matching(pattern, Signal::KILL);
            !killed_processes.is_empty()
        });
        killed_processes
    }

    /// Sends SIGSTOP to each process whose command line contains `pattern`, which simulates a suspended machine.
    pub fn freeze_matching(&self, pattern: &str) -> Vec<ProcessInfo> {
        self.signal_matching(pattern, Signal::STOP)
    }

    /// Sends SIGCONT to each process whose command line contains `pattern`.
    pub fn thaw_matching(&self, pattern: &str) -> Vec<ProcessInfo> {
        self.signal_matching(pattern, Signal::CONT)
    }

    /// Moves all of this host's processes, except init and sshd, into a cgroup with a memory limit. This simulates a
    /// machine that is low on memory. The limit also covers their future children.
    pub fn limit_memory(&self, limit_bytes: u64) {
        let pids: Vec<String> = self.processes().iter().map(|process| process.pid.to_string()).collect();
        assert!(!pids.is_empty(), "no processes are running on {}", self.name());
        let cgroup = self.memory_cgroup_name();
        // The first branch is for cgroup v1, and the second for cgroup v2.
        self.exec_checked(&format!(
            "if cd /sys/fs/cgroup/memory 2>/dev/null; then mkdir {cgroup} && echo {limit_bytes} > {cgroup}/memory.limit_in_bytes; \
             else cd /sys/fs/cgroup && echo +memory > cgroup.subtree_control && mkdir {cgroup} && echo {limit_bytes} > \
             {cgroup}/memory.max && echo 0 > {cgroup}/memory.swap.max; fi && \
             for pid in {}; do echo $pid > {cgroup}/cgroup.procs || test ! -e /proc/$pid; done",
            pids.join(" ")
        ));
    }

    /// Waits until the cgroup created by [`limit_memory`](Self::limit_memory) is empty, then removes it.
    pub fn remove_memory_limit(&self) {
        let script = format!("rmdir /sys/fs/cgroup/memory/{0} || rmdir /sys/fs/cgroup/{0}", self.memory_cgroup_name());
        wait_until(WAIT_TIMEOUT, "the memory cgroup is empty", || self.exec(&script).status.success());
    }

    fn memory_cgroup_name(&self) -> String {
        format!("titan-test-{}-{}", std::process::id(), self.address())
    }

    /// Mounts a small tmpfs on the state directory. Unlike the rest of the home directory, it is lost on power-off.
    pub fn mount_state_disk(&self) {
        self.exec_checked(&format!(
            "cd {home} && mkdir -p {STATE_DIR} && mount -t tmpfs -o size=16m,mode=700 tmpfs {STATE_DIR} && chown -R {user}: .local",
            home = self.home().display(),
            user = etc::WORKER_USER
        ));
    }

    /// Fills the file system mounted by [`mount_state_disk`](Self::mount_state_disk).
    pub fn fill_state_disk(&self) {
        let mount_point = self.home().join(STATE_DIR);
        // Check the mount point first. Without the mount, this would fill the real disk of the test machine.
        self.exec_checked(&format!("mountpoint -q {0} && ! cat /dev/zero >{0}/ballast", mount_point.display()));
    }

    /// Reverts [`fill_state_disk`](Self::fill_state_disk).
    pub fn free_state_disk(&self) {
        self.exec_checked(&format!("rm {}/ballast", self.home().join(STATE_DIR).display()));
    }

    /// Limits the host's bandwidth in each direction.
    ///
    /// # Errors
    /// Returns `Unsupported` if the kernel has no `tbf` qdisc.
    pub fn limit_bandwidth(&self, kbit_per_second: u32) -> io::Result<()> {
        let script = |device: &str| network::rate_limit_script(device, kbit_per_second);
        check_tc_output(&self.client.network_command("sh").args(["-c", &script(&self.bridge_port())]).output()?)?;
        check_tc_output(&self.exec(&script("eth0")))
    }

    /// Adds `round_trip` to the host's link, once per boot. `wire` is the path of that helper program.
    pub fn add_latency(&self, round_trip: std::time::Duration, wire: &str) {
        self.client.add_port_latency(&self.bridge_port(), round_trip, wire);
    }

    /// Randomly drops `percent` percent of the packets in each direction, until
    /// [`clear_packet_filters`](Self::clear_packet_filters) is called.
    ///
    /// # Errors
    /// Returns `Unsupported` if the kernel has no `cls_bpf` classifier.
    pub fn set_packet_loss(&self, percent: u32) -> io::Result<()> {
        self.filter_outbound(&random_drop_bpf(percent))?;
        self.filter_inbound(&random_drop_bpf(percent))
    }

    /// Drops all packets sent to the host, until [`clear_packet_filters`](Self::clear_packet_filters) is called.
    /// Outbound packets are unaffected.
    ///
    /// # Errors
    /// Returns `Unsupported` if the kernel has no `cls_bpf` classifier.
    pub fn drop_inbound_packets(&self) -> io::Result<()> {
        self.filter_inbound(DROP_ALL_BPF)
    }

    /// Drops all packets sent by the host, until [`clear_packet_filters`](Self::clear_packet_filters) is called.
    /// Inbound packets are unaffected.
    ///
    /// # Errors
    /// Returns `Unsupported` if the kernel has no `cls_bpf` classifier.
    pub fn drop_outbound_packets(&self) -> io::Result<()> {
        self.filter_outbound(DROP_ALL_BPF)
    }

    /// Removes the filters that drop packets, in both directions.
    pub fn clear_packet_filters(&self) {
        let script = |device: &str| format!("tc qdisc del dev {device} clsact 2>/dev/null || true");
        tools::run_checked(self.client.network_command("sh").args(["-c", &script(&self.bridge_port())]));
        self.exec_checked(&script("eth0"));
    }

    /// Waits for sshd's PID file, which sshd writes once it is listening.
    pub(super) fn wait_for_sshd(&self) {
        let has_pid_file = || self.root_dir().is_some_and(|root| root.join("run/sshd.pid").exists());
        wait_until(
            WAIT_TIMEOUT,
            &format!("{}'s sshd listens; its log: {}", self.name(), self.sshd_log()),
            has_pid_file,
        );
    }

    /// Returns the PID of the listening sshd, in the host's PID namespace.
    fn listening_sshd_pid(&self) -> Option<u32> {
        let text = fs::read_to_string(self.root_dir()?.join("run/sshd.pid")).ok()?;
        text.trim().parse().ok()
    }

    fn sshd_processes(&self) -> Vec<ProcessInfo> {
        self.root_dir().map(|root| processes::list(&root.join("proc"), is_sshd)).unwrap_or_default()
    }

    fn set_port_state(&self, state: &str) {
        let mut command = self.client.network_command("bridge");
        tools::run_checked(command.args(["link", "set", "dev", &self.bridge_port(), "state", state]));
    }

    fn filter_inbound(&self, bpf_program: &str) -> io::Result<()> {
        check_tc_output(&self.exec(&tc_filter_script("eth0", bpf_program)))
    }

    fn filter_outbound(&self, bpf_program: &str) -> io::Result<()> {
        // Packets that the host sends arrive as ingress traffic on its bridge port.
        let script = tc_filter_script(&self.bridge_port(), bpf_program);
        check_tc_output(&self.client.network_command("sh").args(["-c", &script]).output()?)
    }

    #[track_caller]
    fn exec_checked(&self, script: &str) {
        let output = self.exec(script);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{script:?} failed on {}: {stderr}", self.name());
    }
}

/// Returns a BPF program that drops `percent` percent of the packets by comparing a random number with a threshold.
fn random_drop_bpf(percent: u32) -> String {
    let threshold = u64::from(u32::MAX) * u64::from(100 - percent) / 100;
    // The four instructions: load a random number, compare it with the threshold, drop the packet, pass the packet.
    format!("4,32 0 0 4294963256,53 0 1 {threshold},6 0 0 2,6 0 0 4294967295")
}

/// Returns a shell script that applies `bpf_program` to the packets that `device` receives.
fn tc_filter_script(device: &str, bpf_program: &str) -> String {
    format!(
        "{{ tc qdisc add dev {device} clsact 2>/dev/null || true; }} && \
         tc filter replace dev {device} ingress pref 1 handle 1 bpf da bytecode '{bpf_program}'"
    )
}

/// Converts a tc failure into an `Unsupported` error that contains tc's stderr.
fn check_tc_output(output: &Output) -> io::Result<()> {
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    Err(io::Error::new(io::ErrorKind::Unsupported, stderr))
}
