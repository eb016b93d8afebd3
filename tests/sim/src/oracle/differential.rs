//! Compares a run in which the manager changes (by resume, detach or failover) against a baseline run of the same batch
//! with a single manager.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use titan_manager::BatchCompletion;
use titan_platform::sync::lock;

use super::Oracle;
use crate::outcome::OracleRule;

/// The observable results of a finished batch, which must not depend on manager changes.
pub(crate) struct BatchObservation {
    /// Total number of command starts, signals and exits.
    pub(crate) progress_count: u64,
    /// Formatted values, keyed by a description such as "state of task 0".
    facts: BTreeMap<String, String>,
}

impl Oracle {
    /// Records that a command started, was signaled or exited.
    pub(crate) fn record_progress(&self) {
        self.progress_count.send_modify(|progress_count| *progress_count += 1);
    }

    /// Waits until the total number of command starts, signals and exits reaches `target_count`.
    pub(crate) async fn wait_for_progress(&self, target_count: u64) {
        let _ = self.progress_count.subscribe().wait_for(|progress_count| *progress_count >= target_count).await;
    }

    pub(crate) fn record_warning(&self, warning: String) {
        tracing::info!("warning: {warning}");
        lock(&self.history).warnings.insert(warning);
    }

    pub(crate) fn record_batch_exit(&self, completion: BatchCompletion, exit_code: u8) {
        lock(&self.history).batch_exit = Some((completion, exit_code));
    }

    /// Collects the batch's observable results so far.
    pub(crate) fn observation(&self) -> BatchObservation {
        let history = lock(&self.history);
        let mut facts = BTreeMap::new();
        let mut add_fact = |subject: String, value: &dyn Debug| facts.insert(subject, format!("{value:?}"));
        let digest = |bytes: &[u8]| (bytes.len(), crc32fast::hash(bytes));
        for task in self.tasks() {
            add_fact(
                format!("executions of task {task}"),
                &Vec::from_iter(history.executions_of(task).map(|execution| execution.exit)),
            );
            add_fact(format!("state of task {task}"), &history.deliveries.get(&task).map(|delivery| delivery.state));
        }
        for (task, output) in &history.printed_output {
            add_fact(format!("length and CRC of the output of task {task}"), &digest(output));
        }
        if self.scenario.keeps_order {
            for job_index in 0..self.scenario.jobs.len() as u32 {
                let order = history.print_order.iter().filter(|task| task.job.0 == job_index).map(|task| task.index);
                add_fact(format!("order of the output of job {job_index}"), &Vec::from_iter(order));
            }
        }
        for (path, content) in self.project.read_all() {
            add_fact(format!("length and CRC of {path}"), &digest(&content));
        }
        for warning in &history.warnings {
            add_fact(format!("warning '{warning}'"), &format_args!("shown"));
        }
        add_fact("verdict and exit code".to_owned(), &history.batch_exit);
        BatchObservation { progress_count: *self.progress_count.borrow(), facts }
    }

    pub(crate) fn compare_with_baseline(&self, expected: &BatchObservation) {
        self.count_event("compared with a baseline");
        let actual = self.observation();
        let subjects: BTreeSet<&String> = expected.facts.keys().chain(actual.facts.keys()).collect();
        for subject in subjects {
            let [expected, actual] =
                [expected, &actual].map(|observation| observation.facts.get(subject).map_or("missing", String::as_str));
            if expected != actual {
                self.fail(OracleRule::Difference, format!("{subject}: {actual}, but {expected} with one manager"));
            }
        }
    }
}
