//! Recovers the results of tasks that an interrupted batch finished but did not print.
//!
//! These tasks are missing from the job log. `--resume` reuses their results instead of running them again.

use std::path::Path;
use std::{fs, io};

use titan_collections::SortedMap;
use titan_engine::tasks::command::command_line;
use titan_manager::{HostId, TaskLifecycle, TaskOutcome};
use titan_spec::batch::Batch;
use titan_store::dir::{BatchDir, OpenedBatch};
use titan_store::end_marker::EndMarker;
use titan_store::{BatchStore, create_private_file};

use crate::commands::legacy_format;

/// The unprinted results of the previous batch that wrote to the same job log.
pub(super) struct UnloggedResults {
    directory: BatchDir,
    /// The command line and outcome of each task, by index. Host IDs in the outcomes refer to the new batch.
    tasks: SortedMap<u32, (Vec<u8>, TaskOutcome)>,
}

impl UnloggedResults {
    /// Opens the most recent batch that used the same job log as `new_batch`.
    ///
    /// Returns `None` if there is no such batch, if it is still running, or if it has finished and printed all its
    /// results.
    pub(super) fn find(new_batch: &Batch, batch_dir: Option<&Path>, retry_failed: bool) -> Option<Self> {
        // A deleted or empty log means that the user wants to start over.
        let joblog_path =
            |batch: &Batch| fs::canonicalize(batch.working_dir.join(batch.output.joblog_path.as_ref()?)).ok();
        let path = joblog_path(new_batch).filter(|path| fs::metadata(path).is_ok_and(|metadata| metadata.len() > 0))?;
        let store = BatchStore::locate_existing(batch_dir).ok()?;
        let previous_batch = store.list().into_iter().find(|stored_batch| {
            let specification = stored_batch.specification(&legacy_format::convert_hosts);
            specification.is_ok_and(|specification| joblog_path(&specification.batch).as_ref() == Some(&path))
        })?;
        if EndMarker::read(&previous_batch.path).is_some() && !previous_batch.has_unprinted_results() {
            return None;
        }
        let OpenedBatch { directory, specification, mut recovered } =
            store.open(&previous_batch, &legacy_format::convert).ok()?;
        let job = specification.batch.jobs.first()?;
        let is_reusable = |outcome: &&TaskOutcome| outcome.state == TaskLifecycle::Completed || !retry_failed;
        let outcomes: Vec<TaskOutcome> = recovered.unreported_outcomes().filter(is_reusable).cloned().collect();
        let tasks = outcomes.into_iter().filter_map(|outcome| {
            let command = command_line(job, &recovered.take_values(outcome.task)?, u64::from(outcome.task.index) + 1);
            let host_name = outcome.host.and_then(|host| recovered.hosts.get(host.0 as usize));
            let host = new_batch
                .cluster
                .hosts
                .iter()
                .position(|host| Some(&host.name) == host_name)
                .map(|index| HostId(index as u32));
            Some((outcome.task.index, (command, TaskOutcome { host, attempt: None, ..outcome })))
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
        new_dir: &BatchDir,
    ) -> io::Result<Option<TaskOutcome>> {
        let Some((_, outcome)) = self.tasks.get(&index).filter(|(previous_command, _)| previous_command == command)
        else {
            return Ok(None);
        };
        if let Some(mut source) = self.directory.spool().open(outcome.task)? {
            new_dir.spool().create_dir()?;
            let mut destination = create_private_file(&new_dir.spool().path(outcome.task))?;
            io::copy(&mut source, &mut destination)?;
            titan_platform::fs::sync(&destination)?;
        }
        Ok(Some(outcome.clone()))
    }
}
