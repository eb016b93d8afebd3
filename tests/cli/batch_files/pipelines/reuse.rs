//! Tests which tasks `--reuse` runs, and what its dry run says.

use super::{predictions, printed, project, run};

#[test]
fn inherited_variable_counts_if_the_script_names_it() {
    let env = project("", &["name = 'a' | shell = 'echo $((RATE))' | reuse = true"]);
    let outputs = ["RATE=1", "RATE=1 OTHER=1", "RATE=2"].map(|variables| {
        env.run_sh(&format!("{variables} $titan batch --reuse b.toml")).assert_exit_code(0).stdout_text()
    });
    assert_eq!(outputs, ["1\n", "", "2\n"]);
}

#[test]
fn project_file_counts_if_the_script_names_it() {
    let env = project("", &["name = 'a' | shell = 'sh run.sh; cp run.sh copy; date +%N >> log' | reuse = true"]);
    env.write("run.sh", "echo one");
    assert_eq!([printed(&env, ""), printed(&env, "--reuse"), printed(&env, "--reuse")], ["one", "", ""]);
    env.write("run.sh", "echo two");
    assert_eq!(printed(&env, "--reuse"), "two");
}

#[test]
fn added_sample_reruns_only_its_own_tasks() {
    let env = project(
        "vars = { v = 1 }",
        &[
            "name = 'a' | array = { s = { lines = 's' } } | shell = 'echo a{s} {v}; touch a/{s}' | outputs = ['a/{s}']",
            "name = 'b' | array = { s = { job = 'a' } } | after = ['a'] | inputs = ['a/{s}'] | shell = 'echo b{s}'",
            "name = 'c' | array = { s = { job = 'a' } } | after = [{ job = 'a', by = ['s'] }] | shell = 'echo c{s}' | reuse = true",
        ],
    );
    env.write("s", "1\n");
    run(&env, "");
    let expected = [
        "a:1: will run: its command has changed",
        "b:1: depends on a",
        "c:1: will run: it waits for 'a', whose effects are newer",
    ];
    assert_eq!(predictions(&env, "--set v=2"), expected);
    env.write("s", "10\n1\n");
    let expected =
        ["a", "b", "c"].map(|job| [format!("{job}:1: will run: it has no earlier result"), format!("{job}:2: reused")]);
    assert_eq!(predictions(&env, ""), expected.concat());
    assert_eq!(printed(&env, "--reuse"), "a10 1,b10,c10");
    std::fs::remove_file(env.path("a/10")).unwrap();
    assert_eq!(predictions(&env, "")[0], "a:1: will run: its output a/10 is missing or has changed");
    assert_eq!(printed(&env, "--reuse"), "a10 1,c10");
}

#[test]
fn predecessor_that_ran_in_an_earlier_batch_still_forces_a_rerun() {
    let env = project(
        "",
        &[
            "name = 'a' | shell = 'echo a' | reuse = true",
            "name = 'b' | after = ['a'] | shell = 'echo b' | reuse = true",
        ],
    );
    assert_eq!(["", "--only a", "--reuse", "--reuse"].map(|options| printed(&env, options)), ["a,b", "a", "b", ""]);
}

#[test]
fn under_sync_only_outputs_and_the_batch_file_do_not_count() {
    let env = project(
        "defaults = { sync = true }",
        &[
            "name = 'train' | shell = 'echo train; touch model' | outputs = ['model']",
            "name = 'plot' | after = ['train'] | shell = 'echo red; touch plot' | outputs = ['plot']",
        ],
    );
    run(&env, "");
    env.write("b.toml", env.read_text("b.toml").replace("red", "blue"));
    assert_eq!(printed(&env, "--reuse"), "blue");
    assert_eq!(printed(&env, "--force plot"), "blue");
    // An edited output is the user's file, which `train` receives.
    env.write("plot", "edited");
    assert_eq!([printed(&env, "--force plot"), printed(&env, "--reuse")], ["blue,train", ""]);
    env.write("module.py", "");
    assert_eq!(predictions(&env, "")[0], "train: will run: module.py is new");
    assert_eq!(printed(&env, "--reuse"), "blue,train");
}

#[test]
fn reverted_change_reruns_a_task_whose_output_stayed_the_same() {
    let env = project("vars = { v = 1 }", &["name = 'load' | shell = 'echo {v}; touch done' | outputs = ['done']"]);
    assert_eq!(["", "--reuse --set v=2", "--reuse"].map(|options| printed(&env, options)), ["1", "2", "1"]);
}

#[test]
fn new_row_of_a_produced_list_runs_alone_unless_after_names_the_producer() {
    for (after, expected) in [("", "2"), ("'list'", "1,2")] {
        let each = "name = 'each' | array = { i = { lines = 'l', from = 'list' } } | shell = 'echo {i}; touch o/{i}' | outputs = ['o/{i}']";
        let env = project(
            "vars = { n = 1 }",
            &["name = 'list' | shell = 'seq {n} > l' | outputs = ['l']", &format!("{each} | after = [{after}]")],
        );
        assert_eq!(["", "--reuse --set n=2"].map(|options| printed(&env, options)), ["1", expected]);
    }
}

#[test]
fn directory_output_counts_only_by_its_files() {
    let env = project(
        "",
        &[
            "name = 'a' | sync = true | shell = 'echo a; mkdir -p p; echo > p/x; echo > p/y' | outputs = ['p']",
            "name = 'b' | sync = true | after = ['a'] | shell = 'echo b; cp p/y o' | outputs = ['o']",
        ],
    );
    assert_eq!([printed(&env, ""), printed(&env, "")], ["a,b", "a,b"]);
    for path in ["p/x", "p"] {
        env.run_sh(&format!("rm -r {path}")).assert_exit_code(0);
        assert_eq!(printed(&env, "--reuse"), "a");
    }
}
