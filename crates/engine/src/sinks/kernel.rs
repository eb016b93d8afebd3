//! The sink of a kernel whose tasks produce one combined output.

use std::io;

use kernels::SinkReport;
use titan_manager::{Lifecycle, TaskEnd};
use titan_store::spool::Reader;

use super::{JobSink, Reporter};

/// Hands results to the kernel's own sink.
pub(crate) struct KernelSink {
    sink: Option<Box<dyn kernels::Sink>>,
    results: Reader,
    /// Tasks that were cancelled with the whole batch. A resume runs them, so a stream must not get placeholders for them.
    gaps: Vec<u32>,
}

impl KernelSink {
    pub(crate) fn new(sink: Box<dyn kernels::Sink>, results: Reader) -> Self {
        Self { sink: Some(sink), results, gaps: Vec::new() }
    }
}

impl JobSink for KernelSink {
    fn ended(&mut self, end: TaskEnd, _at_ms: u64, reporter: &mut dyn Reporter) -> io::Result<()> {
        let Some(sink) = &mut self.sink else { return Ok(()) };
        if let Some(most) = reporter.room_for_picture().filter(|_| end.state == Lifecycle::Completed)
            // A picture that can't be shown is no reason to end the batch.
            && let Ok(Some(piece)) = sink.preview(end.task.index, &self.results, most)
        {
            reporter.show(piece);
        }
        match end.state {
            Lifecycle::Completed => sink.completed(end.task.index, &self.results),
            Lifecycle::Cancelled if end.reason.is_none() => {
                self.gaps.push(end.task.index);
                Ok(())
            }
            _ => sink.missing(end.task.index, &self.results),
        }
    }

    fn finish(&mut self, complete: bool, _reporter: &mut dyn Reporter) -> io::Result<Option<SinkReport>> {
        let Some(mut sink) = self.sink.take().filter(|_| complete) else { return Ok(None) };
        self.gaps.iter().try_for_each(|task| sink.missing(*task, &self.results))?;
        sink.finish().map(Some)
    }
}
