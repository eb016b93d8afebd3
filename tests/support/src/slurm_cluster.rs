//! A real Slurm cluster that tests use as an unprivileged user. It runs either in local namespaces or on a simulated
//! SSH host ([`TestHost`]). `slurm.sh` contains its configuration.

use std::fs;
use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

use tempfile::TempDir;
use titan_prerequisites::{require_programs, require_root, require_unshare};

use crate::budget::BudgetPermit;
use crate::failure_report;
use crate::test_env::other_user::OtherUserEnv;
use crate::test_env::{ProcessOutput, TestEnv, TestProcess, WAIT_TIMEOUT};
use crate::testbed::{TestHost, wait_until};

const REQUIRED_PROGRAMS: [&str; 6] = ["slurmctld", "slurmd", "srun", "ip", "nsenter", "setpriv"];
const SETUP_SCRIPT: &str = include_str!("slurm.sh");
const LIST_JOBS_COMMAND: &str = "squeue --all --noheader --format='%T %j'";
/// Sets up the namespaces, starts Slurm, and prints `up`. When stdin closes, kills every process in the namespaces. The
/// arguments are the state directory, the number of nodes and the text of [`SETUP_SCRIPT`].
///
/// The veth pair is needed because Slurm resolves host names only if a non-loopback interface exists.
const NAMESPACE_HOLDER_SCRIPT: &str = r#"set -e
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

/// A Slurm cluster on the same machine as titan. The cluster stops on drop.
#[derive(Debug)]
pub struct SlurmCluster {
    user_env: OtherUserEnv,
    uid: u32,
    state_dir: TempDir,
    /// The shell that runs [`NAMESPACE_HOLDER_SCRIPT`] and keeps the namespaces alive.
    namespace_holder: Child,
    _permit: BudgetPermit,
}

