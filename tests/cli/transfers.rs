//! Tests that only the data which a host lacks is sent to it, and only the data which this machine lacks is downloaded.

use std::fs;

use serde_json::Value;
use titan_tests::test_env::TestEnv;
use titan_tests::test_env::shell_hosts::write_shell_cluster;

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
