//! One pass of planning. It looks up the tasks of each job as a real run would, but in a version index of its own.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use rayon::prelude::*;
use titan_config::Error;
use titan_config::values::combine::ValueRow;
use titan_project::environment::Environment;
use titan_project::files::TaskFiles;
use titan_project::reuse::{RerunReason, Reuse, ReuseCache};
use titan_project::staging::InputStager;
use titan_proto::id::{JobId, TaskId};
use titan_spec::batch::{Batch, Job, ReusePolicy};
use titan_spec::paths::DeclaredOutput;

use super::pending::{PendingTasks, find_partner, has_task_of};
use super::{JobPlan, Plan, PlanOptions, Prediction, ReusedTask};
use crate::run::{PreparedBatch, temporary};
use crate::tasks::spec::{PreparedJob, PreparedTasks};
use crate::tasks::{JobTasks, rows};

/// Number of rows that are looked up at a time.
const ROWS_PER_STEP: u32 = 1_024;

/// The tasks that run although they are unchanged, because their temporary outputs are absent and needed.
#[derive(Debug, Default)]
pub(super) struct NeededTasks {
    /// Each task, with a job that needs it.
    pub(super) consumers: BTreeMap<TaskId, JobId>,
    /// Why the tasks that need them run. Once their producers are pending, a pass can no longer determine it.
    pub(super) reasons: BTreeMap<TaskId, RerunReason>,
    /// Whether a task also counts as needed if another task of its job is.
    pub(super) covers_whole_jobs: bool,
}

pub(super) enum PassOutcome {
    Complete(Plan),
    NeedsMore(NeededTasks),
}

pub(super) struct Pass {
    batch: Arc<Batch>,
    jobs: Vec<PlannedJob>,
    stager: InputStager,
    reuse: ReuseCache,
    needed: NeededTasks,
    plan: Plan,
    pending: PendingTasks,
    /// The pending tasks, and the reused ones that wait for any. Of services, only those that wait.
    unsettled: BTreeSet<TaskId>,
    /// For each task that may run or has absent outputs, the producers of its absent inputs.
    absent_inputs: BTreeMap<TaskId, BTreeSet<TaskId>>,
}

struct PlannedJob {
    tasks: Arc<dyn JobTasks>,
    /// `None` if the rows must be read first.
    row_count: Option<u32>,
    group_size: u32,
    /// The output of each run of a kernel.
    kernel_outputs: Vec<Option<DeclaredOutput>>,
    may_have_absent_outputs: bool,
    /// Whether the versions of its conda packages are still unknown, as they may be in a dry run.
    is_unsolved: bool,
}

/// The results for all tasks of a row, or else the prediction.
type Decision = Result<Vec<Reuse>, Prediction>;

impl NeededTasks {
    fn consumer_of(&self, task: TaskId) -> Option<JobId> {
        let first = if self.covers_whole_jobs { TaskId { index: 0, ..task } } else { task };
        let last = if self.covers_whole_jobs { TaskId { index: u32::MAX, ..task } } else { task };
        self.consumers.range(first..=last).next().map(|(_, consumer)| *consumer)
    }
}

