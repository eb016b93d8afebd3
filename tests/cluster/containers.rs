//! Containers as hosts and as tasks, with a real Kubernetes and a real podman.

use std::fs;

use titan_tests::kubernetes_cluster::Kubernetes;
use titan_tests::podman::Podman;
use titan_tests::same_bytes::assert_same_bytes;
use titan_tests::test_env::running::send_signal;
use titan_tests::test_env::{Desk, PATIENCE, Running};
use titan_tests::testbed::wait::holds_within;
use titan_tests::testbed::{Signal, wait_until};

/// Writes `cluster.toml` with one host.
fn write_cluster_file(desk: &Desk, container: &str) {
    desk.write("cluster.toml", format!("[[host]]\ncontainer = \"{container}\"\n"));
}

#[test]
fn a_pod_runs_commands() {
    let Some(kubernetes) = Kubernetes::start() else { return };
    let image = Kubernetes::IMAGE;
    kubernetes.apply(&format!(
        "apiVersion: v1\nkind: Pod\nmetadata: {{name: pod-1}}\nspec: {{containers: [{{name: box, image: '{image}'}}]}}"
    ));
    kubernetes.kubectl(&["wait", "--for=condition=Ready", "--timeout=60s", "pod/pod-1"]);
    let desk = Desk::new();
    write_cluster_file(&desk, "kubectl:pod-1");
    let map = ["map", "--cluster", "cluster.toml", "-k", "-s", "echo {} $(hostname)", ":::", "a", "b"];
    let outcome = Running::start(&mut kubernetes.titan(&desk, &map)).wait().expect(0);
    assert_eq!(outcome.text(), "a pod-1\nb pod-1\n");

    let mut as_alice = kubernetes.titan(&desk, &map);
    let outcome = Running::start(as_alice.env("KUBECONFIG", kubernetes.user_config())).wait();
    outcome.says("User \"alice\" cannot").says("check that 'kubectl exec -i pod-1 -- sh' ");
}

#[test]
fn images_and_files_from_a_podman_container_equal_local_ones() {
    let Some(podman) = Podman::start() else { return };
    podman.run_container("c1");
    let desk = Desk::new();
    desk.write("c.toml", "[[host]]\ncontainer = 'podman:c1'");
    let titan = |arguments: &[&str]| Running::start(&mut podman.titan(&desk, arguments)).wait();
    assert_same_bytes(&desk.path(""), "--cluster=c.toml", titan);
}

#[test]
fn a_custom_command_runs_tasks_in_the_shell_that_it_starts() {
    let Some(podman) = Podman::start() else { return };
    podman.run_container("c2");
    let desk = Desk::new();
    desk.write("c.toml", "[[host]]\ncommand = ['podman', 'exec', '-i', '--env', 'LANG=C.UTF-8', 'c2', 'sh']");
    let map = ["map", "--cluster=c.toml", "-s", "echo {} $TITAN_HOST $LANG", ":::", "a"];
    assert_eq!(Running::start(&mut podman.titan(&desk, &map)).wait().expect(0).text(), "a c2 C.UTF-8\n");
}

/// Cancels the only batch of the desk.
#[track_caller]
fn cancel(podman: &Podman, desk: &Desk) {
    let mut batches = fs::read_dir(desk.batches()).unwrap().flatten().filter(|entry| entry.path().is_dir());
    Running::start(podman.titan(desk, &["cancel"]).arg(batches.next().unwrap().file_name())).wait().expect(0);
}

/// Asserts that only process 1 is left in the container, once titan's processes have exited.
#[track_caller]
fn assert_no_process_is_left(podman: &Podman, container: &str) {
    let mut processes = String::new();
    let is_clean = holds_within(PATIENCE, || {
        processes = podman.podman(&["exec", container, "ps", "-o", "stat,comm"]);
        processes.lines().skip(1).filter_map(|line| line.split_whitespace().nth(1)).eq(["sleep", "ps"])
    });
    assert!(is_clean, "{processes}");
}

