//! Batches that a real build of an earlier release has detached, and that this build takes over as their client.

mod release_0_2;
mod release_0_3;

use std::fs;
use std::path::PathBuf;

use rustix::process::Signal;
use titan_tests::test_env::hosts::{
    THREE_HOSTS, assert_each_ran_once, attach, leader, task_script, wait_for_counts, wait_for_starts, wait_for_status,
    write_cluster,
};
use titan_tests::test_env::running::send_signal;
use titan_tests::test_env::{Desk, PATIENCE, Running};
use titan_tests::testbed::wait_until;

/// Names the directory with the executables `titan-VERSION`.
const VARIABLE: &str = "TITAN_TEST_RELEASES";
const RELEASES: [&str; 2] = [release_0_2::VERSION, release_0_3::VERSION];
const TASKS: usize = 5;
const OUTPUT: &str = "1\n2\n3\n4\n5\n";

/// Returns the path of a release's executable, quoted for the shell.
#[track_caller]
fn released(version: &str) -> String {
    let directory = std::env::var(VARIABLE).unwrap_or_else(|_| panic!("{VARIABLE} is not set; run: .ci/full released"));
    format!("'{directory}/titan-{version}'")
}

/// Runs a release, and returns the batch ID that it prints.
#[track_caller]
fn run_released(desk: &Desk, version: &str, arguments: &str) -> String {
    desk.sh(&format!("{} {arguments}", released(version))).expect(0).text().trim().to_owned()
}

/// Detaches a batch of which two tasks complete and three block. Each task also writes a file.
fn detach(desk: &Desk, version: &str) -> String {
    write_cluster(desk, &THREE_HOSTS, 1);
    let script = format!("{}; echo file {{}} >{{}}.txt", task_script(desk, 2));
    let options = "--detach --managers 3 --cluster c.toml -k -o {}.txt";
    let batch = run_released(desk, version, &format!("map {options} -s '{script}' ::: 1 2 3 4 5"));
    // This may upload the current program, which on a busy machine takes longer than `titan status` waits.
    desk.run(&format!("export {batch}")).expect(0);
    wait_for_counts(desk, 2, 3);
    batch
}

fn daemon_directories(desk: &Desk) -> Vec<PathBuf> {
    let is_daemon = |path: &PathBuf| {
        path.parent().is_some_and(|parent| parent.ends_with("titan/deputies") || parent.ends_with("titan/daemons"))
    };
    desk.home_files().into_iter().filter(is_daemon).collect()
}

/// Kills all processes, as a reboot of all hosts would.
fn reboot(desk: &Desk) {
    wait_until(PATIENCE, "all processes are gone", || {
        let processes = desk.processes();
        // Stopped first, so that none of them sees another one die.
        for signal in [Signal::STOP, Signal::KILL] {
            processes.iter().for_each(|(pid, _)| send_signal(*pid, signal));
        }
        processes.is_empty()
    });
}

#[track_caller]
fn assert_nothing_is_left(desk: &Desk) {
    desk.wait_until_tidy();
    assert_eq!(daemon_directories(desk), Vec::<PathBuf>::new());
}

#[track_caller]
fn assert_has_all_files(desk: &Desk) {
    (1..=TASKS).for_each(|task| assert_eq!(desk.text(&format!("{task}.txt")), format!("file {task}\n")));
}

#[test]
fn a_batch_is_watched_and_then_downloaded_with_all_results() {
    for version in RELEASES {
        let desk = Desk::new();
        let batch = detach(&desk, version);
        assert_eq!(daemon_directories(&desk).len(), THREE_HOSTS.len());
        assert!(desk.run(&format!("logs {batch} 2")).expect(0).text().contains('2'));
        let rows = desk.run(&format!("export --json {batch}")).expect(0).json();
        assert_eq!(rows.iter().filter(|row| row["state"] == "COMPLETED").count(), 2);
        desk.run(&format!("report {batch} -o report.html")).expect(0);
        let viewer = attach(&desk);
        desk.unblock();
        assert_each_ran_once(&desk, TASKS, &viewer.wait().expect(0).text());
        assert_has_all_files(&desk);
        assert_nothing_is_left(&desk);
    }
}

