//! Detached batches whose manager replicas are killed, powered off, frozen and cut off. The results stay the same.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use super::{rig_with, scene_with, titan, wait_until_running};
use titan_tests::scene::daemons::{SERVE, SUPERVISE};
use titan_tests::scene::{BLOCKING_SCRIPT, ClusterText, KILLED_CLEAN_SPAN, Scene, UNTIL_FINISH, picture};
use titan_tests::test_env::{Outcome, PATIENCE, Running, drawn};
use titan_tests::testbed::{Host, Rig, wait_until};

const FIVE: [&str; 5] = ["alpha", "beta", "gamma", "delta", "epsilon"];
/// Hosts of the manager replicas.
const MANAGERS: [&str; 3] = ["alpha", "beta", "gamma"];
/// A dead or unreachable manager is noticed soon.
const TIMEOUTS: [&str; 4] = ["--heartbeat", "500ms", "--unhealthy-after", "3s"];
/// Number of tasks of a command.
const TASKS: usize = 100;
/// Number of a batch's first tasks, which are not blocked.
const FREE: u64 = 4;

/// The kind of tasks in a batch.
#[derive(Clone, Copy)]
enum Work {
    /// Each task records its start, and blocks.
    Commands,
    Image,
}

/// A batch that runs without the laptop.
struct DetachedBatch<'s> {
    scene: &'s Scene,
    work: Work,
    image: PathBuf,
}

impl<'s> DetachedBatch<'s> {
    /// Starts a detached batch on all five hosts.
    fn start(scene: &'s Scene, work: Work) -> Self {
        Self::start_with_lease(scene, work, "10m")
    }

    /// Does the same with another lease.
    fn start_with_lease(scene: &'s Scene, work: Work, lease: &str) -> Self {
        let cluster = ClusterText::of(&FIVE, &format!("block:{FREE}..:/etc/ssh/finish")).scheduler("speculate = 'off'");
        let cluster = scene.write_cluster(&cluster);
        let image = scene.work_file("png");
        let values: Vec<String> = (1..=TASKS).map(|value| value.to_string()).collect();
        let managers = MANAGERS.join(",");
        let options = ["--cluster", cluster.to_str().unwrap(), "--detach", "--managers", &managers];
        let waits = format!("test {{}} -le {FREE} || {BLOCKING_SCRIPT}");
        let line = &format!("echo {{}} >>~/ran; echo {{}} $$; {waits}; echo {{}} $$");
        let timeouts = [&TIMEOUTS[..], &["--lease", lease]].concat();
        let arguments: Vec<&str> = match work {
            Work::Commands => [&["map"], &options[..], &timeouts, &["-s", line, ":::"]].concat(),
            Work::Image => [&picture::ARGUMENTS[..], &options, &timeouts, &["-o", image.to_str().unwrap()]].concat(),
        };
        let values = values.iter().map(String::as_str).filter(|_| matches!(work, Work::Commands));
        titan(scene, &arguments.into_iter().chain(values).collect::<Vec<_>>()).expect(0);
        assert!(scene.rig.laptop().processes().is_empty(), "a local process is left");
        Self { scene, work, image }
    }

    /// Waits until every slot runs a task, and returns the leader's host.
    fn leader(&self) -> &'s Host {
        wait_until_running(self.scene, FREE, 10);
        self.scene.leader()
    }

    /// Returns how many tasks are COMPLETED.
    fn completed(&self) -> u64 {
        self.scene.status()["tasks"]["completed"].as_u64().unwrap_or(0)
    }

    /// Unblocks the tasks, downloads the results, and checks them.
    fn finish(&self) -> Outcome {
        self.scene.unblock(&FIVE);
        let shown = titan(self.scene, &["attach"]).expect(0);
        match self.work {
            Work::Image => {
                let drawn = std::fs::read(&self.image).expect("the image was downloaded");
                assert!(drawn == picture::local(), "the image differs:\n{}", shown.stderr);
            }
            Work::Commands => {
                let mut lines: BTreeMap<usize, Vec<String>> = BTreeMap::new();
                for line in shown.text().lines() {
                    let (value, pid) = line.split_once(' ').expect("a value and a pid");
                    lines.entry(value.parse().unwrap()).or_default().push(pid.to_owned());
                }
                let is_whole = |(value, pids): (&usize, &Vec<String>)| {
                    (1..=TASKS).contains(value) && pids.len() == 2 && pids[0] == pids[1]
                };
                assert!(lines.len() == TASKS && lines.iter().all(is_whole), "{}\n{}", shown.text(), shown.stderr);
            }
        }
        self.assert_each_started_once(&shown.stderr);
        shown
    }

    /// Asserts that each task of a command started only once on the hosts that are up.
    fn assert_each_started_once(&self, stderr: &str) {
        let mut ran = Vec::new();
        for host in self.scene.rig.hosts().iter().filter(|host| host.is_up()) {
            let noted = host.exec_as_worker("cat ~/ran 2>/dev/null; rm -f ~/ran").stdout;
            ran.extend(String::from_utf8(noted).unwrap().lines().map(str::to_owned));
        }
        let once: BTreeSet<&String> = ran.iter().collect();
        assert_eq!(once.len(), ran.len(), "some task ran twice: {ran:?}\n{stderr}");
    }
}

