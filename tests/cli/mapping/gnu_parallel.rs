//! Runs the examples in `docs/guides/gnu-parallel.md` verbatim, and compares titan's output with that of GNU parallel.

use std::collections::BTreeMap;

use titan_prerequisites::{require_programs, sample};
use titan_tests::test_env::{ProcessOutput, TestEnv, TestProcess};

/// Lower bound on the number of examples. A lower count means that the guide was not parsed correctly.
const MIN_EXAMPLE_COUNT: usize = 40;

/// One example from the guide. Blank lines separate the examples within a code block.
struct GuideExample {
    /// The word after `sh` in the code fence, which selects how the output is compared with that of GNU parallel:
    /// `same` (exactly), `lines` (ignoring line order) or `titan` (no comparison).
    tag: String,
    /// The example's lines. The last is the titan command. An example that is compared has one other line before it:
    /// the equivalent GNU parallel command.
    commands: Vec<String>,
}

fn parse_examples() -> Vec<GuideExample> {
    let guide = include_str!("../../../docs/guides/gnu-parallel.md");
    let mut examples = Vec::new();
    for code_block in guide.split("```sh ").skip(1) {
        let (tag, body) = code_block.split("```").next().unwrap().split_once('\n').unwrap();
        for example_text in body.split("\n\n") {
            examples.push(GuideExample {
                tag: tag.to_owned(),
                commands: example_text.lines().map(str::to_owned).collect(),
            });
        }
    }
    examples
}

/// Creates an environment with the input files that the guide's examples read.
fn env_with_input_files() -> TestEnv {
    let env = TestEnv::new();
    for (name, contents) in [
        ("one.txt", "one\n"),
        ("two.txt", "two\ntwo\n"),
        ("a b.txt", "x\ny\n"),
        ("it's.txt", "z\n"),
        ("list", "first\nsecond line\nthird\n"),
        ("table.csv", "name,size\nsmall,1\nlarge,9\n"),
        ("table.txt", "a 1\nb 2\n"),
    ] {
        env.write(name, contents);
    }
    env
}

/// Runs an example in bash, with `titan` on `PATH` and the citation notice of GNU parallel disabled.
fn run_example(script: &str) -> ProcessOutput {
    let env = env_with_input_files();
    let bin_dir = env.path("../bin");
    std::fs::create_dir_all(&bin_dir).unwrap();
    let _ = std::os::unix::fs::symlink(titan_tests::program::titan_path(), bin_dir.join("titan"));
    let search_path = format!("{}:{}", bin_dir.display(), std::env::var("PATH").unwrap());
    let mut command = env.command("/bin/bash");
    command.args(["-c", script]).env("PATH", search_path);
    let parallel_home = env.home().join(".parallel");
    std::fs::create_dir_all(&parallel_home).unwrap();
    std::fs::write(parallel_home.join("will-cite"), "").unwrap();
    command.env("PARALLEL_HOME", parallel_home);
    command.stdin(std::process::Stdio::null());
    TestProcess::spawn(&mut command).wait()
}

fn sorted_lines(text: &str) -> Vec<String> {
    let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
    lines.sort();
    lines
}

#[test]
fn guide_has_enough_examples_and_only_known_tags() {
    let mut counts_by_tag: BTreeMap<String, usize> = BTreeMap::new();
    for example in parse_examples() {
        *counts_by_tag.entry(example.tag).or_default() += 1;
    }
    assert!(counts_by_tag.values().sum::<usize>() >= MIN_EXAMPLE_COUNT, "{counts_by_tag:?}");
    assert!(counts_by_tag.keys().all(|tag| ["same", "lines", "titan"].contains(&tag.as_str())), "{counts_by_tag:?}");
}

#[test]
fn every_titan_example_succeeds() {
    for example in sample(3, parse_examples()) {
        let command = example.commands.last().unwrap();
        assert!(command.contains("titan map"), "{command}");
        let output = run_example(command).assert_exit_code(0);
        assert!(!output.stdout.is_empty() || example.tag == "titan", "{command} printed nothing; {}", output.stderr);
    }
}

#[test]
fn titan_output_matches_gnu_parallel() {
    if !require_programs(&["parallel"]) {
        return;
    }
    for example in sample(10, parse_examples().into_iter().filter(|example| example.tag != "titan")) {
        let [parallel_command, titan_command] = &example.commands[..] else {
            panic!("expected two commands: {:?}", example.commands)
        };
        let expected = run_example(parallel_command);
        let actual = run_example(titan_command);
        let expected = expected.stdout_text();
        let actual = actual.stdout_text();
        assert!(!expected.is_empty(), "GNU parallel printed nothing: {parallel_command}");
        if example.tag == "same" {
            assert_eq!(actual, expected, "\n{parallel_command}\n{titan_command}");
        } else {
            assert_eq!(sorted_lines(&actual), sorted_lines(&expected), "\n{parallel_command}\n{titan_command}");
        }
    }
}
