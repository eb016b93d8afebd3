//! A command that runs once for each value.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use titan_config::Error;
use titan_config::cluster::Cluster;
use titan_config::pattern::language::Language;
use titan_config::pattern::{Pattern, ShellLine};
use titan_engine::run::Options;
use titan_spec::batch::job::Variable;
use titan_spec::batch::{Batch as BatchSpec, FrontEnd, Gpus, InputSpec, Job, JobBuilder, Run, Values};
use titan_spec::glob::Exclude;
use titan_spec::paths::Input;

use super::running::{Startable, batch};
use super::{Batch, BatchError, Tasks, Value, program_name};

/// The replacement strings of a program's commands, whose values aren't known yet.
const LANGUAGE: Language<'static> =
    Language { whole: b"{}", names: &[], values: None, headers: &[], renamed: &[], plus: None };

/// A builder for a command that runs once per input value.
///
/// Arguments may contain placeholders: `{}` is the value, `{.}` the value without its extension, `{/}` its basename,
/// `{2}` the task's second value, and `{#}` the task number. If there is no placeholder, the values are appended as the
/// last arguments.
#[derive(Debug, Clone)]
pub struct Command {
    builder: JobBuilder,
    words: Vec<Pattern>,
    store: Option<PathBuf>,
    problem: Option<Error>,
}

impl Command {
    /// Creates a command that runs `program` without a shell.
    pub fn new(program: impl AsRef<OsStr>) -> Self {
        let job = Job { name: program_name(), values: Values::Given, ..Job::default() };
        Self { builder: JobBuilder { job, ..JobBuilder::default() }, words: Vec::new(), store: None, problem: None }
            .arg(program)
    }

    /// Creates a command that runs `line` with `sh`. Each value is quoted to suit the position of its placeholder.
    pub fn shell(line: impl AsRef<OsStr>) -> Self {
        let mut command = Self::new("");
        command.words.clear();
        match ShellLine::new(pattern(line.as_ref())) {
            Ok(line) => command.builder.job.run = Run::Shell(line),
            Err(refusal) => {
                command.refuse(Error::usage(format!("cannot use a placeholder at this position: {}", refusal.reason)));
            }
        }
        command
    }

    /// Adds an argument.
    #[must_use]
    pub fn arg(mut self, arg: impl AsRef<OsStr>) -> Self {
        self.words.push(pattern(arg.as_ref()));
        self
    }

    /// Adds multiple arguments.
    #[must_use]
    pub fn args<W: AsRef<OsStr>>(self, args: impl IntoIterator<Item = W>) -> Self {
        args.into_iter().fold(self, Self::arg)
    }

    /// Sets an environment variable.
    #[must_use]
    pub fn env(mut self, name: impl AsRef<OsStr>, value: impl AsRef<OsStr>) -> Self {
        self.builder.job.env.push(Variable { name: name.as_ref().as_bytes().to_vec(), value: pattern(value.as_ref()) });
        self
    }

    /// Declares a file, directory or glob pattern as an input of each task. Inputs are uploaded to the same path in the
    /// task's working directory.
    #[must_use]
    pub fn input(mut self, path: impl AsRef<OsStr>) -> Self {
        self.builder.job.inputs.push(InputSpec::Path(pattern(path.as_ref())));
        self
    }

    /// Declares an output file of each task, which is downloaded to the same path on the local machine. A task fails if
    /// it does not create the file.
    #[must_use]
    pub fn output(mut self, path: impl AsRef<OsStr>) -> Self {
        self.builder.job.outputs.push(pattern(path.as_ref()));
        self
    }

    /// Declares a file or directory as an input shared by all tasks. It is uploaded once per host.
    #[must_use]
    pub fn base(mut self, path: impl AsRef<Path>) -> Self {
        let input = self.valid(Input::shared(path.as_ref().as_os_str().as_bytes(), false));
        self.builder.shared_inputs.get_or_insert_default().extend(input);
        self
    }

    /// Runs each task in a copy of the current directory, like `titan map --sync`. The files that it creates or changes
    /// are downloaded, unless [`Command::output`] names the ones to download.
    #[must_use]
    pub fn sync(mut self) -> Self {
        self.builder.sync = Some(true);
        self
    }

