//! Tests that a batch can be finished or abandoned after its journal was damaged, or its manager replicas were lost.

use std::fs;

use rustix::process::Signal;
use titan_tests::budget::BudgetPermit;
use titan_tests::test_env::batches::{kill_titan, latest_batch_dir, spawn_titan, task_start_counts};
use titan_tests::test_env::process::send_signal;
use titan_tests::test_env::shell_hosts::{
    THREE_HOSTS, blocking_task_script, kill_leader, unblock_matching_tasks, wait_for_leader, wait_for_started_tasks,
    wait_for_task_counts, write_shell_cluster,
};
use titan_tests::test_env::{TestEnv, WAIT_TIMEOUT};
use titan_tests::testbed::wait_until;

/// Interrupts a local batch after 20 of its 22 tasks, and lets `damage` change its journal.
fn interrupt_and_damage(damage: fn(&mut Vec<u8>)) -> TestEnv {
    let env = TestEnv::new();
    let mut titan =
        spawn_titan(&env, &format!("$titan map -j1 -k -s '{}' ::: $(seq 22)", blocking_task_script(&env, 20)));
    wait_for_task_counts(&env, 20, 1);
    titan.send_signal(Signal::TERM);
    titan.wait();
    env.unblock_tasks();
    let journal_path = latest_batch_dir(&env).join("journal");
    let mut journal = fs::read(&journal_path).unwrap();
    damage(&mut journal);
    fs::write(journal_path, journal).unwrap();
    env
}

fn shorten(journal: &mut Vec<u8>) {
    journal.truncate(journal.len() / 2);
}

#[test]
fn damaged_journal_is_readable_and_resumes_only_on_request() {
    let flip_bit = |journal: &mut Vec<u8>| {
        let middle = journal.len() / 2;
        journal[middle] ^= 1;
    };
    for damage in [shorten, flip_bit, Vec::clear] {
        let env = interrupt_and_damage(damage);
        for command in ["tasks", "status"] {
            env.run_titan(command).assert_exit_code(0).assert_stderr_count(1, "only its intact part");
        }
        let recover_command = env.run_titan("resume").assert_exit_code(4).hint("titan resume --recover");
        assert!(env.run_titan("status").stdout_text().contains("resume with: titan resume --recover"));
        assert_eq!(task_start_counts(&env)["1"], 1);
        let output = env.run_hint(&recover_command).assert_exit_code(0);
        output.assert_stderr_contains("any other task may run again");
        assert!(output.stdout_text().ends_with("21\n22\n"), "{}", output.stdout_text());
        env.run_titan("tasks").assert_exit_code(0).assert_stderr_excludes("intact part");
    }
}

#[test]
fn batch_with_damaged_journal_can_be_abandoned() {
    let env = interrupt_and_damage(shorten);
    let cancel_command = env.run_titan("resume").assert_exit_code(4).hint("titan cancel --recover");
    env.run_hint(&cancel_command).assert_exit_code(0);
    assert_eq!(env.run_titan("status --json").single_json_object()["state"], "CANCELLED");
    assert!(!task_start_counts(&env).contains_key("22"));
}

#[test]
fn finished_batch_is_not_reopened_by_a_recovery() {
    let env = TestEnv::new();
    env.run_sh(&format!("$titan map -s '{}' ::: $(seq 8)", blocking_task_script(&env, 8))).assert_exit_code(0);
    env.run_sh(&format!("truncate -s 400 {}/journal", latest_batch_dir(&env).display())).assert_exit_code(0);
    env.run_titan("tasks").assert_exit_code(0).assert_stderr_contains("the batch has finished");
    env.run_titan("resume --recover map").assert_stderr_excludes("recovered");
    env.run_titan("resume --recover --retry-failed map").assert_stderr_excludes("recovered");
    assert_eq!(task_start_counts(&env).into_values().collect::<Vec<_>>(), [1; 8]);
}

fn clear_journal(env: &TestEnv) {
    fs::write(latest_batch_dir(env).join("journal"), "").unwrap();
}

