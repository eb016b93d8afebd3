//! Tests that reading a detached batch downloads only what is shown.

use std::fs;

use titan_tests::live_server::LiveServer;
use titan_tests::test_env::batches::exec_command;
use titan_tests::test_env::shell_hosts::{wait_for_status, write_shell_cluster};
use titan_tests::test_env::{TestEnv, TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::wait_until;

/// The limit for a reader that shows no large result. Each batch has several times as much in incompressible results.
const MAX_READ_BYTES: u64 = 300_000;

/// Returns an environment with one host, which copies all that it sends to the file `received`.
fn env_with_metered_host() -> TestEnv {
    let env = TestEnv::new();
    write_shell_cluster(&env, &["alpha"], /* slots */ 2);
    let metered_shell = format!(r#"'sh', '-c', 'sh "$@" | tee -a {}', 'sh']"#, env.path("received").display());
    env.write("c.toml", env.read_text("c.toml").replace("'sh']", &metered_shell));
    env
}

#[track_caller]
fn assert_downloads_at_most<T>(env: &TestEnv, max_bytes: u64, read: impl FnOnce() -> T) -> T {
    let received_bytes = || fs::metadata(env.path("received")).unwrap().len();
    let bytes_before = received_bytes();
    let value = read();
    let read_bytes = received_bytes() - bytes_before;
    assert!(read_bytes <= max_bytes, "downloaded {read_bytes} bytes");
    value
}

#[track_caller]
fn read_cheaply(env: &TestEnv, args: &str) -> String {
    assert_downloads_at_most(env, MAX_READ_BYTES, || env.run_titan(args).assert_exit_code(0).stdout_text())
}

#[test]
fn readers_download_neither_files_nor_output_that_they_do_not_show() {
    let env = env_with_metered_host();
    env.write("noise.sh", "head -c 1500000 /dev/urandom | base64");
    env.run_sh("sh noise.sh >noise").assert_exit_code(0);
    let noise = env.path("noise");
    let script = env.write(
        "task.sh",
        format!(
            "cp {0} $1.out; case $1 in file) echo small;; stdout) cat {0}; echo last line;;
             failure) cat {0}; cat {0} >&2; echo the cause >&2; exit 3;; esac",
            noise.display()
        ),
    );
    let options = "--detach --cluster c.toml --retries 0 -o {}.out";
    env.run_titan(&format!("map {options} sh {} {{}} ::: file stdout failure", script.display())).assert_exit_code(0);
    wait_for_status(&env, "the batch finishes", |status| status["state"] == "FAILED");

    assert_eq!(read_cheaply(&env, "tasks").matches("COMPLETED").count(), 2);
    assert_eq!(read_cheaply(&env, "export").matches("COMPLETED").count(), 2);
    assert!(read_cheaply(&env, "logs").contains("batch FINISHED: 2 completed, 1 failed"));
    assert!(read_cheaply(&env, "report -o -").contains("the cause"));
    assert_eq!(read_cheaply(&env, "logs map 1"), "small\n");
    let expected_stdout = env.read_text("noise") + "last line\n";
    let stdout = assert_downloads_at_most(&env, expected_stdout.len() as u64 + MAX_READ_BYTES, || {
        env.run_titan("logs map 2").assert_exit_code(0).stdout_text()
    });
    assert!(stdout == expected_stdout);
    assert_downloads_at_most(&env, MAX_READ_BYTES, || {
        let server = LiveServer::start(&env);
        assert!(server.get("").contains("the cause"));
        let details = |task| server.get_json(&format!("content?task={task}"))["fragments"]["task-details"].to_string();
        assert!(details(2).contains("last line"));
        // The page has shown only a short part of this task's stderr so far.
        assert!(details(3).contains("end of stderr") && details(3).matches("the cause").count() == 1);
        server.stop();
    });

    env.run_sh("$titan attach >/dev/null 2>&1").assert_exit_code(1);
    assert!(env.read_text("file.out") == env.read_text("noise"));
    env.wait_for_cleanup();
}

#[test]
fn logs_follow_running_task_and_show_earlier_attempts() {
    let env = env_with_metered_host();
    let marker = env.path("has-failed");
    let script = env.write(
        "task.sh",
        format!(
            "test -e {0} || {{ touch {0}; echo first; exit 1; }}; echo second; {1}; echo end",
            marker.display(),
            env.blocking_script()
        ),
    );
    env.run_titan(&format!("map --detach --cluster c.toml --retries 1 sh {} ::: a", script.display()))
        .assert_exit_code(0);
    let all_attempts = || read_cheaply(&env, "logs --all-attempts map 1");
    wait_until(WAIT_TIMEOUT, "the second attempt prints", || all_attempts() == "first\nsecond\n");
    let follower = TestProcess::spawn(&mut exec_command(&env, "$titan logs -f map 1"));
    wait_until(WAIT_TIMEOUT, "the follower prints", || follower.stdout() == b"second\n");
    env.unblock_tasks();
    assert_eq!(follower.wait().assert_exit_code(0).stdout_text(), "second\nend\n");
    env.run_titan("attach").assert_exit_code(0);
    env.wait_for_cleanup();
}

#[test]
fn live_page_gets_preview_from_hosts_instead_of_tiles() {
    let env = env_with_metered_host();
    env.run_titan("run mandelbrot --detach --cluster c.toml --size 640x480 --tiles 3x2 -o a.png --counts a.npy")
        .assert_exit_code(0);
    wait_for_status(&env, "the batch finishes", |status| status["state"] == "COMPLETED");
    let preview = assert_downloads_at_most(&env, MAX_READ_BYTES, || {
        let server = LiveServer::start(&env);
        assert_eq!(server.get_json("content")["image"], "image?6");
        let image = server.get_bytes("image?6");
        server.stop();
        image
    });
    env.run_titan("attach").assert_exit_code(0);
    assert!(
        image::load_from_memory(&preview).unwrap().into_rgb8() == image::open(env.path("a.png")).unwrap().into_rgb8()
    );
    env.wait_for_cleanup();
}
