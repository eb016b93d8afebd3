//! Tests of conda environments on hosts that have no route out of the testbed.

use std::path::{Path, PathBuf};

use titan_prerequisites::{require, require_programs};
use titan_tests::conda_channel::CondaChannel;
use titan_tests::test_cluster::{CLEANUP_TIMEOUT, TestCluster};
use titan_tests::test_env::ProcessOutput;
use titan_tests::testbed::{HomeKind, HostSpec};

use super::rootfs::find_rootfs;
use super::start_cluster_with;

/// Runs a shell script on the client, in which `titan` is this build. Asserts that it succeeds.
fn run_sh(cluster: &TestCluster, script: &str) -> ProcessOutput {
    let mut shell = cluster.testbed.command("sh");
    let define_titan = format!("titan() {{ '{}' \"$@\"; }}", titan_tests::program::titan_path().display());
    shell.args(["-ec", &format!("{define_titan}\n{script}")]).current_dir(cluster.testbed.client().work_dir());
    ProcessOutput::from(shell.output().unwrap()).assert_exit_code(0)
}

/// Returns the bytes that the client sends while it runs a script.
fn sent_bytes(cluster: &TestCluster, script: &str) -> u64 {
    let before = cluster.testbed.client().traffic();
    run_sh(cluster, script);
    cluster.testbed.client().traffic().sent_bytes - before.sent_bytes
}

#[test]
fn environment_is_sent_once_to_shared_home_and_host_without_glibc_is_skipped() {
    let Some(busybox) = find_rootfs("busybox") else { return };
    let shared = ["alpha", "beta"].map(|name| HostSpec::new(name).home(HomeKind::Shared));
    let Some(cluster) = start_cluster_with(shared.into_iter().chain([HostSpec::new("musl").chroot(busybox)])) else {
        return;
    };
    let home = PathBuf::from(run_sh(&cluster, "printf %s ~").stdout_text());
    let Some(channel) = CondaChannel::replace_conda_forge(&home, &home.join("channels")) else { return };
    channel.add_real_micromamba();
    channel.add_program("greet 1", &[]);

    let output = run_sh(&cluster, "titan map -S alpha,beta,musl --conda greet -n0 greet ::: 1 2 3 4 5 6");
    output.assert_stderr_count(1, "uploading 1 package").assert_stderr_contains("on musl: conda packages need glibc");
    assert_eq!(output.stdout_text(), "greet 1\n".repeat(6));

    let count_logins = || cluster.testbed.host("alpha").sshd_log().matches("Accepted publickey").count();
    let earlier_logins = count_logins();
    assert!(sent_bytes(&cluster, "titan map -S alpha --conda greet -n0 greet ::: 1") < 100_000);
    assert_eq!(count_logins(), earlier_logins + 1);

    let detached = run_sh(&cluster, "titan map -S alpha,beta --detach --conda greet -n0 greet ::: 1 >&2; titan attach");
    assert_eq!(detached.stdout_text(), "greet 1\n");
    cluster.assert_no_leftovers_except_client_files(CLEANUP_TIMEOUT);
}

/// Starts two hosts that have only BusyBox and glibc. The client's conda-forge and PyPI are the real packages that
/// `.ci/conda-mirror` has downloaded.
fn start_bare_cluster() -> Option<TestCluster> {
    let mirror = std::env::var_os("TITAN_TEST_CONDA_MIRROR").map(PathBuf::from).filter(|dir| dir.is_dir());
    if !require(mirror.is_some(), "real conda packages (.ci/full conda)") || !require_programs(&["micromamba", "uv"]) {
        return None;
    }
    let root = find_rootfs("glibc-2.28")?;
    let cluster = start_cluster_with(["alpha", "beta"].map(|name| HostSpec::new(name).chroot(root.clone())))?;
    let mirror = mirror.as_deref().map(Path::display)?;
    run_sh(&cluster, &format!("echo 'channel_alias: file://{mirror}' > ~/.condarc; titan init alpha beta"));
    cluster.write("uv.toml", &format!("no-index = true\nfind-links = ['{mirror}/wheels']\npython-downloads = 'never'"));
    run_sh(&cluster, "titan map --each-host -s '! command -v python3 && ! command -v ffmpeg'");
    Some(cluster)
}

#[test]
#[ignore = "the stage conda of .ci/full runs it"]
fn real_ffmpeg_on_bare_hosts_matches_local_run() {
    let Some(cluster) = start_bare_cluster() else { return };
    run_sh(
        &cluster,
        "titan map --local --conda ffmpeg=7 ffmpeg -f lavfi -i {}=size=64x48 -t 1 {}.mov ::: testsrc smptebars mandelbrot",
    );
    let convert = "--conda ffmpeg=7 -i {} -o {.}.mp4 ffmpeg -i {} {.}.mp4 ::: *.mov >&2; cksum *.mp4; rm *.mp4";
    let expected = run_sh(&cluster, &format!("titan map --local {convert}")).stdout_text();
    assert_eq!(expected.lines().count(), 3);
    let output = run_sh(&cluster, &format!("titan map {convert}"));
    assert_eq!(output.assert_stderr_excludes("cannot install").stdout_text(), expected);
    assert!(sent_bytes(&cluster, "titan map --each-host --conda ffmpeg=7 ffmpeg -version") < 100_000);
}

#[test]
#[ignore = "the stage conda of .ci/full runs it"]
fn real_python_with_numpy_on_bare_hosts_matches_local_run() {
    let Some(cluster) = start_bare_cluster() else { return };
    cluster.write("requirements.txt", "numpy");
    cluster.write(
        "train.py",
        "import numpy, pip, sys\nprint(sys.version_info[:2], numpy.random.default_rng(int(sys.argv[1])).random())",
    );
    let train = "-k --sync --conda python=3.12 --venv python train.py {} ::: 1 2 3";
    let expected = run_sh(&cluster, &format!("titan map --local {train}")).stdout_text();
    assert_eq!(expected.matches("(3, 12) 0.").count(), 3);
    for script in [format!("titan map {train}"), format!("titan map --detach {train} >&2; titan attach")] {
        assert_eq!(run_sh(&cluster, &script).assert_stderr_excludes("cannot install").stdout_text(), expected);
    }
}

#[test]
#[ignore = "the stage conda of .ci/full runs it"]
fn executor_gets_its_python_version_from_conda_on_bare_hosts() {
    let Some(cluster) = start_bare_cluster() else { return };
    cluster.write("requirements.txt", "");
    let program = r#"
import sys
from titan_batch import Executor

with Executor(venv="requirements.txt") as executor:
    assert executor.submit(lambda: tuple(sys.version_info[:2])).result() == sys.version_info[:2]
"#;
    let Some(mut python) = super::executor::python_command(&cluster, program) else { return };
    let output = ProcessOutput::from(python.output().unwrap()).assert_exit_code(0);
    output.assert_stderr_contains("installing the conda environment 'python=3.11'");
}
