//! Tests of the interpreter setting, and of the messages about scripts that were written for Bash.

use titan_prerequisites::require_programs;
use titan_tests::test_env::TestEnv;
use titan_tests::test_env::shell_hosts::write_shell_cluster;

#[test]
fn interpreter_runs_script_with_its_options_and_quoted_values() {
    let env = TestEnv::new();
    write_shell_cluster(&env, &["a"], 1);
    let map = "$titan map --cluster c.toml --interpreter 'bash -euo pipefail'";
    let script = r#"-s 'for ((n = 1; n < 3; n++)); do cat <<< "$n {}"; done' ::: '$(date) {a,b}'"#;
    for command in [
        format!("{map} {script}"),
        format!("$titan attach $({map} --detach {script})"),
        format!("{map} --dry-run {script} | sh"),
    ] {
        let output = env.run_sh(&command).assert_exit_code(0);
        assert_eq!(output.assert_stderr_excludes("warning").stdout_text(), "1 $(date) {a,b}\n2 $(date) {a,b}\n");
    }
    assert_eq!(env.run_sh(&format!("{map} -s 'false | cat; echo' ::: a")).assert_exit_code(1).stdout_text(), "");
    assert_eq!(env.run_sh(&format!("{map} ::: 'echo {{1..3}}'")).stdout_text(), "1 2 3\n");
}

#[test]
fn default_interpreter_applies_to_jobs_services_probes_and_setup() {
    let env = TestEnv::new();
    env.write(
        "b.toml",
        r#"
        [defaults]
        interpreter = "bash -eu"
        [[service]]
        name = "server"
        shell = "words=(sleep 600); exec ${words[@]}"
        ready = { shell = "[[ -n $BASH ]]" }
        [[job]]
        name = "a"
        setup = "words=(x $UNSET y); export WORD=${words[1]}"
        command = ["printenv", "WORD"]
        after = ["server"]
        [[job]]
        name = "b"
        interpreter = "sh"
        shell = "false; echo $0"
        after = ["a"]
        [[job]]
        name = "c"
        command = ["true"]
        "#,
    );
    assert_eq!(env.run_titan("batch b.toml").assert_exit_code(0).stdout_text(), "y\nsh\n");
}

#[test]
fn missing_interpreter_never_falls_back_to_sh() {
    let env = TestEnv::new();
    for scripts in ["-s ': > {}'", "--setup ': > a' /bin/echo"] {
        let output = env.run_sh(&format!("$titan map --interpreter bash --env PATH=/none {scripts} ::: a"));
        output.assert_stderr_contains("bash: ").assert_stderr_contains("not found");
        assert_eq!(env.work_files(), [""; 0]);
    }
}

#[test]
fn unknown_or_unused_interpreter_is_refused() {
    let env = TestEnv::new();
    env.write("b.toml", "[defaults]\ninterpreter = 'python3'\n[[job]]\nname = 'a'\nshell = 'true'");
    for args in ["map --interpreter zsh -s echo ::: a", "batch b.toml"] {
        env.run_titan(args).assert_exit_code(2).assert_stderr_contains("only for sh, bash and dash");
    }
    env.run_titan("map --interpreter bash echo ::: a").assert_exit_code(2).assert_stderr_contains("-s 'SCRIPT'");
}

#[test]
fn bash_syntax_causes_a_warning_wherever_sh_would_run_it() {
    let env = TestEnv::new();
    for args in ["-s 'true {} &> log' ::: a", "--setup 'true &> log' true ::: a", "::: true 'true &> log'"] {
        env.run_sh(&format!("$titan map {args}"))
            .assert_stderr_count(1, "uses Bash's '&>'")
            .assert_stderr_contains("add --interpreter bash");
        assert_eq!(env.run_sh(&format!("$titan map --interpreter bash {args}")).assert_exit_code(0).stderr, "");
    }
}