impl Pass {
    pub(super) fn new(
        prepared: &PreparedBatch<'_>,
        batch: Arc<Batch>,
        options: PlanOptions,
        needed: NeededTasks,
    ) -> Result<Self, Error> {
        let consumers = temporary::Consumers::new(&batch);
        let mut jobs = Vec::new();
        for ((id, job), PreparedJob { spec, tasks }) in (0..).map(JobId).zip(&batch.jobs).zip(&prepared.jobs) {
            let row_count = spec.task_count / spec.group_size;
            jobs.push(PlannedJob {
                // The rows of a job can be set only once.
                tasks: if spec.awaits_rows {
                    PreparedJob::new(&batch, job, prepared.directory.path())?.tasks.to_job_tasks()
                } else {
                    tasks.to_job_tasks()
                },
                row_count: (!spec.awaits_rows).then_some(row_count),
                group_size: spec.group_size,
                kernel_outputs: match tasks {
                    PreparedTasks::KernelArray(array) => {
                        (0..row_count).map(|row| array.declared_output(row).ok()).collect()
                    }
                    _ => Vec::new(),
                },
                // Without a consumer, as with `--until`, the outputs are what the user asks for.
                may_have_absent_outputs: consumers.of(id).next().is_some(),
                is_unsolved: prepared.environments.of_job(id).is_some_and(Environment::is_unsolved),
            });
        }
        Ok(Self {
            batch,
            jobs,
            stager: prepared.input_stager(prepared.restore_versions()),
            reuse: prepared.reuse.for_planning(),
            needed,
            plan: Plan { options, ..Plan::default() },
            pending: PendingTasks::default(),
            unsettled: BTreeSet::new(),
            absent_inputs: BTreeMap::new(),
        })
    }

    pub(super) fn run(mut self, is_abandoned: &dyn Fn() -> bool) -> io::Result<PassOutcome> {
        // Use a dedicated pool, so that its threads exit once planning is done.
        let pool = rayon::ThreadPoolBuilder::new().build().map_err(io::Error::other)?;
        for job in (0..self.jobs.len() as u32).map(JobId) {
            self.plan.jobs.push(JobPlan::default());
            let row_count = self.start_job(job);
            for first_row in (0..row_count).step_by(ROWS_PER_STEP as usize) {
                if is_abandoned() {
                    return Err(io::ErrorKind::Interrupted.into());
                }
                let rows = first_row..row_count.min(first_row.saturating_add(ROWS_PER_STEP));
                let decide = |row| self.decide_row(job, row);
                let decisions: Vec<Decision> = if rows.len() > 1 {
                    pool.install(|| rows.clone().into_par_iter().map(decide).collect())
                } else {
                    rows.clone().map(decide).collect()
                };
                for (row, decision) in rows.zip(decisions) {
                    self.add_row(job, row, decision)?;
                }
            }
        }
        Ok(self.finish())
    }

    fn job(&self, job: JobId) -> &Job {
        &self.batch.jobs[job.0 as usize]
    }

    fn tasks_of_row(&self, job: JobId, row: u32) -> impl Iterator<Item = TaskId> + use<> {
        let group_size = self.jobs[job.0 as usize].group_size;
        (row * group_size..(row + 1) * group_size).map(move |index| TaskId { job, index })
    }

    /// Returns the number of the job's rows that can be looked up.
    fn start_job(&mut self, job: JobId) -> u32 {
        let first_task = TaskId { job, index: 0 };
        let mut upstream_jobs = self.job(job).dependencies.iter().map(|dependency| dependency.job);
        if self.job(job).service.is_some() && upstream_jobs.any(|upstream| has_task_of(&self.unsettled, upstream)) {
            self.unsettled.insert(first_task);
        }
        if let Some(row_count) = self.jobs[job.0 as usize].row_count {
            return row_count;
        }
        match self.read_rows(job) {
            Ok(rows) => self.plan.jobs[job.0 as usize].rows.insert(rows).len() as u32,
            Err(prediction) => {
                let outputs = Vec::from_iter(self.job(job).has_output_files().then(DeclaredOutput::all_files));
                self.pending.add(first_task, matches!(prediction, Prediction::WillRun(_)), &outputs);
                self.unsettled.insert(first_task);
                self.plan.jobs[job.0 as usize].predictions.push(prediction);
                let producers = temporary::absent_inputs_of_job(&self.batch, job, &self.stager.versions);
                self.absent_inputs.insert(first_task, producers);
                0
            }
        }
    }

