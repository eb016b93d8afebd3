//! The harness for CLI tests, which run titan on the local machine in an isolated [`TestEnv`].
//!
//! - `agent_cache`: fills the hosts' cache, so that tests upload no executable.
//! - [`batches`]: helpers to kill, interrupt and resume batches.
//! - [`contract`]: validates JSON output against `docs/reference/json.md`.
//! - [`fake_agent`]: hosts that run a script instead of an agent.
//! - [`hints`]: finds and runs the commands that messages suggest.
//! - [`images`]: reads rendered images and computes the expected ones.
//! - [`other_user`]: an environment owned by another user.
//! - [`process`]: spawns processes and checks their output.
//! - [`shell_hosts`]: a cluster of local shells, for tests of detached batches.
//! - [`terminal`]: a pseudoterminal that renders its screen contents.

mod agent_cache;
pub mod batches;
pub mod contract;
pub mod fake_agent;
pub mod hints;
pub mod images;
pub mod other_user;
pub mod process;
pub mod shell_hosts;
pub mod terminal;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;
use titan_prerequisites::{require_programs, require_root, require_unshare};

use crate::failure_report;
use crate::program::titan_path;
use crate::testbed::processes::has_called_exec;
use crate::testbed::wait_until;
pub use process::{ProcessOutput, TestProcess};

/// Default timeout for conditions that are normally met almost immediately.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// The files in the directory of batches that belong to no batch.
const STORE_FILES: [&str; 3] = [".lock", ".start-lock", ".spared"];

/// The value of `$COLUMNS` in tests, which sets the width at which titan wraps text.
pub const TERMINAL_COLUMNS: &str = "100";

/// An isolated environment for running titan, with temporary home, working, runtime and `$TMPDIR` directories.
#[derive(Debug)]
pub struct TestEnv {
    root: TempDir,
    /// Replaces the working directory in `root`.
    other_work_dir: Option<tempfile::TempDir>,
}

impl Default for TestEnv {
    fn default() -> Self {
        Self::new()
    }
}

impl Drop for TestEnv {
    fn drop(&mut self) {
        if std::thread::panicking() {
            failure_report::print_batch_logs(&self.batches_dir(), |program| self.command(program));
            failure_report::print_preserved_dir(self.root.path());
            self.root.disable_cleanup(true);
        }
        // Kill all remaining processes. The agents of a killed titan would otherwise keep waiting for it to reconnect,
        // and slow down later tests.
        for (pid, _) in self.processes() {
            process::send_signal(pid, Signal::KILL);
        }
    }
}

impl TestEnv {
    /// Creates an environment with an empty home directory. Also builds titan, so that compilation does not distort the
    /// test's timing.
    pub fn new() -> Self {
        titan_path();
        // Titan reports resolved paths, and on macOS the temporary directory is behind a symlink.
        let parent = std::env::temp_dir().canonicalize().expect("the temporary directory exists");
        let root = tempfile::Builder::new().prefix("desk-").tempdir_in(parent).expect("failed to create a directory");
        let env = Self { root, other_work_dir: None };
        for name in ["home", "work", "run", "tmp"] {
            fs::create_dir(env.root.path().join(name)).expect("failed to create a directory");
        }
        let private_mode = fs::Permissions::from_mode(0o700);
        fs::set_permissions(env.root.path().join("run"), private_mode).expect("failed to set permissions");
        env
    }

    /// Like [`Self::new`], with the working directory in `parent`, which may be on another file system.
    pub fn with_work_dir_in(parent: &Path) -> Self {
        let mut env = Self::new();
        env.other_work_dir = Some(tempfile::tempdir_in(parent).expect("failed to create a directory"));
        env
    }

    fn work_dir(&self) -> PathBuf {
        self.other_work_dir.as_ref().map_or_else(|| self.root.path().join("work"), |dir| dir.path().to_owned())
    }

    /// Returns the path of the home directory.
    pub fn home(&self) -> PathBuf {
        self.root.path().join("home")
    }

