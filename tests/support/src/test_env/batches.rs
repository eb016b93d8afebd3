//! Helpers for tests that kill, interrupt and resume batches: spawning titan from a shell script, blocking tasks, and
//! querying batch state.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::process::Command;

use rustix::process::Signal;
use serde_json::Value;
use titan_manager::journal::{self, JournalEntry};

use super::{TestEnv, TestProcess, WAIT_TIMEOUT};
use crate::testbed::wait::wait_until;

/// Returns a command that runs `script`, a single shell command that starts with `$titan`. The shell execs titan, so
/// signals reach titan directly.
pub fn exec_command(env: &TestEnv, script: &str) -> Command {
    env.sh_command(&format!("exec {script}"))
}

/// Spawns an [`exec_command`] that appends its stdout to the file `stdout` in the working directory.
pub fn spawn_titan(env: &TestEnv, script: &str) -> TestProcess {
    let stdout_file = fs::File::options().append(true).create(true).open(env.path("stdout")).unwrap();
    TestProcess::spawn_with_stdout(&mut exec_command(env, script), stdout_file)
}

/// Returns the combined stdout of all processes started by [`spawn_titan`].
pub fn read_stdout(env: &TestEnv) -> String {
    fs::read_to_string(env.path("stdout")).unwrap_or_default()
}

/// Returns the directory of the most recent batch.
pub fn latest_batch_dir(env: &TestEnv) -> PathBuf {
    let entries = fs::read_dir(env.batches_dir()).unwrap().map(|entry| entry.unwrap().path());
    let batch_dirs = entries.filter(|path| path.join("specification").exists());
    batch_dirs.max_by_key(|path| fs::metadata(path.join("specification")).unwrap().modified().unwrap()).unwrap()
}

/// Returns the ID of the most recent batch.
pub fn latest_batch_id(env: &TestEnv) -> String {
    latest_batch_dir(env).file_name().unwrap().to_str().unwrap().to_owned()
}

/// Returns the state of each task in the most recent batch, keyed by task label.
pub fn task_states(env: &TestEnv) -> BTreeMap<String, String> {
    let rows = env.run_sh(&format!("$titan export --json {}", latest_batch_id(env))).assert_exit_code(0).json_lines();
    let string_field = |row: &Value, key: &str| row[key].as_str().unwrap().to_owned();
    rows.iter().map(|row| (string_field(row, "label"), string_field(row, "state"))).collect()
}

/// Returns the number of tasks in the most recent batch that are in `state`.
pub fn count_tasks_in_state(env: &TestEnv, state: &str) -> usize {
    task_states(env).values().filter(|task_state| *task_state == state).count()
}

/// Returns the number of entries in the journal of the most recent batch that `is_counted` selects.
pub fn count_journal_entries(env: &TestEnv, is_counted: impl Fn(&JournalEntry) -> bool) -> usize {
    let bytes = fs::read(latest_batch_dir(env).join("journal")).unwrap();
    let mut count = 0;
    journal::read(&bytes, |entry, _| count += usize::from(is_counted(&entry))).unwrap();
    count
}

/// Waits until a [`spawn_titan`] process has printed the output of `count` tasks, and has recorded that it did.
///
/// The output alone is not enough before a kill: a resume repeats a write that was not recorded yet.
#[track_caller]
pub fn wait_for_printed_tasks(env: &TestEnv, count: usize) {
    wait_until(WAIT_TIMEOUT, "a task has printed its output", || !read_stdout(env).is_empty());
    wait_until(WAIT_TIMEOUT, &format!("{count} tasks are recorded as printed"), || {
        count_journal_entries(env, |entry| matches!(entry, JournalEntry::TaskReported { .. })) == count
    });
}

/// Returns how many times each task has started, keyed by the task's input value. Tasks record a start by appending
/// that value to a file named `begun`.
pub fn task_start_counts(env: &TestEnv) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    for value in fs::read_to_string(env.path("begun")).unwrap_or_default().lines() {
        *counts.entry(value.to_owned()).or_default() += 1;
    }
    counts
}

/// Returns a shell script that runs a `titan map` whose tasks are safe to run twice. `value_args` is the part of the
/// command line that provides the input values, such as `::: 1 2 3`.
///
/// Each task records its start for [`task_start_counts`], then blocks until the file `go` exists. Tasks with values up
/// to `unblocked_count` do not block.
pub fn blocking_map_script(env: &TestEnv, options: &str, unblocked_count: u32, value_args: &str) -> String {
    let work_dir = env.path("").display().to_string();
    let task_script = format!(
        "echo {{}} >> {work_dir}/begun; test {{}} -le {unblocked_count} || while ! test -e {work_dir}/go; do sleep 0.02; done; \
         echo out {{}}; echo {{}} > {{}}.txt"
    );
    format!("$titan map -j2 {options} -o '{{}}.txt' -s '{task_script}' {value_args}")
}

/// Kills titan with SIGKILL and waits for it to exit.
pub fn kill_titan(mut process: TestProcess) {
    process.send_signal(Signal::KILL);
    // 137 is 128 plus the number of SIGKILL.
    assert_eq!(process.wait().exit_code, 137);
}