fn kill_leader(work: Work) {
    let Some(scene) = scene_with(5) else { return };
    let batch = DetachedBatch::start(&scene, work);
    let leader = batch.leader();
    leader.kill(SERVE);
    batch.finish();
    scene.assert_clean(KILLED_CLEAN_SPAN);
}

#[test]
fn commands_survive_a_leader_crash() {
    kill_leader(Work::Commands);
}

#[test]
fn a_render_survives_a_leader_crash() {
    kill_leader(Work::Image);
}

fn power_off_leader(work: Work) {
    let Some(scene) = scene_with(5) else { return };
    // Its commands are retried once they must have stopped.
    let batch = DetachedBatch::start_with_lease(&scene, work, "30s");
    let leader = batch.leader();
    leader.power_off();
    batch.finish();
    leader.power_on();
    // The daemon's files stay on that host until `titan clean`.
    titan(&scene, &["clean"]).expect(0);
    leader.exec_as_worker("rm -f ~/ran");
    scene.assert_clean(KILLED_CLEAN_SPAN);
}

#[test]
fn commands_survive_the_loss_of_the_leaders_host() {
    power_off_leader(Work::Commands);
}

#[test]
fn a_render_survives_the_loss_of_the_leaders_host() {
    power_off_leader(Work::Image);
}

fn cut_off_followers(work: Work) {
    let Some(scene) = scene_with(5) else { return };
    let batch = DetachedBatch::start(&scene, work);
    let leader = batch.leader().name();
    let followers: Vec<&str> = MANAGERS.into_iter().filter(|manager| *manager != leader).collect();
    // One of three is no loss.
    scene.rig.host(followers[0]).cut();
    let before = batch.completed();
    scene.unblock(&[leader]);
    wait_until(PATIENCE, "the others continue", || batch.completed() > before);
    // Two of three are a majority: nothing is decided without them.
    scene.rig.host(followers[1]).cut();
    scene.wait_for_status("there is no quorum", |status| status["quorum"] == false);
    followers.iter().for_each(|manager| scene.rig.host(manager).heal());
    batch.finish();
    scene.assert_clean(KILLED_CLEAN_SPAN);
}

#[test]
fn commands_wait_for_a_quorum() {
    cut_off_followers(Work::Commands);
}

#[test]
fn a_render_waits_for_a_quorum() {
    cut_off_followers(Work::Image);
}

fn kill_all_managers(work: Work) {
    let Some(scene) = scene_with(5) else { return };
    let batch = DetachedBatch::start(&scene, work);
    batch.leader();
    for manager in MANAGERS {
        scene.rig.host(manager).kill(SUPERVISE);
        scene.rig.host(manager).kill(SERVE);
    }
    batch.finish();
    scene.assert_clean(KILLED_CLEAN_SPAN);
}

#[test]
fn attach_resumes_commands_after_all_managers_crash() {
    kill_all_managers(Work::Commands);
}

#[test]
fn attach_resumes_a_render_after_all_managers_crash() {
    kill_all_managers(Work::Image);
}