#[test]
fn a_batch_leaves_no_zombies_in_a_container_without_an_init_process() {
    let Some(podman) = Podman::start() else { return };
    podman.run_container("c1");
    let desk = Desk::new();
    write_cluster_file(&desk, "podman:c1");
    let map = ["map", "-v", "--cluster", "cluster.toml", "-s", "sleep 1000 & sleep {}", ":::"];
    Running::start(podman.titan(&desk, &map).arg("0")).wait().expect(0);
    assert_no_process_is_left(&podman, "c1");

    // The agent outlives this connection, until the next one cancels the batch.
    let desk = Desk::new();
    write_cluster_file(&desk, "podman:c1");
    let mut running = Running::start(podman.titan(&desk, &map).arg("1000"));
    running.wait_for("task 1 started");
    Podman::signal(&running, Signal::KILL);
    running.wait();
    cancel(&podman, &desk);
    assert_no_process_is_left(&podman, "c1");
}

/// A task whose container prints a line when it is up and for each SIGTERM, and never exits.
fn container_task() -> String {
    let script = "trap \"echo TERM\" TERM; echo up; while :; do sleep 1000 & wait; done";
    format!("podman run --rm --name X {} sh -c '{script}' {{}}", Podman::IMAGE)
}

/// Starts [`container_task`], and waits until its container runs.
fn start_container_task(podman: &Podman, desk: &Desk, options: &[&str]) -> Running {
    let mut titan = podman.titan(desk, &["map", "--kill-after", "100ms"]);
    let running = Running::start(titan.args(options).args(["-s", &(container_task() + " >up"), ":::", "1"]));
    wait_until(PATIENCE, "the container runs", || desk.path("up").metadata().is_ok_and(|file| file.len() > 0));
    running
}

#[test]
fn the_container_of_a_task_that_times_out_is_removed_before_the_retry() {
    let Some(podman) = Podman::start() else { return };
    let desk = Desk::new();
    let script = format!("[ $TITAN_ATTEMPT = 2 ] && exec podman ps --all --quiet; {} >up", container_task());
    let map = ["map", "--timeout", "10s", "--retries", "1", "-s", &script, ":::", "1"];
    let outcome = Running::start(&mut podman.titan(&desk, &map)).wait().expect(0);
    outcome.says("timed out after 10s (attempt 1 of 2)");
    assert_eq!(desk.text("up"), "up\nTERM\n");
    assert_eq!(outcome.text(), "", "the retry sees a container");
}

#[test]
fn the_container_of_a_task_is_removed_however_the_batch_stops() {
    let Some(podman) = Podman::start() else { return };
    let desk = Desk::new();
    let running = start_container_task(&podman, &desk, &[]);
    Podman::signal(&running, Signal::INT);
    running.wait().expect(130);
    assert_eq!(podman.containers(), "", "after Ctrl-C");

    let desk = Desk::new();
    let running = start_container_task(&podman, &desk, &[]);
    cancel(&podman, &desk);
    running.wait();
    assert_eq!(podman.containers(), "", "after titan cancel");

    let desk = Desk::new();
    let running = start_container_task(&podman, &desk, &["--lease", "0"]);
    Podman::signal(&running, Signal::KILL);
    wait_until(PATIENCE, "the agent has removed the container", || podman.containers().is_empty());

    let desk = Desk::new();
    let _running = start_container_task(&podman, &desk, &[]);
    let id = podman.podman(&["ps", "--quiet"]);
    desk.agents().into_iter().for_each(|agent| send_signal(agent, Signal::KILL));
    // The task runs again, in another container.
    let is_removed = || !podman.podman(&["ps", "--all", "--quiet"]).contains(&id);
    wait_until(PATIENCE, "the watcher has removed the container", is_removed);
}

#[test]
fn a_missing_container_is_reported_with_the_error_of_podman() {
    let Some(podman) = Podman::start() else { return };
    let desk = Desk::new();
    write_cluster_file(&desk, "podman:c1");
    let map = ["map", "--cluster", "cluster.toml", "echo", ":::", "1"];
    let outcome = Running::start(&mut podman.titan(&desk, &map)).wait().expect(3);
    outcome.says("no such container").says("check that 'podman exec -i c1 sh' ").never_says("startup file");
}
