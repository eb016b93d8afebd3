//! Derives what `--reuse` recognizes the task of a command by, apart from the contents of files.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use titan_config::cluster::Reach;
use titan_config::templates::shell::words::{named_paths, substitute_variables};
use titan_manager::journal::TaskFingerprint;
use titan_project::files::provenance::NamedPaths;
use titan_project::reuse::{TaskSignature, short_hash};
use titan_proto::files::{BlobId, escape_glob};
use titan_proto::id::JobId;
use titan_spec::batch::job::expand_command;
use titan_spec::batch::{Batch, Job, JobValues, StdinSpec};
use titan_spec::paths::{path_from_bytes, path_to_bytes};

use super::command::CommandTasks;
use super::spec::required_services;
use super::{JobTasks, hash_identity};

/// The variables that a task's shell sets itself.
const SHELL_VARIABLES: [&[u8]; 4] = [b"_", b"OLDPWD", b"PWD", b"SHLVL"];
/// The variable that holds a task's number.
const TASK_NUMBER_VARIABLE: &[u8] = b"TITAN_TASK_ID";

/// What the signatures of a job's tasks have in common.
#[derive(Debug)]
pub(super) struct Signer {
    /// False if the job is a service, or uses one whose behavior can change although its definition does not.
    is_reusable: bool,
    /// Hash of the services that the tasks use, if there are any.
    services_hash: Option<BlobId>,
    /// The jobs whose outputs every task receives.
    producers: BTreeSet<JobId>,
    /// The values that the cluster file gives each variable.
    host_variables: BTreeMap<Vec<u8>, BTreeSet<Vec<u8>>>,
    /// Whether tasks can run on this machine, where they inherit Titan's environment.
    has_local_host: bool,
    root: PathBuf,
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
            is_reusable: job.service.is_none() && services.iter().copied().all(is_determined_by_definition),
            services_hash: (!services.is_empty()).then(|| hash_identity(&services)),
            producers,
            host_variables,
            has_local_host: batch.cluster.hosts.iter().any(|host| host.reach == Reach::Local),
            root: batch.root.clone(),
            root_pattern: path_from_bytes(&escape_glob(path_to_bytes(&batch.root))).to_owned(),
        }
    }

    pub(super) fn sign(&self, tasks: &CommandTasks, index: u32) -> Option<TaskSignature> {
        if !self.is_reusable {
            return None;
        }
        let job = &tasks.job;
        let (values, number) = (tasks.values(index), tasks.number(index));
        let outputs = tasks.files(index).map(|files| files.outputs).unwrap_or_default();
        let outputs: Vec<_> =
            outputs.iter().map(|output| (&output.pattern, path_to_bytes(&output.local_dir))).collect();
        let args = expand_command(&job.run, job.interpreter.as_ref(), &values, number);
        let env = tasks.env(&values, number, true);
        let (workdir, stdin) = (tasks.workdir(&values, number), tasks.stdin(&values, number));
        let variables = self.named_variables(job, args.iter().map(|arg| &arg.text).chain(&job.setup), number);
        let fingerprint = TaskFingerprint {
            key: short_hash(if outputs.iter().all(|(pattern, _)| pattern.is_glob) {
                hash_identity(&values)
            } else {
                hash_identity(&outputs)
            }),
            command: short_hash(hash_identity(&(&args, &workdir, &stdin, &job.setup, &job.interpreter))) as u32,
            environment: short_hash(hash_identity(&(&env, &variables, self.services_hash))) as u32,
            files: 0,
        };
        // Without the optional parts, a task has the identity that earlier releases gave it.
        let mut identity = hash_identity(&("command", args, env, workdir, stdin, &job.setup, outputs));
        if let Some(interpreter) = &job.interpreter {
            identity = hash_identity(&(identity, interpreter));
        }
        for part in self.services_hash.into_iter().chain((!variables.is_empty()).then(|| hash_identity(&variables))) {
            identity = hash_identity(&(identity, part));
        }
        Some(TaskSignature::new(identity, fingerprint, self.producers.clone()))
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
        is_inherited.then(|| std::env::var_os(OsStr::from_bytes(name))).flatten().map(OsStringExt::into_vec)
    }

    pub(super) fn named_paths(&self, tasks: &CommandTasks, index: u32) -> NamedPaths {
        let job = &tasks.job;
        let (values, number) = (tasks.values(index), tasks.number(index));
        let args = expand_command(&job.run, None, &values, number).into_iter().map(|arg| arg.text);
        let env = job.env.iter().map(|variable| variable.value.expand_text(&values, number));
        let texts: Vec<Vec<u8>> = args.chain(env).chain(tasks.stdin(&values, number)).collect();
        let local_dir = self.has_local_host.then(|| self.root_pattern.clone());
        let workdir = match tasks.workdir(&values, number) {
            Some(dir) => Some(path_from_bytes(&escape_glob(&dir)).to_owned()),
            None => local_dir.clone().filter(|_| !tasks.runs_in_scratch),
        };
        let variable = |name: &[u8]| match job.env.iter().rfind(|variable| variable.name == name) {
            Some(variable) => Some(variable.value.expand_text(&values, number)),
            None => self.local_value(name),
        };
        let mut paths = NamedPaths::default();
        for (texts, dir) in [(&texts[..], workdir), (job.setup.as_slice(), local_dir)] {
            let texts: Vec<Vec<u8>> = texts.iter().map(|text| substitute_variables(text, &variable)).collect();
            let root = path_to_bytes(&self.root);
            if job.sync.is_none()
                && dir.is_none()
                && !texts.iter().any(|text| text.windows(root.len()).any(|part| part == root))
            {
                continue;
            }
            for word in named_paths(texts.iter().map(Vec::as_slice)) {
                let word = path_from_bytes(&word);
                if job.sync.is_some() && word.is_relative() {
                    paths.in_copy.extend(self.relative_to_project(&self.root_pattern.join(word)));
                } else if dir.is_some() || word.is_absolute() {
                    paths.in_project.extend(self.relative_to_project(&dir.clone().unwrap_or_default().join(word)));
                }
            }
        }
        paths
    }

    /// Returns `None` if `pattern` is not below the project directory.
    fn relative_to_project(&self, pattern: &Path) -> Option<Vec<u8>> {
        let relative = path_to_bytes(titan_fs::normalize(pattern).strip_prefix(&self.root_pattern).ok()?).to_vec();
        (!relative.is_empty()).then_some(relative)
    }
}

/// Returns true if a service's behavior depends only on its entry in the batch file, not on state or input files.
fn is_determined_by_definition(job: &Job) -> bool {
    let is_stateful = job.service.as_ref().is_some_and(|service| service.is_stateful);
    !is_stateful && job.inputs.is_empty() && job.shared_inputs.is_empty() && job.stdin == StdinSpec::Null
}
