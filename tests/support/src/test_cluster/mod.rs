//! Runs titan on a [`Testbed`], a simulated network of SSH hosts and a client machine, and checks that titan leaves
//! nothing behind.
//!
//! Most tests render a small reference image that has many tiles. A fault injected into the agents can block the render
//! midway, until the test creates a *gate file* on each host. All helpers panic on failure.
//!
//! - [`batch_process`]: a running titan process and its result.
//! - [`cluster_file`]: builds cluster files.
//! - [`daemons`]: the host daemons of a detached batch.
//! - [`events`]: parses the progress events that titan reports.
//! - [`reference_image`]: the image to render, and the expected result.

pub mod batch_process;
pub mod cluster_file;
pub mod daemons;
pub mod events;
pub mod reference_image;

pub use batch_process::{BatchProcess, BatchProcessOutput};
pub use cluster_file::{ClusterFileBuilder, SHORT_LEASE};
pub use events::StderrEventLog;

use crate::program::titan_path;
use crate::testbed::{TestHost, Testbed, TestbedSnapshot};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// Time limit for cleanup after titan exits normally or handles a signal.
pub const CLEANUP_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for all processes to exit after titan is killed with SIGKILL.
pub const SIGKILL_CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);
/// Value for `TITAN_TEST_FAULTS` that lets each agent complete two tiles, then blocks all further tiles. Use it to stop
/// a batch midway.
pub const BLOCK_FOREVER: &str = "block-after:2";
/// Like [`BLOCK_FOREVER`], but only until [`TestCluster::unblock_tasks`] or [`BatchProcess::finish`] is called.
pub const BLOCK_UNTIL_FINISH: &str = "block-after:2:/etc/ssh/finish";
/// Value for `TITAN_TEST_FAULTS` that a test needs if it counts running tiles. An agent starts very fast tiles in
/// bursts that exceed its slots.
pub const NO_BURSTS: &str = "slow:1";
/// Shell script that blocks until [`TestCluster::unblock_tasks`] is called.
pub const BLOCKING_SCRIPT: &str = "until test -e /etc/ssh/finish; do sleep 0.1; done";

/// A testbed with helpers to run titan on its client and to check for leftovers afterward.
pub struct TestCluster {
    /// The client and the hosts.
    pub testbed: Testbed,
    /// The state of the machines before titan first ran. Leftover checks compare against it.
    baseline: TestbedSnapshot,
    next_file_id: AtomicU32,
}

impl TestCluster {
    /// Starts a cluster of `host_count` default hosts, named alpha, beta, gamma and so on.
    pub fn new(host_count: usize) -> Self {
        Self::with_testbed(Testbed::new(host_count))
    }

    /// Wraps a testbed. Its current state is the baseline for leftover checks, so titan must not have run on it yet.
    pub fn with_testbed(testbed: Testbed) -> Self {
        let baseline = TestbedSnapshot::capture(&testbed);
        Self { testbed, baseline, next_file_id: AtomicU32::new(0) }
    }

    /// Returns a titan command that runs in the client's working directory.
    pub fn titan_command<A: AsRef<OsStr>>(&self, args: impl IntoIterator<Item = A>) -> Command {
        let mut command = self.testbed.command(titan_path());
        command.args(args).current_dir(self.testbed.client().work_dir());
        command
    }

    /// Runs titan on the client and waits for it to exit.
    pub fn run_titan(&self, args: &[&str]) -> Output {
        let output = self.titan_command(args).output().expect("failed to run titan");
        crate::failure_report::print_output(&format!("stderr of {args:?} ({})", output.status), &output.stderr);
        output
    }

    /// Starts rendering the reference image on the hosts in `cluster_file`.
    pub fn spawn_render(&self, cluster_file: &ClusterFileBuilder) -> BatchProcess {
        self.spawn_render_with_args(&[OsStr::new("--cluster"), self.write_cluster_file(cluster_file).as_os_str()])
    }

    /// Renders the reference image on the hosts in `cluster_file`, and waits for titan to exit.
    pub fn render(&self, cluster_file: &ClusterFileBuilder) -> BatchProcessOutput {
        self.spawn_render(cluster_file).finish()
    }

