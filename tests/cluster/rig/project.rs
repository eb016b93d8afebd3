//! A parameter sweep of an ordinary Python project with numpy, on sshd hosts that have no route to a package index.

use std::collections::BTreeMap;
use std::process::Command;

use titan_prerequisites::has_programs;
use titan_tests::project_fixtures::{NVIDIA_SMI, numpy_wheels};
use titan_tests::scene::{CLEAN_SPAN, ClusterText, Scene};
use titan_tests::test_env::{Outcome, PATIENCE, Running};
use titan_tests::testbed::{Host, HostSpec, wait_until};

use super::{scene_of, titan};

const HOSTS: [&str; 3] = ["alpha", "beta", "gamma"];
const SWEEP: &str = "--sync --venv --gpus 1 python train.py --lr {} ::: 0.1 0.01 0.001";

/// Trains in two halves with a checkpoint between them, and waits there on a host that has the file `~/hold`.
const TRAIN: &str = r#"import os, pathlib, sys, time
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

struct Project {
    scene: Scene,
    /// The results of a run without Titan.
    expected: BTreeMap<String, String>,
}

impl Project {
    fn new() -> Option<Self> {
        let wheels = numpy_wheels().filter(|_| has_programs(&["uv", "git"]))?;
        let scene = scene_of(HOSTS.map(|name| HostSpec::new(name).home_file("bin/nvidia-smi", NVIDIA_SMI)))?;
        scene
            .rig
            .hosts()
            .iter()
            .for_each(|host| assert!(host.exec_as_worker("chmod +x bin/nvidia-smi").status.success()));
        let path = "env = { PATH = '/home/worker/bin:/usr/bin:/bin' }";
        let cluster = HOSTS.map(|name| format!("[[host]]\nssh = '{name}'\nslots = 1\n{path}\n")).concat();
        scene.write("cluster.toml", &(ClusterText::new().short_lease().text() + &cluster));
        let uv =
            format!("[tool.uv]\nno-index = true\nfind-links = ['{}']\npython-downloads = 'never'", wheels.display());
        scene.write(
            "pyproject.toml",
            &format!("[project]\nname = 'sweep'\nversion = '1'\ndependencies = ['numpy']\n{uv}"),
        );
        scene.write("model/__init__.py", "def step(weights, rate):\n    return weights - rate * (weights - 1)\n");
        scene.write("train.py", TRAIN);
        scene.write(".gitignore", ".env\n.venv\nresults/\n__pycache__\n");
        scene.write(".env", "TOKEN=secret");
        scene.write("results/old/weights.npy", "old");
        let mut project = Self { scene, expected: BTreeMap::new() };
        project.sh("git init -q && uv sync -q --python /usr/bin/python3 && git add .");
        project.sh("for lr in 0.1 0.01 0.001; do LOCAL_RUN=1 CUDA_VISIBLE_DEVICES=0 .venv/bin/python train.py --lr $lr || exit; done");
        project.expected = project.results();
        assert_eq!(project.expected.len(), 7);
        project.sh("rm -r results/0.*");
        Some(project)
    }

    fn sh(&self, line: &str) -> String {
        let mut shell = self.scene.rig.command("sh");
        Outcome::from(shell.args(["-c", line]).current_dir(self.scene.rig.laptop().work_dir()).output().unwrap())
            .expect(0)
            .text()
    }

    fn results(&self) -> BTreeMap<String, String> {
        let hashes = self.sh("sha256sum results/*/*");
        hashes
            .lines()
            .filter_map(|line| line.split_once("  "))
            .map(|(hash, name)| (name.to_owned(), hash.to_owned()))
            .collect()
    }

    fn map(&self, options: &str) -> Command {
        self.scene.titan(format!("map {options} {SWEEP}").split_whitespace())
    }

    /// Starts the sweep, and returns when a task waits on each host.
    fn start_and_hold(&self, options: &str) -> Running {
        let hosts = self.scene.rig.hosts();
        hosts.iter().for_each(|host| assert!(host.exec_as_worker("touch hold").status.success()));
        let running = Running::start(&mut self.map(options));
        wait_until(PATIENCE, "a task waits on each host", || {
            hosts.iter().all(|host| host.exec_as_worker("test -s hold").status.success())
        });
        running
    }

    fn switch_off_beta(&self) {
        self.scene.rig.host("beta").power_off();
        for name in ["alpha", "gamma"] {
            self.scene.rig.host(name).exec_as_worker("rm hold");
        }
    }
}

#[test]
fn the_sweep_works_at_the_first_attempt_attached_and_detached() {
    let Some(project) = Project::new() else { return };
    let outcome = Running::start(&mut project.map("")).wait().expect(0);
    outcome.says("leaving out .env, .git/, .venv/, results/").says_times(3, "installing the packages of uv.lock");
    assert_eq!(project.results(), project.expected);
    assert_eq!(
        project.sh("readlink results/0.1/latest; git status --porcelain | grep -v '^A '; true"),
        "weights.npy\n"
    );

    project.sh("rm -r results/0.*");
    Running::start(&mut project.map("--detach")).wait().expect(0).never_says("installing");
    titan(&project.scene, &["attach"]).expect(0);
    assert_eq!(project.results(), project.expected);
    project.scene.assert_no_process(CLEAN_SPAN);
    // The hosts' /tmp is in memory, so the copies were made in their caches, where they stay for the next batch.
    let cached = |host: &Host| {
        String::from_utf8(host.exec_as_worker("ls -d .cache/titan/titan-* .cache/titan/projects").stdout).unwrap()
    };
    let cached: String = project.scene.rig.hosts().iter().map(cached).collect();
    assert!(!cached.contains("scratch"), "{cached}");
    assert!(cached.contains("projects") || project.sh("stat -f -c %T .") == "tmpfs\n", "{cached}");
}

#[test]
fn the_sweep_survives_the_loss_of_a_host() {
    let Some(project) = Project::new() else { return };
    let running = project.start_and_hold("");
    project.switch_off_beta();
    assert_eq!(running.wait().expect(0).text(), "");
    assert_eq!(project.results(), project.expected);
}

#[test]
fn a_periodic_checkpoint_moves_to_another_host() {
    let Some(project) = Project::new() else { return };
    let mut running = project.start_and_hold("-v --checkpoint half.npy --checkpoint-interval 200ms");
    (1..=3).for_each(|task| running.wait_for(&format!("task {task}: checkpoint saved")));
    project.switch_off_beta();
    assert_eq!(running.wait().expect(0).text(), "resumed\n");
    assert_eq!(project.results(), project.expected);
}
