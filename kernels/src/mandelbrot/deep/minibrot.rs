//! Finds a minibrot near a point: its period from the orbit of that point, and its nucleus by Newton's method.

use super::fixed::Fixed;
use super::orbit::{ITERATIONS_PER_CHECK, Iteration};
use super::wide::Wide;
use super::{Decimal, EXPONENTS, limbs, limbs_of_widths};
use crate::kernel::{Cancel, Cancelled};

/// Search radii as fractions of the view's width. The first that contains a minibrot is used.
const RADII: [f64; 5] = [1.0 / 16.0, 1.0 / 4.0, 1.0, 1.0 / 128.0, 1.0 / 1024.0];
/// Maximum number of candidate periods for each radius.
const MAX_PERIODS: usize = 4;
/// Maximum number of Newton steps that gain less than 8 bits. Near the root, each step gains about 50.
const MAX_SLOW_STEPS: u32 = 64;
/// The nucleus is located to 2^-this of the minibrot's size.
const ACCURACY_BITS: i32 = 40;
/// Width of a view that shows a whole minibrot with its surroundings, relative to its size.
const VIEW_WIDTH: f64 = 8.0;

/// A small copy of the Mandelbrot set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Minibrot {
    /// The nucleus, as for `--center`.
    pub center: String,
    /// The width of a view that shows all of it, as for `--width`.
    pub width: String,
    /// The period of the nucleus.
    pub period: u32,
}

impl Minibrot {
    /// Finds the minibrot of the lowest period near the center of a view. Returns `None` if there is none with a period of at most
    /// `limit`, or if the view is invalid.
    ///
    /// # Errors
    /// `cancel` was set.
    pub fn near(center: &str, width: &str, limit: u32, cancel: &Cancel) -> Result<Option<Self>, Cancelled> {
        let Some((center, width)) = parse(center, width) else { return Ok(None) };
        for radius in RADII.map(|fraction| width.times(fraction, 0.0)) {
            let mut orbit = Iteration::new(&center);
            let mut candidates = 0;
            for period in 1..=limit {
                advance(&mut orbit, period, cancel)?;
                // Period 1 is the whole set.
                if period > 1 && orbit.has_root_within(radius) {
                    if let Some(found) = newton(center.clone(), period, width, cancel)? {
                        return Ok(Some(found));
                    }
                    candidates += 1;
                }
                if orbit.has_escaped() || candidates == MAX_PERIODS {
                    break;
                }
            }
        }
        Ok(None)
    }
}

fn parse(center: &str, width: &str) -> Option<([Fixed; 2], Wide)> {
    let width = Decimal::parse(width)?.to_fixed(limbs_of_widths())?.to_wide();
    let (re, im) = center.split_once(',').filter(|_| width.is_positive() && EXPONENTS.contains(&width.exponent()))?;
    let [re, im] = [re, im].map(|part| Decimal::parse(part.trim())?.to_fixed(limbs(&width)));
    Some(([re?, im?], width)).filter(|(center, _)| center.iter().all(|part| part.to_wide().size() < 1e3))
}

fn advance(orbit: &mut Iteration, iteration: u32, cancel: &Cancel) -> Result<(), Cancelled> {
    orbit.advance();
    if iteration as usize % ITERATIONS_PER_CHECK == 1 && cancel.is_set() { Err(Cancelled) } else { Ok(()) }
}

/// The point of an orbit after one period, and its derivatives by c and by the first point z₁.
struct Derivatives {
    z: Wide,
    by_c: Wide,
    by_z: Wide,
    /// The shape of the component, if c is its nucleus.
    is_cardioid: bool,
}

/// Returns `None` if the orbit diverges.
fn derivatives(c: &[Fixed; 2], period: u32, cancel: &Cancel) -> Result<Option<Derivatives>, Cancelled> {
    let mut orbit = Iteration::new(c);
    let mut by_z = Wide::ONE;
    let mut by_cc = Wide::ZERO;
    let mut by_cz = Wide::ZERO;
    advance(&mut orbit, 1, cancel)?;
    for iteration in 2..=period {
        let z = orbit.point;
        let by_c = orbit.derivative;
        by_cc = z.product(by_cc).plus(by_c.product(by_c)).scaled(1);
        by_cz = z.product(by_cz).plus(by_c.product(by_z)).scaled(1);
        by_z = z.product(by_z).scaled(1);
        advance(&mut orbit, iteration, cancel)?;
        if orbit.point.size() > 1e3 || !by_z.abs().is_positive() || !orbit.derivative.abs().is_positive() {
            return Ok(None);
        }
    }
    // Dolotin and Morozov's shape estimate is near 0 for a cardioid and near 1 for a disk.
    let per_c = orbit.derivative.inverse();
    let per_z = by_z.inverse();
    let shape = by_cc.product(per_c).scaled(-1).plus(by_cz.product(per_z)).product(per_c).product(per_z);
    Ok(Some(Derivatives { z: orbit.point, by_c: orbit.derivative, by_z, is_cardioid: shape.size() < 0.5 }))
}

/// Refines `c` to a nucleus of this period. Returns `None` if that diverges, moves much farther than `width` in one step, or
/// finds a disk instead of a cardioid.
fn newton(mut c: [Fixed; 2], period: u32, width: Wide, cancel: &Cancel) -> Result<Option<Minibrot>, Cancelled> {
    let mut previous = width;
    let mut slow_steps = 0;
    while slow_steps < MAX_SLOW_STEPS {
        let Some(Derivatives { z, by_c, by_z, is_cardioid }) = derivatives(&c, period, cancel)? else {
            return Ok(None);
        };
        // The size of a minibrot is 1 / (dz/dc · dz/dz₁) at its nucleus.
        let size = by_c.product(by_z).abs();
        if !size.is_positive() || !EXPONENTS.contains(&-size.exponent()) {
            return Ok(None);
        }
        let size = size.inverse();
        let step = z.product(by_c.inverse());
        if !step.is_nearer(width.scaled(1)) {
            return Ok(None);
        }
        let tolerance = size.scaled(-ACCURACY_BITS);
        let is_precise = c[0].limbs() >= limbs(&tolerance);
        if is_precise && step.is_nearer(tolerance) {
            let decimals = (-f64::from(tolerance.exponent()) * std::f64::consts::LOG10_2).max(0.0) as usize;
            let center = format!("{},{}", c[0].to_decimal(decimals), c[1].to_decimal(decimals));
            return Ok(is_cardioid.then(|| Minibrot {
                center,
                width: size.times(VIEW_WIDTH, 0.0).to_decimal(),
                period,
            }));
        }
        let precision = c[0].limbs().max(limbs(&tolerance));
        for (part, step) in c.iter_mut().zip(step.split()) {
            *part = part.resized(precision);
            part.add(&Fixed::of_wide(step, precision), true);
        }
        slow_steps += u32::from(!step.is_nearer(previous.scaled(-8)));
        previous = step;
    }
    Ok(None)
}
