//! Compares perturbation with full-precision orbits, and with the `f64` kernel at zooms where `f64` is accurate.
//!
//! The `dragon` preset is not compared, because its full-precision orbits take minutes.

use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use rayon::prelude::*;
use titan_prerequisites::quick_or_exhaustive;

use super::*;
use crate::mandelbrot::escape::scalar::{self, EscapeResult};
use crate::mandelbrot::grid::{ComplexPoint, SampleGrid};
use crate::mandelbrot::palettes::smooth_count;
use crate::mandelbrot::views;

const SIZE: Size = Size::new(1280, 720);
const SMOOTH_COUNT_TOLERANCE: f64 = 0.01;

/// The `subtract` argument of [`FixedPoint::add_or_subtract`] that selects addition.
const ADD: bool = false;
/// The sign of a number, or of a term in a sum.
const POSITIVE: bool = false;
const NEGATIVE: bool = true;

fn decimal(text: &str) -> Decimal {
    Decimal::parse(text).unwrap()
}

fn make_location(center: &str, width: &str) -> DeepLocation {
    let (re, im) = center.split_once(',').unwrap();
    DeepLocation::new([&decimal(re), &decimal(im)], &decimal(width), SIZE.width).unwrap()
}

/// Returns the coordinates of pixels that are scattered across the image. The strides are arbitrary primes.
fn scattered_pixels(pixel_count: u32) -> impl Iterator<Item = (u32, u32)> {
    (0..pixel_count).map(|i| (i * 7919 % SIZE.width, i * 104_729 % SIZE.height))
}

fn scattered_offsets(location: &DeepLocation, pixel_count: u32) -> Vec<ScaledComplex> {
    scattered_pixels(pixel_count)
        .map(|(column, row)| location.pixel_offset(column, row, SIZE, Rotation::NONE))
        .collect()
}

fn iterate_pixels(location: &DeepLocation, offsets: &[ScaledComplex], max_iterations: u32) -> Vec<EscapeResult> {
    let cancel = CancelFlag::default();
    PerturbationReference::compute(location, SIZE, IterationRules::new(max_iterations), &cancel)
        .unwrap()
        .iterate_pixels(Simd::selected(), offsets.to_vec(), max_iterations, &cancel)
        .unwrap()
}

/// Returns the iteration count and the smooth count of the point at `offset`, computed entirely in fixed point.
/// A point that does not escape has the smooth count 0.
fn exact_counts(location: &DeepLocation, offset: ScaledComplex, max_iterations: u32) -> (u32, f64) {
    let mut c = location.center.clone();
    for (component, offset) in c.iter_mut().zip(offset.split_re_im()) {
        component.add_or_subtract(&FixedPoint::from_scaled_complex(offset, component.limb_count()), ADD);
    }
    let square = |number: &FixedPoint| {
        let mut square = number.zero_like();
        square.set_square(number);
        square
    };
    let sum = |mut sum: FixedPoint, terms: &[(bool, &FixedPoint)]| {
        for (sign, term) in terms {
            sum.add_or_subtract(term, *sign);
        }
        sum
    };
    let [mut x, mut y] = c.clone();
    let mut count = None;
    for iteration in 1.. {
        let (xx, yy) = (square(&x), square(&y));
        let norm = sum(xx.clone(), &[(POSITIVE, &yy)]);
        match count {
            None if iteration == max_iterations => break,
            None if norm.abs_minus(4).to_scaled_complex().is_positive() => count = Some(iteration),
            _ => {}
        }
        if let Some(count) = count
            && norm.abs_minus(1 << 16).to_scaled_complex().is_positive()
        {
            return (count, smooth_count(f64::from(iteration), norm.to_scaled_complex().max_norm()));
        }
        y = sum(square(&sum(x, &[(POSITIVE, &y)])), &[(NEGATIVE, &norm), (POSITIVE, &c[1])]);
        x = sum(xx, &[(NEGATIVE, &yy), (POSITIVE, &c[0])]);
    }
    (max_iterations, 0.0)
}

