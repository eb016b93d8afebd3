//! Tests that a resume, detach or failover does not affect results, warnings or exit codes, as long as the hosts are
//! healthy.
//!
//! A new manager *adopts* the running tasks: it waits for their results instead of starting them again. Tasks and
//! services record each start in the file `begun`, which [`task_start_counts`] reads. Exit code 4 means that titan
//! could not write an output on the local machine.

use std::fs;
use std::io::Read;

use rustix::process::Signal;
use serde_json::Value;
use titan_prerequisites::sample;
use titan_tests::budget::BudgetPermit;
use titan_tests::test_env::batches::{kill_titan, latest_batch_id, read_stdout, spawn_titan, task_start_counts};
use titan_tests::test_env::process::ProcessOutput;
use titan_tests::test_env::shell_hosts::{
    THREE_HOSTS, assert_each_ran_once, blocking_task_script, kill_leader, unblock_matching_tasks,
    wait_for_started_tasks, wait_for_status, wait_for_task_counts, write_shell_cluster,
};
use titan_tests::test_env::{TestEnv, TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::wait_until;

/// A way to replace the manager of a running batch.
#[derive(Debug, Clone, Copy)]
enum ManagerChange {
    /// Kill titan, then resume the batch.
    Resume,
    /// Detach the batch to its hosts, then kill the leader (the host daemon that runs the manager).
    Failover,
}

/// Runs `test` across a resume, and in an exhaustive run also across a failover, on three hosts with one slot each.
fn for_each_manager_change(test: impl Fn(&TestEnv, ManagerChange)) {
    for change in sample(2, [ManagerChange::Resume, ManagerChange::Failover]) {
        println!("{change:?}");
        let _permit = BudgetPermit::acquire(3);
        let env = TestEnv::new();
        write_shell_cluster(&env, &THREE_HOSTS, /* slots */ 1);
        test(&env, change);
        env.wait_for_cleanup();
    }
}

impl ManagerChange {
    /// Replaces the manager that `process` runs. Returns the `titan resume` or `titan attach` process that prints the
    /// remaining results.
    fn apply(self, env: &TestEnv, process: TestProcess) -> TestProcess {
        let id = latest_batch_id(env);
        match self {
            Self::Resume => {
                kill_titan(process);
                let mut resume = spawn_titan(env, &format!("$titan resume {id}"));
                resume.wait_for_stderr("resuming batch");
                resume
            }
            Self::Failover => {
                env.run_titan(&format!("detach {id}")).assert_exit_code(0);
                process.wait();
                kill_leader(env);
                spawn_titan(env, &format!("$titan attach {id}"))
            }
        }
    }

    /// Replaces the manager, waits until the new one has adopted `running_tasks` tasks, and lets the batch finish.
    fn apply_and_finish(self, env: &TestEnv, process: TestProcess, running_tasks: u64) -> ProcessOutput {
        let successor = self.apply(env, process);
        wait_for_status(env, "the tasks are adopted", |status| {
            status["tasks"]["running"] == running_tasks && read_event_log(env).contains("ADOPTED")
        });
        env.unblock_tasks();
        successor.wait()
    }
}

fn read_event_log(env: &TestEnv) -> String {
    env.run_titan(&format!("logs {}", latest_batch_id(env))).stdout_text()
}

fn wait_for_file(env: &TestEnv, name: &str) {
    wait_until(WAIT_TIMEOUT, &format!("{name} exists"), || env.path(name).exists());
}

#[test]
fn running_tasks_finish_after_halt_soon() {
    for_each_manager_change(|env, change| {
        // Task 1 fails while tasks 2 and 3 are running. Those two must finish, and tasks 4 and 5 must never start.
        let script = format!("{}; test {{}} != 1", blocking_task_script(env, /* unblocked */ 0));
        let process =
            spawn_titan(env, &format!("$titan map -k --cluster c.toml --halt soon,fail=1 -s '{script}' ::: 1 2 3 4 5"));
        wait_for_started_tasks(env, 3);
        unblock_matching_tasks(env, "1");
        wait_for_status(env, "a task has failed", |status| status["tasks"]["failed"] == 1);
        change.apply_and_finish(env, process, /* running */ 2).assert_exit_code(1);
        assert_eq!((read_stdout(env).as_str(), task_start_counts(env).into_values().sum()), ("1\n2\n3\n", 3));
    });
}

#[test]
fn task_with_outputs_is_not_rerun_while_host_reconnects() {
    let _permit = BudgetPermit::acquire(2);
    let env = TestEnv::new();
    // Connecting to the host `slow` blocks while the file `slow-login` exists.
    let login_script = format!("while test -e {}; do sleep 0.05; done; exec sh", env.path("slow-login").display());
    let cluster_file = format!(
        "[[host]]\nname = 'fast'\ncommand = ['sh']\nslots = 1\nenv = {{ HOST_NAME = 'fast' }}\n\
         [[host]]\nname = 'slow'\ncommand = ['sh', '-c', '{login_script}']\nslots = 1\n"
    );
    env.write_cluster(cluster_file);
    let script = format!("{} >o{{}}", blocking_task_script(&env, /* unblocked */ 0));
    let process =
        spawn_titan(&env, &format!("$titan map --cluster c.toml --speculate off -o o{{}} -s '{script}' ::: 1 2"));
    wait_for_started_tasks(&env, 2);
    env.write("slow-login", "");
    let resume = ManagerChange::Resume.apply(&env, process);
    // The host `fast` finishes its task and becomes idle. It must not take over the task of `slow`, which the new
    // manager cannot count as running until that host has reconnected.
    unblock_matching_tasks(&env, "fast");
    wait_for_task_counts(&env, /* completed */ 1, /* running */ 0);
    fs::remove_file(env.path("slow-login")).unwrap();
    env.unblock_tasks();
    resume.wait().assert_exit_code(0);
    assert_eq!(
        (env.read_text("o1") + &env.read_text("o2"), task_start_counts(&env).into_values().sum()),
        ("1\n2\n".to_owned(), 2)
    );
}

#[test]
fn service_that_is_shutting_down_delivers_its_outputs() {
    for_each_manager_change(|env, change| {
        // The service is stopped once the job has finished. Its SIGTERM handler blocks before it writes the output, so
        // the manager changes in the middle of the shutdown.
        let sigterm_handler =
            format!("touch {}; {}; echo data >dump; exit", env.path("stopping").display(), env.blocking_script());
        let batch_file = format!(
            "[[service]]\nname = 'db'\nshell = '''stop() {{ {sigterm_handler}; }}; trap stop TERM; touch up; while :; do sleep 0.05; done'''\n\
             ready = {{ shell = 'test -e up' }}\nstop = {{ signal = 'TERM', grace = '5m' }}\noutputs = ['dump']\n\
             [[job]]\nname = 'load'\nafter = ['db']\nshell = 'true'\n"
        );
        env.write("b.toml", batch_file);
        let process = spawn_titan(env, "$titan batch --cluster c.toml b.toml");
        wait_for_file(env, "stopping");
        change.apply_and_finish(env, process, /* running */ 1).assert_exit_code(0).assert_stderr_excludes("lost");
        assert_eq!(env.read_text("dump"), "data\n");
    });
}

#[test]
fn failed_service_stays_failed() {
    for_each_manager_change(|env, change| {
        let start_log = env.path("begun");
        let blocking_script = env.blocking_script();
        // The service fails at once and may not restart. The unrelated job keeps the batch running.
        let batch_file = format!(
            "[[service]]\nname = 'db'\nshell = 'echo db >>{}; exit 1'\nrestart = {{ max = 0 }}\n\
             [[job]]\nname = 'other'\nshell = '''{blocking_script}'''\n",
            start_log.display()
        );
        env.write("b.toml", batch_file);
        let process = spawn_titan(env, "$titan batch --cluster c.toml b.toml");
        wait_for_status(env, "the service has failed", |status| {
            status["tasks"]["failed"] == 1 && status["tasks"]["running"] == 1
        });
        change.apply_and_finish(env, process, /* running */ 1).assert_exit_code(1);
        assert_eq!(task_start_counts(env)["db"], 1);
    });
}

#[test]
#[ignore = "slow; .ci/full runs it"]
fn status_preserves_retry_delay_retry_count_and_elapsed_time() {
    // Only a manager reports healthy hosts and why tasks wait. Until it does, the status comes from the journal.
    let running_task_seconds = |status: &Value| {
        let workers = status["workers"].as_array().into_iter().flatten();
        workers
            .filter(|worker| worker["state"] == "healthy")
            .find_map(|worker| worker["running"][0]["seconds"].as_f64())
    };
    for_each_manager_change(|env, change| {
        // Task 1 fails at once and waits an hour for its retry. Task 2 keeps running across the manager change.
        let script = format!("{}; false", blocking_task_script(env, /* unblocked */ 1));
        let process =
            spawn_titan(env, &format!("$titan map --cluster c.toml --retries 2 --retry-wait 1h -s '{script}' ::: 1 2"));
        wait_for_status(env, "a task has run for 3 s", |status| {
            status["retries"] == 1 && running_task_seconds(status) > Some(3.0)
        });
        let successor = change.apply(env, process);
        wait_until(WAIT_TIMEOUT, "the task is adopted", || read_event_log(env).contains("ADOPTED"));
        let status = wait_for_status(env, "the task is listed", |status| running_task_seconds(status).is_some());
        assert!(running_task_seconds(&status) > Some(3.0) && status["retries"] == 1, "{status}");
        assert!(status.to_string().contains("waiting to be retried"), "{status}");
        assert_eq!(read_event_log(env).contains("(resumed)"), matches!(change, ManagerChange::Resume));
        env.run_titan("cancel map").assert_exit_code(0);
        successor.wait().assert_exit_code(1);
        assert_eq!(task_start_counts(env)["1"], 1, "task 1 should not have been retried early");
    });
}

#[test]
fn file_conflict_under_previous_manager_is_reported() {
    for_each_manager_change(|env, change| {
        fs::create_dir(env.path("project")).unwrap();
        env.write("project/input", "");
        // Tasks 1 and 2 both write the file `shared` before the manager changes. Task 3 keeps the batch running.
        let script = format!("{}; test {{}} = 3 || echo {{}} >shared", blocking_task_script(env, /* unblocked */ 2));
        let shell_command = format!("cd project; exec $titan map --cluster ../c.toml --sync -s '{script}' ::: 1 2 3");
        let process = TestProcess::spawn(&mut env.sh_command(&shell_command));
        wait_for_task_counts(env, /* completed */ 2, /* running */ 1);
        change
            .apply_and_finish(env, process, /* running */ 1)
            .assert_exit_code(1)
            .assert_stderr_count(1, "shared was written by task");
    });
}

#[test]
fn resume_shows_warnings_for_task_that_finished_without_manager() {
    let env = TestEnv::new();
    write_shell_cluster(&env, &["alpha"], /* slots */ 1);
    // The task causes two warnings: it writes an undeclared file, and it leaves a background process running.
    let script = format!("{} >out; echo x >extra; sleep 1000 &", blocking_task_script(&env, /* unblocked */ 0));
    let process = spawn_titan(&env, &format!("$titan map --cluster c.toml -o out -s '{script}' ::: 1"));
    wait_for_started_tasks(&env, 1);
    kill_titan(process);
    env.unblock_tasks();
    wait_until(WAIT_TIMEOUT, "the agent has kept the undeclared file", || {
        env.home_files().iter().any(|path| path.ends_with("extra") && path.to_string_lossy().contains("kept"))
    });
    env.run_titan("resume")
        .assert_exit_code(0)
        .assert_stderr_count(1, "left background processes")
        .assert_stderr_contains("kept 1 file");
}

#[test]
fn attach_shows_earlier_warnings_and_failed_attempts() {
    let _permit = BudgetPermit::acquire(3);
    let env = TestEnv::new();
    write_shell_cluster(&env, &THREE_HOSTS, /* slots */ 1);
    // Each attempt leaves a background process running. Only the first attempt fails, because only its `mkdir`
    // succeeds.
    let script = format!("sleep 1000 & ! mkdir {} 2>/dev/null", env.path("failed-once").display());
    env.run_sh(&format!("$titan map --detach --cluster c.toml --retries 2 -s '{script}' ::: 1")).assert_exit_code(0);
    wait_for_task_counts(&env, /* completed */ 1, /* running */ 0);
    env.run_titan("attach map")
        .assert_exit_code(0)
        .assert_stderr_count(1, "left background processes")
        .assert_stderr_count(1, "(attempt 1 of");
    env.wait_for_cleanup();
}

#[test]
fn resume_restarts_all_services_that_rerun_task_depends_on() {
    // The interruption discards the state of `db`, so `load` must run again. The resume must therefore also restart
    // `cache`, which only `load` depends on.
    let env = TestEnv::new();
    let batch_file = format!(
        "[[service]]\nname = 'cache'\nshell = 'sleep 1000'\n\
         [[service]]\nname = 'db'\nstateful = true\nshell = 'sleep 1000'\n\
         [[job]]\nname = 'load'\nafter = ['cache', 'db']\nshell = 'echo load'\n\
         [[job]]\nname = 'query'\nafter = ['db', 'load']\nshell = '''{}'''\n",
        env.blocking_script()
    );
    env.write("b.toml", batch_file);
    let mut process = spawn_titan(&env, "$titan batch b.toml");
    // `load` has completed, and so has `cache`, which is no longer needed. `db` and `query` are running.
    wait_for_task_counts(&env, /* completed */ 2, /* running */ 2);
    process.send_signal(Signal::INT);
    process.wait().assert_exit_code(130);
    env.unblock_tasks();
    assert_eq!(env.run_titan("resume").assert_exit_code(0).stdout_text(), "load\n");
}

#[test]
fn resume_delivers_service_and_task_outputs_after_write_error() {
    let env = TestEnv::new();
    env.write(
        "b.toml",
        "[[service]]\nname = 'db'\nshell = 'mkdir -p out; echo db >out/db; sleep 1000'\noutputs = ['out/db']\n\
         ready = { shell = 'test -s out/db' }\n\
         [[job]]\nname = 'load'\nafter = ['db']\nshell = 'mkdir -p out; echo load >out/load'\noutputs = ['out/load']\n",
    );
    // A regular file in place of the output directory prevents titan from writing either output.
    let conflicting_file = env.write("out", "not a directory");
    env.run_titan("batch b.toml").assert_exit_code(4);
    fs::remove_file(conflicting_file).unwrap();
    // The resume writes the stored outputs without restarting the service.
    env.run_titan("resume").assert_exit_code(0).assert_stderr_excludes("is ready");
    assert_eq!(env.read_text("out/db") + &env.read_text("out/load"), "db\nload\n");
}

#[test]
fn running_tasks_finish_when_stdout_disk_is_full() {
    let env = TestEnv::new();
    let mut process = spawn_titan(
        &env,
        &format!("$titan map -k -j2 -s '{}' ::: 1 2 >/dev/full", blocking_task_script(&env, /* unblocked */ 0)),
    );
    wait_for_started_tasks(&env, 2);
    // Printing the result of task 1 fails while task 2 is still running. The resume must print both without a rerun.
    unblock_matching_tasks(&env, "1");
    process.wait_for_stderr("keeping the result");
    env.unblock_tasks();
    process.wait().assert_exit_code(4);
    assert_each_ran_once(&env, 2, &env.run_titan("resume").assert_exit_code(0).stdout_text());
}

#[test]
fn resume_finishes_printing_failed_attempt_before_retrying() {
    let env = TestEnv::new();
    let (mut reader, writer) = std::io::pipe().unwrap();
    // Until the file `fixed` exists, the task prints more than the pipe can hold, and then fails.
    let mut command = env.titan_command("map --kill-after 1s -s");
    command.args(["test -e fixed || { seq 300000; exit 1; }; echo {}", ":::", "done"]);
    let mut process = TestProcess::spawn_with_stdout(&mut command, writer);
    // Close this process's copy of the write end, so that the reader can reach EOF.
    drop(command);
    // Read a single byte, so that titan is interrupted while it is printing the output of the failed attempt.
    let mut interrupted_stdout = vec![0];
    reader.read_exact(&mut interrupted_stdout).unwrap();
    process.send_signal(Signal::TERM);
    process.wait();
    reader.read_to_end(&mut interrupted_stdout).unwrap();
    env.write("fixed", "");
    let resume_stdout = env.run_titan("resume --retry-failed").assert_exit_code(0).stdout_text();
    assert!(
        String::from_utf8(interrupted_stdout).unwrap() + &resume_stdout
            == env.run_sh("seq 300000; echo done").stdout_text()
    );
}

#[test]
fn cancelling_killed_batch_downloads_service_outputs() {
    let env = TestEnv::new();
    env.write(
        "b.toml",
        "[[service]]\nname = 'db'\nshell = 'echo db >dump; sleep 1000'\noutputs = ['dump']\nready = { shell = 'test -s dump' }\n",
    );
    let mut process = spawn_titan(&env, "$titan batch b.toml");
    process.wait_for_stderr("db is ready");
    kill_titan(process);
    assert_eq!(
        env.run_titan(&format!("cancel --json {}", latest_batch_id(&env))).assert_exit_code(0).single_json_object()["tasks"]
            ["completed"],
        1
    );
    assert_eq!(env.read_text("dump"), "db\n");
    env.wait_for_cleanup();
}

#[test]
fn attach_propagates_write_error_of_local_background_batch() {
    let env = TestEnv::new();
    let script = format!("{} >out/1", blocking_task_script(&env, /* unblocked */ 0));
    env.run_sh(&format!("$titan map --detach -o out/{{}} -s 'mkdir -p out; {script}' ::: 1")).assert_exit_code(0);
    // A regular file in place of the output directory prevents the background titan from writing the output.
    env.write("out", "not a directory");
    env.unblock_tasks();
    env.run_titan("attach").assert_exit_code(4);
}

#[test]
fn summary_counts_tasks_completed_under_previous_managers() {
    for_each_manager_change(|env, change| {
        let process = spawn_titan(
            env,
            &format!(
                "$titan map --json --cluster c.toml -s '{}' ::: 1 2 3",
                blocking_task_script(env, /* unblocked */ 2)
            ),
        );
        wait_for_task_counts(env, /* completed */ 2, /* running */ 1);
        change.apply_and_finish(env, process, /* running */ 1).assert_exit_code(0);
        let summary: Value = serde_json::from_str(read_stdout(env).lines().last().unwrap()).unwrap();
        let hosts = summary["hosts"].as_array().unwrap();
        assert_eq!(hosts.iter().filter_map(|host| host["completed"].as_u64()).sum::<u64>(), 3, "{summary}");
    });
}

#[test]
fn interruption_does_not_reset_service_restart_count() {
    let env = TestEnv::new();
    // The service fails on every start except the second, which uses up its only restart. The resume starts it a third
    // time, and must not restart it after that failure.
    let script = format!("echo db >>{0}; test $(wc -l <{0}) -eq 2 && sleep 1000", env.path("begun").display());
    env.write(
        "b.toml",
        format!("[[service]]\nname = 'db'\nshell = '{script}'\nrestart = {{ max = 1, wait = '10ms' }}\n"),
    );
    let mut process = spawn_titan(&env, "$titan batch b.toml");
    wait_until(WAIT_TIMEOUT, "the service has restarted", || task_start_counts(&env).get("db") == Some(&2));
    process.send_signal(Signal::INT);
    process.wait().assert_exit_code(130);
    env.run_titan("resume").assert_exit_code(1);
    assert_eq!(task_start_counts(&env)["db"], 3);
}
