//! Tests of `--accept`, and of `reuse = true` at the top of a batch file.

use super::*;

/// Returns a project in which `a` copies each of two inputs, and `b` joins the copies.
fn copy_and_join(preamble: &str) -> TestEnv {
    let a = "name = 'a' | array = { n = [1, 2] } | inputs = ['in{n}'] | outputs = ['A/{n}'] \
        | shell = 'echo a{n}; cp {inputs} {outputs}'";
    let b = "name = 'b' | inputs = [{ job = 'a' }] | outputs = ['B'] | shell = 'echo b; cat {inputs} > {outputs}'";
    let env = with_host(project(preamble, &[a, b]));
    sh(&env, "echo 1 > in1; echo 2 > in2");
    env
}

#[test]
fn file_can_make_reuse_the_default() {
    let env = copy_and_join("reuse = true");
    let runs = ["", "", "--fresh", "--only b", "--until a", "--force b"].map(|options| printed(&env, options));
    assert_eq!(runs, ["a1,a2,b", "", "a1,a2,b", "b", "", "b"]);
}

#[test]
fn reuse_at_the_top_does_not_cover_a_job_without_files() {
    let env = project("reuse = true", &["name = 'a' | shell = 'echo a'"]);
    assert_eq!([printed(&env, ""), printed(&env, "")], ["a", "a"]);
}

#[test]
fn files_from_another_tool_are_accepted_until_an_input_changes() {
    let env = copy_and_join("");
    sh(&env, "mkdir A; echo x > A/1; echo y > A/2; echo z > B");
    for _ in 0..2 {
        assert_eq!(printed(&env, "--accept a --accept b"), "");
        assert_eq!(printed(&env, "--reuse"), "");
    }
    assert_eq!(env.read_text("B"), "z\n");
    env.write("in2", "new\n");
    assert_eq!(printed(&env, "--reuse"), "a2,b");
    assert_eq!(env.read_text("B"), "x\nnew\n");
}

#[test]
fn jobs_can_be_accepted_one_after_the_other() {
    let env = copy_and_join("");
    sh(&env, "mkdir A; echo x > A/1; echo y > A/2; echo z > B");
    assert_eq!(["--accept a", "--accept b", "--reuse"].map(|options| printed(&env, options)), ["", "", ""]);
}

#[test]
fn edited_script_is_accepted_without_contacting_a_host() {
    let env = copy_and_join("");
    run(&env, "");
    sh(&env, "sed -i 's/echo a{n}/: note; &/' b.toml");
    env.write("far.toml", "[[host]]\nname = 'far'\ncommand = ['touch', 'contacted']\n");
    assert_eq!(["--accept a --cluster far.toml", "--reuse"].map(|options| printed(&env, options)), ["", ""]);
    assert!(!env.path("contacted").exists());
}

#[test]
fn corrected_output_is_accepted_and_reaches_its_reader() {
    for mode in ALL_MODES {
        let env = copy_and_join("");
        run(&env, mode);
        env.write("A/2", "corrected\n");
        try_run(&env, "--reuse").assert_exit_code(2).assert_stderr_contains("with --accept a:2;");
        assert_eq!(printed(&env, "--accept a:2"), "");
        assert_eq!(printed(&env, &format!("{mode} --reuse")), "b");
        assert_eq!(env.read_text("B"), "1\ncorrected\n");
    }
}

#[test]
fn nothing_is_accepted_if_an_output_is_missing() {
    let env = copy_and_join("");
    sh(&env, "mkdir A; echo x > A/1");
    let output = try_run(&env, "--accept a").assert_exit_code(2);
    assert_eq!(output.assert_stderr_contains("cannot accept a:2").stdout_text(), "");
    assert_eq!(printed(&env, "--reuse"), "a1,a2,b");
    try_run(&env, "--accept c").assert_exit_code(2).assert_stderr_contains("--accept");
}

#[test]
fn summary_suggests_reuse_unless_it_would_repeat_a_task() {
    let fail = "name = 'fail' | after = ['first'] | shell = 'false'";
    for (first, suggested, other) in [
        ("outputs = ['x'] | shell = 'touch x'", "titan batch --reuse b.toml", "titan resume"),
        ("shell = 'true'", "--retry-failed", "--reuse"),
    ] {
        let env = project("", &[&format!("name = 'first' | {first}"), fail]);
        try_run(&env, "").assert_exit_code(1).assert_stderr_contains(suggested).assert_stderr_excludes(other);
    }
}

#[test]
fn every_kind_of_job_can_be_accepted() {
    let jobs = [
        "name = 'image' | kernel = 'mandelbrot' | params = { size = '8x8', tiles = '2x1' } | outputs = ['a.png']",
        "name = 'split' | sync = true | exclude = ['a.png'] | outputs = ['parts'] | shell = 'echo split'",
        "name = 'each' | array = { part = { glob = 'parts/*', from = 'split' } } | inputs = ['{part}'] \
        | outputs = ['o/{part/}.*', { path = 'none/{part/}', optional = true }] | shell = 'echo each'",
        "name = 'last' | inputs = [{ job = 'each' }, { job = 'image' }] | outputs = ['last'] | shell = 'echo {inputs}'",
    ];
    let env = project("", &jobs);
    sh(&env, "mkdir parts o; for file in a.png parts/1 parts/2 o/1.x o/2.x last; do echo mine > $file; done");
    run(&env, "--accept image --accept split --accept each --accept last");
    let output = run(&env, "--reuse");
    assert_eq!((&*output.assert_stderr_excludes("running").stdout_text(), &*env.read_text("a.png")), ("", "mine\n"));
}
