//! Slurm nodes that a laptop allocates through a login node.

use std::collections::BTreeSet;

use super::{titan, wait_until_running};
use titan_tests::same_bytes::assert_same_bytes;
use titan_tests::scene::Scene;
use titan_tests::slurm_cluster::LoginNode;
use titan_tests::test_env::{PATIENCE, Running};
use titan_tests::testbed::{Signal, wait_until};

/// Records each start, and blocks until `unblock`.
const TASK: &str = "echo {} >>/tmp/starts; until test -e /tmp/go; do sleep 0.1; done; echo {} $SLURM_JOB_ID";

/// Returns a scene whose first host, alpha, is a login node. `keys` completes the pool's entry in the cluster file.
fn scene(hosts: usize, keys: &str) -> Option<Scene> {
    let scene = (!LoginNode::is_skipped()).then(|| Scene::new(hosts))?;
    scene.write("cluster.toml", &format!("[[host]]\nname = 'hpc'\nssh = 'alpha'\n{keys}"));
    Some(scene)
}

fn start(scene: &Scene, options: &[&str], tasks: usize) -> Running {
    let values: Vec<String> = (1..=tasks).map(|task| task.to_string()).collect();
    Running::start(scene.titan(["map", "-v", "-k"]).args(options).args(["-s", TASK, ":::"]).args(values))
}

fn starts(slurm: &LoginNode<'_>) -> usize {
    slurm.administer("cat /tmp/starts 2>/dev/null; true").lines().count()
}

fn wait_for_starts(slurm: &LoginNode<'_>, count: usize) {
    wait_until(PATIENCE, &format!("{count} tasks have started"), || starts(slurm) == count);
}

fn wait_for_no_agent(slurm: &LoginNode<'_>) {
    wait_until(PATIENCE, "no agent is left", || slurm.0.processes().iter().all(|it| !it.line().contains("agent")));
}

fn cancel(scene: &Scene) {
    let status = titan(scene, &["status", "--json"]).json();
    titan(scene, &["cancel", status[0]["batch"].as_str().unwrap()]).expect(0);
}

fn job_ids(output: &str) -> BTreeSet<&str> {
    output.lines().filter_map(|line| line.split(' ').nth(1)).collect()
}

#[test]
fn images_and_files_from_slurm_nodes_and_a_workstation_equal_local_ones() {
    let Some(scene) = scene(2, "slurm = '-c 2 -N 2'\n[[host]]\nssh = 'beta'\nslots = 1") else { return };
    let slurm = LoginNode::start(scene.rig.host("alpha"), 2);
    assert_same_bytes(&scene.rig.laptop().work_dir(), "--hosts=hpc", |arguments| titan(&scene, arguments));
    slurm.wait_for_no_jobs();

    let mixed = titan(&scene, &["map", "--each-host", "-s", "echo $(id -un) ${SLURM_JOB_ID:+job}"]).expect(0).text();
    assert_eq!(
        mixed.lines().collect::<BTreeSet<_>>(),
        ["beta\tworker", "hpc-1\tworker job", "hpc-2\tworker job"].into()
    );
    assert!(titan(&scene, &["hosts"]).expect(0).text().contains("hpc-2"));
    assert_eq!(slurm.administer("squeue --noheader --states=all --format=%j").matches("titan-hosts-").count(), 1);
    slurm.wait_for_no_jobs();
    titan(&scene, &["clean"]).expect(0);
    wait_for_no_agent(&slurm);
}

#[test]
fn one_login_serves_more_nodes_than_sshd_allows_sessions() {
    let Some(scene) = scene(1, "slurm = '-p shared -c 1 --mem=10 -N 12'") else { return };
    let slurm = LoginNode::start(scene.rig.host("alpha"), 1);
    let running = start(&scene, &[], 12);
    wait_for_starts(&slurm, 12);
    slurm.administer("touch /tmp/go");
    assert_eq!(job_ids(&running.wait().expect(0).text()).len(), 12);
    assert_eq!(slurm.0.sshd_log().matches("Accepted ").count(), 1);
    slurm.wait_for_no_jobs();
}

