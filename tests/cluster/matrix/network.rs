//! The fault matrix: ssh servers and networks fail for a while, or are bad.

use std::path::Path;
use std::time::Duration;
use titan_tests::fault_case::stage::open_gate_on;
use titan_tests::fault_case::{Kind, Pace, Recovery, Row, Stage, by_ssh};
use titan_tests::scene::{CLEAN_SPAN, ClusterText, Scene};
use titan_tests::test_env::PATIENCE;
use titan_tests::testbed::{Host, Signal, holds_within, wait_until};

/// File in the work directory that blocks logins to beta.
const LOGIN_BLOCKER: &str = "login-blocked";
/// Program that carries bytes late, or damages them.
const WIRE: &str = env!("CARGO_BIN_EXE_wire");

titan_tests::matrix_tests! {
    sshd_restarted_without_its_sessions: commands, kernels;
    sshd_killed_with_its_sessions_started_again: commands, kernels;
    partition_of_5_s: commands, kernels;
    partition_longer_than_unhealthy_after: commands;
    partition_longer_than_unhealthy_after_reruns_tiles: kernels;
    partition_longer_than_the_lease: commands, kernels;
    one_way_partition_to_the_host: commands;
    one_way_partition_from_the_host: commands;
    one_way_partition_to_the_host_reruns_tiles: kernels;
    one_way_partition_from_the_host_reruns_tiles: kernels;
    packet_loss: commands, kernels;
    titan_sigkilled_resumed_and_interrupted_before_it_has_reached_a_host: commands, kernels;
    titan_interrupted_while_a_host_is_cut_off_resumed_the_host_comes_back: commands;
    partition_while_output_spills_to_disk: commands;
    laptop_suspended: commands, kernels;
    laptops_network_switched_off_for_6_s: commands, kernels;
    high_latency: commands, kernels;
    slow_link_with_large_results: commands, kernels;
    a_corrupted_frame_to_the_host: commands, kernels;
    a_corrupted_frame_from_the_host: commands, kernels;
}

fn sshd_restarted_without_its_sessions() -> Row {
    Row::new(|stage| {
        stage.host("beta").stop_sshd();
        stage.host("beta").start_sshd();
    })
}

fn sshd_killed_with_its_sessions_started_again() -> Row {
    Row::new(|stage| {
        stage.host("beta").stop_sshd();
        stage.host("beta").end_sessions();
        stage.host("beta").start_sshd();
    })
}

fn partition_of_5_s() -> Row {
    Row::new(|stage| {
        stage.host("beta").cut();
        stage.lasts(Duration::from_secs(5));
        heal(stage);
    })
}

fn partition_longer_than_unhealthy_after() -> Row {
    Row::with_silent_host(|stage| {
        stage.host("beta").cut();
        wait_until_unhealthy(stage);
        heal(stage);
    })
}

fn partition_longer_than_unhealthy_after_reruns_tiles() -> Row {
    Row::with_rerun_tiles(|stage| {
        stage.host("beta").cut();
        stage.wait_until_tried_again();
        heal(stage);
        stage.wait_until_healthy("beta");
    })
}

fn partition_longer_than_the_lease() -> Row {
    Row {
        pace: Pace::Hasty,
        recovery: Recovery::NewAttempt,
        ..Row::new(|stage| {
            stage.host("beta").cut();
            stage.run().wait_for("beta's session is given up", |events| events.was("beta", "restarting"));
            stage.wait_until_tried_again();
            let left = stage.host("beta").processes();
            let is_twice = stage.kind == Kind::Command && !left.is_empty();
            assert!(!is_twice, "tried again while it may still run: {left:?}");
            heal(stage);
        })
    }
}

fn one_way_partition_to_the_host() -> Row {
    Row::with_silent_host(cut_inbound)
}

fn one_way_partition_from_the_host() -> Row {
    Row::with_silent_host(cut_outbound)
}

fn one_way_partition_to_the_host_reruns_tiles() -> Row {
    Row::with_rerun_tiles(cut_inbound)
}

