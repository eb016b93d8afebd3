//! Faults that a test can cause on a host, and their repair.

use super::host::{Host, is_sshd};
use super::processes::{self, Process};
use super::wait::wait_until;
use super::{Signal, etc, tools};
use crate::test_env::PATIENCE;
use std::fs;
use std::io;
use std::process::Output;

/// States of a bridge's port: this one lets nothing pass, the next one everything.
const PORT_DISABLED: &str = "0";
const PORT_FORWARDING: &str = "3";

/// A classic BPF program that drops every packet, as tc reads it: the number of its instructions, then each
/// instruction.
const DROP_ALL: &str = "1,6 0 0 2";

/// The worker's state directory, relative to the home.
const STATE: &str = ".local/state";

impl Host {
    /// Cuts the host off: packets vanish in both directions, and nobody is told.
    pub fn cut(&self) {
        self.set_port(PORT_DISABLED);
    }

    /// Mends what [`cut`](Self::cut) did.
    pub fn heal(&self) {
        self.set_port(PORT_FORWARDING);
    }

    /// Takes the power away: every process ends at once, and not one packet says so. /tmp is lost, the home is kept.
    pub fn power_off(&self) {
        if self.is_up() {
            self.cut();
            self.end();
        }
    }

    /// Switches the host on (again), and waits until its sshd listens.
    pub fn power_on(&self) {
        self.begin_boot();
        self.finish_boot();
    }

    /// Ends the sshd that listens; sessions go on. New connections are refused.
    pub fn stop_sshd(&self) {
        let listener = self.listener().unwrap_or_else(|| panic!("{} has no sshd that listens", self.name()));
        self.run(&format!("rm /run/sshd.pid && kill -KILL {listener}"));
        let ended = || self.sshd_processes().iter().all(|process| process.pid != listener);
        wait_until(PATIENCE, "sshd has ended", ended);
    }

    /// Ends the sshd processes of all sessions: their connections are closed, their programs see the end of stdin.
    pub fn end_sessions(&self) {
        let listener = self.listener();
        for session in self.sshd_processes().iter().filter(|process| Some(process.pid) != listener) {
            // One session is several processes; the others may have ended with the first.
            self.exec(&format!("kill -KILL {}", session.pid));
        }
    }

    /// Starts sshd, after [`stop_sshd`](Self::stop_sshd) or on a host without one, and waits until it listens.
    pub fn start_sshd(&self) {
        let sshd = tools::find("sshd").expect("skipped() has found it");
        self.run(&format!("{} -E /etc/ssh/sshd.log </dev/null >/dev/null 2>&1", sshd.display()));
        self.wait_for_sshd();
    }

    /// Gives the host a new key, which the laptop doesn't know; the running sshd is replaced.
    pub fn change_host_key(&self) {
        etc::renew_host_key(self.dir());
        self.stop_sshd();
        self.start_sshd();
    }

    /// Signals the processes whose command line contains `text` (never sshd), and returns them.
    pub fn signal(&self, text: &str, signal: Signal) -> Vec<Process> {
        let mut processes = self.processes();
        processes.retain(|process| process.line().contains(text));
        for process in &processes {
            self.exec(&format!("kill -{} {}", signal.as_raw(), process.pid));
        }
        processes
    }

    /// Kills the processes whose command line contains `text`. Waits until there is one, because hosts that start side
    /// by side aren't all there when the first has results.
    #[track_caller]
    pub fn kill(&self, text: &str) -> Vec<Process> {
        let mut killed = Vec::new();
        wait_until(PATIENCE, &format!("a process on {} has {text:?} in its command line", self.name()), || {
            killed = self.signal(text, Signal::KILL);
            !killed.is_empty()
        });
        killed
    }

    /// Stops the processes whose command line contains `text`, as if their machine slept.
    pub fn freeze(&self, text: &str) -> Vec<Process> {
        self.signal(text, Signal::STOP)
    }

    /// Lets frozen processes go on.
    pub fn thaw(&self, text: &str) -> Vec<Process> {
        self.signal(text, Signal::CONT)
    }

    /// Limits the memory that titan's processes on the host, and all that they start, may use together, as if the
    /// machine had no more.
    pub fn bound_memory(&self, bytes: u64) {
        let pids: Vec<String> = self.processes().iter().map(|process| process.pid.to_string()).collect();
        assert!(!pids.is_empty(), "nothing runs on {}", self.name());
        let group = self.memory_group();
        self.run(&format!(
            "if cd /sys/fs/cgroup/memory 2>/dev/null; then mkdir {group} && echo {bytes} > {group}/memory.limit_in_bytes; \
             else cd /sys/fs/cgroup && echo +memory > cgroup.subtree_control && mkdir {group} && echo {bytes} > \
             {group}/memory.max && echo 0 > {group}/memory.swap.max; fi && \
             for pid in {}; do echo $pid > {group}/cgroup.procs || test ! -e /proc/$pid; done",
            pids.join(" ")
        ));
    }

    /// Removes the limit of [`bound_memory`](Self::bound_memory), when all processes under it have ended.
    pub fn unbound_memory(&self) {
        let line = format!("rmdir /sys/fs/cgroup/memory/{0} || rmdir /sys/fs/cgroup/{0}", self.memory_group());
        wait_until(PATIENCE, "what had little memory has ended", || self.exec(&line).status.success());
    }

