//! Tests `titan map --joblog` with `--resume` and `--resume-failed`, which behave as in GNU parallel.

use titan_tests::test_env::{TestEnv, TestProcess};
#[cfg(target_os = "linux")]
use titan_tests::test_env::{batches, shell_hosts};

/// Returns the sequence number (column `Seq`) and exit code (column `Exitval`) of each entry in the job log.
fn read_job_log(env: &TestEnv) -> Vec<(String, String)> {
    let log = env.read_text("log");
    let split_columns = |line: &str| line.split('\t').map(str::to_owned).collect::<Vec<_>>();
    let rows = log.lines().skip(1).map(split_columns);
    rows.map(|row| (row[0].clone(), row[6].clone())).collect()
}

fn to_owned_pairs(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
    pairs.iter().map(|(seq, exit_code)| ((*seq).to_owned(), (*exit_code).to_owned())).collect()
}

#[test]
#[cfg(target_os = "linux")] // Simulates a remote host with a local shell, which requires Linux.
fn resume_runs_only_new_values_and_appends_to_log() {
    for host_options in ["", "--cluster c.toml"] {
        let env = TestEnv::new();
        env.write_cluster("[[host]]\nname = \"box\"\ncommand = [\"sh\"]\n");
        let map_command = format!("$titan map {host_options} -k -j1 --resume --joblog log -s 'echo {{#}} {{}}'");
        assert_eq!(
            env.run_sh(&format!("{map_command} ::: a b c")).assert_exit_code(0).stdout_text(),
            "1 a\n2 b\n3 c\n",
            "all tasks should run if the log does not exist"
        );
        let second_output = env.run_sh(&format!("{map_command} ::: a b c d 'e e'")).assert_exit_code(0);
        assert_eq!((second_output.stdout_text(), second_output.stderr.as_str()), ("4 d\n5 e e\n".to_owned(), ""));
        assert_eq!(read_job_log(&env), to_owned_pairs(&[("1", "0"), ("2", "0"), ("3", "0"), ("4", "0"), ("5", "0")]));
        assert_eq!(env.read_text("log").matches("Seq").count(), 1, "the header should be written only once");
        assert_eq!(env.run_sh(&format!("{map_command} ::: a b c d 'e e'")).assert_exit_code(0).stdout_text(), "");
        assert_eq!(
            env.run_sh(&format!("printf '%s\\n' a b c d 'e e' f g | {map_command}")).assert_exit_code(0).stdout_text(),
            "6 f\n7 g\n",
            "piped values should be skipped too"
        );
        env.wait_for_cleanup();
    }
}

#[test]
fn retry_that_fails_like_the_first_attempt_gets_its_own_line() {
    let env = TestEnv::new();
    // The task never starts, so its run time is the same each time.
    env.run_titan("map --joblog log --input {} cat ::: missing").assert_exit_code(1);
    env.run_titan("resume --retry-failed").assert_exit_code(1);
    assert_eq!(read_job_log(&env), to_owned_pairs(&[("1", "-1"), ("1", "-1")]));
}

#[test]
fn only_resume_failed_reruns_failed_tasks() {
    let env = TestEnv::new();
    // Task 2 fails until the file `mended` exists.
    let map_command = "$titan map -j1 --joblog log -s 'echo {}; test {} != 2 || test -e mended'";
    env.run_sh(&format!("{map_command} ::: 1 2 3")).assert_exit_code(1);
    assert_eq!(
        env.run_sh(&format!("{map_command} --resume ::: 1 2 3 4")).assert_exit_code(0).stdout_text(),
        "4\n",
        "--resume should skip the failed task"
    );
    assert_eq!(
        env.run_sh(&format!("{map_command} --resume-failed ::: 1 2 3 4")).assert_exit_code(1).stdout_text(),
        "2\n"
    );
    env.write("mended", "");
    assert_eq!(
        env.run_sh(&format!("{map_command} --resume-failed ::: 1 2 3 4 5")).assert_exit_code(0).stdout_text(),
        "2\n5\n"
    );
    // Each rerun of task 2 appended an entry. Its latest entry records a success, so a further run has nothing to do.
    let expected = [("1", "0"), ("2", "1"), ("3", "0"), ("4", "0"), ("2", "1"), ("2", "0"), ("5", "0")];
    assert_eq!(read_job_log(&env), to_owned_pairs(&expected));
    assert_eq!(
        env.run_sh(&format!("{map_command} --resume-failed ::: 1 2 3 4 5")).assert_exit_code(0).stdout_text(),
        ""
    );
}

