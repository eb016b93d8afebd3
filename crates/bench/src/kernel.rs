//! Benchmarks the Mandelbrot kernel on one core. The baseline is the CPU's floating-point peak: the same iteration with
//! no escape test.
//!
//! The benchmark renders the regions in [`BENCH_VIEWS`], which are labeled A to E. Pixels in views A and D escape after
//! few iterations, so loading them and finding their exact counts takes much of the time. Views B and E can exceed the
//! peak, because points inside the set are counted at the iteration limit without being fully iterated.

use std::io;
use std::time::Duration;

use kernels::benchmark::{BENCH_VIEWS, BenchView, peak_iteration_rate, view_iteration_rate};
use kernels::mandelbrot::escape::Simd;

use crate::Bench;
use crate::metric::{MetricSpec, Threshold};

/// How long the peak rate is measured before each run.
pub(crate) const PEAK_SAMPLE_DURATION: Duration = Duration::from_millis(500);

/// Minimum time spent computing a view in each run.
const MIN_VIEW_DURATION: Duration = Duration::from_millis(500);

/// Measures every view with every vector instruction set that the CPU supports.
pub(crate) fn measure(bench: &mut Bench) -> io::Result<()> {
    for simd in Simd::available().filter(|simd| *simd != Simd::Portable) {
        for view in &BENCH_VIEWS {
            let name = format!("{} ({}), {}", view.name, view.description, simd.name());
            bench.measure(MetricSpec::new(name, "Giter/s", "single-core peak", threshold_for(view)), |_| {
                let peak_rate = peak_iteration_rate(simd, 1, PEAK_SAMPLE_DURATION);
                Ok((view_iteration_rate(view, simd, MIN_VIEW_DURATION) / 1e9, peak_rate / 1e9))
            })?;
        }
    }
    Ok(())
}

/// Returns the limit and the target for a view's iteration rate, as multiples of the peak rate.
fn threshold_for(view: &BenchView) -> Threshold {
    match view.name {
        "A" => Threshold::AtLeast(0.3, 0.65),
        "B" => Threshold::AtLeast(0.7, 1.8),
        "C" => Threshold::AtLeast(0.45, 0.85),
        "D" => Threshold::AtLeast(0.28, 0.55),
        _ => Threshold::AtLeast(4.0, 10.0),
    }
}
