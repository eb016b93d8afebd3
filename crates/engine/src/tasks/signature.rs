//! Derives what `--reuse` recognizes the task of a command by, apart from the contents of files.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use titan_config::cluster::ConnectionMethod;
use titan_config::templates::shell::Interpreter;
use titan_config::templates::shell::words::{named_paths, substitute_variables};
use titan_manager::journal::{SignaturePart, WorkdirKind};
use titan_project::environment::may_run_on;
use titan_project::reuse::TaskSignature;
use titan_proto::command::TaskWorkdir;
use titan_proto::files::{BlobId, LocalPattern, escape_glob, has_glob};
use titan_proto::id::JobId;
use titan_spec::batch::translate::TaskCommand;
use titan_spec::batch::{Batch, BatchKind, Job, JobValues, Read, RunSpec, StdinSpec, Workdir};
use titan_spec::paths::{path_from_bytes, path_to_bytes};

use super::command::CommandTasks;
use super::spec::{required_services, workdir};
use super::{JobTasks, hash_identity, service_identity};

/// The variables that a task's shell sets itself.
const SHELL_VARIABLES: [&[u8]; 4] = [b"_", b"OLDPWD", b"PWD", b"SHLVL"];
/// The variable that holds a task's number.
const TASK_NUMBER_VARIABLE: &[u8] = b"TITAN_TASK_ID";

/// What the signatures of a job's tasks have in common.
#[derive(Debug)]
pub(super) struct Signer {
    /// False if the job is a service, or uses one whose behavior can change although its definition does not.
    is_reusable: bool,
    /// The name and hash of each service that the tasks use.
    services: Vec<(String, BlobId)>,
    /// What batch format 5 has instead.
    legacy_services_hash: Option<BlobId>,
    workdir: WorkdirKind,
    /// The jobs whose outputs every task receives.
    producers: BTreeSet<JobId>,
    /// The values that the cluster file gives each variable.
    host_variables: BTreeMap<Vec<u8>, BTreeSet<Vec<u8>>>,
    /// Whether tasks can run on this machine, where they inherit Titan's environment.
    has_local_host: bool,
    /// Whether the files that commands name are tracked, which only a batch file has a use for.
    tracks_named_files: bool,
    /// The project directory, escaped for a glob.
    root_pattern: PathBuf,
}

impl Signer {
    pub(super) fn new(batch: &Batch, job: &Job) -> Self {
        let services: Vec<&Job> = required_services(batch, job).collect();
        let is_synced_input =
            |other: &JobId| job.sync.is_some() && batch.jobs.get(other.0 as usize).is_some_and(Job::has_output_files);
        let mut producers: BTreeSet<JobId> =
            job.dependencies.iter().map(|dependency| dependency.job).filter(is_synced_input).collect();
        producers.extend(job.input_jobs());
        // A task gets only its row from these jobs, unless it runs in the project, where it can read anything.
        if let JobValues::Deferred(deferred) = &job.values
            && job.has_files()
        {
            let (declared, implied) =
                job.dependencies[..deferred.implied_dependencies.end].split_at(deferred.implied_dependencies.start);
            let is_only_implied = |upstream: &JobId| declared.iter().all(|dependency| dependency.job != *upstream);
            producers.extend(implied.iter().map(|dependency| dependency.job).filter(is_only_implied));
        }
        let mut host_variables: BTreeMap<Vec<u8>, BTreeSet<Vec<u8>>> = BTreeMap::new();
        for (name, value) in batch.cluster.hosts.iter().flat_map(|host| &host.env) {
            host_variables.entry(name.clone().into()).or_default().insert(value.clone().into());
        }
        Self {
            is_reusable: job.service.is_none() && services.iter().all(|service| is_determined_by_definition(service)),
            services: services.iter().map(|service| (service.name.clone(), service_identity::hash(service))).collect(),
            legacy_services_hash: (!services.is_empty()).then(|| service_identity::hash_for_format_5(&services)),
            workdir: match workdir(batch, job) {
                TaskWorkdir::Path(_) => WorkdirKind::Project,
                TaskWorkdir::Inherited => WorkdirKind::Host,
                TaskWorkdir::Scratch => WorkdirKind::Scratch,
            },
            producers,
            host_variables,
            has_local_host: batch
                .cluster
                .hosts
                .iter()
                .any(|host| host.reach == ConnectionMethod::Local && may_run_on(job, host)),
            tracks_named_files: matches!(batch.kind, BatchKind::File(_)),
            root_pattern: path_from_bytes(&escape_glob(path_to_bytes(&batch.root))).to_owned(),
        }
    }

