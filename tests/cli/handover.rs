//! A batch gets a new manager (resume, detach, failover) while its commands run. Each command must still run exactly once.

use std::fs;

use titan_agent::faults::VARIABLE;
use titan_tests::budget::Permit;
use titan_tests::test_env::batches::{begun, kill, start, stdout};
use titan_tests::test_env::hosts::{
    THREE_HOSTS, assert_each_ran_once, daemon_pids, kill_leader, task_script, unblock_only, wait_for_counts,
    wait_for_starts, write_cluster,
};
use titan_tests::test_env::{Desk, PATIENCE, Running};
use titan_tests::testbed::wait_until;

/// Starts a batch in the foreground, and waits until each host runs one blocked command.
fn start_blocked(desk: &Desk, hosts: &[&str], options: &str, tasks: usize) -> Running {
    write_cluster(desk, hosts, 1);
    let script = task_script(desk, 0);
    let running = start(desk, &format!("$titan map -k {options} --cluster c.toml -s '{script}' ::: $(seq {tasks})"));
    wait_for_starts(desk, hosts.len());
    running
}

/// A fault that makes agents connect before the thread that reads values has done anything.
fn late_values(desk: &Desk) -> String {
    format!("block-thread:values:{}", desk.gate().display())
}

#[test]
fn resume_adopts_commands_before_it_reads_values() {
    let _permit = Permit::acquire(3);
    let desk = Desk::new();
    kill(start_blocked(&desk, &THREE_HOSTS, "", 3));
    let mut resumed = Running::start(desk.titan("resume -v").env(VARIABLE, late_values(&desk)));
    resumed.wait_for_times(3, " is still running on ");
    desk.unblock();
    assert_each_ran_once(&desk, 3, &resumed.wait().expect(0).text());
}

#[test]
fn detach_and_failover_adopt_commands_before_they_read_values() {
    let _permit = Permit::acquire(3);
    let desk = Desk::new();
    let running = start_blocked(&desk, &THREE_HOSTS, "", 3);
    desk.run_faulty(&late_values(&desk), "detach").expect(0);
    running.wait().expect(1);
    wait_for_counts(&desk, 0, 3);
    kill_leader(&desk);
    wait_for_counts(&desk, 0, 3);
    desk.unblock();
    assert_each_ran_once(&desk, 3, &desk.run("attach").expect(0).text());
}

#[test]
fn a_leader_keeps_the_tiles_of_an_image_that_a_later_job_needs() {
    let desk = Desk::new();
    write_cluster(&desk, &["alpha"], 1);
    desk.write(
        "jobs.toml",
        "[[job]]\nname = 'image'\nkernel = 'mandelbrot'\nparams = { size = '64x64', tiles = '2x2' }\noutputs = ['a.png']\n\
         [[job]]\nname = 'copy'\nshell = 'cp a.png b.png'\ninputs = [{ job = 'image' }]\noutputs = ['b.png']",
    );
    // The last tile arrives after the other tile of its row has ended.
    desk.run_faulty(&format!("block:3:{}", desk.gate().display()), "batch --detach --cluster c.toml jobs.toml")
        .expect(0);
    wait_for_counts(&desk, 3, 1);
    desk.unblock();
    desk.run("attach").expect(0);
    assert_eq!(fs::read(desk.path("a.png")).unwrap(), fs::read(desk.path("b.png")).unwrap());
}

#[test]
fn a_detached_batch_that_is_cancelled_before_any_result_counts_its_tasks() {
    let desk = Desk::new();
    write_cluster(&desk, &["alpha"], 1);
    desk.write("jobs.toml", "[[job]]\nname = 'wait'\narray = { n = [1, 2, 3] }\nshell = 'sleep 600; echo {n}'");
    let id = desk.run("batch --detach --cluster c.toml jobs.toml").expect(0).text();
    desk.run(&format!("cancel {}", id.trim())).expect(0);
    let tasks = &desk.run("status --json").expect(0).one_object()["tasks"];
    assert_eq!((&tasks["total"], &tasks["cancelled"]), (&3.into(), &3.into()));
}

#[test]
fn detach_amid_arriving_results_loses_and_repeats_nothing() {
    const TASKS: usize = 600;
    let _permit = Permit::exclusive();
    let desk = Desk::new();
    write_cluster(&desk, &THREE_HOSTS, 1);
    let last_blocks = format!("test {{}} != {TASKS} || {}", desk.blocking_script());
    let script =
        format!("echo {{}} >>{}; sleep 0.0$(expr {{}} % 9); {last_blocks}; echo {{}}", desk.path("begun").display());
    let running = start(&desk, &format!("$titan map -k -j8 --cluster c.toml -s '{script}' ::: $(seq {TASKS})"));
    wait_until(PATIENCE, "results arrive", || begun(&desk).len() >= 50);
    desk.run("detach").expect(0);
    running.wait().expect(1);
    desk.unblock();
    let rest = desk.run("attach").expect(0).text();
    assert_each_ran_once(&desk, TASKS, &(stdout(&desk) + &rest));
}

