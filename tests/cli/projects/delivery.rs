//! Tests for local write errors while delivering results. Such an error does not fail the task, and the next
//! `titan resume` or `titan attach` delivers the remaining results.

use std::fs;

use titan_tests::budget::BudgetPermit;
use titan_tests::test_env::TestEnv;
use titan_tests::test_env::batches::{count_tasks_in_state, latest_batch_id, spawn_titan, task_start_counts};
use titan_tests::test_env::shell_hosts::{blocking_task_script, wait_for_started_tasks, write_shell_cluster};

/// Size of the file system that the tests fill up.
const SMALL_DISK_BYTES: u64 = 1 << 20;

#[test]
fn files_and_stdout_are_delivered_once_disk_has_space() {
    // Exit code 4 reports a local write error. A detached batch encounters the error only when `attach` downloads its
    // results.
    for (options, write_error_check, recovery_subcommand) in
        [("", "test $? = 4", "resume"), ("--detach --cluster ../c.toml >&2", "$titan attach; test $? = 4", "attach")]
    {
        let _permit = BudgetPermit::acquire(1);
        let env = TestEnv::new();
        write_shell_cluster(&env, &["alpha"], /* slots */ 2);
        // The four outputs of 400 KiB each do not fit until the remount enlarges the disk. None of the tasks blocks.
        let script = format!(
            "cd small; $titan map {options} -k -o o{{}} -s '{}; yes | head -c 400k > o{{}}' ::: 1 2 3 4
             {write_error_check} && mount -o remount,size=9m $PWD && $titan {recovery_subcommand} && cat o? | wc -c",
            blocking_task_script(&env, /* unblocked_count */ 4)
        );
        let Some(output) = env.run_sh_with_small_disk("small", SMALL_DISK_BYTES, &script) else { return };
        let output = output.assert_exit_code(0);
        output
            .assert_stderr_count(1, "error: cannot write")
            .assert_stderr_contains("disk space")
            .assert_stderr_excludes("--retry-failed");
        assert_eq!(output.stdout_text(), "1\n2\n3\n4\n1638400\n");
        // No task ran twice.
        assert_eq!(
            (task_start_counts(&env).into_values().sum::<usize>(), count_tasks_in_state(&env, "COMPLETED")),
            (4, 4)
        );
        env.wait_for_cleanup();
    }
}

#[test]
fn stdout_is_exact_after_recovering_from_full_disk() {
    // The small disk holds the file that receives stdout in the first case, and titan's state directory in the others.
    for (failing_command, recovery_subcommand) in [
        ("out=small/out; $titan map -k seq ::: $counts", "resume"),
        ("export XDG_STATE_HOME=$PWD/small; $titan map -k seq ::: $counts", "resume"),
        (
            "export XDG_STATE_HOME=$PWD/small; $titan map -k --detach --cluster c.toml seq ::: $counts; $titan attach",
            "attach",
        ),
    ] {
        let _permit = BudgetPermit::acquire(1);
        let env = TestEnv::new();
        write_shell_cluster(&env, &["alpha"], /* slots */ 1);
        // After the remount enlarges the disk, the combined stdout must equal that of a local run. The file `second`
        // receives the stderr of the recovery command.
        let script = format!(
            "out=out counts='100000 300000 5'; {failing_command} > $out
             test $? = 4 && mount -o remount,size=20m small && $titan {recovery_subcommand} >> $out 2> second && for n in $counts; do seq $n; done | cmp - $out"
        );
        let Some(output) = env.run_sh_with_small_disk("small", SMALL_DISK_BYTES, &script) else { return };
        output.assert_exit_code(0).assert_stderr_contains("No space left");
        assert!(!env.read_text("second").contains("No space left"), "{}", env.read_text("second"));
        env.wait_for_cleanup();
    }
}