#[test]
fn resume_warns_if_logged_commands_differ() {
    let env = TestEnv::new();
    env.run_sh("$titan map --joblog log echo ::: a 'b  b' c").assert_exit_code(0);
    // The values are the same, so tasks 1 to 3 are still skipped.
    let output = env.run_sh("$titan map --resume --joblog log echo new ::: a 'b  b' c d").assert_exit_code(0);
    assert_eq!(output.stdout_text(), "new d\n");
    let warning = "warning: skipped 3 tasks that the job log lists with a different command (task 1 was 'echo a' and is \
         now 'echo new a')";
    output.assert_stderr_contains(warning);
    // A missing log is accepted, but a file that is not a job log is a usage error.
    let script =
        "$titan map --resume --joblog c.txt echo ::: a; echo x > c.txt; $titan map --resume --joblog c.txt echo ::: a";
    env.run_sh(script).assert_exit_code(2).assert_stderr_contains("c.txt: line 1 is not a valid job log entry");
    // `--resume` requires `--joblog`.
    env.run_sh("$titan map --resume echo ::: a").assert_exit_code(2);
}

#[test]
fn resume_accepts_truncated_gnu_parallel_log() {
    let env = TestEnv::new();
    let header = "Seq\tHost\tStarttime\tJobRuntime\tSend\tReceive\tExitval\tSignal\tCommand\n";
    let rows = "3\t:\t1766079000.123\t     0.001\t0\t2\t0\t0\techo c\\ c\n1\t:\t1766079000.125\t     0.001\t0\t2\t0\t0\techo a\n";
    // Tasks 3 and 1 have complete entries. The entry of task 2 is cut off, so that task must run again.
    env.write("log", format!("{header}{rows}2\t:\t1766079"));
    let output =
        env.run_sh("$titan map -k --resume --joblog log --results all echo ::: a b 'c c' d").assert_exit_code(0);
    assert_eq!((output.stdout_text(), output.stderr.as_str()), ("b\nd\n".to_owned(), ""));
    assert_eq!(read_job_log(&env).len(), 4);
    assert!(env.read_text("log").starts_with(&format!("{header}{rows}")));
    assert_eq!(env.read("all/4/stdout"), b"d\n");
    // A dry run also skips the logged tasks.
    assert_eq!(
        env.run_sh("$titan map --dry-run --resume --joblog log echo ::: 1 2 3 4 5").assert_exit_code(0).stdout_text(),
        "echo 5\n"
    );
}

#[test]
fn interrupted_and_resumed_batch_logs_each_task_once() {
    let env = TestEnv::new();
    // Task 3 blocks until the file `go` exists.
    let map_command =
        "$titan map -v -j1 --resume --joblog log -s 'echo {}; test {} != 3 || until test -e go; do sleep 0.02; done'";
    env.run_sh(&format!("{map_command} ::: 1")).assert_exit_code(0);
    // The second batch skips task 1, completes task 2, and is interrupted during task 3.
    let mut process = TestProcess::spawn(&mut env.sh_command(&format!("exec {map_command} ::: 1 2 3 4")));
    process.wait_for_stderr("task 3 started");
    process.send_signal(rustix::process::Signal::TERM);
    assert_eq!(process.wait().stdout_text(), "2\n");
    env.write("go", "");
    // `titan resume` finishes that batch and logs its tasks, so the third batch runs only the new task.
    assert_eq!(env.run_sh("$titan resume").assert_exit_code(0).stdout_text(), "3\n4\n");
    assert_eq!(env.run_sh(&format!("{map_command} ::: 1 2 3 4 5")).assert_exit_code(0).stdout_text(), "5\n");
    let sequence_numbers: Vec<String> = read_job_log(&env).into_iter().map(|(seq, _)| seq).collect();
    assert_eq!(sequence_numbers, ["1", "2", "3", "4", "5"]);
}

