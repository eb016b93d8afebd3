//! Finds a minibrot (a small copy of the Mandelbrot set) near a point.
//!
//! A minibrot's *nucleus* is the value of c for which z returns to exactly 0 after some number of iterations, the
//! *period*. Iterating the given point yields candidate periods, and Newton's method then locates the nucleus.

use super::fixed_point::FixedPoint;
use super::orbit::{CANCEL_CHECK_ITERATIONS, PreciseOrbit};
use super::scaled_complex::ScaledComplex;
use super::{Decimal, SPACING_EXPONENT_RANGE, limbs_for_min_width, limbs_for_spacing};
use crate::kernel::{CancelFlag, Cancelled};

/// Search radii as fractions of the view's width, in the order in which they are tried.
const SEARCH_RADII: [f64; 5] = [1.0 / 16.0, 1.0 / 4.0, 1.0, 1.0 / 128.0, 1.0 / 1024.0];
/// Maximum number of candidate periods for each radius.
const MAX_CANDIDATE_PERIODS: usize = 4;
/// Maximum number of Newton steps that improve the accuracy by less than 8 bits. Near the root, each step gains about
/// 50 bits.
const MAX_SLOW_STEPS: u32 = 64;
/// The nucleus is located to within `2^-ACCURACY_BITS` times the minibrot's size.
const ACCURACY_BITS: i32 = 40;
/// Ratio of the returned view's width to the minibrot's size. The view shows the entire minibrot with a margin.
const VIEW_WIDTH_FACTOR: f64 = 8.0;

/// A small copy of the Mandelbrot set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Minibrot {
    /// The nucleus, in the format of `--center`.
    pub center: String,
    /// The width of a view that shows the entire minibrot, in the format of `--width`.
    pub width: String,
    /// The period of the nucleus.
    pub period: u32,
}

impl Minibrot {
    /// Finds the lowest-period minibrot near the center of a view.
    ///
    /// Returns `None` if the view is invalid or no minibrot with a period of at most `max_period` is found.
    ///
    /// # Errors
    /// Returns [`Cancelled`] if `cancel` is set.
    pub fn find_near(
        center: &str,
        width: &str,
        max_period: u32,
        cancel: &CancelFlag,
    ) -> Result<Option<Self>, Cancelled> {
        let Some((center, width)) = parse_view(center, width) else { return Ok(None) };
        for radius in SEARCH_RADII.map(|fraction| width.mul_parts(fraction, 0.0)) {
            let mut orbit = PreciseOrbit::new(&center);
            let mut candidate_count = 0;
            for period in 1..=max_period {
                advance_cancellable(&mut orbit, period, cancel)?;
                // Period 1 is the main cardioid, not a minibrot.
                if period > 1 && orbit.has_root_within(radius) {
                    if let Some(minibrot) = refine_nucleus(center.clone(), period, width, cancel)? {
                        return Ok(Some(minibrot));
                    }
                    candidate_count += 1;
                }
                if orbit.has_escaped() || candidate_count == MAX_CANDIDATE_PERIODS {
                    break;
                }
            }
        }
        Ok(None)
    }
}

fn parse_view(center: &str, width: &str) -> Option<([FixedPoint; 2], ScaledComplex)> {
    let width = Decimal::parse(width)?.to_fixed_point(limbs_for_min_width())?.to_scaled_complex();
    if !width.is_positive() || !SPACING_EXPONENT_RANGE.contains(&width.exponent()) {
        return None;
    }
    let (re, im) = center.split_once(',')?;
    let [re, im] =
        [re, im].map(|component| Decimal::parse(component.trim())?.to_fixed_point(limbs_for_spacing(&width)));
    Some(([re?, im?], width))
        .filter(|(center, _)| center.iter().all(|component| component.to_scaled_complex().max_norm() < 1e3))
}

/// Runs the iteration numbered `iteration`, and checks `cancel` once every [`CANCEL_CHECK_ITERATIONS`] iterations.
fn advance_cancellable(orbit: &mut PreciseOrbit, iteration: u32, cancel: &CancelFlag) -> Result<(), Cancelled> {
    orbit.advance();
    if iteration as usize % CANCEL_CHECK_ITERATIONS == 1 && cancel.is_set() { Err(Cancelled) } else { Ok(()) }
}

/// The value of z after one period, and its derivatives with respect to c and to z₁, the value after one iteration.
struct PeriodDerivatives {
    z: ScaledComplex,
    dz_dc: ScaledComplex,
    dz_dz1: ScaledComplex,
    /// Whether c lies in a cardioid (the body of a minibrot) rather than in a disk-shaped bulb. Meaningful only if c is
    /// a nucleus.
    is_cardioid: bool,
}