/// Lets two machines attach at once. Returns what both have shown.
fn attach_from_two_machines(work: Work) -> Option<[Outcome; 2]> {
    let scene = scene_with(5)?;
    let batch = DetachedBatch::start(&scene, work);
    batch.leader();
    std::fs::create_dir(scene.rig.laptop().work_dir().join("elsewhere")).unwrap();
    let other = Running::start(&mut scene.titan(["attach", "--hosts", "alpha", "--batch-dir", "elsewhere"]));
    wait_until(PATIENCE, "the other machine has fetched results", || {
        let mut batches = std::fs::read_dir(scene.rig.laptop().work_dir().join("elsewhere")).unwrap().flatten();
        batches.any(|batch| batch.path().join("kept").read_dir().is_ok_and(|mut files| files.next().is_some()))
    });
    let shown = batch.finish();
    let other = other.wait();
    scene.assert_no_process(KILLED_CLEAN_SPAN);
    Some([shown, other.expect(0)])
}

#[test]
fn two_machines_get_the_same_output_of_a_batch() {
    let Some([one, other]) = attach_from_two_machines(Work::Commands) else { return };
    let sorted = |outcome: &Outcome| {
        let mut lines: Vec<String> = outcome.text().lines().map(str::to_owned).collect();
        lines.sort();
        lines
    };
    assert_eq!(sorted(&other), sorted(&one));
}

#[test]
fn two_machines_download_the_same_image() {
    attach_from_two_machines(Work::Image);
}

#[test]
fn a_running_render_can_be_detached() {
    let Some(scene) = scene_with(5) else { return };
    let mut run = scene.start(&ClusterText::of(&FIVE, UNTIL_FINISH));
    run.wait_until_midway(&FIVE);
    titan(&scene, &["detach"]).expect(0);
    let left = run.finish();
    left.assert_code(1);
    assert!(left.picture.is_none(), "it is not complete yet");
    titan(&scene, &["attach"]).expect(0);
    let images = scene.files_in(".").into_iter().filter(|(name, _)| name.ends_with(".png"));
    assert!(images.map(|(_, bytes)| bytes).eq([picture::local().to_vec()]));
    scene.assert_clean(KILLED_CLEAN_SPAN);
}

#[test]
fn running_commands_can_be_detached() {
    let Some(scene) = scene_with(5) else { return };
    let script = format!("echo {{}} >>~/ran; test {{}} -lt {FREE} || {BLOCKING_SCRIPT}; echo {{}}");
    let cluster = scene.write_cluster(&ClusterText::of(&FIVE, ""));
    let options = ["map", "--cluster", cluster.to_str().unwrap(), "-k", "-s", &script, ":::"];
    let values: Vec<String> = (0..50).map(|value| value.to_string()).collect();
    let arguments: Vec<&str> = options.into_iter().chain(values.iter().map(String::as_str)).collect();
    let foreground = Running::start(&mut scene.titan(arguments));
    wait_until_running(&scene, FREE, 10);
    titan(&scene, &["detach"]).expect(0);
    let before = foreground.wait();
    wait_until_running(&scene, FREE, 10);
    let page = drawn(&titan(&scene, &["report", "-o", "-"]).expect(0).text());
    let mut labels: Vec<&str> = page["bars"].as_array().unwrap().iter().map(|bar| bar[6].as_str().unwrap()).collect();
    labels.sort_unstable();
    assert!(labels.len() > 5 && labels.windows(2).all(|pair| pair[0] != pair[1]), "drawn twice: {labels:?}");
    scene.unblock(&FIVE);
    let after = titan(&scene, &["attach"]).expect(0);
    let shown = before.text() + &after.text();
    assert_eq!(shown.lines().collect::<Vec<_>>(), values, "{}\n{}", before.stderr, after.stderr);
    let ran = scene.rig.hosts().iter().map(|host| host.exec_as_worker("cat ran; rm ran").stdout);
    let ran: Vec<String> = ran.map(|lines| String::from_utf8_lossy(&lines).replace('\n', " ")).collect();
    let count: usize = ran.iter().map(|values| values.split_whitespace().count()).sum();
    assert_eq!(count, values.len(), "tasks ran twice: {ran:#?}\n{}\n{}", before.stderr, after.stderr);
    scene.assert_clean(KILLED_CLEAN_SPAN);
}

