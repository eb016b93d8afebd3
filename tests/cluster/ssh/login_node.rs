//! Tests for Slurm nodes that the client allocates over SSH through a login node.
//!
//! In this file, "job" always means a Slurm job. For `slurm = '-c CORES -N COUNT'`, titan submits up to COUNT jobs, and
//! each job runs one task per core. Slurm numbers the jobs from 1.

use std::collections::BTreeSet;

use super::{EXIT_NO_USABLE_HOSTS, run_titan, wait_for_running_tasks};
use titan_tests::local_comparison::assert_matches_local_run;
use titan_tests::slurm_cluster::SlurmLoginNode;
use titan_tests::test_cluster::TestCluster;
use titan_tests::test_env::{TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::{Signal, TestHost, wait_until};

/// Task script that records its start in `/tmp/starts`, blocks until `/tmp/go` exists, then prints its value and its
/// Slurm job ID.
const TASK_SCRIPT: &str = "echo {} >>/tmp/starts; until test -e /tmp/go; do sleep 0.1; done; echo {} $SLURM_JOB_ID";

/// Starts a testbed whose first host, alpha, is the login node, and writes a cluster file in which that host is named
/// `hpc`. `extra_toml` is appended to the file, so its first lines extend the `hpc` entry. Returns `None` if the test
/// is skipped.
fn start_login_node_cluster(host_count: usize, extra_toml: &str) -> Option<TestCluster> {
    let cluster = (!SlurmLoginNode::should_skip()).then(|| TestCluster::new(host_count))?;
    cluster.write("cluster.toml", &format!("[[host]]\nname = 'hpc'\nssh = 'alpha'\n{extra_toml}"));
    Some(cluster)
}

/// Returns the host that is the login node. It also runs all Slurm compute nodes.
fn login_node(cluster: &TestCluster) -> &TestHost {
    cluster.testbed.host("alpha")
}

/// Starts Slurm with `node_count` compute nodes of two cores each.
fn start_slurm(cluster: &TestCluster, node_count: usize) -> SlurmLoginNode<'_> {
    SlurmLoginNode::start(login_node(cluster), node_count)
}

/// Spawns `titan map` with `task_count` tasks that run [`TASK_SCRIPT`].
fn spawn_map(cluster: &TestCluster, options: &[&str], task_count: usize) -> TestProcess {
    let values: Vec<String> = (1..=task_count).map(|task| task.to_string()).collect();
    TestProcess::spawn(
        cluster.titan_command(["map", "-v", "-k"]).args(options).args(["-s", TASK_SCRIPT, ":::"]).args(values),
    )
}

/// Returns how many times [`TASK_SCRIPT`] has started, summed over all batches of the test.
fn task_start_count(slurm: &SlurmLoginNode<'_>) -> usize {
    slurm.run_as_admin("cat /tmp/starts 2>/dev/null; true").lines().count()
}

fn wait_for_starts(slurm: &SlurmLoginNode<'_>, count: usize) {
    wait_until(WAIT_TIMEOUT, &format!("{count} tasks have started"), || task_start_count(slurm) == count);
}

fn wait_for_agents_to_exit(cluster: &TestCluster) {
    wait_until(WAIT_TIMEOUT, "all agents have exited", || {
        login_node(cluster).processes().iter().all(|process| !process.command_line().contains("agent"))
    });
}

fn cancel_latest_batch(cluster: &TestCluster) {
    let status = run_titan(cluster, &["status", "--json"]).json_lines();
    run_titan(cluster, &["cancel", status[0]["batch"].as_str().unwrap()]).assert_exit_code(0);
}

/// Extracts the Slurm job IDs from the output of [`TASK_SCRIPT`].
fn parse_job_ids(stdout: &str) -> BTreeSet<&str> {
    stdout.lines().filter_map(|line| line.split(' ').nth(1)).collect()
}

