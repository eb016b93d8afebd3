//! Nothing of titan stays, however it ends: no process, no socket, no file but the agents that were placed.

use super::{scene_of, scene_with};
use std::time::{Duration, Instant};
use titan_tests::scene::{
    BLOCKED, CLEAN_SPAN, ClusterText, KILLED_CLEAN_SPAN, Run, SHORT_LEASE, Scene, UNTIL_FINISH, picture,
};
use titan_tests::testbed::{Host, HostSpec, Signal, wait_until};

const TWO: [&str; 2] = ["alpha", "beta"];
/// A rate limit that does not slow an upload, in kbit/s.
const FAST_KBIT: u32 = 1_000_000;
/// Longest wait for the start of an upload or a login. It begins in a second; this is for machines under load.
const PATIENCE: Duration = Duration::from_secs(120);

#[test]
fn each_signal_ends_a_batch_and_leaves_nothing() {
    let Some(scene) = scene_with(2) else { return };
    for (signal, code) in [(Signal::INT, 130), (Signal::TERM, 143), (Signal::HUP, 129)] {
        let mut run = scene.start(&ClusterText::of(&TWO, BLOCKED));
        run.wait_until_midway(&TWO);
        run.signal(signal);
        let signalled = Instant::now();
        let done = run.finish();
        assert!(signalled.elapsed() < CLEAN_SPAN, "it took {:?}", signalled.elapsed());
        done.assert_code(code);
        let completed = done.events.completed().len();
        assert!(completed < picture::TILES, "it was in the middle");
        assert_eq!(done.picture, None, "half a picture is none");
        assert!(done.events.text().contains(&format!("interrupted: {completed} of 64 done")), "{}", done.events);
        assert_eq!((&done.summary["state"], &done.summary["exit_code"]), (&"CANCELLED".into(), &code.into()));
        scene.assert_clean(CLEAN_SPAN.saturating_sub(signalled.elapsed()));
    }
}

#[test]
fn after_a_normal_end_everything_is_gone_when_titan_is() {
    let Some(scene) = scene_with(2) else { return };
    scene.run(&ClusterText::of(&TWO, "")).assert_whole();
    scene.assert_clean(CLEAN_SPAN);
    assert!(scene.rig.laptop().processes().is_empty());
}

#[test]
fn a_signal_while_hosts_are_being_started_ends_titan_at_once() {
    let Some(scene) = scene_of([HostSpec::new("alpha"), HostSpec::new("hole").powered_off()]) else { return };
    // A short timeout could end the login before alpha is midway: a host that is away at the start is left out.
    let cluster = ClusterText::of(&["alpha", "hole"], BLOCKED).ssh("connect_timeout = '5min'");
    let mut run = scene.start(&cluster);
    run.wait_until_midway(&["alpha"]);
    let logging_in = || scene.rig.laptop().processes().iter().any(|process| process.line().ends_with("-- hole"));
    wait_until(PATIENCE, "ssh waits for the black hole", logging_in);
    run.signal(Signal::INT);
    let signalled = Instant::now();
    let done = run.finish();
    done.assert_code(130);
    scene.assert_clean(CLEAN_SPAN.saturating_sub(signalled.elapsed()));
}

#[test]
fn a_signal_while_a_host_is_cut_off_ends_titan_in_time() {
    let Some(scene) = scene_with(2) else { return };
    let mut run = scene.start(&ClusterText::of(&TWO, BLOCKED).short_lease());
    run.wait_until_midway(&TWO);
    scene.rig.host("beta").cut();
    run.signal(Signal::TERM);
    let signalled = Instant::now();
    let done = run.finish();
    done.assert_code(143);
    assert!(signalled.elapsed() < CLEAN_SPAN, "it took {:?}", signalled.elapsed());
    // The laptop and alpha are clean by then. beta is when its lease is over, though it is cut off.
    scene.assert_clean(CLEAN_SPAN);
}