#[test]
fn attach_recovers_from_moved_project_and_occupied_output_path() {
    let _permit = BudgetPermit::acquire(1);
    let env = TestEnv::new();
    write_shell_cluster(&env, &["alpha"], /* slots */ 1);
    env.run_sh("mkdir old; cd old; $titan map --detach --cluster ../c.toml -o {} touch {} ::: a b").assert_exit_code(0);
    // Titan must not recreate the moved project directory. It suggests a symlink instead.
    env.run_sh(&format!("mv old new; cd new; $titan attach {}", latest_batch_id(&env)))
        .assert_exit_code(2)
        .assert_stderr_contains("working directory")
        .assert_stderr_contains("symlink");
    assert!(!env.path("old").exists());
    // Follow that hint, but let a directory occupy the path of output `a`. Output `b` is still delivered.
    env.run_sh("ln -s new old; mkdir new/a; cd new; $titan attach")
        .assert_exit_code(4)
        .assert_stderr_contains("a directory with that name already exists");
    assert!(env.path("new/b").is_file());
    env.run_sh("rmdir new/a; cd new; $titan attach").assert_exit_code(0).assert_stderr_excludes("cannot write");
    assert!(env.path("new/a").is_file());
    env.wait_for_cleanup();
}

#[test]
fn project_moved_during_batch_is_not_recreated() {
    let env = TestEnv::new();
    let script = format!("{} > out", blocking_task_script(&env, /* unblocked_count */ 0));
    fs::create_dir(env.path("old")).unwrap();
    let process = spawn_titan(&env, &format!("env -C old $titan map -o out -s '{script}' ::: 1"));
    wait_for_started_tasks(&env, 1);
    fs::rename(env.path("old"), env.path("new")).unwrap();
    env.unblock_tasks();
    process.wait().assert_exit_code(4).assert_stderr_contains("moved or deleted");
    let resume = format!("resume {}", latest_batch_id(&env));
    env.run_titan(&resume).assert_exit_code(2).assert_stderr_contains("working directory");
    assert!(!env.path("old").exists());
    env.run_sh("mv new old; cd old; $titan resume").assert_exit_code(0);
    assert_eq!((env.read_text("old/out").as_str(), task_start_counts(&env)["1"]), ("1\n", 1));
}

#[test]
fn dependent_job_runs_after_resume_delivers_its_inputs() {
    let env = TestEnv::new();
    let first_job_keys =
        format!("name = 'a'\nshell = 'echo a >> {}; echo text > f'\noutputs = ['f']", env.path("begun").display());
    env.write("b.toml", format!("[[job]]\n{first_job_keys}\n[[job]]\nname = 'b'\nafter = ['a']\nshell = 'cat f'\n"));
    // A directory occupies the path of output `f`, so job `b` cannot start.
    env.run_sh("mkdir f; $titan batch b.toml").assert_exit_code(4);
    assert_eq!(count_tasks_in_state(&env, "FAILED"), 0);
    assert_eq!(env.run_sh("rmdir f; $titan resume").assert_exit_code(0).stdout_text(), "text\n");
    assert_eq!(task_start_counts(&env)["a"], 1);
}

#[test]
fn service_restarts_for_task_rerun_after_full_disk() {
    let env = TestEnv::new();
    let job_table = "[[job]]\nname = 'a'\nafter = ['db']\nshell = 'head -c 3M /dev/zero'\n";
    env.write("b.toml", format!("[[service]]\nname = 'db'\nshell = 'sleep 600'\n{job_table}"));
    // The task's 3 MiB of stdout do not fit in the state directory, so the resume must run the task again.
    let script = "export XDG_STATE_HOME=$PWD/small; $titan batch -j2 b.toml
                  test $? = 4 && mount -o remount,size=20m small && $titan resume";
    let Some(output) = env.run_sh_with_small_disk("small", SMALL_DISK_BYTES, script) else { return };
    assert_eq!(output.assert_exit_code(0).stdout.len(), 3 << 20);
}