    pub(super) fn sign(&self, tasks: &CommandTasks, index: u32) -> Option<TaskSignature> {
        if !self.is_reusable {
            return None;
        }
        let job = &tasks.job;
        let (values, number) = (tasks.values(index), tasks.number(index));
        let outputs = tasks.declared_files(index).map(|files| files.outputs).unwrap_or_default();
        let outputs: Vec<_> = outputs.iter().map(|output| (&output.pattern, &output.spelled_dir[..])).collect();
        let command = TaskCommand::new(job, &values, number);
        let (mut args, env) = (command.args(), tasks.env(&command, /* includes_static */ true));
        // `interpreter = "sh"` names the default of batch formats up to 6, so it keeps their results.
        let interpreter = job.interpreter.as_ref().filter(|shell| shell.program != "sh" || !shell.options.is_empty());
        // The default Bash is a part of its own, so that a rerun can name it as the cause.
        let has_default_bash = job.runs_in_default_bash();
        if interpreter.is_none()
            && (job.interpreter.is_some() || has_default_bash)
            && matches!(job.run, RunSpec::Shell(_))
        {
            let program = Interpreter::system_sh().program;
            args.splice(..args.len() - 2, [program.as_bytes().into()]);
        }
        if let Some(line) = command.worker_line() {
            // No argument contains a NUL byte, so the line cannot be mistaken for one.
            args.extend([b"\0"[..].into(), line]);
        }
        let (workdir, stdin) = (tasks.workdir(&values, number), tasks.stdin(&values, number));
        let variables = self.named_variables(job, args.iter().map(|arg| &arg.text).chain(&job.setup), number);
        let has_named_output = outputs.iter().any(|(pattern, _)| !pattern.is_glob);
        let key = if has_named_output { hash_identity(&outputs) } else { hash_identity(&values) };

        let mut legacy = hash_identity(&("command", &args, &env, &workdir, &stdin, &job.setup, &outputs));
        if let Some(interpreter) = interpreter {
            legacy = hash_identity(&(legacy, interpreter));
        }
        if has_default_bash {
            legacy = hash_identity(&(legacy, Interpreter::strict_bash()));
        }
        for part in
            self.legacy_services_hash.into_iter().chain((!variables.is_empty()).then(|| hash_identity(&variables)))
        {
            legacy = hash_identity(&(legacy, part));
        }

        let mut signature = TaskSignature::new(key, self.workdir, self.producers.clone(), legacy);
        // `workdir` may start with the project directory, which must not count.
        let written_workdir =
            if let Workdir::Path(dir) = &job.workdir { Some(dir.expand_text(&values, number)) } else { None };
        signature.add(SignaturePart::Command, hash_identity(&(args, written_workdir, stdin, &job.setup, interpreter)));
        if has_default_bash {
            signature.add(SignaturePart::DefaultBash, hash_identity(&()));
        }
        signature.add(SignaturePart::Outputs, hash_identity(&outputs));
        for (name, value) in env {
            signature.add(SignaturePart::Variable(name), hash_identity(&value));
        }
        for (name, value) in variables {
            signature.add(SignaturePart::Variable(name), BlobId::of(value));
        }
        for (name, hash) in &self.services {
            signature.add(SignaturePart::Service(name.clone()), *hash);
        }
        Some(signature)
    }

