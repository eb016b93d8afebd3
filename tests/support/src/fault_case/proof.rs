//! Assertions that are made for every row when its batch is over.

use super::batch::NOTES;
use super::{Kind, Pace, Recovery, Stage};
use crate::scene::{CLEAN_SPAN, SHORT_LEASE};
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::Duration;

impl Stage {
    /// Waits for the batch's end, and makes the assertions of every row. Returns the time that recovery took.
    #[track_caller]
    pub(super) fn prove(mut self) -> Duration {
        self.end_titan(0);
        let tasks = self.table();
        let states: Vec<&str> = tasks.iter().filter_map(|task| task["state"].as_str()).collect();
        assert_eq!(states, vec!["COMPLETED"; self.kind.tasks()], "{}", self.past);
        let status = self.ask(&["status", "--json", &self.batch()]);
        assert_eq!((&status[0]["state"], &status[0]["exit_code"]), (&"COMPLETED".into(), &0.into()), "{status:?}");
        self.assert_attempts(&tasks);
        self.assert_results();
        self.assert_nothing_left();
        self.fault.took.expect("it was waited for")
    }

    /// One JSON object for each task.
    pub fn table(&self) -> Vec<Value> {
        self.ask(&["export", "--json", &self.batch()])
    }

    /// Asserts that tasks on struck hosts have gone on or were tried again, as the row says, and that no command has begun more
    /// often than titan knows.
    #[track_caller]
    fn assert_attempts(&self, tasks: &[Value]) {
        let begun = self.begun();
        for task in self.struck_tasks() {
            let row = &tasks[task as usize];
            let is_as_expected = match (self.row.recovery, self.kind) {
                (Recovery::GoesOn, Kind::Command) => is_of_first_titan(row) && begun.get(&task) == Some(&1),
                // A resumed titan may start a second attempt at a tile before it has reached the host that runs the first.
                (Recovery::GoesOn, Kind::Kernel) => {
                    is_of_first_titan(row) && (self.titans > 1 || attempts_of(row) == 1)
                }
                (Recovery::NewAttempt, _) => attempts_of(row) > 1 || !is_of_first_titan(row),
            };
            assert!(is_as_expected, "expected {:?}: {row}, starts by task: {begun:?}", self.row.recovery);
        }
        // titan doesn't count the attempts that a killed titan had started.
        let uncounted = self.titans - 1;
        for (task, begun) in begun {
            let known = attempts_of(&tasks[task as usize]) + uncounted;
            assert!(begun <= known, "task {task} has begun {begun} times, and titan knows of {known}:\n{}", self.past);
        }
    }

    /// Number of times that each command has begun on hosts that are up, by the commands' own notes.
    pub fn begun(&self) -> BTreeMap<u64, u64> {
        let mut begun = BTreeMap::new();
        for host in self.hosts_that_are_up() {
            let listed = host.exec(&format!("cd {NOTES} && wc -l [0-9]*"));
            for line in String::from_utf8_lossy(&listed.stdout).lines() {
                if let Some((count, Ok(task))) =
                    line.trim().split_once(' ').map(|(count, name)| (count, name.parse::<u64>()))
                {
                    *begun.entry(task - 1).or_default() += count.parse::<u64>().unwrap_or_default();
                }
            }
        }
        begun
    }

    #[track_caller]
    fn assert_results(&self) {
        let results = self.kind.read_results(&self.out);
        let names = |results: &BTreeMap<String, Vec<u8>>| results.keys().cloned().collect::<Vec<_>>();
        assert_eq!(names(&results), names(&self.whole), "{}", self.past);
        for (name, bytes) in &results {
            assert!(*bytes == self.whole[name], "{name} isn't what it would be:\n{}", self.past);
        }
    }

    #[track_caller]
    fn assert_nothing_left(&self) {
        (self.row.mend)(self);
        for host in self.hosts_that_are_up() {
            host.exec(&format!("rm -rf {NOTES}"));
        }
        let lease = if self.row.pace == Pace::Hasty { SHORT_LEASE } else { Duration::ZERO };
        self.scene.assert_clean(lease + CLEAN_SPAN);
    }
}

fn attempts_of(task: &Value) -> u64 {
    task["attempts"].as_u64().unwrap_or_default()
}

/// True if the attempt that counts was started by the batch's first titan.
fn is_of_first_titan(task: &Value) -> bool {
    task["attempt"].as_str().is_some_and(|attempt| attempt.starts_with("1-"))
}
