//! Tests of jobs with `local = true`.

use super::*;

const WORK: &str = "name = 'work' | array = { n = { range = [1, 6] } } | outputs = ['o/{n}'] \
    | shell = 'sleep 0.1; echo $TITAN_HOST > {outputs}'";
const LOAD: &str = "name = 'load' | local = true | inputs = [{ job = 'work' }] \
    | shell = 'test ! -e ~/broken; echo $(sort -u {inputs}) $TITAN_HOST'";

#[test]
fn local_machine_runs_only_the_local_job_unless_it_is_a_host() {
    let env = with_host(project("", &[WORK, LOAD]));
    assert_eq!([printed(&env, ON_HOST), printed(&env, "--local")], ["alpha localhost", "localhost localhost"]);
}

#[test]
fn retry_keeps_the_local_job_local_on_other_hosts() {
    let env = with_host(project("", &[WORK, LOAD]));
    for options in ["", ON_HOST] {
        sh(&env, "touch ~/broken");
        try_run(&env, ON_HOST).assert_exit_code(1);
        let output = sh(&env, &format!("rm ~/broken; $titan resume --retry-failed {options}"));
        assert_eq!(output.stdout_text(), "alpha localhost\n");
    }
}

#[test]
fn batch_ends_if_only_the_local_machine_is_left() {
    let env = project("", &[WORK, LOAD]);
    env.write("c.toml", "[[host]]\nname = 'far'\ncommand = ['false']\n");
    try_run(&env, ON_HOST).assert_exit_code(3).assert_stderr_contains("far");
    assert!(!env.path("o").exists());
}

#[test]
fn detach_refuses_a_job_that_needs_the_local_machine() {
    for keys in ["local = true", "where = 'name=localhost'"] {
        let env = with_host(project("", &[WORK, &format!("name = 'load' | shell = 'true' | {keys}")]));
        for option in ["--check", "--dry-run", "--fresh"] {
            let output = try_run(&env, &format!("{DETACHED} --hosts alpha,: {option}"));
            output.assert_exit_code(2).assert_stderr_contains("'load' needs the local machine");
        }
        assert!(!env.path("o").exists());
        run(&env, "--local --detach");
    }
}
