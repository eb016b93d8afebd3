//! The tasks of a command: arguments, environment and files, with each task's values substituted.

use std::ffi::OsStr;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use titan_config::values::split::InputChunk;
use titan_project::files::TaskFiles;
use titan_project::reuse::TaskSignature;
use titan_proto::command::{CheckpointConfig, CommandArg, CommandTask, Secret};
use titan_proto::files::TaskPath;
use titan_proto::message::TaskPayload;
use titan_spec::batch::command_line::{command_line, command_summary};
use titan_spec::batch::deferred::DeferredArray;
use titan_spec::batch::file_lists::InputLists;
use titan_spec::batch::reads::{ChunkPosition, TaskChunk};
use titan_spec::batch::scripts::split_long_script;
use titan_spec::batch::translate::TaskCommand;
use titan_spec::batch::{Job, JobValues, Read, RunSpec, StdinSpec, TaskArray, Workdir};
use titan_spec::paths::{DeclaredInput, DeclaredOutput};

use super::signature::Signer;
use super::table::ValueTable;
use super::{JobTasks, TaskError, TaskInvocation};

/// The default stdin of a task. It exists on every host, so it is never uploaded.
const DEV_NULL: &[u8] = b"/dev/null";

#[derive(Debug)]
pub struct CommandTasks {
    pub(crate) job: Job,
    pub(crate) values: TaskValues,
    /// True if each task runs in its own scratch directory.
    pub(crate) runs_in_scratch: bool,
    pub(crate) has_remote_hosts: bool,
    /// Only the tasks of an array have signatures, because a later batch cannot recognize those of other jobs.
    pub(super) signer: Option<Signer>,
    /// The directory that a relative workdir is resolved against. `None` if the host resolves it.
    pub(crate) root: Option<PathBuf>,
    /// The file in which titan's stdin is saved for the tasks.
    pub(crate) saved_stdin_path: PathBuf,
}

/// Where the values of a job's tasks come from.
#[derive(Debug)]
pub enum TaskValues {
    /// The values are computed from the task's index in a fixed array.
    Array(TaskArray),
    /// Like `Array`, once the job's rows have been read.
    Deferred(OnceLock<Arc<TaskArray>>),
    /// The values are read while the batch runs, and stored until the task is reported.
    Table(ValueTable),
    /// The job has a single task without values, which is identified by the name of its host.
    OnHost(String),
}

impl CommandTasks {
    /// Returns the task's 1-based number, as seen by the task itself and by the user.
    pub(super) fn number(&self, index: u32) -> u64 {
        let position = if let TaskValues::Array(array) = &self.values { array.position(index) } else { index };
        u64::from(position) + 1
    }

    /// Returns the value table, if the job's tasks are created while the batch runs.
    pub(crate) fn table(&self) -> Option<&ValueTable> {
        if let TaskValues::Table(table) = &self.values { Some(table) } else { None }
    }

    /// Returns the values to substitute for a task's placeholders, or `None` if [`JobTasks::release`] has removed them.
    pub(super) fn substitution_values(&self, index: u32) -> Option<Vec<Vec<u8>>> {
        match &self.values {
            TaskValues::Array(array) => Some(array.values(index)),
            TaskValues::Deferred(rows) => {
                rows.get().filter(|rows| u64::from(index) < rows.count()).map(|rows| rows.values(index))
            }
            TaskValues::Table(table) => table.get(index),
            TaskValues::OnHost(_) => Some(Vec::new()),
        }
    }

    /// Returns the command of a task with these values, quoted for `sh`.
    pub(crate) fn command_line(&self, values: &[Vec<u8>], index: u32) -> Vec<u8> {
        command_line(&self.job, values, self.number(index))
    }

    /// Returns the task's working directory on the host, if the job specifies one.
    pub(super) fn workdir(&self, values: &[Vec<u8>], number: u64) -> Option<Vec<u8>> {
        let Workdir::Path(dir) = &self.job.workdir else { return None };
        let dir = dir.expand_text(values, number);
        // `~/` refers to the home directory on the host that runs the task.
        if dir.starts_with(b"~/") {
            return Some(dir);
        }
        let Some(root) = &self.root else { return Some(dir) };
        Some(root.join(OsStr::from_bytes(&dir)).into_os_string().into_vec())
    }

