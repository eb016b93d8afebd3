//! Tests of the interpreter setting, and of the scripts that Titan refuses.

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
fn bash_syntax_is_refused_unless_the_shell_was_chosen() {
    let env = TestEnv::new();
    for args in ["-s 'true {} &> log' ::: a", "--setup 'true &> log' true ::: a", "::: true 'true &> log'"] {
        env.run_sh(&format!("$titan map {args}"))
            .assert_exit_code(2)
            .assert_stderr_count(1, "uses Bash's '&>'")
            .assert_stderr_contains("add --interpreter bash");
        for shell in ["bash", "sh"] {
            env.run_sh(&format!("$titan map --interpreter {shell} {args}")).assert_exit_code(0);
        }
    }
}

#[test]
fn script_of_a_job_fails_with_any_of_its_commands() {
    let env = TestEnv::new();
    for (script, hint) in [
        ("false | cat; echo done", "exit 1"),
        ("false\necho done", "exit 1"),
        ("#!/bin/bash\nfalse; echo done", "exit 1"),
        ("#!/usr/bin/env bash\nfalse; echo done", "exit 1"),
        ("echo $NOT_SET done", "write ${NOT_SET:-}"),
        ("yes | head -0; echo done", "set +o pipefail"),
    ] {
        write_job(&env, "", script);
        let output = env.run_titan("batch b.toml").assert_exit_code(1);
        assert_eq!(output.assert_stderr_contains(hint).stdout_text(), "", "{script}");
    }
    write_job(&env, "outputs = ['o/a']", "mkdir o; touch o/a");
    env.run_titan("batch b.toml").assert_exit_code(1).assert_stderr_contains("write mkdir -p");
    write_job(&env, "env = { PATH = '/none' }", "echo done");
    env.run_titan("batch b.toml").assert_stderr_contains("set interpreter = \"sh\"");
}

fn write_job(env: &TestEnv, keys: &str, script: &str) {
    env.write("b.toml", format!("[[job]]\nname = 'a'\n{keys}\nshell = '''\n{script}\n'''"));
}

#[test]
fn shebang_chooses_the_shell_unless_the_interpreter_is_set() {
    let env = TestEnv::new();
    for (keys, line, exit_code) in [
        ("", "/bin/sh", 0),
        ("", "/bin/bash -u", 0),
        ("", "/bin/sh -e", 1),
        ("interpreter = 'bash'", "/bin/sh -e", 0),
        ("", "/usr/bin/env python3", 2),
    ] {
        write_job(&env, keys, &format!("#!{line}\nfalse\ntrue"));
        env.run_titan("batch b.toml").assert_exit_code(exit_code);
    }
    env.run_sh("$titan map -s 'touch {}\r\ntrue' ::: a").assert_exit_code(2).assert_stderr_contains("Windows line");
    let map = |options: &str| env.run_sh(&format!("$titan map -s '#!/bin/bash {options}\nfalse; [[ {{}} ]]' ::: a"));
    assert_eq!([map("").exit_code, map("-e").exit_code], [0, 1]);
}

#[test]
fn echo_with_escapes_is_refused_where_its_output_would_change() {
    let env = TestEnv::new();
    write_job(&env, "", r"echo 'a\tb'");
    env.run_titan("batch b.toml").assert_exit_code(2).assert_stderr_contains("use printf");
    for (keys, script) in [("", r"echo -e 'a\tb'"), ("", r"echo a b | sed 's/ /\t/'"), ("", r"printf 'a\tb\n'")] {
        write_job(&env, keys, script);
        assert_eq!(env.run_titan("batch b.toml").assert_exit_code(0).stdout_text(), "a\tb\n");
    }
    write_job(&env, "interpreter = 'sh'", r"echo 'a\tb'");
    env.run_titan("batch b.toml").assert_exit_code(0);
}

#[test]
fn task_fails_if_its_host_lacks_an_exported_variable() {
    let env = TestEnv::new();
    env.write_cluster("[[host]]\nname = 'a'\ncommand = ['env', '-u', 'RATE', 'sh']");
    let map = |args: &str| {
        env.run_sh(&format!("env RATE=5 'BASH_FUNC_f%%=() {{ echo $RATE; }}' $titan map --cluster c.toml {args}"))
    };
    for args in [
        "-s 'echo {} $RATE' ::: a",
        "sh -c 'echo $RATE' ::: a",
        "::: 'echo $RATE'",
        "--setup 'export X=$RATE' echo ::: a",
        "--env f f ::: a",
    ] {
        let output = map(args);
        assert_ne!(output.exit_code, 0, "{args}");
        assert_eq!(output.assert_stderr_contains("--env RATE").stdout_text(), "", "{args}");
    }
    env.write("empty.sh", "");
    env.write("rate.sh", "export RATE=7");
    for shell in ["sh", "bash"] {
        let run = |args: &str| map(&format!("--interpreter {shell} --base empty.sh --base rate.sh {args} ::: a"));
        for scripts in ["-s '. ./FILE; echo {%} {} $RATE'", "--setup '. ./FILE; export X=$RATE' -s 'echo {%} {} $X'"] {
            let output = run(&scripts.replace("FILE", "empty.sh"));
            assert_ne!(output.assert_stderr_contains("--env RATE").exit_code, 0, "{scripts}");
            assert_eq!(run(&scripts.replace("FILE", "rate.sh")).assert_exit_code(0).stdout_text(), "1 a 7\n");
        }
        run("-s '. ./rate.sh; : {}; exit $RATE'").assert_stderr_contains("exit 7");
    }
    for (args, expected) in [
        ("--env RATE -s 'echo {} $RATE'", "a 5\n"),
        ("--setup 'export RATE=6' -s 'echo {} $RATE'", "a 6\n"),
        ("-s 'echo {} ${RATE:-1} $OTHER'", "a 1\n"),
        ("-s 'RATE={}:$RATE; echo $RATE'", "a:\n"),
    ] {
        assert_eq!(map(&format!("{args} ::: a")).assert_exit_code(0).stdout_text(), expected);
    }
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
    env.write("b.toml", "[defaults]\ninterpreter = 'sh'\n[[job]]\nname = 'a'\nshell = 'x; y'\n[[job]]\nname = 'b'\nshell = 'set -e; x; y'");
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
    for earlier_count in [0, 500] {
        let output = env.run_sh(&format!("{{ yes true | head -{earlier_count}; echo 'echo {{1..3}}'; }} | $titan map"));
        assert_ne!(output.exit_code, 0);
        assert_eq!(output.assert_stderr_contains("uses Bash's '{1..3}'").stdout_text(), "");
    }
    env.run_sh("echo a,b | $titan map --csv echo {2} 'x{4}'").assert_exit_code(0).assert_stderr_contains("write {4,4}");
    let output = env.run_sh("echo a,b | $titan map --csv echo {2} 'x{4,4}'").assert_exit_code(0);
    assert_eq!(output.assert_stderr_excludes("warning").stdout_text(), "b x{4,4}\n");
}
