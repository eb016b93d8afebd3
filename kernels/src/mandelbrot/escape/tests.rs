//! Checks that every instruction set gives the same results as the scalar loop.

use std::sync::mpsc::{self, RecvTimeoutError::Timeout};
use std::thread;
use std::time::{Duration, Instant};

use proptest::prelude::*;

use super::*;
use crate::mandelbrot::grid::ComplexPoint;
use crate::mandelbrot::palettes::smooth_count;
use crate::raster::Size;

/// A pixel's iteration count and, if it escaped, its smoothing result: the total iterations and the bit pattern of the
/// final |z|².
type PixelOutcome = (u32, Option<(u32, u64)>);

/// A painter that records the outcome of each pixel in row-major order.
struct RecordingPainter {
    outcomes: Vec<Option<PixelOutcome>>,
    max_iterations: u32,
}

impl RecordingPainter {
    fn record(&mut self, index: usize, outcome: PixelOutcome) {
        assert_eq!(self.outcomes[index].replace(outcome), None, "pixel {index} is painted twice");
    }
}

impl Painter for RecordingPainter {
    const NEEDS_MAGNITUDE: bool = true;

    fn paint_batch(&mut self, batch: PixelBatch<'_>) {
        for (i, &index) in batch.indices.iter().enumerate() {
            let count = batch.counts[i];
            let smoothing_result = (count < self.max_iterations)
                .then(|| (batch.total_iterations[i] as u32, batch.magnitudes_squared[i].to_bits()));
            self.record(index as usize, (count, smoothing_result));
        }
    }

    fn paint_interior(&mut self, index: u64) {
        let max_iterations = self.max_iterations;
        self.record(index as usize, (max_iterations, None));
    }
}

fn render_simd(simd: Simd, grid: &SampleGrid, rect: Rect, max_iterations: u32) -> RecordingPainter {
    let mut painter = RecordingPainter { outcomes: vec![None; rect.area() as usize], max_iterations };
    compute(simd, grid, rect, IterationRules::new(max_iterations), &mut painter, &CancelFlag::default()).unwrap();
    painter
}

fn render_scalar(grid: &SampleGrid, rect: Rect, max_iterations: u32) -> RecordingPainter {
    let mut outcomes = Vec::new();
    for row in rect.top..rect.top + rect.height {
        for column in rect.left..rect.left + rect.width {
            let (re, im) = grid.point(column, row);
            let result =
                scalar::iterate_point(re, im, IterationRules::new(max_iterations), &CancelFlag::default()).unwrap();
            let smoothing_result =
                (result.count < max_iterations).then(|| (result.total_iterations, result.magnitude_squared.to_bits()));
            outcomes.push(Some((result.count, smoothing_result)));
        }
    }
    RecordingPainter { outcomes, max_iterations }
}

fn assert_matches_scalar(center: ComplexPoint, width: f64, rect: Rect, max_iterations: u32) {
    let grid = SampleGrid::new(center, width, Size::new(rect.left + rect.width + 1, rect.top + rect.height + 2));
    let expected = render_scalar(&grid, rect, max_iterations);
    for simd in Simd::available() {
        let actual = render_simd(simd, &grid, rect, max_iterations);
        for (index, (actual, expected)) in actual.outcomes.iter().zip(&expected.outcomes).enumerate() {
            assert_eq!(
                actual, expected,
                "{simd:?}, pixel {index} of {rect:?} at {center:?} {width}, limit {max_iterations}"
            );
        }
    }
}

fn square(side: u32) -> Rect {
    Rect { left: 0, top: 0, width: side, height: side }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]

    #[test]
    fn every_instruction_set_matches_scalar(
        (re, im) in (-2.2..0.8f64, -1.3..1.3f64),
        zoom_log2 in 0..40i32,
        (left, top) in (0..5u32, 0..5u32),
        (width, height) in (1..40u32, 1..20u32),
        max_iterations in prop_oneof![Just(1u32), Just(2), Just(15), Just(16), Just(17), Just(33), 1..1000u32],
    ) {
        let rect = Rect { left, top, width, height };
        assert_matches_scalar(ComplexPoint { re, im }, 3.0 / f64::from(zoom_log2).exp2(), rect, max_iterations);
    }
}

