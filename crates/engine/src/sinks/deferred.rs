//! The sink of a job whose results stay in the replicated log until someone downloads them.

use std::io;

use kernels::SinkReport;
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
}

impl JobSink for Deferred {
    fn commit(&mut self, task: TaskId) -> io::Result<Option<String>> {
        self.outputs.as_mut().map_or(Ok(None), |sink| sink.commit(task))
    }

    fn ended(&mut self, end: TaskEnd, _at_ms: u64, _reporter: &mut dyn Reporter) -> io::Result<()> {
        if end.has_result {
            self.spool.remove(end.task);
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

/// The reporter that goes with [`Deferred`] sinks, which never call it.
pub struct NoReporter;

impl Reporter for NoReporter {
    fn can_deliver_later(&self) -> bool {
        false
    }

    fn ended(&mut self, _task: &TaskRecord, _spool: &Spool) -> io::Result<()> {
        Ok(())
    }
}
