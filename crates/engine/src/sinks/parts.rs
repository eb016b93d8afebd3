//! The sink (the receiver of results) for parts, which are kernel tasks that a program submits one at a time. It passes
//! each result to the program, and then deletes it from the batch's result store.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use kernels::SinkReport;
use titan_manager::TaskOutcome;
use titan_store::spool::Spool;

use super::record::TaskRecord;
use super::{JobSink, ResultReporter};
use crate::tasks::JobTasks;

pub(crate) struct PartsSink {
    pub(crate) host_names: Arc<[String]>,
    pub(crate) tasks: Arc<dyn JobTasks>,
    pub(crate) spool: Spool,
}

impl JobSink for PartsSink {
    fn on_task_finished(
        &mut self,
        outcome: TaskOutcome,
        at_ms: u64,
        reporter: &mut dyn ResultReporter,
    ) -> io::Result<()> {
        let record = TaskRecord {
            id: (u64::from(outcome.task.index) + 1).to_string(),
            host_name: outcome.host.map(|host| self.host_names[host.0 as usize].clone()),
            invocation: self.tasks.release(outcome.task.index),
            output_paths: Vec::new(),
            finished_at: Duration::from_millis(at_ms),
            outcome,
        };
        reporter.on_task_finished(&record, &self.spool)?;
        if record.outcome.has_result {
            self.spool.remove(record.outcome.task);
        }
        Ok(())
    }

    fn set_host_names(&mut self, host_names: &Arc<[String]>) {
        self.host_names = Arc::clone(host_names);
    }

    fn finish(&mut self, _is_complete: bool, _reporter: &mut dyn ResultReporter) -> io::Result<Option<SinkReport>> {
        Ok(None)
    }
}