/// Iterates `c` for one period. Returns `None` if the orbit diverges or a derivative becomes 0.
fn compute_derivatives(
    c: &[FixedPoint; 2],
    period: u32,
    cancel: &CancelFlag,
) -> Result<Option<PeriodDerivatives>, Cancelled> {
    let mut orbit = PreciseOrbit::new(c);
    let mut dz_dz1 = ScaledComplex::ONE;
    let mut d2z_dc2 = ScaledComplex::ZERO;
    let mut d2z_dc_dz1 = ScaledComplex::ZERO;
    advance_cancellable(&mut orbit, 1, cancel)?;
    for iteration in 2..=period {
        let z = orbit.rounded_z;
        let dz_dc = orbit.derivative;
        d2z_dc2 = z.mul(d2z_dc2).add(dz_dc.mul(dz_dc)).mul_pow2(1);
        d2z_dc_dz1 = z.mul(d2z_dc_dz1).add(dz_dc.mul(dz_dz1)).mul_pow2(1);
        dz_dz1 = z.mul(dz_dz1).mul_pow2(1);
        advance_cancellable(&mut orbit, iteration, cancel)?;
        if orbit.rounded_z.max_norm() > 1e3 || !dz_dz1.abs().is_positive() || !orbit.derivative.abs().is_positive() {
            return Ok(None);
        }
    }
    // Dolotin and Morozov's shape estimate is near 0 for a cardioid and near 1 for a disk.
    let inverse_dz_dc = orbit.derivative.inverse();
    let inverse_dz_dz1 = dz_dz1.inverse();
    let shape = d2z_dc2
        .mul(inverse_dz_dc)
        .mul_pow2(-1)
        .add(d2z_dc_dz1.mul(inverse_dz_dz1))
        .mul(inverse_dz_dc)
        .mul(inverse_dz_dz1);
    Ok(Some(PeriodDerivatives {
        z: orbit.rounded_z,
        dz_dc: orbit.derivative,
        dz_dz1,
        is_cardioid: shape.max_norm() < 0.5,
    }))
}

/// Refines `c` to a nucleus of the given period with Newton's method.
///
/// Returns `None` if the method diverges, takes a step much larger than `width`, or finds a disk instead of a cardioid.
fn refine_nucleus(
    mut c: [FixedPoint; 2],
    period: u32,
    width: ScaledComplex,
    cancel: &CancelFlag,
) -> Result<Option<Minibrot>, Cancelled> {
    let mut previous_step = width;
    let mut slow_step_count = 0;
    while slow_step_count < MAX_SLOW_STEPS {
        let Some(PeriodDerivatives { z, dz_dc, dz_dz1, is_cardioid }) = compute_derivatives(&c, period, cancel)? else {
            return Ok(None);
        };
        // The size of a minibrot is 1 / (dz/dc · dz/dz₁) at its nucleus.
        let inverse_size = dz_dc.mul(dz_dz1).abs();
        if !inverse_size.is_positive() || !SPACING_EXPONENT_RANGE.contains(&-inverse_size.exponent()) {
            return Ok(None);
        }
        let size = inverse_size.inverse();
        let step = z.mul(dz_dc.inverse());
        if !step.is_smaller_than(width.mul_pow2(1)) {
            return Ok(None);
        }
        let tolerance = size.mul_pow2(-ACCURACY_BITS);
        let has_enough_precision = c[0].limb_count() >= limbs_for_spacing(&tolerance);
        if has_enough_precision && step.is_smaller_than(tolerance) {
            let decimal_places = (-f64::from(tolerance.exponent()) * std::f64::consts::LOG10_2).max(0.0) as usize;
            let center =
                format!("{},{}", c[0].to_decimal_string(decimal_places), c[1].to_decimal_string(decimal_places));
            if !is_cardioid {
                return Ok(None);
            }
            return Ok(Some(Minibrot {
                center,
                width: size.mul_parts(VIEW_WIDTH_FACTOR, 0.0).to_scientific_string(),
                period,
            }));
        }
        let limb_count = c[0].limb_count().max(limbs_for_spacing(&tolerance));
        for (component, step) in c.iter_mut().zip(step.split_re_im()) {
            *component = component.resized(limb_count);
            component.add_or_subtract(&FixedPoint::from_scaled_complex(step, limb_count), true); // c -= step
        }
        slow_step_count += u32::from(!step.is_smaller_than(previous_step.mul_pow2(-8)));
        previous_step = step;
    }
    Ok(None)
}
