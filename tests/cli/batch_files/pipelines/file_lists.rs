//! Tests of `{inputs}` and `{outputs}`.

use super::*;

/// Writes one file per row. The rows are not in the order of the names.
const WRITE: &str = "name = 'write' | array = { s = ['b', 'a'], n = [10, 2] } | outputs = ['o/{s} {n}'] \
    | shell = 'echo {s}{n} > {outputs}'";

#[test]
fn outputs_of_a_job_are_listed_in_the_order_of_its_rows() {
    let merge = "name = 'merge' | array = { s = { job = 'write' } } | inputs = [{ job = 'write', by = ['s'] }] \
        | outputs = ['m/{s}'] | shell = 'cat {inputs} > {outputs}'";
    let all = "name = 'all' | inputs = ['z', { job = 'merge' }] | command = ['cat', '{inputs}']";
    for mode in ALL_MODES {
        let env = with_host(project("", &[WRITE, merge, all]));
        env.write("z", "head\n");
        for selection in ["", "--only all", "--only merge --only all"] {
            assert_eq!(run(&env, &format!("{mode} {selection}")).stdout_text(), "head\nb10\nb2\na10\na2\n", "{mode}");
        }
    }
}

#[test]
fn each_path_is_one_argument() {
    let show = r#"name = 'show' | outputs = ['out/-a b.txt', 'dir'] | env = { FIRST = '{inputs.1}' }
        inputs = ["it's", 'g/*', { path = 'none', optional = true }, '-n', { from = 'g/1', to = 'renamed' }, 'g']
        shell = '''printf '<%s>' {inputs} "$FIRST" {inputs.2} {inputs.3} {outputs} {outputs.1/.} {outputs.1//}
        mkdir -p {outputs.2}; touch {outputs.1}'''"#;
    let env = with_host(project("", &[show]));
    for name in ["it's", "g/2 $x", "g/1", "-n"] {
        env.write(name, "");
    }
    for mode in ALL_MODES {
        let expected = "<it's><g/1><g/2 $x><./-n><renamed><g><it's><g/1><g/2 $x><out/-a b.txt><dir><-a b><out>";
        assert_eq!(run(&env, mode).stdout_text(), expected, "{mode}");
    }
}

#[test]
fn only_files_that_this_run_has_written_are_listed() {
    let split = "name = 'split' | outputs = ['p/*'] | shell = 'for n in $(seq {count}); do echo $n > p/$n; done'";
    let even = "name = 'even' | array = { part = { glob = 'p/*', from = 'split' } } | inputs = ['{part}'] \
        | outputs = [{ path = 'e/{part/}', optional = true }] \
        | shell = 'if test $(expr $(< {inputs}) % 2) = {rest}; then cp {inputs} {outputs}; fi'";
    let list = "name = 'list' | inputs = [{ job = 'split' }, { job = 'even' }] | shell = 'echo {inputs}'";
    for mode in ALL_MODES {
        let env = with_host(project("[vars]\ncount = 4\nrest = 0", &[split, even, list]));
        assert_eq!(printed(&env, mode), "p/1 p/2 p/3 p/4 e/2 e/4", "{mode}");
        assert_eq!(printed(&env, &format!("{mode} --set count=3 --set rest=1")), "p/1 p/2 p/3 e/1 e/3", "{mode}");
    }
}

#[test]
fn new_order_of_the_rows_runs_the_reader_again() {
    let write =
        "name = 'write' | array = { s = { lines = 'rows' } } | outputs = ['o/{s}'] | shell = 'echo {s} > {outputs}'";
    let all = "name = 'all' | inputs = [{ job = 'write' }] | outputs = ['all'] | shell = 'cat {inputs} > {outputs}'";
    let env = project("reuse = true", &[write, all]);
    for (rows, summary) in [("a\nb\n", "3 tasks"), ("a\nb\n", "3 reused"), ("b\na\n", "2 reused")] {
        env.write("rows", rows);
        run(&env, "").assert_stderr_contains(summary);
        assert_eq!(env.read_text("all"), rows);
    }
    run(&env, "--only all --reuse").assert_stderr_contains("1 reused");
}

#[test]
fn dry_run_prints_the_paths() {
    let env = project("", &[WRITE, "name = 'all' | inputs = [{ job = 'write' }] | command = ['cat', '{inputs}']"]);
    let commands = run(&env, "--dry-run").stdout_text();
    assert!(commands.contains("cat 'o/b 10' 'o/b 2' 'o/a 10' 'o/a 2'"), "{commands}");
}

#[test]
fn column_or_variable_of_the_same_name_wins() {
    let show = "name = 'a' | array = { inputs = ['x'] } | inputs = ['b.toml'] | shell = 'echo {inputs} {outputs}'";
    assert_eq!(printed(&project("[vars]\noutputs = 'y'", &[show]), ""), "x y");
}

#[test]
fn script_may_list_more_paths_than_one_argument_holds() {
    let env = project("", &["name = 'a' | inputs = ['f/*'] | shell = 'set -- {inputs}; echo $#'"]);
    for n in 0..700 {
        env.write(&format!("f/{n:0200}"), "");
    }
    assert_eq!(printed(&env, ""), "700");
}

#[test]
fn mistakes_are_refused() {
    for (keys, message) in [
        ("inputs = ['b.toml'] | shell = 'cat {inputs.2}'", "the job declares 1 input"),
        ("shell = 'touch {outputs}'", "the job declares 0 outputs"),
        ("inputs = ['b.toml'] | shell = 'cat {input}'", "did you mean {inputs}?"),
        ("inputs = ['b.toml'] | outputs = ['{inputs}.gz'] | shell = 'true'", "only in the command, shell and env"),
        ("outputs = ['o/*'] | shell = 'touch {outputs}'", "glob"),
    ] {
        let env = project("", &[&format!("name = 'a' | {keys}")]);
        try_run(&env, "").assert_exit_code(2).assert_stderr_contains(message);
    }
}