    /// Returns the path of a task's stdin, as seen from its working directory. Returns `None` if stdin is empty, or is
    /// a chunk (a byte range) of a split input.
    pub(super) fn stdin(&self, values: &[Vec<u8>], number: u64) -> Option<Vec<u8>> {
        let file = match &self.job.stdin {
            StdinSpec::Null | StdinSpec::PipeChunk | StdinSpec::FileChunk { .. } | StdinSpec::FilePart { .. } => {
                return None;
            }
            StdinSpec::File(file) => Some(file.expand_text(values, number)).filter(|file| file != DEV_NULL)?,
            StdinSpec::Saved => self.saved_stdin_path.as_os_str().as_bytes().to_vec(),
        };
        if !self.runs_in_scratch {
            return Some(file);
        }
        DeclaredInput::from_any_path(&file).map(|input| input.task_path().to_vec()).ok()
    }

    fn files_for_values(&self, values: &[Vec<u8>], number: u64) -> Result<TaskFiles, TaskError> {
        let mut files = task_files(&self.job, values, number, self.runs_in_scratch)?;
        let path = &self.saved_stdin_path;
        if self.runs_in_scratch && self.job.stdin == StdinSpec::Saved {
            files.reads.push(Read::Input(DeclaredInput::from_any_path(path.as_os_str().as_bytes())?));
        } else if self.job.stdin == StdinSpec::PipeChunk
            && let Some(position) = InputChunk::from_values(values).map(ChunkPosition::RangeInPipedInput)
        {
            files.reads.push(Read::Chunk(TaskChunk { path: path.clone(), position }));
        }
        Ok(files)
    }

    /// Sets the arguments and the variables of a task.
    fn set_command(&self, command: &TaskCommand<'_>, task: &mut CommandTask) {
        task.args = command.args();
        // Variables without placeholders are sent once, with the job, but a task may translate their paths.
        task.env = self.env(command, command.has_translated_paths());
        if self.has_remote_hosts {
            task.required_variables = Vec::from_iter(self.job.require_variables(&mut task.args));
        }
        if let RunSpec::Shell(_) = self.job.run {
            split_long_script(&mut task.args);
        }
    }

    /// Returns the environment variables that contain placeholders. If `includes_static` is true, also returns those
    /// that contain none.
    pub(super) fn env(&self, command: &TaskCommand<'_>, includes_static: bool) -> Vec<(Vec<u8>, Secret<CommandArg>)> {
        let variables = self.job.env.iter().filter(|variable| includes_static || variable.value.has_placeholders());
        variables.map(|variable| (variable.name.clone(), Secret(command.value(&variable.value)))).collect()
    }
}

impl JobTasks for CommandTasks {
    fn set_read_ahead_unbounded(&self, is_unbounded: bool) {
        self.table().inspect(|table| table.set_unbounded(is_unbounded));
    }

    fn accepts_values(&self) -> bool {
        self.table().is_some() && !self.job.stdin.is_chunk()
    }

    fn append(&self, rows: &[Vec<Vec<u8>>]) {
        if let Some(table) = self.table() {
            for values in rows {
                table.add(Some(values.clone()));
            }
        }
    }

    fn reopen(&self, index: u32, values: Vec<Vec<u8>>) {
        self.table().inspect(|table| table.reinsert(index, values));
    }

    fn payload(&self, index: u32) -> TaskPayload {
        self.table().inspect(|table| table.mark_dispatched(index));
        let unreleased_values = self.substitution_values(index);
        let number = self.number(index);
        let values = unreleased_values.as_deref().unwrap_or_default();
        let command = TaskCommand::new(&self.job, values, number);
        let mut task = Box::new(CommandTask {
            number,
            workdir: self.workdir(values, number),
            stdin: self.stdin(values, number),
            worker_line: unreleased_values.as_ref().and_then(|_| command.worker_line()),
            // An invalid path fails the task when its files are listed.
            checkpoint: self.job.checkpoint.as_ref().and_then(|checkpoint| {
                let interval_ms = u64::try_from(checkpoint.interval.as_millis()).unwrap_or(u64::MAX);
                Some(CheckpointConfig { path: checkpoint.expand_path(values, number).ok()?, interval_ms })
            }),
            // Staging fills in the rest.
            ..CommandTask::default()
        });
        if unreleased_values.is_some() {
            self.set_command(&command, &mut task);
        }
        TaskPayload::Command(task)
    }

