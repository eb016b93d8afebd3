//! Tests for threads that panic or cannot be spawned. Titan must exit, notify its hosts, and leave the batch resumable.

use std::io::Write;

use titan_tests::test_env::batches::exec_command;
use titan_tests::test_env::other_user::OtherUserEnv;
use titan_tests::test_env::{TestEnv, TestProcess};

/// Exit code with which titan reports a bug, such as a panic.
const INTERNAL_ERROR_EXIT_CODE: i32 = 70;

#[test]
fn panic_in_any_thread_exits_and_leaves_batch_resumable() {
    // These threads sync the journal, write results, and read input values.
    for thread in ["journal", "sink", "values"] {
        let env = TestEnv::new();
        let (reader, mut stdin_writer) = std::io::pipe().unwrap();
        let fault = format!("panic-thread:{thread}:{}", env.gate_path().display());
        let mut command = env.titan_command("map -v -j2 echo");
        let mut process = TestProcess::spawn(command.stdin(reader).env(titan_faults::VARIABLE, fault));
        stdin_writer.write_all(b"1\n").unwrap();
        process.wait_for_stderr("task 1 on localhost: done");
        // Create the gate file, which arms the injected panic.
        env.unblock_tasks();
        // A second value wakes the thread, which then hits the injected panic.
        stdin_writer.write_all(b"2\n").unwrap();
        let output = process.wait();
        let thread_and_stderr = format!("{thread}: {}", output.stderr);
        assert_eq!(output.exit_code, INTERNAL_ERROR_EXIT_CODE, "{thread_and_stderr}");
        assert!(thread_and_stderr.contains(&format!("told to panic in thread {thread}")), "{thread_and_stderr}");
        assert!(
            thread_and_stderr.contains("resume with: titan resume ")
                && thread_and_stderr.contains("this is a bug in Titan"),
            "{thread_and_stderr}"
        );
        // Titan notifies the agents before it exits, so they do not wait for their leases to expire.
        env.wait_for_agents(0);
        // Exit code 2 means that the batch resumed, but still lacks the rest of the values from the unfinished pipe.
        let output = env.run_sh("$titan resume");
        assert!([0, 2].contains(&output.exit_code), "{thread_and_stderr}\n{}", output.stderr);
        env.wait_for_cleanup();
    }
}

#[test]
fn panic_during_startup_exits_and_cleans_up() {
    let env = TestEnv::new();
    let mut command = exec_command(&env, "$titan map echo ::: 1 2 3");
    // The fault triggers once the given path exists, and `/` always does.
    TestProcess::spawn(command.env(titan_faults::VARIABLE, "panic-thread:journal:/"))
        .wait()
        .assert_exit_code(INTERNAL_ERROR_EXIT_CODE);
    env.wait_for_cleanup();
}

#[test]
#[ignore = "slow; .ci/full runs it"]
fn low_process_limit_causes_no_panic_or_hang() {
    const UID: u32 = 64_117;
    let Some(user) = OtherUserEnv::create(UID) else { return };
    for process_limit in [1, 2, 4, 6, 8, 10, 12, 16, 24] {
        let titan_command = user.titan_command("map --lease 0 -j4 echo ::: 1 2 3 4 5 6 7 8");
        let mut command = user.command("bash");
        command.args(["-c", &format!("ulimit -u {process_limit}; exec \"$0\" \"$@\"")]);
        command.arg(titan_command.get_program()).args(titan_command.get_args());
        let output = TestProcess::spawn(&mut command).wait();
        assert_ne!(output.exit_code, INTERNAL_ERROR_EXIT_CODE, "{process_limit} processes: {}", output.stderr);
        // Titan may fail at a low limit, but not without an error message.
        assert!(
            output.exit_code == 0 || !output.stderr.is_empty(),
            "{process_limit} processes: exit {}",
            output.exit_code
        );
    }
}
