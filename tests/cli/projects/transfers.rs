//! Tests that only the data which a host lacks is sent to it, and only the data which this machine lacks is downloaded.

use std::fs;

use rustix::process::Signal;
use serde_json::Value;
use titan_tests::test_env::batches::{kill_titan, spawn_titan};
use titan_tests::test_env::shell_hosts::{wait_for_status, write_shell_cluster};
use titan_tests::test_env::{TestEnv, WAIT_TIMEOUT};
use titan_tests::testbed::wait_until;

const INPUT_BYTES: u64 = 2_000_000;
/// The traffic of a batch whose inputs the host has, apart from a small edit.
const MAX_DELTA_BYTES: u64 = 300_000;

fn env_with_input() -> TestEnv {
    let env = TestEnv::new();
    write_shell_cluster(&env, &["alpha"], /* slots */ 1);
    env.run_sh(&format!("head -c {INPUT_BYTES} /dev/urandom >data")).assert_exit_code(0);
    env
}

/// Runs a map that must print the checksum of `data`. Returns the bytes that this machine has sent for it.
fn sent_bytes(env: &TestEnv, options: &str) -> u64 {
    let map = format!("$titan map --cluster c.toml {options} -s 'cksum <{{}}' ::: data");
    let expected = env.run_sh("cksum <data").stdout_text();
    if !options.contains("--detach") {
        let objects = env.run_sh(&map.replace(" -s ", " --json -s ")).assert_exit_code(0).stdout_text();
        let [task, summary] = &objects.lines().map(|line| line.parse().unwrap()).collect::<Vec<Value>>()[..] else {
            panic!("{objects}")
        };
        assert_eq!(task["stdout"], expected);
        return summary["transfer"]["sent_bytes"].as_u64().unwrap()
            - summary["hosts"][0]["sent_bytes"].as_u64().unwrap();
    }
    // The host's stdin carries everything that this machine sends.
    let log = env.path("sent");
    let cluster = env.read_text("c.toml");
    let _ = fs::remove_file(&log);
    env.write("c.toml", cluster.replace("'sh']", &format!("'sh', '-c', 'tee -a {} | sh']", log.display())));
    assert_ne!(env.read_text("c.toml"), cluster);
    assert_eq!(env.run_sh(&format!("{map} >/dev/null && $titan attach")).assert_exit_code(0).stdout_text(), expected);
    env.write("c.toml", cluster);
    env.wait_for_cleanup();
    fs::metadata(log).unwrap().len()
}

#[test]
fn edited_input_is_sent_as_a_delta_in_every_mode() {
    let env = env_with_input();
    assert!(sent_bytes(&env, "-i {}") > INPUT_BYTES);
    for options in ["-i {}", "--base data", "-i {} --detach", "--base data --detach", "-i {}"] {
        env.run_sh("{ head -c 1000000 data; date +%N; tail -c +1000001 data; } >new && mv new data")
            .assert_exit_code(0);
        let bytes = sent_bytes(&env, options);
        assert!(bytes < MAX_DELTA_BYTES, "{options}: {bytes}");
    }
}

#[test]
fn long_list_of_unchanged_inputs_is_not_sent_again() {
    let env = env_with_input();
    env.run_sh("mkdir many && cd many && seq 1200 | xargs touch").assert_exit_code(0);
    sent_bytes(&env, "--base many -i {}");
    let bytes = sent_bytes(&env, "--base many -i {}");
    assert!(bytes < 20_000, "{bytes}");
}

/// Returns an environment whose host has the executables, and whose link stalls halfway through `data` until the gate
/// opens. In `pipeline`, `stall` stands for the link.
fn env_with_stalling_link(pipeline: &str) -> TestEnv {
    let env = env_with_input();
    env.run_sh("$titan map --cluster c.toml --detach true ::: 1 && $titan attach").assert_exit_code(0);
    let (half_bytes, gate) = (INPUT_BYTES / 2, env.gate_path());
    let wait_for_gate =
        format!("while [ \"$(wc -c <$log)\" = {half_bytes} ] && [ ! -e {gate:?} ]; do sleep 0.05; done");
    let stall = format!(
        "log=$(mktemp -p {:?}); stdbuf -o0 head -c {half_bytes} | tee $log; {wait_for_gate}; cat",
        env.path("")
    );
    env.write("link", format!("stall() {{ {stall}; }}\n{pipeline}\n"));
    let cluster = env.read_text("c.toml");
    env.write("c.toml", cluster.replace("'sh']", &format!("'sh', '{}']", env.path("link").display())));
    env
}

