//! The `weather` kernel: an ensemble of shallow-water simulations with slightly different initial states.
//!
//! Each task runs one simulation, which is called an ensemble member. The results are then combined into the mean and
//! the spread (standard deviation) across members.
//!
//! # Layout
//! - `options` parses the command-line options into [`params`], and `plan` describes the resulting tasks.
//! - `initial_state` generates a member's initial state from the random numbers of `rng`.
//! - `model` advances the state in time, using the numerical fluxes from `flux`.
//! - `sink` combines the members' results with `statistics`, and renders images of them with `colormap`.

mod colormap;
mod flux;
mod initial_state;
mod model;
mod options;
pub mod params;
mod plan;
mod rng;
mod sink;
mod statistics;

use crate::simd::Simd;
use crate::{CancelFlag, Compute, ComputeError, Kernel, KernelPlan, OptionError, OptionSpec, OutputSpec, PlanRequest};
use model::ShallowWaterModel;
use params::WeatherParams;
use plan::EnsemblePlan;

const STEPS_PER_STABILITY_CHECK: u32 = 64;

/// The weather kernel.
#[derive(Debug, Clone, Copy)]
pub struct Weather;

impl Kernel for Weather {
    fn name(&self) -> &'static str {
        "weather"
    }

    fn about(&self) -> &'static str {
        "Simulate a shallow-water ensemble and compute its mean and spread"
    }

    fn examples(&self) -> &'static str {
        "titan run weather\n    Simulate 20 members on 256x256 cells for 1000 steps; write four files to weather/\n\
         titan run weather --members 100 --seed 7 --perturb 0.05 -o ensemble\n\
         \x20   Use more members, a different initial state and larger perturbations\n\
         titan run weather --grid 512x256 --steps 3000 -o wide\n    Simulate a domain with a 2:1 aspect ratio"
    }

    fn options(&self) -> &'static [OptionSpec] {
        options::OPTIONS
    }

    fn outputs(&self) -> &'static [OutputSpec] {
        options::OUTPUTS
    }

    fn plan(&self, request: &PlanRequest) -> Result<Box<dyn KernelPlan>, OptionError> {
        Ok(Box::new(EnsemblePlan { params: options::parse_params(request)? }))
    }

    fn load(&self, params: &[u8]) -> Result<Box<dyn Compute>, ComputeError> {
        Ok(Box::new(EnsembleSimulator { params: WeatherParams::decode(params)?, simd: Simd::selected() }))
    }
}

/// Simulates ensemble members on a host.
#[derive(Debug)]
struct EnsembleSimulator {
    params: WeatherParams,
    simd: Simd,
}

impl Compute for EnsembleSimulator {
    fn compute(&self, task: u32, cancel: &CancelFlag) -> Result<Vec<u8>, ComputeError> {
        let task_count = self.params.member_count;
        if task >= task_count {
            return Err(ComputeError::NoSuchTask { task, task_count });
        }
        let mut model = ShallowWaterModel::new(&self.params, task, cancel)?;
        for step in 0..self.params.step_count {
            model.step(step, self.simd, cancel)?;
            if (step + 1).is_multiple_of(STEPS_PER_STABILITY_CHECK) {
                check_stability(&model, task, step + 1)?;
            }
        }
        check_stability(&model, task, self.params.step_count)?;
        Ok(model.into_depths().into_iter().flat_map(f64::to_le_bytes).collect())
    }
}

/// Fails if the simulation has become unstable: some depth is no longer finite and positive.
fn check_stability(model: &ShallowWaterModel, member: u32, completed_steps: u32) -> Result<(), ComputeError> {
    if model.is_stable() {
        return Ok(());
    }
    let reason = format!(
        "member {member} became unstable after {completed_steps} steps (the water depth in a cell is no longer a \
         positive number); use a smaller --perturb"
    );
    Err(ComputeError::NoResult { reason })
}

#[cfg(test)]
mod tests;
