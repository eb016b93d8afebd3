//! Rules about files: tasks get their inputs, and the project gets their outputs and nothing else.

use titan_manager::Lifecycle;
use titan_platform::sync::lock;
use titan_proto::id::TaskId;

use super::results::Delivered;
use super::{Exit, History, Oracle};
use crate::outcome::Rule;
use crate::project::{SOURCE_FILE, Tree, chunk_of, input_path, output_path};
use crate::scenario::JobKind;

impl Oracle {
    /// Checks the directory and the stdin with which a task starts.
    pub(crate) fn check_inputs(&self, task: TaskId, mut files: Tree, stdin: &[u8]) {
        let job = self.scenario.job(task);
        let history = lock(&self.history);
        let inputs = &self.project.inputs;
        let fail = |what: &str| self.fail(Rule::Files, format!("task {task} started with a wrong or missing {what}"));
        if stdin != if job.source.is_split() { &inputs[SOURCE_FILE][chunk_of(task.index)] } else { &[] } {
            fail("chunk");
        }
        let own = job.files.has_input.then(|| input_path(task.index));
        for (path, content) in inputs.iter().filter(|(path, _)| job.files.syncs || own.as_ref() == Some(path)) {
            if files.remove(path).as_ref() != Some(content) {
                fail(path);
            }
        }
        let jobs = &self.scenario.jobs;
        let is_given = |other: &usize| match job.files.syncs {
            true => jobs[*other].kind != JobKind::Service && jobs[*other].files.has_output(),
            false => job.files.reads_job == Some(*other),
        };
        for producer in std::iter::successors(job.after, |other| jobs[*other].after)
            .filter(is_given)
            .flat_map(|job| self.tasks_of(job))
        {
            let path = output_path(producer);
            if !files.remove(&path).is_some_and(|content| history.has_produced(producer, &content)) {
                fail(&path);
            }
        }
        files.keys().for_each(|path| fail(path));
    }

    /// Checks that the file of a completed task is in place.
    pub(super) fn check_output_file(&self, history: &History, task: TaskId, report: Delivered) {
        let attempt = report.attempt.filter(|_| report.state == Lifecycle::Completed);
        if let Some(execution) = attempt.and_then(|attempt| history.executions.get(&attempt))
            && let Some((path, content)) = &execution.behavior.file
            && execution.exit == Some(Exit::Success)
            && self.project.read(path).as_ref() != Some(content)
        {
            self.fail(Rule::Files, format!("task {task} has completed, but {path} is not what its attempt wrote"));
        }
    }

    /// Checks the project once the batch is over.
    pub(crate) fn check_project(&self) {
        let history = lock(&self.history);
        history.delivered.iter().for_each(|(task, report)| self.check_output_file(&history, *task, *report));
        for (path, content) in self.project.read_all() {
            if self.tasks().any(|task| output_path(task) == path && history.has_produced(task, &content)) {
                self.count("file: delivered");
            } else if self.project.inputs.get(&path) != Some(&content) {
                self.fail(Rule::Files, format!("{path} is neither an input nor the output of a successful attempt"));
            }
        }
    }
}

impl History {
    fn has_produced(&self, task: TaskId, content: &[u8]) -> bool {
        let successes = self.executions_of(task).filter(|execution| execution.exit == Some(Exit::Success));
        successes.filter_map(|execution| execution.behavior.file.as_ref()).any(|(_, written)| written == content)
    }
}
