//! Tests that the results of a resumed or reused batch belong together.

use super::*;

/// Logs its run, and writes the contents of `seed` or else a new number to `split`.
const SPLIT: &str =
    "name = 'split' | outputs = ['split'] | shell = 'echo split; cat $HOME/seed > split || echo $$ > split'";
const TRAIN: &str =
    "name = 'train' | inputs = [{ job = 'split' }] | outputs = ['model'] | shell = 'echo train; cp split model'";
/// Fails until `~/fixed` exists.
const SCORE: &str = "name = 'score' | inputs = [{ job = 'split' }, { job = 'train' }] | outputs = ['score'] \
    | shell = 'test -e $HOME/fixed && cat split model > score'";

#[track_caller]
fn retry(env: &TestEnv, options: &str) -> ProcessOutput {
    sh(env, "touch ~/fixed");
    env.run_titan(format!("resume --retry-failed {options}").trim())
}

#[test]
fn missing_output_is_written_again_and_so_are_the_results_that_differ() {
    for (is_temporary, is_deterministic) in [(true, true), (true, false), (false, true), (false, false)] {
        let env = project("", &[&format!("{SPLIT} | temporary = {is_temporary}"), TRAIN, SCORE]);
        if is_deterministic {
            sh(&env, "echo 1 > ~/seed");
        }
        try_run(&env, "").assert_exit_code(1);
        sh(&env, "rm split");
        let reruns = sorted_lines(&retry(&env, "").assert_exit_code(0));
        assert_eq!(reruns, if is_deterministic { "split" } else { "split,train" });
        assert_eq!(env.read_text("score"), env.read_text("model").repeat(2));
    }
}

#[test]
fn edited_output_reaches_a_successor_only_on_request() {
    for reader in ["inputs = [{ job = 'split' }]", "after = ['split']", "after = ['split'] | stdin = 'split'"] {
        let read = format!("name = 'read' | {reader} | shell = 'test -e $HOME/fixed && cat split'");
        let env = project("", &[SPLIT, &read]);
        try_run(&env, "").assert_exit_code(1);
        env.write("split", "mine\n");
        retry(&env, "").assert_exit_code(1).assert_stderr_contains("resume with --retry-failed --inputs new");
        assert_eq!(retry(&env, "--inputs new").assert_exit_code(0).stdout_text(), "mine\n", "{reader}");
    }
}

#[test]
fn job_in_the_project_may_edit_the_output_of_its_predecessor() {
    let edit = "name = 'edit' | after = ['split'] | shell = 'echo edited > split'";
    let read = "name = 'read' | after = ['edit'] | inputs = ['split'] | shell = 'cat split'";
    assert_eq!(printed(&project("", &[SPLIT, edit, read]), ""), "edited,split");
}

#[test]
fn retry_runs_the_job_again_that_ran_without_the_result() {
    let each = "name = 'each' | array = { s = ['a', 'b'] } | outputs = ['n/{s}'] \
        | shell = 'test {s} = a -o -e $HOME/fixed && echo {s} > n/{s}'";
    for access in ["inputs = ['n']", "sync = true", "retries = 0"] {
        let gather = format!(
            "name = 'gather' | after = [{{ job = 'each', when = 'finished' }}] | {access} | shell = 'echo $(cat n/*)'"
        );
        let env = project("", &[each, &gather]);
        assert_eq!(sorted_lines(&try_run(&env, "").assert_exit_code(1)), "a");
        assert_eq!(sorted_lines(&retry(&env, "").assert_exit_code(0)), "a b", "{access}");
    }
}

#[test]
fn resume_fails_if_a_job_would_now_fan_out_over_other_rows() {
    let each = "name = 'each' | array = { s = { lines = 'split', from = 'split' } } | inputs = ['split'] \
        | shell = 'test -e $HOME/fixed'";
    let env = project("", &[SPLIT, each]);
    try_run(&env, "").assert_exit_code(1);
    sh(&env, "rm split");
    retry(&env, "").assert_exit_code(1).assert_stderr_contains("titan batch --force each b.toml");
}

#[test]
fn job_without_files_is_reused_only_if_it_asks_for_that_itself() {
    for (defaults, key, second_run) in
        [("", "retries = 0", "ran"), ("defaults = { reuse = true }", "retries = 0", "ran"), ("", "reuse = true", "")]
    {
        let env = project(defaults, &[&format!("name = 'a' | {key} | shell = 'echo ran'")]);
        assert_eq!(["", "--reuse"].map(|options| printed(&env, options)), ["ran", second_run], "{defaults}{key}");
    }
}

#[test]
fn reuse_compares_the_files_behind_a_symlink() {
    let env = project("", &["name = 'a' | sync = true | shell = 'sh read.sh'"]);
    sh(&env, "echo 'cat data/*' > read.sh; mkdir ~/1 ~/2; echo old > ~/1/f; ln -s ~/1 data");
    assert_eq!(["--reuse"; 2].map(|options| printed(&env, options)), ["old", ""]);
    sh(&env, "echo corrected > ~/1/f");
    assert_eq!(printed(&env, "--reuse"), "corrected");
    sh(&env, "echo other one > ~/2/f; touch -r ~/1/f ~/2/f; ln -sfn ~/2 data");
    assert_eq!(printed(&env, "--reuse"), "other one");
}