#[test]
fn full_set_and_seahorse_valley_match_scalar() {
    for max_iterations in [1, 2, 15, 16, 17, 1000] {
        assert_matches_scalar(ComplexPoint::new(-0.5, 0.0), 3.0, square(61), max_iterations);
    }
    assert_matches_scalar(ComplexPoint::new(-0.746, 0.102), 0.004, square(50), 1000);
}

#[test]
fn periodic_interior_matches_scalar() {
    // The period-3 bulb and the period-3 minibrot.
    assert_matches_scalar(ComplexPoint::new(-0.1226, 0.7449), 0.25, square(24), 50_000);
    assert_matches_scalar(ComplexPoint::new(-1.7549, 0.0), 0.05, square(24), 50_000);
    // Limits around the threshold that enables periodicity checking.
    for max_iterations in [4095, 4096, 4111] {
        assert_matches_scalar(ComplexPoint::new(-0.1226, 0.7449), 0.25, square(40), max_iterations);
    }
}

#[test]
fn bulb_boundaries_match_scalar() {
    // Points on the boundaries of the bulbs of period 3, 4 and 5, the bulb to the left of the period-2 bulb, and a bulb
    // of period 31.
    let boundary_points =
        [(-0.1226, 0.8391), (-0.2200, 0.7449), (0.2823, 0.5590), (0.3800, 0.3400), (-1.3681, 0.0), (-0.7463, 0.1008)];
    for (re, im) in boundary_points {
        for width in [0.05, 0.001, 1e-6] {
            let rect = Rect { left: 3, top: 0, width: 90, height: 50 };
            assert_matches_scalar(ComplexPoint { re, im }, width, rect, 2500);
        }
    }
}

#[test]
fn limits_near_interior_stage_boundaries_match_scalar() {
    // The view shows the period-3 bulb, the period-9 bulb attached to it, and a minibrot. The limits straddle the one
    // that enables interior detection (256), and the iteration counts at which it attempts a proof.
    for max_iterations in [255, 256, 257, 383, 384, 385, 1535, 1536, 1537, 6143, 6144, 6145] {
        let rect = Rect { left: 0, top: 0, width: 60, height: 30 };
        assert_matches_scalar(ComplexPoint::new(-0.1226, 0.8391), 0.06, rect, max_iterations);
    }
}

/// Returns the user CPU time of a thread in whole seconds, given the thread's directory in /proc.
fn cpu_seconds(thread_dir: &std::path::Path) -> u64 {
    const TICKS_PER_SECOND: u64 = 100;
    const UTIME_INDEX_AFTER_NAME: usize = 11;
    let stat = std::fs::read_to_string(thread_dir.join("stat")).unwrap();
    let (_, after_name) = stat.rsplit_once(") ").unwrap();
    after_name.split(' ').nth(UTIME_INDEX_AFTER_NAME).unwrap().parse::<u64>().unwrap() / TICKS_PER_SECOND
}

