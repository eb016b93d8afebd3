//! Tests how `--reuse` treats the files that a task does not declare.

use super::{ON_HOST, predictions, printed, project, run, sh, with_host};

#[test]
fn changed_file_counts_however_the_command_names_it() {
    for (keys, path) in [
        ("shell = 'sh data/train'", "data/train"),
        ("shell = 'sh ../train'", "../train"),
        ("shell = 'cd data && sh *'", "data/train"),
        ("shell = 'sh WORK/data/train; touch o' | outputs = ['o']", "data/train"),
    ] {
        let env = project("", &[&format!("name = 'a' | {keys} | reuse = true")]);
        env.write("b.toml", env.read_text("b.toml").replace("WORK/", &env.path("").display().to_string()));
        env.write(path, "echo old");
        assert_eq!([printed(&env, ""), printed(&env, "--reuse")], ["old", ""], "{keys}");
        env.write(path, "echo new");
        assert!(predictions(&env, "")[0].ends_with("train has changed"), "{keys}");
        assert_eq!(printed(&env, "--reuse"), "new", "{keys}");
    }
}

#[test]
fn multiplication_names_no_file() {
    let env = project("", &["name = 'a' | shell = 'echo $((2 * 3))' | reuse = true"]);
    run(&env, "");
    env.write("unrelated", "");
    assert_eq!(printed(&env, "--reuse"), "");
}

#[test]
fn glob_counts_a_file_that_is_moved_in_or_linked() {
    for add in ["mv incoming/s2 data/", "mkdir data/s2; ln -s $PWD/incoming/s2/reads data/s2/"] {
        let env = project("", &["name = 'a' | shell = 'cat data/*/reads' | reuse = true"]);
        env.write("data/s1/reads", "one\n");
        env.write("incoming/s2/reads", "two\n");
        run(&env, "");
        sh(&env, add);
        assert_eq!(predictions(&env, ""), ["a: will run: data/s2/reads is new"]);
        assert_eq!(printed(&env, "--reuse"), "one,two");
    }
}

#[test]
fn task_whose_script_changed_while_it_waited_is_not_reused() {
    // The first task stands in for a user who edits the script.
    let env = project("", &["name = 'a' | array = { n = [1, 2] } | shell = 'sh model.sh; sh edit.sh' | reuse = true"]);
    env.write("model.sh", "echo good");
    env.write("edit.sh", "test -e edited || { touch edited; echo echo experiment > model.sh; }");
    assert_eq!(printed(&env, "-j1"), "experiment,good");
    env.write("model.sh", "echo good");
    assert_eq!(predictions(&env, "")[1], "a:2: will run: model.sh changed while it last ran");
    assert_eq!(printed(&env, "--reuse -j1"), "good,good");
}

#[test]
fn task_in_the_project_is_reused_only_if_its_own_job_allows_it() {
    let jobs = [
        "name = 'a' | shell = 'echo a'",
        "name = 'b' | shell = 'echo b' | reuse = true",
        "name = 'c' | shell = 'echo c; touch o' | outputs = ['o']",
    ];
    for preamble in ["", "defaults = { reuse = true }"] {
        let env = project(preamble, &jobs);
        run(&env, "");
        assert_eq!(run(&env, "--reuse").assert_stderr_contains("set reuse = true in its job").stdout_text(), "a\n");
    }
}

#[test]
fn task_that_left_its_files_on_a_host_runs_again_locally() {
    let env = with_host(project("", &["name = 'note' | shell = 'echo ran; echo hello > note.txt' | reuse = true"]));
    assert_eq!([printed(&env, ON_HOST), printed(&env, &format!("{ON_HOST} --reuse"))], ["ran", ""]);
    assert!(!env.path("note.txt").exists());
    run(&env, "--local --reuse").assert_stderr_contains("running note: it left its files on alpha");
    assert_eq!(env.read_text("note.txt"), "hello\n");
}

#[test]
fn python_cache_in_a_directory_input_does_not_count() {
    let env = project("", &["name = 'a' | inputs = ['tools'] | shell = 'echo a'"]);
    env.write("tools/__init__.py", "");
    run(&env, "");
    env.write("tools/__pycache__/__init__.cpython-312.pyc", "");
    assert_eq!(printed(&env, "--reuse"), "");
}

#[test]
fn report_and_fetched_files_do_not_count_under_sync() {
    let good = "name = 'good' | shell = 'echo good; touch out' | outputs = ['out']";
    let bad = "name = 'bad' | shell = 'touch partial; false' | outputs = ['partial'] | retries = 0";
    let env = project("defaults = { sync = true }", &[good, bad]);
    env.run_titan("batch b.toml").assert_exit_code(1);
    sh(&env, "$titan report && $titan fetch");
    assert_eq!(predictions(&env, "")[0], "good: reused");
}