#[test]
fn added_values_survive_the_loss_of_the_journal() {
    let env = TestEnv::new();
    let titan = spawn_titan(&env, &format!("$titan map -j3 -k -s '{}' ::: 1", blocking_task_script(&env, 0)));
    wait_for_started_tasks(&env, 1);
    env.run_sh("$titan add map 2 3 && $titan add map 2 3").assert_exit_code(0);
    wait_for_started_tasks(&env, 3);
    kill_titan(titan);
    clear_journal(&env);
    let mut titan = spawn_titan(&env, "$titan resume --recover");
    titan.wait_for_stderr("resuming batch");
    wait_for_task_counts(&env, 0, 3);
    // A later resume does not add the values once more.
    kill_titan(titan);
    env.unblock_tasks();
    assert_eq!(env.run_titan("resume").assert_exit_code(0).stdout_text(), "1\n2\n3\n2\n3\n");
}

#[test]
fn attempt_on_added_host_is_stopped_before_its_task_runs_again() {
    let env = TestEnv::new();
    write_shell_cluster(&env, &["alpha", "beta"], /* slots */ 1);
    // The lock fails a second attempt for as long as the first one runs.
    let lock_prefix = env.path("lock");
    let script =
        format!("exec 9> {}-{{}}; flock -n 9 || exit; {}", lock_prefix.display(), blocking_task_script(&env, 0));
    let titan = spawn_titan(&env, &format!("$titan map --cluster c.toml --hosts alpha -k -s '{script}' ::: 1 2"));
    wait_for_started_tasks(&env, 1);
    env.run_titan("host add map beta").assert_exit_code(0);
    wait_for_started_tasks(&env, 2);
    kill_titan(titan);
    clear_journal(&env);
    unblock_matching_tasks(&env, "1");
    let titan = spawn_titan(&env, "$titan resume --recover");
    wait_until(WAIT_TIMEOUT, "task 2 has started again", || task_start_counts(&env)["2"] == 2);
    env.unblock_tasks();
    assert_eq!(titan.wait().exit_code, 0);
}

#[test]
fn nested_fan_outs_run_again_from_the_new_outputs() {
    let env = TestEnv::new();
    let script = blocking_task_script(&env, 0).replace("{}", "{n}");
    let batch_file = format!(
        r#"
        [[job]]
        name = "first"
        shell = "cp {list} first"
        outputs = ["first"]
        [[job]]
        name = "second"
        array = {{ n = {{ lines = "first", from = "first" }} }}
        shell = "echo {{n}}1 > parts/{{n}}; echo {{n}}2 >> parts/{{n}}"
        outputs = ["parts/{{n}}"]
        [[job]]
        name = "merge"
        inputs = [{{ job = "second" }}]
        shell = "cat parts/* > merged"
        outputs = ["merged"]
        [[job]]
        name = "third"
        array = {{ n = {{ lines = "merged", from = "merge" }} }}
        shell = "{script}"
        "#,
        list = env.write("list", "1\n").display()
    );
    env.write("b.toml", batch_file);
    let titan = spawn_titan(&env, "$titan batch -j2 b.toml");
    wait_for_started_tasks(&env, 2);
    kill_titan(titan);
    clear_journal(&env);
    env.write("list", "2\n3\n");
    // The old attempts stay blocked.
    for value in ["21", "22", "31", "32"] {
        env.write(&format!("go-{value}"), "");
    }
    let output = env.run_titan("resume --recover").assert_exit_code(0);
    output.assert_stderr_excludes("edited locally");
    assert_eq!((output.stdout_text().lines().count(), &env.read_text("merged")[..]), (4, "21\n22\n31\n32\n"));
    assert_eq!(fs::read_to_string(latest_batch_dir(&env).join("replaced/merged")).unwrap(), "11\n12\n");
}

/// Detaches a batch onto three hosts, each of which refuses logins while the file `HOST.off` exists.
fn detach(env: &TestEnv, map_args: &str) {
    let login = env.write(
        "login",
        format!(
            "test ! -e {}/$1.off || exit 255; XDG_STATE_HOME=$HOME/hosts/$1 HOST_NAME=$1 exec sh",
            env.path("").display()
        ),
    );
    let host_table =
        |host| format!("[[host]]\nname = '{host}'\ncommand = ['sh', '{}', '{host}']\nslots = 1\n", login.display());
    env.write_cluster(format!(
        "[scheduler]\ntick = '100ms'\nheartbeat = '300ms'\n{}",
        THREE_HOSTS.map(host_table).concat()
    ));
    env.run_sh(&format!("$titan map --cluster c.toml --detach -k {map_args}")).assert_exit_code(0);
}