#[test]
fn upload_of_detached_batch_is_shown_in_status_and_events() {
    let env = env_with_stalling_link("stall | sh");
    let mut process = spawn_titan(&env, "$titan map --cluster c.toml --detach --progress json -i {} cksum ::: data");
    let status = wait_for_status(&env, "the upload is shown", |status| !status["upload"].is_null());
    assert!(status["upload"]["total_bytes"].as_u64().unwrap() >= INPUT_BYTES, "{status}");
    process.wait_for_stderr(r#""type":"transfer""#);
    env.unblock_tasks();
    process.wait().assert_exit_code(0).assert_stderr_contains("sent 1.9 MiB to alpha in ");
    assert!(env.run_sh("$titan status --json").single_json_object()["upload"].is_null());
    env.run_sh("$titan attach").assert_exit_code(0);
}

#[test]
fn cancel_stops_upload_of_detached_batch() {
    let env = env_with_stalling_link("stall | sh");
    let process = spawn_titan(&env, "$titan map --cluster c.toml --detach -i {} cksum ::: data");
    let status = wait_for_status(&env, "the upload is shown", |status| !status["upload"].is_null());
    env.run_sh(&format!("$titan cancel {}", status["batch"]))
        .assert_exit_code(0)
        .assert_stderr_excludes("cannot reach");
    env.unblock_tasks();
    process.wait().assert_exit_code(1).assert_stderr_contains("was cancelled before it was detached");
    let status = env.run_sh("$titan status --json").single_json_object();
    assert_eq!((&status["state"], &status["tasks"]["completed"]), (&"CANCELLED".into(), &0.into()), "{status}");
}

#[test]
fn interrupted_upload_of_detached_batch_continues_with_suggested_command() {
    let env = env_with_stalling_link("stall | sh");
    let mut process = spawn_titan(&env, "$titan map --cluster c.toml --detach -i {} cksum ::: data");
    wait_for_status(&env, "the upload is shown", |status| !status["upload"].is_null());
    process.send_signal(Signal::INT);
    process.wait().assert_exit_code(130).assert_stderr_contains("start the batch with: titan detach ");
    env.unblock_tasks();
    let output = env.run_sh("$titan detach >/dev/null && $titan attach").assert_exit_code(0);
    assert_eq!(output.stdout_text(), env.run_sh("cksum data").stdout_text());
}

#[test]
fn repeated_command_continues_the_upload_of_a_killed_one() {
    for options in ["-i {}", "-i {} --detach"] {
        let env = env_with_stalling_link("stall | sh");
        let map = format!("$titan map --cluster c.toml {options} cksum ::: data");
        let process = spawn_titan(&env, &map);
        let find_partial_file = format!("find ~/.cache/titan -path '*/.incoming-*' -size +{}c", INPUT_BYTES * 2 / 5);
        wait_until(WAIT_TIMEOUT, "the upload has stalled", || !env.run_sh(&find_partial_file).stdout.is_empty());
        kill_titan(process);
        // The first batch's process on the host notices nothing, because its link still stalls.
        write_shell_cluster(&env, &["alpha"], /* slots */ 1);
        let cluster = env.read_text("c.toml");
        env.write(
            "c.toml",
            cluster.replace("'sh']", &format!("'sh', '-c', 'tee -a {} | sh']", env.path("sent").display())),
        );
        let attach = if options.contains("--detach") { ">/dev/null && $titan attach" } else { "" };
        let output = env.run_sh(&format!("{map} {attach}")).assert_exit_code(0);
        assert_eq!(output.stdout_text(), env.run_sh("cksum data").stdout_text());
        let bytes = env.read("sent").len() as u64;
        assert!(bytes < INPUT_BYTES * 3 / 4, "{options}: {bytes}");
        env.unblock_tasks();
    }
}

#[test]
fn connection_lost_during_agent_upload_is_not_blamed_on_the_shell() {
    let env = TestEnv::new();
    // The first line from the script requests the agent.
    env.write("c.toml", "[[host]]\ncommand = ['sh', '-c', 'exec 3<&0; sh <&3 2>/dev/null | sed /want/q &']");
    let output = env.run_sh("$titan map --cluster c.toml true ::: 1").assert_exit_code(3);
    output.assert_stderr_contains("the connection closed unexpectedly");
}

#[test]
fn download_of_detached_batch_is_shown_in_status() {
    let env = env_with_stalling_link("sh | stall");
    env.run_sh("$titan map --cluster c.toml --detach -i {} -o copy -s 'cp {} copy' ::: data").assert_exit_code(0);
    wait_for_status(&env, "the task has completed", |status| status["tasks"]["completed"] == 1);
    let process = spawn_titan(&env, "$titan attach");
    let status = wait_for_status(&env, "the download is shown", |status| !status["download"].is_null());
    assert!(status["download"]["bytes"].as_u64().unwrap() < INPUT_BYTES, "{status}");
    env.unblock_tasks();
    process.wait().assert_exit_code(0);
    env.run_sh("cmp data copy").assert_exit_code(0);
}
