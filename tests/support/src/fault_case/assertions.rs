//! The assertions that every fault case runs after its batch has finished.

use super::batch::TEST_FILES_DIR;
use super::{ExpectedRecovery, FaultRun, TestWorkload, TimeoutProfile};
use crate::test_cluster::{CLEANUP_TIMEOUT, SHORT_LEASE};
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::Duration;

impl FaultRun {
    /// Waits for the batch to finish and runs all assertions. Returns the recovery time.
    #[track_caller]
    pub(super) fn finish_and_verify(mut self) -> Duration {
        self.wait_for_titan_exit(0);
        let task_rows = self.export_tasks();
        let states: Vec<&str> = task_rows.iter().filter_map(|row| row["state"].as_str()).collect();
        assert_eq!(states, vec!["COMPLETED"; self.workload.task_count()], "{}", self.event_history);
        let status = self.query_json(&["status", "--json", &self.batch_id()]);
        assert_eq!((&status[0]["state"], &status[0]["exit_code"]), (&"COMPLETED".into(), &0.into()), "{status:?}");
        self.assert_attempts(&task_rows);
        self.assert_results();
        self.assert_no_leftovers();
        self.fault.recovery_time.expect("recovery has completed")
    }

    /// Returns the rows of `titan export --json`, one per task.
    pub fn export_tasks(&self) -> Vec<Value> {
        self.query_json(&["export", "--json", &self.batch_id()])
    }

    /// Asserts that the tasks affected by the fault continued or were retried as the case expects, and that no command
    /// started more often than titan reports. `task_rows` comes from [`export_tasks`](Self::export_tasks).
    #[track_caller]
    fn assert_attempts(&self, task_rows: &[Value]) {
        let start_counts = self.start_counts();
        for task in self.affected_tasks() {
            let row = &task_rows[task as usize];
            let is_expected = match (self.case.recovery, self.workload) {
                (ExpectedRecovery::SameAttempt, TestWorkload::Command) => {
                    is_attempt_from_first_process(row) && start_counts.get(&task) == Some(&1)
                }
                // After `titan resume`, the new process may start a second attempt of a kernel task before it
                // reconnects to the host that runs the first attempt.
                (ExpectedRecovery::SameAttempt, TestWorkload::Kernel) => {
                    is_attempt_from_first_process(row) && (self.titan_process_count > 1 || attempt_count(row) == 1)
                }
                (ExpectedRecovery::NewAttemptOrStoredResult, _) => {
                    start_counts.get(&task).is_none_or(|count| *count <= 2)
                }
                (ExpectedRecovery::NewAttempt, _) => attempt_count(row) > 1 || !is_attempt_from_first_process(row),
            };
            assert!(is_expected, "expected {:?}: {row}, starts by task: {start_counts:?}", self.case.recovery);
        }
        // The exported count does not include attempts started by a titan process that was later killed. Allow one such
        // attempt per earlier process.
        let unreported_attempts = self.titan_process_count - 1;
        for (task, start_count) in start_counts {
            let max_starts = attempt_count(&task_rows[task as usize]) + unreported_attempts;
            assert!(
                start_count <= max_starts,
                "task {task} started {start_count} times, expected at most {max_starts}:\n{}",
                self.event_history
            );
        }
    }

    /// Returns how many times each command task has started, keyed by task index.
    ///
    /// Each start appends a line to the task's marker file on its host. Only hosts that are powered on are counted.
    pub fn start_counts(&self) -> BTreeMap<u64, u64> {
        let mut counts = BTreeMap::new();
        for host in self.running_hosts() {
            let output = host.exec(&format!("cd {TEST_FILES_DIR} && wc -l [0-9]*"));
            for line in String::from_utf8_lossy(&output.stdout).lines() {
                if let Some((count, Ok(task))) =
                    line.trim().split_once(' ').map(|(count, file_name)| (count, file_name.parse::<u64>()))
                {
                    // A marker file is named after the task's input value, which is the task index plus 1.
                    *counts.entry(task - 1).or_default() += count.parse::<u64>().unwrap_or_default();
                }
            }
        }
        counts
    }

    #[track_caller]
    fn assert_results(&self) {
        let results = self.workload.read_results(&self.results_path);
        let result_names = |results: &BTreeMap<String, Vec<u8>>| results.keys().cloned().collect::<Vec<_>>();
        assert_eq!(result_names(&results), result_names(&self.expected_results), "{}", self.event_history);
        for (name, bytes) in &results {
            assert!(
                *bytes == self.expected_results[name],
                "{name} differs from the fault-free run:\n{}",
                self.event_history
            );
        }
    }

    #[track_caller]
    fn assert_no_leftovers(&self) {
        (self.case.after_batch)(self);
        for host in self.running_hosts() {
            host.exec(&format!("rm -rf {TEST_FILES_DIR}"));
        }
        let lease_duration =
            if self.case.timeouts == TimeoutProfile::ShortLease { SHORT_LEASE } else { Duration::ZERO };
        self.cluster.assert_no_leftovers(lease_duration + CLEANUP_TIMEOUT);
    }
}

fn attempt_count(row: &Value) -> u64 {
    row["attempts"].as_u64().unwrap_or_default()
}

/// Returns `true` if the task's result comes from an attempt that the batch's first titan process started.
fn is_attempt_from_first_process(row: &Value) -> bool {
    // An attempt ID is `EPOCH-NUMBER`, and the first titan process has epoch 1.
    row["attempt"].as_str().is_some_and(|attempt| attempt.starts_with("1-"))
}