/// Kills all processes of a host, and refuses further logins.
fn power_off(env: &TestEnv, host: &str) {
    env.write(&format!("{host}.off"), "");
    let marker = format!("\0HOST_NAME={host}\0");
    let is_on_host = |pid: &u32| {
        let environ = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
        format!("\0{}", String::from_utf8_lossy(&environ)).contains(&marker)
    };
    // Stop all processes first, so that none of them reacts to the end of another.
    for signal in [Signal::STOP, Signal::STOP, Signal::KILL] {
        for pid in env.processes().into_iter().map(|(pid, _)| pid).filter(is_on_host) {
            send_signal(pid, signal);
        }
    }
}

fn power_on(env: &TestEnv, host: &str) {
    fs::remove_file(env.path(&format!("{host}.off"))).unwrap();
}

/// Detaches a batch of nine tasks, and powers off two of its three hosts after the first three have completed.
fn lose_quorum(env: &TestEnv) {
    detach(env, &format!("-o {{}}.txt -s '{} | tee {{}}.txt' ::: $(seq 9)", blocking_task_script(env, 3)));
    wait_for_task_counts(env, 3, 3);
    env.run_titan("resume --recover map").assert_exit_code(2).assert_stderr_contains("needs no recovery");
    power_off(env, "alpha");
    power_off(env, "beta");
    env.unblock_tasks();
}

#[test]
fn batch_resumes_from_the_only_replica_that_has_kept_its_files() {
    let _permit = BudgetPermit::acquire(THREE_HOSTS.len());
    let env = TestEnv::new();
    lose_quorum(&env);
    for host in ["alpha", "beta"] {
        fs::remove_dir_all(env.home().join("hosts").join(host)).unwrap();
        power_on(&env, host);
    }
    let recover_command = env.run_titan("resume map").hint("titan resume --recover");
    let output = env.run_hint(&recover_command).assert_exit_code(0);
    output.assert_stderr_contains("any other task may run again");
    assert_eq!(output.stdout_text(), "1\n2\n3\n4\n5\n6\n7\n8\n9\n");
    assert_eq!(["1", "2", "3"].map(|value| task_start_counts(&env)[value]), [1; 3]);
}

#[test]
fn unreachable_replicas_must_be_declared_dead() {
    let _permit = BudgetPermit::acquire(THREE_HOSTS.len());
    let env = TestEnv::new();
    lose_quorum(&env);
    let output = env.run_titan("cancel --recover map").assert_exit_code(3);
    output.assert_stderr_contains("may still be running it");
    let output = env.run_hint(&output.hint("--dead alpha,beta")).assert_exit_code(0);
    output.assert_stderr_contains("cannot reach alpha, beta").assert_stderr_contains("3 of 9 tasks COMPLETED");
    assert_eq!(["1.txt", "2.txt", "3.txt"].map(|name| env.read_text(name)), ["1\n", "2\n", "3\n"]);
    assert_eq!(output.stdout_text() + &env.run_titan("resume map").stdout_text(), "1\n2\n3\n");
    assert_eq!(env.run_titan("status --json").single_json_object()["state"], "CANCELLED");
}

#[test]
fn add_needs_only_a_quorum() {
    let _permit = BudgetPermit::acquire(THREE_HOSTS.len());
    let env = TestEnv::new();
    env.write("first", "one\n");
    env.write("second", "two\n");
    env.write("third", "three\n");
    detach(&env, &format!("-j1 -i {{}} -s '{}; cat {{}}' ::: first", env.blocking_script()));
    wait_for_task_counts(&env, 0, 1);
    let leader = wait_for_leader(&env);
    let status = env.run_titan("status --json").single_json_object();
    let is_idle = |host: &&str| {
        status["workers"]
            .as_array()
            .unwrap()
            .iter()
            .any(|entry| entry["host"] == *host && entry["running"] == serde_json::json!([]))
    };
    let follower = THREE_HOSTS.into_iter().filter(|host| *host != leader).find(is_idle).unwrap();
    power_off(&env, follower);
    env.run_titan("add map second third").assert_exit_code(0);
    // Any replica may be elected next, including the one that has missed the files.
    power_on(&env, follower);
    kill_leader(&env);
    env.unblock_tasks();
    assert_eq!(env.run_titan("attach").assert_exit_code(0).stdout_text(), "one\ntwo\nthree\n");
}
