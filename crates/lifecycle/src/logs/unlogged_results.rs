//! Recovers the *unlogged* results of an interrupted batch.
//!
//! A task is written to the job log only when its output is printed, so the log lacks the tasks that had finished but
//! were not printed yet. `--resume` reuses their results instead of running them again.

use std::collections::BTreeMap;
use std::io;

use titan_fs::create_private_file;
use titan_manager::{HostId, TaskLifecycle, TaskOutcome};
use titan_spec::batch::Batch;
use titan_spec::batch::command_line::command_line;
use titan_store::dir::{BatchDir, OpenedBatch};
use titan_store::end_marker::EndMarker;
use titan_store::{BatchStore, StoredBatch};

use crate::frontend::Frontend;

/// The unlogged results of the previous batch that wrote to the same job log.
pub struct UnloggedResults {
    /// The directory of the previous batch.
    directory: BatchDir,
    /// The command line and outcome of each task, by index. Host IDs in the outcomes refer to the new batch.
    tasks: BTreeMap<u32, (Vec<u8>, TaskOutcome)>,
}

impl UnloggedResults {
    /// Loads the unlogged results of `previous_batch`. With `retry_failed`, only those of completed tasks are loaded.
    ///
    /// Returns `None` if that batch is still running, or if it has finished and printed all its results.
    pub fn load(
        previous_batch: &StoredBatch,
        new_batch: &Batch,
        retry_failed: bool,
        frontend: &dyn Frontend,
    ) -> Option<Self> {
        if EndMarker::read(&previous_batch.path).is_some() && !previous_batch.has_unprinted_results() {
            return None;
        }
        let OpenedBatch { directory, specification, mut recovered } = BatchStore::new(previous_batch.path.parent()?)
            .open(previous_batch, &|legacy| frontend.convert_legacy(legacy))
            .ok()?;
        let job = specification.batch.jobs.first()?;
        let is_reusable = |outcome: &&TaskOutcome| outcome.state == TaskLifecycle::Completed || !retry_failed;
        let outcomes: Vec<TaskOutcome> = recovered.unreported_outcomes().filter(is_reusable).cloned().collect();
        let tasks = outcomes.into_iter().filter_map(|outcome| {
            let command = command_line(job, &recovered.take_values(outcome.task)?, u64::from(outcome.task.index) + 1);
            let host_name = outcome.host.and_then(|host| recovered.host_names.get(host.0 as usize));
            let new_host_id = new_batch
                .cluster
                .hosts
                .iter()
                .position(|host| Some(&host.name) == host_name)
                .map(|index| HostId(index as u32));
            Some((outcome.task.index, (command, TaskOutcome { host: new_host_id, attempt: None, ..outcome })))
        });
        Some(Self { directory, tasks: tasks.collect() })
    }

    pub(super) fn last_index(&self) -> Option<u32> {
        self.tasks.last_key_value().map(|(index, _)| *index)
    }

    /// Copies the result of a task to the new batch, and returns its outcome.
    ///
    /// Returns `None` if the task has no unlogged result or its command has changed.
    pub(super) fn copy_result(
        &self,
        index: u32,
        command: &[u8],
        new_batch_dir: &BatchDir,
    ) -> io::Result<Option<TaskOutcome>> {
        let Some((_, outcome)) = self.tasks.get(&index).filter(|(previous_command, _)| previous_command == command)
        else {
            return Ok(None);
        };
        // A batch stores the output of its tasks in its spool.
        if let Some(mut source) = self.directory.spool().open(outcome.task)? {
            new_batch_dir.spool().create_dir()?;
            let mut destination = create_private_file(&new_batch_dir.spool().path(outcome.task))?;
            io::copy(&mut source, &mut destination)?;
            titan_platform::fs::sync(&destination)?;
        }
        Ok(Some(outcome.clone()))
    }
}