fn one_way_partition_from_the_host_reruns_tiles() -> Row {
    Row::with_rerun_tiles(cut_outbound)
}

fn packet_loss() -> Row {
    Row {
        script: "seq {} 20000; echo {} >&2",
        mend: |stage| stage.host("beta").lose_nothing(),
        ..Row::new(|stage| {
            stage.host("beta").lose(20).expect("the kernel has cls_bpf");
            wait_until(PATIENCE, "beta retransmits", || retransmissions(stage) > 0);
        })
    }
}

fn titan_sigkilled_resumed_and_interrupted_before_it_has_reached_a_host() -> Row {
    Row {
        cluster: with_blockable_login,
        recovery: Recovery::NewAttempt,
        ..Row::new(|stage| {
            stage.kill_titan();
            let blocker = stage.scene.write(LOGIN_BLOCKER, "");
            stage.resume();
            stage.run().wait_for("alpha is reached", |events| events.was("alpha", "healthy"));
            stage.run().signal(Signal::INT);
            stage.run().wait_for("titan stops", |events| events.text().contains("stopping"));
            let events = stage.run().events();
            assert!(!events.was("beta", "healthy"), "beta was reached before the signal: {events}");
            std::fs::remove_file(blocker).unwrap();
            drop(stage.end_titan(130));
            let left = || stage.scene.rig.hosts().iter().flat_map(Host::processes).collect::<Vec<_>>();
            assert!(holds_within(CLEAN_SPAN, || left().is_empty()), "agents wait for their lease: {:?}", left());
            stage.resume();
        })
    }
}

fn titan_interrupted_while_a_host_is_cut_off_resumed_the_host_comes_back() -> Row {
    Row::with_silent_host(|stage| {
        stage.host("beta").cut();
        stage.run().signal(Signal::INT);
        drop(stage.end_titan(130));
        stage.resume();
        stage.run().wait_for("alpha is reached", |events| events.was("alpha", "healthy"));
        stage.run().wait_for("beta is tried in vain", |events| events.was("beta", "starting"));
        // The system goes on trying to deliver what the first titan has said at its end, which would stop tasks. So
        // these connections are ended before the host comes back.
        stage.host("beta").end_sessions();
        heal(stage);
    })
}

fn partition_while_output_spills_to_disk() -> Row {
    Row {
        script: "seq {} 1000000; echo {} >&2",
        mend: |stage| drop(stage.host("beta").exec("umount /var/tmp && rmdir ~worker/disk")),
        ..Row::new(|stage| {
            // All other places there are in memory.
            let mount = "mkdir -m 1777 ~worker/disk && mount --bind ~worker/disk /var/tmp && stat -f -c %T /var/tmp";
            let kind = stage.host("beta").exec(mount).stdout;
            assert!(!kind.is_empty() && !kind.starts_with(b"tmpfs"), "{}", String::from_utf8_lossy(&kind));
            stage.host("beta").cut();
            open_gate_on(stage.host("beta"));
            let prints = || stage.host("beta").processes().iter().any(|process| process.line().contains("seq "));
            wait_until(PATIENCE, "what printed on beta has ended though nobody listens", || !prints());
            heal(stage);
        })
    }
}

fn laptop_suspended() -> Row {
    Row { struck: &["alpha", "beta"], options: &["--unhealthy-after", "8s"], ..Row::new(sleep) }
}

fn laptops_network_switched_off_for_6_s() -> Row {
    Row {
        struck: &["alpha", "beta"],
        ..Row::new(|stage| {
            let switch =
                |state| assert!(stage.scene.rig.command("ip").args(["link", "set", "br0", state]).status().is_ok());
            switch("down");
            stage.lasts(Duration::from_secs(6));
            switch("up");
            stage.restart_clock();
        })
    }
}

fn high_latency() -> Row {
    Row { cluster: late, ..Row::new(|_| {}) }
}

