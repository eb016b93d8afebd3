//! Tests `titan map` with multiple values per task, with values that are commands, and with `--files`.

use std::fs;

use titan_tests::test_env::TestEnv;

#[test]
#[ignore = "slow; .ci/full runs it"]
fn multiple_values_per_task_respect_command_line_limit() {
    let env = TestEnv::new();
    // The values do not fit on one command line. Their apostrophes need quoting, which makes them longer in a script.
    let values: String = (1..=40_000).map(|number| format!("it's {number}\n")).collect();
    env.write("values", &values);
    // The last command inserts the values twice, so only half as many fit.
    for command in [r"--xargs printf '%s\n'", r"-X printf '%s\n' {}", r#"-m -s ': {}; printf "%s\n" {}'"#] {
        assert!(
            env.run_sh(&format!("$titan map -k -a values {command}")).assert_exit_code(0).stdout_text() == values,
            "{command}"
        );
    }
}

#[test]
fn only_context_replace_repeats_surrounding_text_for_each_value() {
    let env = TestEnv::new();
    let printed_args = |option| {
        env.run_sh(&format!("$titan map -j1 {option} printf '[%s]' x{{}}y ::: 'a b' c"))
            .assert_exit_code(0)
            .stdout_text()
    };
    // `-X` is `--context-replace`. `-m` passes the values as separate arguments, and `-n2` joins them into one.
    assert_eq!(
        [printed_args("-X"), printed_args("-m"), printed_args("-n2")],
        ["[xa by][xcy]", "[xa b][cy]", "[xa b cy]"]
    );
}

#[test]
fn each_value_of_task_has_own_input_and_output_files() {
    let env = TestEnv::new();
    // `-X` passes both values to one task. `--trc` uploads each value as a file, and downloads the `.gz` file for each.
    env.run_sh("echo 1 > a; echo 2 > 'b c'; $titan map -j1 -X --trc {}.gz gzip ::: a 'b c'").assert_exit_code(0);
    assert_eq!(env.run_sh("gzip -dc a.gz 'b c.gz'").assert_exit_code(0).stdout_text(), "1\n2\n");
}

#[test]
fn input_lines_run_as_commands_if_command_is_omitted() {
    let env = TestEnv::new();
    env.write("commands", "echo a | tr a A\n\n# a comment\necho {}; exit 3\n");
    for script in ["$titan map -k -a commands", "$titan map -k < commands", "cat commands | $titan map -k"] {
        assert_eq!(env.run_sh(script).assert_exit_code(1).assert_stderr_contains("exit 3").stdout_text(), "A\n{}\n");
    }
}

#[test]
fn files_option_saves_stdout_of_each_task() {
    let env = TestEnv::new();
    let output =
        env.run_sh("mkdir t; $titan map -k --files --tmpdir t -s 'echo {}; echo e{} >&2' ::: 1 2").assert_exit_code(0);
    let contents: Vec<String> = output
        .assert_stderr_contains("e2")
        .stdout_text()
        .lines()
        .map(|path| fs::read_to_string(path).unwrap())
        .collect();
    assert_eq!(contents, ["1\n", "2\n"]);
}

#[test]
fn shell_and_perl_syntax_is_passed_literally_with_warning() {
    let env = TestEnv::new();
    // Unlike GNU parallel, titan runs the command without a shell, so `;` is ordinary text. The warning suggests `-s`.
    assert_eq!(
        env.run_sh(r"$titan map echo {}\; exit {} ::: 1")
            .assert_exit_code(0)
            .assert_stderr_contains("titan map -s")
            .stdout_text(),
        "1; exit 1\n"
    );
    env.run_sh("$titan map echo {= s/a/b/ =} ::: a")
        .assert_exit_code(0)
        .assert_stderr_contains("Perl expressions are not supported");
}

#[test]
fn shuffled_combinations_are_not_held_in_memory() {
    // No machine could hold these 10^12 rows.
    let script = "seq 1000 > n; $titan map --shuf --dry-run echo :::: n n n n | head -n 50 | cut -d ' ' -f 2 | sort -u";
    assert!(TestEnv::new().run_sh(script).stdout_text().lines().count() > 25);
}