    fn read_rows(&self, job: JobId) -> Result<Vec<ValueRow>, Prediction> {
        let (tasks, versions) = (&self.jobs[job.0 as usize].tasks, &self.stager.versions);
        let array = tasks.deferred_array().expect("only a deferred array has rows to read");
        let producers = array.definition.producers();
        for dependency in &self.job(job).dependencies {
            let has_rows = versions.lock().order.task_count_and_joins(dependency.job).is_some();
            let is_pending_producer =
                producers.contains(&dependency.job) && has_task_of(&self.pending.all, dependency.job);
            if is_pending_producer || (dependency.is_per_task && !has_rows) {
                return Err(self.after(dependency.job));
            }
        }
        let rows = rows::read(array, &self.stager)
            .map(|new| new.rows)
            .or_else(|error| self.reuse.recorded_rows(job, array, versions).ok_or(error));
        let rows = rows.and_then(|rows| rows::install(job, rows.clone(), &**tasks, versions).map(|_| rows));
        rows.map_err(|error| Prediction::WillFail(error.to_string()))
    }

    /// Returns the prediction for a task whose inputs are known only once `predecessor` has finished.
    fn after(&self, predecessor: JobId) -> Prediction {
        if self.plan.options.is_detached {
            Prediction::WillRun(RerunReason::DetachedPredecessor(self.job(predecessor).name.clone()))
        } else {
            Prediction::DependsOn(predecessor)
        }
    }

    /// Returns a job or service that has not finished when the scheduler starts, and that `task` waits for.
    fn find_unsettled_predecessor(&self, task: TaskId) -> Option<JobId> {
        let mut services = self.job(task.job).dependencies.iter().map(|dependency| dependency.job);
        let service = services.find(|job| self.job(*job).service.is_some() && has_task_of(&self.unsettled, *job));
        service.or_else(|| find_partner(task, &self.unsettled, &BTreeSet::new(), &self.stager.versions.lock().order))
    }

    fn decide_row(&self, job: JobId, row: u32) -> Decision {
        self.tasks_of_row(job, row).map(|task| self.decide(task)).collect()
    }

    fn decide(&self, task: TaskId) -> Result<Reuse, Prediction> {
        let (planned, versions) = (&self.jobs[task.job.0 as usize], &self.stager.versions);
        if let Some(reason) = self.needed.reasons.get(&task) {
            return Err(Prediction::WillRun(reason.clone()));
        }
        let tasks = &*planned.tasks;
        let definition = tasks.signature(task.index).ok_or(Prediction::WillRun(RerunReason::Service))?;
        let mut signature = self.stager.with_environment(task.job, definition);
        let unless_changed =
            |prediction| self.reuse.definition_change(task.job, &signature).map_or(prediction, Prediction::WillRun);
        if self.plan.options.is_detached
            && let Some(predecessor) = self.find_unsettled_predecessor(task)
        {
            return Err(unless_changed(self.after(predecessor)));
        }
        let files = tasks.files(task.index);
        if let Ok(TaskFiles { reads, .. }) = &files
            && !self.pending.all.is_empty()
            && !self.job(task.job).dependencies.is_empty()
            && let Some(producer) = self.pending.find_producer(task, reads, &self.batch, &versions.lock().order)
        {
            return Err(unless_changed(Prediction::DependsOn(producer)));
        }
        let partner_among = |among, ignored_jobs| find_partner(task, among, ignored_jobs, &versions.lock().order);
        let no_jobs = BTreeSet::new();
        files.and_then(|files| Ok(self.stager.sign(task, &files, &mut signature)?)).map_err(|error| {
            // A pending task may create a missing input without declaring it.
            let predecessor = partner_among(&self.pending.all, &no_jobs);
            predecessor.map_or_else(|| Prediction::WillFail(error.to_string()), Prediction::DependsOn)
        })?;
        if self.job(task.job).reuse == ReusePolicy::Accepted {
            return self.reuse.adopt_existing(task, &signature, &self.outputs_of(task)).map_err(Prediction::WillRun);
        }
        let consumer = self.needed.consumer_of(task);
        let may_be_absent = planned.may_have_absent_outputs;
        let found = self.reuse.find(task, &signature, versions, &self.stager.hasher, may_be_absent);
        let follows_running_task = partner_among(&self.pending.running, &signature.producers).is_some();
        let undecided_job =
            if follows_running_task { None } else { partner_among(&self.pending.all, &signature.producers) };
        match (found, undecided_job, consumer) {
            (Ok(_) | Err(RerunReason::Predecessor(_)), Some(predecessor), _) => Err(Prediction::DependsOn(predecessor)),
            (Ok(reuse), None, Some(consumer)) if reuse.result.has_absent_files() => {
                Err(Prediction::WillRun(RerunReason::NeededBy(self.job(consumer).name.clone())))
            }
            (Ok(reuse), None, _) => Ok(reuse),
            (Err(reason), ..)
                if self.plan.options.is_dry_run
                    && self.job(task.job).environment.has_venv()
                    && reason.may_be_python_environment() =>
            {
                Err(Prediction::DependsOnVenv)
            }
            (Err(reason), ..) if reason.is_changed_conda_environment() && planned.is_unsolved => {
                Err(Prediction::DependsOnConda)
            }
            (Err(reason), ..) => Err(Prediction::WillRun(reason)),
        }
    }

