//! Parts for tests of titan's command line. titan runs at a [`Desk`], with a home and an environment of its own.
//!
//! # Layout
//! - this file: the [`Desk`], and what a titan that ran there has [`Left`] behind.
//! - [`batches`]: batches that are killed, interrupted and resumed.
//! - [`hosts`]: a cluster of shells, its daemons and its viewers.
//! - [`running`]: a running titan, and how it ended.
//! - [`terminal`]: a pseudo terminal, and what a person sees on it.
//! - [`picture`]: pictures and escape counts, and the expected ones.
//! - [`contract`]: compares JSON objects with what `docs/reference/json.md` says.
//! - [`stranger`]: hosts that answer as no agent does.
//! - [`other_user`]: a desk that belongs to another user.

pub mod batches;
pub mod contract;
pub mod hosts;
pub mod other_user;
pub mod picture;
pub mod running;
pub mod stranger;
pub mod terminal;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;
use titan_prerequisites::{can_unshare, has_programs, is_root};

use crate::failure_report;
use crate::program::titan;
use crate::testbed::wait_until;
pub use running::{Outcome, Running};

/// Longest wait for a condition that usually needs no more than a moment.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// The width that texts are wrapped at, in columns.
pub const COLUMNS: &str = "100";

/// The place where a person types: a home, a folder to work in, and nothing else.
#[derive(Debug)]
pub struct Desk {
    folder: TempDir,
}

impl Default for Desk {
    fn default() -> Self {
        Self::new()
    }
}

impl Drop for Desk {
    fn drop(&mut self) {
        if std::thread::panicking() {
            failure_report::record_batch_logs(&self.batches(), |program| self.command(program));
            failure_report::record_kept(self.folder.path());
            self.folder.disable_cleanup(true);
        }
        // The agents of a killed titan would otherwise stay for their lease, and load the machine for later tests.
        self.processes().into_iter().for_each(|(pid, _)| running::send_signal(pid, Signal::KILL));
    }
}

impl Desk {
    /// A new desk, with an empty home, and a titan that is built: tests measure how long it takes.
    pub fn new() -> Self {
        titan();
        // Titan reports resolved paths, and on macOS the temporary directory is behind a symlink.
        let parent = std::env::temp_dir().canonicalize().expect("there is a temporary directory");
        let folder = tempfile::Builder::new().prefix("desk-").tempdir_in(parent).expect("a folder can be made");
        let desk = Self { folder };
        for name in ["home", "work", "run", "tmp"] {
            fs::create_dir(desk.folder.path().join(name)).expect("a folder can be made");
        }
        let private = fs::Permissions::from_mode(0o700);
        fs::set_permissions(desk.folder.path().join("run"), private).expect("it was made just now");
        desk
    }

    /// The person's home.
    pub fn home(&self) -> PathBuf {
        self.folder.path().join("home")
    }

