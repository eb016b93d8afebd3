//! The sink for kernel parts that a program has submitted. It passes each result to the program and stores none.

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
            host: outcome.host.map(|host| self.host_names[host.0 as usize].clone()),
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

    fn set_hosts(&mut self, hosts: &Arc<[String]>) {
        self.host_names = Arc::clone(hosts);
    }

    fn finish(&mut self, _is_complete: bool, _reporter: &mut dyn ResultReporter) -> io::Result<Option<SinkReport>> {
        Ok(None)
    }
}
