//! A kernel's sink that writes no output, for the preview of the image that a batch renders.

use std::io::{self, Write};

use kernels::{OutputFactory, ResultSink};
use titan_spec::batch::{Batch, RunSpec};

use crate::tasks::spec::plan_kernel_run;

struct NoOutputs;

impl OutputFactory for NoOutputs {
    fn create(&mut self, _output: &str, _file_name: Option<&str>) -> io::Result<Box<dyn Write + Send>> {
        Ok(Box::new(io::sink()))
    }
}

/// Returns a sink for [`ResultSink::preview`], or `None` unless the batch is one run of a kernel.
pub fn preview_sink(batch: &Batch) -> Option<Box<dyn ResultSink>> {
    let RunSpec::Kernel(run) = &batch.jobs.first()?.run else { return None };
    plan_kernel_run(run).ok()?.create_sink(Box::new(NoOutputs)).ok()
}
