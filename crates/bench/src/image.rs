//! Benchmarks end-to-end rendering of Mandelbrot images, and PNG encoding. The baseline for rendering is the time that
//! the image's iterations would take at the peak rate of the cores that render it.

use std::io;

use kernels::benchmark::{self, BenchImage};
use kernels::mandelbrot::escape::Simd;
use serde_json::Value;

use crate::kernel::PEAK_SAMPLE_DURATION;
use crate::metric::{MetricSpec, Threshold};
use crate::{Bench, checked_slot_count, workloads};

/// Width and height of the images in the encoding benchmark.
const IMAGE_SIDE_PIXELS: u32 = 4096;

/// Renders view C of [`benchmark::BENCH_VIEWS`], a deep spiral. A few of its tiles are much slower than the rest, so a
/// core can run out of work while they finish. The baseline does not allow for that idle time.
const VIEW_C: &str = "run mandelbrot --center -0.743643887037151,0.131825904205330 --width 5.1299e-8 \
                      --size 2048x2048 --iterations 20000";

/// Runs the image benchmarks. Each [`Threshold`] holds the limit and then the target for the ratio to the baseline.
pub(crate) fn measure(bench: &mut Bench) -> io::Result<()> {
    measure_render(bench, "render --view titan, 4096 × 4096", workloads::TITAN_VIEW, Threshold::AtMost(5.0, 2.5))?;
    measure_render(bench, "render view C, 2048 × 2048", VIEW_C, Threshold::AtMost(2.7, 1.4))?;
    measure_png_encoding(bench, "titan")?;
    measure_png_encoding(bench, "full")
}

fn measure_render(bench: &mut Bench, name: &str, workload: &str, threshold: Threshold) -> io::Result<()> {
    let slots = checked_slot_count();
    bench.measure(MetricSpec::new(name, "s", format!("time at the peak of {slots} core(s)"), threshold), |runner| {
        let peak_rate = benchmark::peak_iteration_rate(Simd::selected(), slots, PEAK_SAMPLE_DURATION);
        let stats = runner.run_workload(&format!("{workload} -j{slots} -o image.png --json"), "")?;
        let summary: Value = serde_json::from_slice(stats.stdout.as_bytes())?;
        let iterations = summary["totals"]["iterations"].as_u64().unwrap_or(0);
        Ok((stats.seconds, iterations as f64 / peak_rate))
    })
}

/// Compares the speed and file size of Titan's PNG encoder with the `image` crate, on an image of a preset view. The
/// baseline calls the `png` crate directly, with the settings that the `image` crate uses.
fn measure_png_encoding(bench: &mut Bench, view_name: &str) -> io::Result<()> {
    let image = BenchImage::render(view_name, IMAGE_SIDE_PIXELS)
        .ok_or_else(|| io::Error::other(format!("unknown view '{view_name}'")))?;
    let baseline_name = "image crate";
    let mut file_sizes_mb = (0.0, 0.0);
    bench.measure(
        MetricSpec::new(
            format!("PNG encoding, view {view_name}, one core"),
            "MB/s",
            baseline_name,
            Threshold::AtLeast(0.4, 1.0),
        ),
        |_| {
            let titan_stats = image.encode()?;
            let baseline_stats = image.encode_with_png_crate()?;
            file_sizes_mb = (titan_stats.file_bytes as f64 / 1e6, baseline_stats.file_bytes as f64 / 1e6);
            Ok((titan_stats.bytes_per_second / 1e6, baseline_stats.bytes_per_second / 1e6))
        },
    )?;
    bench.measure(
        MetricSpec::new(format!("PNG size, view {view_name}"), "MB", baseline_name, Threshold::AtMost(1.15, 1.0)),
        |_| Ok(file_sizes_mb),
    )
}
