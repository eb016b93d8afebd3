//! The sink of a job whose results stay in the replicated log until someone downloads them.

use std::io;

use kernels::SinkReport;
use titan_collections::SortedMap;
use titan_manager::TaskEnd;
use titan_project::files::Committed;
use titan_proto::id::TaskId;
use titan_store::spool::Spool;

use super::record::TaskRecord;
use super::retryable::Retryable;
use super::{JobSink, Reporter};

pub(crate) struct Deferred {
    /// The sink that writes the job's output files, if later jobs need them as inputs.
    pub(crate) outputs: Option<Box<dyn JobSink>>,
    pub(crate) committed: Committed,
    pub(crate) spool: Spool,
    pub(crate) retryable: Retryable,
    /// Number of tasks that write one output. Until all of them have ended, `outputs` may read the result of any.
    pub(crate) group: u32,
    /// Number of ended tasks in each unfinished group.
    pub(crate) ended_in_group: SortedMap<u32, u32>,
}

impl JobSink for Deferred {
    fn commit(&mut self, task: TaskId) -> io::Result<Option<String>> {
        self.outputs.as_mut().map_or(Ok(None), |sink| sink.commit(task))
    }

    fn ended(&mut self, end: TaskEnd, _at_ms: u64, _reporter: &mut dyn Reporter) -> io::Result<()> {
        if self.outputs.is_none() || self.group <= 1 {
            if end.has_result {
                self.spool.remove(end.task);
            }
            return Ok(());
        }
        let group = end.task.index / self.group;
        let ended = self.ended_in_group.entry(group).or_default();
        *ended += 1;
        if *ended == self.group {
            self.ended_in_group.remove(&group);
            (group * self.group..(group + 1) * self.group)
                .for_each(|index| self.spool.remove(TaskId { index, ..end.task }));
        }
        Ok(())
    }

    fn reopen(&mut self, task: TaskId) {
        self.committed.lock().withdraw(task);
        self.retryable.reopen(task.index);
    }

    fn finish(&mut self, _complete: bool, _reporter: &mut dyn Reporter) -> io::Result<Option<SinkReport>> {
        Ok(None)
    }
}

/// A reporter for a run whose results nobody takes.
pub struct NoReporter;

impl Reporter for NoReporter {
    fn can_deliver_later(&self) -> bool {
        false
    }

    fn ended(&mut self, _task: &TaskRecord, _spool: &Spool) -> io::Result<()> {
        Ok(())
    }
}
