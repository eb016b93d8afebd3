//! Tasks that do nothing, to measure the cost of a task itself.

use std::io;

use crate::decode::ParamsError;
use crate::typed::{given, number, refused};
use crate::{
    Cancel, Compute, ComputeError, Kernel, OptionError, OptionSpec, OutputSpec, Outputs, Plan, Request, Results, Sink,
    SinkReport,
};

/// Name of the option for the number of tasks, and that number without the option.
const TASKS: &str = "tasks";
const DEFAULT_TASKS: u32 = 100_000;

/// The kernel whose tasks do nothing.
#[derive(Debug, Clone, Copy)]
pub struct Noop;

/// A number of such tasks. It serves as the plan, as the computation on a host, and as the sink.
#[derive(Debug, Clone, Copy)]
struct Nothing {
    tasks: u32,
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
            name: TASKS,
            value: "N",
            default: Some("100000"),
            help: "Number of tasks, from 1 to 100000000",
            choices: &[],
        }]
    }

    fn outputs(&self) -> &'static [OutputSpec] {
        &[]
    }

    fn plan(&self, request: &Request) -> Result<Box<dyn Plan>, OptionError> {
        let hint = "expected an integer from 1 to 100000000";
        let tasks = given(request, TASKS, number, hint)?.unwrap_or(DEFAULT_TASKS);
        match (1..=100_000_000).contains(&tasks) {
            true => Ok(Box::new(Nothing { tasks })),
            false => Err(refused(TASKS, format!("{tasks} is out of range"), hint)),
        }
    }

    fn load(&self, params: &[u8]) -> Result<Box<dyn Compute>, ComputeError> {
        let tasks = params.try_into().map_err(|_| ParamsError::WrongLength { expected: 4, actual: params.len() })?;
        Ok(Box::new(Nothing { tasks: u32::from_le_bytes(tasks) }))
    }
}

impl Plan for Nothing {
    fn params(&self) -> Vec<u8> {
        self.tasks.to_le_bytes().to_vec()
    }

    fn tasks(&self) -> u32 {
        self.tasks
    }

    fn describe(&self, task: u32) -> String {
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

    fn sink(&self, _outputs: Box<dyn Outputs>) -> io::Result<Box<dyn Sink>> {
        Ok(Box::new(*self))
    }
}

impl Compute for Nothing {
    fn compute(&self, task: u32, _cancel: &Cancel) -> Result<Vec<u8>, ComputeError> {
        match task < self.tasks {
            true => Ok(Vec::new()),
            false => Err(ComputeError::NoSuchTask { task, tasks: self.tasks }),
        }
    }
}

impl Sink for Nothing {
    fn completed(&mut self, _task: u32, _results: &dyn Results) -> io::Result<()> {
        Ok(())
    }

    fn missing(&mut self, _task: u32, _results: &dyn Results) -> io::Result<()> {
        Ok(())
    }

    fn finish(self: Box<Self>) -> io::Result<SinkReport> {
        Ok(SinkReport::default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn planned(tasks: &str) -> Result<Box<dyn Plan>, OptionError> {
        Noop.plan(&crate::typed::request(&[(TASKS, tasks)], &[]))
    }

    #[test]
    fn tasks_do_nothing_and_are_as_many_as_asked_for() {
        let plan = planned("3").unwrap();
        let compute = Noop.load(&plan.params()).unwrap();
        let done: Vec<_> = (0..4).map(|task| compute.compute(task, &Cancel::default())).collect();
        assert_eq!((plan.tasks(), &done[..3]), (3, &[Ok(vec![]), Ok(vec![]), Ok(vec![])][..]));
        assert_eq!(done[3], Err(ComputeError::NoSuchTask { task: 3, tasks: 3 }));
    }

    #[test]
    fn other_numbers_and_parameters_are_refused() {
        for tasks in ["0", "-1", "many", "100000001"] {
            assert_eq!(planned(tasks).err().map(|error| error.option), Some(TASKS.to_owned()), "{tasks}");
        }
        assert!(Noop.load(b"abc").is_err());
    }
}
