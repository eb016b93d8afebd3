//! Tests that a task never gets a file that an earlier run has left.

use super::*;

const OLD: &str = "is left from an earlier run";
/// Writes `n/S` for each number `S` up to the variable `n`.
const COUNT: &str = "name = 'count' | array = { s = { range = [1, '{n}'] } } | shell = 'mkdir -p n; echo {s} > n/{s}'";
const TWO_ROWS: &str = "vars = { n = 2 }";
const WAYS_TO_WRITE: [&str; 2] = ["outputs = ['n/{s}']", "sync = true"];

fn gather_project(writer_keys: &str, reader_keys: &str) -> TestEnv {
    let reader = format!("name = 'gather' | after = ['count'] | {reader_keys}");
    with_host(project(TWO_ROWS, &[&format!("{COUNT} | {writer_keys}"), &reader]))
}

#[test]
fn output_of_a_removed_row_is_hidden_however_it_is_read() {
    let readers = ["inputs = ['n/*']", "inputs = ['./n']", "shared_inputs = ['n']", "sync = true"];
    let readers = readers.iter().enumerate();
    let readers = readers
        .map(|(index, keys)| format!("name = 'r{index}' | after = ['count'] | {keys} | shell = 'echo $(cat n/*)'"));
    let readers: Vec<String> = readers.collect();
    for (writer_keys, mode) in WAYS_TO_WRITE.into_iter().flat_map(|keys| ALL_MODES.map(|mode| (keys, mode))) {
        let writer = format!("{COUNT} | {writer_keys}");
        let jobs: Vec<&str> = [&writer].into_iter().chain(&readers).map(String::as_str).collect();
        let env = with_host(project(TWO_ROWS, &jobs));
        env.write("n/source", "source\n");
        assert_eq!(printed(&env, mode), ["1 2 source"; 4].join(","));
        for options in ["--reuse", "--fresh", "--only r0 --only r1 --only r2 --only r3"] {
            let output = run(&env, &format!("{mode} --set n=1 {options}"));
            output.assert_stderr_excludes("warning");
            assert_eq!(sorted_lines(&output), ["1 source"; 4].join(","), "{writer_keys}, {mode} {options}");
        }
        assert_eq!(env.read_text("n/2"), "2\n", "the old file stays");
    }
}

#[test]
fn task_fails_if_it_requires_or_names_an_old_output() {
    for reader_keys in [
        "inputs = [{ from = 'link/2', to = 'x' }] | shell = 'cat x'",
        "inputs = ['n/[2-9]'] | shell = 'cat n/*'",
        "shared_inputs = ['n/2'] | shell = 'cat n/2'",
        "stdin = 'n/2' | shell = 'cat'",
        "stdin = 'n/2' | split = { chunks = 1 } | shell = 'cat'",
        "shell = 'cat n/*'",
        "shell = 'cat link/*'",
        "shell = 'ls n'",
    ] {
        let env = gather_project("sync = true", "shell = 'true'");
        sh(&env, "mkdir n; ln -s n link; echo n/ > .gitignore");
        run(&env, "");
        env.write("b.toml", env.read_text("b.toml").replace("shell = 'true'", &reader_keys.replace(" | ", "\n")));
        try_run(&env, "--set n=1").assert_exit_code(1).assert_stderr_contains(OLD);
    }
}

#[test]
fn job_in_the_project_may_remove_old_outputs_and_create_their_directory() {
    let prepare = "name = 'prepare' | shell = 'mkdir -p n; rm -f n/*'";
    let count = format!("{COUNT} | after = ['prepare'] | outputs = ['n/{{s}}']");
    let env = project(TWO_ROWS, &[prepare, &count, "name = 'gather' | after = ['count'] | shell = 'cat n/*'"]);
    assert_eq!(["", "--set n=1"].map(|options| printed(&env, options)), ["1,2", "1"]);
}

#[test]
fn directories_of_a_removed_row_are_hidden() {
    for writer_keys in ["outputs = ['n/{s}/result']", "outputs = ['n/{s}']", "sync = true"] {
        for reader_keys in ["inputs = ['n']", "sync = true"] {
            let writer = COUNT.replace("mkdir -p n; echo {s} > n/{s}", "mkdir -p n/{s}; touch n/{s}/result");
            let reader = format!("name = 'gather' | after = ['count'] | {reader_keys} | shell = 'ls n'");
            let env = project(TWO_ROWS, &[&format!("{writer} | {writer_keys}"), &reader]);
            sh(&env, "mkdir -p n/own");
            let results = ["", "--set n=1"].map(|options| printed(&env, options));
            assert_eq!(results, ["1,2,own", "1,own"], "{writer_keys}, {reader_keys}");
        }
    }
}

