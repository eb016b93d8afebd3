//! The sink (the receiver of results) for a job of a detached batch. Delivery is deferred: the results stay in the
//! replicated log until they are downloaded.

use std::collections::BTreeMap;
use std::io;

use kernels::SinkReport;
use titan_manager::TaskOutcome;
use titan_project::files::SharedVersionIndex;
use titan_proto::id::TaskId;
use titan_store::spool::Spool;

use super::record::TaskRecord;
use super::retryable::RetryableValues;
use super::{JobSink, ResultReporter};

/// Commits the output files that later jobs need, and removes finished results from the leader's local result store,
/// the [`Spool`].
pub(crate) struct DeferredSink {
    /// The sink that writes the job's output files, if later jobs need them as inputs.
    pub(crate) file_sink: Option<Box<dyn JobSink>>,
    pub(crate) committed_versions: SharedVersionIndex,
    pub(crate) spool: Spool,
    pub(crate) retryable_values: RetryableValues,
    /// Number of consecutive tasks that form a group and write one output together. Until all of them have finished,
    /// `file_sink` may read any of their results.
    pub(crate) group_size: u32,
    /// Number of finished tasks in each unfinished group, by group index.
    pub(crate) finished_count_by_group: BTreeMap<u32, u32>,
}

impl JobSink for DeferredSink {
    fn commit(&mut self, task: TaskId) -> io::Result<Option<String>> {
        self.file_sink.as_mut().map_or(Ok(None), |sink| sink.commit(task))
    }

    fn has_failure_outputs(&self) -> bool {
        self.file_sink.as_ref().is_some_and(|sink| sink.has_failure_outputs())
    }

    fn commit_failure(&mut self, task: TaskId) -> io::Result<()> {
        self.file_sink.as_mut().map_or(Ok(()), |sink| sink.commit_failure(task))
    }

    fn on_task_finished(
        &mut self,
        outcome: TaskOutcome,
        _at_ms: u64,
        _reporter: &mut dyn ResultReporter,
    ) -> io::Result<()> {
        if self.file_sink.is_none() || self.group_size <= 1 {
            if outcome.has_result {
                self.spool.remove(outcome.task);
            }
            return Ok(());
        }
        let group_index = outcome.task.index / self.group_size;
        let finished_count = self.finished_count_by_group.entry(group_index).or_default();
        *finished_count += 1;
        if *finished_count == self.group_size {
            self.finished_count_by_group.remove(&group_index);
            for index in group_index * self.group_size..(group_index + 1) * self.group_size {
                self.spool.remove(TaskId { index, ..outcome.task });
            }
        }
        Ok(())
    }

    fn reopen(&mut self, task: TaskId) {
        self.committed_versions.lock().withdraw(task);
        self.retryable_values.reopen(task.index);
    }

    fn finish(&mut self, _is_complete: bool, _reporter: &mut dyn ResultReporter) -> io::Result<Option<SinkReport>> {
        Ok(None)
    }
}

/// A reporter that ignores all results.
pub struct NoopReporter;

impl ResultReporter for NoopReporter {
    fn can_deliver_later(&self) -> bool {
        false
    }

    fn on_task_finished(&mut self, _task: &TaskRecord, _spool: &Spool) -> io::Result<()> {
        Ok(())
    }
}
