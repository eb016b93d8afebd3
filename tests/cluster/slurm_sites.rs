//! Slurm's options, environments and policies, as sites and their users have them.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt;

use titan_tests::slurm_cluster::Slurm;
use titan_tests::test_env::{Outcome, PATIENCE, Running};
use titan_tests::testbed::{Signal, wait_until};

/// Returns a script with which `count` tasks wait for each other, and then print `text`.
fn together(slurm: &Slurm, count: usize, text: &str) -> String {
    slurm.sh("rm -rf started; mkdir started").expect(0);
    format!("touch started/{{}}; until test $(ls started | wc -l) -ge {count}; do sleep 0.05; done; echo {text}")
}

fn lines(outcome: Outcome) -> BTreeSet<String> {
    outcome.expect(0).text().lines().map(str::to_owned).collect()
}

/// Runs a script as a batch job, and returns its exit code and its output.
fn sbatch(slurm: &Slurm, options: &str, script: &str) -> Outcome {
    slurm.desk().write("job.sh", format!("#!/bin/sh\ntitan={}\n{script}\n", slurm.sh("printf $titan").text()));
    slurm.sh(&format!("sbatch -Q -W -o out -e err {options} job.sh; code=$?; cat out; cat err >&2; exit $code"))
}

#[test]
fn a_job_is_found_in_a_hidden_partition_and_despite_filters_in_the_environment() {
    let Some(slurm) = Slurm::start(1) else { return };
    let start = || {
        let script = format!("{}; echo {{}}", slurm.desk().blocking_script());
        let mut titan = slurm.titan(&["map", "-v", "--slurm=-p hidden -c 2 -t UNLIMITED", "-s", &script, ":::", "1"]);
        Running::start(titan.env("SQUEUE_PARTITION", "batch").env("SQUEUE_STATES", "CD").env("SLURM_LABELIO", "1"))
    };
    let mut first = start();
    first.wait_for("task 1 started");
    let mut second = start();
    second.wait_for("pending in the Slurm queue (Resources)");
    slurm.desk().unblock();
    assert_eq!([first, second].map(|titan| titan.wait().expect(0).text()), ["1\n", "1\n"]);
    slurm.wait_for_no_jobs();
}

#[test]
fn detaching_returns_while_the_request_is_pending() {
    let Some(slurm) = Slurm::start(1) else { return };
    slurm.administer("scontrol update PartitionName=batch State=DOWN");
    slurm.run(&["map", "--detach", "--slurm=-c 1", "echo", ":::", "1"]).expect(0);
    assert!(slurm.run(&["status"]).text().contains("pending in the Slurm queue (PartitionDown)"));
    slurm.administer("scontrol update PartitionName=batch State=UP");
    assert_eq!(slurm.run(&["attach"]).expect(0).text(), "1\n");
    slurm.wait_for_no_jobs();
}

#[test]
fn options_for_whole_nodes_and_for_several_nodes_give_what_they_ask_for() {
    let Some(slurm) = Slurm::start(3) else { return };
    let script = together(&slurm, 2, "$(nproc)");
    assert_eq!(lines(slurm.run(&["map", "--slurm=--exclusive", "-s", &script, ":::", "1", "2"])), ["2".into()].into());

    let script = together(&slurm, 2, "$SLURMD_NODENAME");
    let listed = slurm.run(&["map", "--slurm=-w n[2-3] -N 1-2 -c 1 -p hidden -t 0", "-s", &script, ":::", "1", "2"]);
    assert_eq!(lines(listed), ["n2".into(), "n3".into()].into());

    // No node has four GPUs.
    let script = together(&slurm, 4, "$SLURMD_NODENAME $CUDA_VISIBLE_DEVICES");
    let gpus = slurm.run(&["map", "--slurm=-N 2 -c 2 --gpus=4", "--gpus=1", "-s", &script, ":::", "1", "2", "3", "4"]);
    assert_eq!(lines(gpus).len(), 4);
    slurm.wait_for_no_jobs();
}

#[test]
fn inside_a_job_tasks_get_all_of_its_gpus() {
    let Some(slurm) = Slurm::start(3) else { return };
    for (options, gpus) in
        [("-N2 --ntasks-per-node=2 --gpus=4", 4), ("-c2 --gpus=2", 2), ("-w n2 -n2 --gpus-per-task=1", 2)]
    {
        for request in ["--gpus 1", "--resource gpu=1"] {
            let script = together(&slurm, gpus, "$SLURMD_NODENAME $CUDA_VISIBLE_DEVICES");
            let titan = format!("$titan map --slurm -j4 {request} -s '{script}' ::: $(seq {gpus})");
            assert_eq!(lines(sbatch(&slurm, options, &titan)).len(), gpus, "{options} {request}");
        }
    }
}

