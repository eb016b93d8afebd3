//! Tests that `titan logs -f` and `titan status -f` keep following a batch while it moves between processes and hosts.

use std::fs::{self, File};

use rustix::process::Signal;
use titan_manager::journal;
use titan_tests::budget::BudgetPermit;
use titan_tests::test_env::batches::{latest_batch_dir, latest_batch_id};
use titan_tests::test_env::shell_hosts::{spawn_viewer, write_shell_cluster};
use titan_tests::test_env::{TestEnv, TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::wait_until;

/// Starts a batch with a single task that prints `one`, blocks, and prints `two` once it is unblocked.
fn start_batch(env: &TestEnv, options: &str) -> TestProcess {
    write_shell_cluster(env, &["alpha"], /* slots */ 1);
    let started_marker = env.path("started");
    let script = format!("echo {{}}; touch {}; {}; echo two", started_marker.display(), env.blocking_script());
    let mut command = env.titan_command(&format!("map {options} --cluster c.toml -s"));
    let process = TestProcess::spawn(command.args([&script, ":::", "one"]));
    wait_until(WAIT_TIMEOUT, "the task runs", || started_marker.exists());
    process
}

/// Three processes that follow a batch's event log, the output of its first task, and its status.
struct BatchFollowers {
    event_log: TestProcess,
    task_output: TestProcess,
    status: TestProcess,
}

impl BatchFollowers {
    /// Spawns the followers, and waits until the event log and status followers have printed something.
    fn start(env: &TestEnv) -> Self {
        let batch_id = latest_batch_id(env);
        let [task_output, event_log, status] = [
            format!("logs -f {batch_id} 1"),
            format!("logs -f --json {batch_id}"),
            format!("status -f --json {batch_id}"),
        ]
        .map(|args| TestProcess::spawn(&mut env.titan_command(&args)));
        wait_until(WAIT_TIMEOUT, "the followers print", || {
            !event_log.stdout().is_empty() && !status.stdout().is_empty()
        });
        Self { event_log, task_output, status }
    }

    /// Unblocks the task, and asserts that each follower sees the task finish, without gaps or duplicates.
    fn finish_batch_and_check_output(self, env: &TestEnv) {
        env.unblock_tasks();
        let events = self.event_log.wait().assert_exit_code(0).json_lines();
        let count_events = |kind: &str| events.iter().filter(|event| event["kind"] == kind).count();
        assert_eq!((count_events("COMPLETED"), count_events("STOPPED")), (1, 1), "{events:#?}");
        let mut states: Vec<_> =
            self.status.wait().assert_exit_code(0).json_lines().iter().map(|status| status["state"].clone()).collect();
        states.dedup();
        assert_eq!(states, ["RUNNING", "COMPLETED"]);
        assert_eq!(self.task_output.wait().assert_exit_code(0).stdout_text(), "one\ntwo\n");
        env.run_titan("attach").assert_exit_code(0);
        env.wait_for_cleanup();
    }
}

fn is_batch_locked(env: &TestEnv) -> bool {
    File::open(latest_batch_dir(env).join("lock")).unwrap().try_lock_shared().is_err()
}

/// Interrupts `viewer`, a `titan attach` process, and waits until it has released the batch's lock.
fn interrupt_viewer(mut viewer: TestProcess, env: &TestEnv) {
    viewer.send_signal(Signal::INT);
    viewer.wait().assert_exit_code(130);
    wait_until(WAIT_TIMEOUT, "attach has released the batch", || !is_batch_locked(env));
}

#[test]
fn followers_continue_when_attach_exits() {
    let _permit = BudgetPermit::acquire(2);
    let env = TestEnv::new();
    start_batch(&env, "--detach").wait().assert_exit_code(0);
    let viewer = spawn_viewer(&env);
    let followers = BatchFollowers::start(&env);
    interrupt_viewer(viewer, &env);
    followers.finish_batch_and_check_output(&env);
}

#[test]
fn downloaded_output_stays_readable_while_batch_runs() {
    let _permit = BudgetPermit::acquire(2);
    let env = TestEnv::new();
    write_shell_cluster(&env, &["alpha"], /* slots */ 1);
    let script = format!("echo {{}}; test {{}} = one || {}", env.blocking_script());
    env.run_sh(&format!("$titan map --detach --cluster c.toml -s '{script}' ::: one two")).assert_exit_code(0);
    let viewer = spawn_viewer(&env);
    wait_until(WAIT_TIMEOUT, "the first result is downloaded", || viewer.stdout() == b"one\n");
    interrupt_viewer(viewer, &env);
    assert_eq!(env.run_titan(&format!("logs {} 1", latest_batch_id(&env))).assert_exit_code(0).stdout_text(), "one\n");
    env.unblock_tasks();
    assert_eq!(env.run_titan("attach").assert_exit_code(0).stdout_text(), "two\n");
    env.wait_for_cleanup();
}

#[test]
fn followers_continue_when_attach_starts() {
    let _permit = BudgetPermit::acquire(2);
    let env = TestEnv::new();
    start_batch(&env, "--detach").wait().assert_exit_code(0);
    let followers = BatchFollowers::start(&env);
    let viewer = spawn_viewer(&env);
    followers.finish_batch_and_check_output(&env);
    viewer.wait().assert_exit_code(0);
}

#[test]
fn followers_continue_across_detach() {
    let _permit = BudgetPermit::acquire(2);
    let env = TestEnv::new();
    let manager = start_batch(&env, "");
    let followers = BatchFollowers::start(&env);
    env.run_titan("detach").assert_exit_code(0);
    manager.wait().assert_exit_code(1);
    followers.finish_batch_and_check_output(&env);
}

#[test]
fn status_does_not_warn_while_attach_cleans_up_hosts() {
    let _permit = BudgetPermit::acquire(1);
    let env = TestEnv::new();
    start_batch(&env, "--detach").wait().assert_exit_code(0);
    // This file records the hosts on which a detached batch runs.
    let hosts_file = latest_batch_dir(&env).join("deputies.json");
    let hosts_json = fs::read(&hosts_file).unwrap();
    env.unblock_tasks();
    env.run_titan("attach").assert_exit_code(0);
    env.wait_for_cleanup();
    // `titan attach` deletes the hosts file last, so restoring the file simulates an `attach` that has almost finished.
    // The modified login command reveals any attempt to contact a host.
    let login_command = format!(r#""sh","-c","touch {}""#, env.path("login").display());
    let hosts_json = String::from_utf8(hosts_json).unwrap().replace(r#""sh""#, &login_command);
    assert!(hosts_json.contains(&login_command));
    fs::write(&hosts_file, hosts_json).unwrap();
    assert_eq!(env.run_titan("status").assert_exit_code(0).stderr, "");
    assert!(!env.path("login").exists(), "status contacted a host");
}

#[test]
#[ignore = "slow; .ci/full runs it"]
fn event_log_is_consistent_throughout_download() {
    for options in ["", "-o {}"] {
        let _permit = BudgetPermit::acquire(1);
        let env = TestEnv::new();
        write_shell_cluster(&env, &["alpha"], /* slots */ 1);
        env.run_sh(&format!("$titan map --detach --cluster c.toml {options} -s 'echo {{}} | tee {{}}' ::: a b"))
            .assert_exit_code(0);
        // Wait for the batch to finish without downloading it, so that the expected events come from the hosts.
        env.run_titan("status -f").assert_exit_code(0);
        let read_events = || {
            let events =
                env.run_titan(&format!("logs --json {}", latest_batch_id(&env))).assert_exit_code(0).json_lines();
            let mut events: Vec<_> =
                events.iter().map(|event| format!("{} {}", event["kind"], event["task"])).collect();
            events.sort();
            events
        };
        let expected_events = read_events();
        let batch_dir = latest_batch_dir(&env);
        let journal_file = batch_dir.join("journal");
        let hosts_file = batch_dir.join("deputies.json");
        let count_entries = |journal: &[u8]| {
            let mut count = 0;
            let _ = journal::read(journal, |_, _| count += 1);
            count
        };
        // Starts as the number of entries that the local journal has before the download.
        let mut entry_count = count_entries(&fs::read(&journal_file).unwrap());

        // Mark the batch as adopted (started by another machine), so that the hosts keep their copy after the download.
        let hosts_json = fs::read_to_string(&hosts_file).unwrap();
        fs::write(
            &hosts_file,
            hosts_json.replace(r#""adopted":null"#, &format!(r#""adopted":"{}""#, latest_batch_id(&env))),
        )
        .unwrap();
        env.run_titan("attach").assert_exit_code(0);
        assert_eq!(read_events(), expected_events);
        // Restore the hosts file, so that the download appears to be unfinished.
        fs::write(&hosts_file, hosts_json).unwrap();

        // Simulate each stage of a partial download by truncating the journal after each entry.
        let journal = fs::read(&journal_file).unwrap();
        let mut mismatches = Vec::new();
        for prefix in (0..=journal.len()).map(|length| &journal[..length]) {
            if count_entries(prefix) > entry_count {
                entry_count = count_entries(prefix);
                fs::write(&journal_file, prefix).unwrap();
                mismatches.extend(Some((entry_count, read_events())).filter(|(_, events)| *events != expected_events));
            }
        }
        // Finish the download before asserting, so that the hosts are cleaned up.
        env.run_titan("attach").assert_exit_code(0);
        assert_eq!(mismatches, [], "{options}: expected {expected_events:?}");
        env.wait_for_cleanup();
    }
}
