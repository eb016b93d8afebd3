//! Generates the initial state of an ensemble member (one of several simulations): water at rest, with a few bumps that
//! all members share and a few long waves that differ between members.
//!
//! Bumps and waves are piecewise polynomials with random coefficients. This avoids `sin`, whose results vary between
//! platforms.

use super::params::WeatherParams;
use super::rng::StreamRng;
use crate::CancelFlag;
use crate::raster::Size;

const BUMP_COUNT: usize = 3;

/// Maximum combined height of all bumps above the mean depth, which is 1.
pub(super) const MAX_TOTAL_BUMP_HEIGHT: f64 = 0.5;

/// Minimum and maximum radius of a bump, as a fraction of the domain's shorter side.
const BUMP_RADIUS_RANGE: (f64, f64) = (0.12, 0.25);

/// Number of waves in each member's perturbation.
const WAVE_COUNT: usize = 5;

/// Maximum number of crests of a wave along each axis.
const MAX_CRESTS: u32 = 3;

/// Maximum combined height of all waves with `--perturb 1`. It is less than the mean depth, so that no cell starts dry.
pub(super) const MAX_TOTAL_WAVE_HEIGHT: f64 = 0.9;

/// The random stream for the bumps, which all members share. Member `n` uses stream `n + 1` for its waves.
const SHARED_STREAM: u64 = 0;

/// Returns the side length of a cell, in units where the domain's shorter side is 1.
pub(super) fn cell_size(grid: Size) -> f64 {
    1.0 / f64::from(grid.width.min(grid.height))
}

/// Returns a member's initial depths in row-major order, or `None` if cancelled.
pub(super) fn depths(params: &WeatherParams, member: u32, cancel: &CancelFlag) -> Option<Vec<f64>> {
    let bumps = generate_bumps(params);
    let waves = generate_waves(params, member);
    let Size { width: columns, height: rows } = params.grid;
    let dx = cell_size(params.grid);
    let cell_center = |i: u32| (f64::from(i) + 0.5) * dx;
    let mut depths = Vec::with_capacity(params.cell_count() as usize);
    for row in 0..rows {
        if cancel.is_set() {
            return None;
        }
        depths.extend((0..columns).map(|column| {
            let bump_height: f64 = bumps.iter().map(|bump| bump.height_at(cell_center(column), cell_center(row))).sum();
            let wave_height: f64 =
                waves.iter().map(|wave| wave.x_profile[column as usize] * wave.y_profile[row as usize]).sum();
            1.0 + bump_height + wave_height
        }));
    }
    Some(depths)
}

/// A circular mound of water.
struct Bump {
    center: (f64, f64),
    /// Width and height of the simulated domain, whose edges wrap around.
    domain_size: (f64, f64),
    radius: f64,
    height: f64,
}

impl Bump {
    /// Returns the height at `(x, y)`. At distance d within the radius r, the profile is (1 - d²/r²)³, which has a
    /// continuous second derivative at the rim.
    fn height_at(&self, x: f64, y: f64) -> f64 {
        let dx = periodic_distance(x - self.center.0, self.domain_size.0);
        let dy = periodic_distance(y - self.center.1, self.domain_size.1);
        let falloff = 1.0 - (dx * dx + dy * dy) / (self.radius * self.radius);
        if falloff > 0.0 { self.height * (falloff * falloff * falloff) } else { 0.0 }
    }
}

/// Returns the shortest distance along an axis that wraps around after `period`.
fn periodic_distance(offset: f64, period: f64) -> f64 {
    let distance = offset.abs();
    if distance > period - distance { period - distance } else { distance }
}

fn generate_bumps(params: &WeatherParams) -> Vec<Bump> {
    let mut rng = StreamRng::new(params.seed, SHARED_STREAM);
    let dx = cell_size(params.grid);
    let domain_size = (f64::from(params.grid.width) * dx, f64::from(params.grid.height) * dx);
    let max_height = MAX_TOTAL_BUMP_HEIGHT / BUMP_COUNT as f64;
    let mut random_bump = |_| Bump {
        center: (rng.next_in_range(0.0, domain_size.0), rng.next_in_range(0.0, domain_size.1)),
        domain_size,
        radius: rng.next_in_range(BUMP_RADIUS_RANGE.0, BUMP_RADIUS_RANGE.1),
        height: rng.next_in_range(0.5 * max_height, max_height),
    };
    (0..BUMP_COUNT).map(&mut random_bump).collect()
}

