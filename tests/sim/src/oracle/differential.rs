//! Compares a run whose manager changed with a run of the same batch that had only one.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use titan_manager::Verdict;
use titan_platform::sync::lock;

use super::Oracle;
use crate::outcome::Rule;

/// Everything about a finished batch that must not depend on its managers.
pub(crate) struct Observation {
    /// Number of starts, signals and exits of commands.
    pub(crate) progress: u64,
    /// Values by what they describe.
    facts: BTreeMap<String, String>,
}

impl Oracle {
    /// Records a start, signal or exit of a command.
    pub(crate) fn progressed(&self) {
        self.progress.send_modify(|progress| *progress += 1);
    }

    pub(crate) async fn progress_reaches(&self, target: u64) {
        let _ = self.progress.subscribe().wait_for(|progress| *progress >= target).await;
    }

    pub(crate) fn warned(&self, warning: String) {
        tracing::info!("warning: {warning}");
        lock(&self.history).warnings.insert(warning);
    }

    pub(crate) fn concluded(&self, verdict: Verdict, exit_code: u8) {
        lock(&self.history).conclusion = Some((verdict, exit_code));
    }

    pub(crate) fn observation(&self) -> Observation {
        let history = lock(&self.history);
        let mut facts = BTreeMap::new();
        let mut add = |subject: String, value: &dyn Debug| facts.insert(subject, format!("{value:?}"));
        let digest = |bytes: &[u8]| (bytes.len(), crc32fast::hash(bytes));
        for task in self.tasks() {
            add(format!("executions of task {task}"), &Vec::from_iter(history.executions_of(task).map(|it| it.exit)));
            add(format!("state of task {task}"), &history.delivered.get(&task).map(|report| report.state));
        }
        for (task, output) in &history.printed {
            add(format!("length and CRC of the output of task {task}"), &digest(output));
        }
        for job in (0..self.scenario.jobs.len() as u32).filter(|_| self.scenario.keeps_order) {
            let order = history.print_order.iter().filter(|task| task.job.0 == job).map(|task| task.index);
            add(format!("order of the output of job {job}"), &Vec::from_iter(order));
        }
        for (path, content) in self.project.read_all() {
            add(format!("length and CRC of {path}"), &digest(&content));
        }
        for warning in &history.warnings {
            add(format!("warning '{warning}'"), &format_args!("shown"));
        }
        add("verdict and exit code".to_owned(), &history.conclusion);
        Observation { progress: *self.progress.borrow(), facts }
    }

    pub(crate) fn compare(&self, expected: &Observation) {
        self.count("compared with a baseline");
        let actual = self.observation();
        let subjects: BTreeSet<&String> = expected.facts.keys().chain(actual.facts.keys()).collect();
        for subject in subjects {
            let [expected, actual] =
                [expected, &actual].map(|run| run.facts.get(subject).map_or("missing", String::as_str));
            if expected != actual {
                self.fail(Rule::Difference, format!("{subject}: {actual}, but {expected} with one manager"));
            }
        }
    }
}
