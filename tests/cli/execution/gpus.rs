//! Tests GPU allocation (`--gpus`) and GPU reporting (`titan hosts`) against a fake `nvidia-smi`.
//!
//! The fake reports two GPUs, whose UUIDs start with `GPU-aaaa` and `GPU-bbbb`. A test marks a GPU as busy by writing a
//! line `PREFIX, PID, PROGRAM` to `~/gpu-processes`, and makes one query fail by creating `~/gpu-error`.

use std::fs;

use titan_tests::project_fixtures::NVIDIA_SMI;
use titan_tests::test_env::shell_hosts::{wait_for_started_tasks, wait_for_status};
use titan_tests::test_env::{TestEnv, TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::wait_until;

/// Prefix for a shell command that puts the fake `nvidia-smi` on the command's `PATH`.
const WITH_FAKE_GPUS: &str = "PATH=$PWD/bin:$PATH";

/// Barrier size for [`assigned_devices`] that forces all four tasks to run concurrently.
const FULL_BARRIER: usize = 4;
/// Barrier size for [`assigned_devices`] that lets each task finish without waiting for the others.
const NO_BARRIER: usize = 1;

/// Creates an environment with a fake `nvidia-smi` and one host. `host_settings` is appended to the host's TOML table.
fn gpu_env(host_settings: &str) -> TestEnv {
    let env = TestEnv::new();
    env.write("bin/nvidia-smi", NVIDIA_SMI);
    env.run_sh("chmod +x bin/nvidia-smi").assert_exit_code(0);
    env.write_cluster(format!("[[host]]\nname = 'alpha'\ncommand = ['sh']\nslots = 4\n{host_settings}"));
    env
}

/// Runs four tasks and returns their `CUDA_VISIBLE_DEVICES` values, sorted and separated by spaces.
///
/// `env_assignments` sets variables for titan, in the shell's `NAME=VALUE` syntax. Each task blocks until
/// `barrier_size` tasks have started.
fn assigned_devices(env: &TestEnv, env_assignments: &str, options: &str, barrier_size: usize) -> String {
    let start_log = env.path("started");
    let barrier_script =
        format!("echo >> {0}; until test $(wc -l < {0}) -ge {barrier_size}; do sleep 0.05; done", start_log.display());
    let _ = fs::remove_file(start_log);
    let map_command = format!(
        "$titan map --cluster c.toml {options} -n0 -s '{barrier_script}; echo $CUDA_VISIBLE_DEVICES' ::: 1 2 3 4"
    );
    env.run_sh(&format!("{WITH_FAKE_GPUS} {env_assignments} {map_command} | sort | xargs"))
        .assert_exit_code(0)
        .stdout_text()
        .trim()
        .to_owned()
}

/// Starts a batch whose tasks print their GPU, after they have recorded their start and were unblocked.
fn spawn_blocking_batch(env: &TestEnv, values: &str) -> TestProcess {
    let script =
        format!("echo {{}} >>{}; {}; echo $CUDA_VISIBLE_DEVICES", env.path("begun").display(), env.blocking_script());
    TestProcess::spawn(
        &mut env
            .sh_command(&format!("{WITH_FAKE_GPUS} $titan map --cluster c.toml --gpus 1 -s '{script}' ::: {values}")),
    )
}

#[test]
fn two_batches_get_different_gpus() {
    let env = gpu_env("");
    let batches = [spawn_blocking_batch(&env, "a"), spawn_blocking_batch(&env, "b")];
    wait_for_started_tasks(&env, 2);
    env.unblock_tasks();
    let mut devices = batches.map(|batch| batch.wait().assert_exit_code(0).stdout_text());
    devices.sort();
    assert_eq!(devices, ["0\n", "1\n"]);
}

#[test]
fn nested_batch_uses_the_gpu_of_its_task() {
    let env = gpu_env("gpus = [1]");
    let inner = "$titan map --gpus 1 printenv ::: CUDA_VISIBLE_DEVICES";
    let output = env.run_sh(&format!("{WITH_FAKE_GPUS} $titan map --cluster c.toml --gpus 1 -n0 -s \"{inner}\" ::: 1"));
    assert_eq!(output.assert_exit_code(0).stdout_text(), "1\n");
}

#[test]
fn undetected_gpu_is_locked_within_its_slurm_job() {
    let env = gpu_env("gpus = [0]");
    let script = format!("echo {{}} >>{}; {}", env.path("begun").display(), env.blocking_script());
    let spawn_in_job = |job: u32| {
        let job_env = format!("SLURM_JOB_GPUS={}{job}", std::process::id());
        let command = format!("{job_env} $titan map --cluster c.toml --gpus 1 -s '{script}' ::: {job}");
        TestProcess::spawn(&mut env.sh_command(&command))
    };
    let [first, second] = [1, 2].map(spawn_in_job);
    wait_for_started_tasks(&env, 2);
    let mut third = spawn_in_job(1);
    third.wait_for_stderr("GPU 0 is reserved by another batch");
    env.unblock_tasks();
    for batch in [first, second, third] {
        batch.wait().assert_exit_code(0);
    }
}

#[test]
fn task_that_waits_for_a_gpu_is_not_running() {
    let env = gpu_env("");
    // The manager counts two GPUs and assigns both tasks, but their environment allows only one.
    let options = "--cluster c.toml --gpus 1 --env CUDA_VISIBLE_DEVICES=1 -n0";
    let command = format!("{WITH_FAKE_GPUS} $titan map {options} -s '{}' ::: a b", env.blocking_script());
    let batch = TestProcess::spawn(&mut env.sh_command(&command));
    wait_for_status(&env, "one task runs and one waits", |status| {
        status["tasks"]["running"] == 1 && status["tasks"]["scheduled"] == 1
    });
    wait_until(WAIT_TIMEOUT, "the task list agrees", || {
        let tasks = env.run_titan("tasks --json").json_lines();
        ["RUNNING", "SCHEDULED"].iter().all(|state| tasks.iter().any(|task| task["state"] == *state))
    });
    env.unblock_tasks();
    batch.wait().assert_exit_code(0);
}

#[test]
fn failed_query_fails_no_queued_task() {
    let env = gpu_env("");
    let batch = spawn_blocking_batch(&env, "$(seq 8)");
    wait_for_started_tasks(&env, 2);
    // The second query starts only after the agent has handled the failure of the first.
    let error_file = env.home().join("gpu-error");
    for _ in 0..2 {
        fs::write(&error_file, "").unwrap();
        wait_until(WAIT_TIMEOUT, "a query has failed", || !error_file.exists());
    }
    env.unblock_tasks();
    assert_eq!(batch.wait().assert_exit_code(0).stdout_text().lines().count(), 8);
}

#[test]
fn hosts_command_lists_gpus() {
    let env = gpu_env("");
    fs::write(env.home().join("gpu-processes"), "GPU-bbbb, 1, /usr/bin/blender\n").unwrap();
    let table =
        env.run_sh(&format!("{WITH_FAKE_GPUS} $titan hosts --cluster c.toml")).assert_exit_code(0).stdout_text();
    assert!(table.contains("GPUs: 2 x NVIDIA RTX A5000 (24.0 GiB), 1 in use"), "{table}");
    let report = env
        .run_sh(&format!("{WITH_FAKE_GPUS} $titan hosts --cluster c.toml --json"))
        .assert_exit_code(0)
        .single_json_object();
    assert_eq!(report["hosts"][0]["gpus"][1]["in_use"], true);
    // Without the fake `nvidia-smi`, the host has no GPUs, so the line is omitted.
    assert!(!env.run_titan("hosts --cluster c.toml").assert_exit_code(0).stdout_text().contains("GPUs"));
}

#[test]
fn tasks_get_exclusive_or_shared_gpus() {
    let env = gpu_env("");
    assert_eq!(assigned_devices(&env, "", "--gpus 0.5", FULL_BARRIER), "0 0 1 1");
    assert_eq!(assigned_devices(&env, "", "--gpus 2", NO_BARRIER), "0,1 0,1 0,1 0,1");
    // A task fails if it needs more GPUs than the host has: two with the fake `nvidia-smi`, and none without it.
    env.run_sh(&format!("{WITH_FAKE_GPUS} $titan map --cluster c.toml --gpus 3 echo ::: 1"))
        .assert_exit_code(1)
        .assert_stderr_contains("3 GPUs");
    env.run_titan("map --cluster c.toml --gpus 1 echo ::: 1").assert_exit_code(1).assert_stderr_contains("1 GPU");
    env.run_titan("map --gpus 1.5 echo ::: 1").assert_exit_code(2).assert_stderr_contains("a whole number of GPUs");
}

#[test]
fn only_configured_or_inherited_gpus_are_assigned() {
    // The cluster file restricts the host to GPU 1.
    assert_eq!(assigned_devices(&gpu_env("gpus = [1]"), "", "--gpus 1", NO_BARRIER), "1 1 1 1");
    // The inherited variable restricts the host to the GPU whose UUID starts with `GPU-bb`.
    assert_eq!(
        assigned_devices(&gpu_env(""), "CUDA_VISIBLE_DEVICES=GPU-bb", "--gpus 1", NO_BARRIER),
        "GPU-bb GPU-bb GPU-bb GPU-bb"
    );
    // The inherited variable also applies to GPUs that are declared as a custom resource.
    assert_eq!(
        assigned_devices(&gpu_env("resources = { gpu = 2 }"), "CUDA_VISIBLE_DEVICES=1", "--resource gpu=1", NO_BARRIER),
        "1 1 1 1"
    );
}

#[test]
fn task_avoids_or_waits_for_busy_gpu_and_reports_reason() {
    let env = gpu_env("");
    let gpu_processes_file = env.home().join("gpu-processes");
    // GPU 0 is busy, so all tasks use GPU 1.
    fs::write(&gpu_processes_file, "GPU-aaaa, 1, /usr/bin/blender\n").unwrap();
    assert_eq!(assigned_devices(&env, "", "--gpus 1", NO_BARRIER), "1 1 1 1");

    // This task may use only GPU 0, so it waits until that GPU is free.
    let script =
        format!("{WITH_FAKE_GPUS} $titan map --cluster c.toml --gpus 1 --env CUDA_VISIBLE_DEVICES=0 true ::: 1");
    let mut process = TestProcess::spawn(&mut env.sh_command(&script));
    process.wait_for_stderr("a task is waiting for a free GPU: GPU 0 is used by blender");
    fs::write(&gpu_processes_file, "").unwrap();
    process.wait().assert_exit_code(0);

    // Both GPUs are busy, so this task waits, and then uses the first one that becomes free.
    fs::write(&gpu_processes_file, "GPU-aaaa, 1, /usr/bin/blender\nGPU-bbbb, 1, python\n").unwrap();
    let script = format!("{WITH_FAKE_GPUS} $titan map --cluster c.toml --gpus 1 printenv ::: CUDA_VISIBLE_DEVICES");
    let mut process = TestProcess::spawn(&mut env.sh_command(&script));
    process.wait_for_stderr(
        "waiting for a free GPU: on alpha, GPU 0 is used by blender (pid 1), GPU 1 is used by python (pid 1)",
    );
    wait_for_status(&env, "the status names the process that uses the GPU", |status| {
        status.to_string().contains("used by blender")
    });
    fs::write(&gpu_processes_file, "GPU-bbbb, 1, python\n").unwrap();
    assert_eq!(process.wait().assert_exit_code(0).stdout_text(), "0\n");
}

/// A fake `nvidia-smi` for a host that uses Multi-Instance GPU (MIG) partitions.
///
/// GPU 0 has three MIG instances, of which the second is busy. GPU 1 is in MIG mode but has no instances. GPUs 2 and 3
/// are not partitioned.
const NVIDIA_SMI_WITH_MIG: &str = r#"#!/bin/sh
case "$1" in
--query-gpu=index,mig.mode.current) printf '0, Enabled\n1, Enabled\n2, Disabled\n3, [N/A]\n';;
--query-gpu=*) for gpu in 0 1 2 3; do echo "$gpu, GPU-$gpu$gpu, 40960, 9, A100"; done;;
--query-compute-apps=*) echo 'GPU-00, 1, /usr/bin/blender';;
-L) echo 'GPU 0: A100 (UUID: GPU-00)
  MIG 3g.20gb     Device  0: (UUID: MIG-11)
  MIG 1g.5gb      Device  1: (UUID: MIG-22)
  MIG 1g.5gb      Device  2: (UUID: MIG-GPU-00/9/0)'
    for gpu in 1 2 3; do echo "GPU $gpu: A100 (UUID: GPU-$gpu$gpu)"; done;;
