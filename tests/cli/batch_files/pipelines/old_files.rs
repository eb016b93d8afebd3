//! Tests that a file from an earlier run is never taken for this run's without a warning.

use super::{ON_HOST, printed, project, run, sh, with_host};

const WARNING: &str = "from an earlier run";
const COUNT: &str = "name = 'count' | array = { s = ['new'] } | shell = 'echo {s} > n/{s}'";

#[test]
fn output_of_a_removed_row_is_named_however_it_is_read() {
    for producer_keys in ["outputs = ['n/{s}']", "sync = true"] {
        for keys in [
            "inputs = ['n/*'] | shell = 'cat n/*'",
            "inputs = ['./n'] | shell = 'cat n/*'",
            "inputs = [{ from = 'link/old', to = 'x' }] | shell = 'cat x'",
            "shared_inputs = ['n'] | shell = 'cat n/*'",
            "stdin = 'n/old' | shell = 'cat'",
            "stdin = 'n/old' | split = { chunks = 1 } | shell = 'cat'",
            "sync = true | shell = 'cat n/*'",
            "shell = 'cat n/*'",
        ] {
            let env = project(
                "",
                &[&format!("{COUNT} | {producer_keys}"), &format!("name = 'gather' | after = ['count'] | {keys}")],
            );
            env.run_sh("mkdir n; echo old > n/old; echo old > n/new; ln -s n link").assert_exit_code(0);
            run(&env, "").assert_stderr_contains(&format!("{WARNING}: n/old\n"));
        }
    }
}

#[test]
fn accumulating_job_gets_old_files_silently() {
    let gather = "name = 'gather' | after = ['count'] | inputs = ['n'] | shell = 'cat n/*' | accumulate = true";
    let env = project("", &[&format!("{COUNT} | outputs = ['n/{{s}}']"), gather]);
    env.run_sh("mkdir n; echo old > n/old").assert_exit_code(0);
    assert_eq!(run(&env, "").assert_stderr_excludes(WARNING).stdout_text(), "new\nold\n");
}

#[test]
fn output_of_an_independent_job_is_named() {
    for keys in ["inputs = ['n']", "sync = true"] {
        let env = project(
            "",
            &[&format!("{COUNT} | outputs = ['n/{{s}}']"), &format!("name = 'read' | shell = 'cat n/new' | {keys}")],
        );
        env.run_sh("mkdir n; echo old > n/new").assert_exit_code(0);
        run(&env, "").assert_stderr_contains(&format!("{WARNING}: n/new\n"));
    }
}

#[test]
fn axis_that_is_read_before_its_producer_runs_suggests_from() {
    for producer_keys in ["outputs = ['n']", "sync = true"] {
        for axis in ["glob = 'n/*'", "lines = 'n/new'"] {
            let read = format!("name = 'read' | after = ['count'] | array = {{ f = {{ {axis} }} }} | shell = 'true'");
            let env = project(
                "",
                &[&format!("{COUNT} | {producer_keys}").replace("echo", "mkdir -p n; touch n/more; echo"), &read],
            );
            env.run_sh("mkdir n; touch n/new").assert_exit_code(0);
            run(&env, "").assert_stderr_contains("add from = \"count\" to the axis");
        }
    }
}

#[test]
fn second_run_of_a_correct_pipeline_has_no_warning() {
    for defaults in ["", "defaults = { sync = true }"] {
        let env = project(
            defaults,
            &[
                "name = 'a' | array = { f = { glob = 'raw/*' } } | inputs = ['{f}'] | shell = 'cp {f} {f/.}.txt' | outputs = ['{f/.}.txt']",
                "name = 'b' | after = ['a'] | inputs = ['*.txt'] | shell = 'mkdir -p out; cat *.txt > out/all' | outputs = ['out/all']",
            ],
        );
        env.run_sh("mkdir raw; touch raw/x.txt raw/y.txt").assert_exit_code(0);
        run(&env, "").assert_stderr_excludes(WARNING);
        run(&env, "").assert_stderr_excludes(WARNING);
    }
}

#[test]
fn deleting_a_leftover_under_sync_reruns_the_job_that_got_it() {
    let count =
        "name = 'count' | array = { s = { range = [1, '{n}'] } } | shell = 'echo {s} > n/{s}' | outputs = ['n/{s}']";
    let env = project(
        "vars = { n = 2 }\ndefaults = { sync = true }",
        &[count, "name = 'gather' | after = ['count'] | shell = 'sh gather.sh'"],
    );
    env.write("gather.sh", "cat n/*");
    assert_eq!(printed(&env, ""), "1,2");
    run(&env, "--reuse --set n=1").assert_stderr_contains(&format!("{WARNING}: n/2\n"));
    std::fs::remove_file(env.path("n/2")).unwrap();
    assert_eq!(printed(&env, "--reuse --set n=1"), "1");
}

#[test]
fn only_gives_a_job_input_the_files_of_its_last_run() {
    for output in ["o", "o/*"] {
        let make = format!("name = 'a' | shell = 'mkdir -p o; cd o; touch $(seq {{n}})' | outputs = ['{output}']");
        let env = project("vars = { n = 3 }", &[&make, "name = 'b' | inputs = [{ job = 'a' }] | shell = 'ls o'"]);
        assert_eq!(["", "--set n=1", "--only b"].map(|options| printed(&env, options)), ["1,2,3", "1", "1"]);
    }
}

#[test]
fn source_that_resembles_an_output_is_not_named() {
    let env = project(
        "",
        &[
            "name = 'a' | array = { s = ['x'] } | inputs = ['ref.txt'] | shell = 'cp ref.txt {s}.txt' | outputs = ['{s}.txt']",
        ],
    );
    env.write("ref.txt", "");
    run(&env, "").assert_stderr_excludes(WARNING);
}

#[test]
fn shared_input_that_a_dependency_produces_needs_no_old_version() {
    let read = "name = 'b' | after = ['count'] | shared_inputs = ['n/new'] | shell = 'cat n/new'";
    let env = project("", &[&format!("{COUNT} | outputs = ['n/{{s}}']"), read]);
    assert_eq!(["", "--reuse"].map(|options| printed(&env, options)), ["new", ""]);
}

#[test]
fn removed_row_of_a_sync_job_without_outputs_is_named() {
    let each = "name = 'each' | array = { s = { lines = 'values' } } | shell = 'mkdir -p n; echo {s} > n/{s}.txt'";
    let gather = "name = 'gather' | after = ['each'] | shell = 'sh gather.sh'";
    let env = with_host(project("defaults = { sync = true }", &[each, gather]));
    env.write("gather.sh", "cat n/*.txt");
    env.write("values", "good\nold\n");
    run(&env, ON_HOST);
    env.write("values", "good\n");
    run(&env, &format!("{ON_HOST} --reuse")).assert_stderr_contains(&format!("{WARNING}: n/old.txt\n"));
}

#[test]
fn deletion_of_source_data_is_never_advised() {
    let link = "name = 'a' | inputs = ['raw/data'] | shell = 'ln -s ../raw/data n/first' | outputs = ['n/first']";
    let read = "name = 'b' | inputs = [{ job = 'a' }] | shell = 'cat n/first > result' | outputs = ['result']";
    let index = "name = 'a' | inputs = ['raw'] | shell = 'cksum raw/data > raw/index' | outputs = ['raw']";
    for jobs in [&[link, read][..], &[index]] {
        let env = with_host(project("", jobs));
        sh(&env, "mkdir raw; echo original > raw/data");
        for options in ["", "--reuse"] {
            run(&env, &format!("{ON_HOST} {options}")).assert_stderr_excludes("delete");
        }
    }
}
