//! Tests that `--reuse` takes over the results of the batches that 0.5.0 stored.

use titan_tests::test_env::TestEnv;

use super::run_release;

const BATCH_FILE: &str = r#"
[[job]]
name = "declared"
array = { n = [1, 2] }
inputs = ["in{n}"]
shell = "echo declared{n}; cp in{n} out{n}"
outputs = ["out{n}"]

[[job]]
name = "synced"
sync = true
after = ["declared"]
shell = "echo synced; cat out1 > all"
outputs = ["all"]

[[job]]
name = "undeclared"
after = ["synced"]
shell = "sh script"
"#;

#[test]
fn results_are_reused_until_their_inputs_change() {
    let env = TestEnv::new();
    for (path, text) in [("b.toml", BATCH_FILE), ("in1", "1"), ("in2", "2"), ("script", "echo undeclared")] {
        env.write(path, text);
    }
    run_release(&env, "0.5.0", "batch b.toml");
    // Only the last job runs in the project, and needs `reuse`. The release ran scripts in `sh`.
    env.write("b.toml", format!("{BATCH_FILE}reuse = true\n[defaults]\ninterpreter = 'sh'\n"));
    let rerun = || env.run_titan("batch --reuse b.toml").assert_exit_code(0).stdout_text();
    env.run_titan("clean --force").assert_exit_code(0);
    assert_eq!([rerun(), rerun()], ["", ""]);
    env.write("in2", "changed");
    assert_eq!(rerun(), "declared2\nsynced\nundeclared\n");
}