#[test]
fn accumulating_job_gets_old_files() {
    for (writer_key, reader_key) in [("accumulate = true", "retries = 0"), ("retries = 0", "accumulate = true")] {
        for access in ["inputs = ['n']", "sync = true", "retries = 0"] {
            let reader_keys = format!("{access} | {reader_key} | shell = 'cat n/*'").replace("retries = 0 | ", "");
            let env = gather_project(&format!("outputs = ['n/{{s}}'] | {writer_key}"), &reader_keys);
            assert_eq!(["", "--set n=1"].map(|options| printed(&env, options)), ["1,2"; 2], "{reader_keys}");
        }
    }
}

#[test]
fn file_that_the_user_has_edited_is_a_source() {
    let env = gather_project("outputs = ['n/{s}']", "inputs = ['n'] | shell = 'cat n/*'");
    run(&env, "");
    env.write("n/2", "mine\n");
    assert_eq!(printed(&env, "--set n=1"), "1,mine");
}

#[test]
fn source_that_a_task_has_edited_stays_visible() {
    let env = project("", &["name = 'a' | sync = true | shell = 'echo task >> notes; cat notes'"]);
    env.write("notes", "source\n");
    assert_eq!(["", ""].map(|options| printed(&env, options)), ["source,task", "source,task,task"]);
}

#[test]
fn output_becomes_a_source_once_it_has_an_edit_of_the_user() {
    let env = project("", &["name = 'a' | sync = true | shell = 'echo task >> notes; cat notes'"]);
    assert_eq!(["", ""].map(|options| printed(&env, options)), ["task", "task"]);
    env.write("notes", "mine\n");
    assert_eq!(["", ""].map(|options| printed(&env, options)), ["mine,task", "mine,task,task"]);
}

#[test]
fn file_that_is_both_input_and_output_reaches_its_task_and_the_successors() {
    for sync in ["", "sync = true | "] {
        let update = format!(
            "name = 'a' | {sync}inputs = [{{ path = 'f', optional = true }}] | outputs = ['f'] | shell = 'test -e f || echo $$ > f'"
        );
        let env =
            project("", &[&update, &format!("name = 'b' | after = ['a'] | {sync}inputs = ['f*'] | shell = 'cat f'")]);
        assert_eq!(printed(&env, ""), printed(&env, "--fresh"));
    }
}

#[test]
fn second_run_does_not_take_its_own_outputs_for_inputs() {
    for access in ["inputs = ['{f}', '*.txt']", "sync = true"] {
        let job = format!(
            "name = 'a' | array = {{ f = {{ glob = '*.txt' }} }} | {access} | outputs = ['{{f.}}.out.txt'] \
             | shell = 'echo {{f}} *.txt; cp {{f}} {{f.}}.out.txt'"
        );
        let env = project("", &[&job]);
        env.write("a.txt", "a");
        assert_eq!(
            ["", "--fresh", "--reuse"].map(|options| printed(&env, options)),
            ["a.txt a.txt", "a.txt a.txt", ""]
        );
    }
}

#[test]
fn directory_that_a_task_writes_again_loses_its_old_files() {
    let make = "name = 'a' | shell = 'mkdir -p o/d{n}; cd o; touch d{n}/f $(seq {n})' | outputs = ['o']";
    for mode in ALL_MODES {
        let env = with_host(project("vars = { n = 3 }", &[make]));
        env.write("o/notes", "");
        run(&env, mode);
        run(&env, &format!("{mode} --set n=1"));
        assert_eq!(sorted_lines(&sh(&env, "ls o")), "1,d1,notes", "{mode}");
        sh(&env, &format!("ls {}/*/replaced/o/d3/f", env.batches_dir().display()));
    }
}

