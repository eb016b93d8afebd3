//! Tests that use an sshd on a loopback port, so they can run without root.

use super::NO_FAULTS;
use std::path::Path;
use std::time::Duration;
use titan_tests::program::titan_path;
use titan_tests::test_cluster::{BLOCK_FOREVER, BatchProcess, reference_image};
use titan_tests::testbed::loopback::LOOPBACK_HOST;
use titan_tests::testbed::{LoopbackSshd, Signal, TestbedSnapshot};

/// Returns `true` for paths that may remain after a run: cached agents, stored batches, and their parent directories.
fn is_allowed_leftover(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let allowed_dirs =
        [".cache", ".cache/titan", ".local", ".local/state", ".local/state/titan", ".local/state/titan/batches"];
    allowed_dirs.iter().any(|dir| path.ends_with(Path::new("home").join(dir)))
        || path.parent().is_some_and(|dir| dir.ends_with(".cache/titan")) && name.starts_with("agent-")
        || path.ancestors().any(|dir| dir.ends_with("titan/batches"))
}

/// Starts rendering the reference image on the loopback host. `faults` lists the faults to inject into its agent.
fn spawn_render(sshd: &LoopbackSshd, faults: &str) -> BatchProcess {
    let work_dir = sshd.client_dirs().work_dir();
    let cluster_path = work_dir.join("cluster.toml");
    let image_path = work_dir.join("picture.png");
    let host_table =
        format!("[[host]]\nssh = '{LOOPBACK_HOST}'\nslots = 2\nenv = {{ TITAN_TEST_FAULTS = '{faults}' }}\n");
    std::fs::write(&cluster_path, host_table).unwrap();
    let mut command = sshd.command(titan_path());
    command.args(reference_image::RENDER_ARGS).arg("--cluster").arg(&cluster_path).arg("-o").arg(&image_path);
    BatchProcess::spawn(command, image_path)
}

#[test]
fn render_matches_local_run_and_uploads_agent_once() {
    if LoopbackSshd::should_skip() {
        return;
    }
    let sshd = LoopbackSshd::start();
    let baseline = TestbedSnapshot::capture(&sshd);
    let first_run = spawn_render(&sshd, NO_FAULTS).finish();
    first_run.assert_render_succeeded();
    assert!(first_run.host_summary(LOOPBACK_HOST)["sent_bytes"].as_u64() > Some(0), "{}", first_run.summary);
    let second_run = spawn_render(&sshd, NO_FAULTS).finish();
    second_run.assert_render_succeeded();
    assert_eq!(second_run.host_summary(LOOPBACK_HOST)["sent_bytes"], 0, "{}", second_run.summary);
    baseline.assert_restored(&sshd, Duration::from_secs(10), is_allowed_leftover);
}

#[test]
fn interrupted_render_leaves_no_leftovers() {
    if LoopbackSshd::should_skip() {
        return;
    }
    let sshd = LoopbackSshd::start();
    let baseline = TestbedSnapshot::capture(&sshd);
    let mut process = spawn_render(&sshd, BLOCK_FOREVER);
    process.wait_until_midway(&[LOOPBACK_HOST]);
    process.send_signal(Signal::INT);
    process.finish().assert_exit_code(130);
    baseline.assert_restored(&sshd, Duration::from_secs(10), is_allowed_leftover);
}

#[test]
fn hosts_command_creates_no_files() {
    if LoopbackSshd::should_skip() {
        return;
    }
    let sshd = LoopbackSshd::start();
    let baseline = TestbedSnapshot::capture(&sshd);
    let output = sshd.command(titan_path()).args(["hosts", "--hosts", LOOPBACK_HOST]).output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(0), "{stdout}{stderr}");
    assert!(stdout.lines().nth(1).is_some_and(|line| line.starts_with(LOOPBACK_HOST)), "{stdout}");
    // No path is exempt from this check, not even the agent cache.
    baseline.assert_restored(&sshd, Duration::from_secs(10), |_| false);
}
