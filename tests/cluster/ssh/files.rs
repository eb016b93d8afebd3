//! Tests for file transfer over SSH: outputs match a local run, inputs are uploaded once and cached across batches, and
//! no temporary files remain.

use std::os::unix::fs::PermissionsExt;

use super::{ClusterFileBuilder, EXIT_USAGE_ERROR, NO_FAULTS, run_map, run_titan, start_cluster};
use titan_tests::test_cluster::CLEANUP_TIMEOUT;

const HOSTS: [&str; 3] = ["alpha", "beta", "gamma"];

#[test]
fn output_files_from_three_hosts_match_local_run() {
    let Some(cluster) = start_cluster(3) else { return };
    // The space and the apostrophe test the quoting of file names.
    let input_paths: Vec<String> = (0..12).map(|number| format!("in/{number} it's.txt")).collect();
    for input_path in &input_paths {
        cluster.write(input_path, &input_path.repeat(1_000));
    }
    let values = input_paths.iter().map(String::as_str);
    let script = "tr a-z A-Z < {} > out/{/}; cksum < out/{/}";
    let options = ["-k", "-i", "{}", "-o", "out/{/}", "-s", script, ":::"];
    let args: Vec<&str> = options.into_iter().chain(values).collect();
    let local_output = run_titan(&cluster, &[&["map", "--local"], &args[..]].concat()).assert_exit_code(0);
    let local_files = cluster.read_files_in("out");
    assert_eq!(local_files.len(), 12);
    std::fs::remove_dir_all(cluster.testbed.client().work_dir().join("out")).unwrap();
    assert_eq!(run_map(&cluster, &HOSTS, &args).assert_exit_code(0).stdout_text(), local_output.stdout_text());
    assert_eq!(cluster.read_files_in("out"), local_files);
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}

#[test]
fn input_is_uploaded_once_and_cached_across_batches() {
    let Some(cluster) = start_cluster(1) else { return };
    cluster.write("data", &"0123456789abcdef".repeat(1 << 16));
    // Two batches of three tasks use the same file, which must result in one entry in the host's cache (`blobs`).
    // `-n0` runs one task per value without appending the value to the command.
    let args = ["-n0", "--base", "data", "-i", "data", "wc", "-c", "data", ":::", "1", "2", "3"];
    for _ in 0..2 {
        assert_eq!(run_map(&cluster, &["alpha"], &args).assert_exit_code(0).stdout_text(), "1048576 data\n".repeat(3));
        let count_output = cluster.testbed.host("alpha").exec("ls /home/worker/.cache/titan/blobs/?? | wc -l");
        assert_eq!(String::from_utf8_lossy(&count_output.stdout).trim(), "1");
    }
    // Titan must detect a corrupted cache entry and upload the file again.
    let corruption_script = "for f in /home/worker/.cache/titan/blobs/??/*; do printf X | dd of=$f conv=notrunc; done";
    cluster.testbed.exec("alpha", corruption_script);
    let args = ["-n0", "-i", "data", "head", "-c", "4", "data", ":::", "1"];
    assert_eq!(run_map(&cluster, &["alpha"], &args).assert_exit_code(0).stdout_text(), "0123");
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}

#[test]
fn undeclared_input_is_reported_before_tasks_start() {
    let Some(cluster) = start_cluster(1) else { return };
    cluster.write("a.mov", "x");
    let script_path = cluster.write("x.sh", "#!/bin/sh\ncat \"$1\"\n");
    std::fs::set_permissions(&script_path, PermissionsExt::from_mode(0o755)).unwrap();
    let map_on_alpha = |args: &[&str]| run_map(&cluster, &["alpha"], args);
    let common_message = "is a local file, but tasks run on alpha: add";
    // Both a value and a program are rejected if they name a local file that would not be uploaded.
    map_on_alpha(&["cat", ":::", "a.mov"])
        .assert_exit_code(EXIT_USAGE_ERROR)
        .assert_stderr_contains(&format!("'a.mov' {common_message} -i {{}} to upload the file, or --sync"));
    map_on_alpha(&["-i", "{}", "./x.sh", ":::", "a.mov"])
        .assert_exit_code(EXIT_USAGE_ERROR)
        .assert_stderr_contains(&format!("'./x.sh' {common_message} --base ./x.sh"));
    // The batch runs once both files are declared, or if `--no-stage-check` disables the check.
    assert_eq!(
        map_on_alpha(&["-i", "{}", "--base", "./x.sh", "./x.sh", ":::", "a.mov"]).assert_exit_code(0).stdout_text(),
        "x"
    );
    assert_eq!(
        map_on_alpha(&["--no-stage-check", "echo", ":::", "a.mov"]).assert_exit_code(0).stdout_text(),
        "a.mov\n"
    );
    cluster.assert_no_leftovers(CLEANUP_TIMEOUT);
}

#[test]
fn full_disk_reassigns_tasks_or_fails_without_other_hosts() {
    let Some(cluster) = start_cluster(2) else { return };
    cluster.write("large", &"x".repeat(8 << 20));
    // The 8 MiB input does not fit in alpha's 1 MiB `/tmp`, so it uses another directory unless `scratch` is set.
    cluster.testbed.host("alpha").exec("mount -t tmpfs -o size=1m none /tmp");
    let args = ["-n0", "-j1", "-i", "large", "-s", "echo $TITAN_HOST", ":::", "1", "2", "3", "4"];
    assert_eq!(run_map(&cluster, &["alpha"], &args).assert_exit_code(0).stdout_text(), "alpha\n".repeat(4));
    let alpha = || ClusterFileBuilder::new().host_with_setting("alpha", NO_FAULTS, "scratch = '/tmp'");
    let run_on = |hosts: ClusterFileBuilder| {
        let path = cluster.write_cluster_file(&hosts);
        run_titan(&cluster, &[&["map", "--cluster", path.to_str().unwrap()], &args[..]].concat())
    };
    assert_eq!(run_on(alpha().host("beta", NO_FAULTS)).assert_exit_code(0).stdout_text(), "beta\n".repeat(4));
    run_on(alpha())
        .assert_exit_code(1)
        .assert_stderr_contains("No space left on device")
        .assert_stderr_contains("scratch");
}
