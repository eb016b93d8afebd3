//! One end-to-end test of each main feature, which the README's test command runs. `tests/cli` has all the others.

use titan_tests::program::example_path;
use titan_tests::test_env::batches::{kill_titan, read_stdout, spawn_titan, task_start_counts, wait_for_printed_tasks};
use titan_tests::test_env::images::read_png;
use titan_tests::test_env::{TestEnv, TestProcess};

/// Runs a script that must succeed, and returns its stdout.
#[track_caller]
fn stdout_of(env: &TestEnv, script: &str) -> String {
    env.run_sh(&format!("set -e; {script}")).assert_exit_code(0).stdout_text()
}

#[test]
fn image_does_not_depend_on_its_tiles() {
    let env = TestEnv::new();
    stdout_of(&env, "for t in 1x1 3x2; do $titan run mandelbrot --size 96x64 --tiles $t -o $t.png; done");
    let image = read_png(&env.path("1x1.png"));
    assert_eq!(image.dimensions(), (96, 64));
    assert!(image.pixels().any(|pixel| pixel != image.get_pixel(0, 0)));
    assert!(image == read_png(&env.path("3x2.png")));
    env.wait_for_cleanup();
}

#[test]
fn map_prints_in_input_order_and_reports_a_failure() {
    let env = TestEnv::new();
    let output = env.run_sh("$titan map -k -s 'echo {1}{2}; test {1}{2} != b1' ::: a b ::: 1 2").assert_exit_code(1);
    assert_eq!(output.stdout_text(), "a1\na2\nb1\nb2\n");
    output.assert_stderr_contains("exit 1");
    env.wait_for_cleanup();
}

#[test]
fn map_reads_the_columns_of_a_table() {
    let env = TestEnv::new();
    env.write("sheet.csv", "name,size\n\"a, b\",1\nc,2\n");
    assert_eq!(stdout_of(&env, "$titan map -k --csv --header : echo {size} {name} :::: sheet.csv"), "1 a, b\n2 c\n");
}

#[test]
fn chunks_of_a_pipe_add_up_to_the_input() {
    let env = TestEnv::new();
    assert_eq!(stdout_of(&env, "seq 5000 | $titan map -k --pipe --block 4k cat"), stdout_of(&env, "seq 5000"));
}

#[test]
fn retry_continues_from_the_checkpoint() {
    let env = TestEnv::new();
    let task = "echo {} >>state; test $(wc -l <state) = 2 && cat state";
    assert_eq!(stdout_of(&env, &format!("$titan map --retries 1 --checkpoint state -s '{task}' ::: a")), "a\na\n");
}

#[test]
fn persistent_worker_handles_all_tasks() {
    let env = TestEnv::new();
    let worker = "n=0; while read -r v; do n=$((n + 1)); echo $n $v; echo 0 >&0; done";
    assert_eq!(stdout_of(&env, &format!("$titan map --persistent -j1 -k -s '{worker}' ::: a b")), "1 a\n2 b\n");
}

#[test]
fn pipeline_reruns_only_what_has_changed() {
    let env = TestEnv::new();
    env.write("in/a", "a\n");
    env.write("in/b", "b\n");
    env.write(
        "b.toml",
        r#"
        [[job]]
        name = "upper"
        array = { name = ["a", "b"] }
        inputs = ["in/{name}"]
        outputs = ["out/{name}"]
        shell = "echo {name} >>$HOME/ran; tr a-z A-Z <in/{name} >out/{name}"

        [[job]]
        name = "join"
        after = ["upper"]
        inputs = ["out/a", "out/b"]
        outputs = ["all"]
        shell = "cat out/a out/b >all"
        "#,
    );
    assert_eq!(stdout_of(&env, "$titan batch b.toml; cat all"), "A\nB\n");
    assert_eq!(stdout_of(&env, "rm ~/ran; echo new >in/b; $titan batch --reuse b.toml; cat ~/ran all"), "b\nA\nNEW\n");
}

#[test]
fn resume_after_a_kill_runs_only_the_unfinished_task() {
    let env = TestEnv::new();
    let task = "test {} = 1 || until test -e go; do sleep 0.02; done; echo {} | tee -a begun";
    let titan = spawn_titan(&env, &format!("$titan map -j1 -s '{task}' ::: 1 2"));
    wait_for_printed_tasks(&env, 1);
    kill_titan(titan);
    stdout_of(&env, "touch go; $titan resume >>stdout");
    assert_eq!(read_stdout(&env), "1\n2\n");
    assert_eq!(task_start_counts(&env)["1"], 1);
    env.wait_for_cleanup();
}

#[test]
fn finished_batch_can_be_inspected() {
    let env = TestEnv::new();
    stdout_of(&env, "$titan map echo ::: first second");
    assert_eq!(env.run_titan("status --json").assert_exit_code(0).single_json_object()["state"], "COMPLETED");
    assert_eq!(stdout_of(&env, "$titan logs map 2"), "second\n");
    assert_eq!(stdout_of(&env, "$titan export").lines().count(), 3);
    assert!(stdout_of(&env, "$titan report -o report.html; cat report.html").contains("second"));
}

#[test]
fn rust_program_submits_tasks() {
    let env = TestEnv::new();
    let mut command = env.command(example_path("threshold"));
    let output = TestProcess::spawn(command.args(["test {} -ge 31", "0", "100"])).wait().assert_exit_code(0);
    assert_eq!(output.stdout_text(), "31\n");
}

/// These tests simulate hosts with local shells, or use /proc.
#[cfg(target_os = "linux")]
mod hosts {
    use titan_tests::test_env::shell_hosts::write_shell_cluster;

    use super::*;

    #[test]
    fn project_is_sent_to_hosts_and_new_files_come_back() {
        let env = TestEnv::new();
        write_shell_cluster(&env, &["alpha", "beta"], /* slots */ 1);
        env.write("greeting", "hello\n");
        let script = "$titan map --cluster c.toml --sync -s 'cp greeting {}.txt' ::: a b; cat a.txt b.txt";
        assert_eq!(stdout_of(&env, script), "hello\nhello\n");
        env.wait_for_cleanup();
    }

    #[test]
    fn detached_batch_runs_on_replicas_and_is_downloaded() {
        let env = TestEnv::new();
        write_shell_cluster(&env, &["alpha", "beta", "gamma"], /* slots */ 1);
        stdout_of(&env, "$titan map --cluster c.toml --detach -k -o {}.txt -s 'echo {} | tee {}.txt' ::: a b");
        assert_eq!(stdout_of(&env, "$titan attach; cat a.txt b.txt"), "a\nb\na\nb\n");
        env.wait_for_cleanup();
    }

    #[test]
    fn job_waits_for_its_service_which_then_stops() {
        let env = TestEnv::new();
        env.write(
            "b.toml",
            r#"
            [[service]]
            name = "server"
            shell = "sleep 0.2; echo up >$HOME/state; exec sleep 600"
            ready = { shell = "test -s $HOME/state" }

            [[job]]
            name = "client"
            after = ["server"]
            shell = "cat $HOME/state"
            "#,
        );
        assert_eq!(stdout_of(&env, "$titan batch b.toml"), "up\n");
        env.wait_for_cleanup();
    }
}