    /// Leaves out the files that match a `.gitignore` pattern. Implies [`Command::sync`].
    #[must_use]
    pub fn exclude(mut self, pattern: impl Into<String>) -> Self {
        let pattern = self.valid(Exclude::new(pattern.into()));
        self.builder.exclude.get_or_insert_default().extend(pattern);
        self.sync()
    }

    /// Runs tasks in the Python environment of the current directory's `uv.lock`, `pyproject.toml` or
    /// `requirements.txt`. Requires uv on the local machine.
    #[must_use]
    pub fn venv(mut self) -> Self {
        self.builder.venv = Some(true);
        self
    }

    /// Sets a shell script that runs once per host before the first task. Tasks inherit its environment.
    #[must_use]
    pub fn setup(mut self, script: impl AsRef<OsStr>) -> Self {
        self.builder.job.setup = Some(script.as_ref().as_bytes().to_vec());
        self
    }

    /// Declares a file or directory that the next attempt of a task gets from the previous one, on any host.
    #[must_use]
    pub fn checkpoint(mut self, path: impl AsRef<OsStr>) -> Self {
        self.builder.checkpoint = Some(pattern(path.as_ref()));
        self
    }

    /// Sets the time between two saves of the checkpoint while a task runs. The default is one minute.
    #[must_use]
    pub fn checkpoint_interval(mut self, interval: Duration) -> Self {
        self.builder.checkpoint_interval = Some(interval);
        self
    }

    /// Reserves free GPUs for each task: a whole number, or a fraction such as 0.5 for tasks that share a device.
    #[must_use]
    pub fn gpus(mut self, gpus: impl Into<f64>) -> Self {
        self.builder.gpus = self.valid(Gpus::try_from(gpus.into()));
        self
    }

    /// Reserves CPU cores for each task and pins the task to them.
    #[must_use]
    pub fn cpus(mut self, cpus: u32) -> Self {
        self.builder.job.request.cpus = cpus;
        self
    }

    /// Reserves memory for each task. A task that exceeds this limit is killed.
    #[must_use]
    pub fn memory_bytes(mut self, bytes: u64) -> Self {
        self.builder.job.request.memory_bytes = bytes;
        self
    }

