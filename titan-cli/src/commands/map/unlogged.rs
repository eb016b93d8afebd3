//! The tasks that an interrupted batch has finished, but not printed, so that its job log lacks them. `--resume` takes over
//! their results instead of running them again.

use std::path::Path;
use std::{fs, io};

use titan_collections::SortedMap;
use titan_engine::tasks::command::command_line;
use titan_manager::{HostId, Lifecycle, TaskEnd};
use titan_spec::batch::Batch;
use titan_store::dir::{BatchDir, Opened};
use titan_store::ended::EndMark;
use titan_store::{Store, make_file};

use crate::commands::legacy_format;

pub(super) struct Unlogged {
    directory: BatchDir,
    /// The command line and the end of each task, by index. The ends refer to the hosts of the new batch.
    tasks: SortedMap<u32, (Vec<u8>, TaskEnd)>,
}

impl Unlogged {
    /// Opens the last batch that wrote to the job log of `new`, if it is idle and has not printed everything.
    pub(super) fn find(new: &Batch, batch_dir: Option<&Path>, retries_failed: bool) -> Option<Self> {
        // A user who has deleted or emptied the log wants to start again.
        let log_of = |batch: &Batch| fs::canonicalize(batch.folder.join(batch.printing.joblog.as_ref()?)).ok();
        let log = log_of(new).filter(|log| fs::metadata(log).is_ok_and(|data| data.len() > 0))?;
        let store = Store::existing(batch_dir).ok()?;
        let last = store.list().into_iter().find(|stored| {
            let specification = stored.specification(&legacy_format::convert_hosts);
            specification.is_ok_and(|it| log_of(&it.batch).as_ref() == Some(&log))
        })?;
        if EndMark::read(&last.path).is_some() && !last.has_unprinted_results() {
            return None;
        }
        let Opened { directory, specification, mut past } = store.open(&last, &legacy_format::convert).ok()?;
        let job = specification.batch.jobs.first()?;
        let is_wanted = |end: &&TaskEnd| end.state == Lifecycle::Completed || !retries_failed;
        let ends: Vec<TaskEnd> = past.unreported().filter(is_wanted).cloned().collect();
        let tasks = ends.into_iter().filter_map(|end| {
            let command = command_line(job, &past.values(end.task)?, u64::from(end.task.index) + 1);
            let name = end.host.and_then(|host| past.hosts.get(host.0 as usize));
            let host = new.cluster.hosts.iter().position(|host| Some(&host.name) == name).map(|id| HostId(id as u32));
            Some((end.task.index, (command, TaskEnd { host, attempt: None, ..end })))
        });
        Some(Self { directory, tasks: tasks.collect() })
    }

    pub(super) fn last_index(&self) -> Option<u32> {
        self.tasks.last_key_value().map(|(index, _)| *index)
    }

    /// Copies the result of a task to the new batch, unless its command has changed. Returns the task's end.
    pub(super) fn copy(&self, index: u32, command: &[u8], new: &BatchDir) -> io::Result<Option<TaskEnd>> {
        let Some((_, end)) = self.tasks.get(&index).filter(|(before, _)| before == command) else { return Ok(None) };
        if let Some(mut result) = self.directory.spool().open(end.task)? {
            new.spool().prepare()?;
            let mut copy = make_file(&new.spool().path(end.task))?;
            io::copy(&mut result, &mut copy)?;
            titan_platform::fs::sync(&copy)?;
        }
        Ok(Some(end.clone()))
    }
}
