//! The tasks of a command: arguments, environment and files, with each task's values substituted.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use titan_config::pattern::shell;
use titan_config::values::split::Chunk;
use titan_project::files::TaskFiles;
use titan_project::files::chunk::{Position, TaskChunk};
use titan_proto::command::{Checkpoint, CommandTask, Secret, Word};
use titan_proto::files::BlobId;
use titan_proto::id::JobId;
use titan_proto::message::Part;
use titan_spec::batch::job::words_of;
use titan_spec::batch::{Array, InputSpec, Job, Run, Stdin, Workdir};
use titan_spec::paths::{Input, Output};
use titan_store::intake;

use super::table::Table;
use super::{Asked, JobTasks, TaskError, identity_of};

/// Empty stdin. It exists on every host, and tasks read it by default.
const NOTHING: &[u8] = b"/dev/null";

#[derive(Debug)]
pub struct CommandTasks {
    pub(crate) job: Job,
    pub(crate) values: TaskValues,
    /// True if each task runs in a folder of its own.
    pub(crate) in_scratch: bool,
    /// True if nothing but its files matters of what a task has done. It needn't run again as long as they are there.
    pub(crate) leaves_only_files: bool,
    /// Hash of the services that the tasks use, if there are any.
    pub(crate) served_by: Option<BlobId>,
    /// Jobs that the tasks wait for without being given their files.
    pub(crate) follows: Vec<JobId>,
    /// Folder that a relative workdir is relative to; None if the host decides that.
    pub(crate) root: Option<PathBuf>,
    /// File that is kept as the stdin of all tasks.
    pub(crate) kept_stdin: PathBuf,
}

/// Place of the values of tasks.
#[derive(Debug)]
pub enum TaskValues {
    Array(Array),
    Table(Table),
    /// The only task has none, and is known by its host.
    OnHost(String),
}

impl CommandTasks {
    /// Returns the number by which the task and people know it, from 1.
    fn number(&self, index: u32) -> u64 {
        let position = if let TaskValues::Array(array) = &self.values { array.position(index) } else { index };
        u64::from(position) + 1
    }

    /// Returns the values of the unfinished tasks, if the job grows.
    pub(crate) fn table(&self) -> Option<&Table> {
        if let TaskValues::Table(table) = &self.values { Some(table) } else { None }
    }

    /// Returns the values that are filled in, if the task is still under way.
    fn filled(&self, index: u32) -> Option<Vec<Vec<u8>>> {
        match &self.values {
            TaskValues::Array(array) => Some(array.values(index)),
            TaskValues::Table(table) => table.get(index),
            TaskValues::OnHost(_) => Some(Vec::new()),
        }
    }

    /// Returns the command of a task with these values, so that it can be pasted into sh.
    pub(crate) fn command_line(&self, values: &[Vec<u8>], index: u32) -> Vec<u8> {
        command_line(&self.job, values, self.number(index))
    }

    /// Returns the folder on the host in which the task runs, if the job names one.
    fn folder(&self, values: &[Vec<u8>], number: u64) -> Option<Vec<u8>> {
        let Workdir::Named(folder) = &self.job.workdir else { return None };
        let folder = folder.text(values, number);
        // `~/` is the home on the host where the task runs.
        let Some(root) = self.root.as_ref().filter(|_| !folder.starts_with(b"~/")) else { return Some(folder) };
        Some(root.join(OsStr::from_bytes(&folder)).into_os_string().into_vec())
    }

    /// Returns the path of a task's stdin, as seen from where the task runs. None: it is empty.
    fn stdin(&self, values: &[Vec<u8>], number: u64) -> Option<Vec<u8>> {
        let file = match &self.job.stdin {
            Stdin::Nothing | Stdin::PipeChunk | Stdin::FileChunk { .. } | Stdin::Part { .. } => return None,
            Stdin::File(file) => Some(file.text(values, number)).filter(|file| file != NOTHING)?,
            Stdin::Kept => self.kept_stdin.as_os_str().as_bytes().to_vec(),
        };
        if !self.in_scratch {
            return Some(file);
        }
        Input::from_anywhere(&file).map(|input| input.own_place().to_vec()).ok()
    }

