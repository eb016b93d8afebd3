//! Runs a kernel in memory, without hosts, agents or files on disk.
//!
//! A kernel's *plan* lists its tasks, its [`Compute`] computes them, and its *sink* assembles their results into output
//! files.

use kernels::{CancelFlag, Compute, KernelPlan, OutputFactory, PlanRequest, ResultReader, SinkReport};
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::sync::{Arc, Mutex};

/// File contents, keyed by output name and, for a directory output, file name.
pub(crate) type OutputFiles = BTreeMap<(String, Option<String>), Vec<u8>>;

/// An [`OutputFactory`] that stores files in memory.
#[derive(Clone, Default)]
struct MemoryOutputs(Arc<Mutex<OutputFiles>>);

/// A writer that appends to one file in [`MemoryOutputs`].
struct MemoryFile {
    key: (String, Option<String>),
    outputs: MemoryOutputs,
}

impl Write for MemoryFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.outputs.0.lock().unwrap().get_mut(&self.key).unwrap().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl OutputFactory for MemoryOutputs {
    fn create(&mut self, output: &str, file_name: Option<&str>) -> io::Result<Box<dyn Write + Send>> {
        let key = (output.to_owned(), file_name.map(str::to_owned));
        assert!(self.0.lock().unwrap().insert(key.clone(), Vec::new()).is_none(), "{key:?} is created twice");
        Ok(Box::new(MemoryFile { key, outputs: self.clone() }))
    }
}

/// The result of each task, or `None` if the task has not been computed.
struct MemoryResults(Vec<Option<Vec<u8>>>);

impl ResultReader for MemoryResults {
    fn read_at(&self, task: u32, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let result = self.0[task as usize].as_ref().ok_or(io::ErrorKind::NotFound)?;
        let remaining_bytes = result.get(offset as usize..).ok_or(io::ErrorKind::UnexpectedEof)?;
        buffer.copy_from_slice(remaining_bytes.get(..buffer.len()).ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }
}

/// Creates a kernel's plan for the given options and outputs.
pub(crate) fn create_plan(kernel: &str, options: &[(&str, &str)], outputs: &[&str]) -> Box<dyn KernelPlan> {
    let options = options.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect();
    let outputs = outputs.iter().map(|&name| name.to_owned()).collect();
    let request = PlanRequest { options, outputs, slots: 2 };
    kernels::find(kernel).unwrap().plan(&request).unwrap()
}

/// Loads the plan's parameters, as an agent does before it computes tasks.
pub(crate) fn load_compute(kernel: &str, plan: &dyn KernelPlan) -> Box<dyn Compute> {
    kernels::find(kernel).unwrap().load(&plan.params()).unwrap()
}

/// Computes the tasks of a plan, and returns the output files and the sink's report.
///
/// `task_at_position` sets the order in which the sink receives the tasks. Tasks for which `is_missing` returns `true`
/// are not computed, and are reported to the sink as missing.
pub(crate) fn run_plan(
    kernel: &str,
    plan: &dyn KernelPlan,
    task_at_position: impl Fn(u32) -> u32,
    is_missing: impl Fn(u32) -> bool,
) -> (OutputFiles, SinkReport) {
    let compute = load_compute(kernel, plan);
    let outputs = MemoryOutputs::default();
    let mut results = MemoryResults(vec![None; plan.task_count() as usize]);
    let mut sink = plan.create_sink(Box::new(outputs.clone())).unwrap();
    for task in (0..plan.task_count()).map(task_at_position) {
        if is_missing(task) {
            sink.on_missing(task, &results).unwrap();
            continue;
        }
        let result = compute.compute(task, &CancelFlag::default()).unwrap();
        assert!(result.len() as u64 <= plan.result_bytes(task));
        results.0[task as usize] = Some(result);
        sink.on_completed(task, &results).unwrap();
    }
    let report = sink.finish().unwrap();
    let files = outputs.0.lock().unwrap().clone();
    (files, report)
}

/// Asserts that task 0 can be cancelled while it runs. The `latency` benchmark measures how quickly it stops.
pub(crate) fn assert_can_be_cancelled(compute: &dyn Compute) {
    let cancel = CancelFlag::default();
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::scope(|scope| {
        scope.spawn(|| sender.send(compute.compute(0, &cancel)).unwrap());
        assert!(
            receiver.recv_timeout(std::time::Duration::from_millis(20)).is_err(),
            "the task finished before it was cancelled"
        );
        cancel.set();
        assert_eq!(receiver.recv().unwrap(), Err(kernels::ComputeError::Cancelled));
    });
}
