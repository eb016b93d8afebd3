//! The builder for a command that runs once per input value.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use titan_config::Error;
use titan_config::cluster::Cluster;
use titan_config::templates::shell::Interpreter;
use titan_config::templates::value_scope::ValueScope;
use titan_config::templates::{ShellTemplate, Template};
use titan_engine::run::EngineOptions;
use titan_spec::batch::env_vars::EnvVar;
use titan_spec::batch::{
    Batch as BatchDefinition, GpuAmount, InputSpec, Job, JobBuilder, JobValues, RunSpec, ScriptRules, VenvSource,
};
use titan_spec::glob::ExcludePattern;
use titan_spec::paths::DeclaredInput;
use titan_spec::project_dir::ProjectDir;

use super::runner::{BatchRunner, empty_batch};
use super::{Batch, BatchError, Tasks, Value, program_name};

/// A builder for a command that runs once per input value.
///
/// Arguments may contain placeholders: `{}` is the value, `{.}` the value without its extension, `{/}` its basename,
/// `{2}` the task's second value, and `{#}` the task number. If there is no placeholder, the values are appended as the
/// last arguments. A position that the task lacks is replaced by nothing, so write the regular expression `[0-9]{4}` as
/// `[0-9]{4,4}`.
#[derive(Debug, Clone)]
pub struct Command {
    builder: JobBuilder,
    updates_conda: bool,
    /// The program and its arguments. Empty for a shell command, whose command line is stored in `builder`.
    argv: Vec<Template>,
    batch_dir: Option<PathBuf>,
    /// The error from the first invalid setting. Builder methods cannot fail, so the error is reported when the batch
    /// starts.
    first_error: Option<Error>,
}

impl Command {
    /// Creates a command that runs `program` without a shell.
    pub fn new(program: impl AsRef<OsStr>) -> Self {
        let job = Job { name: program_name(), values: JobValues::Dynamic, ..Job::default() };
        Self {
            builder: JobBuilder { job, ..JobBuilder::default() },
            updates_conda: false,
            argv: Vec::new(),
            batch_dir: None,
            first_error: None,
        }
        .arg(program)
    }

    /// Creates a command that runs `line` with `sh`. Titan quotes the values for the shell, taking into account any
    /// quotes around their placeholders.
    pub fn shell(line: impl AsRef<OsStr>) -> Self {
        // A shell command has no `argv`, so discard the dummy program name.
        let mut command = Self::new("");
        command.argv.clear();
        match ShellTemplate::new(command.parse_template(line.as_ref())) {
            Ok(template) => command.builder.job.run = RunSpec::Shell(template),
            Err(error) => {
                command
                    .record_error(Error::usage(format!("cannot use a placeholder at this position: {}", error.reason)));
            }
        }
        command
    }

    /// Sets the shell and its options for [`Command::shell`], such as `bash -euo pipefail`. The shell must be `sh`,
    /// `bash` or `dash`. It also runs the [`Command::setup`] script, without the options.
    #[must_use]
    pub fn interpreter(mut self, shell: &str) -> Self {
        let result = Interpreter::parse(shell).map_err(|error| {
            Error::usage(format!("invalid interpreter {shell:?}: {}", error.problem)).with_hint(error.hint)
        });
        self.builder.job.interpreter = self.ok_or_record_error(result);
        self
    }

    /// Runs the command as a *persistent worker*, which handles many tasks, like `titan map --persistent`.
    ///
    /// The worker reads one line per task from stdin, with the values separated by tabs. It then flushes its output,
    /// and writes the task's exit code and a newline to the same descriptor. The command cannot have placeholders.
    #[must_use]
    pub fn persistent(mut self) -> Self {
        self.builder.job.is_persistent = true;
        self
    }

    /// Adds an argument.
    #[must_use]
    pub fn arg(mut self, arg: impl AsRef<OsStr>) -> Self {
        let arg = self.parse_template(arg.as_ref());
        self.argv.push(arg);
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
        let value = self.parse_template(value.as_ref());
        self.builder.job.env.push(EnvVar { name: name.as_ref().as_bytes().to_vec(), value });
        self
    }

    /// Declares a file, directory or glob pattern as an input of each task. Inputs are uploaded to the same path in the
    /// task's working directory.
    #[must_use]
    pub fn input(mut self, path: impl AsRef<OsStr>) -> Self {
        let path = self.parse_template(path.as_ref());
        self.builder.job.inputs.push(InputSpec::Path(path.into()));
        self
    }

    /// Like [`Self::input`], for files that no task changes. All tasks of a host share one copy, and local tasks read
    /// the original. A task fails if the file changes while it runs.
    #[must_use]
    pub fn read_only_input(mut self, path: impl AsRef<OsStr>) -> Self {
        let input = InputSpec::Path(self.parse_template(path.as_ref()).into());
        self.builder.job.inputs.push(input.clone());
        self.builder.job.read_only.paths.push(input);
        self
    }

