//! Batches that go on without the laptop: their managers on hosts are killed, switched off and cut off, and the results are the same.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use super::{rig_with, scene_with, titan, wait_until_running};
use titan_tests::cli::{Outcome, PATIENCE, Running, drawn};
use titan_tests::rig::{Host, Rig, Signal, wait_until};
use titan_tests::scene::{BLOCKING_SCRIPT, ClusterText, KILLED_CLEAN_SPAN, Scene, UNTIL_FINISH, picture};

const FIVE: [&str; 5] = ["alpha", "beta", "gamma", "delta", "epsilon"];
/// Hosts that keep the record.
const MEMBERS: [&str; 3] = ["alpha", "beta", "gamma"];
/// A dead or unreachable manager is noticed soon.
const RULES: [&str; 4] = ["--heartbeat", "500ms", "--unhealthy-after", "3s"];
/// Words in the command lines of a deputy, of the process that starts it again, and of the titan that one of them has started to run the batch.
const DEPUTY: &str = " serves";
const WATCHER: &str = " stays";
const ACTING: &str = " acts";
/// Number of tasks of a command.
const TASKS: usize = 100;
/// Number of a batch's first tasks, which are not blocked.
const FREE: u64 = 4;

/// Work of a batch that is left to its hosts.
#[derive(Clone, Copy)]
enum Work {
    /// Each task notes that it runs, and blocks.
    Commands,
    Picture,
}

/// A batch that runs without the laptop.
struct Night<'s> {
    scene: &'s Scene,
    work: Work,
    picture: PathBuf,
}

impl<'s> Night<'s> {
    /// Begins a batch on all five hosts, and leaves it to them.
    fn begin(scene: &'s Scene, work: Work) -> Self {
        Self::begin_with(scene, work, "10m")
    }

    /// Does the same with another lease.
    fn begin_with(scene: &'s Scene, work: Work, lease: &str) -> Self {
        let cluster = ClusterText::of(&FIVE, &format!("block:{FREE}..:/etc/ssh/finish")).scheduler("speculate = 'off'");
        let (cluster, picture) = (scene.write_cluster(&cluster), scene.work_file("png"));
        let values: Vec<String> = (1..=TASKS).map(|value| value.to_string()).collect();
        let members = MEMBERS.join(",");
        let place = ["--cluster", cluster.to_str().unwrap(), "--detach", "--managers", &members];
        let waits = format!("test {{}} -le {FREE} || {BLOCKING_SCRIPT}");
        let line = &format!("echo {{}} >>~/ran; echo {{}} $$; {waits}; echo {{}} $$");
        let rules = [&RULES[..], &["--lease", lease]].concat();
        let words: Vec<&str> = match work {
            Work::Commands => [&["map"], &place[..], &rules, &["-s", line, ":::"]].concat(),
            Work::Picture => [&picture::ARGUMENTS[..], &place, &rules, &["-o", picture.to_str().unwrap()]].concat(),
        };
        let values = values.iter().map(String::as_str).filter(|_| matches!(work, Work::Commands));
        titan(scene, &words.into_iter().chain(values).collect::<Vec<_>>()).expect(0);
        assert!(scene.rig.laptop().processes().is_empty(), "the laptop has nothing to do with it any more");
        Self { scene, work, picture }
    }

