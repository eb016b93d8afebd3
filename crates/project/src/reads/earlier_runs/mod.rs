//! Decides what a task may do with the local files that earlier runs of its batch file could have left.
//!
//! - `hidden`: the files that are certainly old, and that the task does not get.
//! - `old_inputs`: the files that the task gets, although they may be old.

mod hidden;
mod old_inputs;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, OnceLock};

use titan_proto::files::{BlobId, LocalPath, TaskPath};
use titan_proto::id::JobId;
use titan_spec::batch::{Batch, Job};

use crate::files::SharedVersionIndex;
use crate::files::output_catalog::OutputCatalog;
pub(super) use hidden::HiddenFiles;
use hidden::{HidingRules, PatternIndex};
pub use old_inputs::OldInputs;

pub(super) struct EarlierRuns {
    /// The project directory, without symlinks.
    root: PathBuf,
    jobs: Vec<Job>,
    versions: SharedVersionIndex,
    /// For each job, what is hidden from its tasks, if anything can be.
    hiding_rules: Vec<Option<HidingRules>>,
    /// The outputs that tasks of this batch have left out, and how many of the version index's omissions they are.
    omissions: Mutex<(PatternIndex, usize)>,
    /// The jobs that can produce any file, because they have `sync` and declare no outputs.
    undeclared_jobs: Vec<JobId>,
    catalog: OnceLock<OutputCatalog>,
    /// For each job whose shared inputs were examined, a hash of the old outputs of its predecessors among them.
    leftovers: Mutex<BTreeMap<JobId, Option<BlobId>>>,
}

impl EarlierRuns {
    pub(super) fn new(batch: &Batch, versions: SharedVersionIndex) -> Self {
        let root = batch.root.canonicalize().unwrap_or_else(|_| batch.root.clone());
        let jobs = (0..).map(JobId).zip(&batch.jobs);
        Self {
            hiding_rules: HidingRules::for_jobs(&batch.jobs, &root),
            root,
            jobs: batch.jobs.clone(),
            versions,
            omissions: Mutex::default(),
            undeclared_jobs: jobs.filter(|(_, job)| has_undeclared_outputs(job)).map(|(id, _)| id).collect(),
            catalog: OnceLock::new(),
            leftovers: Mutex::default(),
        }
    }

    /// Returns a path as the outputs of jobs are looked up: relative to the project if it is inside.
    pub(super) fn local_path(&self, path: impl AsRef<Path>) -> LocalPath {
        LocalPath::in_project(&self.root, path)
    }

    /// Returns the jobs with a declared output that could have this path.
    pub(super) fn declared_producers(&self, path: &[u8]) -> BTreeSet<JobId> {
        self.catalog.get_or_init(|| OutputCatalog::new(&self.jobs, &self.root)).producers(path)
    }

    fn job(&self, job: JobId) -> &Job {
        &self.jobs[job.0 as usize]
    }

    /// Returns the local path of one of a job's shared files, unless it is only part of the job's copy of the project.
    fn declared_shared_path(&self, job: JobId, task_path: &TaskPath) -> Option<LocalPath> {
        self.job(job).shared_inputs.iter().find_map(|input| input.local_path_of(task_path))
    }
}

pub(crate) fn has_undeclared_outputs(job: &Job) -> bool {
    job.sync.is_some() && job.outputs.is_empty()
}
