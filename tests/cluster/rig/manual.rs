//! The commands of the README and the tutorial, run in order over sshd.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use rustix::process::Signal;
use titan_tests::program::titan;
use titan_tests::scene::Scene;
use titan_tests::test_env::{Outcome, PATIENCE, Running};
use titan_tests::testbed::{HostSpec, wait_until};

use super::scene_of;

const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// Returns the commands in a page's `sh` blocks. `.ci/minimal` runs those that start with `cargo`.
fn commands(page: &str) -> Vec<String> {
    let text = fs::read_to_string(Path::new(REPOSITORY).join(page)).unwrap().replace("\\\n", "");
    let blocks = text.split("```sh\n").skip(1).map(|rest| rest.split("```").next().unwrap());
    let lines = blocks.flat_map(str::lines);
    lines
        .filter(|line| !line.is_empty() && !line.starts_with('#') && !line.starts_with("cargo "))
        .map(str::to_owned)
        .collect()
}

/// Runs a page's commands, and returns each with its outcome. A trailing comment can ask for Ctrl-C or expect a failure.
fn follow(scene: &Scene, page: &str) -> Vec<(String, Outcome)> {
    let bin = scene.rig.dir().join("bin");
    fs::create_dir(&bin).unwrap();
    symlink(titan(), bin.join("titan")).unwrap();
    let run = |line: String| {
        let mut shell = scene.rig.command("sh");
        shell.args(["-c", &format!("PATH={}:$PATH; exec {line}", bin.display())]);
        let mut running = Running::start(shell.current_dir(scene.rig.laptop().work_dir()));
        let code = if line.ends_with("# press Ctrl-C") {
            wait_until(PATIENCE, "a task has printed a line", || !running.stdout().is_empty());
            running.signal(Signal::INT);
            130
        } else {
            i32::from(line.ends_with("# exits with code 1"))
        };
        println!("$ {line}");
        (line, running.wait().expect(code))
    };
    commands(page).into_iter().map(run).collect()
}

fn stdout_of(outcomes: &[(String, Outcome)], part: &str) -> String {
    outcomes.iter().find(|(line, _)| line.contains(part)).unwrap_or_else(|| panic!("no command has '{part}'")).1.text()
}

#[test]
fn the_examples_of_the_readme_work_in_order() {
    let Some(scene) = scene_of(["render1", "render2", "render3"].map(HostSpec::new)) else { return };
    let work = scene.rig.laptop().work_dir();
    let mut copy = Command::new("cp");
    copy.current_dir(REPOSITORY).args(["-r", "README.md", "CHANGELOG.md", "examples"]).arg(&work);
    assert!(copy.status().unwrap().success());
    let outcomes = follow(&scene, "README.md");
    assert!(stdout_of(&outcomes, "wc -l").contains(" README.md\n"));
    assert!(fs::read(work.join("mandelbrot.png")).unwrap().starts_with(b"\x89PNG"));
    assert_eq!(scene.files_in("gz").len(), 2 * 3);
    assert!(fs::read_to_string(work.join("examples/report.csv")).unwrap().starts_with("day,product"));
    assert!(stdout_of(&outcomes, "titan attach").contains("  README.md\n"));
}

#[test]
fn the_steps_of_the_tutorial_work_in_order() {
    let Some(scene) = scene_of(["render1", "render2"].map(HostSpec::new)) else { return };
    let outcomes = follow(&scene, "docs/tutorial.md");
    assert_eq!(stdout_of(&outcomes, "cat b-3.out"), "50\n51\n52\n");
    assert!(stdout_of(&outcomes, "--each-host").contains("render2\trender2\n"));
    assert_eq!(scene.files_in("results")["b-3.out"], b"50\n51\n52\n");
    let log = &outcomes.iter().find(|(line, _)| line.starts_with("titan logs")).unwrap().1;
    log.says("division by zero");
    let printed = stdout_of(&outcomes, "Ctrl-C") + &stdout_of(&outcomes, "titan resume");
    assert!((1..=20).all(|task| printed.contains(&format!("task {task} done\n"))), "{printed}");
}
