//! Tests for detached batches, which keep running on their hosts after titan exits. They include image and video
//! renders that lose a host midway.

use std::time::Duration;

use titan_tests::program;
use titan_tests::test_cluster::{
    BLOCK_UNTIL_FINISH, BLOCKING_SCRIPT, ClusterFileBuilder, NO_BURSTS, SIGKILL_CLEANUP_TIMEOUT,
};
use titan_tests::test_env::ProcessOutput;

use super::{NO_FAULTS, run_titan, start_cluster, wait_for_running_tasks};

const HOSTS: [&str; 2] = ["alpha", "beta"];
/// Total number of slots: two on each host.
const TOTAL_SLOTS: u64 = 4;

#[test]
fn detached_batch_survives_host_power_loss() {
    let Some(cluster) = start_cluster(2) else { return };
    let cluster_path = cluster.write_cluster_file(&ClusterFileBuilder::with_hosts(&HOSTS, NO_FAULTS).short_lease());
    let cluster_args = ["--cluster", cluster_path.to_str().unwrap()];
    let script = format!("{BLOCKING_SCRIPT}; echo {{}}");
    let map_args = ["--detach", "-k", "-j2", "-s", &script, ":::", "1", "2", "3", "4", "5", "6", "7", "8", "9"];
    run_titan(&cluster, &[&["map"], &cluster_args[..], &map_args].concat()).assert_exit_code(0);
    wait_for_running_tasks(&cluster, TOTAL_SLOTS);
    cluster.testbed.host("beta").power_off();
    cluster.unblock_tasks(&HOSTS);
    let output = run_titan(&cluster, &["attach"]).assert_exit_code(0);
    assert_eq!(output.stdout_text(), "1\n2\n3\n4\n5\n6\n7\n8\n9\n", "{}", output.stderr);
    // The batch's files remain on beta until the host is back and `titan clean` removes them.
    cluster.testbed.host("beta").power_on();
    run_titan(&cluster, &["clean"]).assert_exit_code(0);
    cluster.assert_no_leftovers_except_client_files(SIGKILL_CLEANUP_TIMEOUT);
}

#[test]
#[ignore = "needs the release's executable; .ci/full runs it"]
fn batch_of_the_latest_release_is_read_while_it_runs_and_then_downloaded() {
    let Some(cluster) = start_cluster(2) else { return };
    let release = std::path::Path::new(&std::env::var_os("TITAN_TEST_RELEASES").unwrap()).join("titan-0.6.0");
    let script = format!("test {{}} = 1 || {{ {BLOCKING_SCRIPT}; }}; echo {{}}");
    let mut command = cluster.testbed.command(release);
    command.args([
        "map",
        "--hosts",
        "alpha,beta",
        "--detach",
        "-k",
        "-j2",
        "-s",
        &script,
        ":::",
        "1",
        "2",
        "3",
        "4",
        "5",
        "6",
    ]);
    ProcessOutput::from(command.current_dir(cluster.testbed.client().work_dir()).output().unwrap()).assert_exit_code(0);
    titan_tests::testbed::wait_until(titan_tests::test_env::WAIT_TIMEOUT, "the first result is readable", || {
        run_titan(&cluster, &["logs", "map", "1"]).stdout_text() == "1\n"
    });
    wait_for_running_tasks(&cluster, TOTAL_SLOTS);
    cluster.unblock_tasks(&HOSTS);
    assert_eq!(run_titan(&cluster, &["attach"]).assert_exit_code(0).stdout_text(), "1\n2\n3\n4\n5\n6\n");
    let rows = run_titan(&cluster, &["export", "--json"]).assert_exit_code(0).json_lines();
    assert!(rows.len() == 6 && rows.iter().all(|row| row["attempts"] == 1), "{rows:?}");
    cluster.assert_no_leftovers_except_client_files(SIGKILL_CLEANUP_TIMEOUT);
}

#[test]
fn each_command_logs_in_once_to_each_distant_host() {
    let Some(cluster) = start_cluster(2) else { return };
    let detach = |script: &str| {
        let args = ["map", "--hosts", "alpha,beta", "--detach", "-s", script, ":::", "1"];
        run_titan(&cluster, &args).assert_exit_code(0).stdout_text().trim().to_owned()
    };
    let printing_batch = detach("seq {} 100000");
    let blocked_batch = detach(&format!("{BLOCKING_SCRIPT}; echo {{}}"));
    wait_for_running_tasks(&cluster, 1);
    cluster.testbed.client().add_latency(Duration::from_millis(60), env!("CARGO_BIN_EXE_wire"));
    let login_counts = || HOSTS.map(|host| cluster.testbed.host(host).sshd_log().matches("Accepted ").count());
    let run_with_one_login = |args: [&str; 2]| {
        let before = login_counts();
        let output = run_titan(&cluster, &args).assert_exit_code(0);
        let after = login_counts();
        assert!(
            after != before && after[0] <= before[0] + 1 && after[1] <= before[1] + 1,
            "{args:?}: {before:?} {after:?}"
        );
        output.stdout_text()
    };
    assert!(run_with_one_login(["logs", &blocked_batch]).contains("STARTED"));
    run_with_one_login(["cancel", &blocked_batch]);
    let expected: String = (1..=100_000).map(|number| format!("{number}\n")).collect();
    assert!(run_with_one_login(["attach", &printing_batch]) == expected);
    cluster.assert_no_leftovers_except_client_files(SIGKILL_CLEANUP_TIMEOUT);
}