/// A standing wave. Its height at a cell is `x_profile[column] * y_profile[row]`.
struct StandingWave {
    x_profile: Vec<f64>,
    y_profile: Vec<f64>,
}

fn generate_waves(params: &WeatherParams, member: u32) -> Vec<StandingWave> {
    let mut rng = StreamRng::new(params.seed, SHARED_STREAM + 1 + u64::from(member));
    let max_height = params.max_perturbation * MAX_TOTAL_WAVE_HEIGHT / WAVE_COUNT as f64;
    let mut random_wave = |_| {
        let height = rng.next_in_range(-max_height, max_height);
        let mut random_profile = |cell_count: u32, height: f64| {
            let crest_count = f64::from(rng.next_from_one_to(MAX_CRESTS));
            let phase = rng.next_f64();
            let sample =
                |i: u32| height * parabolic_sine(crest_count * ((f64::from(i) + 0.5) / f64::from(cell_count)) + phase);
            (0..cell_count).map(sample).collect()
        };
        StandingWave {
            x_profile: random_profile(params.grid.width, height),
            y_profile: random_profile(params.grid.height, 1.0),
        }
    };
    (0..WAVE_COUNT).map(&mut random_wave).collect()
}

/// Approximates sin(2πx) with two parabolas. The curve has period 1, amplitude 1, zero mean and a continuous slope.
fn parabolic_sine(x: f64) -> f64 {
    let x = x - x.floor();
    if x < 0.5 { 16.0 * x * (0.5 - x) } else { 16.0 * (x - 0.5) * (x - 1.0) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::weather::params::tests::small_params;

    fn initial_depths(params: &WeatherParams, member: u32) -> Vec<f64> {
        depths(params, member, &CancelFlag::default()).unwrap()
    }

    #[test]
    fn parabolic_sine_matches_sine_at_zeros_and_extrema() {
        assert_eq!([0.0, 0.25, 0.5, 0.75, 1.0, -0.25].map(parabolic_sine), [0.0, 1.0, 0.0, -1.0, 0.0, -1.0]);
        let values: Vec<f64> = (0..1000).map(|i| parabolic_sine(f64::from(i) / 1000.0)).collect();
        assert!(values.iter().sum::<f64>().abs() < 1e-9);
    }

    #[test]
    fn bump_peaks_at_center_and_wraps_around_boundary() {
        let bump = Bump { center: (0.05, 0.5), domain_size: (2.0, 1.0), radius: 0.2, height: 0.3 };
        assert_eq!(bump.height_at(0.05, 0.5), 0.3);
        assert!(bump.height_at(1.95, 0.5) > 0.0);
        assert_eq!(bump.height_at(0.3, 0.5), 0.0);
    }

    #[test]
    fn perturbation_stays_within_requested_amplitude() {
        for max_perturbation in [1e-6, 0.01, 1.0] {
            let params = WeatherParams { max_perturbation, ..small_params() };
            let unperturbed_depths = initial_depths(&WeatherParams { max_perturbation: 0.0, ..small_params() }, 0);
            for member in 0..20 {
                let member_depths = initial_depths(&params, member);
                let max_difference =
                    member_depths.iter().zip(&unperturbed_depths).map(|(a, b)| (a - b).abs()).fold(0.0, f64::max);
                assert!(
                    max_difference > max_perturbation / 100.0 && max_difference <= max_perturbation,
                    "{max_difference} of {max_perturbation}"
                );
                assert!(
                    member_depths
                        .iter()
                        .all(|&depth| depth > 0.0 && depth < 1.0 + MAX_TOTAL_BUMP_HEIGHT + max_perturbation)
                );
            }
        }
    }

    #[test]
    fn state_varies_by_seed_and_by_member_if_perturbed() {
        let params = small_params();
        assert_ne!(initial_depths(&params, 0), initial_depths(&params, 1));
        assert_ne!(initial_depths(&params, 0), initial_depths(&WeatherParams { seed: 8, ..small_params() }, 0));
        let unperturbed_params = WeatherParams { max_perturbation: 0.0, ..small_params() };
        assert_eq!(initial_depths(&unperturbed_params, 0), initial_depths(&unperturbed_params, 1));
    }
}
