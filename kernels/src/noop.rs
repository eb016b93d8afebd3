//! The `noop` kernel: empty tasks for measuring scheduling overhead.

use std::io;

use crate::decode::ParamsError;
use crate::option_parser::{option_error, parse_number, parse_option};
use crate::{
    CancelFlag, Compute, ComputeError, Kernel, KernelPlan, OptionError, OptionSpec, OutputFactory, OutputSpec,
    PlanRequest, ResultReader, ResultSink, SinkReport,
};

const TASKS_OPTION: &str = "tasks";
const DEFAULT_TASK_COUNT: u32 = 100_000;

/// The kernel whose tasks do nothing.
#[derive(Debug, Clone, Copy)]
pub struct Noop;

/// A set of empty tasks. There is nothing to compute or write, so this one type implements [`KernelPlan`], [`Compute`]
/// and [`ResultSink`].
#[derive(Debug, Clone, Copy)]
struct NoopTasks {
    task_count: u32,
}

impl Kernel for Noop {
    fn name(&self) -> &'static str {
        "noop"
    }

    fn about(&self) -> &'static str {
        "Run empty tasks to measure scheduling overhead"
    }

    fn examples(&self) -> &'static str {
        "titan run noop\n    Run 100,000 tasks locally; the last line shows tasks per second\n\
         titan run noop --tasks 1000000 -S alpha,beta\n    Run one million tasks on two hosts"
    }

    fn options(&self) -> &'static [OptionSpec] {
        &[OptionSpec {
            name: TASKS_OPTION,
            value_name: "N",
            default: Some("100000"),
            help: "Number of tasks, from 1 to 100000000",
            choices: &[],
        }]
    }

    fn outputs(&self) -> &'static [OutputSpec] {
        &[]
    }

    fn plan(&self, request: &PlanRequest) -> Result<Box<dyn KernelPlan>, OptionError> {
        let hint = "expected an integer from 1 to 100000000";
        let task_count = parse_option(request, TASKS_OPTION, parse_number, hint)?.unwrap_or(DEFAULT_TASK_COUNT);
        if (1..=100_000_000).contains(&task_count) {
            Ok(Box::new(NoopTasks { task_count }))
        } else {
            Err(option_error(TASKS_OPTION, format!("{task_count} is out of range"), hint))
        }
    }

    fn load(&self, params: &[u8]) -> Result<Box<dyn Compute>, ComputeError> {
        let encoded_count =
            params.try_into().map_err(|_| ParamsError::WrongLength { expected: 4, actual: params.len() })?;
        Ok(Box::new(NoopTasks { task_count: u32::from_le_bytes(encoded_count) }))
    }
}

impl KernelPlan for NoopTasks {
    fn params(&self) -> Vec<u8> {
        self.task_count.to_le_bytes().to_vec()
    }

    fn task_count(&self) -> u32 {
        self.task_count
    }

    fn describe_task(&self, task: u32) -> String {
        format!("{task}\tno-op")
    }

    fn result_bytes(&self, _task: u32) -> u64 {
        0
    }

    fn task_memory_bytes(&self) -> u64 {
        0
    }

    fn smaller_tasks_hint(&self) -> &'static str {
        "noop tasks cannot be made smaller"
    }

    fn smaller_batch_hint(&self) -> &'static str {
        "use a smaller --tasks"
    }

    fn output_bytes(&self) -> Vec<(&'static str, u64)> {
        Vec::new()
    }

    fn create_sink(&self, _outputs: Box<dyn OutputFactory>) -> io::Result<Box<dyn ResultSink>> {
        Ok(Box::new(*self))
    }
}

impl Compute for NoopTasks {
    fn compute(&self, task: u32, _cancel: &CancelFlag) -> Result<Vec<u8>, ComputeError> {
        if task < self.task_count {
            Ok(Vec::new())
        } else {
            Err(ComputeError::NoSuchTask { task, task_count: self.task_count })
        }
    }
}

impl ResultSink for NoopTasks {
    fn on_completed(&mut self, _task: u32, _results: &dyn ResultReader) -> io::Result<()> {
        Ok(())
    }

    fn on_missing(&mut self, _task: u32, _results: &dyn ResultReader) -> io::Result<()> {
        Ok(())
    }

    fn finish(self: Box<Self>) -> io::Result<SinkReport> {
        Ok(SinkReport::default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan_tasks(task_count: &str) -> Result<Box<dyn KernelPlan>, OptionError> {
        Noop.plan(&crate::option_parser::test_request(&[(TASKS_OPTION, task_count)], &[]))
    }

    #[test]
    fn plans_requested_number_of_empty_tasks() {
        let plan = plan_tasks("3").unwrap();
        let tasks = Noop.load(&plan.params()).unwrap();
        let results: Vec<_> = (0..4).map(|task| tasks.compute(task, &CancelFlag::default())).collect();
        assert_eq!((plan.task_count(), &results[..3]), (3, &[Ok(vec![]), Ok(vec![]), Ok(vec![])][..]));
        assert_eq!(results[3], Err(ComputeError::NoSuchTask { task: 3, task_count: 3 }));
    }

    #[test]
    fn rejects_invalid_task_counts_and_params() {
        for task_count in ["0", "-1", "many", "100000001"] {
            assert_eq!(
                plan_tasks(task_count).err().map(|error| error.option),
                Some(TASKS_OPTION.to_owned()),
                "{task_count}"
            );
        }
        assert!(Noop.load(b"abc").is_err());
    }
}