#[test]
fn slurm_nodes_match_local_run_and_mix_with_ssh_hosts() {
    let Some(cluster) = start_login_node_cluster(2, "slurm = '-c 2 -N 2'\n[[host]]\nssh = 'beta'\nslots = 1") else {
        return;
    };
    let slurm = start_slurm(&cluster, 2);
    assert_matches_local_run(&cluster.testbed.client().work_dir(), "--hosts=hpc", |args| run_titan(&cluster, args));
    slurm.wait_for_no_jobs();

    // `--each-host` runs one task on beta, outside Slurm, and one in each of the two jobs. `worker` is the user name.
    let stdout = run_titan(&cluster, &["map", "--each-host", "-s", "echo $(id -un) ${SLURM_JOB_ID:+job}"])
        .assert_exit_code(0)
        .stdout_text();
    assert_eq!(
        stdout.lines().collect::<BTreeSet<_>>(),
        ["beta\tworker", "hpc-1\tworker job", "hpc-2\tworker job"].into()
    );
    // `titan hosts` lists both Slurm nodes, but submits only one job to probe them.
    assert!(run_titan(&cluster, &["hosts"]).assert_exit_code(0).stdout_text().contains("hpc-2"));
    assert_eq!(slurm.run_as_admin("squeue --noheader --states=all --format=%j").matches("titan-hosts-").count(), 1);
    slurm.wait_for_no_jobs();
    run_titan(&cluster, &["clean"]).assert_exit_code(0);
    wait_for_agents_to_exit(&cluster);
}

#[test]
fn one_login_serves_more_nodes_than_sshd_session_limit() {
    // By default, sshd allows 10 sessions per connection. The Slurm partition `shared` fits 12 jobs on one node.
    let Some(cluster) = start_login_node_cluster(1, "slurm = '-p shared -c 1 --mem=10 -N 12'") else { return };
    let slurm = start_slurm(&cluster, 1);
    let process = spawn_map(&cluster, &[], 12);
    wait_for_starts(&slurm, 12);
    slurm.run_as_admin("touch /tmp/go");
    assert_eq!(parse_job_ids(&process.wait().assert_exit_code(0).stdout_text()).len(), 12);
    assert_eq!(login_node(&cluster).sshd_log().matches("Accepted ").count(), 1);
    slurm.wait_for_no_jobs();
}

#[test]
fn dropped_connection_preserves_jobs_and_tasks() {
    // The only node fits one job, which runs two of the three tasks. The second job stays pending.
    let Some(cluster) = start_login_node_cluster(1, "slurm = '-c 2 -N 2'\n[scheduler]\nheartbeat = '1s'") else {
        return;
    };
    let slurm = start_slurm(&cluster, 1);
    let mut process = spawn_map(&cluster, &[], 3);
    wait_for_starts(&slurm, 2);
    process.wait_for_stderr(": pending in the Slurm queue (Resources)");
    let shows_reason =
        || run_titan(&cluster, &["status"]).stdout_text().contains("pending in the Slurm queue (Resources)");
    wait_until(WAIT_TIMEOUT, "the status shows why the job is pending", shows_reason);
    let list_slurm_queue = || slurm.run_as_admin("squeue --noheader --format='%i %T'");
    let queue_before = list_slurm_queue();

    // Drop the connection in two ways: first by closing it, then by a network partition.
    login_node(&cluster).kill_ssh_sessions();
    process.wait_for_stderr(": reconnected");
    // The first disconnect may already have logged this message, so wait for an additional occurrence.
    let disconnect_count = process.stderr().matches("; reconnecting").count();
    login_node(&cluster).partition();
    process.wait_for_stderr_count(disconnect_count + 1, "; reconnecting");
    process.wait_for_stderr(": cannot query the pending request");
    login_node(&cluster).heal_partition();
    process.wait_for_stderr_count(2, ": reconnected");
    // The same jobs are still in the queue, and no task starts a second time.
    assert_eq!(list_slurm_queue(), queue_before);
    slurm.run_as_admin("touch /tmp/go");
    process.wait().assert_exit_code(0).assert_stderr_excludes("cannot confirm");
    assert_eq!(task_start_count(&slurm), 3);
    slurm.wait_for_no_jobs();
}

