//! Tests for hosts whose C library is missing, or is older than the one that titan was built with. Titan uploads its
//! own libraries and dynamic loader (`ld.so`) to those hosts. The script `.ci/roots` creates their root file systems.

use std::path::{Path, PathBuf};

use super::{NO_FAULTS, run_titan, start_cluster_with};
use titan_tests::program;
use titan_tests::test_cluster::{CLEANUP_TIMEOUT, ClusterFileBuilder, TestCluster, reference_image};
use titan_tests::test_env::ProcessOutput;
use titan_tests::testbed::HostSpec;

/// Returns the directory of the root file system `name`, or `None` if the test is skipped.
pub(super) fn find_rootfs(name: &str) -> Option<PathBuf> {
    let root =
        std::env::var_os("TITAN_TEST_ROOTS").map(|dir| PathBuf::from(dir).join(name)).filter(|root| root.is_dir());
    let requirement = format!("the root file system {name} in $TITAN_TEST_ROOTS (.ci/roots)");
    titan_prerequisites::require(root.is_some(), &requirement).then_some(root)?
}

/// Starts a cluster with two hosts: `old`, which uses the root file system `name`, and `new`, which has the default
/// configuration. Returns `None` if the test is skipped.
fn start_cluster_with_rootfs(name: &str) -> Option<TestCluster> {
    start_cluster_with([HostSpec::new("old").chroot(find_rootfs(name)?), HostSpec::new("new")])
}

fn file_size(path: &Path) -> u64 {
    path.metadata().unwrap().len()
}

/// Returns the sizes of the executables that titan has uploaded to `host`. Both the agent and the full titan executable
/// are cached under names that start with `agent-`, so only the size distinguishes them.
fn cached_executable_sizes(cluster: &TestCluster, host: &str) -> Vec<u64> {
    let entries = cluster.testbed.host(host).home_source().join(".cache/titan").read_dir().unwrap().flatten();
    let agents = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with("agent-"));
    agents.map(|entry| file_size(&entry.path())).collect()
}

/// Runs renders and commands on the hosts `old` and `new`, both attached and detached, then cleans `old`.
fn assert_works_attached_and_detached(cluster: &TestCluster) {
    for host in ["old", "new"] {
        cluster.render(&ClusterFileBuilder::with_hosts(&[host], NO_FAULTS)).assert_render_succeeded();
    }
    assert!(
        !cluster.testbed.host("new").files().iter().any(|path| path.ends_with("ld.so")),
        "a compatible host should not receive bundled libraries"
    );
    assert_eq!(cached_executable_sizes(cluster, "new"), [file_size(&program::agent_path())]);
    let cached_run = cluster.render(&ClusterFileBuilder::with_hosts(&["old"], NO_FAULTS));
    assert_eq!(cached_run.assert_render_succeeded().host_summary("old")["sent_bytes"], 0);

    // The task prints its environment, which must not refer to the uploaded libraries (`LD_*` variables or the `.lib`
    // directory). It prints `confined` only inside the custom root file system, which has no `/etc/debian_version`.
    let task_args = ["-S", "old", "-s", "env; test ! -e /etc/debian_version && echo confined {}", ":::", "1"];
    let attached_stdout = run_titan(cluster, &[&["map"], &task_args[..]].concat()).assert_exit_code(0).stdout_text();
    run_titan(cluster, &[&["map", "--detach"], &task_args[..]].concat()).assert_exit_code(0);
    for stdout in [attached_stdout, run_titan(cluster, &["attach"]).assert_exit_code(0).stdout_text()] {
        assert!(stdout.ends_with("confined 1\n") && !stdout.contains("LD_") && !stdout.contains(".lib"), "{stdout}");
    }

    // `old` can also run the manager of a detached batch.
    run_titan(
        cluster,
        &[&reference_image::RENDER_ARGS[..], &["-S", "old,new", "--detach", "--managers", "old", "-o", "detached.png"]]
            .concat(),
    )
    .assert_exit_code(0);
    run_titan(cluster, &["attach"]).assert_exit_code(0);
    assert!(
        std::fs::read(cluster.testbed.client().work_dir().join("detached.png")).unwrap()
            == reference_image::expected_png()
    );
    assert!(
        cached_executable_sizes(cluster, "new").contains(&file_size(program::titan_path())),
        "each host of a detached batch needs the full titan executable"
    );
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
    run_titan(cluster, &["clean", "--hosts", "old"]).assert_exit_code(0);
    assert!(!cluster.testbed.host("old").home_source().join(".cache/titan").exists());
}

#[test]
fn host_with_only_busybox_works_attached_and_detached() {
    start_cluster_with_rootfs("busybox").inspect(assert_works_attached_and_detached);
}

#[test]
fn host_with_glibc_2_28_works_attached_and_detached() {
    start_cluster_with_rootfs("glibc-2.28").inspect(assert_works_attached_and_detached);
}

#[test]
fn program_embedding_titan_runs_tasks_on_busybox_host() {
    let Some(cluster) = start_cluster_with_rootfs("busybox") else { return };
    // `threshold` is an example program that uses titan as a library. Here it runs tasks on `old` to find the smallest
    // number from 0 to 100 for which the command succeeds.
    let mut command = cluster.testbed.command(program::example_path("threshold"));
    command.args(["test {} -ge 31", "0", "100", "old"]).current_dir(cluster.testbed.client().work_dir());
    assert!(ProcessOutput::from(command.output().unwrap()).assert_exit_code(0).stdout_text().contains("31"));
    assert!(cluster.testbed.host("old").files().iter().any(|path| path.ends_with("ld.so")));
    cluster.assert_no_leftovers_except_client_files(CLEANUP_TIMEOUT);
}
