//! Predicts which tasks `--reuse` would run, without changing the project.
//!
//! Tasks are staged and looked up as in a real run. A task that is not certain to be reused is *pending*. Its outputs
//! are unknown, so the tasks that receive them cannot be looked up.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use titan_config::Error;
use titan_manager::WorkerId;
use titan_project::files::TaskFiles;
use titan_project::reuse::{RerunReason, ReuseCache, TaskSignature};
use titan_proto::files::{OutputPattern, has_glob, unescape_glob};
use titan_proto::id::{AttemptId, Epoch, JobId, TaskId};
use titan_proto::message::TaskPayload;
use titan_spec::batch::{Batch, TaskArray};
use titan_spec::order::{TaskOrder, TaskSet};
use titan_spec::paths::{DeclaredOutput, path_to_bytes};

use super::PreparedBatch;
use crate::driver::staging::{StagingRequest, TaskStaging};
use crate::tasks::spec::{PreparedJob, PreparedTasks};
use crate::tasks::{JobTasks, TaskError, rows};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Prediction {
    Reused,
    WillRun(RerunReason),
    /// The task cannot be created or staged, for this reason.
    WillFail(String),
    /// The task runs if this predecessor runs, or if it produces other outputs than before.
    DependsOn(JobId),
    /// The Python environment is known only once it is installed.
    DependsOnVenv,
}

#[derive(Debug, Default)]
pub struct JobForecast {
    /// The rows of a job that fans out, if they are known already.
    pub rows: Option<TaskArray>,
    /// The prediction for each row, or a single one if the rows are unknown.
    pub predictions: Vec<Prediction>,
}

struct Forecaster<'a> {
    batch: &'a Batch,
    staging: TaskStaging,
    reuse: ReuseCache,
    pending: BTreeSet<TaskId>,
    /// The pending tasks that are certain to run.
    running: BTreeSet<TaskId>,
    /// The pending tasks, by the [`path_prefix`] of each of their outputs.
    pending_outputs: BTreeMap<Vec<u8>, BTreeSet<TaskId>>,
}

impl PreparedBatch<'_> {
    /// Returns the forecast for each job of a new batch.
    pub async fn forecast(mut self) -> Result<Vec<JobForecast>, Error> {
        let mut forecaster = Forecaster {
            batch: self.batch,
            staging: self.create_staging(self.restore_versions()),
            reuse: self.options.reuse.clone(),
            pending: BTreeSet::new(),
            running: BTreeSet::new(),
            pending_outputs: BTreeMap::new(),
        };
        let mut forecasts = Vec::new();
        for (id, job) in (0..).map(JobId).zip(&self.jobs) {
            forecasts.push(forecaster.forecast_job(id, job).await?);
        }
        Ok(forecasts)
    }
}