    /// Sets the maximum run time of a task. A task that runs longer is killed.
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.builder.job.timeout = Some(timeout);
        self
    }

    /// Sets the number of retries for a failed task.
    #[must_use]
    pub fn retries(mut self, retries: u32) -> Self {
        self.builder.job.retries = Some(retries);
        self
    }

    /// Marks the command as safe to run twice concurrently. Titan may then start a second attempt of a task whose host
    /// is slow or unresponsive (speculative execution). This is the default for commands with declared outputs.
    #[must_use]
    pub fn idempotent(mut self) -> Self {
        self.builder.idempotent = Some(true);
        self
    }

    /// Alias of [`Command::idempotent`].
    #[doc(hidden)]
    #[must_use]
    pub fn may_run_twice(self) -> Self {
        self.idempotent()
    }

    /// Stores the batch's state in this directory, like `titan --batch-dir`. Pass the same directory to `titan status`,
    /// `titan logs` and `titan resume`.
    #[must_use]
    pub fn batch_dir(mut self, directory: impl Into<PathBuf>) -> Self {
        self.store = Some(directory.into());
        self
    }

    /// Starts an empty batch on the cluster's hosts. Submit tasks with [`Tasks::add`].
    ///
    /// # Errors
    /// Fails if the command is invalid, [`init`](crate::init) has not been called, or the batch directory cannot be
    /// created.
    pub fn start(self, cluster: &Cluster) -> Result<Tasks, Error> {
        self.map(cluster, std::iter::empty::<String>())
    }

    /// Runs the command once per value. The iterator is consumed lazily, so it may be very long or infinite.
    ///
    /// # Errors
    /// Fails if the command is invalid, [`init`](crate::init) has not been called, or the batch directory cannot be
    /// created.
    pub fn map<V: Value + 'static>(
        self,
        cluster: &Cluster,
        values: impl IntoIterator<Item = V, IntoIter: Send + 'static>,
    ) -> Result<Tasks, Error> {
        let store = self.store.clone();
        Tasks::start(self.into_batch(cluster)?, store.as_deref(), Box::new(values.into_iter().map(Value::into_values)))
    }

    /// Runs the command once per value as a detached batch, which the hosts manage, so that the program may exit.
    /// [`Batch::attach`] gets the results. The iterator must be finite.
    ///
    /// # Errors
    /// Fails like [`Command::map`], or if no remote host can be reached.
    pub fn detach<V: Value + 'static>(
        self,
        cluster: &Cluster,
        values: impl IntoIterator<Item = V, IntoIter: Send + 'static>,
    ) -> Result<Batch, BatchError> {
        let store = self.store.clone();
        let options = Options {
            given: Some(Box::new(values.into_iter().map(|value| Ok(value.into_values())))),
            ..Options::default()
        };
        Batch::start_detached(
            Startable::create(self.into_batch(cluster)?, store.as_deref(), options).map_err(BatchError)?,
        )
    }

    fn into_batch(self, cluster: &Cluster) -> Result<BatchSpec, Error> {
        Ok(BatchSpec { jobs: vec![self.into_job()?], ..batch(cluster)? })
    }

    fn into_job(mut self) -> Result<Job, Error> {
        if let Some(problem) = self.problem {
            return Err(problem);
        }
        if !self.words.is_empty() {
            if !self.words.iter().any(Pattern::has_holes) {
                self.words.push(pattern(OsStr::new("{}")));
            }
            self.builder.job.run = Run::Command(self.words);
        }
        Ok(self.builder.build(FrontEnd::Program)?)
    }

    fn valid<T>(&mut self, value: Result<T, impl Into<Error>>) -> Option<T> {
        value.map_err(|error| self.refuse(error.into())).ok()
    }

    fn refuse(&mut self, problem: Error) {
        self.problem.get_or_insert(problem);
    }
}

fn pattern(word: &OsStr) -> Pattern {
    LANGUAGE.parse(word.as_bytes()).expect("without headers and a number of values no word is refused")
}

#[cfg(test)]
mod tests {
    use titan_manager::Rerun;
    use titan_spec::batch::Workdir;
    use titan_spec::batch_file;

    use super::*;

    #[test]
    fn equivalent_methods_and_keys_give_the_same_job() {
        let command =
            Command::new("train").arg("{#}").exclude("*.tmp").base("data").venv().gpus(0.5).cpus(2).retries(3);
        let command = command.checkpoint("state").checkpoint_interval(Duration::from_secs(5)).memory_bytes(1 << 30);
        let command =
            command.timeout(Duration::from_secs(60)).env("A", "1").setup("true").input("in*").output("out-{#}");
        let keys = "[[job]]
            name = 'a'\ncommand = ['train', '{#}']\nsync = true\nexclude = ['*.tmp']\nshared_inputs = ['data']\nvenv = true
            gpus = 0.5\ncpus = 2\nretries = 3\ncheckpoint = 'state'\ncheckpoint_interval = '5s'\nmemory = '1G'
            timeout = '1m'\nenv = { A = 1 }\nsetup = 'true'\ninputs = ['in*']\noutputs = ['out-{#}']";
        let mut file = batch_file::parse(Path::new("b.toml"), "b.toml", keys, &Default::default()).unwrap();
        let job = file.entries.remove(0).job;
        let expected = Job { name: program_name(), values: Values::Given, workdir: Workdir::OfHost, ..job };
        assert_eq!(command.into_job().unwrap(), expected);
    }

    #[test]
    fn a_program_keeps_the_leniency_and_the_rerun_policy_of_released_versions() {
        let command = Command::new("x").checkpoint_interval(Duration::ZERO).output("/{%}").input("/a").cpus(5_000);
        let job = command.idempotent().into_job().unwrap();
        assert_eq!((job.rerun, job.is_idempotent), (Some(Rerun::Anytime), false));
    }
}