    /// Starts rendering the reference image on the hosts that `host_args` selects.
    pub fn spawn_render_with_args<A: AsRef<OsStr>>(&self, host_args: &[A]) -> BatchProcess {
        let image_path = self.unique_work_path("png");
        let mut command = self.titan_command(reference_image::RENDER_ARGS);
        command.args(host_args).arg("-o").arg(&image_path);
        let gate_files: Vec<PathBuf> = self.testbed.hosts().iter().map(gate_path).collect();
        for file in &gate_files {
            // The file exists only if an earlier render has finished.
            let _ = fs::remove_file(file);
        }
        BatchProcess::spawn(command, image_path).with_gate_files(gate_files)
    }

    /// Renders the reference image, and ensures that each of the named hosts completes some tiles even if it connects
    /// late.
    #[track_caller]
    pub fn render_on_each_host(&self, host_names: &[&str]) -> BatchProcessOutput {
        let mut process = self.spawn_render(&ClusterFileBuilder::with_hosts(host_names, BLOCK_UNTIL_FINISH));
        process.wait_until_midway(host_names);
        process.finish()
    }

    /// Renders the reference image, and delays completion until titan reports each of `down_host_names` as down.
    ///
    /// `cluster_file` must inject the fault [`BLOCK_UNTIL_FINISH`].
    #[track_caller]
    pub fn render_with_hosts_down(
        &self,
        cluster_file: &ClusterFileBuilder,
        down_host_names: &[&str],
    ) -> BatchProcessOutput {
        let mut process = self.spawn_render(cluster_file);
        process.wait_for_events(&format!("{down_host_names:?} are down"), |events| {
            down_host_names.iter().all(|name| events.host_was_in_state(name, "down"))
        });
        process.finish()
    }

    /// Allows the blocked tasks on the named hosts to continue.
    pub fn unblock_tasks(&self, host_names: &[&str]) {
        for name in host_names {
            fs::write(gate_path(self.testbed.host(name)), "").expect("the testbed directory is writable");
        }
    }

    /// Writes a cluster file to the working directory and returns its path.
    pub fn write_cluster_file(&self, cluster_file: &ClusterFileBuilder) -> PathBuf {
        let path = self.unique_work_path("toml");
        fs::write(&path, cluster_file.to_toml()).expect("the testbed directory is writable");
        path
    }

    /// Returns an unused path in the working directory.
    pub fn unique_work_path(&self, extension: &str) -> PathBuf {
        let file_id = self.next_file_id.fetch_add(1, Ordering::Relaxed);
        self.testbed.client().work_dir().join(format!("{file_id}.{extension}"))
    }

    /// Writes a file in the working directory, creating parent directories as needed, and returns its path.
    pub fn write(&self, name: &str, text: &str) -> PathBuf {
        let path = self.testbed.client().work_dir().join(name);
        fs::create_dir_all(path.parent().expect("the path has a parent")).expect("the testbed directory is writable");
        fs::write(&path, text).expect("the testbed directory is writable");
        path
    }

    /// Reads all files in a subdirectory of the working directory, keyed by file name.
    pub fn read_files_in(&self, dir: &str) -> BTreeMap<String, Vec<u8>> {
        let dir = self.testbed.client().work_dir().join(dir);
        let entries = fs::read_dir(&dir).expect("failed to list the directory").flatten();
        let read = |path: PathBuf| fs::read(path).expect("failed to read a file");
        entries.map(|entry| (entry.file_name().to_string_lossy().into_owned(), read(entry.path()))).collect()
    }

    /// Asserts that titan's processes, sockets and temporary files disappear from all machines within `timeout`. Caches
    /// and stored batches may remain.
    #[track_caller]
    pub fn assert_no_leftovers(&self, timeout: Duration) {
        self.baseline.assert_restored(&self.testbed, timeout, is_allowed_leftover);
        let partial_outputs = self.partial_outputs();
        assert!(partial_outputs.is_empty(), "partial outputs remain: {partial_outputs:?}");
    }

    /// Like [`assert_no_leftovers`](Self::assert_no_leftovers), but ignores files on the client.
    #[track_caller]
    pub fn assert_no_leftovers_except_client_files(&self, timeout: Duration) {
        let testbed_dir = self.testbed.dir().to_owned();
        self.baseline.assert_restored(&self.testbed, timeout, |path| {
            is_allowed_leftover(path) || path.starts_with(&testbed_dir)
        });
    }

    /// Asserts that no file was added to or removed from any host, and that no new process or socket remains.
    #[track_caller]
    pub fn assert_hosts_untouched(&self) {
        let testbed_dir = self.testbed.dir().to_owned();
        self.baseline.assert_restored(&self.testbed, CLEANUP_TIMEOUT, |path| path.starts_with(&testbed_dir));
    }