    fn set_input_lists(&self, index: u32, lists: &InputLists, task: &mut CommandTask) {
        let values = self.values(index);
        let mut command = TaskCommand::new(&self.job, &values, self.number(index));
        command.inputs = Some(lists);
        self.set_command(&command, task);
    }

    fn has_failure_outputs(&self) -> bool {
        !self.job.always_outputs.is_empty()
    }

    fn is_persistent(&self) -> bool {
        self.job.is_persistent
    }

    fn files(&self, index: u32) -> Result<TaskFiles, TaskError> {
        let Some(values) = self.substitution_values(index) else { return Ok(TaskFiles::default()) };
        let number = self.number(index);
        let mut files = self.files_for_values(&values, number)?;
        files.reads.extend(self.signer.iter().flat_map(|signer| signer.undeclared_reads(self, &values, number)));
        Ok(files)
    }

    fn declared_files(&self, index: u32) -> Result<TaskFiles, TaskError> {
        self.substitution_values(index)
            .map_or(Ok(TaskFiles::default()), |values| self.files_for_values(&values, self.number(index)))
    }

    fn signature(&self, index: u32) -> Option<TaskSignature> {
        self.signer.as_ref()?.sign(self, index)
    }

    fn deferred_array(&self) -> Option<&DeferredArray> {
        if let JobValues::Deferred(deferred) = &self.job.values { Some(deferred) } else { None }
    }

    fn set_rows(&self, rows: Arc<TaskArray>) {
        if let TaskValues::Deferred(cell) = &self.values {
            cell.get_or_init(|| rows);
        }
    }

    fn values(&self, index: u32) -> Vec<Vec<u8>> {
        match &self.values {
            TaskValues::OnHost(host) => vec![host.clone().into_bytes()],
            _ => self.substitution_values(index).unwrap_or_default(),
        }
    }

    fn command(&self, index: u32) -> Option<Vec<u8>> {
        self.substitution_values(index).map(|values| command_summary(&self.job, &values, self.number(index)))
    }

    fn on_finished(&self, index: u32) {
        self.table().inspect(|table| table.mark_finished(index));
    }

    fn finish_chunk(&self, index: u32) -> Option<InputChunk> {
        if !self.job.stdin.is_chunk() {
            return None;
        }
        let chunk = self.substitution_values(index).and_then(|values| InputChunk::from_values(&values));
        self.table().inspect(|table| table.mark_freed(index));
        chunk
    }

    fn release(&self, index: u32) -> TaskInvocation {
        let Some(table) = self.table() else {
            let command = self.substitution_values(index).map_or_default(|values| self.command_line(&values, index));
            return TaskInvocation { values: self.values(index), command };
        };
        let values = table.take(index);
        TaskInvocation { command: self.command_line(&values, index), values }
    }
}

/// Returns the files that a task declares. If it runs in a scratch directory, its stdin file is an input too.
///
/// Fails if a value expands to an invalid path.
pub fn task_files(job: &Job, values: &[Vec<u8>], number: u64, runs_in_scratch: bool) -> Result<TaskFiles, TaskError> {
    let checkpoint = job.checkpoint.as_ref().map(|checkpoint| checkpoint.expand_path(values, number)).transpose()?;
    job.check_row_paths(values, number)?;
    job.check_worker_line(values)?;
    job.check_numbers(values)?;
    job.check_value_script(values)?;
    if job.stdin.is_chunk() && InputChunk::from_values(values).is_none() {
        return Err(TaskError::UnknownChunk);
    }
    let mut outputs = Vec::new();
    for (index, declaration) in job.outputs.iter().enumerate() {
        for mut output in declaration.outputs(values, number, &job.derived.project_dir)? {
            output.is_always = job.always_outputs.contains(&index);
            outputs.push(output);
        }
    }
    let reads = job.task_reads(values, number, &outputs, runs_in_scratch)?;
    if job.sync.is_some() && outputs.is_empty() {
        outputs.push(DeclaredOutput::all_files());
    }
    let appended_paths = if outputs.is_empty() { Vec::new() } else { job.appended_paths(values, number) };
    let listed_reads = job.listed_reads(values, number);
    let read_only = job.read_only.select(&job.inputs, values, number, &job.derived.project_dir);
    Ok(TaskFiles { reads, listed_reads, read_only, outputs, appended_paths, checkpoint: checkpoint.map(TaskPath::new) })
}
