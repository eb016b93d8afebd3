//! A small kind of weather as a kernel: an ensemble of shallow seas whose starts differ a little. A task computes a
//! member, and the sink computes the mean and the spread of all members.
//!
//! # Layout
//! `options` reads the options into `params`. `start` makes a member's first state of numbers that `random` draws, and
//! `model` moves it on, with `flux`. `plan` describes an ensemble before it is computed. `sink` writes the results of
//! `statistics`, in `colours`.

mod colours;
mod flux;
mod model;
mod options;
pub mod params;
mod plan;
mod random;
mod sink;
mod start;
mod statistics;

use crate::simd::Simd;
use crate::{Cancel, Compute, ComputeError, Kernel, OptionError, OptionSpec, OutputSpec, Plan, Request};
use model::Model;
use params::Params;
use plan::Ensemble;

/// Steps between looks at whether there is still water.
const STEPS_PER_LOOK: u32 = 64;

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

    fn plan(&self, request: &Request) -> Result<Box<dyn Plan>, OptionError> {
        Ok(Box::new(Ensemble { params: options::params(request)? }))
    }

    fn load(&self, params: &[u8]) -> Result<Box<dyn Compute>, ComputeError> {
        Ok(Box::new(Members { params: Params::decode(params)?, simd: Simd::chosen() }))
    }
}

/// An ensemble whose members can be computed here.
#[derive(Debug)]
struct Members {
    params: Params,
    simd: Simd,
}

impl Compute for Members {
    fn compute(&self, task: u32, cancel: &Cancel) -> Result<Vec<u8>, ComputeError> {
        let tasks = self.params.members;
        if task >= tasks {
            return Err(ComputeError::NoSuchTask { task, tasks });
        }
        let mut model = Model::new(&self.params, task, cancel)?;
        for step in 0..self.params.steps {
            model.step(step, self.simd, cancel)?;
            if (step + 1).is_multiple_of(STEPS_PER_LOOK) {
                check(&model, task, step + 1)?;
            }
        }
        check(&model, task, self.params.steps)?;
        Ok(model.into_depths().into_iter().flat_map(f64::to_le_bytes).collect())
    }
}

/// Checks that this is still a sea: all depths are positive numbers.
fn check(model: &Model, member: u32, steps: u32) -> Result<(), ComputeError> {
    if model.is_sound() {
        return Ok(());
    }
    let reason = format!(
        "member {member} became unstable after {steps} steps (the water depth in a cell is no longer a positive \
         number); use a smaller --perturb"
    );
    Err(ComputeError::NoResult { reason })
}

#[cfg(test)]
mod tests;
