//! The sink (the receiver of results) for a kernel whose tasks produce one combined output.

use std::io;

use kernels::SinkReport;
use titan_manager::{TaskLifecycle, TaskOutcome};
use titan_store::spool::SpoolReader;

use super::{JobSink, ResultReporter};

/// Forwards results to the kernel's [`kernels::ResultSink`].
pub(crate) struct KernelSink {
    /// `None` after [`JobSink::finish`].
    result_sink: Option<Box<dyn kernels::ResultSink>>,
    results: SpoolReader,
    /// Tasks that were cancelled with the whole batch. They are not passed to the kernel as missing until the batch is
    /// complete: the kernel would write placeholder data for them, which cannot be taken back from a stream when a
    /// resume runs them again.
    interrupted_tasks: Vec<u32>,
}

impl KernelSink {
    pub(crate) fn new(sink: Box<dyn kernels::ResultSink>, results: SpoolReader) -> Self {
        Self { result_sink: Some(sink), results, interrupted_tasks: Vec::new() }
    }
}

impl JobSink for KernelSink {
    fn on_task_finished(
        &mut self,
        outcome: TaskOutcome,
        _at_ms: u64,
        reporter: &mut dyn ResultReporter,
    ) -> io::Result<()> {
        let Some(sink) = &mut self.result_sink else { return Ok(()) };
        if outcome.state == TaskLifecycle::Completed && let Some(max_size) = reporter.preview_size()
            // A failed preview must not abort the batch.
            && let Ok(Some(patch)) = sink.preview(outcome.task.index, &self.results, max_size)
        {
            reporter.show_preview(patch);
        }
        match outcome.state {
            TaskLifecycle::Completed => sink.on_completed(outcome.task.index, &self.results),
            TaskLifecycle::Cancelled if outcome.reason.is_none() => {
                self.interrupted_tasks.push(outcome.task.index);
                Ok(())
            }
            _ => sink.on_missing(outcome.task.index, &self.results),
        }
    }

    fn finish(&mut self, is_complete: bool, _reporter: &mut dyn ResultReporter) -> io::Result<Option<SinkReport>> {
        let Some(mut sink) = self.result_sink.take() else { return Ok(None) };
        if !is_complete {
            return Ok(None);
        }
        for task in &self.interrupted_tasks {
            sink.on_missing(*task, &self.results)?;
        }
        sink.finish().map(Some)
    }
}
