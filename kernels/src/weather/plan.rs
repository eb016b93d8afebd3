//! The weather kernel's plan: one task per simulation (ensemble member), with estimates of memory and disk usage.

use std::io;

use super::options::OUTPUT_DIR_OPTION;
use super::params::{DEPTH_BYTES, WeatherParams};
use super::sink::EnsembleSink;
use crate::raster::npy::{self, ElementType};
use crate::raster::png;
use crate::{KernelPlan, OutputFactory, ResultSink};

/// Number of arrays in the model: depth and two momentum components. Each is as large as a task's result.
const FIELD_COUNT: u64 = 3;

/// An upper bound on the size of the model's scratch buffers, in grid rows.
const SCRATCH_ROWS: u64 = 32;

/// Allowance for a task's other memory, such as the stack and the waves of the initial state.
const OVERHEAD_BYTES: u64 = 512 * 1024;

pub(super) struct EnsemblePlan {
    pub(super) params: WeatherParams,
}

impl KernelPlan for EnsemblePlan {
    fn params(&self) -> Vec<u8> {
        self.params.encode()
    }

    fn task_count(&self) -> u32 {
        self.params.member_count
    }

    fn describe_task(&self, task: u32) -> String {
        let WeatherParams { grid, step_count, .. } = self.params;
        format!("{task}\tmember {task}\t{grid} cells, {step_count} steps")
    }

    fn result_bytes(&self, _task: u32) -> u64 {
        self.params.result_bytes()
    }

    fn task_memory_bytes(&self) -> u64 {
        let row_bytes = u64::from(self.params.grid.width) * DEPTH_BYTES;
        // The model's arrays, plus one more for the result.
        (FIELD_COUNT + 1) * self.params.result_bytes() + SCRATCH_ROWS * row_bytes + OVERHEAD_BYTES
    }

    fn smaller_tasks_hint(&self) -> &'static str {
        "use a smaller --grid"
    }

    fn smaller_batch_hint(&self) -> &'static str {
        "use fewer --members or a smaller --grid"
    }

    fn output_bytes(&self) -> Vec<(&'static str, u64)> {
        let grid = self.params.grid;
        // One PNG and one `.npy` file for the mean, and the same for the standard deviation.
        vec![(OUTPUT_DIR_OPTION, 2 * (png::max_file_bytes(grid) + npy::file_bytes(ElementType::F64, grid)))]
    }

    fn create_sink(&self, outputs: Box<dyn OutputFactory>) -> io::Result<Box<dyn ResultSink>> {
        Ok(Box::new(EnsembleSink::new(&self.params, outputs)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::weather::params::tests::small_params;

    #[test]
    fn describes_task_as_ensemble_member() {
        assert_eq!(EnsemblePlan { params: small_params() }.describe_task(2), "2\tmember 2\t24x16 cells, 20 steps");
    }

    #[test]
    fn result_has_one_value_per_cell() {
        let plan = EnsemblePlan { params: small_params() };
        assert_eq!(plan.result_bytes(0), 24 * 16 * 8);
        assert!(plan.task_memory_bytes() > 4 * plan.result_bytes(0));
        assert_eq!(plan.task_count(), 3);
    }
}
