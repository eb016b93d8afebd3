//! Tests for allocations on a real Slurm cluster. Titan requests nodes while tasks are pending, and must release them
//! no matter how it exits.
//!
//! In this file, "job" always means a Slurm job. The nodes are named n1, n2 and so on, and node nK has two cores and K
//! GPUs. The no-op `: {}` in a task script keeps titan from appending the task's value to the script.

use std::collections::BTreeSet;

use titan_prerequisites::require_programs;
use titan_tests::conda_channel::CondaChannel;
use titan_tests::project_fixtures::numpy_wheel_dir;
use titan_tests::slurm_cluster::SlurmCluster;
use titan_tests::test_env::{ProcessOutput, TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::{Signal, wait_until};

const EXIT_TASKS_FAILED: i32 = 1;
const EXIT_USAGE: i32 = 2;
const EXIT_NO_WORKERS: i32 = 3;

#[test]
fn nodes_are_allocated_on_demand_and_released_when_idle() {
    let Some(slurm) = SlurmCluster::start(3) else { return };
    let env = slurm.env();
    let script =
        format!(": {{}}; echo $SLURMD_NODENAME; until test -e {}; do sleep 0.05; done", env.path("go").display());
    let args = ["map", "-v", "--slurm", "-c 2 -N 2 -t 5", "-s", &script, ":::", "1", "2", "3", "4"];
    let mut process = TestProcess::spawn(&mut slurm.titan_command(&args));
    for message in ["task 1 started", "task 2 started", "task 3 started", "task 4 started"] {
        process.wait_for_stderr(message);
    }
    assert_eq!(slurm.jobs().len(), 2, "expected one job per requested node");
    env.write("go", "");
    let nodes: BTreeSet<String> = process.wait().assert_exit_code(0).stdout_text().lines().map(str::to_owned).collect();
    assert_eq!(nodes.len(), 2, "{nodes:?}");
    slurm.wait_for_no_jobs();

    // Tasks run in titan's working directory, because Slurm clusters have a shared file system.
    env.write("some.txt", "shared\n");
    let output =
        TestProcess::spawn(&mut slurm.titan_command(&["map", "--slurm", "--mem=300M", "cat", "{}", ":::", "some.txt"]))
            .wait();
    assert_eq!(output.assert_exit_code(0).stdout_text(), "shared\n");

    // Without options, `--slurm` uses the nodes of the job that titan runs in.
    let stdout = slurm
        .run_sh("salloc --quiet -N2 -c2 $titan map --slurm -k -s 'echo {} $SLURMD_NODENAME' ::: 1 2 3 4")
        .stdout_text();
    assert_eq!(stdout.lines().count(), 4, "{stdout}");
    assert!(stdout.lines().all(|line| line.contains(" n")), "each line must contain a node name: {stdout}");

    // A Slurm entry in the cluster file (named `pool` here) releases its idle nodes while other hosts are still running
    // tasks.
    let cluster_file =
        "[[host]]\nname = \"pool\"\nslurm = \"-c 1\"\nnodes = 2\nidle = \"100ms\"\n[[host]]\nlocal = true\nslots = 1\n";
    env.write("c.toml", cluster_file);
    // Tasks block on the local host only, so the pool is needed first and idle later.
    let script = format!(": {{}}; test $TITAN_HOST != localhost || {}", env.blocking_script());
    let args = ["map", "-v", "--cluster", "c.toml", "-s", &script, ":::", "1", "2", "3", "4", "5"];
    let mut process = TestProcess::spawn(&mut slurm.titan_command(&args));
    process.wait_for_stderr(" started on pool-");
    slurm.wait_for_no_jobs();
    env.unblock_tasks();
    process.wait().assert_exit_code(0);
}

#[test]
fn queue_is_empty_after_sigterm_or_sigkill() {
    let Some(slurm) = SlurmCluster::start(1) else { return };
    let env = slurm.env();
    let args = ["map", "--slurm=-c 2", "-v", "-s", "sleep 1000", ":::", "1", "2", "3"];
    for signal in [Signal::TERM, Signal::KILL] {
        // The first batch occupies the only node, so the second batch's job stays pending.
        let mut running_batch = TestProcess::spawn(&mut slurm.titan_command(&args));
        running_batch.wait_for_stderr("task 1 started");
        let mut pending_batch = TestProcess::spawn(&mut slurm.titan_command(&args));
        pending_batch.wait_for_stderr("slurm: pending in the Slurm queue (Resources)");
        assert_eq!(slurm.jobs().len(), 2);
        for mut process in [pending_batch, running_batch] {
            process.send_signal(signal);
            process.wait();
        }
        slurm.wait_for_no_jobs();
        wait_until(WAIT_TIMEOUT, "all agents have exited", || env.agent_pids().is_empty());
    }
    let output = TestProcess::spawn(&mut slurm.titan_command(&["map", "--slurm=-p none", "echo", ":::", "1"])).wait();
    output.assert_exit_code(EXIT_NO_WORKERS).assert_stderr_contains("Invalid partition name specified");
}

#[test]
fn resume_after_sigkill_does_not_wait_for_lease() {
    let Some(slurm) = SlurmCluster::start(2) else { return };
    let env = slurm.env();
    let script = format!("echo {{}}; until test -e {}; do sleep 0.05; done", env.path("go").display());
    let args = ["map", "-v", "--slurm=-c 2 -N 2", "-s", &script, ":::", "1", "2", "3", "4"];
    let mut process = TestProcess::spawn(&mut slurm.titan_command(&args));
    process.wait_for_stderr_count(4, " started on ");
    process.send_signal(Signal::KILL);
    process.wait();
    env.write("go", "");
    let output = TestProcess::spawn(&mut slurm.titan_command(&["resume"])).wait().assert_exit_code(0);
    assert!(!output.stderr.contains("must not run twice"), "{}", output.stderr);
    assert_eq!(output.stdout_text().lines().collect::<BTreeSet<_>>().len(), 4);
    slurm.wait_for_no_jobs();
}

#[test]
fn rows_that_exceed_the_allocations_fail_alone() {
    let Some(slurm) = SlurmCluster::start(2) else { return };
    let map = "$titan map --slurm='-N2 --mem=300 -t 10' --memory {1} --timeout {2} echo ::: 20G 50M 50M :::+ 1m 1h 1m";
    let output = slurm.run_sh(map).assert_exit_code(EXIT_TASKS_FAILED);
    output.assert_stderr_contains("300 MiB of memory").assert_stderr_contains("time limit (-t 10)");
    assert_eq!(output.stdout_text(), "50M 1m\n");
}

#[test]
fn tasks_use_allocated_resources_and_survive_node_loss() {
    let Some(slurm) = SlurmCluster::start(2) else { return };
    let env = slurm.env();
    let memory_output = slurm
        .run_titan(&["map", "--slurm=--mem=300", "--memory", "20G", "echo", ":::", "1"])
        .assert_exit_code(EXIT_TASKS_FAILED);
    assert!(memory_output.stderr.contains("300 MiB of memory"), "{}", memory_output.stderr);
    let timeout_output =
        slurm.run_titan(&["map", "--slurm=-t 10", "--timeout", "1h", "echo", ":::", "1"]).assert_exit_code(EXIT_USAGE);
    assert!(
        timeout_output.stderr.contains("must be shorter than the allocation's time limit (-t 10)"),
        "{}",
        timeout_output.stderr
    );
    let dry_run_output =
        slurm.run_titan(&["map", "--dry-run", "--slurm=-c 2 -t 1h", "echo", ":::", "1"]).assert_exit_code(0);
    assert!(
        dry_run_output.stderr.contains("srun -u -N1 -n1 '--job-name=titan-ID' '--cpus-per-task=2' '--time=60' /bin/sh"),
        "{}",
        dry_run_output.stderr
    );

    // Inside a job, a bare `--slurm` uses that job's GPUs, while `--slurm=OPTIONS` submits a separate job.
    let job_script = "$titan map --slurm --resource gpu=1 -s 'echo {} $CUDA_VISIBLE_DEVICES' ::: 1 && $titan map --slurm='-w n1' echo ::: 2";
    env.write("inside.sh", job_script);
    assert_eq!(
        slurm.run_sh("salloc --quiet -w n2 -c1 --gres=gpu:2 sh inside.sh").assert_exit_code(0).stdout_text(),
        "1 0\n2\n"
    );

    // Occupy the first GPU of n2 with another job.
    let mut gpu_holder = TestProcess::spawn(&mut slurm.titan_command(&[
        "map",
        "--slurm=-w n2 --gres=gpu:1",
        "-v",
        "sleep",
        ":::",
        "1000",
    ]));
    gpu_holder.wait_for_stderr("task 1 started");
    // The task prints its GPU's device number on the node, then the GPU's index among those that titan can use.
    let script = "echo $CUDA_VISIBLE_DEVICES $TITAN_RESOURCE_GPU; : {}";
    let gpu_output = slurm
        .run_titan(&["map", "--slurm=-w n2 --gres=gpu:1", "--resource", "gpu=1", "-s", script, ":::", "1"])
        .assert_exit_code(0);
    assert_eq!(gpu_output.stdout_text(), "1 0\n", "the task must use device 1, the only GPU of its job");
    gpu_holder.send_signal(Signal::TERM);
    gpu_holder.wait();

    // When a node goes down, its tasks are retried on another node.
    let script = format!("{}; echo {{}}", env.blocking_script());
    let args = ["map", "-v", "--slurm=-c 2 -N 2", "--retries", "1", "-s", &script, ":::", "1", "2", "3", "4"];
    let mut process = TestProcess::spawn(&mut slurm.titan_command(&args));
    process.wait_for_stderr_count(4, " started on ");
    slurm.run_as_admin("scontrol update nodename=n1 state=down reason=test");
    process.wait_for_stderr("worker lost: ");
    env.unblock_tasks();
    let output = process.wait().assert_exit_code(0);
    assert_eq!(output.stdout_text().lines().collect::<BTreeSet<_>>().len(), 4);
    slurm.wait_for_no_jobs();
}

#[test]
fn synced_project_runs_in_venv_and_supports_fetch() {
    let Some(wheel_dir) = numpy_wheel_dir() else { return };
    if !require_programs(&["uv"]) {
        return;
    }
    let Some(slurm) = SlurmCluster::start(2) else { return };
    let env = slurm.env();
    env.write("requirements.txt", "numpy\n");
    env.write("uv.toml", format!("no-index = true\nfind-links = ['{}']\n", wheel_dir.display()));
    env.write(
        "train.py",
        "import numpy, sys\nopen(f'{sys.argv[1]}.txt', 'w').write(str(numpy.arange(3)))\nsys.exit(int(sys.argv[1]))",
    );
    // Restrict `PATH` to the system's Python, because the wheel is built for that interpreter.
    env.write("c.toml", "[[host]]\nname = 'pool'\nslurm = '-c 1'\nnodes = 2\nsetup = 'PATH=/usr/bin:/bin'");
    slurm
        .run_titan(&["map", "--cluster", "c.toml", "--sync", "--venv", "python", "train.py", ":::", "0", "1"])
        .assert_exit_code(EXIT_TASKS_FAILED)
        .assert_stderr_count(1, "installing");
    assert_eq!(env.read_text("0.txt"), "[0 1 2]");
    // The second task failed, so its file arrives only with `titan fetch`, in the directory `BATCH_ID-2`.
    slurm.run_titan(&["fetch", "map"]).assert_exit_code(0);
    assert_eq!(env.run_sh("cat ./*-2/1.txt").stdout_text(), "[0 1 2]");
    slurm
        .run_titan(&["map", "--slurm=-c 1", "--gpus", "1", "echo", ":::", "1"])
        .assert_exit_code(EXIT_USAGE)
        .assert_stderr_contains("add --gres=gpu:1");
    slurm.wait_for_no_jobs();
}

#[test]
fn nodes_use_conda_environment_that_is_installed_once() {
    let Some(slurm) = SlurmCluster::start(2) else { return };
    let home = slurm.env().home();
    let Some(channel) = CondaChannel::replace_conda_forge(&home, &home.join("channels")) else { return };
    channel.add_program("greet 1", &[]);
    let args = ["map", "--slurm=-c 1 -N 2", "--conda", "greet", "-n0", "greet", ":::", "1", "2", "3"];
    let output = slurm.run_titan(&args).assert_exit_code(0);
    assert_eq!(output.assert_stderr_count(1, "installing").stdout_text(), "greet 1\n".repeat(3));
    slurm.wait_for_no_jobs();
}

#[test]
fn checkpoint_is_saved_before_time_limit() {
    let Some(slurm) = SlurmCluster::start(1) else { return };
    // The first attempt saves its state on SIGTERM. The second attempt prints that state.
    let script = ": {}; cat state && exit; trap 'echo saved > state; exit 1' TERM; while :; do sleep 0.1; done";
    let mut command =
        slurm.titan_command(&["map", "--slurm=-c 1 -t 1", "--checkpoint", "state", "-s", script, ":::", "1"]);
    // This blocks until the one-minute allocation is about to expire.
    let output = ProcessOutput::from(command.output().unwrap()).assert_exit_code(0);
    assert_eq!(output.assert_stderr_contains("the allocation is about to expire").stdout_text(), "saved\n");
    slurm.wait_for_no_jobs();
}

#[test]
fn checkpoint_is_saved_when_job_is_cancelled() {
    let Some(slurm) = SlurmCluster::start(1) else { return };
    let started_marker = slurm.env().path("started");
    // Slurm signals `sleep` before the shell. Without the loop, the shell could exit with 0 in between.
    let script = format!(
        ": {{}}; cat state && exit; trap 'sleep 1; echo saved > state; exit 143' TERM; touch {}; \
         while :; do sleep 600 & wait; done",
        started_marker.display()
    );
    let args = ["map", "--slurm=-c 1", "--checkpoint", "state", "-s", &script, ":::", "1"];
    let process = TestProcess::spawn(&mut slurm.titan_command(&args));
    wait_until(WAIT_TIMEOUT, "the task has started", || started_marker.exists());
    slurm.run_as_admin("scancel $(squeue -h -o %i)");
    assert_eq!(process.wait().assert_exit_code(0).stdout_text(), "saved\n");
    slurm.wait_for_no_jobs();
}