    /// Declares an output file of each task, which is downloaded to the same path on the local machine. A task fails if
    /// it does not create the file.
    #[must_use]
    pub fn output(mut self, path: impl AsRef<OsStr>) -> Self {
        let path = self.parse_template(path.as_ref());
        self.builder.job.outputs.push(path.into());
        self
    }

    /// Declares a shared input: a file or directory that all tasks need, and that is uploaded only once per host.
    ///
    /// The method is named after the equivalent option, `titan map --base`.
    #[must_use]
    pub fn base(mut self, path: impl AsRef<Path>) -> Self {
        let shared_input = self.ok_or_record_error(DeclaredInput::new_shared(
            path.as_ref().as_os_str().as_bytes(),
            /* is_glob */ false,
        ));
        self.builder.shared_inputs.get_or_insert_default().extend(shared_input);
        self
    }

    /// Runs each task in a copy of the current directory, like `titan map --sync`.
    ///
    /// All files that a task creates or changes are downloaded, unless [`Command::output`] declares specific outputs.
    #[must_use]
    pub fn sync(mut self) -> Self {
        self.builder.sync = Some(true);
        self
    }

    /// Leaves the files that match a `.gitignore` pattern out of the copy that [`Command::sync`] makes. Implies
    /// [`Command::sync`].
    #[must_use]
    pub fn exclude(mut self, pattern: impl Into<String>) -> Self {
        let pattern = self.ok_or_record_error(ExcludePattern::new(pattern.into()));
        self.builder.exclude.get_or_insert_default().extend(pattern);
        self.sync()
    }

    /// Runs tasks in a Python virtual environment, which is built from the current directory's `uv.lock`,
    /// `pylock.toml`, `pyproject.toml` or `requirements.txt`. Requires uv on the local machine.
    #[must_use]
    pub fn venv(mut self) -> Self {
        self.builder.venv = Some(VenvSource::Project);
        self
    }

    /// Like [`Command::venv`], but installs the packages in the requirements file at `path`.
    #[must_use]
    pub fn venv_file(mut self, path: impl Into<String>) -> Self {
        self.builder.venv = Some(VenvSource::RequirementsFile(path.into()));
        self
    }

    /// Installs a conda package such as `ffmpeg=7` on the hosts, or the packages in a file such as `environment.yml`.
    /// Can be called repeatedly. Requires micromamba on the local machine.
    #[must_use]
    pub fn conda(mut self, package_or_file: impl Into<String>) -> Self {
        self.builder.conda.get_or_insert_default().push(package_or_file.into());
        self
    }

    /// Chooses the versions of the conda packages again, instead of using those of earlier batches.
    #[must_use]
    pub fn update_conda(mut self) -> Self {
        self.updates_conda = true;
        self
    }

    /// Sets a shell script that runs once per host before the first task. Tasks inherit the script's environment.
    #[must_use]
    pub fn setup(mut self, script: impl AsRef<OsStr>) -> Self {
        self.builder.job.setup = Some(script.as_ref().as_bytes().to_vec());
        self
    }

    /// Declares the file or directory in which a task saves its progress. Titan passes it from one attempt of the task
    /// to the next, even across hosts.
    #[must_use]
    pub fn checkpoint(mut self, path: impl AsRef<OsStr>) -> Self {
        self.builder.checkpoint = Some(self.parse_template(path.as_ref()));
        self
    }

    /// Sets the interval at which a running task's checkpoint is saved. The default is one minute.
    #[must_use]
    pub fn checkpoint_interval(mut self, interval: Duration) -> Self {
        self.builder.checkpoint_interval = Some(interval);
        self
    }

    /// Reserves GPUs for each task: a whole number, or a fraction such as 0.5 for tasks that share a device.
    #[must_use]
    pub fn gpus(mut self, gpus: impl Into<f64>) -> Self {
        self.builder.gpus = self.ok_or_record_error(GpuAmount::try_from(gpus.into()));
        self
    }

    /// Reserves CPU cores for each task and pins the task to them.
    #[must_use]
    pub fn cpus(mut self, cpus: u32) -> Self {
        self.builder.job.limits.request.cpus = cpus;
        self
    }

    /// Reserves memory for each task. A task that exceeds this limit is killed.
    #[must_use]
    pub fn memory_bytes(mut self, bytes: u64) -> Self {
        self.builder.job.limits.request.memory_bytes = bytes;
        self
    }

