//! Helpers for tests of batches that are killed, interrupted and resumed: titan in a line of sh, tasks that wait for a file, and the
//! state of a batch.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::process::Command;

use rustix::process::Signal;
use serde_json::Value;

use super::{Desk, Running};

/// A command for a line of sh that begins with `$titan`. titan takes the shell's place, so that signals reach it.
pub fn line(desk: &Desk, line: &str) -> Command {
    desk.line(&format!("exec {line}"))
}

/// Starts titan, and appends its stdout to a file of the desk.
pub fn start(desk: &Desk, text: &str) -> Running {
    let out = fs::File::options().append(true).create(true).open(desk.path("stdout")).unwrap();
    Running::start_with_stdout(&mut line(desk, text), out)
}

/// Text that all titans started by [`start`] have written to stdout.
pub fn stdout(desk: &Desk) -> String {
    fs::read_to_string(desk.path("stdout")).unwrap_or_default()
}

/// The newest batch's directory.
pub fn newest(desk: &Desk) -> PathBuf {
    let entries = fs::read_dir(desk.batches()).unwrap().map(|entry| entry.unwrap().path());
    let batches = entries.filter(|path| path.join("specification").exists());
    batches.max_by_key(|path| fs::metadata(path.join("specification")).unwrap().modified().unwrap()).unwrap()
}

/// The newest batch's id.
pub fn id(desk: &Desk) -> String {
    newest(desk).file_name().unwrap().to_str().unwrap().to_owned()
}

/// State of each task, by the task's label.
pub fn states(desk: &Desk) -> BTreeMap<String, String> {
    let rows = desk.sh(&format!("$titan export --json {}", id(desk))).expect(0).json();
    let text = |row: &Value, key: &str| row[key].as_str().unwrap().to_owned();
    rows.iter().map(|row| (text(row, "label"), text(row, "state"))).collect()
}

/// Number of tasks in that state.
pub fn count(desk: &Desk, state: &str) -> usize {
    states(desk).values().filter(|known| *known == state).count()
}

/// Number of times that each task has begun, by the tasks' own notes.
pub fn begun(desk: &Desk) -> BTreeMap<String, usize> {
    let mut begun = BTreeMap::new();
    for name in fs::read_to_string(desk.path("begun")).unwrap_or_default().lines() {
        *begun.entry(name.to_owned()).or_default() += 1;
    }
    begun
}

/// A line of sh for a map whose tasks may run twice. Each task notes that it begins, and waits for the file `go` before it ends; tasks 1
/// to `free` don't wait.
pub fn waiting(desk: &Desk, options: &str, free: u32, values: &str) -> String {
    let folder = desk.path("").display().to_string();
    let script = format!(
        "echo {{}} >> {folder}/begun; test {{}} -le {free} || while ! test -e {folder}/go; do sleep 0.02; done; \
         echo out {{}}; echo {{}} > {{}}.txt"
    );
    format!("$titan map -j2 {options} -o '{{}}.txt' -s '{script}' {values}")
}

/// Kills titan with SIGKILL.
pub fn kill(mut running: Running) {
    running.signal(Signal::KILL);
    assert_eq!(running.wait().code, 137);
}
