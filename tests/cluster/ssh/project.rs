//! Tests that run a parameter sweep of a typical Python project with NumPy, on SSH hosts that cannot reach a package
//! index.

use std::collections::BTreeMap;
use std::process::Command;

use titan_prerequisites::require_programs;
use titan_tests::project_fixtures::{NVIDIA_SMI, numpy_wheel_dir};
use titan_tests::test_cluster::{CLEANUP_TIMEOUT, ClusterFileBuilder, TestCluster};
use titan_tests::test_env::{ProcessOutput, TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::{HostSpec, TestHost, wait_until};

use super::{run_titan, start_cluster_with};

const HOSTS: [&str; 3] = ["alpha", "beta", "gamma"];
const SWEEP_ARGS: &str = "--sync --venv --gpus 1 python train.py --lr {} ::: 0.1 0.01 0.001";

/// Training script that runs two steps and saves a checkpoint between them. It prints `resumed` if it finds the
/// checkpoint of an earlier attempt. If `~/hold` exists after the first step, the script writes to that file and blocks
/// until the file is removed.
const TRAIN_SCRIPT: &str = r#"import os, pathlib, sys, time
import numpy as np
from model import step

assert not os.path.exists(".env") and not os.path.exists(".venv") or "LOCAL_RUN" in os.environ
assert os.environ["CUDA_VISIBLE_DEVICES"] in ("0", "1")
rate, checkpoint = float(sys.argv[2]), pathlib.Path("half.npy")
if checkpoint.exists():
    print("resumed")
else:
    np.save("half.new.npy", step(np.arange(4.0), rate))
    os.rename("half.new.npy", checkpoint)
hold = pathlib.Path.home() / "hold"
if hold.exists():
    hold.write_text("waiting")
while hold.exists():
    time.sleep(0.05)
directory = pathlib.Path("results", sys.argv[2])
directory.mkdir()
np.save(directory / "weights.npy", step(np.load(checkpoint), rate))
(directory / "latest").symlink_to((directory / "weights.npy").resolve())
checkpoint.unlink()
"#;

/// A Python project on the client of a three-host cluster.
struct SweepProject {
    cluster: TestCluster,
    /// The hash of each result file from a direct run without titan, keyed by path.
    expected_hashes: BTreeMap<String, String>,
}

impl SweepProject {
    /// Starts the cluster, creates the project, and runs the sweep directly to record the expected results. Returns
    /// `None` if the test is skipped.
    fn new() -> Option<Self> {
        let wheel_dir = numpy_wheel_dir()?;
        if !require_programs(&["uv", "git"]) {
            return None;
        }
        // A fake `nvidia-smi` on each host's `PATH` makes titan detect GPUs.
        let cluster =
            start_cluster_with(HOSTS.map(|name| HostSpec::new(name).home_file("bin/nvidia-smi", NVIDIA_SMI)))?;
        for host in cluster.testbed.hosts() {
            assert!(host.exec_as_worker("chmod +x bin/nvidia-smi").status.success());
        }
        let path_setting = "env = { PATH = '/home/worker/bin:/usr/bin:/bin' }";
        let host_tables = HOSTS.map(|name| format!("[[host]]\nssh = '{name}'\nslots = 1\n{path_setting}\n")).concat();
        cluster.write("cluster.toml", &(ClusterFileBuilder::new().short_lease().to_toml() + &host_tables));
        let uv_settings =
            format!("[tool.uv]\nno-index = true\nfind-links = ['{}']\npython-downloads = 'never'", wheel_dir.display());
        cluster.write(
            "pyproject.toml",
            &format!("[project]\nname = 'sweep'\nversion = '1'\ndependencies = ['numpy']\n{uv_settings}"),
        );
        cluster.write("model/__init__.py", "def step(weights, rate):\n    return weights - rate * (weights - 1)\n");
        cluster.write("train.py", TRAIN_SCRIPT);
        // Git ignores `.env` and the old result, so titan must not upload them.
        cluster.write(".gitignore", ".env\n.venv\nresults/\n__pycache__\n");
        cluster.write(".env", "TOKEN=secret");
        cluster.write("results/old/weights.npy", "old");
        let mut project = Self { cluster, expected_hashes: BTreeMap::new() };
        project.run_sh("git init -q && uv sync -q --python /usr/bin/python3 && git add .");
        project.run_sh("for lr in 0.1 0.01 0.001; do LOCAL_RUN=1 CUDA_VISIBLE_DEVICES=0 .venv/bin/python train.py --lr $lr || exit; done");
        project.expected_hashes = project.result_hashes();
        // Each of the three runs writes a weights file and a symlink. The seventh file is the old result.
        assert_eq!(project.expected_hashes.len(), 7);
        project.run_sh("rm -r results/0.*");
        Some(project)
    }

    /// Runs a shell script in the project directory, asserts that it succeeds, and returns its stdout.
    fn run_sh(&self, script: &str) -> String {
        let mut shell = self.cluster.testbed.command("sh");
        ProcessOutput::from(
            shell.args(["-c", script]).current_dir(self.cluster.testbed.client().work_dir()).output().unwrap(),
        )
        .assert_exit_code(0)
        .stdout_text()
    }

    fn result_hashes(&self) -> BTreeMap<String, String> {
        let hashes = self.run_sh("sha256sum results/*/*");
        hashes
            .lines()
            .filter_map(|line| line.split_once("  "))
            .map(|(hash, path)| (path.to_owned(), hash.to_owned()))
            .collect()
    }

    fn map_command(&self, options: &str) -> Command {
        self.cluster.titan_command(format!("map {options} {SWEEP_ARGS}").split_whitespace())
    }

    /// Spawns the sweep, and waits until a task is blocked on each host.
    fn spawn_blocked_sweep(&self, options: &str) -> TestProcess {
        let hosts = self.cluster.testbed.hosts();
        for host in hosts {
            assert!(host.exec_as_worker("touch hold").status.success());
        }
        let process = TestProcess::spawn(&mut self.map_command(options));
        // A blocked task writes to `hold`, which makes the file non-empty.
        wait_until(WAIT_TIMEOUT, "a task is blocked on each host", || {
            hosts.iter().all(|host| host.exec_as_worker("test -s hold").status.success())
        });
        process
    }

    fn power_off_beta_and_unblock_others(&self) {
        self.cluster.testbed.host("beta").power_off();
        for name in ["alpha", "gamma"] {
            self.cluster.testbed.host(name).exec_as_worker("rm hold");
        }
    }
}

#[test]
fn sweep_matches_direct_run_attached_and_detached() {
    let Some(project) = SweepProject::new() else { return };
    let output = TestProcess::spawn(&mut project.map_command("")).wait().assert_exit_code(0);
    output
        .assert_stderr_contains("leaving out .env, .git/, .venv/, results/")
        .assert_stderr_count(3, "installing the packages of uv.lock");
    assert_eq!(project.result_hashes(), project.expected_hashes);
    // The script's absolute symlink arrives as a relative one, and Git sees no change besides the staged files.
    assert_eq!(
        project.run_sh("readlink results/0.1/latest; git status --porcelain | grep -v '^A '; true"),
        "weights.npy\n"
    );

    // Repeat the sweep as a detached batch. The hosts reuse the Python environments from the first batch.
    project.run_sh("rm -r results/0.*");
    TestProcess::spawn(&mut project.map_command("--detach"))
        .wait()
        .assert_exit_code(0)
        .assert_stderr_excludes("installing");
    run_titan(&project.cluster, &["attach"]).assert_exit_code(0);
    assert_eq!(project.result_hashes(), project.expected_hashes);
    project.cluster.assert_no_leftovers_except_client_files(CLEANUP_TIMEOUT);
    // `/tmp` on the hosts is a tmpfs, so titan puts its copies of the project in each host's cache instead, unless the
    // whole testbed is on a tmpfs too. The copies remain there for the next batch, but the scratch directories must be
    // gone.
    let list_cache_dirs = |host: &TestHost| {
        String::from_utf8(host.exec_as_worker("ls -d .cache/titan/titan-* .cache/titan/projects").stdout).unwrap()
    };
    let cache_dirs: String = project.cluster.testbed.hosts().iter().map(list_cache_dirs).collect();
    assert!(!cache_dirs.contains("scratch"), "{cache_dirs}");
    assert!(cache_dirs.contains("projects") || project.run_sh("stat -f -c %T .") == "tmpfs\n", "{cache_dirs}");
}

#[test]
fn sweep_survives_host_loss() {
    let Some(project) = SweepProject::new() else { return };
    let process = project.spawn_blocked_sweep("");
    project.power_off_beta_and_unblock_others();
    // Without `--checkpoint`, beta's task starts over on another host, so no task prints `resumed`.
    assert_eq!(process.wait().assert_exit_code(0).stdout_text(), "");
    assert_eq!(project.result_hashes(), project.expected_hashes);
}

#[test]
fn task_resumes_from_periodic_checkpoint_on_another_host() {
    let Some(project) = SweepProject::new() else { return };
    let mut process = project.spawn_blocked_sweep("-v --checkpoint half.npy --checkpoint-interval 200ms");
    for task in 1..=3 {
        process.wait_for_stderr(&format!("task {task}: checkpoint saved"));
    }
    project.power_off_beta_and_unblock_others();
    assert_eq!(process.wait().assert_exit_code(0).stdout_text(), "resumed\n");
    assert_eq!(project.result_hashes(), project.expected_hashes);
}
