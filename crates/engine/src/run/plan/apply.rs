//! Applies a plan to a batch that has not started.

use std::collections::BTreeSet;
use std::sync::Arc;

use titan_config::Error;
use titan_manager::journal::{JournalEntry, RowChunk};
use titan_manager::{ManagerRecord, TaskLifecycle, TaskOutcome};
use titan_project::commit::{Committer, ProjectContext};
use titan_project::reuse::Reuse;
use titan_project::snapshot::InputSnapshot;
use titan_proto::id::{JobId, TaskId};
use titan_spec::batch::TaskArray;
use titan_system::now_ms;

use super::{JobPlan, Plan, Prediction, ReusedTask};
use crate::run::PreparedBatch;
use crate::tasks::inputs;

impl PreparedBatch<'_> {
    /// Completes the settled tasks, and stores the decisions about the others for the driver.
    pub async fn apply_plan(&mut self, Plan { jobs, options, reused }: Plan) -> Result<(), Error> {
        self.start_epoch().await?;
        for (id, job) in (0..).map(JobId).zip(jobs) {
            self.apply_job_plan(id, job);
        }
        // The copies that protect successors from local edits would only lengthen the upload.
        let project = self.project_context(self.started_at_ms());
        let outputs_become_shared_inputs = project.outputs_become_shared_inputs && !options.is_detached;
        let project = ProjectContext { outputs_become_shared_inputs, ..project };
        let committer = Committer::new(project, self.restore_versions(), self.directory);
        let mut restored_paths: BTreeSet<Vec<u8>> = BTreeSet::new();
        let mut is_project_as_planned = true;
        for (task, ReusedTask { mut reuse, is_settled }) in reused {
            let is_first_of_group = task.index % self.jobs[task.job.0 as usize].spec.group_size == 0;
            // An earlier task may have restored its own version of an output.
            if is_settled && is_first_of_group && reuse.result.paths().any(|path| restored_paths.contains(path)) {
                is_project_as_planned &= self.reuse.refresh(&mut reuse, &self.hasher).is_ok();
            }
            if is_settled && is_project_as_planned {
                restored_paths.extend(reuse.result.restored_paths().map(<[u8]>::to_vec));
                self.complete(task, reuse, is_first_of_group.then_some(&committer))?;
            } else {
                self.reuse.set_planned(task, Some(reuse));
            }
        }
        self.directory.journal().commit().await?;
        if options.is_detached {
            InputSnapshot::retain_jobs(self.directory.path(), &inputs::unfinished_jobs(self.batch, &self.recovered))?;
        }
        Ok(())
    }

    fn apply_job_plan(&mut self, job: JobId, JobPlan { rows, predictions }: JobPlan) {
        let prepared = &self.jobs[job.0 as usize];
        let (group_size, task_count) = (prepared.spec.group_size, prepared.spec.task_count);
        if let Some(rows) = rows {
            let chunks = RowChunk::split(job, &rows);
            prepared.tasks.to_job_tasks().set_rows(Arc::new(TaskArray::from_rows(rows)));
            self.append(chunks.into_iter().map(JournalEntry::RowsRead).collect());
        } else if predictions.contains(&Prediction::Reused) {
            let records = [ManagerRecord::JobGrown { job, task_count }, ManagerRecord::JobClosed { job }];
            self.append(records.map(|record| JournalEntry::Manager { record, at_ms: now_ms() }).into());
        }
        for (row, _) in (0..).zip(predictions).filter(|(_, prediction)| matches!(prediction, Prediction::WillRun(_))) {
            for index in row * group_size..(row + 1) * group_size {
                self.reuse.set_planned(TaskId { job, index }, None);
            }
        }
    }

    /// Journals a task as completed without an attempt. `committer` is `None` if another task of its group has
    /// committed the files.
    fn complete(&mut self, task: TaskId, reuse: Reuse, committer: Option<&Committer>) -> Result<(), Error> {
        let mut entries = self.reuse.accept(task, reuse);
        if let (Some(result), Some(committer)) = (self.reuse.take_uncommitted_result(task), committer) {
            let files =
                self.jobs[task.job.0 as usize].tasks.to_job_tasks().declared_files(task.index).unwrap_or_default();
            let outcome = committer.commit_reused_result(task, &result, &files)?;
            entries.extend(committer.publish(task, &outcome));
        }
        let outcome = TaskOutcome::without_attempt(task, TaskLifecycle::Completed);
        let record = ManagerRecord::TaskFinished { outcome, summary: None };
        entries.push(JournalEntry::Manager { record, at_ms: now_ms() });
        self.append(entries);
        Ok(())
    }

    pub(in crate::run) fn append(&mut self, entries: Vec<JournalEntry>) {
        self.directory.journal().append(entries.iter().cloned(), None);
        for entry in entries {
            self.recovered.apply(entry, /* is_synced */ true);
        }
    }
}
