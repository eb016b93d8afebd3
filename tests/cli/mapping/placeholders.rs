//! Tests that values reach the command as the user meant them, in `titan map` and in batch files.

use titan_tests::test_env::TestEnv;

/// Runs one job with the given keys, and returns the result of `titan batch`.
fn run_job(env: &TestEnv, keys: &str) -> titan_tests::test_env::ProcessOutput {
    env.write("b.toml", format!("[[job]]\nname = 'a'\n{keys}"));
    env.run_titan("batch -j1 b.toml")
}

#[test]
fn formats_round_and_pad_numbers() {
    let env = TestEnv::new();
    let map = env.run_titan("map -k --header : echo {t:.2f} {1:05} ::: t 0.1 0.2 0.3");
    let batch = run_job(&env, "array = { t = { range = [0.1, 0.3], step = 0.1 } }\nshell = 'echo {t:.2f} {t:05}'");
    for output in [map, batch] {
        assert_eq!(output.assert_exit_code(0).stdout_text(), "0.10 000.1\n0.20 000.2\n0.30 000.3\n");
    }
}

#[test]
fn value_that_is_no_number_is_never_rounded() {
    let env = TestEnv::new();
    for output in [
        env.run_titan("map echo {1:.2f} ::: x"),
        env.run_sh("echo x | $titan map echo {1:.2f}"),
        run_job(&env, "array = { t = ['x'] }\nshell = 'echo {t:.2f}'"),
    ] {
        assert_ne!(output.exit_code, 0);
        assert_eq!(output.assert_stderr_contains("not a number").stdout_text(), "");
    }
}

#[test]
fn nested_json_keeps_its_braces() {
    let keys = r#"array = { rate = [0.1] }
        command = ['echo', '{"model": {"rate": {rate}}}']"#;
    assert_eq!(run_job(&TestEnv::new(), keys).stdout_text(), "{\"model\": {\"rate\": 0.1}}\n");
}

#[test]
fn env_option_expands_only_the_value_that_is_written_out() {
    let env = TestEnv::new();
    env.write("b.toml", "[[job]]\nname = 'a'\narray = { n = [1] }\ncommand = ['printenv', 'SEED', 'COPY']");
    for command in
        ["map --env SEED={1} --env COPY -n0 printenv SEED COPY ::: 1", "batch --env SEED={n} --env COPY b.toml"]
    {
        let output = env.run_sh(&format!("COPY='{{}} {{n}}' $titan {command}")).assert_exit_code(0);
        assert_eq!(output.stdout_text(), "1\n{} {n}\n", "{command}");
    }
}

#[test]
fn windows_line_endings_give_the_same_tasks() {
    let env = TestEnv::new();
    env.write("list", "a\r\nb\r\n");
    env.write("padded", " a \r\n\r\nb\t\r\n");
    for output in [
        env.run_titan("map -k -a list echo {}."),
        env.run_sh("cat list | $titan map -k echo {}."),
        run_job(&env, "array = { s = { lines = 'padded' } }\nshell = 'echo {s}.'"),
    ] {
        assert_eq!(output.assert_exit_code(0).assert_stderr_excludes("warning").stdout_text(), "a.\nb.\n");
    }
    assert_eq!(env.run_titan(r"map -k -d \n -a list echo").stdout_text(), "a\r\nb\r\n");
}

#[test]
fn short_row_below_a_header_is_refused() {
    let env = TestEnv::new();
    env.write("sheet.csv", "sample,scratch\nb\n");
    let output = env.run_titan("map --csv --header : echo out/{sample}/{scratch} :::: sheet.csv").assert_exit_code(2);
    assert_eq!(output.assert_stderr_contains("sheet.csv, line 2: the row has 1 column").stdout_text(), "");
}
