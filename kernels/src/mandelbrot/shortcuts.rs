//! Closed-form tests that classify a point c before it is iterated.
//!
//! Points in the Mandelbrot set's main cardioid or period-2 bulb never escape, so they need no iteration. Points very
//! close to the bailout circle |c| = 2 need an escape check after every iteration.

/// The cardioid and the bulb each have a polynomial that is negative inside the shape. A point counts as interior only
/// if the polynomial is below zero by this margin.
///
/// Rounding perturbs an orbit by about 2^-52 per iteration. With this margin, the orbit is attracted strongly enough to
/// damp that error.
const INTERIOR_MARGIN: f64 = 1.0 / 65536.0;

/// Maximum difference between |c|² and 4 for a point to count as near the bailout circle.
const BAILOUT_CIRCLE_TOLERANCE: f64 = 1.0 / (1u64 << 40) as f64;

/// Returns true if the point is safely inside the main cardioid or the period-2 bulb, and so never escapes.
#[inline(always)]
pub(super) fn never_escapes(re: f64, im: f64) -> bool {
    let cusp_dx = re - 0.25;
    let im_squared = im * im;
    let q = cusp_dx * cusp_dx + im_squared;
    let cardioid_polynomial = q * (q + cusp_dx) - 0.25 * im_squared;
    let bulb_dx = re + 1.0;
    let bulb_polynomial = bulb_dx * bulb_dx + im_squared - 0.0625;
    (cardioid_polynomial < -INTERIOR_MARGIN) | (bulb_polynomial < -INTERIOR_MARGIN)
}

/// Returns true if |c| is so close to 2 that rounding could bring an escaped orbit back to |z|² <= 4.
///
/// For any other c, an orbit that reaches |z|² > 4 stays outside: |z² + c| >= |z|² - |c|, which exceeds |z| by at least
/// about 2^-47, far more than the rounding error. The iteration loop can then run several iterations and check for
/// escape only after the last.
#[inline(always)]
pub(super) fn is_near_bailout_circle(re: f64, im: f64) -> bool {
    (re * re + im * im - 4.0).abs() < BAILOUT_CIRCLE_TOLERANCE
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::CancelFlag;
    use crate::mandelbrot::escape::scalar;
    use crate::mandelbrot::rules::IterationRules;
    use proptest::prelude::*;

    const MAX_ITERATIONS: u32 = 20_000;

    fn iteration_count(re: f64, im: f64) -> u32 {
        scalar::iterate_point(re, im, IterationRules::new(MAX_ITERATIONS), &CancelFlag::default()).unwrap().count
    }

    /// Returns the point on the cardioid's boundary at angle `t`, scaled about the origin by `scale`.
    fn cardioid_point(t: f64, scale: f64) -> (f64, f64) {
        let re = 0.5 * t.cos() - 0.25 * (2.0 * t).cos();
        let im = 0.5 * t.sin() - 0.25 * (2.0 * t).sin();
        (re * scale, im * scale)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(400))]

        #[test]
        fn no_false_positives_near_cardioid_boundary(t in 0.0..6.3f64, inset in 0.0..3e-4f64) {
            let (re, im) = cardioid_point(t, 1.0 - inset);
            if never_escapes(re, im) {
                prop_assert_eq!(iteration_count(re, im), MAX_ITERATIONS);
            }
        }

        #[test]
        fn no_false_positives_near_bulb_boundary(t in 0.0..6.3f64, inset in 0.0..3e-4f64) {
            let re = 0.25 * (1.0 - inset) * t.cos() - 1.0;
            let im = 0.25 * (1.0 - inset) * t.sin();
            if never_escapes(re, im) {
                prop_assert_eq!(iteration_count(re, im), MAX_ITERATIONS);
            }
        }

        #[test]
        fn points_outside_cardioid_and_bulb_are_not_interior(t in 0.0..6.3f64, excess in 1e-9..0.5f64) {
            let (re, im) = cardioid_point(t, 1.0 + excess);
            // A point outside the cardioid may still be in the bulb, the disk of radius 0.25 around -1.
            prop_assert!(!never_escapes(re, im) || (re + 1.0).hypot(im) < 0.25);
        }
    }

    #[test]
    fn detects_points_well_inside_cardioid_and_bulb() {
        assert!(
            never_escapes(0.0, 0.0)
                && never_escapes(-0.5, 0.5)
                && never_escapes(-1.0, 0.24)
                && never_escapes(0.22, 0.0)
        );
        assert!(!never_escapes(0.2501, 0.0) && !never_escapes(-0.75, 0.01) && !never_escapes(-1.3, 0.0));
    }

    #[test]
    fn detects_only_points_very_near_bailout_circle() {
        assert!(is_near_bailout_circle(-2.0, 0.0) && is_near_bailout_circle(0.0, 2.0));
        assert!(!is_near_bailout_circle(-2.0 + 1e-9, 0.0) && !is_near_bailout_circle(f64::INFINITY, 0.0));
    }
}
