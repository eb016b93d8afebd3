//! The limits of the host daemons of Titan 0.2.0, which only that release can run.

use std::fs;

use titan_tests::program;
use titan_tests::test_env::Desk;
use titan_tests::test_env::hosts::{THREE_HOSTS, assert_each_ran_once, attach};

use super::{TASKS, assert_nothing_is_left, daemon_directories, detach, reboot};

pub(super) const VERSION: &str = "0.2.0";

#[test]
fn control_commands_are_refused_and_the_batch_completes() {
    let desk = Desk::new();
    let batch = detach(&desk, VERSION);
    let host = THREE_HOSTS[0];
    for command in [
        format!("pause {batch}"),
        format!("cancel {batch} 3"),
        format!("add {batch} 6"),
        format!("host drain {batch} {host}"),
    ] {
        desk.run(&command).expect(2).says("it was detached by Titan 0.2.0");
    }
    let viewer = attach(&desk);
    desk.unblock();
    assert_each_ran_once(&desk, TASKS, &viewer.wait().expect(0).text());
    assert_nothing_is_left(&desk);
}

#[test]
fn status_names_the_remedy_if_the_old_executable_is_gone() {
    let desk = Desk::new();
    detach(&desk, VERSION);
    reboot(&desk);
    let agents = fs::read_dir(desk.home().join(".cache/titan")).unwrap().flatten();
    let agents = agents.filter(|entry| entry.file_name().to_string_lossy().starts_with("agent-"));
    let current_bytes = [program::titan(), &program::agent()].map(|path| path.metadata().unwrap().len());
    for old in agents.filter(|agent| !current_bytes.contains(&agent.metadata().unwrap().len())) {
        fs::remove_file(old.path()).unwrap();
    }
    let status = desk.run("status --json").one_object();
    assert!(status.to_string().contains("no longer in the host's agent cache"), "{status}");
    assert_eq!(status["tasks"]["completed"], 2);
    daemon_directories(&desk).iter().for_each(|directory| fs::remove_dir_all(directory).unwrap());
    assert!(desk.run("status").text().contains("no longer exists on its hosts"));
}
