//! Tests that credentials reach neither hosts nor reports, unless the user names them.

use titan_tests::python_package::activation_script;
use titan_tests::test_env::TestEnv;

use super::{env_with_hosts, write_batch_file};

const PRIVATE_KEY: &str = "-----BEGIN OPENSSH PRIVATE KEY-----\ncanary\n";
const LIST_FILES: &str = "--cluster c.toml --sync -n0 -s 'cat .env deploy 2>/dev/null; true'";

#[track_caller]
fn assert_hosts_have_no_canary(env: &TestEnv) {
    env.wait_for_cleanup();
    assert_eq!(env.run_sh("grep -rl canary ~/.cache --exclude='agent-*'").stdout_text(), "");
}

#[test]
fn sync_stops_at_credentials() {
    let env = env_with_hosts(&["alpha"]);
    env.write(".env", "TOKEN=canary\n");
    env.write("deploy", PRIVATE_KEY);
    write_batch_file(&env, "[[job]]\nname = 'a'\nsync = true\nshell = 'true'\n");
    for command in [
        &format!("map {LIST_FILES} ::: 1"),
        &format!("map --detach {LIST_FILES} ::: 1"),
        "batch --cluster c.toml b.toml",
    ] {
        let output = env.run_sh(&format!("$titan {command}")).assert_exit_code(2);
        output.assert_stderr_contains(".env").assert_stderr_contains("deploy");
        output.assert_stderr_contains("--base").assert_stderr_contains("--exclude");
    }
    assert_hosts_have_no_canary(&env);
}

#[test]
fn credentials_are_sent_or_left_out_on_request() {
    let secret = "TOKEN=canary\n";
    for (preparation, options, expected) in [
        ("true", "--base .env", secret),
        ("true", "-i .env", secret),
        ("git init -q; git add .env", "", secret),
        ("true", "--exclude .env", ""),
        ("echo .env > .gitignore", "", ""),
    ] {
        let env = env_with_hosts(&["alpha"]);
        env.write(".env", secret);
        let output = env.run_sh(&format!("{preparation}; $titan map {options} {LIST_FILES} ::: 1"));
        assert_eq!(output.assert_exit_code(0).stdout_text(), expected, "{preparation} {options}");
    }
}

#[test]
fn sync_refuses_the_home_directory_unless_all_hosts_are_local() {
    let env = env_with_hosts(&["alpha"]);
    for directory in ["~", "~/.."] {
        let command = format!("cluster=$PWD/c.toml; cd {directory}; $titan map --cluster $cluster --sync true ::: 1");
        env.run_sh(&command).assert_exit_code(2).assert_stderr_contains("your home directory");
    }
    let output = env.run_sh("cd; echo TOKEN=1 > .env; $titan map --local --sync cat ::: .env").assert_exit_code(0);
    assert_eq!(output.stdout_text(), "TOKEN=1\n");
}

#[test]
fn check_fails_at_credentials_like_a_run() {
    let env = env_with_hosts(&["alpha"]);
    env.write(".env", "TOKEN=canary\n");
    write_batch_file(&env, "[[job]]\nname = 'a'\nshell = 'true'\nsync = true\n");
    env.run_titan("batch --check --cluster c.toml b.toml").assert_exit_code(2).assert_stderr_contains(".env");
}

#[test]
fn local_batch_is_checked_when_a_resume_gives_it_a_remote_host() {
    let env = env_with_hosts(&["alpha"]);
    env.write(".env", "TOKEN=canary\n");
    env.run_titan("map --local --sync false ::: 1").assert_exit_code(1);
    env.run_titan("resume --retry-failed --cluster c.toml").assert_exit_code(2).assert_stderr_contains(".env");
}

#[test]
fn snapshot_of_a_local_batch_does_not_send_credentials_that_were_removed_since() {
    let env = env_with_hosts(&["alpha"]);
    env.write(".env", "TOKEN=canary\n");
    env.write("notes", PRIVATE_KEY);
    env.write("named.p12", "certificate");
    env.run_titan("map --local --sync --base named.p12 test -e ::: ready").assert_exit_code(1);
    env.run_sh("rm .env; echo nothing > notes; touch ready").assert_exit_code(0);
    let output = env.run_titan("resume --retry-failed --inputs old --cluster c.toml").assert_exit_code(2);
    output.assert_stderr_contains(".env").assert_stderr_contains("notes").assert_stderr_excludes("named.p12");
    env.run_titan("resume --retry-failed --cluster c.toml").assert_exit_code(0);
    assert_hosts_have_no_canary(&env);
}

#[test]
fn executor_in_the_home_directory_sends_only_what_it_has_imported() {
    let Some(activate) = activation_script() else { return };
    let env = env_with_hosts(&["alpha"]);
    let program = "import os, sys, helper\nfrom titan_batch import Executor\n\
        def call(): return helper.VALUE, sorted(name for name in os.listdir() if name.endswith(('.py', '.ssh', '.txt')))\n\
        with Executor(cluster=sys.argv[1], venv=False, options=['--env', 'PATH']) as executor:\n    \
            print(executor.submit(call).result())\n";
    env.write("main.py", program);
    env.write("key", PRIVATE_KEY);
    let script = format!(
        "{activate}; cluster=$PWD/c.toml; mkdir ~/.ssh; mv key ~/.ssh/id_ed25519; mv main.py ~; cd
        echo 'VALUE = 7' > helper.py; echo '# canary' > unused.py; echo canary > diary.txt; python3 main.py $cluster"
    );
    assert_eq!(env.run_sh(&script).assert_exit_code(0).stdout_text(), "(7, ['helper.py', 'main.py'])\n");
    assert_hosts_have_no_canary(&env);
}

#[test]
fn reports_and_listings_hide_setup_and_private_variables() {
    let job = "[[job]]\nname = 'get'\nenv = { TOKEN = '{token}' }\nshell = 'false {size}'\n";
    for (command, shown) in [
        ("batch b.toml --set token=canary --set size=large", "size=large"),
        ("map --setup 'export TOKEN=canary' --env KEY=canary false ::: large", "large"),
    ] {
        let env = TestEnv::new();
        write_batch_file(&env, &format!("[vars]\ntoken = ''\nsize = ''\n{job}"));
        env.run_sh(&format!("$titan {command}")).assert_exit_code(1).assert_stderr_excludes("canary");
        for view in ["report -o -", "batches", "batches --json", "status", "status --json", "export --json", "logs"] {
            let output = env.run_titan(view);
            assert!(!output.stdout_text().contains("canary"), "titan {view} after titan {command}");
            output.assert_stderr_excludes("canary");
        }
        assert!(env.run_titan("batches --json").stdout_text().contains(shown));
    }
}