impl Forecaster<'_> {
    async fn forecast_job(&mut self, job: JobId, prepared: &PreparedJob) -> Result<JobForecast, Error> {
        let tasks = prepared.tasks.to_job_tasks();
        let mut forecast = JobForecast::default();
        if prepared.spec.awaits_rows {
            match self.read_rows(job, &tasks).await {
                Ok(rows) => forecast.rows = Some(rows),
                Err(prediction) => {
                    self.add_pending(TaskId { job, index: 0 }, &prediction, &[DeclaredOutput::all_files()]);
                    return Ok(JobForecast { rows: None, predictions: vec![prediction] });
                }
            }
        }
        for index in 0..forecast.rows.as_ref().map_or(prepared.spec.task_count, |rows| rows.count() as u32) {
            let task = TaskId { job, index };
            let mut files = tasks.files(index).unwrap_or_default();
            if let PreparedTasks::KernelArray(array) = &prepared.tasks {
                files.outputs.extend(array.declared_output(index / prepared.spec.group_size));
            }
            let prediction = self.decide(task, &*tasks, &files).await;
            if prediction == Prediction::Reused {
                self.reuse.publish_without_commit(
                    task,
                    self.staging.versions(),
                    &self.staging.hasher().version_store,
                )?;
            } else {
                self.add_pending(task, &prediction, &files.outputs);
            }
            forecast.predictions.extend((index % prepared.spec.group_size == 0).then_some(prediction));
        }
        Ok(forecast)
    }

    async fn read_rows(&self, job: JobId, tasks: &Arc<dyn JobTasks>) -> Result<TaskArray, Prediction> {
        let producers = tasks.deferred_array().map(|array| array.definition.producers()).unwrap_or_default();
        for dependency in &self.batch.jobs[job.0 as usize].dependencies {
            let first_pending = self.pending.range(TaskId { job: dependency.job, index: 0 }..).next();
            let has_rows = self.staging.versions().lock().order.task_count_and_joins(dependency.job).is_some();
            let has_pending = first_pending.is_some_and(|task| task.job == dependency.job);
            if (has_pending && producers.contains(&dependency.job)) || (dependency.is_per_task && !has_rows) {
                return Err(Prediction::DependsOn(dependency.job));
            }
        }
        let read =
            self.staging.read_rows(Arc::clone(tasks)).await.map_err(|error| Prediction::WillFail(error.to_string()))?;
        let result =
            read.and_then(|rows| rows::install(job, rows.clone(), &**tasks, self.staging.versions()).map(|_| rows));
        result.map(TaskArray::from_rows).map_err(|error| Prediction::WillFail(error.to_string()))
    }

    fn add_pending(&mut self, task: TaskId, prediction: &Prediction, outputs: &[DeclaredOutput]) {
        self.pending.insert(task);
        self.running.extend(matches!(prediction, Prediction::WillRun(_)).then_some(task));
        for pattern in outputs.iter().map(DeclaredOutput::local_pattern) {
            let prefix = if has_glob(&pattern) {
                path_prefix(&pattern, true)
            } else {
                path_prefix(&unescape_glob(&pattern), false)
            };
            self.pending_outputs.entry(prefix).or_default().insert(task);
        }
    }

    async fn decide(&mut self, task: TaskId, tasks: &dyn JobTasks, files: &TaskFiles) -> Prediction {
        let job = &self.batch.jobs[task.job.0 as usize];
        let Some(definition) = tasks.signature(task.index) else { return Prediction::WillRun(RerunReason::Service) };
        if let Some(producer) = self.find_pending_producer(task, files) {
            return self
                .reuse
                .definition_change(&job.name, &definition)
                .map_or(Prediction::DependsOn(producer), Prediction::WillRun);
        }
        let signature = match self.stage(task, tasks).await {
            Ok(signature) => signature.unwrap_or(definition),
            // A pending task may create a missing input without declaring it.
            Err(error) => {
                let predecessor = self.find_partner(task, &self.pending, &BTreeSet::new());
                return predecessor.map_or_else(|| Prediction::WillFail(error.to_string()), Prediction::DependsOn);
            }
        };
        let find_partner = |among| self.find_partner(task, among, &signature.producers);
        let undecided_job = find_partner(&self.pending).filter(|_| find_partner(&self.running).is_none());
        match (self.reuse.try_reuse(task, &signature, self.staging.versions()), undecided_job) {
            (Ok(_) | Err(RerunReason::Predecessor(_)), Some(predecessor)) => Prediction::DependsOn(predecessor),
            (Ok(_), None) => Prediction::Reused,
            (Err(RerunReason::NoResult | RerunReason::SharedInputs), _) if job.has_venv => self
                .reuse
                .definition_change(&job.name, &signature)
                .map_or(Prediction::DependsOnVenv, Prediction::WillRun),
            (Err(reason), _) => Prediction::WillRun(reason),
        }
    }

    /// Returns the complete signature of a command's task.
    async fn stage(&mut self, task: TaskId, tasks: &dyn JobTasks) -> Result<Option<TaskSignature>, TaskError> {
        let TaskPayload::Command(command) = tasks.payload(task.index) else { return Ok(None) };
        let attempt = AttemptId { epoch: Epoch(1), number: 0 };
        let request = StagingRequest {
            worker: WorkerId(0),
            is_local: true,
            is_own_build: true,
            has_single_slot: false,
            attempt,
            task,
            attempt_count: 1,
            command,
            limits: None,
        };
        let staged = match self.staging.stage(request, tasks) {
            Some(staged) => staged,
            None => self.staging.next().await,
        };
        staged.prepared_start.map(|_| staged.signature)
    }

    /// Returns a job, apart from `ignored_jobs`, in which `task` directly waits for one of the tasks in `among`.
    fn find_partner(&self, task: TaskId, among: &BTreeSet<TaskId>, ignored_jobs: &BTreeSet<JobId>) -> Option<JobId> {
        let order = &self.staging.versions().lock().order;
        let dependencies = order.upstream_jobs(task.job).filter(|(_, job)| !ignored_jobs.contains(job));
        dependencies
            .map(|(index, _)| order.partners(task, index).1)
            .find(|tasks| overlaps(tasks, among))
            .map(|tasks| tasks.job)
    }

    /// Returns a job with a pending task whose outputs `task` may receive.
    fn find_pending_producer(&self, task: TaskId, files: &TaskFiles) -> Option<JobId> {
        let order: &TaskOrder = &self.staging.versions().lock().order;
        let predecessors: Vec<TaskSet> =
            order.ancestors(task.job).keys().rev().filter_map(|job| order.related_tasks(task, *job)).collect();
        let is_input = |job: JobId| {
            files.input_jobs.contains(&job) || (files.is_synced && self.batch.jobs[job.0 as usize].has_output_files())
        };
        let partners = files.input_joins.iter().map(|index| order.partners(task, *index).1);
        let mut producers = partners.chain(predecessors.iter().filter(|tasks| is_input(tasks.job)).cloned());
        if let Some(tasks) = producers.find(|tasks| overlaps(tasks, &self.pending)) {
            return Some(tasks.job);
        }
        let inputs =
            files.inputs.iter().chain(&files.shared_inputs).map(|input| path_prefix(&input.local_path, input.is_glob));
        inputs.chain(files.chunk.iter().map(|chunk| path_prefix(path_to_bytes(&chunk.path), false))).find_map(
            |prefix| {
                let above = (0..prefix.len()).filter_map(|length| self.pending_outputs.get(&prefix[..length]));
                let below =
                    self.pending_outputs.range(prefix.clone()..).take_while(|(output, _)| output.starts_with(&prefix));
                let mut writers = above.chain(below.map(|(_, tasks)| tasks));
                writers
                    .find_map(|writers| predecessors.iter().find(|tasks| overlaps(tasks, writers)))
                    .map(|tasks| tasks.job)
            },
        )
    }
}

fn overlaps(tasks: &TaskSet, others: &BTreeSet<TaskId>) -> bool {
    tasks.intersect(|task| others.range(task..).next().copied()).next().is_some()
}

/// Returns a text such that two paths or globs can cover the same file only if one's text starts with the other's.
fn path_prefix(path: &[u8], is_glob: bool) -> Vec<u8> {
    let prefix = if is_glob {
        OutputPattern { text: path.to_vec(), is_glob }.literal_prefix().to_vec()
    } else {
        [path, b"/"].concat()
    };
    prefix.strip_prefix(b"./").unwrap_or(&prefix).to_vec()
}
