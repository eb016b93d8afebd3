//! Tests that a task gets exactly the files that its row names, and that sheets may have comments.

use super::*;

const ROWS: &str = "name = 'a' | array = { row = { table = 's.csv' } }";

fn sheet_project(preamble: &str, keys: &str) -> TestEnv {
    let env = project(preamble, &[&format!("{ROWS} | {keys}")]);
    env.write("s.csv", "name,main,extra\na,a1,a2\nb,b1,\n");
    sh(&env, "mkdir raw; for name in a1 a2 b1; do echo $name > raw/$name; done");
    env
}

#[test]
fn empty_cell_that_changes_what_a_path_names_is_an_error() {
    for declaration in [
        "inputs = ['raw/{extra}']",
        "inputs = ['raw/{extra}/']",
        "inputs = ['raw/{extra/.}']",
        "inputs = ['raw/{extra//}']",
        "inputs = ['{extra}']",
        "inputs = [{ from = 'raw/{extra}', to = 'in' }]",
        "inputs = [{ from = 'raw/{main}', to = 'in/{extra}' }]",
        "outputs = ['out/{extra}']",
        "outputs = ['{extra}/out']",
        "outputs = ['{extra}/./out']",
    ] {
        let env = sheet_project("", &format!("shell = 'true' | {declaration}"));
        if declaration == "inputs = ['{extra}']" {
            env.write("a2", "");
        }
        try_run(&env, "--check")
            .assert_exit_code(2)
            .assert_stderr_contains("in row 2; to skip the file in such rows, write { path = \"…\", optional = true }");
    }
}

#[test]
fn empty_value_is_an_error_in_map_and_in_rows_from_another_job() {
    let rows = "name = 'rows' | shell = 'cp s.csv t.csv' | inputs = ['s.csv'] | outputs = ['t.csv']";
    let reader = "name = 'a' | array = { row = { table = 't.csv', from = 'rows' } } | inputs = ['raw/{extra}'] | shell = 'ls raw'";
    let env = project("", &[rows, reader]);
    sh(&env, "printf 'name,extra\\na,a2\\nb,\\n' > s.csv; mkdir raw; touch raw/a2 raw/b1");
    let output = try_run(&env, "").assert_exit_code(1);
    output
        .assert_stderr_contains("an empty value turns the path into 'raw/'")
        .assert_stderr_contains("optional = true");
    assert_eq!(sorted_lines(&output), "a2");

    let output = env.run_sh("$titan map -i raw/{} -s 'ls raw; : {}' ::: a2 ''").assert_exit_code(1);
    output.assert_stderr_contains("an empty value").assert_stderr_excludes("optional");
    assert_eq!(sorted_lines(&output), "a2");
}

#[test]
fn empty_cell_that_widens_a_glob_is_an_error() {
    for glob in ["raw/{extra}*", "{extra//}/raw/*"] {
        let env = sheet_project("", &format!("shell = 'true' | inputs = ['{glob}']"));
        try_run(&env, "--check").assert_exit_code(2).assert_stderr_contains("an empty value turns an input into");
    }
}

#[test]
fn other_empty_placeholders_are_allowed() {
    let env =
        sheet_project("[vars]\nnone = ''", "shell = 'echo raw/*' | inputs = ['raw/{none}', '{none}raw/{main}{none}']");
    assert_eq!(printed(&env, ""), "raw/a1 raw/a2 raw/b1,raw/a1 raw/a2 raw/b1");

    let env = sheet_project("", "shell = 'touch out/{extra}/{name}{extra}' | outputs = ['out/{extra}/{name}{extra}']");
    run(&env, "");
    assert!(env.path("out/a2/aa2").exists() && env.path("out/b").exists());

    let env = sheet_project("[vars]\nout = ''", "shell = 'true' | outputs = ['{out}/{name}']");
    try_run(&env, "").assert_exit_code(2).assert_stderr_contains("an empty placeholder makes the path absolute: '/a'");
}