    /// Returns the path of `name` in the working directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.work_dir().join(name)
    }

    /// Writes a file in the working directory, creating parent directories as needed, and returns its path.
    pub fn write(&self, name: &str, contents: impl AsRef<[u8]>) -> PathBuf {
        let path = self.path(name);
        fs::create_dir_all(path.parent().expect("the path has a parent")).expect("failed to create a directory");
        fs::write(&path, contents).expect("failed to write a file");
        path
    }

    /// Reads a file in the working directory.
    #[track_caller]
    pub fn read(&self, name: &str) -> Vec<u8> {
        fs::read(self.path(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
    }

    /// Reads a UTF-8 file in the working directory.
    #[track_caller]
    pub fn read_text(&self, name: &str) -> String {
        String::from_utf8(self.read(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
    }

    /// Returns a command that runs `program` in this environment.
    ///
    /// The command inherits only `PATH` from the test process. `$titan` is set to the path of the titan executable.
    pub fn command(&self, program: impl AsRef<Path>) -> Command {
        let mut command = Command::new(program.as_ref());
        let root = self.root.path();
        command
            .env_clear()
            .env("PATH", std::env::var_os("PATH").unwrap_or_default())
            .env("HOME", self.home())
            .env("XDG_RUNTIME_DIR", root.join("run"))
            .env("TMPDIR", root.join("tmp"))
            .env("COLUMNS", TERMINAL_COLUMNS)
            .env("LANG", "C.UTF-8")
            .env("titan", titan_path())
            .current_dir(self.work_dir())
            .stdin(Stdio::null());
        command
    }

    /// Returns a titan command. `args` is split on whitespace.
    pub fn titan_command(&self, args: &str) -> Command {
        let mut command = self.command(titan_path());
        command.args(args.split_whitespace());
        command
    }

    /// Returns a command that runs a shell script.
    pub fn sh_command(&self, script: &str) -> Command {
        let mut command = self.command("/bin/sh");
        command.args(["-c", script]);
        command
    }

    /// Runs a shell script and waits for it to exit.
    #[track_caller]
    pub fn run_sh(&self, script: &str) -> ProcessOutput {
        TestProcess::spawn(&mut self.sh_command(script)).wait()
    }

    /// Runs titan and waits for it to exit. `args` is split on whitespace.
    #[track_caller]
    pub fn run_titan(&self, args: &str) -> ProcessOutput {
        TestProcess::spawn(&mut self.titan_command(args)).wait()
    }

    /// Like [`run_titan`](Self::run_titan), but injects `faults`, a `TITAN_TEST_FAULTS` value, into the agents.
    #[track_caller]
    pub fn run_titan_with_faults(&self, faults: &str, args: &str) -> ProcessOutput {
        TestProcess::spawn(self.titan_command(args).env(titan_faults::VARIABLE, faults)).wait()
    }

    /// Spawns titan with `faults` injected into its agents, and waits until a task starts. `args` must include `-v`, so
    /// that titan logs the start.
    #[track_caller]
    pub fn spawn_titan_with_faults(&self, faults: &str, args: &str) -> TestProcess {
        let mut process = TestProcess::spawn(self.titan_command(args).env(titan_faults::VARIABLE, faults));
        process.wait_for_stderr(" started on ");
        process
    }

    /// Compiles C source code into a library for `LD_PRELOAD`, and returns its path.
    #[track_caller]
    pub fn build_preload_library(&self, source: &str) -> PathBuf {
        let source_path = self.write("preload.c", source);
        let library = self.path("preload.so");
        let mut compiler = self.command("cc");
        compiler.args(["-shared", "-fPIC", "-o"]).args([&library, &source_path]);
        TestProcess::spawn(&mut compiler).wait().assert_exit_code(0);
        library
    }

    /// Returns the path of the gate file, which blocked tasks wait for. [`unblock_tasks`](Self::unblock_tasks) creates
    /// it.
    pub fn gate_path(&self) -> PathBuf {
        self.root.path().join("gate")
    }

    /// Returns a `TITAN_TEST_FAULTS` value that makes agents block the tasks of built-in kernels until
    /// [`unblock_tasks`](Self::unblock_tasks) is called. `task_range` is a task number `N` or a range `N..`.
    pub fn blocking_fault(&self, task_range: &str) -> String {
        format!("block:{task_range}:{}", self.gate_path().display())
    }

    /// Returns a shell script that blocks until [`unblock_tasks`](Self::unblock_tasks) is called.
    pub fn blocking_script(&self) -> String {
        format!("until test -e {}; do sleep 0.05; done", self.gate_path().display())
    }

    /// Allows all blocked tasks to continue.
    pub fn unblock_tasks(&self) {
        fs::write(self.gate_path(), "").expect("failed to create the gate file");
    }

    /// Runs a shell script with a private tmpfs of `size_bytes` mounted at `mount_point`. Returns `None` if the test is
    /// skipped.
    #[track_caller]
    pub fn run_sh_with_small_disk(&self, mount_point: &str, size_bytes: u64, script: &str) -> Option<ProcessOutput> {
        if !(require_root() && require_programs(&["mount"]) && require_unshare(&["-m"], "mount -t tmpfs none /tmp")) {
            return None;
        }
        let mount_script =
            format!("mkdir -p {mount_point} && mount -t tmpfs -o size={size_bytes},mode=700 none {mount_point}");
        Some(
            TestProcess::spawn(self.command("unshare").args([
                "-m",
                "sh",
                "-c",
                &format!("{mount_script} || exit 99\n{script}"),
            ]))
            .wait(),
        )
    }

    /// Returns the directory in which titan stores batches.
    pub fn batches_dir(&self) -> PathBuf {
        self.home().join(".local/state/titan/batches")
    }

    /// Returns the files and processes that titan has not cleaned up.
    pub fn leftovers(&self) -> EnvLeftovers {
        let file_names = |dir: &Path| -> Vec<String> {
            let entries = fs::read_dir(dir).into_iter().flatten().flatten();
            entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
        };
        let root = self.root.path();
        let batch_ids =
            file_names(&self.batches_dir()).into_iter().filter(|name| !STORE_FILES.contains(&name.as_str()));
        let mut files: Vec<String> =
            batch_ids.flat_map(|batch_id| batch_leftovers(&self.batches_dir().join(batch_id))).collect();
        // Titan's temporary output files have `.titan-` in their names.
        files.extend(file_names(&root.join("work")).into_iter().filter(|name| name.contains(".titan-")));
        files.extend(file_names(&root.join("run")));
        files.extend(file_names(&root.join("tmp")));
        EnvLeftovers { files, processes: self.processes() }
    }

    /// Returns the PID and name of each process whose `$HOME` is this environment's home directory, excluding zombies.
    ///
    /// The result is empty on systems without `/proc`.
    pub fn processes(&self) -> Vec<(u32, String)> {
        let home_entry = format!("HOME={}", self.home().display());
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
        pids.filter_map(|pid| Some((pid, process_name_if_env_contains(pid, home_entry.as_bytes())?))).collect()
    }

    /// Returns the PIDs of the [processes](Self::processes) that have called `exec`. Only these can be identified by their
    /// executable, command line or environment: a child that is being started still has those of its parent.
    pub fn program_pids(&self) -> Vec<u32> {
        let pids = self.processes().into_iter().map(|(pid, _)| pid);
        pids.filter(|pid| has_called_exec(&Path::new("/proc").join(pid.to_string()))).collect()
    }

    /// Returns the PIDs of the agents in this environment, excluding the watcher process that is each agent's parent.
    pub fn agent_pids(&self) -> Vec<u32> {
        // The watcher sets this variable when it starts the agent.
        let is_agent = |pid: &u32| {
            let environ = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
            environ.split(|byte| *byte == 0).any(|variable| variable.starts_with(b"TITAN_AGENT_WATCHED="))
        };
        self.program_pids().into_iter().filter(is_agent).collect()
    }

    /// Waits until no processes, active batches or temporary files remain.
    #[track_caller]
    pub fn wait_for_cleanup(&self) {
        let mut leftovers = self.leftovers();
        let is_clean = crate::testbed::wait::poll_until(WAIT_TIMEOUT, || {
            leftovers = self.leftovers();
            leftovers.is_empty()
        });
        assert!(is_clean, "cleanup timed out: {leftovers:?}");
    }

    /// Waits until exactly `count` agents are running in this environment.
    #[track_caller]
    pub fn wait_for_agents(&self, count: usize) {
        wait_until(WAIT_TIMEOUT, &format!("{count} agents are running"), || self.agent_pids().len() == count);
    }

    /// Recursively lists all files and directories in the home directory.
    pub fn home_files(&self) -> Vec<PathBuf> {
        let mut paths = vec![self.home()];
        let mut next_index = 0;
        while let Some(dir) = paths.get(next_index) {
            let entries: Vec<_> = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
            paths.extend(entries);
            next_index += 1;
        }
        paths.split_off(1)
    }

    /// Returns the sorted names of the entries in the working directory.
    pub fn work_files(&self) -> Vec<String> {
        let entries = fs::read_dir(self.path("")).into_iter().flatten().flatten();
        let mut names: Vec<String> = entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
        names.sort();
        names
    }
}

/// Files and processes that remain in a [`TestEnv`] although titan should have cleaned them up.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EnvLeftovers {
    /// Temporary files, and the directories of batches that are still locked.
    pub files: Vec<String>,
    /// The PID and name of each process.
    pub processes: Vec<(u32, String)>,
}

impl EnvLeftovers {
    /// Returns `true` if no files and no processes remain.
    pub fn is_empty(&self) -> bool {
        self.files.is_empty() && self.processes.is_empty()
    }
}

/// Lists the leftovers of one batch: the directory itself if a process still holds its lock, or else the unexpected
/// files in it.
fn batch_leftovers(batch_dir: &Path) -> Vec<String> {
    let relative_path = |name: &str| format!("{}/{name}", batch_dir.file_name().unwrap_or_default().display());
    let is_unlocked = fs::File::open(batch_dir.join("lock")).is_ok_and(|lock| lock.try_lock().is_ok());
    if !is_unlocked {
        return vec![relative_path("")];
    }
    // The file `ended` marks a finished batch. An unfinished batch also keeps the files that it needs to resume.
    let allowed_names: &[&str] = if batch_dir.join("ended").exists() {
        &[
            "lock",
            "journal",
            "journal.length",
            "journal.damaged",
            "additions",
            "hosts.json",
            "environment.json",
            "continued",
            "recorded",
            "services",
            "specification",
            "task-count",
            "durations",
            "temporaries",
            "snapshot",
            "checkpoints",
            "undelivered",
            "cursors",
            "replaced",
            "versions",
            "manifest",
            "fetched",
            "unfetched.json",
            "output-read.json",
            "ended",
            "kept",
            "stdin",
            "tables",
            "printed",
            "said",
            "printed-elsewhere",
        ]
    } else {
        &[
            "lock",
            "unfetched.json",
            "output-read.json",
            "journal",
            "journal.length",
            "journal.damaged",
            "hosts.json",
            "environment.json",
            "continued",
            "services",
            "specification",
            "task-count",
            "durations",
            "temporaries",
            "snapshot",
            "checkpoints",
            "undelivered",
            "cursors",
            "replaced",
            "versions",
            "manifest",
            "fetched",
            "kept",
            "printed",
            "said",
            "printed-elsewhere",
            "stdin",
            "tables",
            "spool",
            "recorded",
            "input",
            "input.part",
            "journal.unsure",
            "requests",
        ]
    };
    let entries = fs::read_dir(batch_dir).into_iter().flatten().flatten();
    let names = entries.map(|entry| entry.file_name().to_string_lossy().into_owned());
    // A killed process leaves its pid in the lock file. A resume reads that process's last status.
    let was_killed = fs::metadata(batch_dir.join("lock")).is_ok_and(|lock| lock.len() > 0);
    let is_allowed = |name: &str| allowed_names.contains(&name) || (was_killed && name == "live.json");
    // It may also have been replacing a file. The next replacement of that file removes the temporary one.
    let is_replacement = |name: &str| was_killed && name.strip_suffix(".new").is_some_and(is_allowed);
    names.filter(|name| !is_allowed(name) && !is_replacement(name)).map(|name| relative_path(&name)).collect()
}

/// Returns the name of a process if it is alive and its environment contains `env_entry` (`NAME=VALUE`).
fn process_name_if_env_contains(pid: u32, env_entry: &[u8]) -> Option<String> {
    let proc_dir = Path::new("/proc").join(pid.to_string());
    let environ = fs::read(proc_dir.join("environ")).ok()?;
    let stat = fs::read_to_string(proc_dir.join("stat")).ok()?;
    let is_zombie = stat.rsplit_once(") ")?.1.starts_with('Z');
    let has_entry = environ.split(|byte| *byte == 0).any(|variable| variable == env_entry);
    (has_entry && !is_zombie).then(|| fs::read_to_string(proc_dir.join("comm")).unwrap_or_default().trim().to_owned())
}

/// Extracts the JSON data that is embedded in an HTML report.
pub fn parse_report_data(html: &str) -> Value {
    let data = html.split_once("id=\"data\">").and_then(|(_, rest)| rest.split_once("</script>"));
    serde_json::from_str(data.expect("the report has no data element").0).expect("invalid report data")
}