/// Returns how many of `pixel_count` scattered pixels differ from their exact iteration count or smooth count.
fn count_mismatches(location: &DeepLocation, max_iterations: u32, pixel_count: u32) -> usize {
    let offsets = scattered_offsets(location, pixel_count);
    let results = iterate_pixels(location, &offsets, max_iterations);
    offsets
        .par_iter()
        .zip(results)
        .filter(|(offset, result)| {
            let (count, exact_smooth_count) = exact_counts(location, **offset, max_iterations);
            let error = smooth_count(f64::from(result.total_iterations), result.magnitude_squared) - exact_smooth_count;
            count != result.count || count < max_iterations && error.abs() > SMOOTH_COUNT_TOLERANCE
        })
        .count()
}

fn count_preset_mismatches(name: &str, pixel_count: u32) -> usize {
    let view = views::find(name).unwrap();
    count_mismatches(&make_location(view.center, view.width), view.max_iterations, pixel_count)
}

/// Finds a minibrot (a small copy of the set) near the point i + (`re` + `im`·i) · 10^-`digits`. The minibrot is about
/// 10^(-2 · `digits`) wide.
fn minibrot_near_i(digits: u32, re: u32, im: u32) -> Minibrot {
    let center = format!("{re}e-{digits},1.{im:0>width$}", width = digits as usize);
    Minibrot::find_near(&center, &format!("400e-{digits}"), 100_000, &CancelFlag::default()).unwrap().unwrap()
}

#[test]
fn counts_match_full_precision_orbits() {
    let pixel_count = quick_or_exhaustive(8, 304);
    assert_eq!(["amulet", "flake"].map(|name| count_preset_mismatches(name, pixel_count)), [0, 0]);
    assert_eq!(count_preset_mismatches("lace", quick_or_exhaustive(1, 16)), 0);
    let center =
        "-1.7598171308048478136108250105617982382439999999999999999998,-0.01259331079974986538374663184326485845034";
    assert_eq!(count_mismatches(&make_location(center, "1.00002e-15"), 20_000, pixel_count), 0);
    // In this view, rounding errors change the iteration count of about one pixel in 300.
    assert!(count_preset_mismatches("starfish", pixel_count) <= 1);
}

#[test]
fn counts_around_tip_are_exact() {
    for digits in [10, 14, 17, 30, 200, 700] {
        let (zeros, nines) = ("0".repeat(digits), "9".repeat(digits));
        let centers =
            ["-2,0".to_owned(), format!("-2.{zeros}3,0"), format!("-1.{nines}7,0"), format!("-2,2e-{}", digits + 1)];
        for center in centers {
            // Under the lower limit, pixels with the count 1 reach the limit before f64 would notice their escape.
            for max_iterations in [digits as u32, 5000] {
                let location = make_location(&center, &format!("1e-{digits}"));
                assert_eq!(count_mismatches(&location, max_iterations, 40), 0, "{center}, limit {max_iterations}");
            }
        }
    }
}

#[test]
fn counts_on_way_to_minibrots_near_tip_are_exact() {
    for digits in [12, 20, 60, 170] {
        let center = format!("-1.{}3,0", "9".repeat(digits));
        let search_width = format!("1e-{}", digits + 6);
        let minibrot = Minibrot::find_near(&center, &search_width, 100_000, &CancelFlag::default()).unwrap().unwrap();
        for exponent in [digits + 2, digits * 5 / 4, digits * 3 / 2, digits * 2] {
            let location = make_location(&minibrot.center, &format!("1e-{exponent}"));
            assert_eq!(count_mismatches(&location, 20 * minibrot.period, 100), 0, "{digits} digits, 1e-{exponent}");
        }
    }
}

#[test]
fn orbit_continues_along_repelling_cycle() {
    for center in ["0,1", "-2,0"] {
        let location = make_location(center, "1e-600");
        let orbit = location.compute_orbit(None, IterationRules::new(20_000), &CancelFlag::default()).unwrap();
        assert!(orbit.cycle_start.is_none() && (900..2000).contains(&orbit.last_index()), "{}", orbit.last_index());
        assert_eq!(count_mismatches(&location, 20_000, 40), 0, "{center}");
    }
}