#[test]
fn axis_that_is_read_before_its_producer_runs_is_an_error() {
    for writer_keys in ["outputs = ['n']", "sync = true"] {
        for axis in ["glob = 'n/*'", "lines = 'n/1'"] {
            let writer = format!("name = 'count' | shell = 'mkdir -p n; touch n/1 n/2' | {writer_keys}");
            let read = format!("name = 'read' | after = ['count'] | array = {{ f = {{ {axis} }} }} | shell = 'true'");
            let env = project("", &[&writer, &read]);
            env.write("n/1", "");
            try_run(&env, "-q").assert_exit_code(1).assert_stderr_contains("add from = \"count\" to the axis");
        }
    }
}

#[test]
fn deleting_an_accumulated_file_reruns_the_job_that_got_it() {
    let env = gather_project("outputs = ['n/{s}']", "sync = true | accumulate = true | shell = 'sh gather.sh'");
    env.write("gather.sh", "cat n/*");
    run(&env, "");
    assert_eq!(printed(&env, "--reuse --set n=1"), "1,2");
    sh(&env, "rm n/2");
    assert_eq!(printed(&env, "--reuse --set n=1"), "1");
}

#[test]
fn only_gives_a_job_the_files_of_the_last_run() {
    for (writer_keys, reader_keys) in [
        ("outputs = ['o']", "inputs = [{ job = 'a' }]"),
        ("outputs = ['o/*']", "inputs = [{ job = 'a' }]"),
        ("sync = true", "after = ['a'] | sync = true"),
    ] {
        let make = format!("name = 'a' | shell = 'mkdir -p o; cd o; touch $(seq {{n}})' | {writer_keys}");
        let env = project("vars = { n = 3 }", &[&make, &format!("name = 'b' | {reader_keys} | shell = 'ls o'")]);
        env.write(".gitignore", "o/\n");
        assert_eq!(["", "--set n=1", "--only b"].map(|options| printed(&env, options)), ["1,2,3", "1", "1"]);
    }
}

#[test]
fn only_hides_the_output_of_a_row_that_was_removed_after_the_last_run() {
    let env = gather_project("outputs = ['n/{s}']", "inputs = ['n'] | shell = 'cat n/*'");
    assert_eq!(["", "--set n=1 --only gather"].map(|options| printed(&env, options)), ["1,2", "1"]);
}

#[test]
fn shared_input_that_a_dependency_produces_needs_no_old_version() {
    let env = gather_project("outputs = ['n/{s}']", "shared_inputs = ['n/1'] | shell = 'cat n/1'");
    assert_eq!(["", "--reuse", "--fresh"].map(|options| printed(&env, options)), ["1", "", "1"]);
}

#[test]
fn source_that_a_task_has_moved_stays_the_users() {
    let jobs = [
        "name = 'take' | shell = 'mkdir -p work; mv inbox/* work'",
        "name = 'file' | after = ['take'] | shell = 'mkdir -p done; mv work/* done'",
        "name = 'list' | after = ['file'] | shell = 'echo done/*'",
    ];
    for mode in ALL_MODES {
        let env = with_host(project("defaults = { sync = true }", &jobs));
        for (name, expected) in [("a", "done/a"), ("b", "done/a done/b")] {
            env.write(&format!("inbox/{name}"), name);
            assert_eq!(printed(&env, mode), expected, "{mode}");
        }
    }
}

#[test]
fn files_that_leave_an_output_directory_are_named() {
    let env = project(TWO_ROWS, &["name = 'a' | outputs = ['d'] | shell = 'mkdir -p d; touch d/{n}'"]);
    run(&env, "");
    run(&env, "--set n=1").assert_stderr_contains("(accumulate = true keeps them): d/2\n");
}

#[test]
fn users_file_is_backed_up_once_when_a_declared_output_replaces_it() {
    let jobs = [
        "name = 'log' | inputs = ['append.sh'] | outputs = ['log'] | shell = 'sh append.sh {n}'",
        "name = 'other' | after = ['log'] | sync = true | shell = 'true'",
    ];
    for mode in ALL_MODES {
        let env = with_host(project(TWO_ROWS, &jobs));
        env.write("append.sh", "echo $1 >> log");
        env.write("log", "mine\n");
        run(&env, mode).assert_stderr_contains("not sent to them: log\n");
        assert_eq!(sh(&env, "cat ~/.local/state/titan/batches/*/replaced/log").stdout_text(), "mine\n");
        run(&env, &format!("{mode} --set n=3")).assert_stderr_excludes("not sent");
    }
}
