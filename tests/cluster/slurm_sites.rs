//! Tests for the Slurm options, environment variables and policies that vary between sites (Slurm installations).
//!
//! In this file, "job" always means a Slurm job, and the "enclosing job" is the one in which titan itself runs. The
//! nodes are named n1, n2 and so on, and node nK has two cores and K GPUs.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt;

use titan_tests::slurm_cluster::SlurmCluster;
use titan_tests::test_env::{ProcessOutput, TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::{Signal, wait_until};

const EXIT_NO_WORKERS: i32 = 3;

/// Returns a task script that waits until `task_count` tasks have started, then prints `text`. Also resets the
/// directory in which the tasks record their start.
fn barrier_script(slurm: &SlurmCluster, task_count: usize, text: &str) -> String {
    slurm.run_sh("rm -rf started; mkdir started").assert_exit_code(0);
    format!("touch started/{{}}; until test $(ls started | wc -l) -ge {task_count}; do sleep 0.05; done; echo {text}")
}

/// Asserts that the command succeeded, and returns the distinct lines of its stdout.
fn unique_stdout_lines(output: ProcessOutput) -> BTreeSet<String> {
    output.assert_exit_code(0).stdout_text().lines().map(str::to_owned).collect()
}

/// Submits `script` with sbatch, waits for the job, and returns its exit code and output. In the script, `$titan` is
/// the path of the titan executable.
fn run_sbatch(slurm: &SlurmCluster, sbatch_options: &str, script: &str) -> ProcessOutput {
    slurm
        .env()
        .write("job.sh", format!("#!/bin/sh\ntitan={}\n{script}\n", slurm.run_sh("printf $titan").stdout_text()));
    slurm.run_sh(&format!(
        "sbatch -Q -W -o out -e err {sbatch_options} job.sh; code=$?; cat out; cat err >&2; exit $code"
    ))
}

#[test]
fn job_is_found_despite_hidden_partition_and_squeue_filters() {
    let Some(slurm) = SlurmCluster::start(1) else { return };
    let spawn_batch = || {
        let script = format!("{}; echo {{}}", slurm.env().blocking_script());
        let mut command =
            slurm.titan_command(&["map", "-v", "--slurm=-p hidden -c 2 -t UNLIMITED", "-s", &script, ":::", "1"]);
        TestProcess::spawn(
            command.env("SQUEUE_PARTITION", "batch").env("SQUEUE_STATES", "CD").env("SLURM_LABELIO", "1"),
        )
    };
    let mut running_batch = spawn_batch();
    running_batch.wait_for_stderr("task 1 started");
    let mut pending_batch = spawn_batch();
    pending_batch.wait_for_stderr("pending in the Slurm queue (Resources)");
    slurm.env().unblock_tasks();
    assert_eq!(
        [running_batch, pending_batch].map(|process| process.wait().assert_exit_code(0).stdout_text()),
        ["1\n", "1\n"]
    );
    slurm.wait_for_no_jobs();
}

#[test]
fn detach_returns_while_job_is_pending() {
    let Some(slurm) = SlurmCluster::start(1) else { return };
    slurm.run_as_admin("scontrol update PartitionName=batch State=DOWN");
    slurm.run_titan(&["map", "--detach", "--slurm=-c 1", "echo", ":::", "1"]).assert_exit_code(0);
    assert!(slurm.run_titan(&["status"]).stdout_text().contains("pending in the Slurm queue (PartitionDown)"));
    slurm.run_as_admin("scontrol update PartitionName=batch State=UP");
    assert_eq!(slurm.run_titan(&["attach"]).assert_exit_code(0).stdout_text(), "1\n");
    slurm.wait_for_no_jobs();
}

#[test]
fn exclusive_and_multi_node_options_are_honored() {
    let Some(slurm) = SlurmCluster::start(3) else { return };
    let script = barrier_script(&slurm, 2, "$(nproc)");
    assert_eq!(
        unique_stdout_lines(slurm.run_titan(&["map", "--slurm=--exclusive", "-s", &script, ":::", "1", "2"])),
        ["2".into()].into()
    );

    let script = barrier_script(&slurm, 2, "$SLURMD_NODENAME");
    let output =
        slurm.run_titan(&["map", "--slurm=-w n[2-3] -N 1-2 -c 1 -p hidden -t 0", "-s", &script, ":::", "1", "2"]);
    assert_eq!(unique_stdout_lines(output), ["n2".into(), "n3".into()].into());

    // No node has four GPUs, so the tasks can run concurrently only if they use both nodes.
    let script = barrier_script(&slurm, 4, "$SLURMD_NODENAME $CUDA_VISIBLE_DEVICES");
    let output =
        slurm.run_titan(&["map", "--slurm=-N 2 -c 2 --gpus=4", "--gpus=1", "-s", &script, ":::", "1", "2", "3", "4"]);
    assert_eq!(unique_stdout_lines(output).len(), 4);
    slurm.wait_for_no_jobs();
}

#[test]
fn tasks_use_all_gpus_of_enclosing_job() {
    let Some(slurm) = SlurmCluster::start(3) else { return };
    for (sbatch_options, gpu_count) in
        [("-N2 --ntasks-per-node=2 --gpus=4", 4), ("-c2 --gpus=2", 2), ("-w n2 -n2 --gpus-per-task=1", 2)]
    {
        for gpu_arg in ["--gpus 1", "--resource gpu=1"] {
            let script = barrier_script(&slurm, gpu_count, "$SLURMD_NODENAME $CUDA_VISIBLE_DEVICES");
            let job_script = format!("$titan map --slurm -j4 {gpu_arg} -s '{script}' ::: $(seq {gpu_count})");
            assert_eq!(
                unique_stdout_lines(run_sbatch(&slurm, sbatch_options, &job_script)).len(),
                gpu_count,
                "{sbatch_options} {gpu_arg}"
            );
        }
    }
}

#[test]
fn tasks_inherit_cores_and_environment_of_enclosing_job() {
    let Some(slurm) = SlurmCluster::start(1) else { return };
    // In Slurm 23.11 and later, srun reads the job's `--cpus-per-task` from the environment.
    let script = barrier_script(&slurm, 2, "$(nproc)");
    let job_script = format!("SRUN_CPUS_PER_TASK=1 $titan map --slurm -s '{script}' ::: 1 2");
    assert_eq!(unique_stdout_lines(run_sbatch(&slurm, "-n2 -c1", &job_script)), ["2".into()].into());

    let job_script = "MARK=set $titan map --slurm -s 'echo {} $MARK $SLURM_ARRAY_TASK_ID' ::: 1";
    assert_eq!(
        run_sbatch(&slurm, "--export=NONE --array=7", job_script).assert_exit_code(0).stdout_text(),
        "1 set 7\n"
    );
}

#[test]
fn only_first_srun_process_runs_batch() {
    let Some(slurm) = SlurmCluster::start(2) else { return };
    let script = barrier_script(&slurm, 2, "{} $SLURMD_NODENAME");
    let output = slurm.run_sh(&format!("srun -N2 $titan map --slurm -s '{script}' ::: 1 2")).assert_exit_code(0);
    assert_eq!(output.assert_stderr_count(1, "only the first runs the batch").stdout_text().lines().count(), 2);
    assert_eq!(
        slurm
            .run_sh("srun -N2 $titan map echo ::: 1")
            .assert_exit_code(0)
            .assert_stderr_contains("add --slurm")
            .stdout_text(),
        "1\n"
    );
    // If srun starts a wrapper script instead of titan itself, every process runs its own batch.
    let per_process_output = slurm.run_sh("srun -N2 sh -c '$titan map echo ::: $SLURM_PROCID; true'");
    assert_eq!(unique_stdout_lines(per_process_output), ["0".into(), "1".into()].into());
}

#[test]
fn batch_fails_if_task_timeout_exceeds_time_limit() {
    let Some(slurm) = SlurmCluster::start(1) else { return };
    let expected_error = "too little time left for any pending task";
    run_sbatch(&slurm, "-t 5", "$titan map --slurm --timeout 1h echo ::: 1")
        .assert_exit_code(EXIT_NO_WORKERS)
        .assert_stderr_contains(expected_error);
    // The `hidden` partition has no time limit.
    assert_eq!(run_sbatch(&slurm, "-p hidden", "$titan resume").assert_exit_code(0).stdout_text(), "1\n");
    // The default partition limits a job to ten minutes unless the job requests another limit.
    slurm
        .run_titan(&["map", "--slurm=-c 1", "--timeout", "1h", "echo", ":::", "1"])
        .assert_exit_code(EXIT_NO_WORKERS)
        .assert_stderr_contains(expected_error);
    slurm.wait_for_no_jobs();
}

#[test]
fn submission_waits_for_job_submit_limit() {
    let Some(slurm) = SlurmCluster::start(1) else { return };
    // Real submit limits require Slurm's accounting database, so a wrapper around srun simulates one. The wrapper
    // rejects all jobs until `unblock_tasks` creates the file at `gate_path`.
    let srun_wrapper = format!(
        "#!/bin/sh\ntest -e {} && PATH=${{PATH#*:}} exec srun \"$@\"\necho 'srun: error: QOSMaxSubmitJobPerUserLimit\n\
         srun: error: Unable to allocate resources: Job violates accounting/QOS policy (job submit limit)' >&2; exit 1",
        slurm.env().gate_path().display()
    );
    fs::set_permissions(slurm.env().write("bin/srun", srun_wrapper), fs::Permissions::from_mode(0o755)).unwrap();
    let mut process =
        TestProcess::spawn(slurm.command("sh").args(["-c", "PATH=$PWD/bin:$PATH $titan map --slurm=-c1 echo ::: 1"]));
    process.wait_for_stderr("waiting until Slurm accepts another job (QOSMaxSubmitJobPerUserLimit)");
    slurm.env().unblock_tasks();
    assert_eq!(process.wait().assert_exit_code(0).stdout_text(), "1\n");
}

#[test]
fn suspended_job_keeps_allocation_and_pauses_task_timeout() {
    let Some(slurm) = SlurmCluster::start(1) else { return };
    slurm.env().write("c.toml", "[[host]]\nslurm = '-c 1'\n[scheduler]\nheartbeat = '1s'\nunhealthy_after = '9s'");
    let script = format!("echo {{}} $TITAN_ATTEMPT; {}", slurm.env().blocking_script());
    let mut process = TestProcess::spawn(&mut slurm.titan_command(&[
        "map",
        "-v",
        "--cluster=c.toml",
        "--timeout=8s",
        "-s",
        &script,
        ":::",
        "1",
    ]));
    process.wait_for_stderr("task 1 started");
    slurm.run_as_admin("scontrol suspend $(squeue -h -o %i)");
    process.wait_for_stderr("no heartbeat");
    slurm.run_as_admin("scontrol resume $(squeue -h -o %i)");
    process.wait_for_stderr("responding again");
    slurm.env().unblock_tasks();
    assert_eq!(process.wait().assert_exit_code(0).stdout_text(), "1 1\n");
}

#[test]
fn sbatch_only_site_uses_jobs_that_exit_with_titan() {
    let Some(slurm) = SlurmCluster::start(1) else { return };
    // The test cluster refuses jobs with this comment unless they are submitted with sbatch.
    let slurm_arg = "--slurm=-c 2 --comment=batch-only";
    let script = barrier_script(&slurm, 2, "{}");
    assert_eq!(unique_stdout_lines(slurm.run_titan(&["map", slurm_arg, "-s", &script, ":::", "1", "2"])).len(), 2);
    slurm.wait_for_no_jobs();
    for signal in [Signal::INT, Signal::KILL] {
        let spawn_batch =
            || TestProcess::spawn(&mut slurm.titan_command(&["map", "-v", slurm_arg, "sleep", ":::", "1000"]));
        let mut running_batch = spawn_batch();
        running_batch.wait_for_stderr("task 1 started");
        let mut pending_batch = spawn_batch();
        pending_batch.wait_for_stderr("pending in the Slurm queue");
        for mut process in [pending_batch, running_batch] {
            process.send_signal(signal);
            process.wait();
        }
        slurm.wait_for_no_jobs();
        wait_until(WAIT_TIMEOUT, "all processes have exited", || slurm.env().processes().is_empty());
    }
}