#[test]
fn detach_uploads_the_outputs_of_finished_jobs_and_clean_keeps_a_cache_in_use() {
    let Some(scene) = scene_with(1) else { return };
    let cluster = scene.write_cluster(&ClusterText::of(&["alpha"], ""));
    scene.write("given", "given\n");
    let file = scene.write(
        "b.toml",
        r#"
        [[job]]
        name = "first"
        shell = "echo 1 >a.txt"
        outputs = ["a.txt"]
        [[job]]
        name = "second"
        shell = "until test -e ~/go; do sleep 0.1; done; cat given >b.txt"
        inputs = ["given"]
        outputs = ["b.txt"]
        [[job]]
        name = "third"
        shell = "cat a.txt b.txt given >c.txt"
        inputs = [{ job = "first" }, { job = "second" }, "given"]
        outputs = ["c.txt"]
        "#,
    );
    let arguments = ["batch", "--cluster", cluster.to_str().unwrap(), file.to_str().unwrap()];
    let foreground = Running::start(&mut scene.titan(arguments));
    wait_until(PATIENCE, "the first job is over", || scene.rig.laptop().work_dir().join("a.txt").exists());
    let refused = titan(&scene, &["clean", "--hosts", "alpha"]).expect(1);
    assert!(refused.text().contains("cache not removed: a batch is running on this host"), "{}", refused.text());
    titan(&scene, &["detach", "--managers", "nobody"]).expect(2).says("is not a host that can manage batch");
    titan(&scene, &["detach"]).expect(0);
    let left = foreground.wait();
    left.expect(1);
    // Deleted inputs are sent again.
    scene.rig.host("alpha").exec_as_worker("rm -rf ~/.cache/titan/blobs; touch ~/go");
    titan(&scene, &["attach"]).expect(0);
    let whole = std::fs::read_to_string(scene.rig.laptop().work_dir().join("c.txt")).unwrap();
    assert_eq!(whole, "1\ngiven\ngiven\n");
    scene.rig.host("alpha").exec_as_worker("rm ~/go");
    scene.assert_clean(KILLED_CLEAN_SPAN);
}

fn freeze_and_thaw_leader(work: Work) {
    let Some(scene) = scene_with(5) else { return };
    let batch = DetachedBatch::start(&scene, work);
    let leader = batch.leader();
    assert!(!leader.freeze(SERVE).is_empty());
    scene.wait_for_leader_other_than(leader);
    leader.thaw(SERVE);
    batch.finish();
    scene.assert_clean(KILLED_CLEAN_SPAN);
}

#[test]
fn a_thawed_former_leader_does_not_disturb_commands() {
    freeze_and_thaw_leader(Work::Commands);
}

#[test]
fn a_thawed_former_leader_does_not_disturb_a_render() {
    freeze_and_thaw_leader(Work::Image);
}

/// Lets the worker of each host log in to all others, as the user on the laptop can.
fn let_hosts_log_in(rig: &Rig) {
    let file = |name: &str| std::fs::read_to_string(rig.laptop().ssh_dir().join(name)).expect("the laptop has it");
    let key = file("id_ed25519");
    let known = file("known_hosts");
    let line = format!("umask 77; mkdir -p .ssh; cd .ssh; echo '{key}' >id_ed25519; echo '{known}' >known_hosts");
    assert!(rig.hosts().iter().all(|host| host.exec_as_worker(&line).status.success()));
}

#[test]
fn rebooted_hosts_rejoin_if_a_manager_can_log_in_to_them() {
    let Some(rig) = rig_with(5) else { return };
    let_hosts_log_in(&rig);
    let scene = Scene::on(rig);
    let cluster = scene.write_cluster(&ClusterText::of(&FIVE, ""));
    let options = ["--cluster", cluster.to_str().unwrap(), "--detach", "--managers", &MANAGERS.join(",")];
    let values: Vec<String> = (0..TASKS).map(|value| value.to_string()).collect();
    let values: Vec<&str> = ["-s", "sleep 1000", ":::"].into_iter().chain(values.iter().map(String::as_str)).collect();
    let batch = titan(&scene, &[&["map"], &options[..], &TIMEOUTS, &values].concat()).expect(0);
    wait_until_running(&scene, 0, 10);
    let leader = scene.leader().name();
    let follower = scene.rig.hosts().iter().find(|host| host.name() != leader).expect("only one host leads");
    let restarted = [follower, scene.rig.host("epsilon")];
    for host in restarted {
        host.power_off();
        host.power_on();
    }
    let works = |host: &Host| host.processes().iter().any(|process| process.line().starts_with("sleep 1000"));
    wait_until(PATIENCE, "both hosts run tasks again", || restarted.into_iter().all(works));
    titan(&scene, &["cancel", batch.text().trim()]).expect(0);
    titan(&scene, &["attach"]).expect(1);
    scene.assert_clean(KILLED_CLEAN_SPAN);
}

