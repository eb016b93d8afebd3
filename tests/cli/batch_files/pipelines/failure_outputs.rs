//! Tests of outputs with `always = true`.

use rustix::process::Signal;
use titan_tests::test_env::shell_hosts::{THREE_HOSTS, kill_leader};
use titan_tests::test_env::{TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::wait_until;

use super::*;

/// Writes a log and a result, and fails for `n = 2` until `~/fixed` exists.
const CHECK: &str = "name = 'check' | array = { n = [1, 2] } | outputs = [{ path = 'log/{n}', always = true }, 'out/{n}'] \
    | shell = 'touch {outputs.2}; echo failed{n} > {outputs.1}; test {n} = 1 || (cd; test -e fixed); \
    echo passed{n} > {outputs.1}; echo {n}'";

fn check_and_report() -> TestEnv {
    let report = "name = 'report' | inputs = [{ job = 'check', when = 'finished' }] | outputs = ['report'] \
        | shell = 'echo {inputs} $(cat {inputs}) > {outputs}'";
    with_host(project("", &[CHECK, report]))
}

#[test]
fn log_of_a_failed_task_is_downloaded_and_reaches_the_report() {
    for mode in ALL_MODES {
        let env = check_and_report();
        try_run(&env, mode).assert_exit_code(1).assert_stderr_contains("kept 1 file");
        assert_eq!(env.read_text("log/2"), "failed2\n", "{mode}");
        assert!(!env.path("out/2").exists());
        assert_eq!(env.read_text("report"), "log/1 out/1 log/2 passed1 failed2\n", "{mode}");
    }
}

#[test]
fn failed_task_runs_again_and_replaces_its_log() {
    for mode in ALL_MODES {
        for command in ["batch --reuse b.toml", "resume --retry-failed"] {
            let env = check_and_report();
            try_run(&env, mode).assert_exit_code(1);
            env.run_titan(command).assert_exit_code(1).assert_stderr_excludes("warning");
            sh(&env, "touch ~/fixed");
            let output = env.run_titan(command).assert_exit_code(0);
            assert_eq!(output.assert_stderr_excludes("warning").stdout_text(), "2\n", "{mode}, {command}");
            assert_eq!(env.read_text("report"), "log/1 out/1 log/2 out/2 passed1 passed2\n", "{mode}, {command}");
            assert_eq!(printed(&env, "--reuse"), "");
        }
    }
}

#[test]
fn report_does_not_get_the_log_of_an_earlier_run() {
    let check =
        "name = 'check' | outputs = [{ path = 'log', always = true }] | shell = '{first}; echo old > {outputs}'";
    let report = "name = 'report' | inputs = [{ job = 'check', when = 'finished' }] | shell = 'echo [{inputs}] $(ls)'";
    for mode in ALL_MODES {
        let env = with_host(project("[vars]\nfirst = 'true'", &[check, report]));
        assert_eq!(printed(&env, mode), "[log] log");
        assert_eq!(try_run(&env, &format!("{mode} --set first=false")).assert_exit_code(1).stdout_text(), "[]\n");
    }
}

#[test]
fn log_of_the_last_attempt_arrives_after_any_kind_of_failure() {
    for (keys, ending) in [("timeout = '2s'", "sleep 600"), ("retries = 1", "kill -9 $$"), ("retries = 0", "true")] {
        let job = format!(
            "name = 'a' | outputs = [{{ path = 'logs', always = true }}, 'missing'] | {keys} \
            | shell = 'mkdir -p logs; echo started > logs/a; {ending}'"
        );
        let env = with_host(project("", &[&job]));
        try_run(&env, ON_HOST).assert_exit_code(1);
        assert_eq!(env.read_text("logs/a"), "started\n", "{ending}");
    }
}

#[test]
fn log_reaches_the_report_after_the_manager_has_changed() {
    let hold = "name = 'hold' | after = [{ job = 'check', when = 'finished' }] | idempotent = true \
        | shell = 'cd; touch held; until test -e go; do sleep 0.05; done'";
    let report = "name = 'report' | inputs = [{ job = 'check', when = 'finished' }] | after = ['hold'] \
        | outputs = ['report'] | shell = 'cat {inputs} > {outputs}'";
    for change in ["resume", "handover", "failover"] {
        let env = project("", &[CHECK, hold, report]);
        write_shell_cluster(&env, &THREE_HOSTS, /* slots */ 1);
        let mode = if change == "failover" { DETACHED } else { ON_HOST };
        let mut process = TestProcess::spawn(&mut env.titan_command(&format!("batch b.toml {mode}")));
        wait_until(WAIT_TIMEOUT, "the job 'hold' runs", || env.home().join("held").exists());
        match change {
            "resume" => process.send_signal(Signal::KILL),
            "handover" => {
                env.run_titan("detach").assert_exit_code(0);
            }
            _ => kill_leader(&env),
        }
        process.wait();
        sh(&env, "touch ~/go");
        env.run_titan(if change == "resume" { "resume" } else { "attach" }).assert_exit_code(1);
        assert_eq!(
            ["log/2", "report"].map(|name| env.read_text(name)),
            ["failed2\n", "passed1\nfailed2\n"],
            "{change}"
        );
    }
}

#[test]
fn synced_jobs_and_persistent_workers_pass_on_only_the_log() {
    let write = "echo failed > {outputs.1}; touch {outputs.2} other";
    let worker = "while read -r line; do echo failed > log; touch out; echo 1 >&0; done";
    for keys in [format!("sync = true | shell = '{write}; false'"), format!("persistent = true | shell = '{worker}'")] {
        let check = format!(
            "name = 'check' | array = {{ n = [1] }} | outputs = [{{ path = 'log', always = true }}, 'out'] | {keys}"
        );
        let report = "name = 'report' | sync = true | after = [{ job = 'check', when = 'finished' }] \
            | shell = 'cat log; test ! -e out'";
        for mode in ALL_MODES {
            let env = with_host(project("", &[&check, report]));
            let output = try_run(&env, mode).assert_exit_code(1);
            assert_eq!(output.assert_stderr_contains("report  1/1 done").stdout_text(), "failed\n", "{keys}, {mode}");
            assert_eq!(env.work_files(), ["b.toml", "c.toml", "log"]);
        }
    }
}
