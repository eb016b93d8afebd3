//! Expands `{inputs}` and `{outputs}`.
//!
//! The outputs follow from a task's values. Which inputs it has is known only once its files are listed, because a
//! declaration can be a glob, an optional file or the outputs of other tasks. [`Job::listed_reads`] gives the reads
//! from which they are found.

use std::borrow::Cow;

use titan_config::templates::Template;
use titan_config::templates::file_list::FileKind;
use titan_proto::files::LocalPattern;

use super::job::{Job, RunSpec};
use super::{InputSpec, PathTemplate, Read};
use crate::paths::{DeclaredInput, InputKind};

/// The paths in the task directory that each of a task's `inputs` stands for.
pub type InputLists = Vec<Vec<Vec<u8>>>;

impl Job {
    /// Returns the templates that can have `{inputs}` and `{outputs}`.
    pub(crate) fn command_templates(&self) -> impl Iterator<Item = &Template> {
        self.run.templates().iter().chain(self.env.iter().map(|variable| &variable.value))
    }

    /// Returns `true` if the job uses the placeholder of this kind.
    pub fn lists(&self, kind: FileKind) -> bool {
        self.command_templates().flat_map(Template::file_lists).any(|list| list.kind == kind)
    }

    /// Returns the reads of each of a task's `inputs`, up to the last one that `{inputs}` lists.
    pub fn listed_reads(&self, values: &[Vec<u8>], number: u64) -> Vec<Vec<Read>> {
        let lists = self.command_templates().flat_map(Template::file_lists);
        let ends = lists.filter(|list| list.kind == FileKind::Inputs).map(|list| list.declarations.end);
        let project = &self.derived.project_dir;
        // An invalid path fails the task when its reads are determined.
        let reads_of = |input: &InputSpec| match input {
            InputSpec::JobOutputs(job) => vec![Read::Job(*job)],
            &InputSpec::PartnerOutputs { dependency_index } => vec![Read::Partners { dependency_index }],
            InputSpec::Listed { keys, paths } => {
                let paths = &paths[keys.get(number as usize - 1).map_or(0, |key| *key as usize)];
                paths.iter().flat_map(|path| path.inputs(&[], 1, project)).flatten().map(Read::Input).collect()
            }
            _ => input.expand(values, number, project).into_iter().flatten().map(Read::Input).collect(),
        };
        self.inputs[..ends.max().unwrap_or(0)].iter().map(reads_of).collect()
    }

    /// Replaces `{inputs}` and `{outputs}` in a command. See [`Self::paths_of`] for `inputs`.
    pub(super) fn bind_run<'r>(
        &self,
        run: &'r RunSpec,
        values: &[Vec<u8>],
        number: u64,
        inputs: Option<&InputLists>,
    ) -> Cow<'r, RunSpec> {
        if run.templates().iter().flat_map(Template::file_lists).next().is_none() {
            return Cow::Borrowed(run);
        }
        let paths_of = |kind, index| self.paths_of(kind, index, values, number, inputs);
        match run {
            RunSpec::Command(args) => {
                Cow::Owned(RunSpec::Command(args.iter().map(|arg| arg.bind_files(&paths_of)).collect()))
            }
            RunSpec::Shell(script) => Cow::Owned(RunSpec::Shell(script.bind_files(&paths_of))),
            RunSpec::Kernel(_) | RunSpec::KernelPerTask { .. } => Cow::Borrowed(run),
        }
    }

    /// Replaces `{inputs}` and `{outputs}` in the value of a variable.
    pub(super) fn bind_files<'t>(
        &self,
        template: &'t Template,
        values: &[Vec<u8>],
        number: u64,
        inputs: Option<&InputLists>,
    ) -> Cow<'t, Template> {
        if template.file_lists().next().is_none() {
            return Cow::Borrowed(template);
        }
        Cow::Owned(template.bind_files(&|kind, index| self.paths_of(kind, index, values, number, inputs)))
    }

    /// Returns the arguments for one declaration. Without the task's `inputs`, those of a glob or a job are shown as a
    /// placeholder.
    fn paths_of(
        &self,
        kind: FileKind,
        index: usize,
        values: &[Vec<u8>],
        number: u64,
        inputs: Option<&InputLists>,
    ) -> Vec<Vec<u8>> {
        let project = &self.derived.project_dir;
        let paths: Vec<Vec<u8>> = match (kind, inputs) {
            (FileKind::Outputs, _) => {
                let outputs = self.outputs[index].outputs(values, number, project).unwrap_or_default();
                outputs.into_iter().map(|output| output.pattern.text).collect()
            }
            (FileKind::Inputs, Some(inputs)) => inputs[index].clone(),
            (FileKind::Inputs, None) if self.inputs[index].source().is_some_and(|path| !path.has_glob()) => {
                let inputs = self.inputs[index].expand(values, number, project).unwrap_or_default();
                inputs.iter().map(|input| input.task_path().into()).collect()
            }
            (FileKind::Inputs, None) => vec![format!("{{inputs.{}}}", index + 1).into_bytes()],
        };
        // A program must not take a path for an option.
        let to_arg = |path: Vec<u8>| match path.first() {
            None => b".".to_vec(),
            Some(b'-') => [b"./", &path[..]].concat(),
            Some(_) => path,
        };
        paths.into_iter().map(to_arg).collect()
    }

    /// Returns the outputs of a row as the inputs of another task, which need not exist.
    pub(crate) fn outputs_as_inputs(&self, values: &[Vec<u8>], number: u64) -> Vec<DeclaredInput> {
        if self.has_undeclared_outputs() {
            let pattern = LocalPattern::from_glob(b"**/*");
            return vec![DeclaredInput { pattern, prefix_len: 0, destination: None, kind: InputKind::Optional }];
        }
        let to_inputs = |output: &PathTemplate| output.inputs(values, number, &self.derived.project_dir);
        let inputs = self.outputs.iter().flat_map(to_inputs).flatten();
        inputs.map(|input| DeclaredInput { kind: InputKind::Optional, ..input }).collect()
    }
}