#[test]
fn status_and_cancel_work_immediately_after_a_detached_start() {
    let Some(scene) = scene_with(3) else { return };
    let cluster = scene.write_cluster(&ClusterText::of(&MANAGERS, ""));
    let options = ["--cluster", cluster.to_str().unwrap(), "--detach"];
    let arguments = [&["map"], &options[..], &["sleep", ":::", "1000", "1001", "1002"]].concat();
    let id = titan(&scene, &arguments).expect(0).text();
    let tasks = || titan(&scene, &["status", "--json"]).expect(0).json()[0]["tasks"].clone();
    assert_eq!(tasks()["total"], 3);
    let cancelled = titan(&scene, &["cancel", "map"]).expect(0);
    assert_eq!((&tasks()["cancelled"], &tasks()["total"]), (&3.into(), &3.into()));
    let shown = titan(&scene, &["attach"]).expect(1);
    assert_eq!(shown.text(), "");
    let summary = format!("titan: batch {} (map) has finished: CANCELLED, 0 of 3 tasks COMPLETED", id.trim());
    for stderr in [cancelled.stderr, shown.stderr] {
        // Whether a login is slow enough for this notice depends on the machine's load.
        let messages: Vec<_> = stderr.lines().filter(|line| !line.contains(": no response from its ")).collect();
        assert_eq!(messages, [&summary]);
    }
    scene.assert_clean(KILLED_CLEAN_SPAN);
}

#[test]
fn a_cancelled_batch_stays_cancelled_when_its_managers_crash() {
    let Some(scene) = scene_with(3) else { return };
    let cluster = scene.write_cluster(&ClusterText::of(&MANAGERS, ""));
    // Each task outlives its SIGTERM until the managers are dead.
    let line =
        &format!("trap 'touch ~/told; {BLOCKING_SCRIPT}; exit 1' TERM; echo {{}} >>~/ran; while :; do sleep 0.1; done");
    let options = ["--cluster", cluster.to_str().unwrap(), "--detach", "-j1", "--kill-after", "10m"];
    let values = ["-s", line, ":::", "1", "2", "3", "4", "5", "6", "7", "8", "9"];
    let started = titan(&scene, &[&["map"], &options[..], &TIMEOUTS, &values].concat()).expect(0);
    let has =
        |file: &str, host: &&str| scene.rig.host(host).exec_as_worker(&format!("test -e ~/{file}")).status.success();
    wait_until(PATIENCE, "each host runs a task", || MANAGERS.iter().all(|host| has("ran", host)));
    let mut cancelling = scene.titan(["cancel", started.text().trim()]).spawn().expect("titan can be started");
    wait_until(PATIENCE, "every task gets SIGTERM", || MANAGERS.iter().all(|host| has("told", host)));
    cancelling.kill().and_then(|()| cancelling.wait()).expect("it waits for the batch's end");
    for manager in MANAGERS {
        scene.rig.host(manager).kill(SUPERVISE);
        scene.rig.host(manager).kill(SERVE);
    }
    scene.unblock(&MANAGERS);
    titan(&scene, &["attach"]).expect(1);
    assert_eq!(titan(&scene, &["status", "--json"]).json()[0]["state"], "CANCELLED");
    for manager in MANAGERS {
        let ran = Outcome::from(scene.rig.host(manager).exec_as_worker("cat ~/ran; rm ~/ran ~/told")).text();
        assert_eq!(ran.lines().count(), 1, "another task started on {manager}: {ran}");
    }
    scene.assert_clean(KILLED_CLEAN_SPAN);
}
