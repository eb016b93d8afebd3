//! The tasks of an array of kernel runs. Each run has its own options and its own output, and is one task or several.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use kernels::mandelbrot::FORMAT_2;
use kernels::{Kernel, OutputKind, OutputSpec, Plan, Request};
use titan_config::Error;
use titan_config::pattern::Pattern;
use titan_config::toml_file::plain_number;
use titan_project::files::TaskFiles;
use titan_proto::files::BlobId;
use titan_proto::message::{Part, Work};
use titan_spec::batch::job::Target;
use titan_spec::batch::{Array, Job, Run, Values};
use titan_spec::paths::{Output, PathError};

use super::{JobTasks, TaskError, identity_of};
use crate::image_format;
use crate::tasks::spec::timeout_ms;

/// Option that splits a run into tasks, and its default: a frame of a film is one task unless more is asked for.
const TILES: (&str, &str) = ("tiles", "1x1");

/// Most runs of a job that are planned before anything starts.
const MAX_LOOKED_AT: u64 = 1_000;

pub struct KernelRuns {
    name: String,
    array: Array,
    kernel: &'static dyn Kernel,
    options: Vec<(String, Pattern)>,
    leaves: Pattern,
    timeout_ms: u64,
    /// Number of tasks of each run.
    group: u32,
    first: Vec<u8>,
    task_memory_bytes: u64,
}

impl KernelRuns {
    /// Plans all runs, or if there are very many only the first ones and the last.
    pub fn new(job: &Job) -> Result<Self, Error> {
        let (Run::Kernels { kernel, options }, Values::Array(array)) = (&job.run, &job.values) else {
            return Err(Error::usage(format!("job '{}' is not a kernel job", job.name)));
        };
        let mut runs = Self {
            name: job.name.clone(),
            array: array.clone(),
            kernel: find(kernel)?,
            options: options.clone(),
            leaves: job.outputs.first().cloned().unwrap_or_default(),
            timeout_ms: timeout_ms(job),
            group: 1,
            first: Vec::new(),
            task_memory_bytes: 0,
        };
        let count = runs.array.count();
        // Planning very many runs would take long: the others are assumed to be like these.
        let looked_at = (0..count.min(MAX_LOOKED_AT) as u32).chain(count.checked_sub(1).map(|last| last as u32));
        for index in looked_at.collect::<BTreeSet<u32>>() {
            let plan = runs.plan(index).map_err(|error| {
                let number = u64::from(runs.array.position(index)) + 1;
                Error { problem: format!("job '{}', run {number}: {}", runs.name, error.problem), ..error }
            })?;
            if index == 0 {
                runs.group = plan.tasks();
                runs.first = plan.params();
            }
            runs.task_memory_bytes = runs.task_memory_bytes.max(plan.task_memory_bytes());
        }
        runs.check_count()?;
        Ok(runs)
    }

    fn check_count(&self) -> Result<(), Error> {
        let count = self.array.count();
        let group = u64::from(self.group);
        let name = &self.name;
        if count.saturating_mul(group) < u64::from(u32::MAX) {
            return Ok(());
        }
        let problem = format!("job '{name}' has too many tasks: {count} array values with {group} tasks each");
        Err(Error::usage(problem).with_hint("use fewer tiles, or split the job into several batches"))
    }

    /// Returns the number of tasks of all runs.
    pub fn tasks(&self) -> u32 {
        self.array.count() as u32 * self.group
    }

    /// Returns the number of tasks of each run.
    pub(crate) fn group(&self) -> u32 {
        self.group
    }

    /// Returns the most memory that a task takes, in bytes.
    pub(crate) fn task_memory_bytes(&self) -> u64 {
        self.task_memory_bytes
    }

    pub(crate) fn first_work(&self) -> Work {
        Work::Kernel { name: self.kernel.name().to_owned(), params: self.first.clone(), timeout_ms: self.timeout_ms }
    }

    /// Returns the options of a run, as a person would type them.
    pub fn options(&self, run: u32) -> BTreeMap<String, String> {
        let values = self.array.values(run);
        let number = u64::from(self.array.position(run)) + 1;
        let text = |option: &Pattern| plain_number(String::from_utf8_lossy(&option.text(&values, number)).into_owned());
        let mut options: BTreeMap<String, String> =
            self.options.iter().map(|(name, option)| (name.clone(), text(option))).collect();
        if self.kernel.options().iter().any(|option| option.name == TILES.0) {
            options.entry(TILES.0.to_owned()).or_insert_with(|| TILES.1.to_owned());
        }
        options
    }

    /// Returns the output that a run leaves.
    pub(crate) fn leaves(&self, run: u32) -> Result<Output, PathError> {
        let values = self.array.values(run);
        let number = u64::from(self.array.position(run)) + 1;
        Output::new(&self.leaves.text(&values, number), false)
    }

    pub fn target(&self, run: u32) -> PathBuf {
        self.leaves(run).map(|output| output.target(&output.pattern.text)).unwrap_or_default()
    }

    /// Returns the output of the kernel that runs write.
    pub fn output(&self) -> &'static OutputSpec {
        self.kernel.outputs().iter().find(|output| output.default.is_some()).unwrap_or(&self.kernel.outputs()[0])
    }

    pub fn kernel(&self) -> &'static str {
        self.kernel.name()
    }

    pub(crate) fn plan(&self, run: u32) -> Result<Box<dyn Plan>, Error> {
        let outputs = BTreeSet::from([self.output().name.to_owned()]);
        let mut options = self.options(run);
        let path = self.target(run);
        if let Target::Film(_) = Target::of(self.output().kind, path.clone()) {
            options.insert(Request::ENCODED.to_owned(), String::new());
        }
        let is_migrated = options.contains_key(FORMAT_2);
        let plan = self.kernel.plan(&Request { options, outputs, slots: 1 }).map_err(planless)?;
        // Earlier releases accepted any file name, and their batches must stay resumable.
        if !is_migrated && self.output().kind == OutputKind::File {
            image_format::check(&*plan, self.output().name, &path)?;
        }
        if run > 0 && plan.tasks() != self.group {
            let problem = format!("this run has {} tasks, but the first run has {}", plan.tasks(), self.group);
            return Err(Error::usage(problem).with_hint("use the same number of tasks for every run of a job"));
        }
        Ok(plan)
    }
}

pub(super) fn find(name: &str) -> Result<&'static dyn Kernel, Error> {
    kernels::find(name).ok_or_else(|| Error::usage(format!("unknown kernel '{name}'")))
}

/// Makes the error for options that a kernel refuses.
pub(super) fn planless(error: kernels::OptionError) -> Error {
    Error { remedy: error.hint.clone(), ..Error::usage(error) }
}

impl JobTasks for KernelRuns {
    fn part(&self, index: u32) -> Part {
        // A run that can't be planned isn't started: `files` says why.
        let params = self.plan(index / self.group).map(|plan| plan.params()).unwrap_or_default();
        Part::Run { params, index: index % self.group }
    }

    fn identity(&self, index: u32) -> Option<BlobId> {
        let plan = self.plan(index / self.group).ok()?;
        let target = self.target(index / self.group);
        let target = target.as_os_str().as_bytes();
        let kernel = ("kernel", self.kernel.name(), kernels::VERSION);
        Some(identity_of(&(kernel, plan.params(), self.group, index % self.group, target)))
    }

    fn files(&self, index: u32) -> Result<TaskFiles, TaskError> {
        self.plan(index / self.group).map(|_| TaskFiles::default()).map_err(TaskError::Plan)
    }
}
