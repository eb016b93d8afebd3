//! Tests for installing the agent when the home directory is unusable or shared. Titan falls back to the next candidate
//! directory, and reports the reason if none is usable.

use super::{EXIT_NO_USABLE_HOSTS, NO_FAULTS, start_cluster_with};
use titan_tests::test_cluster::{BLOCK_UNTIL_FINISH, CLEANUP_TIMEOUT, ClusterFileBuilder};
use titan_tests::testbed::{HomeKind, HostSpec};

#[test]
fn agent_falls_back_to_var_tmp_if_home_is_unusable() {
    let names_and_homes = [
        ("noexec", HomeKind::NoExec),
        ("readonly", HomeKind::ReadOnly),
        ("full", HomeKind::Full),
        ("small", HomeKind::Small { kib: 2048 }),
    ];
    let specs = names_and_homes.clone().map(|(name, home)| HostSpec::new(name).home(home));
    let Some(cluster) = start_cluster_with(specs) else { return };
    let names = names_and_homes.map(|(name, _)| name);
    let first_run = cluster.render_on_each_host(&names);
    first_run.assert_render_succeeded();
    for name in names {
        assert!(first_run.host_summary(name)["completed"].as_u64() > Some(0), "{}", first_run.summary);
        let files = cluster.testbed.host(name).files();
        let mut agent_files = files.iter().filter(|path| path.to_string_lossy().contains("/agent-"));
        assert!(agent_files.next().is_some_and(|path| path.starts_with("/var/tmp")), "{name}: {agent_files:?}");
    }
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);

    // The second run finds the agent in the fallback directory, so it uploads nothing.
    let second_run = cluster.render_on_each_host(&names);
    second_run.assert_render_succeeded();
    for name in names {
        assert_eq!(second_run.host_summary(name)["sent_bytes"], 0, "{}", second_run.summary);
    }
}

#[test]
fn host_without_executable_directory_reports_noexec() {
    let Some(cluster) = start_cluster_with([HostSpec::new("alpha"), HostSpec::new("beta").noexec_everywhere()]) else {
        return;
    };
    // With alpha, the render succeeds without beta. With beta alone, it fails. Both runs report the same error.
    let both_hosts_output = cluster
        .render_with_hosts_down(&ClusterFileBuilder::with_hosts(&["alpha", "beta"], BLOCK_UNTIL_FINISH), &["beta"]);
    both_hosts_output.assert_render_succeeded();
    let beta_only_output = cluster.render(&ClusterFileBuilder::with_hosts(&["beta"], NO_FAULTS));
    beta_only_output.assert_exit_code(EXIT_NO_USABLE_HOSTS);
    assert_eq!(beta_only_output.image, None);
    for output in [both_hosts_output, beta_only_output] {
        let error = output.host_error("beta");
        assert!(error.starts_with("cannot install the agent in any directory: "), "{error}");
        assert!(error.contains("/home/worker/.cache/titan is mounted noexec"), "{error}");
        assert!(error.contains("XDG_CACHE_HOME"), "{error}");
        assert_eq!(output.host_summary("beta")["state"], "down");
    }
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
    let leftovers =
        cluster.testbed.host("beta").files().into_iter().filter(|path| path.to_string_lossy().contains("titan"));
    assert_eq!(leftovers.count(), 0, "not even an empty directory should remain");
}

#[test]
fn concurrent_uploads_to_shared_home_succeed() {
    let names = ["alpha", "beta", "gamma"];
    let specs = names.map(|name| HostSpec::new(name).home(HomeKind::Shared));
    let Some(cluster) = start_cluster_with(specs) else { return };
    let first_run = cluster.render_on_each_host(&names);
    first_run.assert_render_succeeded();
    for name in names {
        assert!(first_run.host_summary(name)["completed"].as_u64() > Some(0), "{}", first_run.summary);
    }
    let files = cluster.testbed.host("alpha").files();
    let cache_entries = files.iter().filter(|path| path.parent().is_some_and(|dir| dir.ends_with(".cache/titan")));
    assert_eq!(cache_entries.count(), 1, "expected one agent and no partial files: {files:?}");
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
    // The agent that the concurrent uploads left in the cache must be usable.
    cluster.render_on_each_host(&names).assert_render_succeeded();
}

#[test]
fn upload_aborted_by_host_is_reported_as_incomplete() {
    // The file size limit is smaller than the agent executable, so beta stops writing partway through the upload.
    let size_limited_host = HostSpec::new("beta").home_file(".bashrc", "ulimit -f 1024\n");
    let Some(cluster) = start_cluster_with([HostSpec::new("alpha"), size_limited_host]) else { return };
    let output = cluster
        .render_with_hosts_down(&ClusterFileBuilder::with_hosts(&["alpha", "beta"], BLOCK_UNTIL_FINISH), &["beta"]);
    output.assert_render_succeeded();
    let error = output.host_error("beta");
    assert!(error.starts_with("the agent upload to /home/worker/.cache/titan is incomplete"), "{error}");
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}