/// Sends SIGTERM, and asserts that titan exits in time and leaves no local process.
#[track_caller]
fn assert_exits_in_time(scene: &Scene, mut run: Run) {
    run.signal(Signal::TERM);
    let signalled = Instant::now();
    run.finish().assert_code(143);
    assert!(signalled.elapsed() < CLEAN_SPAN, "it took {:?}", signalled.elapsed());
    wait_until(CLEAN_SPAN, "no local process is left", || scene.rig.laptop().processes().is_empty());
}

#[test]
fn a_signal_stops_titan_in_time_while_it_reconnects_to_a_host_with_tasks() {
    let Some(scene) = scene_with(1) else { return };
    let mut run = scene.start(&ClusterText::of(&["alpha"], BLOCKED).short_health_timeout());
    run.wait_until_midway(&["alpha"]);
    scene.rig.host("alpha").cut();
    run.wait_for("alpha is unhealthy", |events| events.was("alpha", "unhealthy"));
    assert_exits_in_time(&scene, run);
}

#[test]
fn a_signal_stops_titan_in_time_while_a_host_is_lost_and_a_task_ignores_sigterm() {
    let Some(scene) = scene_with(2) else { return };
    let cluster = scene.write_cluster(&ClusterText::of(&TWO, "").short_lease().scheduler("min_workers = 2"));
    let mut command = scene.titan(["map", "--cluster", cluster.to_str().unwrap(), "--where", "name=alpha"]);
    scene.write("seconds", "1000\n");
    command.args(["-s", "trap '' TERM; sleep {}", "-a", "seconds"]);
    let mut run = Run::start(command, scene.work_file("unused"));
    let is_sleeping = || scene.rig.host("alpha").processes().iter().any(|process| process.line() == "sleep 1000");
    wait_until(PATIENCE, "the task ignores SIGTERM", is_sleeping);
    scene.rig.host("beta").cut();
    run.wait_for("beta is lost", |events| events.text().contains("heartbeat timed out"));
    let logging_in = || scene.rig.laptop().processes().iter().any(|process| process.line().ends_with("-- beta"));
    wait_until(PATIENCE, "titan logs in to beta again", logging_in);
    assert_exits_in_time(&scene, run);
    scene.assert_clean(CLEAN_SPAN);
}

#[test]
fn a_second_sigint_doesnt_wait_for_anybody() {
    let Some(scene) = scene_with(2) else { return };
    let mut run = scene.start(&ClusterText::of(&TWO, BLOCKED).short_lease());
    run.wait_until_midway(&TWO);
    scene.rig.host("beta").cut();
    run.signal(Signal::INT);
    run.wait_for("titan says how to hurry it", |events| events.text().contains("press Ctrl-C again"));
    run.signal(Signal::INT);
    run.finish().assert_code(130);
    scene.rig.host("beta").heal();
    scene.assert_clean(SHORT_LEASE + CLEAN_SPAN);
}

#[test]
fn after_sigkill_no_process_is_left_and_the_next_run_removes_the_files() {
    let Some(scene) = scene_with(2) else { return };
    let cluster = ClusterText::of(&TWO, BLOCKED).short_lease();
    let mut run = scene.start(&cluster);
    run.wait_until_midway(&TWO);
    run.signal(Signal::KILL);
    let killed = Instant::now();
    let done = run.finish();
    assert_eq!(done.status.code(), None);
    assert_eq!(done.picture, None);
    scene.assert_no_process(KILLED_CLEAN_SPAN);
    assert!(killed.elapsed() < KILLED_CLEAN_SPAN);
    let batches = scene.rig.laptop().state_dir().join("titan/batches");
    assert!(std::fs::read_dir(batches).unwrap().count() > 1, "a killed titan can't remove its batch");

    scene.run(&ClusterText::of(&TWO, "")).assert_whole();
    scene.assert_clean(CLEAN_SPAN);
}

/// Makes a host's link slow. Returns false, after a loud line on stderr, where the kernel can't do that.
fn has_slow_link(host: &Host) -> bool {
    titan_prerequisites::require(host.limit_rate(2_000).is_ok(), "a kernel with the tbf queueing discipline")
}

