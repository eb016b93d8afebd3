//! Keeps the results of a resumed batch consistent, when some of its tasks run again.
//!
//! A completed task is reopened if an unfinished one needs its outputs and they are gone. It is also reopened if one of
//! its predecessors runs again, but then keeps its result if it gets the same inputs as before.

use std::collections::{BTreeMap, BTreeSet};

use titan_config::values::combine::ValueRow;
use titan_manager::TaskLifecycle;
use titan_manager::journal::{CommittedContent, JournalEntry, OutputNote, OutputNoteKind};
use titan_project::files::SharedVersionIndex;
use titan_project::report::ResultError;
use titan_proto::id::{JobId, TaskId};
use titan_spec::batch::JobValues;
use titan_store::journal::RecoveryScope;

use super::PreparedBatch;
use super::temporary::{Consumers, absent_inputs, absent_inputs_of_job};
use crate::tasks::rows;

impl<'a> PreparedBatch<'a> {
    /// Reopens both kinds of tasks, and returns those of the second.
    pub(super) fn reopen_dependent_tasks(&mut self) -> BTreeSet<TaskId> {
        let mut rechecked_tasks = BTreeSet::new();
        let has_dependencies = self.batch.jobs.iter().any(|job| !job.dependencies.is_empty());
        if self.is_new() || self.recovered.is_cancel_requested || !has_dependencies {
            return rechecked_tasks;
        }
        // The leader of a detached batch has only a part of the project.
        if self.directory.journal().recovery_scope() == RecoveryScope::SameMachine {
            self.journal_missing_outputs();
        }
        // A reopened successor may need the absent outputs of other tasks.
        loop {
            self.reopen_needed_producers();
            let successors = self.reopen_successors();
            if successors.is_empty() {
                return rechecked_tasks;
            }
            rechecked_tasks.extend(successors);
        }
    }

    /// Reopens the completed tasks that wait for an unfinished one, and returns them.
    fn reopen_successors(&mut self) -> Vec<TaskId> {
        let order = self.task_order();
        let mut unfinished: BTreeSet<TaskId> = BTreeSet::new();
        let mut reopened = Vec::new();
        for job in (0..self.batch.jobs.len() as u32).map(JobId).filter(|job| !order.is_service(*job)) {
            let mut has_unfinished_partner = BTreeMap::new();
            for task in (0..self.task_count(job)).map(|index| TaskId { job, index }) {
                let mut waits_for_rerun = |(dependency_index, _)| {
                    let (key, partners) = order.partners(task, dependency_index);
                    let find =
                        || partners.intersect(|first| unfinished.range(first..).next().copied()).next().is_some();
                    *has_unfinished_partner.entry(key).or_insert_with(find)
                };
                match self.recovered.final_state(task) {
                    Some(TaskLifecycle::Completed) if order.upstream_jobs(job).any(&mut waits_for_rerun) => {
                        self.directory.reopen_task(&mut self.recovered, task);
                        reopened.push(task);
                    }
                    Some(_) => continue,
                    None => {}
                }
                unfinished.insert(task);
            }
        }
        reopened
    }

    fn task_count(&self, job: JobId) -> u32 {
        self.recovered.rows.get(job).map_or(self.jobs[job.0 as usize].spec.task_count, |rows| rows.len() as u32)
    }

    /// Returns a check for the end of the run: whether the jobs that have fanned out would still get the same rows.
    pub(super) fn row_check(&self, versions: &SharedVersionIndex) -> impl FnOnce() -> Option<ResultError> + use<'a> {
        let mut known_rows: Vec<(JobId, _, Vec<ValueRow>)> = Vec::new();
        for (id, job) in (0..).map(JobId).zip(&self.batch.jobs) {
            if let (JobValues::Deferred(array), Some(rows)) = (&job.values, self.recovered.rows.get(id)) {
                known_rows.push((id, array, rows.to_vec()));
            }
        }
        let needs_check = !known_rows.is_empty() && !self.is_new();
        let stager = needs_check.then(|| self.input_stager(versions.clone()));
        move || {
            let stager = stager?;
            // The files cannot be read if they were temporary, or if their tasks have failed.
            known_rows.retain(|(_, array, rows)| rows::read(array, &stager).is_ok_and(|new| new.rows != *rows));
            let jobs: Vec<JobId> = known_rows.into_iter().map(|(job, ..)| job).collect();
            (!jobs.is_empty()).then_some(ResultError::OutdatedJobs(jobs))
        }
    }

    /// Marks the outputs as absent that successors may need, and that are no longer in the project.
    fn journal_missing_outputs(&mut self) {
        let versions = self.restore_versions();
        let mut notes = Vec::new();
        for job in self.batch.jobs_with_consumed_outputs() {
            for (path, version) in versions.lock().versions_of_job(job) {
                let is_missing = matches!(version.content, CommittedContent::File(_))
                    && version.is_in_project()
                    && !self.batch.root.join(version.committed_path(path)).exists();
                if is_missing {
                    notes.push(OutputNote { task: version.task, path: path.clone(), kind: OutputNoteKind::Absent });
                }
            }
        }
        self.append(notes.into_iter().map(JournalEntry::Output).collect());
    }

    /// Reopens the completed tasks whose outputs an unfinished task needs, if the project lacks them.
    fn reopen_needed_producers(&mut self) {
        let (consumers, versions) = (Consumers::new(self.batch), self.restore_versions());
        let mut unfinished_jobs = BTreeSet::new();
        // A job depends only on earlier ones, so it is visited after all that need it.
        for (index, prepared) in self.jobs.iter().enumerate().rev() {
            let job = JobId(index as u32);
            let mut needed = BTreeSet::new();
            let task_count = self.task_count(job);
            let tasks = prepared.tasks.to_job_tasks();
            let has_unfinished_consumer = consumers.of(job).any(|consumer| unfinished_jobs.contains(&consumer));
            for task in (0..task_count).map(|index| TaskId { job, index }) {
                // An interrupted download may have completed the task before it got the list of its files.
                let has_lost_files = has_unfinished_consumer && self.recovered.has_completed_without_files(task);
                if has_lost_files {
                    self.directory.reopen_task(&mut self.recovered, task);
                } else if self.recovered.final_state(task).is_some() {
                    continue;
                }
                unfinished_jobs.insert(job);
                needed.extend(if prepared.spec.awaits_rows && self.recovered.rows.get(job).is_none() {
                    absent_inputs_of_job(self.batch, job, &versions)
                } else {
                    absent_inputs(task, &*tasks, &versions)
                });
            }
            for producer in needed {
                if self.recovered.final_state(producer).is_some() {
                    self.directory.reopen_task(&mut self.recovered, producer);
                }
            }
        }
    }
}