impl SlurmCluster {
    /// Starts a cluster with nodes named n1, n2 and so on. Returns `None` if the test is skipped.
    pub fn start(node_count: usize) -> Option<Self> {
        static NEXT_UID_OFFSET: AtomicU32 = AtomicU32::new(0);
        if !(require_root()
            && require_programs(&REQUIRED_PROGRAMS)
            && require_unshare(&["--net", "--uts", "--mount"], "true"))
        {
            return None;
        }
        let permit = BudgetPermit::acquire(node_count + 1);
        // Give each cluster its own UID, even across concurrent test processes.
        let uid = 100_000 + std::process::id() % 10_000 * 100 + NEXT_UID_OFFSET.fetch_add(1, Ordering::Relaxed);
        let user_env = OtherUserEnv::create(uid)?;
        let state_dir = tempfile::tempdir().unwrap();
        fs::set_permissions(state_dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
        let passwd =
            format!("root:x:0:0::/root:/bin/sh\nuser:x:{uid}:{uid}::{}:/bin/sh\n", user_env.env.home().display());
        fs::write(state_dir.path().join("passwd"), passwd).unwrap();
        let mut unshare_command = Command::new("unshare");
        unshare_command
            .args(["--net", "--uts", "--mount", "sh", "-c", NAMESPACE_HOLDER_SCRIPT, "holder"])
            .arg(state_dir.path());
        unshare_command.args([&node_count.to_string(), SETUP_SCRIPT]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut namespace_holder = unshare_command.spawn().unwrap();
        // Wait for the three bytes of "up\n".
        namespace_holder.stdout.as_mut().unwrap().read_exact(&mut [0; 3]).expect("failed to start Slurm");
        Some(Self { user_env, uid, state_dir, namespace_holder, _permit: permit })
    }

    /// Returns the test environment of the unprivileged user.
    pub fn env(&self) -> &TestEnv {
        &self.user_env.env
    }

    /// Returns the path of the titan executable that the user can run.
    pub fn executable(&self) -> PathBuf {
        self.user_env.executable()
    }

    /// Adds the arguments that make `nsenter` enter the cluster's namespaces. The caller appends the program to run.
    fn enter_namespaces(&self, mut nsenter: Command) -> Command {
        nsenter.args(["--net", "--uts", "--mount", "--target", &self.namespace_holder.id().to_string()]);
        nsenter.arg(format!("--wd={}", self.env().path("").display()));
        nsenter.env("SLURM_CONF", self.state_dir.path().join("slurm.conf"));
        nsenter
    }

    /// Returns a command that runs `program` as the user. `$titan` is set to the path of the titan executable.
    pub fn command(&self, program: &str) -> Command {
        let mut command = self.enter_namespaces(self.env().command("nsenter"));
        command.args([format!("--setuid={}", self.uid), format!("--setgid={}", self.uid)]).arg(program);
        command.env("titan", self.user_env.executable());
        command
    }

    /// Returns a command that runs titan as the user.
    pub fn titan_command(&self, args: &[&str]) -> Command {
        let mut command = self.command(self.user_env.executable().to_str().unwrap());
        command.args(args);
        command
    }

    /// Runs titan as the user and waits for it to exit.
    #[track_caller]
    pub fn run_titan(&self, args: &[&str]) -> ProcessOutput {
        TestProcess::spawn(&mut self.titan_command(args)).wait()
    }

    /// Runs a shell script as the user.
    #[track_caller]
    pub fn run_sh(&self, script: &str) -> ProcessOutput {
        TestProcess::spawn(self.command("sh").args(["-c", script])).wait()
    }

    /// Runs a shell script as root, asserts that it succeeds, and returns its stdout.
    #[track_caller]
    pub fn run_as_admin(&self, script: &str) -> String {
        TestProcess::spawn(self.enter_namespaces(Command::new("nsenter")).args(["sh", "-c", script]))
            .wait()
            .assert_exit_code(0)
            .stdout_text()
    }

    /// Returns one `STATE NAME` line for each job in the queue.
    pub fn jobs(&self) -> Vec<String> {
        self.run_as_admin(LIST_JOBS_COMMAND).lines().map(str::to_owned).collect()
    }

    /// Waits until the queue is empty.
    #[track_caller]
    pub fn wait_for_no_jobs(&self) {
        wait_until(WAIT_TIMEOUT, "the Slurm queue is empty", || self.jobs().is_empty());
    }
}

impl Drop for SlurmCluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            failure_report::print_preserved_dir(self.state_dir.path());
            self.state_dir.disable_cleanup(true);
        }
        drop(self.namespace_holder.stdin.take());
        let _ = self.namespace_holder.wait();
    }
}

/// A Slurm cluster on one simulated SSH host, which acts as the login node and as every compute node.
pub struct SlurmLoginNode<'h>(pub &'h TestHost);

impl<'h> SlurmLoginNode<'h> {
    /// Returns `true` if the test must be skipped because a prerequisite is missing.
    pub fn should_skip() -> bool {
        crate::testbed::should_skip() || !require_programs(&REQUIRED_PROGRAMS)
    }

    /// Starts Slurm on `host`, with nodes named n1, n2 and so on. Slurm stops when the host does.
    pub fn start(host: &'h TestHost, node_count: usize) -> Self {
        let node = Self(host);
        node.run_as_admin(&format!(
            "mount -t tmpfs -o mode=755 tmpfs /etc/slurm; set -- /etc/slurm {node_count}\n{SETUP_SCRIPT}"
        ));
        node
    }

    /// Runs a shell script as root, asserts that it succeeds, and returns its stdout.
    #[track_caller]
    pub fn run_as_admin(&self, script: &str) -> String {
        ProcessOutput::from(self.0.exec(script)).assert_exit_code(0).stdout_text()
    }

    /// Returns one `STATE NAME` line for each job in the queue.
    pub fn jobs(&self) -> Vec<String> {
        self.run_as_admin(LIST_JOBS_COMMAND).lines().map(str::to_owned).collect()
    }

    /// Waits until the queue is empty.
    #[track_caller]
    pub fn wait_for_no_jobs(&self) {
        wait_until(WAIT_TIMEOUT, "the Slurm queue is empty", || self.jobs().is_empty());
    }
}