#[test]
fn reuse_notices_that_a_named_symlink_points_to_another_directory() {
    let env = project("", &["name = 'a' | reuse = true | shell = 'ls current'"]);
    sh(&env, "mkdir v1 v2; touch v1/a v2/b; ln -s v1 current");
    assert_eq!(["--reuse"; 2].map(|options| printed(&env, options)), ["a", ""]);
    sh(&env, "ln -sfn v2 current");
    assert_eq!(printed(&env, "--reuse"), "b");
}

#[test]
fn reuse_names_a_detached_run_that_is_not_downloaded() {
    let env = with_host(project("", &[SPLIT]));
    let id = env.run_titan(&format!("batch b.toml {DETACHED}")).assert_exit_code(0).stdout_text();
    titan_tests::test_env::shell_hosts::wait_for_status(&env, "the batch has finished", |status| {
        status["state"] == "COMPLETED"
    });
    try_run(&env, "--reuse").assert_exit_code(2).assert_stderr_contains(&format!("titan attach {}", id.trim()));
    env.run_titan("attach").assert_exit_code(0);
    assert_eq!(printed(&env, &format!("{ON_HOST} --reuse")), "");
}

#[test]
fn successor_of_conflicting_tasks_does_not_run() {
    for script in
        ["echo {n} > f", "echo row >> f", "echo row >> source", "mkdir node_modules; echo {n} > node_modules/f"]
    {
        let write = format!("name = 'write' | array = {{ n = [1, 2] }} | shell = '{script}'");
        let env =
            project("defaults = { sync = true }", &[&write, "name = 'read' | after = ['write'] | shell = 'echo ran'"]);
        env.write("source", "header\n");
        let output = try_run(&env, "").assert_exit_code(1);
        assert_eq!(output.assert_stderr_contains("independently").stdout_text(), "", "{script}");
    }
}

#[test]
fn empty_cell_that_widens_a_glob_is_an_error() {
    let env = project(
        "",
        &["name = 'a' | array = { row = { table = 's.csv' } } | inputs = ['raw/{prefix}*'] | shell = 'true'"],
    );
    env.write("s.csv", "name,prefix\na,a\nc,\n");
    try_run(&env, "").assert_exit_code(2).assert_stderr_contains("'raw/*'").assert_stderr_contains("optional = true");
}

#[test]
fn successor_gets_what_a_task_in_the_project_has_changed() {
    let make = "name = 'make' | outputs = ['d'] | shell = 'mkdir -p d; echo raw > d/edited; echo raw > d/gone'";
    let fix = "name = 'fix' | after = ['make'] \
        | shell = 'echo fixed > d/edited; echo new > d/new; echo changed > d/source; rm -f d/gone d/unused'";
    for reader_keys in ["inputs = ['d']", "inputs = ['d/*']", "shared_inputs = ['d']", "sync = true"] {
        let reader = format!("name = 'read' | after = ['fix'] | {reader_keys} | shell = 'echo $(cat d/*)'");
        let env = project("", &[make, fix, &reader]);
        sh(&env, "mkdir d; echo old | tee d/source > d/unused");
        for options in ["", "--force read", ""] {
            let output = run(&env, options);
            assert_eq!(output.stdout_text(), "fixed new changed\n", "{reader_keys} {options}");
        }
    }
}

#[test]
fn task_updates_an_output_that_a_task_in_the_project_has_edited() {
    let jobs = [
        "name = 'make' | outputs = ['f'] | shell = 'echo 1 > f'",
        "name = 'edit' | after = ['make'] | shell = 'echo 2 >> f'",
        "name = 'last' | after = ['edit'] | sync = true | shell = 'echo 3 >> f'",
    ];
    let env = project("", &jobs);
    for _ in 0..2 {
        run(&env, "");
        assert_eq!(env.read_text("f"), "1\n2\n3\n");
    }
}

#[test]
fn retry_does_not_bring_back_a_file_that_another_task_has_deleted() {
    let jobs = [
        "name = 'remove' | outputs = ['d/*'] | shell = 'rm d/f'",
        "name = 'late' | outputs = ['d/*'] | inputs = ['ok'] | shell = 'grep yes ok'",
    ];
    let env = project("defaults = { shared_inputs = ['d/*'] }", &jobs);
    sh(&env, "mkdir d; touch d/f d/g ok");
    try_run(&env, "").assert_exit_code(1);
    sh(&env, "echo yes > ok; $titan resume --retry-failed --inputs old");
    assert!(!env.path("d/f").exists());
}

#[test]
fn task_in_the_project_sees_the_deletions_of_its_predecessors() {
    let jobs = [
        "name = 'clean' | sync = true | shell = 'mv a.txt c.txt; rm program'",
        "name = 'build' | after = ['clean'] | shell = 'cat *.txt; test -e program || echo built > program'",
        "name = 'use' | after = ['build'] | sync = true | shell = 'cat program'",
    ];
    let env = project("", &jobs);
    sh(&env, "echo a > a.txt; echo built > program");
    let output = run(&env, "");
    output.assert_stderr_excludes("still exist").assert_stderr_excludes("not sent");
    assert_eq!((output.stdout_text(), env.read_text("program")), ("a\nbuilt\n".into(), "built\n".into()));
}
