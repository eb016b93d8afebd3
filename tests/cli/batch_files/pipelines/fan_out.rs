//! Tests jobs whose rows are read from the outputs of another job.

use titan_tests::test_env::batches::{kill_titan, spawn_titan};
use titan_tests::test_env::shell_hosts::{THREE_HOSTS, kill_leader, wait_for_task_counts, write_shell_cluster};

use super::{printed, project, run, sorted_lines};

const VARS: &str = "[vars]\nn = 3";
const CUT: &str =
    "name = 'cut' | shell = 'mkdir -p parts; for i in $(seq {n}); do echo $i > parts/$i; done' | outputs = ['parts']";
const ENCODE: &str = "name = 'encode' | array = { part = { glob = 'parts/*', from = 'cut' } } | inputs = ['{part}'] | \
    shell = 'cp {part} done/{part/}' | outputs = ['done/{part/}']";
const JOIN: &str = "name = 'join' | inputs = [{ job = 'encode' }] | shell = 'echo $(cat done/*)'";

#[test]
fn rows_are_only_this_runs_outputs() {
    for cut_keys in ["", " | sync = true"] {
        let env = project(VARS, &[JOIN, ENCODE, &format!("{CUT}{cut_keys}")]);
        run(&env, "--check").assert_stderr_contains("2 tasks and more at run time (encode)");
        run(&env, "--dry-run").assert_stderr_contains("encode: tasks known at run time, after cut");
        assert_eq!(printed(&env, ""), "1 2 3");
        assert_eq!(printed(&env, "--set n=2"), "1 2");
        assert!(env.run_titan("tasks").stdout_text().contains("parts/2"));
        assert_eq!(printed(&env, "--only join"), "1 2");
        env.write("parts/3", "3\n");
        env.run_titan("clean --force --records").assert_exit_code(0);
        run(&env, "--only join").assert_stderr_contains("takes the 3 rows of 'encode' from the existing files");
    }
}

/// The jobs of a pipeline whose table is the variable `sheet`.
const SHEET_JOBS: [&str; 4] = [
    "name = 'list' | shell = 'test -z \"${BREAK:-}\" && printf {sheet} > s.csv' | outputs = ['s.csv']",
    "name = 'each' | array = { row = { table = 's.csv', from = 'list' } } | shell = 'echo {n} > o/{n}' | outputs = ['o/{n}']",
    "name = 'group' | array = { g = { job = 'each' } } | inputs = [{ job = 'each', by = ['g'] }] | shell = 'echo {g} $(cat o/*)'",
    "name = 'last' | after = ['group'] | shell = 'echo last'",
];
const SHEET_VARS: &str = r"vars = { sheet = 'n,g\n1,a\n2,b\n3,a\n' }";

#[test]
fn produced_table_can_be_joined_or_empty() {
    let env = project(SHEET_VARS, &SHEET_JOBS);
    assert_eq!(printed(&env, ""), "a 1 3,b 2,last");
    assert_eq!(printed(&env, "--set sheet=n,g"), "last");
    assert_eq!(env.run_titan("tasks --json").json_lines().len(), 2);
}

#[test]
fn invalid_rows_fail_their_job_and_cancel_its_dependents() {
    let env = project(SHEET_VARS, &SHEET_JOBS);
    for (sheet, error) in [(r"m,g\n1,a", "there is no column 'n'"), (r"n,g\n1", "s.csv, line 2")] {
        let output = env.run_sh(&format!("$titan batch b.toml --set 'sheet={sheet}'")).assert_exit_code(1);
        assert_eq!(output.assert_stderr_contains(error).stdout_text(), "");
    }
    let fixed = "name = 'fixed' | array = { g = ['a', 'c'] } | after = [{ job = 'each', by = ['g'] }] | shell = 'true'";
    let env = project(SHEET_VARS, &[SHEET_JOBS[0], SHEET_JOBS[1], fixed]);
    env.run_titan("batch b.toml")
        .assert_exit_code(1)
        .assert_stderr_contains("fixed:2 has g = 'c', but no task of 'each' does");
}

#[test]
fn retrying_the_producer_reads_the_rows() {
    let env = project(SHEET_VARS, &SHEET_JOBS);
    assert_eq!(env.run_sh("BREAK=1 $titan batch b.toml").assert_exit_code(1).stdout_text(), "");
    assert_eq!(sorted_lines(&env.run_titan("resume --retry-failed --new-env").assert_exit_code(0)), "a 1 3,b 2,last");
}

#[test]
fn resume_uses_the_logged_rows() {
    let wait = "name = 'wait' | array = { n = { lines = 'n', from = 'list' } } | shell = 'eval \"$WAIT\"; echo {n}'";
    let env = project("", &["name = 'list' | shell = 'seq 2 > n' | outputs = ['n']", wait]);
    env.write("wait.sh", env.blocking_script());
    let titan = spawn_titan(&env, "$titan batch b.toml -j 1 --env 'WAIT=. ./wait.sh'");
    wait_for_task_counts(&env, 1, 1);
    kill_titan(titan);
    env.write("n", "7\n8\n9\n");
    env.unblock_tasks();
    assert_eq!(env.run_titan("resume").assert_exit_code(0).stdout_text(), "1\n2\n");
}

#[test]
fn detached_batch_fans_out_after_a_failover_and_is_reusable() {
    let env = project(
        VARS,
        &[
            &CUT.replace("mkdir", ". ./wait.sh; mkdir").replace("outputs", "inputs = ['wait.sh'] | outputs"),
            ENCODE,
            JOIN,
        ],
    );
    env.write("wait.sh", env.blocking_script());
    write_shell_cluster(&env, &THREE_HOSTS, 1);
    env.run_titan("batch b.toml --cluster c.toml --detach").assert_exit_code(0);
    wait_for_task_counts(&env, 0, 1);
    kill_leader(&env);
    env.unblock_tasks();
    assert_eq!(env.run_titan("attach").assert_exit_code(0).stdout_text(), "1 2 3\n");
    assert_eq!(run(&env, "--reuse --json").single_json_object()["reused"], 5);
}

#[test]
fn detached_row_needs_a_file_that_was_uploaded_or_produced() {
    let read = "name = 'read' | array = { f = { lines = 'names', from = 'list' }, r = ['ref'] } | inputs = ['{f}', '{r}'] | shell = 'cat {f}'";
    let env =
        project("", &["name = 'list' | shell = 'echo ref > names; echo other >> names' | outputs = ['names']", read]);
    env.write("ref", "uploaded\n");
    env.write("other", "only local\n");
    write_shell_cluster(&env, &["a"], 1);
    env.run_titan("batch b.toml --cluster c.toml --detach").assert_exit_code(0);
    let output = env.run_titan("attach").assert_exit_code(1);
    assert_eq!(output.assert_stderr_contains("input 'other' was neither uploaded").stdout_text(), "uploaded\n");
}
