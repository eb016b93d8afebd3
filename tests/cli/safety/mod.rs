//! Tests that under default options, nothing runs twice, leaks or is deleted.

mod credentials;
mod only_copies;
mod single_runs;

use titan_tests::test_env::TestEnv;
use titan_tests::test_env::shell_hosts::write_shell_cluster;

fn env_with_hosts(host_names: &[&str]) -> TestEnv {
    let env = TestEnv::new();
    write_shell_cluster(&env, host_names, /* slots */ 2);
    env
}

/// Writes the batch file `b.toml`, replacing `{here}` with the working directory.
fn write_batch_file(env: &TestEnv, text: &str) {
    env.write("b.toml", text.replace("{here}", env.path("").to_str().unwrap().trim_end_matches('/')));
}