fn wait_for_upload(host: &Host) {
    let uploading = || host.processes().iter().any(|process| process.line().starts_with("head -c"));
    wait_until(PATIENCE, "the upload is under way", uploading);
}

/// Ends a titan while an agent is on its way. The half that has arrived is removed, and the next titan sends a whole
/// one.
#[track_caller]
fn ends_while_it_uploads(signal: Signal, deadline: Duration) {
    let Some(scene) = scene_with(1) else { return };
    let host = scene.rig.host("alpha");
    if !has_slow_link(host) {
        return;
    }
    let cluster = ClusterText::of(&["alpha"], "");
    let mut run = scene.start(&cluster);
    wait_for_upload(host);
    run.signal(signal);
    let signalled = Instant::now();
    run.finish();
    scene.assert_no_process(deadline.saturating_sub(signalled.elapsed()));
    let agents: Vec<_> = host.files().into_iter().filter(|path| path.to_string_lossy().contains("agent-")).collect();
    assert!(agents.is_empty(), "{agents:?}");

    host.limit_rate(FAST_KBIT).unwrap();
    let next = scene.run(&cluster);
    next.assert_whole();
    assert!(next.host("alpha")["sent_bytes"].as_u64() > Some(0), "{}", next.summary);
    scene.assert_clean(CLEAN_SPAN);
}

#[test]
fn an_upload_that_is_interrupted_leaves_no_half_agent() {
    ends_while_it_uploads(Signal::INT, CLEAN_SPAN);
}

#[test]
fn an_upload_whose_titan_is_killed_leaves_no_half_agent() {
    ends_while_it_uploads(Signal::KILL, KILLED_CLEAN_SPAN);
}

#[test]
fn a_host_that_is_cut_off_when_titan_is_killed_cleans_itself() {
    let Some(scene) = scene_with(2) else { return };
    let mut run = scene.start(&ClusterText::of(&TWO, BLOCKED).short_lease());
    run.wait_until_midway(&TWO);
    scene.rig.host("beta").cut();
    run.signal(Signal::KILL);
    run.finish();
    scene.assert_no_process(KILLED_CLEAN_SPAN);
}

/// Starts a batch in which beta is cut off while its agent is on its way; None where the kernel can't slow a link.
fn start_with_a_broken_upload(scene: &Scene, faults: &str) -> Option<Run> {
    let host = scene.rig.host("beta");
    if !has_slow_link(host) {
        return None;
    }
    // alpha gets its agent before, so that only beta's is on its way.
    scene.run(&ClusterText::of(&["alpha"], "")).assert_whole();
    let run = scene.start(&ClusterText::of(&TWO, faults).short_lease().ssh("start_timeout = '12s'"));
    wait_for_upload(host);
    host.cut();
    host.limit_rate(FAST_KBIT).unwrap();
    Some(run)
}

#[test]
fn a_host_that_is_cut_off_while_it_uploads_is_clean_when_it_is_back() {
    let Some(scene) = scene_with(2) else { return };
    let Some(mut run) = start_with_a_broken_upload(&scene, UNTIL_FINISH) else { return };
    run.wait_for("beta is given up", |events| events.text().contains("the agent did not start within 12 s"));
    let done = run.finish();
    done.assert_whole();
    assert!(done.trouble("beta").starts_with("the agent did not start within 12 s"), "{}", done.summary);
    scene.rig.host("beta").heal();
    scene.assert_clean(SHORT_LEASE + CLEAN_SPAN);
}

#[test]
fn a_signal_while_a_broken_upload_hangs_ends_titan_in_time() {
    let Some(scene) = scene_with(2) else { return };
    let Some(mut run) = start_with_a_broken_upload(&scene, BLOCKED) else { return };
    run.wait_until_midway(&["alpha"]);
    run.signal(Signal::INT);
    let signalled = Instant::now();
    let done = run.finish();
    done.assert_code(130);
    assert!(signalled.elapsed() < CLEAN_SPAN, "it took {:?}", signalled.elapsed());
    scene.rig.host("beta").heal();
    scene.assert_clean(SHORT_LEASE + CLEAN_SPAN);
}
