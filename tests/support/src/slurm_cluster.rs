//! A real Slurm, used by an ordinary user: beside Titan in namespaces of its own, or on a host of a rig. `slurm.sh` describes it.

use std::fs;
use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

use tempfile::TempDir;
use titan_prerequisites::{can_unshare, has_programs, is_root};

use crate::budget::Permit;
use crate::failure_report;
use crate::test_env::other_user::OtherUser;
use crate::test_env::{Desk, Outcome, PATIENCE, Running};
use crate::testbed::{Host, wait_until};

const PROGRAMS: [&str; 6] = ["slurmctld", "slurmd", "srun", "ip", "nsenter", "setpriv"];
const SCRIPT: &str = include_str!("slurm.sh");
const LIST_JOBS: &str = "squeue --all --noheader --format='%T %j'";
/// Sets up the namespaces, starts Slurm, and kills all of it when stdin is closed. Slurm resolves names only if there is an
/// interface besides loopback.
const HOLDER: &str = r#"set -e
hostname localhost
ip link set lo up
ip link add v0 type veth peer name v1
ip address add 10.9.9.1/24 dev v0
ip link set v0 up
ip link set v1 up
mount --bind "$1/passwd" /etc/passwd
sh -c "$3" slurm.sh "$1" "$2"
echo up
cat >/dev/null
trap '' TERM
for link in $(find /proc/[0-9]*/ns/net -maxdepth 0 -lname "net:?$(stat -L -c %i /proc/self/ns/net)?" 2>/dev/null); do
    pid=${link#/proc/}
    [ "${pid%%/*}" = $$ ] || kill -KILL "${pid%%/*}" 2>/dev/null || :
done"#;

/// Slurm on the machine that Titan runs on. It stops when this is dropped.
#[derive(Debug)]
pub struct Slurm {
    user: OtherUser,
    uid: u32,
    directory: TempDir,
    holder: Child,
    _permit: Permit,
}

impl Slurm {
    /// Starts the nodes n1, n2 and so on. Returns `None` if the test is skipped.
    pub fn start(nodes: usize) -> Option<Self> {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        if !(is_root() && has_programs(&PROGRAMS) && can_unshare(&["--net", "--uts", "--mount"], "true")) {
            return None;
        }
        let permit = Permit::acquire(nodes + 1);
        let uid = 100_000 + std::process::id() % 10_000 * 100 + COUNT.fetch_add(1, Ordering::Relaxed);
        let user = OtherUser::become_one(uid)?;
        let directory = tempfile::tempdir().unwrap();
        fs::set_permissions(directory.path(), fs::Permissions::from_mode(0o755)).unwrap();
        let passwd = format!("root:x:0:0::/root:/bin/sh\nuser:x:{uid}:{uid}::{}:/bin/sh\n", user.desk.home().display());
        fs::write(directory.path().join("passwd"), passwd).unwrap();
        let mut holder = Command::new("unshare");
        holder.args(["--net", "--uts", "--mount", "sh", "-c", HOLDER, "holder"]).arg(directory.path());
        holder.args([&nodes.to_string(), SCRIPT]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut holder = holder.spawn().unwrap();
        holder.stdout.as_mut().unwrap().read_exact(&mut [0; 3]).expect("Slurm starts");
        Some(Self { user, uid, directory, holder, _permit: permit })
    }

    /// The user's home and working directory.
    pub fn desk(&self) -> &Desk {
        &self.user.desk
    }

    fn enter(&self, mut nsenter: Command) -> Command {
        nsenter.args(["--net", "--uts", "--mount", "--target", &self.holder.id().to_string()]);
        nsenter.arg(format!("--wd={}", self.desk().path("").display()));
        nsenter.env("SLURM_CONF", self.directory.path().join("slurm.conf"));
        nsenter
    }

    /// Returns a command that runs a program as the user. `$titan` is the program under test.
    pub fn command(&self, program: &str) -> Command {
        let mut command = self.enter(self.desk().command("nsenter"));
        command.args([format!("--setuid={}", self.uid), format!("--setgid={}", self.uid)]).arg(program);
        command.env("titan", self.user.executable());
        command
    }

    /// Returns a command that runs Titan as the user.
    pub fn titan(&self, arguments: &[&str]) -> Command {
        let mut titan = self.command(self.user.executable().to_str().unwrap());
        titan.args(arguments);
        titan
    }

    /// Runs Titan to its end.
    #[track_caller]
    pub fn run(&self, arguments: &[&str]) -> Outcome {
        Running::start(&mut self.titan(arguments)).wait()
    }

    /// Runs a line of `sh` as the user.
    #[track_caller]
    pub fn sh(&self, line: &str) -> Outcome {
        Running::start(self.command("sh").args(["-c", line])).wait()
    }

    /// Runs a line of `sh` as the administrator, and returns its output.
    #[track_caller]
    pub fn administer(&self, line: &str) -> String {
        Running::start(self.enter(Command::new("nsenter")).args(["sh", "-c", line])).wait().expect(0).text()
    }

    /// Returns the state and the name of each job.
    pub fn jobs(&self) -> Vec<String> {
        self.administer(LIST_JOBS).lines().map(str::to_owned).collect()
    }

    /// Waits until the queue is empty.
    #[track_caller]
    pub fn wait_for_no_jobs(&self) {
        wait_until(PATIENCE, "Slurm has no job left", || self.jobs().is_empty());
    }
}

impl Drop for Slurm {
    fn drop(&mut self) {
        if std::thread::panicking() {
            failure_report::record_kept(self.directory.path());
            self.directory.disable_cleanup(true);
        }
        drop(self.holder.stdin.take());
        let _ = self.holder.wait();
    }
}

/// Slurm on a host of a rig, which is both the login node and all compute nodes.
pub struct LoginNode<'h>(pub &'h Host);

impl<'h> LoginNode<'h> {
    /// Returns true if the test has to be skipped.
    pub fn is_skipped() -> bool {
        crate::testbed::skipped() || !has_programs(&PROGRAMS)
    }

    /// Starts Slurm with the nodes n1, n2 and so on. It stops with the host.
    pub fn start(host: &'h Host, nodes: usize) -> Self {
        let node = Self(host);
        node.administer(&format!("mount -t tmpfs -o mode=755 tmpfs /etc/slurm; set -- /etc/slurm {nodes}\n{SCRIPT}"));
        node
    }

    /// Runs a line of `sh` as the administrator, and returns its output.
    #[track_caller]
    pub fn administer(&self, line: &str) -> String {
        Outcome::from(self.0.exec(line)).expect(0).text()
    }

    /// Returns the state and the name of each job.
    pub fn jobs(&self) -> Vec<String> {
        self.administer(LIST_JOBS).lines().map(str::to_owned).collect()
    }

    /// Waits until the queue is empty.
    #[track_caller]
    pub fn wait_for_no_jobs(&self) {
        wait_until(PATIENCE, "Slurm has no job left", || self.jobs().is_empty());
    }
}