#[test]
fn bla_step_never_skips_rebase() {
    // The `rug` location from the rust-fractal-core project. Its reference orbit comes so close to 0 that the pixels'
    // deltas are larger than the reference point. The pixels must then rebase (restart at the orbit's first point), and
    // a bivariate linear approximation (BLA) step must not skip over that iteration.
    let center = "-0.7985611590204708567171630392809740137619313134790635328292948548669324869519,\
                  -0.1659296203839650236898870138072480490346065399244869387004276756584620522659";
    assert_eq!(count_mismatches(&make_location(center, "2.14e-56"), 100000, 100), 0);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: quick_or_exhaustive(2, 12), max_shrink_iters: 0, rng_seed: RngSeed::Fixed(39), ..ProptestConfig::default() })]

    #[test]
    fn counts_near_minibrots_are_exact_at_any_depth(digits in 10..550_u32, (re, im) in (1..99_u32, 1..99_u32)) {
        let Minibrot { center, width, period } = minibrot_near_i(digits, re, im);
        let location = make_location(&center, &width);
        let max_iterations = 25 * period;
        prop_assert_eq!(count_mismatches(&location, max_iterations, 48), 0, "{} wide", width);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(39), ..ProptestConfig::default() })]

    #[test]
    fn fixed_point_square_is_accurate_to_last_limb(integer_part in 0..1000_u64, digits in prop::collection::vec(0..10_u8, 1..150)) {
        // Compute the expected square exactly, by schoolbook multiplication of the decimal digits.
        let all_digits: Vec<u64> =
            std::iter::once(integer_part).chain(digits.iter().map(|digit| u64::from(*digit))).collect();
        let len = all_digits.len();
        let mut columns = vec![0; 2 * len - 1];
        for i in 0..len {
            for j in 0..len {
                columns[i + j] += all_digits[i] * all_digits[j];
            }
        }
        for i in (1..columns.len()).rev() {
            (columns[i - 1], columns[i]) = (columns[i - 1] + columns[i] / 10, columns[i] % 10);
        }
        let limb_count = digits.len() / 19 + 2;
        let expected_digits = columns[1..].iter().map(|digit| *digit as u8);
        let expected = FixedPoint::from_decimal_digits(POSITIVE, columns[0], expected_digits, limb_count);
        let mut square = FixedPoint::zero(limb_count);
        square.set_square(&FixedPoint::from_decimal_digits(NEGATIVE, integer_part, digits.into_iter(), limb_count));
        prop_assert!(square.approx_eq(&expected), "{square:?} {expected:?}");
    }
}

#[test]
fn perturbation_matches_f64_at_shallow_zoom() {
    let location = make_location("-0.7435669,0.1314023", "0.0022878");
    let max_iterations = 3000;
    for rotation in [0.0, 33.0].map(Rotation::from_degrees) {
        let grid = SampleGrid::new(ComplexPoint::new(-0.743_566_9, 0.131_402_3), 0.002_287_8, SIZE).rotated(rotation);
        let offsets: Vec<ScaledComplex> =
            scattered_pixels(2000).map(|(column, row)| location.pixel_offset(column, row, SIZE, rotation)).collect();
        let mismatches = scattered_pixels(2000).zip(iterate_pixels(&location, &offsets, max_iterations)).filter(
            |((column, row), result)| {
                let (re, im) = grid.point(*column, *row);
                result.count
                    != scalar::iterate_point(re, im, IterationRules::new(max_iterations), &CancelFlag::default())
                        .unwrap()
                        .count
            },
        );
        // The counts of points very close to the set are sensitive to rounding.
        let mismatch_count = mismatches.count();
        assert!(mismatch_count <= 10, "{mismatch_count}");
    }
}