    fn memory_group(&self) -> String {
        format!("titan-test-{}-{}", std::process::id(), self.address())
    }

    /// Gives the worker's state directory a small file system of its own. Unlike the home, it is lost on power-off.
    pub fn mount_state_disk(&self) {
        self.run(&format!(
            "cd {home} && mkdir -p {STATE} && mount -t tmpfs -o size=16m,mode=700 tmpfs {STATE} && chown -R {user}: .local",
            home = self.home().display(),
            user = etc::WORKER
        ));
    }

    /// Fills the file system of [`mount_state_disk`](Self::mount_state_disk).
    pub fn fill_state_disk(&self) {
        let disk = self.home().join(STATE);
        // Without the mount, this would fill the disk of the machine that runs the tests.
        self.run(&format!("mountpoint -q {0} && ! cat /dev/zero >{0}/ballast", disk.display()));
    }

    /// Reverts [`fill_state_disk`](Self::fill_state_disk).
    pub fn free_state_disk(&self) {
        self.run(&format!("rm {}/ballast", self.home().join(STATE).display()));
    }

    /// Limits each direction to that many kilobits per second.
    ///
    /// # Errors
    /// `Unsupported` when the kernel has no tbf.
    pub fn limit_rate(&self, kbit_per_second: u32) -> io::Result<()> {
        let line = |device: &str| {
            format!("tc qdisc replace dev {device} root tbf rate {kbit_per_second}kbit burst 16kb latency 200ms")
        };
        supported(&self.laptop.network_command("sh").args(["-c", &line(&self.port())]).output()?)?;
        supported(&self.exec(&line("eth0")))
    }

    /// Drops that many percent of the packets in each direction, until [`lose_nothing`](Self::lose_nothing).
    ///
    /// # Errors
    /// `Unsupported` when the kernel has no cls_bpf.
    pub fn lose(&self, percent: u32) -> io::Result<()> {
        self.filter_outbound(&drop_some(percent))?;
        self.filter_inbound(&drop_some(percent))
    }

    /// Drops all that is sent to the host, until [`lose_nothing`](Self::lose_nothing). What the host sends arrives.
    ///
    /// # Errors
    /// `Unsupported` when the kernel has no cls_bpf.
    pub fn cut_inbound(&self) -> io::Result<()> {
        self.filter_inbound(DROP_ALL)
    }

    /// Drops all that the host sends, until [`lose_nothing`](Self::lose_nothing). What is sent to the host arrives.
    ///
    /// # Errors
    /// `Unsupported` when the kernel has no cls_bpf.
    pub fn cut_outbound(&self) -> io::Result<()> {
        self.filter_outbound(DROP_ALL)
    }

    /// Mends what [`lose`](Self::lose), [`cut_inbound`](Self::cut_inbound) and [`cut_outbound`](Self::cut_outbound)
    /// did.
    pub fn lose_nothing(&self) {
        let line = |device: &str| format!("tc qdisc del dev {device} clsact 2>/dev/null || true");
        tools::run(self.laptop.network_command("sh").args(["-c", &line(&self.port())]));
        self.run(&line("eth0"));
    }

    /// Waits until sshd listens: it writes its pid after that.
    pub(super) fn wait_for_sshd(&self) {
        let written = || self.root().is_some_and(|root| root.join("run/sshd.pid").exists());
        wait_until(PATIENCE, &format!("{}'s sshd listens; its log: {}", self.name(), self.sshd_log()), written);
    }

    /// The pid of the sshd that listens, as the host knows it.
    fn listener(&self) -> Option<u32> {
        let text = fs::read_to_string(self.root()?.join("run/sshd.pid")).ok()?;
        text.trim().parse().ok()
    }

    fn sshd_processes(&self) -> Vec<Process> {
        self.root().map(|root| processes::read(&root.join("proc"), is_sshd)).unwrap_or_default()
    }

    fn set_port(&self, state: &str) {
        let mut command = self.laptop.network_command("bridge");
        tools::run(command.args(["link", "set", "dev", &self.port(), "state", state]));
    }

    fn filter_inbound(&self, program: &str) -> io::Result<()> {
        supported(&self.exec(&filter("eth0", program)))
    }

    fn filter_outbound(&self, program: &str) -> io::Result<()> {
        let line = filter(&self.port(), program);
        supported(&self.laptop.network_command("sh").args(["-c", &line]).output()?)
    }

    #[track_caller]
    fn run(&self, line: &str) {
        let output = self.exec(line);
        let reason = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{line:?} failed on {}: {reason}", self.name());
    }
}

/// A BPF program that drops that many percent of the packets: it draws a random number, and compares it.
fn drop_some(percent: u32) -> String {
    let bound = u64::from(u32::MAX) * u64::from(100 - percent) / 100;
    format!("4,32 0 0 4294963256,53 0 1 {bound},6 0 0 2,6 0 0 4294967295")
}

fn filter(device: &str, program: &str) -> String {
    format!(
        "{{ tc qdisc add dev {device} clsact 2>/dev/null || true; }} && \
         tc filter replace dev {device} ingress pref 1 handle 1 bpf da bytecode '{program}'"
    )
}

/// Turns a failure of tc into an error that says what the kernel can't do.
fn supported(output: &Output) -> io::Result<()> {
    if output.status.success() {
        return Ok(());
    }
    let reason = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    Err(io::Error::new(io::ErrorKind::Unsupported, reason))
}