    /// Waits until tasks run, and returns the host whose deputy leads.
    fn leader(&self) -> &'s Host {
        let leads = |host: &&Host| host.processes().iter().any(|process| process.line().contains(ACTING));
        wait_until_running(self.scene, FREE, 10);
        wait_until(PATIENCE, "one deputy runs the batch", || self.scene.rig.hosts().iter().any(|host| leads(&host)));
        self.scene.rig.hosts().iter().find(leads).expect("nothing has happened to it")
    }

    /// Returns how many tasks are COMPLETED.
    fn done(&self) -> u64 {
        let status = titan(self.scene, &["status", "--json"]);
        status.json()[0]["tasks"]["completed"].as_u64().unwrap_or(0)
    }

    /// Brings the results home, and checks them.
    fn morning(&self) -> Outcome {
        self.scene.unblock(&FIVE);
        let shown = titan(self.scene, &["attach"]).expect(0);
        match self.work {
            Work::Picture => {
                let drawn = std::fs::read(&self.picture).expect("the picture is in its place");
                assert!(drawn == picture::local(), "another picture:\n{}", shown.stderr);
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
        self.assert_once(&shown.stderr);
        shown
    }

    /// Asserts that each task of a command has begun once on the hosts that are on.
    fn assert_once(&self, told: &str) {
        let mut ran = Vec::new();
        for host in self.scene.rig.hosts().iter().filter(|host| host.is_up()) {
            let noted = host.exec_as_worker("cat ~/ran 2>/dev/null; rm -f ~/ran").stdout;
            ran.extend(String::from_utf8(noted).unwrap().lines().map(str::to_owned));
        }
        let once: BTreeSet<&String> = ran.iter().collect();
        assert_eq!(once.len(), ran.len(), "some task ran twice: {ran:?}\n{told}");
    }
}

fn the_leader_is_killed(work: Work) {
    let Some(scene) = scene_with(5) else { return };
    let night = Night::begin(&scene, work);
    let leader = night.leader();
    assert_eq!(leader.kill(DEPUTY).len(), 1);
    night.morning();
    scene.assert_clean(KILLED_CLEAN_SPAN);
}

#[test]
fn commands_get_over_the_death_of_their_manager() {
    the_leader_is_killed(Work::Commands);
}

#[test]
fn a_picture_gets_over_the_death_of_its_manager() {
    the_leader_is_killed(Work::Picture);
}

fn the_leaders_host_is_switched_off(work: Work) {
    let Some(scene) = scene_with(5) else { return };
    // Its commands are tried again when they have certainly ended.
    let night = Night::begin_with(&scene, work, "30s");
    let leader = night.leader();
    leader.power_off();
    night.morning();
    leader.power_on();
    // Files on that host's disk go when somebody asks for it.
    titan(&scene, &["clean"]).expect(0);
    leader.exec_as_worker("rm -f ~/ran");
    scene.assert_clean(KILLED_CLEAN_SPAN);
}

#[test]
fn commands_get_over_the_loss_of_their_managers_host() {
    the_leaders_host_is_switched_off(Work::Commands);
}

#[test]
fn a_picture_gets_over_the_loss_of_its_managers_host() {
    the_leaders_host_is_switched_off(Work::Picture);
}

fn managers_are_cut_off(work: Work) {
    let Some(scene) = scene_with(5) else { return };
    let night = Night::begin(&scene, work);
    let leader = night.leader().name();
    let followers: Vec<&str> = MEMBERS.into_iter().filter(|member| *member != leader).collect();
    // One of three is no loss.
    scene.rig.host(followers[0]).cut();
    let before = night.done();
    scene.unblock(&[leader]);
    wait_until(PATIENCE, "the others go on", || night.done() > before);
    // Two of three are a majority: nothing is decided without them.
    scene.rig.host(followers[1]).cut();
    let is_led = || scene.rig.hosts().iter().any(|host| host.processes().iter().any(|it| it.line().contains(ACTING)));
    wait_until(PATIENCE, "nobody leads any more", || !is_led());
    followers.iter().for_each(|member| scene.rig.host(member).heal());
    night.morning();
    scene.assert_clean(KILLED_CLEAN_SPAN);
}

#[test]
fn commands_wait_for_a_majority_of_their_managers() {
    managers_are_cut_off(Work::Commands);
}

#[test]
fn a_picture_waits_for_a_majority_of_its_managers() {
    managers_are_cut_off(Work::Picture);
}

fn all_managers_are_killed(work: Work) {
    let Some(scene) = scene_with(5) else { return };
    let night = Night::begin(&scene, work);
    night.leader();
    for member in MEMBERS {
        scene.rig.host(member).kill(WATCHER);
        scene.rig.host(member).kill(DEPUTY);
    }
    night.morning();
    scene.assert_clean(KILLED_CLEAN_SPAN);
}

#[test]
fn commands_whose_managers_are_all_dead_go_on_when_somebody_attaches() {
    all_managers_are_killed(Work::Commands);
}

#[test]
fn a_picture_whose_managers_are_all_dead_goes_on_when_somebody_attaches() {
    all_managers_are_killed(Work::Picture);
}

/// Lets two machines attach at once. Returns what both have shown.
fn two_machines_attach(work: Work) -> Option<[Outcome; 2]> {
    let scene = scene_with(5)?;
    let night = Night::begin(&scene, work);
    night.leader();
    std::fs::create_dir(scene.rig.laptop().work_dir().join("elsewhere")).unwrap();
    let other = Running::start(&mut scene.titan(["attach", "--hosts", "alpha", "--batch-dir", "elsewhere"]));
    wait_until(PATIENCE, "the other machine has fetched results", || {
        let mut batches = std::fs::read_dir(scene.rig.laptop().work_dir().join("elsewhere")).unwrap().flatten();
        batches.any(|batch| batch.path().join("kept").read_dir().is_ok_and(|mut files| files.next().is_some()))
    });
    let shown = night.morning();
    let other = other.wait();
    scene.assert_no_process(KILLED_CLEAN_SPAN);
    Some([shown, other.expect(0)])
}

#[test]
fn two_machines_get_the_same_output_of_a_batch() {
    let Some([one, other]) = two_machines_attach(Work::Commands) else { return };
    let sorted = |outcome: &Outcome| {
        let mut lines: Vec<String> = outcome.text().lines().map(str::to_owned).collect();
        lines.sort();
        lines
    };
    assert_eq!(sorted(&other), sorted(&one));
}

#[test]
fn two_machines_bring_the_same_picture_home() {
    two_machines_attach(Work::Picture);
}

#[test]
fn a_batch_is_left_to_its_hosts_in_its_middle() {
    let Some(scene) = scene_with(5) else { return };
    let mut run = scene.start(&ClusterText::of(&FIVE, UNTIL_FINISH));
    run.wait_until_midway(&FIVE);
    titan(&scene, &["detach"]).expect(0);
    let left = run.finish();
    left.assert_code(1);
    assert!(left.picture.is_none(), "it isn't complete yet");
    titan(&scene, &["attach"]).expect(0);
    let pictures = scene.files_in(".").into_iter().filter(|(name, _)| name.ends_with(".png"));
    assert!(pictures.map(|(_, bytes)| bytes).eq([picture::local().to_vec()]));
    scene.assert_clean(KILLED_CLEAN_SPAN);
}

#[test]
fn commands_are_left_to_their_hosts_in_their_middle() {
    let Some(scene) = scene_with(5) else { return };
    let script = format!("echo {{}} >>~/ran; test {{}} -lt {FREE} || {BLOCKING_SCRIPT}; echo {{}}");
    let cluster = scene.write_cluster(&ClusterText::of(&FIVE, ""));
    let place = ["map", "--cluster", cluster.to_str().unwrap(), "-k", "-s", &script, ":::"];
    let values: Vec<String> = (0..50).map(|value| value.to_string()).collect();
    let words: Vec<&str> = place.into_iter().chain(values.iter().map(String::as_str)).collect();
    let began = Running::start(&mut scene.titan(words));
    wait_until_running(&scene, FREE, 10);
    titan(&scene, &["detach"]).expect(0);
    let before = began.wait();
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
fn hosts_get_what_finished_jobs_have_left_here_and_who_cleans_takes_them_nothing() {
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
    let words = ["batch", "--cluster", cluster.to_str().unwrap(), file.to_str().unwrap()];
    let began = Running::start(&mut scene.titan(words));
    wait_until(PATIENCE, "the first job is over", || scene.rig.laptop().work_dir().join("a.txt").exists());
    let refused = titan(&scene, &["clean", "--hosts", "alpha"]).expect(1);
    assert!(refused.text().contains("cache not removed: a batch is running on this host"), "{}", refused.text());
    titan(&scene, &["detach", "--managers", "nobody"]).expect(2).says("is not a host that can manage batch");
    titan(&scene, &["detach"]).expect(0);
    let left = began.wait();
    left.expect(1);
    // Deleted inputs are sent again.
    scene.rig.host("alpha").exec_as_worker("rm -rf ~/.cache/titan/blobs; touch ~/go");
    titan(&scene, &["attach"]).expect(0);
    let whole = std::fs::read_to_string(scene.rig.laptop().work_dir().join("c.txt")).unwrap();
    assert_eq!(whole, "1\ngiven\ngiven\n");
    scene.rig.host("alpha").exec_as_worker("rm ~/go");
    scene.assert_clean(KILLED_CLEAN_SPAN);
}

fn a_frozen_manager_thaws(work: Work) {
    let Some(scene) = scene_with(5) else { return };
    let night = Night::begin(&scene, work);
    let leader = night.leader();
    let frozen = [leader.signal(DEPUTY, Signal::STOP), leader.signal(ACTING, Signal::STOP)].concat();
    assert_eq!(frozen.len(), 2);
    let leads_elsewhere = || {
        let others = scene.rig.hosts().iter().filter(|host| host.name() != leader.name());
        others.flat_map(Host::processes).any(|process| process.line().contains(ACTING))
    };
    wait_until(PATIENCE, "another one leads", leads_elsewhere);
    leader.signal(ACTING, Signal::CONT);
    leader.signal(DEPUTY, Signal::CONT);
    night.morning();
    scene.assert_clean(KILLED_CLEAN_SPAN);
}

#[test]
fn a_frozen_manager_of_commands_does_nothing_when_it_thaws() {
    a_frozen_manager_thaws(Work::Commands);
}

#[test]
fn a_frozen_manager_of_a_picture_does_nothing_when_it_thaws() {
    a_frozen_manager_thaws(Work::Picture);
}

/// Lets the worker of each host log in to all others, as the person on the laptop can.
fn let_hosts_log_in(rig: &Rig) {
    let file = |name: &str| std::fs::read_to_string(rig.laptop().ssh_dir().join(name)).expect("the laptop has it");
    let (key, known) = (file("id_ed25519"), file("known_hosts"));
    let line = format!("umask 77; mkdir -p .ssh; cd .ssh; echo '{key}' >id_ed25519; echo '{known}' >known_hosts");
    assert!(rig.hosts().iter().all(|host| host.exec_as_worker(&line).status.success()));
}

#[test]
fn hosts_that_were_restarted_are_taken_in_again_by_those_that_can_log_in_there() {
    let Some(rig) = rig_with(5) else { return };
    let_hosts_log_in(&rig);
    let scene = Scene::on(rig);
    let cluster = scene.write_cluster(&ClusterText::of(&FIVE, ""));
    let place = ["--cluster", cluster.to_str().unwrap(), "--detach", "--managers", &MEMBERS.join(",")];
    let values: Vec<String> = (0..TASKS).map(|value| value.to_string()).collect();
    let values: Vec<&str> = ["-s", "sleep 1000", ":::"].into_iter().chain(values.iter().map(String::as_str)).collect();
    let batch = titan(&scene, &[&["map"], &place[..], &RULES, &values].concat()).expect(0);
    let leads = |host: &&Host| host.processes().iter().any(|process| process.line().contains(ACTING));
    wait_until(PATIENCE, "one deputy runs the batch", || scene.rig.hosts().iter().any(|host| leads(&host)));
    wait_until_running(&scene, 0, 10);
    let follower = scene.rig.hosts()[..MEMBERS.len()].iter().find(|host| !leads(host)).expect("one of three leads");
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
fn a_batch_that_has_just_been_left_to_its_hosts_is_told_of_and_cancelled_as_any_other() {
    let Some(scene) = scene_with(3) else { return };
    let cluster = scene.write_cluster(&ClusterText::of(&MEMBERS, ""));
    let place = ["--cluster", cluster.to_str().unwrap(), "--detach"];
    titan(&scene, &[&["map"], &place[..], &["sleep", ":::", "1000", "1001", "1002"]].concat()).expect(0);
    let tasks = || titan(&scene, &["status", "--json"]).expect(0).json()[0]["tasks"].clone();
    assert_eq!(tasks()["total"], 3);
    let cancelled = titan(&scene, &["cancel", "map"]).expect(0);
    assert_eq!((&tasks()["cancelled"], &tasks()["total"]), (&3.into(), &3.into()));
    let shown = titan(&scene, &["attach"]).expect(1);
    assert_eq!((shown.text(), shown.stderr), (String::new(), cancelled.stderr));
    scene.assert_clean(KILLED_CLEAN_SPAN);
}

#[test]
fn a_cancelled_batch_stays_cancelled_when_its_managers_die() {
    let Some(scene) = scene_with(3) else { return };
    let cluster = scene.write_cluster(&ClusterText::of(&MEMBERS, ""));
    // Each task outlives its SIGTERM until the managers are dead.
    let line =
        &format!("trap 'touch ~/told; {BLOCKING_SCRIPT}; exit 1' TERM; echo {{}} >>~/ran; while :; do sleep 0.1; done");
    let place = ["--cluster", cluster.to_str().unwrap(), "--detach", "-j1", "--kill-after", "10m"];
    let values = ["-s", line, ":::", "1", "2", "3", "4", "5", "6", "7", "8", "9"];
    let begun = titan(&scene, &[&["map"], &place[..], &RULES, &values].concat()).expect(0);
    let has =
        |file: &str, host: &&str| scene.rig.host(host).exec_as_worker(&format!("test -e ~/{file}")).status.success();
    wait_until(PATIENCE, "each host runs a task", || MEMBERS.iter().all(|host| has("ran", host)));
    let mut cancelling = scene.titan(["cancel", begun.text().trim()]).spawn().expect("titan can be started");
    wait_until(PATIENCE, "every task gets SIGTERM", || MEMBERS.iter().all(|host| has("told", host)));
    cancelling.kill().and_then(|()| cancelling.wait()).expect("it waits for the batch's end");
    for member in MEMBERS {
        scene.rig.host(member).kill(WATCHER);
        scene.rig.host(member).kill(DEPUTY);
    }
    scene.unblock(&MEMBERS);
    titan(&scene, &["attach"]).expect(1);
    assert_eq!(titan(&scene, &["status", "--json"]).json()[0]["state"], "CANCELLED");
    for member in MEMBERS {
        let ran = Outcome::from(scene.rig.host(member).exec_as_worker("cat ~/ran; rm ~/ran ~/told")).text();
        assert_eq!(ran.lines().count(), 1, "another task started on {member}: {ran}");
    }
    scene.assert_clean(KILLED_CLEAN_SPAN);
}
