//! Tests for containers, both as hosts and as processes started by tasks. They use real Kubernetes and podman.

use std::fs;

use titan_tests::kubernetes_cluster::KubernetesCluster;
use titan_tests::local_comparison::assert_matches_local_run;
use titan_tests::podman::Podman;
use titan_tests::test_env::process::send_signal;
use titan_tests::test_env::{TestEnv, TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::wait::poll_until;
use titan_tests::testbed::{Signal, wait_until};

const EXIT_NO_WORKERS: i32 = 3;
const EXIT_SIGINT: i32 = 130;

/// Writes a `cluster.toml` whose only host is `container`.
fn write_cluster_file(env: &TestEnv, container: &str) {
    env.write("cluster.toml", format!("[[host]]\ncontainer = \"{container}\"\n"));
}

#[test]
fn existing_pod_runs_commands() {
    let Some(kubernetes) = KubernetesCluster::start() else { return };
    let image = KubernetesCluster::IMAGE;
    kubernetes.apply(&format!(
        "apiVersion: v1\nkind: Pod\nmetadata: {{name: pod-1}}\nspec: {{containers: [{{name: box, image: '{image}'}}]}}"
    ));
    kubernetes.kubectl(&["wait", "--for=condition=Ready", "--timeout=60s", "pod/pod-1"]);
    let env = TestEnv::new();
    write_cluster_file(&env, "kubectl:pod-1");
    let args = ["map", "--cluster", "cluster.toml", "-k", "-s", "echo {} $(hostname)", ":::", "a", "b"];
    let output = TestProcess::spawn(&mut kubernetes.titan_command(&env, &args)).wait().assert_exit_code(0);
    assert_eq!(output.stdout_text(), "a pod-1\nb pod-1\n");

    // The same command fails with the credentials of the user alice, who has no permissions.
    let mut alice_command = kubernetes.titan_command(&env, &args);
    let output = TestProcess::spawn(alice_command.env("KUBECONFIG", kubernetes.user_kubeconfig())).wait();
    output
        .assert_stderr_contains("User \"alice\" cannot")
        .assert_stderr_contains("check that 'kubectl exec -i pod-1 -- sh' ");
}

#[test]
fn podman_container_results_match_local_run() {
    let Some(podman) = Podman::start() else { return };
    podman.start_container("c1");
    let env = TestEnv::new();
    env.write("c.toml", "[[host]]\ncontainer = 'podman:c1'");
    let run_titan = |args: &[&str]| TestProcess::spawn(&mut podman.titan_command(&env, args)).wait();
    assert_matches_local_run(&env.path(""), "--cluster=c.toml", run_titan);
}

#[test]
fn custom_command_host_runs_tasks_in_its_shell() {
    let Some(podman) = Podman::start() else { return };
    podman.start_container("c2");
    let env = TestEnv::new();
    env.write("c.toml", "[[host]]\ncommand = ['podman', 'exec', '-i', '--env', 'LANG=C.UTF-8', 'c2', 'sh']");
    let args = ["map", "--cluster=c.toml", "-s", "echo {} $TITAN_HOST $LANG", ":::", "a"];
    assert_eq!(
        TestProcess::spawn(&mut podman.titan_command(&env, &args)).wait().assert_exit_code(0).stdout_text(),
        "a c2 C.UTF-8\n"
    );
}

/// Runs `titan cancel` on the only batch in `env`.
#[track_caller]
fn cancel_only_batch(podman: &Podman, env: &TestEnv) {
    let mut batch_dirs = fs::read_dir(env.batches_dir()).unwrap().flatten().filter(|entry| entry.path().is_dir());
    TestProcess::spawn(podman.titan_command(env, &["cancel"]).arg(batch_dirs.next().unwrap().file_name()))
        .wait()
        .assert_exit_code(0);
}

/// Waits until titan's processes have exited and been reaped, so that the container has only PID 1 (`sleep`) and the
/// `ps` command itself. Panics on timeout.
#[track_caller]
fn assert_no_leftover_processes(podman: &Podman, container: &str) {
    let mut ps_output = String::new();
    let is_clean = poll_until(WAIT_TIMEOUT, || {
        ps_output = podman.run_podman(&["exec", container, "ps", "-o", "stat,comm"]);
        ps_output.lines().skip(1).filter_map(|line| line.split_whitespace().nth(1)).eq(["sleep", "ps"])
    });
    assert!(is_clean, "{ps_output}");
}

#[test]
fn batch_leaves_no_zombies_in_container_without_init() {
    let Some(podman) = Podman::start() else { return };
    podman.start_container("c1");
    let env = TestEnv::new();
    write_cluster_file(&env, "podman:c1");
    let args = ["map", "-v", "--cluster", "cluster.toml", "-s", "sleep 1000 & sleep {}", ":::"];
    TestProcess::spawn(podman.titan_command(&env, &args).arg("0")).wait().assert_exit_code(0);
    assert_no_leftover_processes(&podman, "c1");

    // Killing titan leaves the agent running until `titan cancel` reconnects and stops it.
    let env = TestEnv::new();
    write_cluster_file(&env, "podman:c1");
    let mut process = TestProcess::spawn(podman.titan_command(&env, &args).arg("1000"));
    process.wait_for_stderr("task 1 started");
    Podman::send_signal_to_program(&process, Signal::KILL);
    process.wait();
    cancel_only_batch(&podman, &env);
    assert_no_leftover_processes(&podman, "c1");
}

/// Returns a task script that runs a container. The container prints a line at startup and on each SIGTERM, and never
/// exits.
fn container_task_script() -> String {
    let script = "trap \"echo TERM\" TERM; echo up; while :; do sleep 1000 & wait; done";
    format!("podman run --rm --name X {} sh -c '{script}' {{}}", Podman::IMAGE)
}

/// Starts a batch that runs [`container_task_script`], and waits until the container has printed its first line to the
/// file `up`.
fn spawn_container_task(podman: &Podman, env: &TestEnv, extra_args: &[&str]) -> TestProcess {
    let mut command = podman.titan_command(env, &["map", "--kill-after", "100ms"]);
    let process =
        TestProcess::spawn(command.args(extra_args).args(["-s", &(container_task_script() + " >up"), ":::", "1"]));
    wait_until(WAIT_TIMEOUT, "the container is running", || {
        env.path("up").metadata().is_ok_and(|metadata| metadata.len() > 0)
    });
    process
}

#[test]
fn timed_out_task_container_is_removed_before_retry() {
    let Some(podman) = Podman::start() else { return };
    let env = TestEnv::new();
    // The first attempt starts a container and times out. The second attempt lists all containers.
    let script = format!("[ $TITAN_ATTEMPT = 2 ] && exec podman ps --all --quiet; {} >up", container_task_script());
    let args = ["map", "--timeout", "10s", "--retries", "1", "-s", &script, ":::", "1"];
    let output = TestProcess::spawn(&mut podman.titan_command(&env, &args)).wait().assert_exit_code(0);
    output.assert_stderr_contains("timed out after 10s (attempt 1 of 2)");
    assert_eq!(env.read_text("up"), "up\nTERM\n");
    assert_eq!(output.stdout_text(), "", "the container still existed during the retry");
}

#[test]
fn task_container_is_removed_on_interrupt_cancel_or_kill() {
    let Some(podman) = Podman::start() else { return };
    let env = TestEnv::new();
    let process = spawn_container_task(&podman, &env, &[]);
    Podman::send_signal_to_program(&process, Signal::INT);
    process.wait().assert_exit_code(EXIT_SIGINT);
    assert_eq!(podman.list_containers(), "", "after Ctrl-C");

    let env = TestEnv::new();
    let process = spawn_container_task(&podman, &env, &[]);
    cancel_only_batch(&podman, &env);
    process.wait();
    assert_eq!(podman.list_containers(), "", "after titan cancel");

    // With `--lease 0`, the agent stops its tasks as soon as it loses the connection to titan.
    let env = TestEnv::new();
    let process = spawn_container_task(&podman, &env, &["--lease", "0"]);
    Podman::send_signal_to_program(&process, Signal::KILL);
    wait_until(WAIT_TIMEOUT, "the agent has removed the container", || podman.list_containers().is_empty());

    // If the agent is killed, its parent process (the watcher) cleans up after it.
    let env = TestEnv::new();
    let _process = spawn_container_task(&podman, &env, &[]);
    let container_id = podman.run_podman(&["ps", "--quiet"]);
    for pid in env.agent_pids() {
        send_signal(pid, Signal::KILL);
    }
    // Titan retries the task in a new container, so check only for the original container.
    let is_removed = || !podman.run_podman(&["ps", "--all", "--quiet"]).contains(&container_id);
    wait_until(WAIT_TIMEOUT, "the watcher has removed the container", is_removed);
}

#[test]
fn missing_container_reports_podman_error() {
    let Some(podman) = Podman::start() else { return };
    let env = TestEnv::new();
    write_cluster_file(&env, "podman:c1");
    let args = ["map", "--cluster", "cluster.toml", "echo", ":::", "1"];
    let output = TestProcess::spawn(&mut podman.titan_command(&env, &args)).wait().assert_exit_code(EXIT_NO_WORKERS);
    output
        .assert_stderr_contains("no such container")
        .assert_stderr_contains("check that 'podman exec -i c1 sh' ")
        .assert_stderr_excludes("startup file");
}
