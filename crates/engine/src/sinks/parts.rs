//! The sink of parts that a program has submitted. It passes each result to the program and stores none.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use kernels::SinkReport;
use titan_manager::TaskEnd;
use titan_store::spool::Spool;

use super::record::TaskRecord;
use super::{JobSink, Reporter};
use crate::tasks::JobTasks;

pub(crate) struct PartsSink {
    pub(crate) hosts: Arc<[String]>,
    pub(crate) tasks: Arc<dyn JobTasks>,
    pub(crate) spool: Spool,
}

impl JobSink for PartsSink {
    fn ended(&mut self, end: TaskEnd, at_ms: u64, reporter: &mut dyn Reporter) -> io::Result<()> {
        let record = TaskRecord {
            host: end.host.map(|host| self.hosts[host.0 as usize].clone()),
            asked: self.tasks.conclude(end.task.index),
            committed: Vec::new(),
            ended: Duration::from_millis(at_ms),
            end,
        };
        reporter.ended(&record, &self.spool)?;
        if record.end.has_result {
            self.spool.remove(record.end.task);
        }
        Ok(())
    }

    fn set_hosts(&mut self, hosts: &Arc<[String]>) {
        self.hosts = Arc::clone(hosts);
    }

    fn finish(&mut self, _complete: bool, _reporter: &mut dyn Reporter) -> io::Result<Option<SinkReport>> {
        Ok(None)
    }
}