#[test]
fn sigint_and_sigkill_cancel_running_and_pending_jobs() {
    // The only node fits one job, which runs two of the three tasks. The second job stays pending.
    let Some(cluster) = start_login_node_cluster(1, "slurm = '-c 2 -N 2'") else { return };
    let slurm = start_slurm(&cluster, 1);
    for signal in [Signal::INT, Signal::KILL] {
        let mut process = spawn_map(&cluster, &[], 3);
        process.wait_for_stderr_count(2, " started on ");
        process.wait_for_stderr("pending in the Slurm queue");
        process.send_signal(signal);
        process.wait();
        slurm.wait_for_no_jobs();
        wait_for_agents_to_exit(&cluster);
    }
    // The jobs of the killed batch were cancelled, so `titan resume` does not have to wait for their lease to expire.
    slurm.run_as_admin("touch /tmp/go");
    assert_eq!(
        run_titan(&cluster, &["resume"])
            .assert_exit_code(0)
            .assert_stderr_excludes("lease")
            .stdout_text()
            .lines()
            .count(),
        3
    );
}

#[test]
fn orphaned_job_expires_with_lease_unless_resume_adopts_it() {
    let Some(cluster) =
        start_login_node_cluster(1, "slurm = '-c 2'\n[scheduler]\nheartbeat = '1s'\nunhealthy_after = '4s'")
    else {
        return;
    };
    let slurm = start_slurm(&cluster, 1);
    // When titan is killed, its guard process logs in to cancel the jobs. Stop sshd until the guard has exited, so that
    // the jobs are orphaned as if the client had lost power.
    let simulate_client_loss = |mut process: TestProcess| {
        login_node(&cluster).stop_sshd();
        process.send_signal(Signal::KILL);
        process.wait();
        wait_until(WAIT_TIMEOUT, "the guard process has exited", || {
            cluster.testbed.client().processes().iter().all(|process| !process.command_line().contains("guard"))
        });
        login_node(&cluster).start_sshd();
    };
    // With a short lease, the orphaned job exits when the lease expires. Slurm records it as COMPLETED, not CANCELLED.
    let process = spawn_map(&cluster, &["--lease=6s"], 1);
    wait_for_starts(&slurm, 1);
    simulate_client_loss(process);
    slurm.wait_for_no_jobs();
    assert_eq!(slurm.run_as_admin("squeue --noheader --states=all --format=%T"), "COMPLETED\n");
    cancel_latest_batch(&cluster);

    // With the default lease, `titan resume` adopts the orphaned job 2, and its two tasks do not start again. The start
    // count of 3 includes the task of the first batch.
    let process = spawn_map(&cluster, &[], 2);
    wait_for_starts(&slurm, 3);
    simulate_client_loss(process);
    slurm.run_as_admin("touch /tmp/go");
    assert_eq!(run_titan(&cluster, &["resume"]).assert_exit_code(0).stdout_text(), "1 2\n2 2\n");
    assert_eq!(task_start_count(&slurm), 3);
    slurm.wait_for_no_jobs();
}

#[test]
fn tasks_of_cancelled_job_restart_in_new_job() {
    let Some(cluster) = start_login_node_cluster(1, "slurm = '-c 1'") else { return };
    let slurm = start_slurm(&cluster, 1);
    let mut process = spawn_map(&cluster, &[], 1);
    wait_for_starts(&slurm, 1);
    slurm.run_as_admin("scancel 1");
    process.wait_for_stderr("Slurm job 1 has ended (CANCELLED)");
    wait_for_starts(&slurm, 2);
    // Only the new job's agent is running. An agent's command line ends in `watched`.
    let mut agents = login_node(&cluster).processes();
    agents.retain(|process| process.has_called_exec && process.command_line().ends_with(" watched"));
    assert_eq!(agents.len(), 1, "{agents:?}");
    slurm.run_as_admin("touch /tmp/go");
    // Task 1 completed in job 2.
    assert_eq!(process.wait().assert_exit_code(0).stdout_text(), "1 2\n");
}