fn slow_link_with_large_results() -> Row {
    Row {
        pace: Pace::Watchful,
        script: "seq {} 20000; echo {} >&2",
        mend: Stage::assert_beta_stayed_healthy,
        ..Row::new(|stage| {
            stage.host("beta").limit_rate(1000).expect("the kernel has tbf");
        })
    }
}

fn a_corrupted_frame_to_the_host() -> Row {
    Row { cluster: damaged, ..Row::new(|stage| damage(stage, "there")) }
}

fn a_corrupted_frame_from_the_host() -> Row {
    Row { cluster: damaged, ..Row::new(|stage| damage(stage, "back")) }
}

fn sleep(stage: &mut Stage) {
    stage.scene.rig.laptop().signal("ssh", Signal::STOP);
    stage.scene.rig.hosts().iter().for_each(Host::cut);
    stage.run().signal(Signal::STOP);
    stage.lasts(Duration::from_secs(12));
    stage.scene.rig.hosts().iter().for_each(Host::heal);
    stage.scene.rig.laptop().signal("ssh", Signal::CONT);
    stage.run().signal(Signal::CONT);
    stage.restart_clock();
}

fn heal(stage: &mut Stage) {
    stage.host("beta").heal();
    stage.restart_clock_once();
}

fn wait_until_unhealthy(stage: &mut Stage) {
    stage.run().wait_for("beta is UNHEALTHY", |events| events.was("beta", "unhealthy"));
}

fn cut_inbound(stage: &mut Stage) {
    stage.host("beta").cut_inbound().expect("the kernel has cls_bpf");
    last_until_titan_acts(stage);
}

fn cut_outbound(stage: &mut Stage) {
    stage.host("beta").cut_outbound().expect("the kernel has cls_bpf");
    last_until_titan_acts(stage);
}

fn last_until_titan_acts(stage: &mut Stage) {
    match stage.kind {
        Kind::Command => wait_until_unhealthy(stage),
        Kind::Kernel => stage.wait_until_tried_again(),
    }
    stage.host("beta").lose_nothing();
    stage.restart_clock_once();
    stage.wait_until_healthy("beta");
}

/// Number of TCP segments that beta has retransmitted.
fn retransmissions(stage: &Stage) -> u32 {
    let counted = stage.host("beta").exec("awk '/^Tcp:/ { print $13 }' /proc/net/snmp | tail -n 1");
    String::from_utf8_lossy(&counted.stdout).trim().parse().unwrap_or_default()
}

/// A cluster in which beta is reached over a wire that delays each byte by 100 ms each way.
fn late(scene: &Scene, faults: &str) -> ClusterText {
    let address = scene.rig.host("beta").address();
    scene.rig.laptop().add_ssh_config(&format!("Host beta\n    ProxyCommand {WIRE} delay 100 {address}:22\n"));
    by_ssh(scene, faults)
}

/// A cluster in which logins to beta wait while [`LOGIN_BLOCKER`] exists.
fn with_blockable_login(scene: &Scene, faults: &str) -> ClusterText {
    let blocker = scene.rig.laptop().work_dir().join(LOGIN_BLOCKER);
    let proxy = format!("while test -e {}; do sleep 0.05; done; exec {WIRE} delay 50 %h:22", path(&blocker));
    scene.rig.laptop().add_ssh_config(&format!("Host beta\n    ProxyCommand sh -c '{proxy}'\n"));
    by_ssh(scene, faults)
}

/// A cluster in which beta is reached over a wire that can flip a bit.
fn damaged(scene: &Scene, faults: &str) -> ClusterText {
    let folder = scene.rig.laptop().work_dir();
    let words = [WIRE, "damage", path(&folder), "ssh", "-oBatchMode=yes", "beta", "exec /bin/sh"];
    ClusterText::new().host("alpha", faults).command("beta", &words, faults)
}

fn path(path: &Path) -> &str {
    path.to_str().expect("the rig's paths are ASCII")
}

fn damage(stage: &mut Stage, direction: &str) {
    let flag = stage.scene.write(direction, "");
    wait_until(PATIENCE, "a bit is flipped", || !flag.exists());
}
