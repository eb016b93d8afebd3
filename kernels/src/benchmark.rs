//! Microbenchmarks for `titan bench`: the Mandelbrot iteration rate, the CPU's peak iteration rate, and PNG encoding
//! speed.

use std::time::{Duration, Instant};
use std::{io, thread};

use crate::mandelbrot::escape::{self, Painter, PixelBatch, Simd};
use crate::mandelbrot::grid::{ComplexPoint, SampleGrid};
use crate::mandelbrot::rules::IterationRules;
use crate::mandelbrot::tile::RGB_BYTES;
use crate::mandelbrot::tiling::Tiling;
use crate::raster::png::{self, PngWriter};
use crate::raster::{Size, in_memory_png};
use crate::{CancelFlag, Kernel, PlanRequest};

const ITERATIONS_PER_CLOCK_CHECK: u32 = 1 << 18;

/// A square region of the complex plane to benchmark.
#[derive(Debug, Clone, Copy)]
pub struct BenchView {
    /// A one-letter label.
    pub name: &'static str,
    /// A short description of the region.
    pub description: &'static str,
    /// Center of the region.
    pub center: ComplexPoint,
    /// Width of the region in the complex plane.
    pub width: f64,
    /// Width and height of the image.
    pub side_pixels: u32,
    /// The iteration limit per pixel.
    pub max_iterations: u32,
}

/// The views whose iteration rate is compared with [`peak_iteration_rate`].
pub const BENCH_VIEWS: [BenchView; 5] = [
    BenchView {
        name: "A",
        description: "a valley",
        center: ComplexPoint::new(-0.746, 0.102),
        width: 0.004,
        side_pixels: 4096,
        max_iterations: 1000,
    },
    BenchView {
        name: "B",
        description: "the whole set",
        center: ComplexPoint::new(-0.5, 0.0),
        width: 3.0,
        side_pixels: 4096,
        max_iterations: 1000,
    },
    BenchView {
        name: "C",
        description: "a deep spiral",
        center: ComplexPoint::new(-0.743643887037151, 0.131825904205330),
        width: 5.1299e-8,
        side_pixels: 2048,
        max_iterations: 20_000,
    },
    BenchView {
        name: "D",
        description: "near a minibrot",
        center: ComplexPoint::new(-1.768778833, 0.001738996),
        width: 1e-6,
        side_pixels: 2048,
        max_iterations: 50_000,
    },
    BenchView {
        name: "E",
        description: "inside a minibrot",
        center: ComplexPoint::new(-1.7548776662, 0.0),
        width: 0.04,
        side_pixels: 1024,
        max_iterations: 100_000,
    },
];

/// Measures the peak iterations per second of `thread_count` threads combined, over `duration`.
///
/// The measured loop is the Mandelbrot iteration without the test for whether a point has escaped. Each iteration is
/// three fused multiply-adds and one addition, on independent vectors.
pub fn peak_iteration_rate(simd: Simd, thread_count: usize, duration: Duration) -> f64 {
    let measure_rate = || {
        let start = Instant::now();
        let mut iterations = 0;
        while start.elapsed() < duration {
            iterations += escape::run_bare_iterations(simd, ITERATIONS_PER_CLOCK_CHECK);
        }
        iterations as f64 / start.elapsed().as_secs_f64()
    };
    thread::scope(|scope| {
        let threads: Vec<_> = (0..thread_count).map(|_| scope.spawn(measure_rate)).collect();
        threads.into_iter().map(|thread| thread.join().expect("the benchmark thread does not panic")).sum()
    })
}

/// Measures the iterations per second that the calling thread achieves on `view`.
///
/// Computes exact iteration counts tile by tile, as a host does, but skips coloring. Repeats the full view until
/// `duration` has elapsed.
pub fn view_iteration_rate(view: &BenchView, simd: Simd, duration: Duration) -> f64 {
    let grid = SampleGrid::new(view.center, view.width, Size::square(view.side_pixels));
    let slots = 1;
    let allow_bands = false;
    let tiling = Tiling::auto(Size::square(view.side_pixels), slots, RGB_BYTES, allow_bands);
    // A nonzero fill value makes the OS allocate the pages now, so that no page faults occur during the measurement.
    let counts = vec![u32::MAX; tiling.largest_rect().area() as usize];
    let mut accumulator = CountAccumulator { counts, sum: 0, max_iterations: view.max_iterations };
    let start = Instant::now();
    loop {
        for rect in (0..tiling.tile_count()).map(|tile| tiling.rect(tile)) {
            escape::compute(
                simd,
                &grid,
                rect,
                IterationRules::new(view.max_iterations),
                &mut accumulator,
                &CancelFlag::default(),
            )
            .expect("the cancel flag is never set");
        }
        if start.elapsed() >= duration {
            return accumulator.sum as f64 / start.elapsed().as_secs_f64();
        }
    }
}