    /// Returns the output files that still have their temporary, hidden names.
    pub fn partial_outputs(&self) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.testbed.client().work_dir()).expect("the working directory exists").flatten();
        let is_hidden = |path: &PathBuf| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with('.'));
        entries.map(|entry| entry.path()).filter(is_hidden).collect()
    }
}

/// Returns the path of the gate file that unblocks a host's tasks. It is in `/etc/ssh` because tests can write there
/// even while the host is powered off.
fn gate_path(host: &TestHost) -> PathBuf {
    host.etc_ssh_dir().join("finish")
}

/// Returns `true` for paths that may remain after a run: the agent cache on hosts, the stored batches on the client,
/// and files that login shells create.
fn is_allowed_leftover(path: &Path) -> bool {
    let is_agent_cache_dir = |dir: &Path| {
        dir.ends_with(".cache/titan") || dir.parent().is_some_and(|parent| is_fallback_cache_dir(parent, dir))
    };
    // A host that was killed also leaves the marker that its cache is in use, which expires.
    let is_agent_executable_or_marker = || {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        (name.starts_with("agent-") || name.starts_with(".in-use-")) && path.parent().is_some_and(is_agent_cache_dir)
    };
    // The cache stores uploaded files as `blobs/XX/HASH`, where `XX` is a two-character shard name.
    let is_blob_store = |path: &Path| path.ends_with("blobs") && path.parent().is_some_and(is_agent_cache_dir);
    let is_blob_shard_dir =
        |path: &Path| path.file_name().is_some_and(|name| name.len() == 2) && path.parent().is_some_and(is_blob_store);
    let is_blob =
        || path.file_name().is_some_and(|name| name.len() == 64) && path.parent().is_some_and(is_blob_shard_dir);
    // It also has links to the latest versions, and resumable partial files. A directory with a PID must be removed.
    let is_blob_helper_dir = |dir: &Path| {
        let name = dir.file_name().unwrap_or_default().to_string_lossy();
        let is_resumable_dir = name.strip_prefix(".incoming-").is_some_and(|host| !host.contains('-'));
        (name == "latest" || is_resumable_dir) && dir.parent().is_some_and(is_blob_store)
    };
    let is_cache_subdir = |dir: &Path| {
        ["kept", "projects", "venvs", "hashes", "locks"].iter().any(|name| dir.ends_with(name))
            && dir.parent().is_some_and(is_agent_cache_dir)
    };
    let batch_state_dirs = [".local", ".local/state", ".local/state/titan", ".local/state/titan/batches"];
    path.ends_with(".cache")
        || is_agent_cache_dir(path)
        || is_agent_executable_or_marker()
        || path.ancestors().take(2).any(is_blob_helper_dir)
        // The shared libraries that accompany an agent executable, in a `.lib` directory.
        || path.parent().is_some_and(|parent| {
            parent.extension().is_some_and(|extension| extension == "lib") && is_allowed_leftover(parent)
        })
        || path.ancestors().any(|dir| dir.ends_with("home/.local/state/titan/control-masters"))
        || is_blob_store(path)
        || is_blob_shard_dir(path)
        || is_blob()
        || path.ancestors().any(is_cache_subdir)
        || batch_state_dirs.iter().any(|dir| path.ends_with(Path::new("home").join(dir)))
        || path.ancestors().any(|dir| dir.ends_with("home/.local/state/titan/batches"))
        || path.ancestors().any(|dir| dir.ends_with("home/.local/state/titan/records"))
        || path.components().any(|component| component.as_os_str() == "fish")
        || ["/home/worker/.config", "/home/worker/.local", "/home/worker/.local/share"]
            .iter()
            .any(|login_shell_dir| path == Path::new(login_shell_dir))
}

/// Returns `true` if `dir` is an agent cache named `titan-UID` in a system temporary directory.
fn is_fallback_cache_dir(parent: &Path, dir: &Path) -> bool {
    let name = dir.file_name().unwrap_or_default().to_string_lossy();
    let temp_dirs = ["/var/tmp", "/tmp", "/dev/shm"].map(Path::new);
    temp_dirs.contains(&parent) && name.strip_prefix("titan-").is_some_and(|uid| uid.parse::<u32>().is_ok())
}
