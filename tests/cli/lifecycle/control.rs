//! Tests for the commands that modify a running batch, such as `cancel`, `pause`, `host`, `retry` and `add`. In their
//! arguments, `map` is the name of the batch.
//!
//! The main scenarios replace the batch's manager midway, to check that the modification persists. Each runs three
//! times: across a resume, a failover, and a handover (`titan detach`, which moves the manager to the hosts).

use serde_json::Value;
use titan_tests::budget::BudgetPermit;
use titan_tests::test_env::batches::{kill_titan, latest_batch_dir, task_start_counts};
use titan_tests::test_env::shell_hosts::{
    THREE_HOSTS, assert_each_ran_once, blocking_task_script, kill_leader, unblock_matching_tasks, wait_for_status,
    wait_for_task_counts, write_shell_cluster,
};
use titan_tests::test_env::{ProcessOutput, TestEnv, TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::wait_until;

/// Where the batch's manager runs, which determines how [`RunningMap::replace_manager`] replaces it.
#[derive(Clone, Copy, PartialEq)]
enum ManagerMode {
    /// In a foreground process, which is killed and resumed.
    Attached,
    /// On the hosts, where killing the leader causes a failover.
    Detached,
    /// In a foreground process, until `titan detach` hands the batch over to the hosts.
    DetachedLater,
}

/// A running `titan map -k` on three hosts with one slot each. The cluster file also defines a spare host, `delta`.
struct RunningMap {
    env: TestEnv,
    mode: ManagerMode,
    /// The titan process that runs the manager, or `None` if the hosts run it.
    foreground_process: Option<TestProcess>,
    /// The stdout of foreground processes that have been killed.
    earlier_stdout: Vec<u8>,
    _permit: BudgetPermit,
}

impl RunningMap {
    /// Starts a map over the values `1..=task_count`. Its `--on-finish` command appends the batch's JSON summary to the
    /// file `summary`.
    fn start(mode: ManagerMode, task_count: u32, build_task_script: impl Fn(&TestEnv) -> String) -> Self {
        let permit = BudgetPermit::acquire(4);
        let env = TestEnv::new();
        write_shell_cluster(&env, &[&THREE_HOSTS[..], &["delta"]].concat(), /* slots */ 1);
        let detach_option = if mode == ManagerMode::Detached { "--detach" } else { "" };
        let script = build_task_script(&env);
        let on_finish_command = format!("cat >>{}", env.path("summary").display());
        let command_line = format!(
            "exec $titan map {detach_option} -k --cluster c.toml -S alpha,beta,gamma --on-finish '{on_finish_command}' -s '{script}' ::: $(seq {task_count})"
        );
        let mut foreground_process = Some(TestProcess::spawn(&mut env.sh_command(&command_line)));
        if let Some(process) = foreground_process.take_if(|_| mode == ManagerMode::Detached) {
            process.wait().assert_exit_code(0);
        }
        Self { env, mode, foreground_process, earlier_stdout: Vec::new(), _permit: permit }
    }

    /// Starts a map of `task_count` blocking tasks, and waits until each host is running one.
    fn start_with_blocked_tasks(mode: ManagerMode, task_count: u32) -> Self {
        let map = Self::start(mode, task_count, |env| blocking_task_script(env, /* unblocked_count */ 0));
        wait_for_task_counts(&map.env, /* completed */ 0, /* running */ 3);
        map
    }

    /// Replaces the manager through a resume, a failover or a handover, depending on the mode.
    fn replace_manager(&mut self) {
        match (self.mode, self.foreground_process.take()) {
            (ManagerMode::Attached, Some(process)) => {
                self.earlier_stdout.extend(process.stdout());
                kill_titan(process);
                let resumed_pid =
                    self.foreground_process.insert(TestProcess::spawn(&mut self.env.titan_command("resume"))).pid();
                wait_for_status(&self.env, "the batch is resumed", |status| status["pid"] == resumed_pid);
            }
            (_, Some(process)) => {
                self.env.run_titan("detach").assert_exit_code(0);
                // The foreground process exits with code 1 after a handover.
                process.wait().assert_exit_code(1);
            }
            (_, None) => kill_leader(&self.env),
        }
    }

    /// Unblocks all tasks, waits for the batch to finish, and asserts the exit code.
    ///
    /// The returned stdout covers the whole batch, except for anything printed before a handover.
    fn finish_with_exit_code(&mut self, expected_code: i32) -> ProcessOutput {
        self.env.unblock_tasks();
        let mut output = self
            .foreground_process
            .take()
            .map_or_else(|| self.env.run_titan("attach"), TestProcess::wait)
            .assert_exit_code(expected_code);
        output.stdout.splice(..0, self.earlier_stdout.drain(..));
        self.env.wait_for_cleanup();
        output
    }

    /// Waits until `host` is in `state` and is running exactly `running_task_count` tasks.
    fn wait_for_host_state(&self, host: &str, state: &str, running_task_count: usize) {
        wait_for_status(&self.env, &format!("{host} is {state} and runs {running_task_count} tasks"), |status| {
            let mut workers = status["workers"].as_array().into_iter().flatten();
            workers.any(|worker| {
                worker["host"] == host
                    && worker["state"] == state
                    && worker["running"].as_array().unwrap().len() == running_task_count
            })
        });
    }
}

/// Waits until the batch status gives `reason` as the reason why tasks cannot start.
fn wait_until_blocked_by(env: &TestEnv, reason: &str) {
    wait_for_status(env, reason, |status| status["waits"].to_string().contains(reason));
}

fn cancelled_tasks_stay_cancelled(mode: ManagerMode) {
    let mut map = RunningMap::start_with_blocked_tasks(mode, /* task_count */ 9);
    // Task 1 is running, and task 9 has not started yet.
    map.env.run_titan("cancel map 1 9").assert_exit_code(0);
    wait_until(WAIT_TIMEOUT, "another task has taken the slot", || task_start_counts(&map.env).len() == 4);
    map.env.run_titan("cancel map 1").assert_exit_code(2).assert_stderr_contains("task 1 has already finished");
    map.replace_manager();
    let output = map.finish_with_exit_code(1);
    assert_eq!(
        output.assert_stderr_contains("cancelled by 'titan cancel' (tasks 1, 9)").stdout_text(),
        "2\n3\n4\n5\n6\n7\n8\n"
    );
    // Task 9 never started, and the new manager restarted none of the others.
    assert_eq!(task_start_counts(&map.env).into_values().collect::<Vec<_>>(), [1; 8]);
}

fn paused_batch_starts_no_tasks(mode: ManagerMode) {
    let mut map = RunningMap::start_with_blocked_tasks(mode, /* task_count */ 9);
    map.env.run_titan("pause map").assert_exit_code(0);
    wait_for_status(&map.env, "no task is queued on a host", |status| status["tasks"]["scheduled"] == 0);
    map.replace_manager();
    // The running tasks finish, but the new manager must not start any others.
    wait_for_task_counts(&map.env, /* completed */ 0, /* running */ 3);
    map.env.unblock_tasks();
    wait_for_task_counts(&map.env, /* completed */ 3, /* running */ 0);
    wait_until_blocked_by(&map.env, "the batch is paused");
    assert_eq!(task_start_counts(&map.env).len(), 3);
    map.env.run_titan("unpause map").assert_exit_code(0);
    let stdout = map.finish_with_exit_code(0).stdout_text();
    assert_each_ran_once(&map.env, 9, &stdout);
}

fn hosts_can_be_added_resized_and_drained(mode: ManagerMode) {
    let mut map = RunningMap::start_with_blocked_tasks(mode, /* task_count */ 12);
    map.env.run_titan("host add map delta").assert_exit_code(0);
    map.wait_for_host_state("delta", "healthy", /* running_task_count */ 1);
    map.env
        .run_titan("host add map delta")
        .assert_exit_code(2)
        .assert_stderr_contains("delta is already a host of the batch");
    map.env.run_titan("host slots map delta 3").assert_exit_code(0);
    map.wait_for_host_state("delta", "healthy", /* running_task_count */ 3);
    map.env.run_titan("host drain map beta").assert_exit_code(0);
    map.replace_manager();
    map.wait_for_host_state("delta", "healthy", /* running_task_count */ 3);
    map.wait_for_host_state("beta", "draining", /* running_task_count */ 1);
    unblock_matching_tasks(&map.env, "beta");
    map.wait_for_host_state("beta", "drained", /* running_task_count */ 0);
    // The original hosts started one task each, and `delta` started three. `beta` took no further task.
    assert_eq!(task_start_counts(&map.env).len(), 6);
    let stdout = map.finish_with_exit_code(0).stdout_text();
    assert_each_ran_once(&map.env, 12, &stdout);
    assert!(map.env.run_titan("export map").assert_exit_code(0).stdout_text().contains("delta"));
    assert!(map.env.run_titan("logs map").assert_exit_code(0).stdout_text().contains("added host delta"));
}

fn failed_tasks_can_be_retried(mode: ManagerMode) {
    // Tasks 1 and 3 fail until the file `fixed` exists, and tasks 2 and 4 block. At the time of the retry, the output
    // of task 1 has been printed, while `-k` still holds back the output of task 3.
    let build_task_script = |env: &TestEnv| {
        let fixed_marker = env.path("fixed");
        let fail_until_fixed = format!(
            "case {{}} in 1|3) test -e {} || {{ echo bad {{}}; exit 1; }}; echo {{}}; exit;; esac",
            fixed_marker.display()
        );
        format!("{fail_until_fixed}; {}", blocking_task_script(env, /* unblocked_count */ 0))
    };
    let mut map = RunningMap::start(mode, /* task_count */ 4, build_task_script);
    let wait_for_failed_count = |map: &RunningMap, failed_count: u32| {
        wait_for_status(&map.env, &format!("{failed_count} tasks have failed"), |status| {
            status["tasks"]["failed"] == failed_count && status["tasks"]["running"] == 2
        });
    };
    wait_for_failed_count(&map, 2);
    if let Some(process) = &map.foreground_process {
        wait_until(WAIT_TIMEOUT, "task 1 is printed", || !process.stdout().is_empty());
    }
    map.env.run_titan("retry map 2").assert_exit_code(2).assert_stderr_contains("task 2 has not failed");
    map.env.write("fixed", "");
    map.env.run_titan("retry map 3").assert_exit_code(0);
    wait_for_task_counts(&map.env, /* completed */ 1, /* running */ 2);
    map.replace_manager();
    // Without task numbers, `retry` selects all failed tasks. Only task 1 remains.
    map.env.run_titan("retry map").assert_exit_code(0);
    wait_for_task_counts(&map.env, /* completed */ 2, /* running */ 2);
    map.env.run_titan("retry map").assert_exit_code(2).assert_stderr_contains("no task has failed");
    let stdout = map.finish_with_exit_code(0).assert_stderr_excludes("FAILED").stdout_text();
    // Depending on the mode, stdout may start with the output of the failed attempt of task 1.
    assert_eq!(stdout.trim_start_matches("bad 1\n"), "1\n2\n3\n4\n");
    assert_eq!(map.env.run_titan("logs map 3").assert_exit_code(0).stdout_text().lines().last(), Some("3"));
}

fn values_can_be_added(mode: ManagerMode) {
    let mut map = RunningMap::start_with_blocked_tasks(mode, /* task_count */ 4);
    map.env.run_titan("add map 5 6").assert_exit_code(0).assert_stderr_contains("added 2 tasks");
    assert_eq!(map.env.run_titan("status map --json").assert_exit_code(0).single_json_object()["tasks"]["total"], 6);
    map.replace_manager();
    TestProcess::spawn(&mut map.env.sh_command("seq 7 9 | $titan add map"))
        .wait()
        .assert_exit_code(0)
        .assert_stderr_contains("added 3 tasks");
    wait_for_status(&map.env, "the batch has nine tasks", |status| status["tasks"]["total"] == 9);
    let stdout = map.finish_with_exit_code(0).stdout_text();
    assert_eq!(stdout, "1\n2\n3\n4\n5\n6\n7\n8\n9\n");
    assert_each_ran_once(&map.env, 9, &stdout);
    let rows = map.env.run_titan("export --json map").assert_exit_code(0).json_lines();
    assert_eq!(rows[8]["values"], serde_json::json!(["9"]));
    assert!(map.env.run_titan("logs map").assert_exit_code(0).stdout_text().contains("adding 3 tasks"));
}

fn on_finish_command_receives_summary_once(mode: ManagerMode) {
    let mut map = RunningMap::start_with_blocked_tasks(mode, /* task_count */ 3);
    map.replace_manager();
    map.env.unblock_tasks();
    let summary_path = map.env.path("summary");
    wait_until(WAIT_TIMEOUT, "the --on-finish command has run", || {
        std::fs::read(&summary_path).is_ok_and(|text| text.ends_with(b"\n"))
    });
    map.finish_with_exit_code(0);
    let summary: Value = serde_json::from_slice(&map.env.read("summary")).unwrap();
    assert_eq!((&summary["type"], &summary["state"]), (&"summary".into(), &"COMPLETED".into()));
    assert_eq!((&summary["tasks"]["completed"], &summary["exit_code"]), (&3.into(), &0.into()));
}

/// Generates a module for each scenario function, with one test per [`ManagerMode`].
macro_rules! test_in_each_mode {
    ($($(#[$detached_attribute:meta])? $test:ident),*) => {$(
        mod $test {
            #[test]
            fn across_resume() {
                super::$test(super::ManagerMode::Attached);
            }

            #[test]
            $(#[$detached_attribute])?
            fn across_failover() {
                super::$test(super::ManagerMode::Detached);
            }

            #[test]
            $(#[$detached_attribute])?
            fn across_handover() {
                super::$test(super::ManagerMode::DetachedLater);
            }
        }
    )*};
}

test_in_each_mode!(
    cancelled_tasks_stay_cancelled,
    #[ignore = "slow; .ci/full runs it"]
    paused_batch_starts_no_tasks,
    #[ignore = "slow; .ci/full runs it"]
    hosts_can_be_added_resized_and_drained,
    #[ignore = "slow; .ci/full runs it"]
    failed_tasks_can_be_retried,
    #[ignore = "slow; .ci/full runs it"]
    values_can_be_added,
    on_finish_command_receives_summary_once
);

#[test]
fn invalid_requests_are_rejected_with_hint_and_change_nothing() {
    let mut map = RunningMap::start_with_blocked_tasks(ManagerMode::Attached, /* task_count */ 4);
    for (command, message, hint) in [
        ("cancel map 1 5", "task '5' not found", "the job has 4 tasks"),
        ("add map ::: 5 ::: 6", "the map has 1 input source, not 2", " ::: VALUE"),
        ("add map -a nowhere", "cannot read values from nowhere", "':::' before literal values"),
        ("retry map x:1", "job 'x' not found", "use one of these jobs"),
        ("retry map 1-3", "task '1-3' not found", "the number of each task"),
        ("host drain map alpha omega9", "the batch has no host", "its hosts are: alpha, beta, gamma"),
        ("host slots map gama 2", "the batch has no host 'gama'", "did you mean 'gamma'?"),
        ("host down map alpha", "alpha is still connected", "titan host drain"),
    ] {
        map.env.run_titan(command).assert_exit_code(2).assert_stderr_contains(message).assert_stderr_contains(hint);
    }
    let stdout = map.finish_with_exit_code(0).stdout_text();
    assert_each_ran_once(&map.env, 4, &stdout);
    map.env.run_titan("pause map").assert_exit_code(2).assert_stderr_contains("it has finished");
    map.env.run_titan("retry map").assert_exit_code(2).assert_stderr_contains("it has finished");
}

#[test]
fn draining_all_hosts_is_reported_and_reversible() {
    let mut map = RunningMap::start_with_blocked_tasks(ManagerMode::Attached, /* task_count */ 9);
    assert_eq!(
        map.env.run_titan("host drain map alpha beta gamma --json").assert_exit_code(0).single_json_object()["action"],
        "drain"
    );
    wait_for_status(&map.env, "no task is queued on a host", |status| status["tasks"]["scheduled"] == 0);
    map.env.unblock_tasks();
    map.foreground_process.as_mut().unwrap().wait_for_stderr("every host is being drained");
    map.env.run_titan("host undrain map beta").assert_exit_code(0);
    let stdout = map.finish_with_exit_code(0).stdout_text();
    assert_each_ran_once(&map.env, 9, &stdout);
}

#[test]
fn job_waiting_for_memory_is_reported_and_cancellable() {
    let env = TestEnv::new();
    let mut process = TestProcess::spawn(&mut env.titan_command("map --memfree 1000T echo ::: 1 2 3"));
    process.wait_for_stderr("every host is low on memory (--memfree)");
    wait_until_blocked_by(&env, "low on memory");
    env.run_titan("cancel map 1").assert_exit_code(0);
    env.run_titan("retry map 1").assert_exit_code(2).assert_stderr_contains("resume --retry-failed");
    // The second `map` is the name of the job, which selects all of its tasks.
    env.run_titan("cancel map map").assert_exit_code(0);
    process.wait().assert_exit_code(1).assert_stderr_contains("3 tasks CANCELLED");
    env.run_titan("logs map 1").assert_exit_code(0).assert_stderr_contains("has no output\n");
}

#[test]
fn failing_on_finish_command_affects_neither_stdout_nor_exit_code() {
    let output = TestEnv::new().run_sh("$titan map --on-finish 'echo noise; exit 3' echo ::: 1").assert_exit_code(0);
    assert_eq!(output.assert_stderr_contains("the --on-finish command failed: exit status: 3").stdout_text(), "1\n");
}

#[test]
fn slow_on_finish_command_keeps_running_after_download() {
    let _permit = BudgetPermit::acquire(3);
    let env = TestEnv::new();
    write_shell_cluster(&env, &THREE_HOSTS, /* slots */ 1);
    let downloaded_marker = env.path("downloaded");
    let summary_path = env.path("summary");
    // The command blocks until the test has downloaded the results with `titan attach`.
    let on_finish_command =
        format!("until test -e {}; do sleep 0.05; done; cat >{}", downloaded_marker.display(), summary_path.display());
    env.run_sh(&format!("$titan map --detach --cluster c.toml --on-finish '{on_finish_command}' echo ::: 1"))
        .assert_exit_code(0);
    assert_eq!(env.run_titan("attach").assert_exit_code(0).stdout_text(), "1\n");
    env.write("downloaded", "");
    env.wait_for_cleanup();
    assert!(env.read_text("summary").contains("COMPLETED"));
}

#[test]
fn duplicate_retry_request_does_not_rerun_task() {
    // Task 1 always fails. Task 2 blocks, which keeps the batch running.
    let mut map = RunningMap::start(ManagerMode::Attached, /* task_count */ 2, |env| {
        format!("{}; test {{}} = 2", blocking_task_script(env, /* unblocked_count */ 1))
    });
    let wait_for_failure = |map: &RunningMap| {
        wait_for_status(&map.env, "task 1 has failed", |status| status["tasks"]["failed"] == 1);
    };
    // Sends a `titan retry` request through the batch's request directory. The ID is always the same, as when a client
    // received no response and resends its request.
    let send_retry_request = |map: &RunningMap, file_stem: &str| {
        let request_path = latest_batch_dir(&map.env).join("requests").join(file_stem);
        std::fs::write(&request_path, r#"{"control": {"id": 7, "action": {"retry": []}}}"#).unwrap();
        // A request counts as withdrawn unless its file is locked.
        let request_file = std::fs::File::open(&request_path).unwrap();
        request_file.lock().unwrap();
        std::fs::rename(&request_path, request_path.with_extension("request")).unwrap();
        wait_until(WAIT_TIMEOUT, "the request is answered", || request_path.with_extension("response").exists());
        assert_eq!(std::fs::read_to_string(request_path.with_extension("response")).unwrap(), r#"{"Ok":null}"#);
    };
    wait_for_failure(&map);
    send_retry_request(&map, "first");
    wait_until(WAIT_TIMEOUT, "the task has failed again", || {
        map.env.run_titan("logs map").assert_exit_code(0).stdout_text().matches("task 1  FAILED").count() == 2
    });
    // The new manager must recognize the request as a duplicate.
    map.replace_manager();
    wait_for_failure(&map);
    send_retry_request(&map, "second");
    map.finish_with_exit_code(1);
    // Task 1 ran once initially, and once for the first request.
    assert_eq!(task_start_counts(&map.env)["1"], 2);
}
