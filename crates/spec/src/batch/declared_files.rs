//! The files that a job declares: for all of its rows, and implicitly by appending to an output.

use titan_config::templates::shell::appends::appended_paths;
use titan_config::templates::shell::words::substitute_variables;
use titan_proto::files::{PatternSet, TaskPath};

use super::job::Job;
use super::reads::updated_patterns;
use super::{InputSpec, PathTemplate};
use crate::paths::{DeclaredInput, DeclaredOutput};

impl Job {
    /// Returns the outputs of all rows that are known when the batch starts.
    pub fn previewed_outputs(&self) -> impl Iterator<Item = DeclaredOutput> {
        self.previewed_outputs_by_task().flat_map(|(_, outputs)| outputs)
    }

    /// Like [`Self::previewed_outputs`], with the number of each task.
    pub fn previewed_outputs_by_task(&self) -> impl Iterator<Item = (u64, Vec<DeclaredOutput>)> {
        self.previewed_rows().map(|(values, number)| (number, self.valid_outputs(&values, number)))
    }

    /// Like [`Self::previewed_outputs`], for the inputs that are local paths.
    pub fn previewed_inputs(&self) -> impl Iterator<Item = DeclaredInput> {
        self.previewed_rows().flat_map(|(values, number)| {
            let declared =
                self.inputs.iter().flat_map(|input| input.expand(&values, number, &self.derived.project_dir));
            let mut inputs = self.appended_inputs(&values, number, &self.valid_outputs(&values, number));
            inputs.extend(declared.flatten());
            inputs
        })
    }

    /// Returns the paths and globs that a task of a known row declares as both an input and an output.
    pub fn previewed_updates(&self) -> PatternSet {
        let mut updates = Vec::new();
        for (values, number) in self.previewed_rows() {
            let outputs = self.valid_outputs(&values, number);
            if outputs.is_empty() {
                continue;
            }
            let reads = self.task_reads(&values, number, &outputs, /* runs_in_scratch */ true).unwrap_or_default();
            updates.extend(updated_patterns(&reads, &outputs).cloned());
        }
        updates.into_iter().collect()
    }

    /// Returns `true` if the job declares a path as both an input and an output, for rows that are not known yet.
    pub fn updates_unknown_rows(&self) -> bool {
        let is_output = |input: &PathTemplate| self.outputs.iter().any(|output| output.template == input.template);
        self.values.is_deferred() && self.inputs.iter().filter_map(InputSpec::path).any(is_output)
    }

    /// Returns the values and the number of each row of [`JobValues::preview`](super::JobValues::preview).
    fn previewed_rows(&self) -> impl Iterator<Item = (Vec<Vec<u8>>, u64)> {
        self.values.preview().into_iter().flat_map(|array| {
            (0..array.count() as u32).map(move |index| (array.values(index), u64::from(array.position(index)) + 1))
        })
    }

    /// Leaves out an invalid path, which fails its task.
    fn valid_outputs(&self, values: &[Vec<u8>], number: u64) -> Vec<DeclaredOutput> {
        self.outputs
            .iter()
            .flat_map(|output| output.outputs(values, number, &self.derived.project_dir))
            .flatten()
            .collect()
    }

    /// Returns an optional input for each file among a task's `outputs` that its script appends to. Without
    /// the local file, the task would replace its contents instead of adding to them.
    pub(super) fn appended_inputs(
        &self,
        values: &[Vec<u8>],
        number: u64,
        outputs: &[DeclaredOutput],
    ) -> Vec<DeclaredInput> {
        if outputs.is_empty() {
            return Vec::new();
        }
        let to_input = |task_path: TaskPath| {
            let output = outputs.iter().find(|output| output.pattern.covers(&task_path))?;
            Some(output.to_appended_input(&task_path))
        };
        self.appended_paths(values, number).into_iter().filter_map(to_input).collect()
    }

    /// Returns the files that the script of a task appends to.
    pub fn appended_paths(&self, values: &[Vec<u8>], number: u64) -> Vec<TaskPath> {
        let args = self.expand_command(values, number, None);
        let may_append =
            |text: &[u8]| text.windows(2).any(|pair| pair == b">>") || text.windows(3).any(|part| part == b"tee");
        if !args.iter().any(|arg| may_append(&arg.text)) {
            return Vec::new();
        }
        let variable = |name: &[u8]| {
            let variable = self.env.iter().rfind(|variable| variable.name == name);
            variable.map(|variable| self.bind_files(&variable.value, values, number, None).expand_text(values, number))
        };
        let to_task_path = |path: Vec<u8>| {
            let path = self.derived.project_dir.relativize(&path, /* is_glob */ false);
            Some(DeclaredInput::new(&path, /* is_glob */ false).ok()?.task_path())
        };
        let args: Vec<Vec<u8>> = args.iter().map(|arg| substitute_variables(&arg.text, &variable)).collect();
        appended_paths(&args).into_iter().filter_map(to_task_path).collect()
    }
}
