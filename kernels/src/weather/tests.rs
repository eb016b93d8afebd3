//! Tests of the simulation's physical invariants and determinism.

use params::tests::small_params;

use super::*;
use crate::raster::Size;

/// Simulates one ensemble member and returns its final depths.
fn simulate(params: &WeatherParams, member: u32) -> Vec<f64> {
    simulate_with_simd(Simd::selected(), params, member)
}

fn simulate_with_simd(simd: Simd, params: &WeatherParams, member: u32) -> Vec<f64> {
    let result = EnsembleSimulator { params: params.clone(), simd }.compute(member, &CancelFlag::default()).unwrap();
    assert_eq!(result.len() as u64, params.result_bytes());
    result.as_chunks().0.iter().map(|bytes| f64::from_le_bytes(*bytes)).collect()
}

/// Sums the depths with Neumaier's compensated summation, so that rounding in the sum does not look like a loss of
/// mass.
fn total_mass(depths: &[f64]) -> f64 {
    let mut sum = 0.0f64;
    let mut compensation = 0.0;
    for &depth in depths {
        let next_sum = sum + depth;
        compensation += if sum.abs() >= depth.abs() { (sum - next_sum) + depth } else { (depth - next_sum) + sum };
        sum = next_sum;
    }
    sum + compensation
}

fn to_bits(depths: &[f64]) -> Vec<u64> {
    depths.iter().map(|depth| depth.to_bits()).collect()
}

#[test]
fn conserves_mass_over_1000_steps() {
    for (grid, max_perturbation) in [(Size::new(32, 32), 0.01), (Size::new(40, 24), 0.5), (Size::new(8, 31), 0.0)] {
        let params = WeatherParams { grid, step_count: 1000, max_perturbation, ..small_params() };
        let initial_mass = total_mass(&simulate(&WeatherParams { step_count: 0, ..params.clone() }, 1));
        let final_mass = total_mass(&simulate(&params, 1));
        assert!(
            ((final_mass - initial_mass) / initial_mass).abs() < 1e-12,
            "{initial_mass} became {final_mass} on {grid:?}"
        );
    }
}

#[test]
fn output_is_deterministic_and_matches_golden_checksum() {
    let depths = simulate(&small_params(), 1);
    assert_eq!(to_bits(&depths), to_bits(&simulate(&small_params(), 1)));
    let bytes: Vec<u8> = depths.iter().flat_map(|depth| depth.to_le_bytes()).collect();
    assert_eq!(crc32fast::hash(&bytes), 2_434_592_659);
}

#[test]
fn output_is_identical_across_instruction_sets() {
    for grid in [Size::new(24, 16), Size::new(33, 9), Size::new(8, 8)] {
        let params = WeatherParams { grid, ..small_params() };
        let portable_bits = to_bits(&simulate_with_simd(Simd::Portable, &params, 0));
        for simd in Simd::available() {
            assert_eq!(to_bits(&simulate_with_simd(simd, &params, 0)), portable_bits, "{}", simd.name());
        }
    }
}

#[test]
fn different_members_and_seeds_yield_different_depths() {
    let first_member = simulate(&small_params(), 0);
    assert_ne!(first_member, simulate(&small_params(), 1));
    assert_ne!(first_member, simulate(&WeatherParams { seed: 8, ..small_params() }, 0));
}

#[test]
fn unperturbed_members_are_identical() {
    let params = WeatherParams { max_perturbation: 0.0, ..small_params() };
    assert_eq!(to_bits(&simulate(&params, 0)), to_bits(&simulate(&params, 2)));
}

/// Simulates `steps` time steps from the depths `initial_depth(column, row)`, and returns the final depths.
fn simulate_from_depths(params: &WeatherParams, initial_depth: impl Fn(usize, usize) -> f64, steps: u32) -> Vec<f64> {
    let mut model = ShallowWaterModel::new(params, 0, &CancelFlag::default()).unwrap();
    model.set_depths(initial_depth);
    for step in 0..steps {
        model.step(step, Simd::selected(), &CancelFlag::default()).unwrap();
    }
    model.into_depths()
}

#[test]
fn still_water_stays_still() {
    assert!(simulate_from_depths(&small_params(), |_, _| 1.0, 100).iter().all(|&depth| depth == 1.0));
}