    fn files_of(&self, values: &[Vec<u8>], number: u64) -> Result<TaskFiles, TaskError> {
        let mut files = files(&self.job, values, number, self.in_scratch)?;
        if self.in_scratch && self.job.stdin == Stdin::Kept {
            files.inputs.push(Input::from_anywhere(self.kept_stdin.as_os_str().as_bytes())?);
        }
        if let (Stdin::PipeChunk, Some(chunk)) = (&self.job.stdin, &mut files.chunk) {
            chunk.path.clone_from(&self.kept_stdin);
        }
        Ok(files)
    }

    /// Returns the variables that differ from task to task, or all of them.
    fn env(&self, values: &[Vec<u8>], number: u64, all: bool) -> Vec<(Vec<u8>, Secret<Word>)> {
        let wanted = self.job.env.iter().filter(|variable| all || variable.value.has_holes());
        wanted.map(|variable| (variable.name.clone(), Secret(variable.value.whole(values, number)))).collect()
    }
}

impl JobTasks for CommandTasks {
    fn set_unbounded(&self, is_unbounded: bool) {
        self.table().inspect(|table| table.set_unbounded(is_unbounded));
    }

    fn accepts_values(&self) -> bool {
        self.table().is_some() && !self.job.stdin.is_chunk()
    }

    fn append(&self, values: &[Vec<Vec<u8>>]) {
        if let Some(table) = self.table() {
            values.iter().for_each(|values| table.add(Some(values.clone())));
        }
    }

    fn reopen(&self, index: u32, values: Vec<Vec<u8>>) {
        self.table().inspect(|table| table.put_back(index, values));
    }

    fn part(&self, index: u32) -> Part {
        self.table().inspect(|table| table.stop_waiting(index));
        let filled = self.filled(index);
        let number = self.number(index);
        let values = filled.as_deref().unwrap_or_default();
        Part::Command(Box::new(CommandTask {
            words: if filled.is_some() { words_of(&self.job.run, values, number) } else { Vec::new() },
            number,
            env: self.env(values, number, false),
            folder: self.folder(values, number),
            stdin: self.stdin(values, number),
            inputs: Vec::new(),
            outputs: Vec::new(),
            // An invalid path fails the task when its files are listed.
            checkpoint: self.job.checkpoint.as_ref().and_then(|checkpoint| {
                let interval_ms = u64::try_from(checkpoint.interval.as_millis()).unwrap_or(u64::MAX);
                Some(Checkpoint { path: checkpoint.place(values, number).ok()?, interval_ms })
            }),
        }))
    }

    fn files(&self, index: u32) -> Result<TaskFiles, TaskError> {
        self.filled(index).map_or(Ok(TaskFiles::default()), |values| self.files_of(&values, self.number(index)))
    }

    /// Returns the identity of a task of an array. Later batches know those of other jobs by nothing.
    fn identity(&self, index: u32) -> Option<BlobId> {
        let TaskValues::Array(array) = &self.values else { return None };
        if !self.leaves_only_files {
            return None;
        }
        let values = array.values(index);
        let number = self.number(index);
        let outputs = self.files(index).map(|files| files.outputs).unwrap_or_default();
        let outputs: Vec<_> =
            outputs.iter().map(|output| (&output.pattern, output.folder.as_os_str().as_bytes())).collect();
        let words = words_of(&self.job.run, &values, number);
        let env = self.env(&values, number, true);
        let folder = self.folder(&values, number);
        let stdin = self.stdin(&values, number);
        let identity = identity_of(&("command", words, env, folder, stdin, &self.job.setup, outputs));
        Some(self.served_by.map_or(identity, |services| identity_of(&(identity, services))))
    }

    fn follows(&self) -> &[JobId] {
        &self.follows
    }

    fn has_shared_inputs(&self) -> bool {
        self.job.has_shared_inputs()
    }

    fn values(&self, index: u32) -> Vec<Vec<u8>> {
        match &self.values {
            TaskValues::OnHost(host) => vec![host.clone().into_bytes()],
            _ => self.filled(index).unwrap_or_default(),
        }
    }

    fn command(&self, index: u32) -> Option<Vec<u8>> {
        self.filled(index).map(|values| self.command_line(&values, index))
    }

    fn finish_chunk(&self, index: u32) -> Option<Chunk> {
        let chunk = self.job.stdin.is_chunk().then(|| Chunk::from_values(&self.filled(index)?))?;
        self.table().inspect(|table| table.stop_waiting(index));
        chunk
    }

    fn conclude(&self, index: u32) -> Asked {
        let Some(table) = self.table() else {
            return Asked { values: self.values(index), command: self.command(index).unwrap_or_default() };
        };
        let values = table.take(index);
        Asked { command: self.command_line(&values, index), values }
    }
}

