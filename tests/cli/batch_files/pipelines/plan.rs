//! Tests the options that change the plan of a rerun: `--force`, `--until`, `--only`, `--detach` and `reuse = false`.

use titan_tests::test_env::TestEnv;

use super::{ALL_MODES, DETACHED, predictions, printed, project, run, try_run, with_host};

/// Returns the chain `a`, `b`, `c` and the independent job `d`. `a` copies the first line of the file `in`.
fn chain(keys_of_a: &str) -> TestEnv {
    let env = project(
        "",
        &[
            &format!("name = 'a' | inputs = ['in'] | shell = 'echo a; head -1 in > A' | outputs = ['A'] | {keys_of_a}"),
            "name = 'b' | inputs = [{ job = 'a' }] | shell = 'echo b; cp A B' | outputs = ['B']",
            "name = 'c' | inputs = [{ job = 'b' }] | shell = 'echo c; cp B C' | outputs = ['C']",
            "name = 'd' | shell = 'echo d; touch D' | outputs = ['D']",
        ],
    );
    env.write("in", "1\n");
    with_host(env)
}

#[test]
fn run_names_the_cause_for_each_job_that_runs() {
    let env = chain("");
    run(&env, "");
    env.write("in", "2\n");
    run(&env, "--reuse")
        .assert_stderr_contains("running a: in has changed\n")
        .assert_stderr_contains("running b: A has changed\n")
        .assert_stderr_contains("running c: B has changed\n")
        .assert_stderr_count(3, "titan: running");
}

#[test]
fn force_runs_a_job_and_only_what_its_new_outputs_affect() {
    let env = chain("");
    run(&env, "");
    let expected = ["a: will run: --force names it", "b: depends on a", "c: depends on b", "d: reused"];
    assert_eq!(predictions(&env, "--force a"), expected);
    assert_eq!(["--force a", "--force b --force d"].map(|options| printed(&env, options)), ["a", "b,d"]);
    try_run(&env, "--force e").assert_exit_code(2).assert_stderr_contains("--force");
}

#[test]
fn job_that_is_never_reused_reruns_successors_only_if_its_outputs_change() {
    let env = chain("reuse = false");
    assert_eq!(["", "--reuse"].map(|options| printed(&env, options)), ["a,b,c,d", "a"]);
    assert_eq!(predictions(&env, "")[0], "a: will run: it has reuse = false");
}

#[test]
fn until_and_only_select_jobs() {
    for mode in ALL_MODES {
        let env = chain("");
        let outputs = ["--until b", "--reuse --until c --until d", "--only b --only d", "--reuse"]
            .map(|options| printed(&env, &format!("{mode} {options}")));
        assert_eq!(outputs, ["a,b", "c,d", "b,d", ""], "{mode}");
    }
}

#[test]
fn detached_rerun_runs_the_successors_of_each_task_that_runs() {
    let env = chain("");
    let options = format!("{DETACHED} --reuse");
    assert_eq!([printed(&env, &options), printed(&env, &options)], ["a,b,c,d", ""]);
    env.write("in", "1\nignored\n");
    let successor = "and a detached batch runs the successors of every task that runs";
    let expected = [
        "a: will run: in has changed".to_owned(),
        format!("b: will run: it waits for 'a', {successor}"),
        format!("c: will run: it waits for 'b', {successor}"),
        "d: reused".to_owned(),
    ];
    assert_eq!(predictions(&env, DETACHED), expected);
    assert_eq!(printed(&env, &options), "a,b,c");
    std::fs::remove_file(env.path("C")).unwrap();
    assert_eq!([printed(&env, &options), printed(&env, "--reuse")], ["c", ""]);
    assert_eq!(env.read_text("C"), "1\n");
}

#[test]
fn only_refuses_a_part_of_a_job_together_with_its_consumer() {
    let make = "name = 'a' | array = { n = [1, 2] } | shell = 'touch m/{n}.x' | outputs = ['m/{n}.*']";
    let env = project("", &[make, "name = 'b' | inputs = [{ job = 'a' }] | shell = 'ls m'"]);
    try_run(&env, "--only a:1 --only b").assert_exit_code(2).assert_stderr_contains("must be selected as a whole");
}

#[test]
fn run_that_reuses_every_task_contacts_no_host() {
    let env = chain("");
    run(&env, "");
    env.write("c.toml", "[[host]]\nname = 'far'\ncommand = ['touch', 'contacted']\n");
    run(&env, "--reuse --cluster c.toml").assert_stderr_contains("(unused)");
    assert!(!env.path("contacted").exists());
}