#[test]
fn small_wave_matches_linear_theory_on_both_axes() {
    // Starting from rest, a cosine of wavenumber k has the relative amplitude (f² + k² cos ωt) / ω², where f is the
    // Coriolis parameter and ω² = f² + k² (Vallis, Atmospheric and Oceanic Fluid Dynamics, 2017, ch. 3).
    let params = WeatherParams { grid: Size::new(64, 64), ..small_params() };
    let k = 2.0 * std::f64::consts::PI;
    let f = model::CORIOLIS;
    let omega = (f * f + k * k).sqrt();
    let cosine_profile = |i: usize| (k * (i as f64 + 0.5) / 64.0).cos();
    for steps in [20, 57, 100] {
        let time = f64::from(steps) * model::time_step(&params);
        let expected = (f * f + k * k * (omega * time).cos()) / (omega * omega);
        let row_wave_depths = simulate_from_depths(&params, |column, _| 1.0 + 1e-4 * cosine_profile(column), steps);
        let column_wave_depths = simulate_from_depths(&params, |_, row| 1.0 + 1e-4 * cosine_profile(row), steps);
        // One cell's contribution to the relative amplitude. The divisor is the initial amplitude, times the sum of the
        // squared profile along one line (32), times the number of lines (64).
        let projection = |depth: f64, i: usize| (depth - 1.0) * cosine_profile(i) / (1e-4 * 32.0 * 64.0);
        let row_amplitude: f64 =
            row_wave_depths.iter().enumerate().map(|(cell, &depth)| projection(depth, cell % 64)).sum();
        let column_amplitude: f64 =
            column_wave_depths.iter().enumerate().map(|(cell, &depth)| projection(depth, cell / 64)).sum();
        assert!((row_amplitude - expected).abs() < 0.02, "expected {expected}, got {row_amplitude} at step {steps}");
        assert!(
            (column_amplitude - expected).abs() < 0.02,
            "expected {expected}, got {column_amplitude} at step {steps}"
        );
    }
}

#[test]
fn waves_persist_without_growing() {
    let grid = Size::new(64, 64);
    let initial_depths = simulate(&WeatherParams { step_count: 0, grid, ..small_params() }, 0);
    let final_depths = simulate(&WeatherParams { step_count: 400, grid, ..small_params() }, 0);
    let min_and_max =
        |depths: &[f64]| depths.iter().fold((f64::MAX, 0.0f64), |(min, max), &depth| (min.min(depth), max.max(depth)));
    let (_, initial_max) = min_and_max(&initial_depths);
    let (min, max) = min_and_max(&final_depths);
    assert!(max < initial_max && min > 0.5 && max - min > 0.01, "{min} to {max}");
}

#[test]
fn maximum_perturbation_remains_stable() {
    for seed in 0..20 {
        let params =
            WeatherParams { grid: Size::new(48, 32), step_count: 300, seed, max_perturbation: 1.0, ..small_params() };
        for member in 0..3 {
            assert!(simulate(&params, member).iter().all(|&depth| depth > 0.0));
        }
    }
}

#[test]
fn unstable_simulation_reports_error() {
    let mut model = ShallowWaterModel::new(&small_params(), 0, &CancelFlag::default()).unwrap();
    assert_eq!(check_stability(&model, 2, 7), Ok(()));
    model.set_depths(|column, _| if column == 3 { f64::NAN } else { 1.0 });
    model.step(0, Simd::selected(), &CancelFlag::default()).unwrap();
    let error = check_stability(&model, 2, 7).unwrap_err().to_string();
    assert_eq!(
        error,
        "member 2 became unstable after 7 steps (the water depth in a cell is no longer a positive number); use a \
         smaller --perturb"
    );
}

#[test]
fn fails_on_cancellation_or_out_of_range_task() {
    let cancel = CancelFlag::default();
    let simulator = EnsembleSimulator { params: small_params(), simd: Simd::selected() };
    cancel.set();
    assert_eq!(simulator.compute(0, &cancel), Err(ComputeError::Cancelled));
    assert_eq!(simulator.compute(3, &cancel), Err(ComputeError::NoSuchTask { task: 3, task_count: 3 }));
}
