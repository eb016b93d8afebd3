//! Machines that have too little of something for all tasks at once: open files, processes, cores, room on a disk. Tasks wait for what
//! others give back, as with GNU parallel, and what doesn't fit into one place goes to another.

use std::fs;
use std::process::Command;
use std::thread;

use titan_tests::program::agent;
use titan_tests::test_env::other_user::OtherUser;
use titan_tests::test_env::{Desk, Outcome, Running};

/// Runs a script of sh in which `$titan` is the program.
fn sh(command: &mut Command, script: &str) -> Outcome {
    Running::start(command.args(["-c", script])).wait()
}

/// Asserts that all tasks have run, fewer at once than `-j` says, and that one line tells why.
#[track_caller]
fn assert_all_ran(outcome: Outcome, tasks: usize, why: &str) {
    let outcome = outcome.expect(0);
    assert_eq!(outcome.text().lines().count(), tasks, "{}", outcome.stderr);
    let told: Vec<&str> = outcome.stderr.lines().filter(|line| line.contains(": can run only ")).collect();
    assert!(told.len() == 1 && told[0].contains(why), "{}", outcome.stderr);
}

#[test]
fn with_few_open_files_tasks_wait_for_each_other() {
    let desk = Desk::new();
    let script = "ulimit -n 70; exec $titan map -j 30 -s 'sleep 0.05; echo {}; echo {} >&2' ::: $(seq 50)";
    let outcome = sh(&mut desk.command("/bin/sh"), script);
    assert_all_ran(outcome, 50, "of 30 tasks at a time: the open file limit is 70 (raise ulimit -n)");
    desk.wait_until_tidy();
}

#[test]
fn a_row_of_more_tiles_than_files_may_be_open_is_written() {
    let desk = Desk::new();
    let script = "ulimit -n 64; exec $titan run mandelbrot -j 9 --size 1024x64 --tiles 128x1 --iterations 50 -o a.png";
    let outcome = sh(&mut desk.command("/bin/sh"), script).expect(0);
    assert!(!outcome.stderr.contains("can run only"), "computations need no files: {}", outcome.stderr);
    desk.wait_until_tidy();
}

#[test]
fn with_few_processes_tasks_and_what_they_start_wait_for_each_other() {
    let uid = 61_437;
    let Some(user) = OtherUser::become_one(uid) else { return };
    let script = "exec prlimit --nproc=40 $titan map -j 50 -s 'sleep 0.05; echo {} | cat' ::: $(seq 50)";
    let outcome = sh(&mut user.command("/bin/sh"), script);
    assert_all_ran(
        outcome,
        50,
        "of 50 tasks at a time: the user has almost reached the process limit (raise ulimit -u)",
    );
    user.desk.wait_until_tidy();
}

#[test]
fn two_batches_on_one_machine_are_not_kept_on_one_core() {
    let desk = Desk::new();
    // Each task waits until the other one has begun, too.
    let task = |own: &str, other: &str| {
        format!(
            "$titan map --cpus 1 -n0 -s 'grep Cpus_allowed_list: /proc/self/status | cut -f 2; touch {own}; \
             until [ -e {other} ]; do sleep 0.02; done' ::: x"
        )
    };
    let scripts = [task("a", "b"), task("b", "a")];
    let cores: Vec<String> = thread::scope(|scope| {
        let batches =
            scripts.each_ref().map(|script| scope.spawn(|| sh(&mut desk.command("/bin/sh"), script).expect(0).text()));
        batches.into_iter().map(|batch| batch.join().unwrap()).collect()
    });
    // If other tasks have all cores, a task isn't bound to any.
    let is_one = |cores: &String| cores.trim().parse::<u32>().is_ok();
    assert!(cores[0] != cores[1] || !cores.iter().all(is_one), "{cores:?}");
    desk.wait_until_tidy();
}

#[test]
fn an_agent_in_which_a_thread_panics_ends_and_another_one_does_the_rest() {
    let desk = Desk::new();
    let words = "run mandelbrot -o a.png --size 64x64 --iterations 50 --tiles 4x4 -j 2 --json";
    let outcome = desk.run_faulty("beside:5", words).expect(1);
    let summary = outcome.one_object();
    assert_eq!((&summary["tasks"]["completed"], &summary["tasks"]["failed"]), (&15.into(), &1.into()), "{summary}");
    outcome.says("told to panic beside task 5");
    desk.wait_until_tidy();
}

#[test]
fn inputs_that_do_not_fit_into_a_full_home_go_elsewhere() {
    let desk = Desk::new();
    desk.write("c.toml", "[[host]]\nname = \"box\"\ncommand = [\"sh\"]\n");
    let inputs = ["one", "two", "three"].map(|name| desk.write(name, name.repeat(1 << 20)));
    // The cache has room for the agent and the first input.
    let bytes = fs::metadata(agent()).unwrap().len() + (5 << 20);
    let script = "$titan map -k -j 1 --cluster c.toml -i {} -s 'wc -c < {}' ::: one two three";
    let Some(outcome) = desk.sh_with_small_disk("$HOME/.cache", bytes, script) else { return };
    let outcome = outcome.expect(0);
    let lengths = inputs.map(|path| format!("{}\n", fs::metadata(path).unwrap().len()));
    assert_eq!(outcome.text(), lengths.concat(), "{}", outcome.stderr);
    desk.wait_until_tidy();
}