    /// Returns the names and values of the inherited variables that occur as words in `scripts`, in any language.
    fn named_variables<'s>(
        &self,
        job: &Job,
        scripts: impl Iterator<Item = &'s Vec<u8>>,
        number: u64,
    ) -> BTreeSet<(Vec<u8>, Vec<u8>)> {
        let mut variables = BTreeSet::new();
        for name in scripts.flat_map(|script| script.split(|byte| !byte.is_ascii_alphanumeric() && *byte != b'_')) {
            if name == TASK_NUMBER_VARIABLE {
                variables.insert((name.to_vec(), number.to_string().into_bytes()));
            } else if !name.is_empty() && job.env.iter().all(|variable| variable.name != name) {
                let values = self.host_variables.get(name).into_iter().flatten().cloned().chain(self.local_value(name));
                variables.extend(values.map(|value| (name.to_vec(), value)));
            }
        }
        variables
    }

    /// Returns the value of a variable that local tasks inherit.
    fn local_value(&self, name: &[u8]) -> Option<Vec<u8>> {
        let is_inherited = self.has_local_host && !SHELL_VARIABLES.contains(&name);
        if !is_inherited {
            return None;
        }
        std::env::var_os(OsStr::from_bytes(name)).map(OsStringExt::into_vec)
    }

    /// Returns what a task may read without declaring it.
    pub(super) fn undeclared_reads(&self, tasks: &CommandTasks, values: &[Vec<u8>], number: u64) -> Vec<Read> {
        if !self.tracks_named_files {
            return Vec::new();
        }
        let job = &tasks.job;
        let shell = job.interpreter.as_ref().map_or("sh", Interpreter::name);
        let as_command = |script: Vec<u8>| vec![shell.into(), b"-c".to_vec(), script];
        let command = TaskCommand::new(job, values, number);
        let mut texts: Vec<Vec<u8>> = command.args().into_iter().map(|arg| arg.text).collect();
        if let RunSpec::Shell(_) = job.run {
            texts = as_command(texts.pop().unwrap_or_default());
        }
        texts.extend(job.env.iter().map(|variable| command.value(&variable.value).text));
        texts.extend(tasks.stdin(values, number));
        if let Some(line) = command.worker_line() {
            texts.extend(line.text.split(|byte| *byte == b'\t').map(<[u8]>::to_vec));
        }
        let local_dir = self.has_local_host.then(|| self.root_pattern.clone());
        let workdir = match tasks.workdir(values, number) {
            Some(dir) => Some(path_from_bytes(&escape_glob(&dir)).to_owned()).filter(|dir| dir.is_absolute()),
            None if tasks.runs_in_scratch => None,
            None => local_dir.clone(),
        };
        let variable = |name: &[u8]| match job.env.iter().rfind(|variable| variable.name == name) {
            Some(variable) => Some(command.value(&variable.value).text),
            None => self.local_value(name),
        };
        let mut local = BTreeSet::new();
        for (texts, dir) in
            [(texts, workdir), (TaskCommand::setup_script(job).map(as_command).unwrap_or_default(), local_dir)]
        {
            let texts: Vec<Vec<u8>> = texts.iter().map(|text| substitute_variables(text, &variable)).collect();
            if dir.is_none() && !texts.iter().any(|text| text.contains(&b'/')) {
                continue;
            }
            for word in named_paths(&texts) {
                let word = path_from_bytes(&word);
                if word.is_absolute() {
                    local.extend(self.local_pattern(word, /* is_relative */ false));
                } else if let Some(dir) = &dir
                    && job.sync.is_none()
                {
                    local.extend(self.local_pattern(&dir.join(word), dir.starts_with(&self.root_pattern)));
                }
            }
        }
        let mut reads: Vec<Read> = local.iter().map(|glob| Read::Named(LocalPattern::from_glob(glob))).collect();
        if self.workdir == WorkdirKind::Project {
            reads.push(Read::WorkingDirectory);
        }
        reads
    }

    /// Spells an absolute pattern so that it stays the same when the project moves. `is_relative` is true if the files
    /// move with the project even if they are outside it.
    fn local_pattern(&self, pattern: &Path, is_relative: bool) -> Option<Vec<u8>> {
        let pattern = titan_fs::normalize(pattern);
        if pattern.starts_with(&self.root_pattern) {
            return self.relative_to_project(&pattern);
        }
        if !is_relative {
            // A wildcard in the root directory is more likely a regular expression or a comment.
            let first_name = pattern.components().nth(1)?.as_os_str().as_bytes();
            return (!has_glob(first_name)).then(|| path_to_bytes(&pattern).to_vec());
        }
        let mut ancestors = self.root_pattern.ancestors().enumerate();
        let (depth, rest) =
            ancestors.find_map(|(depth, ancestor)| Some((depth, pattern.strip_prefix(ancestor).ok()?)))?;
        Some([&b"../".repeat(depth)[..], path_to_bytes(rest)].concat())
    }

    /// Returns `None` if `pattern` is not below the project directory.
    fn relative_to_project(&self, pattern: &Path) -> Option<Vec<u8>> {
        let relative = path_to_bytes(titan_fs::normalize(pattern).strip_prefix(&self.root_pattern).ok()?).to_vec();
        (!relative.is_empty()).then_some(relative)
    }
}

/// Returns true if a service's behavior depends only on its entry in the batch file, not on state or input files.
fn is_determined_by_definition(job: &Job) -> bool {
    !job.is_stateful() && job.inputs.is_empty() && job.shared_inputs.is_empty() && job.stdin == StdinSpec::Null
}
