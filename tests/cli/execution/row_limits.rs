//! Tests of cores, memory and timeouts that depend on the row, and of memory that grows.

use titan_tests::test_env::TestEnv;
use titan_tests::test_env::shell_hosts::write_shell_cluster;

/// Uses more than 30 MB. The attempts before the third wait to be killed for it.
const HUNGRY_SCRIPT: &str = "echo >> $0.starts; v=$(seq 4000000); test $(wc -l < $0.starts) -ge 3 || sleep 600; cat $1";

#[test]
fn rows_of_fan_out_get_their_own_limits_and_fail_alone() {
    let env = TestEnv::new();
    env.write("rows", "id,n,mem\na,1,100M\nhuge,1,900T\nempty,1,\nb,2,200M\n");
    env.write(
        "b.toml",
        "[[job]]\nname = 'list'\nshell = 'cp rows rows.csv'\ninputs = ['rows']\noutputs = ['rows.csv']
        [[job]]\nname = 'work'\narray = { row = { table = 'rows.csv', from = 'list' } }\ncpus = '{n}'\nmemory = '{mem}'
        shell = 'echo $OMP_NUM_THREADS > {id}'\noutputs = ['{id}']",
    );
    env.run_titan("batch --local=2 b.toml")
        .assert_exit_code(1)
        .assert_stderr_contains("no host meets the task's requirements")
        .assert_stderr_contains("invalid memory '' in row 3")
        .assert_stderr_contains("or a smaller --memory");
    assert_eq!(["a", "b"].map(|name| env.read_text(name)), ["1\n", "2\n"]);
    env.run_titan("resume --retry-failed --memory 100M").assert_exit_code(0);
    assert_eq!(["huge", "empty"].map(|name| env.read_text(name)), ["1\n", "1\n"]);
}

#[test]
fn invalid_value_is_usage_error_unless_it_is_streamed() {
    let env = TestEnv::new();
    env.write("sizes", "99M\nlots\n");
    env.run_titan("map --memory {} echo :::: sizes").assert_exit_code(2).assert_stderr_contains("'lots' in row 2");
    let output = env.run_sh("printf 'lots\n99M\n' | $titan map --memory {} echo").assert_exit_code(1);
    assert_eq!(output.assert_stderr_contains("'lots' in row 1").stdout_text(), "99M\n");
}

#[test]
fn dry_run_shows_limits_of_each_row() {
    TestEnv::new()
        .run_titan("map --dry-run --cpus {} --memory {}G,8G echo ::: 1 2")
        .assert_stderr_contains("task 2: 2 cores; memory 2.0 GiB, then 8.0 GiB");
}

#[test]
fn hint_doubles_timeout_of_failed_row() {
    let env = TestEnv::new();
    env.run_sh("$titan map --timeout {1} -s 'test -e {2} || sleep 600' ::: 1h 600ms :::+ . file")
        .assert_exit_code(1)
        .assert_stderr_contains("resume --retry-failed --timeout 2s ");
    env.run_titan("resume").assert_stderr_contains("resume --retry-failed --timeout 2s ");
    let status = env.run_titan("status --json").single_json_object();
    assert!(status["resume_command"].as_str().unwrap().contains("resume --retry-failed --timeout 2s "), "{status}");
    env.write("file", "");
    env.run_titan("resume --retry-failed --timeout 1h").assert_exit_code(0);
}

#[test]
fn hint_does_not_lower_limit_of_another_failed_row() {
    TestEnv::new()
        .run_sh("$titan map --timeout {1} -s 'test {2} = slow && sleep 600' ::: 1h 600ms :::+ broken slow")
        .assert_exit_code(1)
        .assert_stderr_contains("resume --retry-failed --timeout 3600s ");
}

#[test]
fn hint_does_not_lower_limit_of_row_that_has_not_started() {
    TestEnv::new()
        .run_sh("$titan map -j1 --halt now,fail=1 --timeout {} -s 'sleep 600; : {}' ::: 600ms 1m 1m 1m 1h")
        .assert_exit_code(1)
        .assert_stderr_contains("resume --retry-failed --timeout 3600s ");
}

#[test]
fn hint_suggests_no_more_memory_than_largest_host_has() {
    let env = TestEnv::new();
    env.write("c.toml", "[[host]]\nname = 'a'\ncommand = ['sh']\nmemory = '100MiB'");
    // Holds a little more than its argument in MiB.
    env.write("hungry", "dd if=/dev/zero bs=${1}M count=1 | sleep 600");
    env.run_titan("map --cluster c.toml --base hungry --memory 60M sh hungry ::: 70")
        .assert_exit_code(1)
        .assert_stderr_contains("retry failed tasks with: titan resume --retry-failed --memory 100M ");
    env.run_titan("map --cluster c.toml --base hungry --memory 100M sh hungry ::: 110")
        .assert_exit_code(1)
        .assert_stderr_contains("no host has enough memory; add --hosts")
        .assert_stderr_excludes("retry failed tasks with");
}

#[test]
fn hints_cover_both_failed_and_oversized_rows() {
    TestEnv::new()
        .run_titan("map --memory {} false ::: 99M 900T")
        .assert_exit_code(1)
        .assert_stderr_contains("retry failed tasks with")
        .assert_stderr_contains("for tasks that fit no host, request less");
}

#[test]
fn hint_for_service_that_exceeds_its_memory_names_batch_file() {
    let env = TestEnv::new();
    env.write(
        "b.toml",
        "[[service]]\nname = 'db'\nmemory = '10M'\nshell = 'dd if=/dev/zero bs=30M count=1 | sleep 600'\nready = { command = ['false'] }
        restart = 0\n[[job]]\nname = 'work'\nafter = ['db']\nshell = 'true'",
    );
    env.run_titan("batch b.toml").assert_exit_code(1).assert_stderr_contains("raise the memory of service db");
}

#[test]
fn memory_grows_without_retries_and_survives_resume() {
    let env = TestEnv::new();
    env.write("hungry", HUNGRY_SCRIPT);
    env.run_titan("map -v --memory 10M,15M,500M sh hungry ::: file")
        .assert_exit_code(1)
        .assert_stderr_count(2, "running it again with")
        .assert_stderr_contains("exit 1 (attempt 1 of 1)");
    env.write("file", "");
    env.run_titan("resume --retry-failed").assert_exit_code(0).assert_stderr_excludes("running it again");
    assert_eq!(env.run_titan("tasks --json").single_json_object()["attempts"], 4);
}

#[test]
fn peak_memory_of_killed_task_includes_its_children() {
    let env = TestEnv::new();
    env.write("hungry", HUNGRY_SCRIPT);
    env.run_sh("$titan map --memory 25M -s 'sh hungry {}; true' ::: file").assert_exit_code(1);
    let peak_bytes = env.run_titan("tasks --json").single_json_object()["max_rss"].as_u64().unwrap();
    assert!(peak_bytes >= 25_000_000, "{peak_bytes}");
}

#[test]
fn memory_grows_in_detached_batch() {
    let env = TestEnv::new();
    write_shell_cluster(&env, &["a"], 1);
    let script = env.write("hungry", HUNGRY_SCRIPT);
    let options = "--cluster c.toml --detach --no-stage-check --memory {},15M,500M";
    env.run_titan(&format!("map {options} sh {} /dev/null ::: 10M", script.display())).assert_exit_code(0);
    env.run_titan("attach").assert_exit_code(0).assert_stderr_contains("running it again with 15");
    assert_eq!(env.run_titan("tasks --json").single_json_object()["attempts"], 3);
}