    /// Sets the maximum run time of a task. A task that runs longer is killed.
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.builder.job.limits.timeout = Some(timeout);
        self
    }

    /// Sets the number of retries for a failed task.
    #[must_use]
    pub fn retries(mut self, retries: u32) -> Self {
        self.builder.job.retries = Some(retries);
        self
    }

    /// Lets a task run again as soon as its host is unresponsive, like `titan map --idempotent`. Two attempts may then
    /// overlap. Without this, the task waits until its earlier attempt is known to have stopped.
    #[must_use]
    pub fn idempotent(mut self) -> Self {
        self.builder.idempotent = Some(true);
        self
    }

    /// Stores the batch's state in a subdirectory of `directory`, like `titan --batch-dir`. Pass the same `directory`
    /// to `titan status`, `titan logs` and `titan resume`.
    #[must_use]
    pub fn batch_dir(mut self, directory: impl Into<PathBuf>) -> Self {
        self.batch_dir = Some(directory.into());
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
        let batch_dir = self.batch_dir.clone();
        Tasks::start(
            self.into_batch(cluster)?,
            batch_dir.as_deref(),
            Box::new(values.into_iter().map(Value::into_values)),
        )
    }

    /// Runs the command once per value as a detached batch, which the hosts manage, so that the program may exit.
    /// Use [`Batch::attach`] to get the results. The iterator must be finite.
    ///
    /// # Errors
    /// Fails like [`Command::map`], or if no remote host can be reached.
    pub fn detach<V: Value + 'static>(
        self,
        cluster: &Cluster,
        values: impl IntoIterator<Item = V, IntoIter: Send + 'static>,
    ) -> Result<Batch, BatchError> {
        let batch_dir = self.batch_dir.clone();
        let options = EngineOptions {
            dynamic_values: Some(Box::new(values.into_iter().map(|value| Ok(value.into_values())))),
            ..EngineOptions::default()
        };
        Batch::start_detached(
            BatchRunner::create(self.into_batch(cluster)?, batch_dir.as_deref(), options).map_err(BatchError)?,
        )
    }

    fn into_batch(self, cluster: &Cluster) -> Result<BatchDefinition, Error> {
        let updates_conda = self.updates_conda;
        let mut batch = BatchDefinition { jobs: vec![self.into_job()?], ..empty_batch(cluster)? };
        batch.settings.updates_conda = updates_conda;
        Ok(batch)
    }

    fn into_job(mut self) -> Result<Job, Error> {
        if let Some(error) = self.first_error {
            return Err(error);
        }
        if !self.argv.is_empty() {
            if !self.builder.job.is_persistent && !self.argv.iter().any(Template::has_placeholders) {
                let values = self.parse_template(OsStr::new("{}"));
                self.argv.push(values);
            }
            self.builder.job.run = RunSpec::Command(self.argv);
        }
        self.builder.job.script_rules = ScriptRules::Sh;
        self.builder.project_dir = ProjectDir::find(Path::new("."), std::env::home_dir().as_deref());
        Ok(self.builder.build()?)
    }

    /// Returns the value, or records the error and returns `None`.
    fn ok_or_record_error<T>(&mut self, result: Result<T, impl Into<Error>>) -> Option<T> {
        result.map_err(|error| self.record_error(error.into())).ok()
    }

    fn record_error(&mut self, error: Error) {
        self.first_error.get_or_insert(error);
    }

    fn parse_template(&mut self, text: &OsStr) -> Template {
        let result = ValueScope::STANDARD.parse(text.as_bytes());
        let result = result.map_err(|invalid| Error::usage(invalid.error.problem).with_hint(invalid.error.hint));
        self.ok_or_record_error(result).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use titan_spec::batch::Workdir;
    use titan_spec::batch_file;

    use super::*;

    #[test]
    fn builder_and_batch_file_produce_same_job() {
        let command = Command::new("train")
            .arg("{#}")
            .exclude("*.tmp")
            .base("data")
            .venv()
            .conda("jq")
            .gpus(0.5)
            .cpus(2)
            .retries(3);
        let command = command.checkpoint("state").checkpoint_interval(Duration::from_secs(5)).memory_bytes(1 << 30);
        let command = command
            .timeout(Duration::from_secs(60))
            .env("A", "1")
            .interpreter("bash -e")
            .setup("true")
            .input("in*")
            .output("out-{#}");
        let toml = "[[job]]
            name = 'a'\ncommand = ['train', '{#}']\nsync = true\nexclude = ['*.tmp']\nshared_inputs = ['data']\nconda = 'jq'\nvenv = true
            gpus = 0.5\ncpus = 2\nretries = 3\ncheckpoint = 'state'\ncheckpoint_interval = '5s'\nmemory = '1G'
            timeout = '1m'\nenv = { A = 1 }\ninterpreter = 'bash -e'
            setup = 'true'\ninputs = ['in*']\noutputs = ['out-{#}']";
        let context = batch_file::BatchFileContext { home: std::env::home_dir(), ..Default::default() };
        let mut file = batch_file::parse(Path::new("b.toml"), "b.toml", toml, &context).unwrap();
        let job = file.entries.remove(0).job;
        let expected = Job { name: program_name(), values: JobValues::Dynamic, workdir: Workdir::HostDefault, ..job };
        assert_eq!(command.into_job().unwrap(), expected);
    }

    #[test]
    fn idempotent_allows_no_speculation() {
        let job = Command::new("x").idempotent().into_job().unwrap();
        assert_eq!(job.rerun, titan_spec::batch::Rerun::Idempotent);
    }

    #[test]
    fn options_that_the_command_line_refuses_are_refused() {
        for command in [Command::new("x").checkpoint_interval(Duration::ZERO), Command::new("x").output("out-{%}")] {
            assert_eq!(command.into_job().unwrap_err().kind, crate::ErrorKind::Usage);
        }
    }
}
