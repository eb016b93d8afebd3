//! Decides before the start which tasks `--reuse` runs. A dry run prints the plan, and a real run applies it.
//!
//! A task that is not certain to be reused is *pending*. Its outputs are unknown, so the tasks that receive them are
//! decided only when they are dispatched. A reused task is *settled* if all its predecessors are. It then completes
//! before the scheduler starts.
//!
//! - [`pass`]: decides each task, in the order of the jobs.
//! - [`pending`]: tracks the pending tasks and their outputs.
//! - [`apply`]: journals the settled tasks, and hands the other decisions to the driver.

mod apply;
mod pass;
mod pending;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use titan_config::text::pluralize;
use titan_config::values::combine::ValueRow;
use titan_config::{Diagnostic, Error};
use titan_project::reuse::{RerunReason, Reuse};
use titan_proto::id::{JobId, TaskId};
use titan_spec::batch::{BatchKind, ReusePolicy};
use tokio::sync::oneshot;

use super::PreparedBatch;
use pass::{NeededTasks, Pass, PassOutcome};

/// After this many passes, every task with absent outputs runs if a task that may run needs any output of its job.
const MAX_EXACT_PASSES: u32 = 8;
/// Maximum number of jobs for which a run explains why they are not reused.
const MAX_EXPLAINED_JOBS: usize = 100;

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
    /// The versions of the conda packages are known only once the hosts are.
    DependsOnConda,
}

#[derive(Debug, thiserror::Error)]
#[error("--accept: cannot accept {task}: {}", match prediction {
    Prediction::WillRun(reason) => reason.to_string(),
    Prediction::WillFail(reason) => reason.clone(),
    _ => "its inputs are not known yet".to_owned(),
})]
pub struct AcceptError {
    task: String,
    prediction: Prediction,
}

impl Diagnostic for AcceptError {
    fn hint(&self) -> Option<String> {
        Some("nothing was recorded; create the files first, or accept single tasks with --accept JOB:N".to_owned())
    }
}

#[derive(Debug, Clone, Copy, Default)]
pub struct PlanOptions {
    /// Whether hosts will manage the batch. They cannot decide a task at run time, because they lack the record.
    pub is_detached: bool,
    /// Whether the Python environment has not been installed.
    pub is_dry_run: bool,
}

#[derive(Debug, Default)]
pub struct Plan {
    pub jobs: Vec<JobPlan>,
    options: PlanOptions,
    reused: BTreeMap<TaskId, ReusedTask>,
}

#[derive(Debug, Default)]
pub struct JobPlan {
    /// The rows of a job that fans out, if they are known already.
    pub rows: Option<Vec<ValueRow>>,
    /// The prediction for each row, or a single one if the rows are unknown.
    pub predictions: Vec<Prediction>,
}

#[derive(Debug)]
struct ReusedTask {
    reuse: Reuse,
    is_settled: bool,
}

impl PreparedBatch<'_> {
    /// Plans a new batch, without changing the project.
    pub async fn plan(&self, options: PlanOptions) -> Result<Plan, Error> {
        let batch = Arc::new(self.batch.clone());
        if let BatchKind::File(file) = &batch.kind {
            self.hasher.load_hashes(&file.path, &batch.root);
        }
        let mut needed = NeededTasks::default();
        // A task that must run for its temporary outputs makes its other consumers pending, which may need more.
        for number in 1.. {
            let pass = Pass::new(self, Arc::clone(&batch), options, needed)?;
            let (sender, receiver) = oneshot::channel();
            // The thread stops soon after this future is dropped.
            std::thread::Builder::new().name("plan".to_owned()).spawn(move || {
                let outcome = pass.run(&|| sender.is_closed());
                let _ = sender.send(outcome);
            })?;
            match receiver.await.map_err(io::Error::other)?? {
                PassOutcome::Complete(plan) => {
                    self.hasher.save_hashes();
                    return Ok(plan);
                }
                PassOutcome::NeedsMore(more) => {
                    needed = NeededTasks { covers_whole_jobs: number >= MAX_EXACT_PASSES, ..more }
                }
            }
        }
        unreachable!("each pass needs more tasks than the one before")
    }

    /// Fails unless the plan has a result for every task of the jobs that `--accept` names.
    pub fn check_accepted(&self, plan: &Plan) -> Result<(), AcceptError> {
        for ((id, job), job_plan) in (0..).map(JobId).zip(&self.batch.jobs).zip(&plan.jobs) {
            let mut rows = (0..).zip(&job_plan.predictions);
            let first_unaccepted = rows.find(|(_, prediction)| **prediction != Prediction::Reused);
            if let (ReusePolicy::Accepted, Some((row, prediction))) = (job.reuse, first_unaccepted) {
                let task = TaskId { job: id, index: row * self.jobs[id.0 as usize].spec.group_size };
                return Err(AcceptError {
                    task: self.naming.group_id(task).to_string(),
                    prediction: prediction.clone(),
                });
            }
        }
        Ok(())
    }

    /// Returns one line for each job that is certain to run, with the reason for its first task.
    pub fn explain(&self, plan: &Plan) -> Vec<String> {
        let is_new_file = self.reuse.is_record_empty() && plan.reused.is_empty();
        // The record stays empty if all tasks depend on a service, and then the next run needs the real reason.
        let mut depends_on_service = false;
        let mut lines = Vec::new();
        for ((id, job), prepared) in (0..).map(JobId).zip(&plan.jobs).zip(&self.jobs) {
            let mut reruns = (0..).zip(&job.predictions).filter_map(|(row, prediction)| match prediction {
                Prediction::WillRun(reason) => Some((row, reason)),
                _ => None,
            });
            let first_rerun = if prepared.spec.service.is_some() { None } else { reruns.next() };
            if is_new_file || first_rerun.is_some() {
                self.reuse.mark_explained(id);
            }
            if let Some((row, reason)) = first_rerun {
                depends_on_service |= *reason == RerunReason::Service;
                let task = TaskId { job: id, index: row * prepared.spec.group_size };
                lines.push(if prepared.spec.awaits_rows && job.rows.is_none() {
                    format!("running {}: {reason}", prepared.spec.name)
                } else {
                    reason.announce(&self.naming, task, reruns.count() as u64)
                });
            }
        }
        if is_new_file && !depends_on_service {
            return vec!["running all tasks: there is no record of an earlier run".to_owned()];
        }
        if lines.len() > MAX_EXPLAINED_JOBS {
            let others = pluralize((lines.len() - MAX_EXPLAINED_JOBS) as u64, "more job");
            lines.truncate(MAX_EXPLAINED_JOBS);
            lines.push(format!("running {others}; --dry-run lists all reasons"));
        }
        lines
    }
}