#[test]
fn detached_batch_is_managed_on_login_node_and_keeps_jobs() {
    let Some(cluster) = start_login_node_cluster(1, "slurm = '-c 1 -N 2'") else { return };
    let slurm = start_slurm(&cluster, 1);
    // Two jobs with one core each run the first two of the four tasks.
    let process = spawn_map(&cluster, &[], 4);
    wait_for_starts(&slurm, 2);
    run_titan(&cluster, &["detach"]).assert_exit_code(0).assert_stderr_contains("managed by hpc");
    process.wait();
    wait_for_running_tasks(&cluster, 2);
    // Kill the daemon that runs the manager, to check that the restarted manager also adopts the jobs.
    assert_eq!(login_node(&cluster).kill_matching(" serve").len(), 1, "exactly one manager should be running");
    // The batch must finish in the two original jobs while the client cannot reach the login node.
    login_node(&cluster).partition();
    slurm.run_as_admin("touch /tmp/go");
    wait_for_starts(&slurm, 4);
    slurm.wait_for_no_jobs();
    login_node(&cluster).heal_partition();
    let stdout = run_titan(&cluster, &["attach"]).assert_exit_code(0).stdout_text();
    assert_eq!((stdout.lines().count(), task_start_count(&slurm)), (4, 4));
    assert!(parse_job_ids(&stdout).is_subset(&["1", "2"].into()), "{stdout}");

    // A batch that is detached from the start is also managed on the login node. Cancelling the batch removes its job.
    slurm.run_as_admin("rm /tmp/go");
    spawn_map(&cluster, &["--detach"], 1).wait().assert_exit_code(0).assert_stderr_contains("managed by hpc");
    wait_for_starts(&slurm, 5);
    cancel_latest_batch(&cluster);
    slurm.wait_for_no_jobs();
}

#[test]
fn works_without_srun_and_with_slurm_only_in_login_shells() {
    // The test's Slurm configuration rejects a job with the comment `batch-only` unless it comes from `sbatch`.
    let Some(cluster) = start_login_node_cluster(1, "slurm = '-c 2 --comment=batch-only'") else { return };
    let slurm = start_slurm(&cluster, 1);
    // Remove `srun`, and move `sbatch` and `scancel` to a directory that is not on the default `PATH`.
    let admin_setup_script = r#"set -e; mkdir -p /run/slurm-bin /run/upper /run/work
        for name in sbatch scancel squeue; do cp /usr/bin/$name /run/slurm-bin; done
        mount -t overlay -o lowerdir=/usr/bin,upperdir=/run/upper,workdir=/run/work overlay /usr/bin
        rm /usr/bin/sbatch /usr/bin/scancel /usr/bin/srun
        echo "$(hostname -i) n1" >>/etc/hosts"#;
    slurm.run_as_admin(admin_setup_script);
    // Add that directory to the `PATH` of login shells. Also let the user log in to the compute node n1, because titan
    // falls back to ssh if `srun` is missing.
    let user_setup_script = r#"echo 'echo Welcome; PATH=$PATH:/run/slurm-bin' >.bash_profile
        ssh-keygen -q -N '' -t ed25519 -f .ssh/id_ed25519 && ssh-keyscan n1 >.ssh/known_hosts && cat .ssh/id_ed25519.pub"#;
    let public_key =
        String::from_utf8(login_node(&cluster).exec_as_worker(&format!("mkdir -p .ssh; {user_setup_script}")).stdout)
            .unwrap();
    slurm.run_as_admin(&format!("echo '{public_key}' >>/etc/ssh/authorized_keys"));
    slurm.run_as_admin("touch /tmp/go");
    // Both tasks complete in job 1.
    assert_eq!(spawn_map(&cluster, &[], 2).wait().assert_exit_code(0).stdout_text(), "1 1\n2 1\n");
    slurm.wait_for_no_jobs();
}