/// A [`Painter`] that computes no colors. It stores the current tile's iteration counts, and sums those of all tiles.
struct CountAccumulator {
    counts: Vec<u32>,
    sum: u64,
    max_iterations: u32,
}

impl Painter for CountAccumulator {
    const NEEDS_MAGNITUDE: bool = false;

    #[inline(always)]
    fn paint_batch(&mut self, batch: PixelBatch<'_>) {
        for (&index, &count) in batch.indices.iter().zip(batch.counts) {
            self.counts[index as usize] = count;
            self.sum += u64::from(count);
        }
    }

    #[inline(always)]
    fn paint_interior(&mut self, index: u64) {
        self.counts[index as usize] = self.max_iterations;
        self.sum += u64::from(self.max_iterations);
    }
}

/// A square RGB image used as input for encoder benchmarks.
#[derive(Debug)]
pub struct BenchImage {
    side_pixels: u32,
    rgb: Vec<u8>,
}

/// The result of benchmarking one encoder.
#[derive(Debug, Clone, Copy)]
pub struct EncoderStats {
    /// Size of the encoded file.
    pub file_bytes: u64,
    /// Throughput, in bytes of uncompressed pixel data.
    pub bytes_per_second: f64,
}

impl BenchImage {
    /// Renders a preset Mandelbrot view with the default palette. Returns `None` if no preset has that name.
    pub fn render(view_name: &str, side_pixels: u32) -> Option<Self> {
        let options = [("view", view_name), ("size", &format!("{side_pixels}x{side_pixels}")), ("tiles", "1x1")];
        let options = options.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        let kernel = crate::mandelbrot::Mandelbrot;
        let plan = kernel.plan(&PlanRequest { options, slots: 1, ..PlanRequest::default() }).ok()?;
        let tile = kernel.load(&plan.params()).ok()?.compute(0, &CancelFlag::default()).ok()?;
        let rgb_len = side_pixels as usize * side_pixels as usize * 3;
        // The tile's result starts with a header and ends with the pixels.
        Some(Self { side_pixels, rgb: tile[tile.len() - rgb_len..].to_vec() })
    }

    /// Encodes the image with Titan's PNG encoder, on one core.
    ///
    /// # Errors
    /// Propagates write errors, which are not expected because the output is an in-memory buffer.
    pub fn encode(&self) -> io::Result<EncoderStats> {
        self.measure_encoder(|file| {
            let size = Size::square(self.side_pixels);
            let mut writer = PngWriter::new(file, size)?;
            let bands = self.rgb.chunks(self.side_pixels as usize * 3 * png::band_rows(size) as usize);
            for rgb in bands {
                writer.write_bands(&[rgb])?;
            }
            writer.finish().map(drop)
        })
    }

    /// Encodes the image with the `png` crate, using the same settings as the `image` crate.
    ///
    /// # Errors
    /// Propagates errors from the encoder.
    pub fn encode_with_png_crate(&self) -> io::Result<EncoderStats> {
        self.measure_encoder(|file| in_memory_png::write(file, Size::square(self.side_pixels), &self.rgb))
    }

    fn measure_encoder(&self, encode: impl FnOnce(&mut Vec<u8>) -> io::Result<()>) -> io::Result<EncoderStats> {
        let start = Instant::now();
        let mut file = Vec::new();
        encode(&mut file)?;
        let bytes_per_second = self.rgb.len() as f64 / start.elapsed().as_secs_f64();
        Ok(EncoderStats { file_bytes: file.len() as u64, bytes_per_second })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn view_and_peak_rates_are_positive() {
        let small_view = BenchView { side_pixels: 16, ..BENCH_VIEWS[1] };
        assert!(Simd::available().all(|simd| view_iteration_rate(&small_view, simd, Duration::ZERO) > 0.0));
        assert!(peak_iteration_rate(Simd::selected(), 2, Duration::from_millis(1)) > 0.0);
    }

    #[test]
    fn both_encoders_produce_output() {
        let image = BenchImage::render("titan", 64).unwrap();
        let titan_stats = image.encode().unwrap();
        let png_crate_stats = image.encode_with_png_crate().unwrap();
        assert!(titan_stats.file_bytes > 1000 && png_crate_stats.file_bytes > 1000);
        assert!(BenchImage::render("nowhere", 64).is_none());
    }
}