#[test]
fn detach_sends_the_inputs_of_tasks_that_have_not_started() {
    let _permit = Permit::acquire(1);
    let desk = Desk::new();
    desk.write("c.toml", "[[host]]\ncommand = ['sh']\nslots = 1\n");
    desk.sh("mkdir in; for n in $(seq 9); do echo $n >in/$n; done").expect(0);
    let script = format!("echo {{}} >>{}; {}; cat {{}}", desk.path("begun").display(), desk.blocking_script());
    let running = start(&desk, &format!("$titan map -k --cluster c.toml -i {{}} -s '{script}' ::: in/*"));
    wait_until(PATIENCE, "a command runs", || !begun(&desk).is_empty());
    desk.run("detach").expect(0);
    running.wait().expect(1);
    // A real host cannot see the local files either.
    fs::remove_dir_all(desk.path("in")).unwrap();
    desk.unblock();
    assert_each_ran_once(&desk, 9, &desk.run("attach").expect(0).text());
}

#[test]
fn a_detach_that_fails_leaves_the_batch_running() {
    let _permit = Permit::acquire(2);
    let desk = Desk::new();
    let running = start_blocked(&desk, &["alpha", "beta"], "", 6);
    // The first request is invalid as typed. The second fails only when the hosts have been prepared.
    desk.run("detach --managers alpha,beta,nobody").expect(2);
    assert_ne!(desk.run("detach --managers 3").code, 0);
    desk.unblock();
    running.wait().expect(0);
    assert_each_ran_once(&desk, 6, &stdout(&desk));
}

/// Starts a batch on the local machine and three hosts, and a `titan detach` that waits for the local task.
fn start_waiting_detach(desk: &Desk, tasks: usize) -> (Running, Running) {
    let running = start_blocked(desk, &["local", "alpha", "beta", "gamma"], "--unhealthy-after 10s --lease 20s", tasks);
    let mut detach = Running::start(&mut desk.titan("detach"));
    wait_until(PATIENCE, "the hosts are prepared", || {
        THREE_HOSTS.iter().all(|host| !daemon_pids(desk, host, "serve").is_empty())
    });
    detach.wait_for("waiting");
    (running, detach)
}

#[test]
fn detach_waits_for_local_tasks_and_does_not_repeat_them() {
    let _permit = Permit::acquire(4);
    let desk = Desk::new();
    let (running, detach) = start_waiting_detach(&desk, 12);
    unblock_only(&desk, "local");
    detach.wait().expect(0);
    running.wait().expect(1);
    desk.unblock();
    let rest = desk.run("attach").expect(0).text();
    assert_each_ran_once(&desk, 12, &(stdout(&desk) + &rest));
}

#[test]
fn a_detach_that_is_killed_while_it_waits_leaves_the_batch_running_on_all_hosts() {
    let _permit = Permit::acquire(4);
    let desk = Desk::new();
    let (running, detach) = start_waiting_detach(&desk, 20);
    kill(detach);
    // The other hosts stay blocked, so only the local machine can start a fifth task.
    unblock_only(&desk, "local");
    wait_for_starts(&desk, 5);
    desk.unblock();
    running.wait().expect(0);
    // The killed process has left a record of the daemons that it had prepared.
    let cleaned = desk.run("clean --local --json").expect(0).one_object();
    assert_eq!(cleaned["batches"].as_array().map(Vec::len), Some(1), "{cleaned}");
    assert_each_ran_once(&desk, 20, &stdout(&desk));
}

#[test]
fn detach_is_refused_while_a_pipe_is_open_and_the_batch_continues() {
    let _permit = Permit::acquire(3);
    let desk = Desk::new();
    write_cluster(&desk, &THREE_HOSTS, 1);
    let values = format!("seq 3; {}; seq 4 6", desk.blocking_script());
    let script = task_script(&desk, 0);
    let line = format!("{{ {values}; }} | $titan map -k --cluster c.toml -s '{script}'");
    let running = Running::start(&mut desk.line(&line));
    wait_for_starts(&desk, 1);
    let refused = desk.run("detach");
    assert!(matches!(refused.code, 2 | 4), "{refused:?}");
    desk.unblock();
    assert_each_ran_once(&desk, 6, &running.wait().expect(0).text());
}