#[test]
#[cfg(target_os = "linux")] // Simulates a remote host with a local shell, which requires Linux.
fn task_that_fails_despite_exit_code_0_is_logged_as_failed() {
    let env = TestEnv::new();
    env.write_cluster("[[host]]\ncommand = ['sh']\n");
    // Task 2 lacks its output, and the output of task 3 collides with that of task 1.
    let script = env.write("task.sh", "test $1 = 2 || echo $1 >shared.out");
    let map_command = format!(
        "$titan map --cluster c.toml -k -j1 --joblog log -o '*.out' --resume-failed sh {} ::: 1 2 3",
        script.display()
    );
    env.run_sh(&map_command).assert_exit_code(1);
    assert_eq!(read_job_log(&env), to_owned_pairs(&[("1", "0"), ("2", "-1"), ("3", "-1")]));
    env.write("task.sh", "echo $1 | tee $1.out");
    assert_eq!(env.run_sh(&map_command).assert_exit_code(0).stdout_text(), "2\n3\n");
}

#[test]
fn exit_value_does_not_depend_on_the_words_of_a_message() {
    let env = TestEnv::new();
    // The message about the missing output quotes its name.
    env.run_sh("$titan map --joblog log -o {} true ::: 'not found on earth'").assert_exit_code(1);
    assert_eq!(read_job_log(&env), to_owned_pairs(&[("1", "-1")]));
}

#[test]
fn last_entry_of_a_task_decides_whether_it_failed() {
    let env = TestEnv::new();
    env.write("log", "Seq\tHost\n1\t:\t1\t1\t0\t0\t0\t0\techo a\n1\t:\t2\t1\t0\t0\t1\t0\techo a\n");
    let run = |option| env.run_titan(&format!("map {option} --joblog log echo ::: a")).assert_exit_code(0);
    run("--resume").assert_stderr_contains("skipped 1 task that the job log lists as failed (first: task 1)");
    assert_eq!(run("--resume-failed").stdout_text(), "a\n");
}

#[test]
fn rerun_replaces_its_results_although_the_batch_has_grown() {
    let env = TestEnv::new();
    let map_command = "$titan map --joblog log --results all --resume-failed -s 'test -e fixed && echo {}' :::";
    env.run_sh(&format!("{map_command} 1")).assert_exit_code(1);
    env.run_sh(&format!("touch fixed; {map_command} $(seq 10)")).assert_exit_code(0);
    assert_eq!(env.read_text("all/1/stdout") + &env.read_text("all/10/stdout"), "1\n10\n");
    assert!(!env.path("all/01").exists());
}

#[test]
#[cfg(target_os = "linux")] // Simulates a remote host with a local shell, which requires Linux.
fn resume_is_refused_while_tasks_of_killed_batch_may_be_running() {
    for (options, subcommand, start_count) in [
        ("-j2 --resume", "resume", 1),
        ("--cluster c.toml --results all --resume-failed", "resume", 1),
        ("--cluster c.toml --resume", "cancel", 2),
    ] {
        let env = TestEnv::new();
        shell_hosts::write_shell_cluster(&env, &["alpha"], /* slots */ 2);
        let script = shell_hosts::blocking_task_script(&env, /* unblocked */ 0);
        let map_command = format!("$titan map {options} --joblog log -s '{script}' ::: 1 2");
        let titan = batches::spawn_titan(&env, &map_command);
        shell_hosts::wait_for_started_tasks(&env, 2);
        batches::kill_titan(titan);
        let command = env.run_sh(&map_command).assert_exit_code(2).hint(&format!("titan {subcommand}"));
        env.unblock_tasks();
        env.run_hint(&command).assert_exit_code(0);
        env.run_sh(&format!("{map_command} 3")).assert_exit_code(0);
        let start_counts: Vec<usize> = batches::task_start_counts(&env).into_values().collect();
        assert_eq!((start_counts, read_job_log(&env).len()), (vec![start_count, start_count, 1], 3), "{options}");
    }
}
