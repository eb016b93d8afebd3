//! Tests that a command runs again only if the user allows it.

use std::fs;

use titan_tests::test_env::batches::{kill_titan, latest_batch_dir, latest_batch_id, spawn_titan};
use titan_tests::test_env::shell_hosts::{wait_for_status, wait_for_task_counts};
use titan_tests::test_env::{TestEnv, TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::{Signal, wait_until};

use super::{env_with_hosts, write_batch_file};

const IDLE_SERVICE: &str = "[[service]]\nname = 'db'\nshell = 'exec sleep 1000'\n";

fn count_starts(env: &TestEnv) -> usize {
    fs::read_to_string(env.path("starts")).unwrap_or_default().lines().count()
}

#[test]
fn slow_command_gets_a_second_attempt_only_with_rerun_anytime() {
    let env = env_with_hosts(&["alpha", "beta"]);
    // The slow task of `allowed` starts after the others, and its second attempt ends them all. By then, the others
    // have been stragglers for longer, with idle slots on both hosts.
    let job = |name: &str, policy: &str| {
        let script = format!(
            "echo > {name}{{n}}; test {{n}} = 1 || exit 0; echo {name} >> {{here}}/starts; \
             test $(grep -c allowed {{here}}/starts) != 2 || touch {{here}}/end; \
             until test -e {{here}}/end; do sleep 0.05; done"
        );
        format!(
            "[[job]]\nname = '{name}'\narray = {{ n = {{ range = [1, 6] }} }}\noutputs = ['{name}{{n}}']\nshell = '{script}'\n{policy}\n"
        )
    };
    let jobs = [job("default", ""), job("idempotent", "idempotent = true"), job("allowed", "rerun = 'anytime'")];
    write_batch_file(&env, &jobs.concat());
    env.write("c.toml", env.read_text("c.toml").replace("speculate = 'off'", "").replace("slots = 2", "slots = 4"));
    env.run_titan("batch --cluster c.toml b.toml").assert_exit_code(0);
    assert_eq!(env.run_sh("sort starts").stdout_text(), "allowed\nallowed\ndefault\nidempotent\n");
}

/// Starts a batch file whose task blocks. `output` is the task's output, and may use the variable `rate`.
fn start_blocked_batch_file(env: &TestEnv, output: &str) -> TestProcess {
    let script = format!("echo >> {{here}}/starts; test {{rate}} != 1 || {}; echo > {output}", env.blocking_script());
    let job = format!("[[job]]\nname = 'fit'\nshell = '{script}'\noutputs = ['{output}']\n");
    write_batch_file(env, &format!("[vars]\nrate = 1\n{job}"));
    let titan = spawn_titan(env, "$titan batch b.toml");
    wait_until(WAIT_TIMEOUT, "the task has started", || count_starts(env) == 1);
    titan
}

#[test]
fn second_run_with_the_same_variables_is_refused() {
    let env = TestEnv::new();
    let titan = start_blocked_batch_file(&env, "result{rate}");
    let error = format!("batch {} is already running b.toml with the same variables", latest_batch_id(&env));
    for options in ["", "--reuse", "--set rate=1", "--detach"] {
        env.run_titan(&format!("batch b.toml {options}")).assert_exit_code(2).assert_stderr_contains(&error);
    }
    for options in ["--check", "--dry-run", "--set rate=2"] {
        env.run_titan(&format!("batch b.toml {options}")).assert_exit_code(0);
    }
    env.unblock_tasks();
    titan.wait().assert_exit_code(0);
    assert_eq!(count_starts(&env), 2);
    env.run_titan("batch b.toml").assert_exit_code(0);
}

#[test]
fn second_run_with_the_same_outputs_is_refused() {
    let env = TestEnv::new();
    let titan = start_blocked_batch_file(&env, "result");
    for options in ["--set rate=2", "--env MODE=fast"] {
        let output = env.run_titan(&format!("batch b.toml {options}")).assert_exit_code(2);
        output.assert_stderr_contains("is already running b.toml with the same output result");
    }
    env.unblock_tasks();
    titan.wait().assert_exit_code(0);
    assert_eq!(count_starts(&env), 1);
}

#[test]
fn killed_run_counts_as_running_until_it_is_cancelled() {
    let env = TestEnv::new();
    let titan = start_blocked_batch_file(&env, "result");
    wait_for_task_counts(&env, 0, 1);
    kill_titan(titan);
    let output = env.run_titan("batch b.toml").assert_exit_code(2);
    output.assert_stderr_contains("its tasks may still be running");
    env.run_hint(&output.hint("titan cancel")).assert_exit_code(0);
    env.unblock_tasks();
    env.run_titan("batch b.toml").assert_exit_code(0);
}

#[test]
fn killed_run_does_not_count_after_its_lease() {
    let env = TestEnv::new();
    kill_titan(start_blocked_batch_file(&env, "result"));
    env.unblock_tasks();
    env.run_sh(&format!("find {} -exec touch -d yesterday {{}} +", latest_batch_dir(&env).display()))
        .assert_exit_code(0);
    env.run_titan("batch b.toml").assert_exit_code(0);
}

#[test]
fn run_that_could_not_write_an_output_does_not_count_as_running() {
    let env = TestEnv::new();
    write_batch_file(&env, "[[job]]\nname = 'a'\nshell = 'echo > out'\noutputs = ['out']\n");
    env.run_sh("mkdir -p out/occupied; $titan batch b.toml").assert_exit_code(4);
    env.run_sh("rm -r out; $titan batch b.toml").assert_exit_code(0);
}

#[test]
fn resume_is_refused_while_a_newer_run_is_running() {
    let env = TestEnv::new();
    let mut first_run = start_blocked_batch_file(&env, "result");
    let first_id = latest_batch_id(&env);
    first_run.send_signal(Signal::INT);
    first_run.wait().assert_exit_code(130);
    let second_run = spawn_titan(&env, "$titan batch b.toml");
    wait_until(WAIT_TIMEOUT, "the second run has started", || count_starts(&env) == 2);
    env.run_titan(&format!("resume {first_id}")).assert_exit_code(2).assert_stderr_contains("is already running");
    env.unblock_tasks();
    second_run.wait().assert_exit_code(0);
}

#[test]
fn job_log_is_not_resumed_after_its_values_have_moved() {
    let env = TestEnv::new();
    let run = |command: &str| env.run_sh(&format!("$titan map --joblog log --resume {command} ::: *.dat"));
    env.run_sh("touch a.dat c.dat");
    run("echo").assert_exit_code(0);
    env.write("d.dat", "");
    assert_eq!(run("echo corrected").assert_exit_code(0).stdout_text(), "corrected d.dat\n");
    env.write("b.dat", "");
    // Without the earlier batches, the log itself shows the values.
    for _ in ["with the batches", "without them"] {
        let output = run("echo").assert_exit_code(2);
        output.assert_stderr_contains("task 2 has other values: it was 'echo c.dat' and is now 'echo b.dat'");
        assert_eq!(output.stdout_text(), "");
        env.run_titan("clean --force").assert_exit_code(0);
    }
}

#[test]
fn only_an_id_selects_a_batch_of_another_directory() {
    let env = TestEnv::new();
    env.run_sh("mkdir old; cd old; $titan map -n0 -s 'echo >> ../starts; test -e ../fixed' ::: 1").assert_exit_code(1);
    let id = latest_batch_id(&env);
    env.write("fixed", "");
    for args in ["resume --retry-failed", "resume map --retry-failed", "retry 1 map", "cancel map", "clean map"] {
        let output = env.run_titan(args).assert_exit_code(2);
        output.assert_stderr_contains(&format!("{id} (map) in {}", env.path("old").display()));
    }
    env.run_titan("map true ::: 1").assert_exit_code(0);
    env.run_titan("resume --retry-failed").assert_stderr_contains(&id);
    assert_eq!(count_starts(&env), 1);
    env.run_titan(&format!("resume {id} --retry-failed")).assert_exit_code(0);
    assert_eq!(count_starts(&env), 2);
}

/// Returns a batch file whose service stores rows in its directory, and crashes once between `load` and `count`.
fn crashing_service_file(service_keys: &str) -> String {
    format!(
        r#"
[[service]]
name = "db"
shell = "touch rows; echo $PWD > {{here}}/place; until test -e {{here}}/crash; do sleep 0.02; done; rm {{here}}/place {{here}}/crash; exit 1"
ready = {{ shell = "test -s {{here}}/place" }}
{service_keys}
[[job]]
name = "load"
after = ["db"]
shell = "echo row >> $(cat {{here}}/place)/rows; echo >> {{here}}/starts"
[[job]]
name = "crash"
after = ["load"]
shell = "cd {{here}}; mkdir crashed || exit 0; touch crash; while test -e crash; do sleep 0.02; done"
[[job]]
name = "count"
after = ["crash", "db"]
retries = 100
shell = "wc -l < $(cat {{here}}/place)/rows"
"#
    )
}

#[test]
fn used_service_does_not_restart_empty() {
    let env = TestEnv::new();
    write_batch_file(&env, &crashing_service_file("workdir = '...'"));
    let output = env.run_titan("batch b.toml").assert_exit_code(1);
    output.assert_stderr_contains("stateful = true").assert_stderr_contains("stateful = false");
    assert_eq!(output.assert_stderr_excludes("titan resume").stdout_text(), "");
    // Only `stateful = true` would run `load` again.
    assert_eq!(env.run_titan("resume --retry-failed").assert_exit_code(1).stdout_text(), "");
    assert_eq!(count_starts(&env), 1);
}

#[test]
fn resume_restarts_a_service_unless_jobs_may_pass_data_through_it() {
    // `count` waits for `load` in both cases.
    for (load_dependencies, exit_code, expected_starts) in [("[]", 0, 2), ("['db']", 1, 1)] {
        let env = TestEnv::new();
        let script = format!("echo >> {{here}}/starts; test {{n}} = 1 || {}", env.blocking_script());
        let jobs = format!(
            "[[job]]\nname = 'load'\nafter = {load_dependencies}\nshell = 'true'\n\
             [[job]]\nname = 'count'\nafter = ['load', 'db']\narray = {{ n = [1, 2] }}\nshell = '{script}'\n"
        );
        write_batch_file(&env, &format!("{IDLE_SERVICE}{jobs}"));
        let mut titan = spawn_titan(&env, "$titan batch -j1 b.toml");
        wait_until(WAIT_TIMEOUT, "the last task has started", || count_starts(&env) == 2);
        wait_for_status(&env, "the others have completed", |status| status["tasks"]["completed"] == 2);
        titan.send_signal(Signal::INT);
        titan.wait().assert_exit_code(130);
        env.unblock_tasks();
        env.run_titan("resume").assert_exit_code(exit_code);
        assert_eq!(count_starts(&env) - 1, expected_starts);
    }
}

#[test]
fn reuse_does_not_skip_tasks_that_may_pass_data_through_a_service() {
    let env = TestEnv::new();
    let run = |service_keys: &str, report_script: &str| {
        let jobs = format!(
            "[[job]]\nname = 'load'\nreuse = true\nafter = ['db']\nshell = 'echo load'\n\
             [[job]]\nname = 'report'\nreuse = true\nafter = ['load', 'db']\nshell = '{report_script}'\n"
        );
        write_batch_file(&env, &format!("{IDLE_SERVICE}{service_keys}\n{jobs}"));
        env.run_titan("batch --reuse b.toml").assert_exit_code(0)
    };
    run("", "echo first");
    assert_eq!(run("", "echo second").assert_stderr_contains("stateful = false").stdout_text(), "load\nsecond\n");
    assert_eq!(run("stateful = false", "echo third").stdout_text(), "third\n");
}

#[test]
fn reuse_names_the_service_that_keeps_every_task_out_of_the_record() {
    let env = TestEnv::new();
    let job = "[[job]]\nname = 'query'\nafter = ['db']\nshell = 'true'\n";
    write_batch_file(&env, &format!("{IDLE_SERVICE}stateful = true\n{job}"));
    for _ in 0..2 {
        let output = env.run_titan("batch --reuse b.toml").assert_exit_code(0);
        output.assert_stderr_contains("uses one that has state or inputs").assert_stderr_excludes("no record");
    }
}

#[test]
fn service_restarts_if_it_keeps_its_directory_or_has_no_state() {
    for (service_keys, expected) in [("workdir = '{here}'", "1\n"), ("workdir = '...'\nstateful = false", "0\n")] {
        let env = TestEnv::new();
        write_batch_file(&env, &crashing_service_file(service_keys));
        let output = env.run_titan("batch b.toml").assert_exit_code(0);
        assert!(output.stdout_text().ends_with(expected), "{service_keys}: {}", output.stdout_text());
    }
}
