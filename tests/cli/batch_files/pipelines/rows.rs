//! Tests variables, tables, joins and globs.

use titan_tests::test_env::batches::task_states;

use super::{printed, project, run};

const ALIGN: &str = "name = 'align' | array = { row = { table = 's.csv' } } | outputs = ['a/{sample_id}.{lane}'] | \
    shell = 'test {lane} != bad && echo {sample_id}{lane} > a/{sample_id}.{lane}'";
const MERGE: &str = "name = 'merge' | array = { sample_id = { job = 'align' } } | \
    inputs = [{ job = 'align', by = ['sample_id'] }] | shell = 'echo $(cat a/*)'";

#[test]
fn group_gets_only_its_own_files_also_with_only() {
    let env = project("", &[MERGE, ALIGN]);
    env.write("s.csv", "Sample ID;Lane\nx;1\ny*;1\nx;2\nyy;3\n");
    assert_eq!(printed(&env, ""), "x1 x2,y*1,yy3");
    assert_eq!(printed(&env, "--only merge"), "x1 x2,y*1,yy3");
    assert_eq!(printed(&env, "--only merge:2"), "y*1");
}

#[test]
fn failure_cancels_only_its_group() {
    let env = project("", &[ALIGN, MERGE]);
    env.write("s.csv", "sample_id,lane\nx,1\ny,1\nx,bad\n");
    assert_eq!(env.run_titan("batch b.toml").assert_exit_code(1).stdout_text(), "y1\n");
    assert_eq!(task_states(&env).values().filter(|state| *state == "CANCELLED").count(), 1);
}

#[test]
fn variables_are_quoted_and_repeated_in_the_rerun_hint() {
    let env = project(
        "[vars]\nn = 1\ntext = 'plain'",
        &["name = 'a' | array = { i = { range = [1, '{n}'] } } | setup = 'export S={text}' | env = { E = '{i}' } | \
           shell = 'echo {i} {text} \"$S\" $E; test {i} != 2'"],
    );
    assert_eq!(printed(&env, "--env E=new"), "1 plain plain new");
    let output = env.run_sh("$titan batch b.toml --env E=e --set n=2 --set 'text=a  $b;'").assert_exit_code(1);
    let hint = output.hint("--only");
    assert_eq!(env.run_hint(&hint).assert_stderr_contains("hidden-value").stdout_text(), "");
    assert_eq!(env.run_hint(&hint.replace("<hidden-value>", "e")).stdout_text(), "2 a  $b; a  $b; e\n");
    env.run_titan("batch b.toml --set m=2").assert_exit_code(2).assert_stderr_contains("unknown variable 'm'");
}

#[test]
fn glob_with_a_trailing_slash_gives_directories() {
    let env = project(
        "",
        &["name = 'a' | array = { d = { glob = 'runs/*/' } } | inputs = ['{d}'] | shell = 'echo {d/} {d}*'"],
    );
    env.run_sh("mkdir -p runs/a runs/b; touch runs/a/in runs/b/in runs/notes").assert_exit_code(0);
    assert_eq!(printed(&env, ""), "a runs/a/in,b runs/b/in");
    run(&env, "--check").assert_stderr_contains("2 tasks, no errors");
}
