//! The fault matrix: disks are full or read-only, on hosts and on the laptop.

use titan_tests::fault_case::stage::open_gate_on;
use titan_tests::fault_case::{Pace, Recovery, Row, Stage};
use titan_tests::testbed::{Home, HostSpec, Rig};

titan_tests::matrix_tests! {
    home_read_only: commands, kernels;
    home_full_at_bootstrap: commands, kernels;
    all_of_a_hosts_disks_full_at_bootstrap: commands, kernels;
    hosts_disk_full_during_tasks: commands;
    hosts_disk_full_during_tasks_without_effect: kernels;
    hosts_disk_full_while_output_waits_for_a_connection: commands, kernels;
    local_disk_full_then_resumed: commands, kernels;
}

fn home_read_only() -> Row {
    Row { rig: read_only_home, ..Row::new(|stage| assert_agent_is_in(stage, "/var/tmp")) }
}

fn home_full_at_bootstrap() -> Row {
    Row { rig: full_home, ..Row::new(|stage| assert_agent_is_in(stage, "/var/tmp")) }
}

fn all_of_a_hosts_disks_full_at_bootstrap() -> Row {
    Row {
        rig: no_space_at_all,
        struck: &["alpha"],
        ..Row::new(|stage| {
            stage.run().wait_for("beta is given up", |events| events.was("beta", "down"));
            let said = stage.run().events().to_string();
            assert!(said.contains("cannot install the agent in any directory"), "{said}");
            stage.restart_clock();
        })
    }
}

fn hosts_disk_full_during_tasks() -> Row {
    Row {
        recovery: Recovery::NewAttempt,
        ends: "head -c 1000000 /dev/zero > large || exit 9",
        ..Row::new(fill_until_tasks_have_failed)
    }
}

fn hosts_disk_full_during_tasks_without_effect() -> Row {
    Row { mend: remove_ballast, ..Row::new(fill) }
}

fn hosts_disk_full_while_output_waits_for_a_connection() -> Row {
    Row {
        pace: Pace::Watchful,
        script: "seq {} 300000; echo {} >&2",
        mend: remove_ballast,
        ..Row::new(|stage| {
            fill(stage);
            let host = stage.host("beta");
            host.stop_sshd();
            host.end_sessions();
            // alpha stays blocked: alone it could end the batch during the outage.
            open_gate_on(stage.host("beta"));
            stage.run().wait_for("beta is UNHEALTHY", |events| events.was("beta", "unhealthy"));
            // The clock starts before sshd does: when sshd is seen to listen, titan may have gone on already.
            stage.restart_clock();
            stage.host("beta").start_sshd();
        })
    }
}

fn local_disk_full_then_resumed() -> Row {
    Row {
        rig: small_state_folder,
        recovery: Recovery::NewAttempt,
        script: "seq {} 100000; echo {} >&2",
        ..Row::new(fill_the_laptop)
    }
}

fn beta_with(home: Home) -> Rig {
    Rig::of([HostSpec::new("alpha"), HostSpec::new("beta").home(home)])
}

fn read_only_home() -> Rig {
    beta_with(Home::ReadOnly)
}

fn full_home() -> Rig {
    beta_with(Home::Full)
}

/// Two hosts, of which beta has no room for an agent anywhere.
fn no_space_at_all() -> Rig {
    let rig = beta_with(Home::Full);
    let line = "for folder in /tmp /var/tmp /dev/shm /run; do mount -o remount,size=64k $folder; done";
    assert!(rig.exec("beta", line).status.success(), "what is mounted there can be made small");
    rig
}

fn assert_agent_is_in(stage: &mut Stage, folder: &str) {
    let files = stage.host("beta").files();
    let agent = files.iter().find(|path| path.to_string_lossy().contains("/agent-"));
    assert!(agent.is_some_and(|path| path.starts_with(folder)), "{agent:?}");
}

/// Fills all places where beta's tasks can write.
fn fill(stage: &mut Stage) {
    let fill = "mount -o remount,size=8m /tmp && mount -o remount,size=32m /var/tmp; mount -o remount,size=8m /dev/shm; \
                for folder in /tmp /var/tmp /dev/shm; do head -c 100m /dev/zero > $folder/ballast; done; true";
    stage.host("beta").exec(fill);
    let free = stage.host("beta").exec("echo x > /tmp/one-more || echo full");
    assert_eq!(String::from_utf8_lossy(&free.stdout).trim(), "full");
    stage.host("beta").exec("rm -f /tmp/one-more");
}

fn remove_ballast(stage: &Stage) {
    stage.host("beta").exec("rm -f /tmp/ballast /var/tmp/ballast /dev/shm/ballast");
}

fn fill_until_tasks_have_failed(stage: &mut Stage) {
    fill(stage);
    stage.open_gate();
    stage.end_titan(1);
    remove_ballast(stage);
    stage.restart_clock();
    stage.retry();
}

/// Two hosts, and a laptop whose state folder is a small file system of its own.
fn small_state_folder() -> Rig {
    let rig = Rig::new(2);
    let folder = rig.laptop().state_dir();
    let line = "mkdir -p \"$1\" && mount -t tmpfs -o size=32m,mode=700 none \"$1\"";
    let mounted = rig.command("sh").args(["-c", line, "sh"]).arg(folder).status();
    assert!(mounted.is_ok_and(|status| status.success()), "the laptop can mount");
    rig
}

fn fill_the_laptop(stage: &mut Stage) {
    let folder = stage.scene.rig.laptop().state_dir();
    let shell = |stage: &Stage, line: &str| {
        let _ = stage.scene.rig.command("sh").args(["-c", line, "sh"]).arg(&folder).output();
    };
    shell(stage, "head -c 100m /dev/zero > \"$1/ballast\"");
    stage.open_gate();
    stage.end_titan(4);
    shell(stage, "rm \"$1/ballast\"");
    stage.strike_unfinished_tasks();
    stage.restart_clock();
    stage.resume();
}