#[test]
fn ignored_shebang_causes_a_warning_in_a_run_and_a_check() {
    let env = TestEnv::new();
    for (line, advice) in [
        ("/bin/bash", "set interpreter = \"/bin/bash\""),
        ("/bin/sh -e", "set interpreter = \"/bin/sh -e\""),
        ("/usr/bin/env python3", "save it as a file"),
    ] {
        env.write("b.toml", format!("[[job]]\nname = 'a'\nshell = '''\n#!{line}\ntrue'''"));
        for args in ["batch b.toml", "batch --check b.toml"] {
            let warning = format!("job 'a': the script runs in sh, which ignores its line '#!{line}'; {advice}");
            env.run_titan(args).assert_exit_code(0).assert_stderr_contains(&warning);
        }
    }
    env.write("b.toml", "[[job]]\nname = 'a'\ninterpreter = 'bash'\nshell = '''\n#!/bin/bash\ntrue'''");
    env.run_titan("batch b.toml").assert_exit_code(0).assert_stderr_excludes("warning");
}

#[test]
fn rejected_script_gets_a_hint_about_the_interpreter() {
    const HINT: &str = "for Bash syntax, add --interpreter bash";
    if !require_programs(&["dash"]) {
        return;
    }
    let env = TestEnv::new();
    for args in ["-s 'cat <(echo {})'", "-s 'v={}; echo ${v^^}'", "--setup 'v=(a b)' echo"] {
        env.run_sh(&format!("$titan map --interpreter dash {args} ::: a")).assert_stderr_contains(HINT);
        env.run_sh(&format!("$titan map --interpreter bash {args} ::: a")).assert_exit_code(0);
    }
    env.run_sh("$titan map -s 'echo {}: syntax error >&2; false' ::: a")
        .assert_exit_code(1)
        .assert_stderr_excludes(HINT);
}

#[test]
fn check_names_the_scripts_that_continue_after_an_error() {
    let env = TestEnv::new();
    env.write("b.toml", "[[job]]\nname = 'a'\nshell = 'x; y'\n[[job]]\nname = 'b'\nshell = 'set -e; x; y'");
    env.run_titan("batch --check b.toml").assert_exit_code(0).assert_stderr_contains("decides the result of 'a';");
}

#[test]
fn examples_stop_at_the_first_error() {
    let env = TestEnv::new();
    let output = env.run_sh(concat!(
        "for f in '",
        env!("CARGO_MANIFEST_DIR"),
        "'/../examples/*.toml; do $titan batch --check \"$f\"; done"
    ));
    output.assert_stderr_contains("no errors").assert_stderr_excludes("set -e").assert_stderr_excludes("warning");
}

#[test]
fn bash_task_does_not_read_bashrc_after_an_ssh_login() {
    let env = TestEnv::new();
    std::fs::write(env.home().join(".bashrc"), "export TOOL=login").unwrap();
    for (level, options) in [("SHLVL=0", "--env TOOL=job"), ("-u SHLVL", "--setup 'export TOOL=job'")] {
        let command =
            format!("env {level} SSH_CLIENT='127.0.0.1 1 22' $titan map {options} bash -c 'echo $TOOL' ::: 1");
        assert_eq!(env.run_sh(&command).stdout_text(), "job\n");
    }
}

#[test]
fn values_from_a_pipe_are_checked_as_they_arrive() {
    let env = TestEnv::new();
    let output = env.run_sh(r"printf 'true\necho $RANDOM\necho $RANDOM\n' | $titan map").assert_exit_code(0);
    assert_eq!(output.stderr.matches("a command uses Bash's").count(), 1, "{}", output.stderr);
    env.run_sh("echo a,b | $titan map --csv echo {2} 'x{4}'").assert_exit_code(0).assert_stderr_contains("write {4,4}");
    let output = env.run_sh("echo a,b | $titan map --csv echo {2} 'x{4,4}'").assert_exit_code(0);
    assert_eq!(output.assert_stderr_excludes("warning").stdout_text(), "b x{4,4}\n");
}