'') echo '| MIG devices:                                                                |
|  0    2   0   0  |     11MiB / 19968MiB | 42      0 |  3   0    2    0    0 |
|                  |      0MiB / 32767MiB |           |                       |
|  0    8   0   1  |    700MiB /  4864MiB | 14      0 |  1   0    0    0    0 |
|  0    9   0   2  |      4MiB /  4864MiB | 14      0 |  1   0    0    0    0 |
| Processes:                                                                  |
|    0    8    0          1      C   /usr/bin/blender                  690MiB |';;
esac
"#;

#[test]
fn mig_instances_are_assigned_by_uuid() {
    let mig_env = |host_settings| {
        let env = gpu_env(host_settings);
        env.write("bin/nvidia-smi", NVIDIA_SMI_WITH_MIG);
        env
    };
    let env = mig_env("");
    // The four free devices are the two unpartitioned GPUs and the two idle MIG instances.
    assert_eq!(assigned_devices(&env, "", "--gpus 1", FULL_BARRIER), "2 3 MIG-11 MIG-GPU-00/9/0");
    // A CUDA process can use only one MIG instance, so a task that needs two devices gets the unpartitioned GPUs.
    assert_eq!(assigned_devices(&env, "", "--gpus 2", NO_BARRIER), "2,3 2,3 2,3 2,3");
    let table =
        env.run_sh(&format!("{WITH_FAKE_GPUS} $titan hosts --cluster c.toml")).assert_exit_code(0).stdout_text();
    assert!(table.contains("A100 MIG 3g.20gb (19.5 GiB)") && table.contains("1 in use"), "{table}");

    // The cluster file excludes GPU 2, and `MIG-22` is busy. That leaves `MIG-11`, which the prefix `MIG-1` selects.
    let inherited_devices = "CUDA_VISIBLE_DEVICES=2,MIG-22,MIG-1";
    assert_eq!(
        assigned_devices(&mig_env("gpus = [0]"), inherited_devices, "--gpus 1", NO_BARRIER),
        "MIG-11 MIG-11 MIG-11 MIG-11"
    );
}