#[test]
fn two_named_inputs_with_one_destination_are_an_error() {
    let env = TestEnv::new();
    sh(&env, "mkdir may june; echo may > may/data; echo june > june/data; echo own > data");
    for (options, names) in [
        ("-i may/./data -i june/./data", "'may/data' and 'june/data'"),
        ("-i data -i june/./data", "'data' and 'june/data'"),
        ("--base may/./data --base june/./data", "'may/data' and 'june/data'"),
        ("-i data --stdin may/./data", "'data' and 'may/data'"),
    ] {
        // Shared inputs are listed before the batch starts.
        let exit_code = if options.starts_with("--base") { 2 } else { 1 };
        let output = env.run_titan(&format!("map {options} cat ::: data")).assert_exit_code(exit_code);
        output.assert_stderr_contains(&format!("inputs {names} would both be 'data'"));
    }
    env.write("b.toml", "[[job]]\nname = 'a'\nshell = 'true'\ninputs = [{ from = 'may/data', to = 'in' }, { from = 'june/data', to = 'in' }]");
    try_run(&env, "")
        .assert_exit_code(1)
        .assert_stderr_contains("inputs 'may/data' and 'june/data' would both be 'in'");
}

#[test]
fn named_file_overrides_a_directory_and_the_shared_inputs() {
    let env = TestEnv::new();
    sh(&env, "mkdir -p d new/d; echo old > d/f; echo new > new/d/f");
    for options in [
        "-i d -i new/./d/f",
        "-i new/./d/f -i d",
        "--base d -i new/./d/f",
        "--sync -i new/./d/f",
        "-i new/./d/f -i ./new/./d//f",
    ] {
        let output = env.run_titan(&format!("map {options} cat ::: d/f")).assert_exit_code(0);
        output.assert_stderr_excludes("warning");
        assert_eq!(output.stdout_text(), "new\n", "{options}");
    }
    let output = env.run_titan("map -i d -i new/./d cat ::: d/f").assert_exit_code(1);
    output.assert_stderr_contains("inputs 'd/f' and 'new/d/f' would both be 'd/f' in the task directory");
}

#[test]
fn commented_row_is_an_error_unless_the_axis_has_the_comment_key() {
    for (kind, text) in [("table", "v,dose\na,1\n#b,2\n"), ("lines", "a\n#b\n")] {
        for from in ["", ", from = 'copy'"] {
            let name = if kind == "table" { "row" } else { "v" };
            let job = |keys: &str| {
                format!(
                    "name = 'a' | array = {{ {name} = {{ {kind} = 's'{from}{keys} }} }} | command = ['echo', '{{v}}']"
                )
            };
            let project_with = |keys: &str| {
                let copy = "name = 'copy' | shell = 'cp source s' | inputs = ['source'] | outputs = ['s']";
                let env = with_host(project("", &[copy, &job(keys)]));
                env.write("source", text);
                env.write("s", text);
                env
            };
            let (mode, exit_code) = if from.is_empty() { ("", 2) } else { (DETACHED, 1) };
            let output = try_run(&project_with(""), mode).assert_exit_code(exit_code);
            output.assert_stderr_contains("s has 1 row with a leading '#'").assert_stderr_contains("comment = \"#\"");
            assert_eq!(sorted_lines(&output), "");
            for (keys, expected) in [(", comment = '#'", "a"), (", comment = ''", "#b,a")] {
                let output = run(&project_with(keys), "");
                output.assert_stderr_excludes("leading '#'");
                assert_eq!(sorted_lines(&output), expected);
            }
        }
    }
}

#[test]
fn value_of_only_spaces_gets_a_warning() {
    let env = project("", &["name = 'a' | array = { row = { table = 's' } } | command = ['echo', '<{v}>']"]);
    env.write("s", "v,n\na,1\n\"  \",2\nb,3\n");
    let output = run(&env, "");
    output.assert_stderr_contains("warning: row 2 of s has a value that consists only of spaces");
    assert_eq!(sorted_lines(&output), "<  >,<a>,<b>");
}
