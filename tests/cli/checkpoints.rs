//! `--checkpoint`: each attempt of a task starts with what the previous one left.

use titan_tests::test_env::hosts::{THREE_HOSTS, kill_leader, write_cluster};
use titan_tests::test_env::{Desk, PATIENCE, Running, batches};
use titan_tests::testbed::{Signal, wait_until};

/// Prints the number of the attempt, which it counts in its checkpoint.
const COUNT: &str = ": {}; mkdir -p state; echo x >> state/count; n=$(wc -l < state/count); echo attempt $n";

#[test]
fn a_checkpoint_survives_failures_and_timeouts() {
    for (place, end) in
        [("--cluster c.toml", "exit 1"), ("--cluster c.toml --timeout 2", "sleep 600"), ("--local", "exit 1")]
    {
        let desk = Desk::new();
        write_cluster(&desk, &["alpha", "beta"], 1);
        let line =
            format!("$titan map {place} --retries 1 --checkpoint state -s '{COUNT}; test $n = 3 || {end}' ::: a");
        assert_eq!(desk.sh(&line).expect(1).text(), "attempt 2\n");
        assert_eq!(desk.run("resume --retry-failed").expect(0).text(), "attempt 3\n");
        assert!(!batches::newest(&desk).join("checkpoints").exists());
    }
}

#[test]
fn what_a_task_saves_on_sigterm_reaches_another_host() {
    let desk = Desk::new();
    write_cluster(&desk, &["alpha"], 1);
    let started = desk.path("started");
    let script = format!(
        "cat {{}}.ckpt && exit; trap \"echo saved > {{}}.ckpt; exit 1\" TERM; touch {}; while :; do sleep 0.05; done",
        started.display()
    );
    let mut running = Running::start(&mut batches::line(
        &desk,
        &format!("$titan map --cluster c.toml --checkpoint {{}}.ckpt -s '{script}' ::: a"),
    ));
    wait_until(PATIENCE, "the task has started", || started.exists());
    running.signal(Signal::INT);
    running.wait();
    std::fs::remove_dir_all(desk.home().join(".cache")).unwrap();
    assert_eq!(desk.run("resume --local").expect(0).text(), "saved\n");
}

#[test]
fn a_checkpoint_outlives_the_leader_and_the_detached_batch() {
    let desk = Desk::new();
    write_cluster(&desk, &THREE_HOSTS, 1);
    let script = format!("{COUNT}; test $n != 2 || {}; test $n = 4", desk.blocking_script());
    desk.sh(&format!("$titan map --cluster c.toml --detach --retries 2 --checkpoint state -s '{script}' ::: a"))
        .expect(0);
    let copies = || desk.sh("find .. -path '*/base/checkpoints/*' -size +0 | wc -l").text();
    wait_until(PATIENCE, "all replicas have the checkpoint", || copies() == "3\n");
    kill_leader(&desk);
    desk.unblock();
    assert_eq!(desk.run("attach").expect(1).text(), "attempt 3\n");
    assert_eq!(desk.run("resume --retry-failed").expect(0).text(), "attempt 4\n");
}

#[test]
fn a_batch_file_has_a_checkpoint_per_task() {
    let desk = Desk::new();
    let job = "name = 'a'\narray = { n = [1, 2] }\nretries = 1\ncheckpoint = '{n}.ckpt'\ncheckpoint_interval = '1s'";
    desk.write(
        "jobs.toml",
        format!("[[job]]\n{job}\noutputs = ['{{n}}.out']\nshell = 'cp *.ckpt {{n}}.out || ! echo {{n}} > {{n}}.ckpt'"),
    );
    desk.run("batch jobs.toml").expect(0);
    assert_eq!(desk.text("1.out") + &desk.text("2.out"), "1\n2\n");
}

#[test]
fn invalid_options_are_refused() {
    let desk = Desk::new();
    desk.run("map --checkpoint /state echo ::: a").expect(2).says("must be a relative path inside the task directory");
    desk.run("map --checkpoint state --checkpoint-interval 0 echo ::: a").expect(2).says("must be at least");
}