#[test]
fn location_round_trips_and_rejects_truncation() {
    let view = views::find("dragon").unwrap();
    let location = make_location(view.center, view.width);
    let bytes = location.encode();
    assert_eq!(DeepLocation::decode(&bytes), Some(location));
    for len in 0..bytes.len() {
        assert_eq!(DeepLocation::decode(&bytes[..len]), None);
    }
}

#[test]
fn cancellation_stops_orbit_computation() {
    let cancel = CancelFlag::default();
    cancel.set();
    assert!(
        PerturbationReference::compute(&make_location("-1.5,0", "1e-400"), SIZE, IterationRules::new(1 << 20), &cancel)
            .is_err()
    );
}

#[test]
fn results_are_independent_of_grouping_and_instruction_set() {
    let presets = ["spiral", "amulet", "starfish", "flake"].map(|name| views::find(name).unwrap());
    let minibrots = [100, 180, 330].map(|digits| minibrot_near_i(digits, 10, 1));
    let presets = presets.iter().map(|view| (make_location(view.center, view.width), view.max_iterations));
    for (location, max_iterations) in presets.chain(
        minibrots.iter().map(|minibrot| (make_location(&minibrot.center, &minibrot.width), 40 * minibrot.period)),
    ) {
        let offsets = scattered_offsets(&location, 100);
        let cancel = CancelFlag::default();
        let reference =
            PerturbationReference::compute(&location, SIZE, IterationRules::new(max_iterations), &cancel).unwrap();
        let iterate_single_pixel = |offset: &ScaledComplex| {
            reference.iterate_pixels(Simd::Portable, [*offset], max_iterations, &cancel).unwrap()[0]
        };
        let expected: Vec<EscapeResult> = offsets.iter().map(iterate_single_pixel).collect();
        for simd in Simd::available() {
            assert_eq!(
                reference.iterate_pixels(simd, offsets.clone(), max_iterations, &cancel).unwrap(),
                expected,
                "{simd:?}"
            );
        }
    }
}

#[test]
fn minibrot_interior_is_detected_at_any_depth() {
    // The test can finish only if periodicity checking stops the iteration long before this limit.
    let max_iterations = u32::MAX - 1;
    for digits in [10, 100, 180, 330] {
        let Minibrot { center, width, period } = minibrot_near_i(digits, 10, 1);
        let at_nucleus = make_location(&center, &width);
        assert_eq!(
            at_nucleus
                .compute_orbit(None, IterationRules::new(max_iterations), &CancelFlag::default())
                .unwrap()
                .last_index(),
            period as usize
        );
        // A center that is inside the minibrot, but far from its nucleus.
        let mut off_nucleus = at_nucleus.with_scaled_spacing(0.01);
        off_nucleus.center[0].add_or_subtract(
            &FixedPoint::from_scaled_complex(
                at_nucleus.pixel_spacing.mul_parts(20.0, 0.0),
                off_nucleus.center[0].limb_count(),
            ),
            ADD,
        );
        for location in [at_nucleus.with_scaled_spacing(0.02), off_nucleus] {
            assert!(
                iterate_pixels(&location, &scattered_offsets(&location, 50), max_iterations)
                    .iter()
                    .all(|result| result.count == max_iterations)
            );
        }
    }
}

#[test]
fn newton_finds_known_minibrots() {
    let find_near = |center, width| Minibrot::find_near(center, width, 10_000, &CancelFlag::default()).unwrap();
    let Minibrot { center, width, period } = find_near("-1.77,0.002", "0.1").unwrap();
    assert!(center.starts_with("-1.754877666246") && center.ends_with(",0"), "{center}");
    assert_eq!((&width[..4], &width[7..], period), ("1.52", "e-1", 3));
    let Minibrot { center, period, .. } = find_near("0.0000000000065257,0.9999999999967437", "1e-14").unwrap();
    assert!(center.starts_with("0.000000000006525741376844194") && period == 31, "{center} {period}");
    assert_eq!([find_near("3,3", "0.1"), find_near("x", "1"), find_near("0,0", "0")], [None, None, None]);
}