#[test]
fn a_dropped_connection_costs_neither_jobs_nor_tasks() {
    let Some(scene) = scene(1, "slurm = '-c 2 -N 2'\n[scheduler]\nheartbeat = '1s'") else { return };
    let slurm = LoginNode::start(scene.rig.host("alpha"), 1);
    let mut running = start(&scene, &[], 3);
    wait_for_starts(&slurm, 2);
    running.wait_for(": pending in the Slurm queue (Resources)");
    let shows_reason = || titan(&scene, &["status"]).text().contains("pending in the Slurm queue (Resources)");
    wait_until(PATIENCE, "the status has Slurm's reason", shows_reason);
    let queue = || slurm.administer("squeue --noheader --format='%i %T'");
    let before = queue();

    slurm.0.end_sessions();
    running.wait_for(": reconnected");
    // The first drop may have caused either message already.
    let drops = running.stderr().matches("; reconnecting").count();
    slurm.0.cut();
    running.wait_for_times(drops + 1, "; reconnecting");
    running.wait_for(": cannot query the pending request");
    slurm.0.heal();
    running.wait_for_times(2, ": reconnected");
    assert_eq!(queue(), before);
    slurm.administer("touch /tmp/go");
    running.wait().expect(0).never_says("cannot confirm");
    assert_eq!(starts(&slurm), 3);
    slurm.wait_for_no_jobs();
}

#[test]
fn running_and_pending_jobs_are_cancelled_however_titan_ends() {
    let Some(scene) = scene(1, "slurm = '-c 2 -N 2'") else { return };
    let slurm = LoginNode::start(scene.rig.host("alpha"), 1);
    for signal in [Signal::INT, Signal::KILL] {
        let mut running = start(&scene, &[], 3);
        running.wait_for_times(2, " started on ");
        running.wait_for("pending in the Slurm queue");
        running.signal(signal);
        running.wait();
        slurm.wait_for_no_jobs();
        wait_for_no_agent(&slurm);
    }
    slurm.administer("touch /tmp/go");
    assert_eq!(titan(&scene, &["resume"]).expect(0).never_says("lease").text().lines().count(), 3);
}

#[test]
fn without_its_laptop_a_job_waits_for_the_lease_and_a_resumed_batch_adopts_it() {
    let Some(scene) = scene(1, "slurm = '-c 2'\n[scheduler]\nheartbeat = '1s'\nunhealthy_after = '4s'") else { return };
    let slurm = LoginNode::start(scene.rig.host("alpha"), 1);
    let lose_laptop = |mut running: Running| {
        slurm.0.stop_sshd();
        running.signal(Signal::KILL);
        running.wait();
        wait_until(PATIENCE, "the guard has given up", || {
            scene.rig.laptop().processes().iter().all(|it| !it.line().contains("guard"))
        });
        slurm.0.start_sshd();
    };
    let running = start(&scene, &["--lease=6s"], 1);
    wait_for_starts(&slurm, 1);
    lose_laptop(running);
    slurm.wait_for_no_jobs();
    assert_eq!(slurm.administer("squeue --noheader --states=all --format=%T"), "COMPLETED\n");
    cancel(&scene);

    let running = start(&scene, &[], 2);
    wait_for_starts(&slurm, 3);
    lose_laptop(running);
    slurm.administer("touch /tmp/go");
    assert_eq!(titan(&scene, &["resume"]).expect(0).text(), "1 2\n2 2\n");
    assert_eq!(starts(&slurm), 3);
    slurm.wait_for_no_jobs();
}

#[test]
fn the_tasks_of_a_cancelled_job_stop_and_run_in_a_new_one() {
    let Some(scene) = scene(1, "slurm = '-c 1'") else { return };
    let slurm = LoginNode::start(scene.rig.host("alpha"), 1);
    let mut running = start(&scene, &[], 1);
    wait_for_starts(&slurm, 1);
    slurm.administer("scancel 1");
    running.wait_for("Slurm job 1 has ended (CANCELLED)");
    wait_for_starts(&slurm, 2);
    assert_eq!(slurm.0.processes().iter().filter(|it| it.line().ends_with(" watched")).count(), 1);
    slurm.administer("touch /tmp/go");
    assert_eq!(running.wait().expect(0).text(), "1 2\n");
}

