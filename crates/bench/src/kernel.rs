//! Measures the Mandelbrot kernel on one core: the iterations of each view, against the speed of the bare iteration, which is the
//! floating-point limit.
//!
//! Views A and D are limited by replacing escaped pixels in their SIMD lanes, at about 70 cycles each. B and E skip interior points.

use std::io;
use std::time::Duration;

use kernels::mandelbrot::escape::Simd;
use kernels::measure::{VIEWS, View, limit, rate};

use crate::Bench;
use crate::figure::{Subject, Target};

/// Time for which the limit is measured before each run.
const LIMIT_SPAN: Duration = Duration::from_secs(1);

/// Shortest time for which a view is computed in each run.
const VIEW_SPAN: Duration = Duration::from_secs(1);

/// Measures every view with every vector instruction set of this CPU.
pub(crate) fn measure(bench: &mut Bench) -> io::Result<()> {
    for simd in Simd::available().filter(|simd| *simd != Simd::Portable) {
        for view in &VIEWS {
            let name = format!("{} ({}), {}", view.name, view.about, simd.name());
            bench.add(Subject::new(name, "Giter/s", "single-core peak", target(view)), |_| {
                let bound = limit(simd, 1, LIMIT_SPAN);
                Ok((rate(view, simd, VIEW_SPAN) / 1e9, bound / 1e9))
            })?;
        }
    }
    Ok(())
}

fn target(view: &View) -> Target {
    match view.name {
        "A" => Target::AtLeast(0.65, 0.80),
        "B" => Target::AtLeast(1.3, 1.8),
        "C" => Target::AtLeast(0.80, 0.90),
        "D" => Target::AtLeast(0.50, 0.65),
        _ => Target::Told,
    }
}