#[test]
fn interior_with_mixed_periods_finishes_long_before_limit() {
    // The view shows small bulbs attached to the period-3 bulb, so neighboring pixels have different periods. Iterating
    // one SIMD group of pixels to the limit would take at least several seconds, and there are hundreds of groups.
    let max_iterations = 1 << 31;
    let side = 64;
    let grid = SampleGrid::new(ComplexPoint::new(-0.1226, 0.8391), 0.03, Size::square(side));
    for simd in Simd::available() {
        let mut painter = RecordingPainter { outcomes: vec![None; (side * side / 2) as usize], max_iterations };
        let cancel = CancelFlag::default();
        let (done_tx, done_rx) = mpsc::channel::<()>();
        // CPU time, unlike wall time, does not depend on the machine's load. Only Linux reports it in /proc.
        let thread_dir = cfg!(target_os = "linux").then(|| std::fs::canonicalize("/proc/thread-self").unwrap());
        let started = Instant::now();
        let elapsed_seconds = move || thread_dir.as_deref().map_or_else(|| started.elapsed().as_secs(), cpu_seconds);
        let deadline_seconds = elapsed_seconds() + 60;
        thread::scope(|scope| {
            let cancel = &cancel;
            scope.spawn(move || {
                while done_rx.recv_timeout(Duration::from_secs(1)) == Err(Timeout) {
                    if elapsed_seconds() > deadline_seconds {
                        cancel.set();
                    }
                }
            });
            let rect = Rect { left: 0, top: side / 2, width: side, height: side / 2 };
            assert_eq!(
                compute(simd, &grid, rect, IterationRules::new(max_iterations), &mut painter, cancel),
                Ok(()),
                "{simd:?}: timed out after 60 s"
            );
            drop(done_tx);
        });
        assert!(
            painter.outcomes.iter().filter(|outcome| outcome.is_some_and(|(count, _)| count == max_iterations)).count()
                > 300
        );
    }
}

#[test]
fn partial_lockstep_groups_match_scalar() {
    // These row lengths produce SIMD groups that are full, nearly full, or cut short by the end of a row.
    for width in [1, 23, 24, 25, 40, 47, 300] {
        let rect = Rect { left: 0, top: 0, width, height: 20 };
        assert_matches_scalar(ComplexPoint::new(-0.5, 0.9), 2.0, rect, 300);
        assert_matches_scalar(ComplexPoint::new(1.5, 1.5), 1.0, rect, 7);
    }
}

#[test]
fn points_near_bailout_circle_match_scalar() {
    assert_matches_scalar(ComplexPoint::new(-2.0, 0.0), 1e-14, square(9), 3000);
    assert_matches_scalar(ComplexPoint::new(-2.0, 0.0), 1e-11, square(15), 3000);
    assert_matches_scalar(ComplexPoint::new(0.0, 2.0), 1e-12, square(9), 3000);
}

#[test]
fn smooth_counts_are_continuous_across_tip() {
    for width in [1e-2, 1e-4, 1e-6, 1e-8] {
        let grid = SampleGrid::new(ComplexPoint::new(-2.0, 0.0), width, Size::new(65, 37));
        let top_row = Rect { left: 0, top: 0, width: 65, height: 1 };
        let to_smooth_count = |outcome: &Option<PixelOutcome>| {
            let (total_iterations, magnitude_bits) = outcome.unwrap().1.unwrap();
            smooth_count(f64::from(total_iterations), f64::from_bits(magnitude_bits))
        };
        for simd in Simd::available() {
            let counts: Vec<f64> =
                render_simd(simd, &grid, top_row, 1000).outcomes.iter().map(to_smooth_count).collect();
            assert!(counts.windows(2).all(|pair| (pair[0] - pair[1]).abs() < 0.05), "{simd:?}, {width}: {counts:?}");
        }
    }
}

#[test]
fn distant_points_match_scalar() {
    assert_matches_scalar(ComplexPoint::new(1e6, -1e6), 1e6, square(9), 50);
}

#[test]
fn cancellation_stops_every_instruction_set() {
    let cancel = CancelFlag::default();
    let grid = SampleGrid::new(ComplexPoint::new(-1.31, 0.0), 1e-3, Size::square(64));
    cancel.set();
    for simd in Simd::available() {
        let mut painter = RecordingPainter { outcomes: vec![None; 64 * 64], max_iterations: 9 };
        assert_eq!(
            compute(simd, &grid, square(64), IterationRules::new(1_000_000), &mut painter, &cancel),
            Err(Cancelled)
        );
    }
}