#[test]
fn program_embedding_titan_detaches_batch_and_attaches_later() {
    let Some(cluster) = start_cluster(2) else { return };
    // Two `part` tasks block and then each write a file. The `join` task concatenates the two files.
    let batch_file = format!(
        "[[job]]\nname = 'part'\narray = {{ n = [1, 2] }}\nshell = '{BLOCKING_SCRIPT}; echo {{n}} > part-{{n}}'\noutputs = ['part-{{n}}']\n\
         [[job]]\nname = 'join'\ninputs = [{{ job = 'part' }}]\nshell = 'cat part-* > all'\noutputs = ['all']\n"
    );
    cluster.write("jobs.toml", &batch_file);
    // `pipeline` is an example program that uses titan as a library. Its `finish` command attaches to the batch.
    let run_pipeline_example = |args: &[&str]| {
        let mut command = cluster.testbed.command(program::example_path("pipeline"));
        ProcessOutput::from(command.args(args).current_dir(cluster.testbed.client().work_dir()).output().unwrap())
            .assert_exit_code(0)
    };
    let batch_id = run_pipeline_example(&["detach", "jobs.toml", "alpha", "beta"]).stdout_text().trim().to_owned();
    wait_for_running_tasks(&cluster, 2);
    cluster.unblock_tasks(&HOSTS);
    assert!(
        run_pipeline_example(&["finish", &batch_id])
            .stdout_text()
            .ends_with("join 1: Completed \nCompleted: 3 of 3 tasks completed\n")
    );
    assert_eq!(std::fs::read_to_string(cluster.testbed.client().work_dir().join("all")).unwrap(), "1\n2\n");
    cluster.assert_no_leftovers_except_client_files(SIGKILL_CLEANUP_TIMEOUT);
}

#[test]
fn video_matches_local_render_after_host_loss() {
    let video_args = ["run", "zoom", "--view", "amulet", "--size", "96x54", "--seconds", "8", "--fps", "30"];
    assert_matches_local_render_after_host_loss(&video_args, ["local.y4m", "remote.y4m"]);
}

#[test]
fn deep_zoom_image_matches_local_render_after_host_loss() {
    let image_args =
        ["run", "mandelbrot", "--view", "flake", "--width", "1e-150", "--size", "192x108", "--tiles", "16x12"];
    let style_args = ["--iterations", "auto", "--rotate", "20", "--color-density", "2"];
    assert_matches_local_render_after_host_loss(
        &[&image_args[..], &style_args].concat(),
        ["local.webp", "remote.webp"],
    );
}

/// Renders `render_args` locally to `local_file`, then to `remote_file` in a detached batch during which beta is
/// powered off. Asserts that the two files are identical.
fn assert_matches_local_render_after_host_loss(render_args: &[&str], [local_file, remote_file]: [&str; 2]) {
    let Some(cluster) = start_cluster(2) else { return };
    run_titan(&cluster, &[render_args, &["-o", local_file]].concat()).assert_exit_code(0);
    let faults = format!("{NO_BURSTS},{BLOCK_UNTIL_FINISH}");
    let cluster_path = cluster.write_cluster_file(&ClusterFileBuilder::with_hosts(&HOSTS, &faults).short_lease());
    run_titan(
        &cluster,
        &[render_args, &["--cluster", cluster_path.to_str().unwrap(), "--detach", "-o", remote_file]].concat(),
    )
    .assert_exit_code(0);
    wait_for_running_tasks(&cluster, TOTAL_SLOTS);
    cluster.testbed.host("beta").power_off();
    cluster.unblock_tasks(&HOSTS);
    run_titan(&cluster, &["attach"]).assert_exit_code(0);
    let read_work_file = |name: &str| std::fs::read(cluster.testbed.client().work_dir().join(name)).unwrap();
    assert!(read_work_file(local_file) == read_work_file(remote_file));
    // The batch's files remain on beta until the host is back and `titan clean` removes them.
    cluster.testbed.host("beta").power_on();
    run_titan(&cluster, &["clean"]).assert_exit_code(0);
    cluster.assert_no_leftovers_except_client_files(SIGKILL_CLEANUP_TIMEOUT);
}