/// Returns the command of a task, so that it can be pasted into sh.
pub fn command_line(job: &Job, values: &[Vec<u8>], number: u64) -> Vec<u8> {
    let words: Vec<Vec<u8>> = words_of(&job.run, values, number).iter().map(Word::shown).collect();
    let line = || match &job.run {
        Run::Shell(_) => shell::script_for_paste(words.last().map(Vec::as_slice).unwrap_or_default()),
        _ => shell::for_paste(&words),
    };
    match (&job.stdin, job.stdin.is_chunk().then(|| Chunk::from_values(values)).flatten()) {
        (Stdin::FileChunk { path, .. }, Some(chunk)) => {
            [&chunk_command(path, &chunk)[..], b" | ", &shell::for_paste(&words)].concat()
        }
        (_, Some(_)) => [line(), b" # stdin: ".to_vec(), values.concat()].concat(),
        (_, None) => line(),
    }
}

/// Returns a shell command that prints a chunk of a file.
fn chunk_command(path: &Path, Chunk { header_bytes, body }: &Chunk) -> Vec<u8> {
    let file = shell::for_paste(&[path.as_os_str().as_bytes().to_vec()]);
    let from = format!("tail -c +{} <", body.start + 1);
    let limit = format!(" | head -c {}", body.end - body.start);
    let body = [from.as_bytes(), &file, limit.as_bytes()].concat();
    match header_bytes {
        0 => body,
        _ => [format!("{{ head -c {header_bytes} <").as_bytes(), &file, b"; ", &body, b"; }"].concat(),
    }
}

/// Returns the files of a task, without those that all tasks are given. A task that runs in a folder of its own is also given its stdin.
/// Fails if a value makes an invalid path.
pub fn files(job: &Job, values: &[Vec<u8>], number: u64, in_scratch: bool) -> Result<TaskFiles, TaskError> {
    let shared = if job.after.is_empty() { Vec::new() } else { job.base.clone() };
    let mut files = TaskFiles { shared, is_synced: job.sync.is_some(), ..TaskFiles::default() };
    job.checkpoint.iter().try_for_each(|checkpoint| checkpoint.place(values, number).map(drop))?;
    for input in &job.inputs {
        match input {
            InputSpec::OfJob(other) => files.of_jobs.push(*other),
            InputSpec::Path(pattern) => {
                for path in pattern.paths(values, number) {
                    files.inputs.push(Input::new(&path, pattern.has_glob())?);
                }
            }
            InputSpec::Mapped { from, to } => {
                let to = Input::new(&to.text(values, number), false)?.text;
                let from = Input::from_anywhere(&from.text(values, number))?;
                files.inputs.push(Input { place: Some(to), ..from });
            }
        }
    }
    if let Stdin::File(stdin) = &job.stdin
        && in_scratch
    {
        let stdin = stdin.text(values, number);
        if stdin != NOTHING {
            files.inputs.push(Input::from_anywhere(&stdin)?);
        }
    }
    files.chunk = chunk(&job.stdin, values, number);
    if files.chunk.is_none() && job.stdin.is_chunk() {
        return Err(TaskError::UnknownChunk);
    }
    for output in &job.outputs {
        for path in output.paths(values, number) {
            files.outputs.push(Output::new(&path, output.has_glob())?);
        }
    }
    if files.is_synced && files.outputs.is_empty() {
        files.outputs.push(Output::everything());
    }
    Ok(files)
}

/// Returns the part of a split file that is a task's stdin. The path of a saved pipe is relative to the batch directory.
fn chunk(stdin: &Stdin, values: &[Vec<u8>], number: u64) -> Option<TaskChunk> {
    let (path, position) = match stdin {
        Stdin::Nothing | Stdin::File(_) | Stdin::Kept => return None,
        Stdin::PipeChunk => (intake::STDIN.into(), Position::InPipe(Chunk::from_values(values)?)),
        Stdin::FileChunk { path, version } => (path.clone(), Position::InFile(Chunk::from_values(values)?, *version)),
        Stdin::Part { file, count, rules } => {
            let index = std::str::from_utf8(values.last()?).ok()?.parse::<usize>().ok()?.checked_sub(1)?;
            let path = OsString::from_vec(file.text(values, number)).into();
            (path, Position::Part { index, count: *count, rules: rules.clone() })
        }
    };
    Some(TaskChunk { path, position })
}