    /// A file in the folder where titan runs.
    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join("work").join(name)
    }

    /// Writes a file into the folder where titan runs.
    pub fn write(&self, name: &str, text: impl AsRef<[u8]>) -> PathBuf {
        let path = self.path(name);
        fs::create_dir_all(path.parent().expect("it is in the desk")).expect("the desk can be written");
        fs::write(&path, text).expect("the desk can be written");
        path
    }

    /// Reads a file of the folder where titan runs.
    #[track_caller]
    pub fn read(&self, name: &str) -> Vec<u8> {
        fs::read(self.path(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
    }

    /// Reads a file of the folder where titan runs, as text.
    #[track_caller]
    pub fn text(&self, name: &str) -> String {
        String::from_utf8(self.read(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
    }

    /// A command that runs at this desk. It sees nothing of the test's own environment but PATH, and `$titan` is the program under test.
    pub fn command(&self, program: impl AsRef<Path>) -> Command {
        let mut command = Command::new(program.as_ref());
        let base = self.folder.path();
        command
            .env_clear()
            .env("PATH", std::env::var_os("PATH").unwrap_or_default())
            .env("HOME", self.home())
            .env("XDG_RUNTIME_DIR", base.join("run"))
            .env("TMPDIR", base.join("tmp"))
            .env("COLUMNS", COLUMNS)
            .env("LANG", "C.UTF-8")
            .env("titan", titan())
            .current_dir(base.join("work"))
            .stdin(Stdio::null());
        command
    }

    /// A titan command with these arguments, split at blanks.
    pub fn titan(&self, words: &str) -> Command {
        let mut command = self.command(titan());
        command.args(words.split_whitespace());
        command
    }

    /// A command that runs a line of sh.
    pub fn line(&self, line: &str) -> Command {
        let mut command = self.command("/bin/sh");
        command.args(["-c", line]);
        command
    }

    /// Runs a line of sh to its end.
    #[track_caller]
    pub fn sh(&self, line: &str) -> Outcome {
        Running::start(&mut self.line(line)).wait()
    }

    /// Runs titan with these words to its end.
    #[track_caller]
    pub fn run(&self, words: &str) -> Outcome {
        Running::start(&mut self.titan(words)).wait()
    }

    /// Runs titan whose agents have these faults.
    #[track_caller]
    pub fn run_faulty(&self, faults: &str, words: &str) -> Outcome {
        Running::start(self.titan(words).env(titan_agent::faults::VARIABLE, faults)).wait()
    }

    /// Starts titan whose agents have these faults, and waits until a task runs. The words have to contain `-v`.
    #[track_caller]
    pub fn start_faulty(&self, faults: &str, words: &str) -> Running {
        let mut running = Running::start(self.titan(words).env(titan_agent::faults::VARIABLE, faults));
        running.wait_for(" started on ");
        running
    }

    /// The file that [`unblock`](Self::unblock) creates.
    pub fn gate(&self) -> PathBuf {
        self.folder.path().join("gate")
    }

    /// A fault that blocks kernel tasks (`N` or `N..`) until [`unblock`](Self::unblock).
    pub fn block(&self, tasks: &str) -> String {
        format!("block:{tasks}:{}", self.gate().display())
    }

    /// Shell code that blocks until [`unblock`](Self::unblock).
    pub fn blocking_script(&self) -> String {
        format!("until test -e {}; do sleep 0.05; done", self.gate().display())
    }

    /// Lets blocked tasks continue.
    pub fn unblock(&self) {
        fs::write(self.gate(), "").expect("the desk can be written");
    }

    /// Runs a shell script with a private file system of that size mounted on `directory`. None if the test is skipped.
    #[track_caller]
    pub fn sh_with_small_disk(&self, directory: &str, size_bytes: u64, script: &str) -> Option<Outcome> {
        if !(is_root() && has_programs(&["mount"]) && can_unshare(&["-m"], "mount -t tmpfs none /tmp")) {
            return None;
        }
        let mount = format!("mkdir -p {directory} && mount -t tmpfs -o size={size_bytes},mode=700 none {directory}");
        Some(
            Running::start(self.command("unshare").args(["-m", "sh", "-c", &format!("{mount} || exit 99\n{script}")]))
                .wait(),
        )
    }

    /// The folder that holds the directories of batches.
    pub fn batches(&self) -> PathBuf {
        self.home().join(".local/state/titan/batches")
    }

    /// Everything that titans have left behind at this desk.
    pub fn left(&self) -> Left {
        let names = |folder: &Path| -> Vec<String> {
            let entries = fs::read_dir(folder).into_iter().flatten().flatten();
            entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
        };
        let base = self.folder.path();
        let batches = names(&self.batches()).into_iter().filter(|name| name != ".lock");
        let mut files: Vec<String> = batches.flat_map(|name| left_of_batch(&self.batches().join(name))).collect();
        files.extend(names(&base.join("work")).into_iter().filter(|name| name.contains(".titan-")));
        files.extend(names(&base.join("run")));
        files.extend(names(&base.join("tmp")));
        Left { files, processes: self.processes() }
    }

    /// Processes that have this desk's home in their environment, as pid and name, without zombies. Empty where there is no `/proc`.
    pub fn processes(&self) -> Vec<(u32, String)> {
        let mark = format!("HOME={}", self.home().display());
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
        pids.filter_map(|pid| Some((pid, marked_process(pid, mark.as_bytes())?))).collect()
    }

    /// Pids of this desk's agents. The watcher above each agent isn't among them.
    pub fn agents(&self) -> Vec<u32> {
        let is_agent = |pid: &u32| {
            let environment = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
            environment.split(|byte| *byte == 0).any(|variable| variable.starts_with(b"TITAN_AGENT_WATCHED="))
        };
        self.processes().into_iter().map(|(pid, _)| pid).filter(is_agent).collect()
    }

    /// Waits until nothing is left: no process, no batch, no temporary file.
    #[track_caller]
    pub fn wait_until_tidy(&self) {
        let mut left = self.left();
        let tidy = crate::testbed::wait::holds_within(PATIENCE, || {
            left = self.left();
            left.is_nothing()
        });
        assert!(tidy, "this is left: {left:?}");
    }

    /// Waits until that many agents of this desk run.
    #[track_caller]
    pub fn wait_for_agents(&self, count: usize) {
        wait_until(PATIENCE, &format!("{count} agents run"), || self.agents().len() == count);
    }

    /// Every file and folder in the home.
    pub fn home_files(&self) -> Vec<PathBuf> {
        let mut found = vec![self.home()];
        let mut next = 0;
        while let Some(folder) = found.get(next) {
            let entries: Vec<_> = fs::read_dir(folder).into_iter().flatten().flatten().map(|e| e.path()).collect();
            found.extend(entries);
            next += 1;
        }
        found.split_off(1)
    }

    /// The names in the folder where titan runs, in order.
    pub fn work_files(&self) -> Vec<String> {
        let entries = fs::read_dir(self.path("")).into_iter().flatten().flatten();
        let mut names: Vec<String> = entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
        names.sort();
        names
    }
}

/// Traces that titans have left behind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Left {
    /// Directories of batches, temporary files.
    pub files: Vec<String>,
    /// Processes, as pid and name.
    pub processes: Vec<(u32, String)>,
}

impl Left {
    /// True if nothing at all is left.
    pub fn is_nothing(&self) -> bool {
        self.files.is_empty() && self.processes.is_empty()
    }
}

/// Lists what a batch shouldn't have left: its whole directory while somebody still works on it, and otherwise files
/// that nobody needs.
fn left_of_batch(batch: &Path) -> Vec<String> {
    let shown = |name: &str| format!("{}/{name}", batch.file_name().unwrap_or_default().display());
    let is_free = fs::File::open(batch.join("lock")).is_ok_and(|lock| lock.try_lock().is_ok());
    if !is_free {
        return vec![shown("")];
    }
    let stays: &[&str] = match batch.join("ended").exists() {
        true => &[
            "lock",
            "journal",
            "chronicle",
            "services",
            "specification",
            "temporaries",
            "snapshot",
            "checkpoints",
            "undelivered",
            "cursors",
            "replaced",
            "versions",
            "manifest",
            "fetched",
            "ended",
            "kept",
            "stdin",
            "tables",
            "printed",
            "said",
            "printed-elsewhere",
        ],
        false => &[
            "lock",
            "journal",
            "chronicle",
            "services",
            "specification",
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
            "input",
            "input.part",
            "journal.unsure",
            "requests",
        ],
    };
    let entries = fs::read_dir(batch).into_iter().flatten().flatten();
    let names = entries.map(|entry| entry.file_name().to_string_lossy().into_owned());
    names.filter(|name| !stays.contains(&name.as_str())).map(|name| shown(&name)).collect()
}

fn marked_process(pid: u32, mark: &[u8]) -> Option<String> {
    let folder = Path::new("/proc").join(pid.to_string());
    let environment = fs::read(folder.join("environ")).ok()?;
    let stat = fs::read_to_string(folder.join("stat")).ok()?;
    let is_zombie = stat.rsplit_once(") ")?.1.starts_with('Z');
    let is_marked = environment.split(|byte| *byte == 0).any(|variable| variable == mark);
    (is_marked && !is_zombie).then(|| fs::read_to_string(folder.join("comm")).unwrap_or_default().trim().to_owned())
}

/// Returns what the script of a report's page draws.
pub fn drawn(page: &str) -> Value {
    let data = page.split_once("id=\"data\">").and_then(|(_, rest)| rest.split_once("</script>"));
    serde_json::from_str(data.expect("each page has data").0).expect("titan wrote it")
}