#[test]
fn a_detached_batch_is_managed_on_the_login_node_and_keeps_its_jobs() {
    let Some(scene) = scene(1, "slurm = '-c 1 -N 2'") else { return };
    let slurm = LoginNode::start(scene.rig.host("alpha"), 1);
    let running = start(&scene, &[], 4);
    wait_for_starts(&slurm, 2);
    titan(&scene, &["detach"]).expect(0).says("managed by hpc");
    running.wait();
    wait_until_running(&scene, 0, 2);
    assert_eq!(slurm.0.kill(" serve").len(), 1, "the next manager adopts the jobs too");
    slurm.0.cut();
    slurm.administer("touch /tmp/go");
    wait_for_starts(&slurm, 4);
    slurm.wait_for_no_jobs();
    slurm.0.heal();
    let output = titan(&scene, &["attach"]).expect(0).text();
    assert_eq!((output.lines().count(), starts(&slurm)), (4, 4));
    assert!(job_ids(&output).is_subset(&["1", "2"].into()), "{output}");

    slurm.administer("rm /tmp/go");
    start(&scene, &["--detach"], 1).wait().expect(0).says("managed by hpc");
    wait_for_starts(&slurm, 5);
    cancel(&scene);
    slurm.wait_for_no_jobs();
}

#[test]
fn a_site_with_slurm_only_in_login_shells_and_without_srun_works() {
    let Some(scene) = scene(1, "slurm = '-c 2 --comment=batch-only'") else { return };
    let slurm = LoginNode::start(scene.rig.host("alpha"), 1);
    let setup = r#"set -e; mkdir -p /run/slurm-bin /run/upper /run/work
        for name in sbatch scancel squeue; do cp /usr/bin/$name /run/slurm-bin; done
        mount -t overlay -o lowerdir=/usr/bin,upperdir=/run/upper,workdir=/run/work overlay /usr/bin
        rm /usr/bin/sbatch /usr/bin/scancel /usr/bin/srun
        echo "$(hostname -i) n1" >>/etc/hosts"#;
    slurm.administer(setup);
    let login = r#"echo 'echo Welcome; PATH=$PATH:/run/slurm-bin' >.bash_profile
        ssh-keygen -q -N '' -t ed25519 -f .ssh/id_ed25519 && ssh-keyscan n1 >.ssh/known_hosts && cat .ssh/id_ed25519.pub"#;
    let key = String::from_utf8(slurm.0.exec_as_worker(&format!("mkdir -p .ssh; {login}")).stdout).unwrap();
    slurm.administer(&format!("echo '{key}' >>/etc/ssh/authorized_keys"));
    slurm.administer("touch /tmp/go");
    assert_eq!(start(&scene, &[], 2).wait().expect(0).text(), "1 1\n2 1\n");
    slurm.wait_for_no_jobs();
}

#[test]
fn a_mistake_in_the_options_gets_slurms_reason() {
    let Some(scene) = scene(1, "slurm = '-p none -N 3'") else { return };
    let slurm = LoginNode::start(scene.rig.host("alpha"), 1);
    start(&scene, &[], 9).wait().expect(3).says("Invalid partition name specified");
    let detached = start(&scene, &["--detach"], 9).wait().expect(3).says("hpc: ").says("Invalid partition name").text();
    assert!(slurm.0.sshd_log().matches("Accepted ").count() <= 3, "polling must not log in each time");
    assert!(titan(&scene, &["status", detached.trim()]).text().contains("Invalid partition name"));
    titan(&scene, &["attach"]).expect(3).says("Invalid partition name").never_says("healthy");
    assert!(slurm.jobs().is_empty());
}

#[test]
fn detaching_reports_a_refused_pool_while_another_host_works() {
    let Some(scene) = scene(2, "slurm = '-p none -N 3'\n[[host]]\nssh = 'beta'\nslots = 1") else { return };
    let _slurm = LoginNode::start(scene.rig.host("alpha"), 1);
    start(&scene, &["--detach"], 9).wait().expect(0).says_times(1, "Invalid partition name").says("is detached");
    cancel(&scene);
}

#[test]
fn jobs_that_cannot_be_cancelled_offline_are_named_and_a_later_cancel_removes_them() {
    let Some(scene) = scene(1, "slurm = '-c 2 -N 2'") else { return };
    let slurm = LoginNode::start(scene.rig.host("alpha"), 1);
    let mut running = start(&scene, &[], 3);
    running.wait_for_times(2, " started on ");
    running.wait_for("pending in the Slurm queue");
    slurm.0.stop_sshd();
    slurm.0.end_sessions();
    running.signal(Signal::INT);
    running.wait().expect(130).says("cannot confirm that these jobs or pods were cancelled: ");
    let status = titan(&scene, &["status", "--json"]).json();
    let cancel = || titan(&scene, &["cancel", status[0]["batch"].as_str().unwrap()]).expect(0);
    cancel().says("cannot reach hpc;").says("run again");
    assert_eq!(slurm.jobs().len(), 2);
    slurm.0.start_sshd();
    cancel().never_says("cannot reach");
    assert!(slurm.jobs().is_empty());
}