#[test]
fn inside_a_job_tasks_get_all_of_its_cores_and_its_environment() {
    let Some(slurm) = Slurm::start(1) else { return };
    // Since 23.11, srun takes the job's --cpus-per-task from the environment.
    let script = together(&slurm, 2, "$(nproc)");
    let titan = format!("SRUN_CPUS_PER_TASK=1 $titan map --slurm -s '{script}' ::: 1 2");
    assert_eq!(lines(sbatch(&slurm, "-n2 -c1", &titan)), ["2".into()].into());

    let titan = "MARK=set $titan map --slurm -s 'echo {} $MARK $SLURM_ARRAY_TASK_ID' ::: 1";
    assert_eq!(sbatch(&slurm, "--export=NONE --array=7", titan).expect(0).text(), "1 set 7\n");
}

#[test]
fn only_the_first_of_the_processes_that_srun_starts_runs_the_batch() {
    let Some(slurm) = Slurm::start(2) else { return };
    let script = together(&slurm, 2, "{} $SLURMD_NODENAME");
    let both = slurm.sh(&format!("srun -N2 $titan map --slurm -s '{script}' ::: 1 2")).expect(0);
    assert_eq!(both.says_times(1, "only the first runs the batch").text().lines().count(), 2);
    assert_eq!(slurm.sh("srun -N2 $titan map echo ::: 1").expect(0).says("add --slurm").text(), "1\n");
    let own_parts = slurm.sh("srun -N2 sh -c '$titan map echo ::: $SLURM_PROCID; true'");
    assert_eq!(lines(own_parts), ["0".into(), "1".into()].into());
}

#[test]
fn tasks_that_fit_no_allocation_end_the_batch_with_the_reason() {
    let Some(slurm) = Slurm::start(1) else { return };
    let reason = "too little time left for any pending task";
    sbatch(&slurm, "-t 5", "$titan map --slurm --timeout 1h echo ::: 1").expect(3).says(reason);
    assert_eq!(sbatch(&slurm, "-p hidden", "$titan resume").expect(0).text(), "1\n");
    // The partition's default is ten minutes.
    slurm.run(&["map", "--slurm=-c 1", "--timeout", "1h", "echo", ":::", "1"]).expect(3).says(reason);
    slurm.wait_for_no_jobs();
}

#[test]
fn a_submit_limit_is_waited_for() {
    let Some(slurm) = Slurm::start(1) else { return };
    // Limits need Slurm's accounting database, so a wrapper stands in for them.
    let wrapper = format!(
        "#!/bin/sh\ntest -e {} && PATH=${{PATH#*:}} exec srun \"$@\"\necho 'srun: error: QOSMaxSubmitJobPerUserLimit\n\
         srun: error: Unable to allocate resources: Job violates accounting/QOS policy (job submit limit)' >&2; exit 1",
        slurm.desk().gate().display()
    );
    fs::set_permissions(slurm.desk().write("bin/srun", wrapper), fs::Permissions::from_mode(0o755)).unwrap();
    let mut titan =
        Running::start(slurm.command("sh").args(["-c", "PATH=$PWD/bin:$PATH $titan map --slurm=-c1 echo ::: 1"]));
    titan.wait_for("waiting until Slurm accepts another job (QOSMaxSubmitJobPerUserLimit)");
    slurm.desk().unblock();
    assert_eq!(titan.wait().expect(0).text(), "1\n");
}

#[test]
fn a_suspension_neither_counts_towards_the_timeout_nor_costs_the_job() {
    let Some(slurm) = Slurm::start(1) else { return };
    slurm.desk().write("c.toml", "[[host]]\nslurm = '-c 1'\n[scheduler]\nheartbeat = '1s'\nunhealthy_after = '9s'");
    let script = format!("echo {{}} $TITAN_ATTEMPT; {}", slurm.desk().blocking_script());
    let mut titan =
        Running::start(&mut slurm.titan(&["map", "-v", "--cluster=c.toml", "--timeout=8s", "-s", &script, ":::", "1"]));
    titan.wait_for("task 1 started");
    slurm.administer("scontrol suspend $(squeue -h -o %i)");
    titan.wait_for("no heartbeat");
    slurm.administer("scontrol resume $(squeue -h -o %i)");
    titan.wait_for("responding again");
    slurm.desk().unblock();
    assert_eq!(titan.wait().expect(0).text(), "1 1\n");
}

#[test]
fn a_site_that_refuses_interactive_jobs_gets_batch_jobs_that_end_with_titan() {
    let Some(slurm) = Slurm::start(1) else { return };
    let options = "--slurm=-c 2 --comment=batch-only";
    let script = together(&slurm, 2, "{}");
    assert_eq!(lines(slurm.run(&["map", options, "-s", &script, ":::", "1", "2"])).len(), 2);
    slurm.wait_for_no_jobs();
    for signal in [Signal::INT, Signal::KILL] {
        let start = || Running::start(&mut slurm.titan(&["map", "-v", options, "sleep", ":::", "1000"]));
        let mut running = start();
        running.wait_for("task 1 started");
        let mut pending = start();
        pending.wait_for("pending in the Slurm queue");
        for mut titan in [pending, running] {
            titan.signal(signal);
            titan.wait();
        }
        slurm.wait_for_no_jobs();
        wait_until(PATIENCE, "no process is left", || slurm.desk().processes().is_empty());
    }
}