#[test]
fn invalid_slurm_options_report_slurm_error() {
    // Slurm has no partition named `none`. Every command that starts or inspects the batch must show Slurm's error.
    let Some(cluster) = start_login_node_cluster(1, "slurm = '-p none -N 3'") else { return };
    let slurm = start_slurm(&cluster, 1);
    spawn_map(&cluster, &[], 9)
        .wait()
        .assert_exit_code(EXIT_NO_USABLE_HOSTS)
        .assert_stderr_contains("Invalid partition name specified");
    let batch_id = spawn_map(&cluster, &["--detach"], 9)
        .wait()
        .assert_exit_code(EXIT_NO_USABLE_HOSTS)
        .assert_stderr_contains("hpc: ")
        .assert_stderr_contains("Invalid partition name")
        .stdout_text();
    assert!(login_node(&cluster).sshd_log().matches("Accepted ").count() <= 3, "polling must not log in each time");
    assert!(run_titan(&cluster, &["status", batch_id.trim()]).stdout_text().contains("Invalid partition name"));
    run_titan(&cluster, &["attach"])
        .assert_exit_code(EXIT_NO_USABLE_HOSTS)
        .assert_stderr_contains("Invalid partition name")
        .assert_stderr_excludes("healthy");
    assert!(slurm.jobs().is_empty());
}

#[test]
fn detach_reports_rejected_job_while_another_host_works() {
    // Slurm rejects the jobs because it has no partition named `none`, but the plain SSH host beta can run the batch.
    let Some(cluster) = start_login_node_cluster(2, "slurm = '-p none -N 3'\n[[host]]\nssh = 'beta'\nslots = 1") else {
        return;
    };
    let _slurm = start_slurm(&cluster, 1);
    spawn_map(&cluster, &["--detach"], 9)
        .wait()
        .assert_exit_code(0)
        .assert_stderr_count(1, "Invalid partition name")
        .assert_stderr_contains("is detached");
    cancel_latest_batch(&cluster);
}

#[test]
fn jobs_behind_unreachable_login_node_are_reported_and_cancelled_later() {
    let Some(cluster) = start_login_node_cluster(1, "slurm = '-c 2 -N 2'") else { return };
    let slurm = start_slurm(&cluster, 1);
    let mut process = spawn_map(&cluster, &[], 3);
    process.wait_for_stderr_count(2, " started on ");
    process.wait_for_stderr("pending in the Slurm queue");
    // Make the login node unreachable, so that titan cannot cancel its running job and its pending job on SIGINT.
    login_node(&cluster).stop_sshd();
    login_node(&cluster).kill_ssh_sessions();
    process.send_signal(Signal::INT);
    process
        .wait()
        .assert_exit_code(130)
        .assert_stderr_contains("cannot confirm that these jobs or pods were cancelled: ");
    let status = run_titan(&cluster, &["status", "--json"]).json_lines();
    let run_cancel = || run_titan(&cluster, &["cancel", status[0]["batch"].as_str().unwrap()]).assert_exit_code(0);
    // `titan cancel` can remove the two jobs only once the login node is reachable again.
    run_cancel().assert_stderr_contains("cannot reach hpc;").assert_stderr_contains("run again");
    assert_eq!(slurm.jobs().len(), 2);
    login_node(&cluster).start_sshd();
    run_cancel().assert_stderr_excludes("cannot reach");
    assert!(slurm.jobs().is_empty());
}