    fn add_row(&mut self, job: JobId, row: u32, decision: Decision) -> io::Result<()> {
        let prediction = match decision {
            Ok(results) => {
                for (task, reuse) in self.tasks_of_row(job, row).zip(results) {
                    self.add_reused(task, reuse)?;
                }
                Prediction::Reused
            }
            Err(prediction) => {
                for task in self.tasks_of_row(job, row) {
                    self.add_pending(task, &prediction);
                }
                prediction
            }
        };
        self.plan.jobs[job.0 as usize].predictions.push(prediction);
        Ok(())
    }

    fn add_reused(&mut self, task: TaskId, reuse: Reuse) -> io::Result<()> {
        if reuse.result.has_absent_files() {
            self.note_absent_inputs(task);
        }
        self.reuse.assume_reused(task, &reuse, &self.stager.versions, &self.stager.hasher.version_store)?;
        let is_settled = self.unsettled.is_empty() || self.find_unsettled_predecessor(task).is_none();
        if !is_settled {
            self.unsettled.insert(task);
        }
        self.plan.reused.insert(task, ReusedTask { reuse, is_settled });
        Ok(())
    }

    fn outputs_of(&self, task: TaskId) -> Vec<DeclaredOutput> {
        let planned = &self.jobs[task.job.0 as usize];
        let TaskFiles { mut outputs, .. } = planned.tasks.declared_files(task.index).unwrap_or_default();
        outputs.extend(planned.kernel_outputs.get((task.index / planned.group_size) as usize).cloned().flatten());
        outputs
    }

    fn add_pending(&mut self, task: TaskId, prediction: &Prediction) {
        let outputs = self.outputs_of(task);
        self.pending.add(task, matches!(prediction, Prediction::WillRun(_)), &outputs);
        if self.job(task.job).service.is_none() {
            self.unsettled.insert(task);
        }
        self.note_absent_inputs(task);
        if let (Prediction::WillRun(reason), true) = (prediction, self.absent_inputs.contains_key(&task)) {
            self.needed.reasons.insert(task, reason.clone());
        }
    }

    fn note_absent_inputs(&mut self, task: TaskId) {
        let producers = temporary::absent_inputs(task, &*self.jobs[task.job.0 as usize].tasks, &self.stager.versions);
        if !producers.is_empty() {
            self.absent_inputs.insert(task, producers);
        }
    }

    fn finish(mut self) -> PassOutcome {
        let known_count = self.needed.consumers.len();
        // In descending order, a task is visited after all that need it.
        for (task, producers) in self.absent_inputs.iter().rev() {
            if self.pending.all.contains(task) || self.needed.consumers.contains_key(task) {
                for producer in producers {
                    self.needed.consumers.entry(*producer).or_insert(task.job);
                }
            }
        }
        if self.needed.consumers.len() == known_count {
            PassOutcome::Complete(self.plan)
        } else {
            PassOutcome::NeedsMore(self.needed)
        }
    }
}
