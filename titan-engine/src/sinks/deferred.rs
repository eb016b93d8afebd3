//! The sink of a job whose results stay where they are, because others deliver them. If other tasks are given its files, these get their
//! places here too.

use std::io;

use kernels::SinkReport;
use titan_manager::TaskEnd;
use titan_proto::id::TaskId;

use super::{JobSink, Reporter};

pub(crate) struct Deferred(pub(crate) Option<Box<dyn JobSink>>);

impl JobSink for Deferred {
    fn commit(&mut self, task: TaskId) -> io::Result<()> {
        self.0.as_mut().map_or(Ok(()), |sink| sink.commit(task))
    }

    fn ended(&mut self, _end: TaskEnd, _at_ms: u64, _reporter: &mut dyn Reporter) -> io::Result<()> {
        Ok(())
    }

    fn finish(&mut self, _complete: bool, _reporter: &mut dyn Reporter) -> io::Result<Option<SinkReport>> {
        Ok(None)
    }
}