#[test]
fn a_batch_is_cancelled_while_a_viewer_is_attached() {
    for version in RELEASES {
        let desk = Desk::new();
        let batch = detach(&desk, version);
        let viewer = attach(&desk);
        desk.run(&format!("cancel {batch}")).expect(0);
        assert_eq!(viewer.wait().expect(1).text(), "1\n2\n");
        assert_nothing_is_left(&desk);
    }
}

#[test]
fn daemons_restart_after_a_reboot() {
    for version in RELEASES {
        let desk = Desk::new();
        let batch = detach(&desk, version);
        reboot(&desk);
        desk.run("clean --cluster c.toml");
        desk.unblock();
        assert_eq!(desk.run(&format!("attach {batch}")).expect(0).text(), OUTPUT);
        assert_has_all_files(&desk);
        assert_nothing_is_left(&desk);
    }
}

#[test]
fn another_machine_downloads_a_batch_from_a_follower() {
    for version in RELEASES {
        let desk = Desk::new();
        let batch = detach(&desk, version);
        let leader = leader(&desk);
        let follower = THREE_HOSTS.into_iter().find(|host| *host != leader).unwrap();
        let other = Desk::new();
        let variables = format!("'HOME={0}', 'XDG_STATE_HOME={0}/hosts/{follower}'", desk.home().display());
        other.write("c.toml", format!("[[host]]\nname = 'remote'\ncommand = ['env', {variables}, 'sh']\n"));
        let viewer =
            Running::start(other.titan(&format!("attach {batch} --hosts remote")).env("TITAN_CLUSTER", "c.toml"));
        wait_for_status(&other, "two tasks are completed", |status| status["tasks"]["completed"] == 2);
        desk.unblock();
        assert_eq!(viewer.wait().expect(0).text(), OUTPUT);
        assert_eq!(desk.run("attach").expect(0).text(), OUTPUT);
        assert_nothing_is_left(&desk);
    }
}

#[test]
fn a_service_is_updated_with_its_input_files() {
    for version in RELEASES {
        let desk = Desk::new();
        write_cluster(&desk, &THREE_HOSTS, 1);
        let started = desk.path("started");
        let write_version = |name: &str| {
            desk.write(name, name);
            let command = format!("cat {name} >{}; exec sleep 1000", started.display());
            desk.write("web.toml", format!("[[service]]\nname = 'web'\ninputs = ['{name}']\nshell = '{command}'\n"));
        };
        let wait_for_version = |name: &str| {
            wait_until(PATIENCE, name, || fs::read_to_string(&started).is_ok_and(|text| text == name));
        };
        write_version("old");
        let batch = run_released(&desk, version, "batch --detach --managers 3 --cluster c.toml web.toml");
        wait_for_version("old");
        write_version("new");
        assert_eq!(desk.run("batch --detach --cluster c.toml web.toml").expect(0).text().trim(), batch);
        wait_for_version("new");
        desk.run(&format!("cancel {batch}")).expect(0);
        desk.run(&format!("attach {batch}")).expect(1);
        assert_nothing_is_left(&desk);
    }
}

#[test]
fn a_batch_in_a_local_background_process_is_cancelled() {
    for version in RELEASES {
        let desk = Desk::new();
        let batch = run_released(&desk, version, &format!("map --detach -s '{}' ::: 1", task_script(&desk, 0)));
        wait_for_starts(&desk, 1);
        desk.run(&format!("cancel {batch}")).expect(0);
        assert_eq!(desk.run("status --json").one_object()["state"], "CANCELLED");
        assert_nothing_is_left(&desk);
    }
}
