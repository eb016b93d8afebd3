//! Checks that tasks receive their inputs, and that the project receives their outputs and no other files.

use titan_manager::TaskLifecycle;
use titan_platform::sync::lock;
use titan_proto::id::TaskId;

use super::results::DeliveryRecord;
use super::{CommandExit, Oracle, OracleHistory};
use crate::outcome::OracleRule;
use crate::project::{FileContents, SOURCE_FILE, chunk_range, input_path, output_path};
use crate::scenario::JobKind;

impl Oracle {
    /// Checks the files and the stdin that a task starts with.
    pub(crate) fn check_inputs(&self, task: TaskId, mut files: FileContents, stdin: &[u8]) {
        let job = self.scenario.job_plan(task);
        let history = lock(&self.history);
        let inputs = &self.project.inputs;
        let fail_for_input = |input_name: &str| {
            self.fail(OracleRule::Files, format!("task {task} started with a wrong or missing {input_name}"));
        };
        let expected_stdin: &[u8] =
            if job.source.is_chunked() { &inputs[SOURCE_FILE][chunk_range(task.index)] } else { &[] };
        if stdin != expected_stdin {
            fail_for_input("chunk");
        }
        let task_input_path = job.files.has_input.then(|| input_path(task.index));
        for (path, content) in
            inputs.iter().filter(|(path, _)| job.files.syncs_project || task_input_path.as_ref() == Some(path))
        {
            if files.remove(path).as_ref() != Some(content) {
                fail_for_input(path);
            }
        }
        // A job that syncs the project receives the output files of all jobs that it depends on, directly or
        // indirectly. Any other job receives only those of its `input_job`, and the file that its row names.
        let jobs = &self.scenario.jobs;
        let provides_inputs = |upstream: &TaskId| {
            let upstream_job = self.scenario.job_plan(*upstream);
            if job.files.syncs_project {
                upstream_job.kind != JobKind::Service && upstream_job.files.has_output_file()
            } else {
                job.files.input_job == Some(upstream.job.0 as usize)
                    || self.scenario.part_producer(task) == Some(*upstream)
            }
        };
        for producer_task in std::iter::successors(job.dependency, |job_index| jobs[*job_index].dependency)
            .flat_map(|job_index| self.tasks_of(job_index))
            .filter(|upstream| self.scenario.waits_for(task, *upstream))
            .filter(provides_inputs)
        {
            let path = output_path(producer_task);
            if !files.remove(&path).is_some_and(|content| history.has_produced(producer_task, &content)) {
                fail_for_input(&path);
            }
        }
        // Any remaining file is unexpected.
        for path in files.keys() {
            fail_for_input(path);
        }
    }

    /// Checks that the project contains the output file of a task that was reported as completed.
    pub(super) fn check_output_file(&self, history: &OracleHistory, task: TaskId, delivery: DeliveryRecord) {
        let attempt = if delivery.state == TaskLifecycle::Completed { delivery.attempt } else { None };
        if let Some(execution) = attempt.and_then(|attempt| history.executions.get(&attempt))
            && let Some((path, content)) = &execution.behavior.output_file
            && execution.exit == Some(CommandExit::Success)
            && self.project.read(path).as_ref() != Some(content)
        {
            self.fail(
                OracleRule::Files,
                format!("task {task} has completed, but {path} is not what its attempt wrote"),
            );
        }
    }

    /// Checks the project's files after the batch has finished.
    pub(crate) fn check_project(&self) {
        let history = lock(&self.history);
        for (task, delivery) in &history.deliveries {
            self.check_output_file(&history, *task, *delivery);
        }
        self.check_rows(&history);
        for (path, content) in self.project.read_all() {
            if self.tasks().any(|task| output_path(task) == path && history.has_produced(task, &content)) {
                self.count_event("file: delivered");
            } else if self.project.inputs.get(&path) != Some(&content) {
                self.fail(
                    OracleRule::Files,
                    format!("{path} is neither an input nor the output of a successful attempt"),
                );
            }
        }
    }
}

impl OracleHistory {
    /// Returns true if a successful attempt of `task` wrote an output file with this content.
    fn has_produced(&self, task: TaskId, content: &[u8]) -> bool {
        let successes = self.executions_of(task).filter(|execution| execution.exit == Some(CommandExit::Success));
        successes
            .filter_map(|execution| execution.behavior.output_file.as_ref())
            .any(|(_, file_content)| file_content == content)
    }
}
