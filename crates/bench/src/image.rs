//! Benchmarks end-to-end rendering of Mandelbrot images, and PNG encoding. The baseline for rendering is the time that
//! the image's iterations would take at the peak rate of all cores.

use std::io;
use std::time::Duration;

use kernels::benchmark::{self, BenchImage};
use kernels::mandelbrot::escape::Simd;

use crate::Bench;
use crate::metric::{MetricSpec, Threshold};

/// How long the peak rate of all cores is measured before each run.
const PEAK_SAMPLE_DURATION: Duration = Duration::from_secs(1);

/// Width and height of the images in the encoding benchmark.
const IMAGE_SIDE_PIXELS: u32 = 4096;

/// Selects the preset view named `titan`.
const TITAN_VIEW_ARGS: &[&str] = &["--view", "titan"];
/// Selects view C of [`benchmark::BENCH_VIEWS`], a deep spiral. A few of its tiles are much slower than the rest, so a
/// core can run out of work while they finish. The baseline does not allow for that idle time.
const VIEW_C_ARGS: &[&str] = &[
    "--center",
    "-0.743643887037151,0.131825904205330",
    "--width",
    "5.1299e-8",
    "--size",
    "2048x2048",
    "--iterations",
    "20000",
];

/// Runs the image benchmarks. Each [`Threshold`] holds the limit and then the target for the ratio to the baseline.
pub(crate) fn measure(bench: &mut Bench) -> io::Result<()> {
    measure_render(bench, "render --view titan, 4096 × 4096", TITAN_VIEW_ARGS, Threshold::AtMost(2.0, 1.5))?;
    measure_render(bench, "render view C, 2048 × 2048", VIEW_C_ARGS, Threshold::AtMost(1.35, 1.2))?;
    measure_png_encoding(bench, "titan")?;
    measure_png_encoding(bench, "full")
}

fn measure_render(bench: &mut Bench, name: &str, view_args: &[&str], threshold: Threshold) -> io::Result<()> {
    let mut args = vec!["run", "mandelbrot", "-o", "picture.png"];
    args.extend(view_args);
    bench.measure(MetricSpec::new(name, "s", "ideal time at peak CPU throughput", threshold), |runner| {
        let peak_rate = benchmark::peak_iteration_rate(Simd::selected(), Bench::core_count(), PEAK_SAMPLE_DURATION);
        let (output, summary) = runner.run_local_batch(&args)?;
        let iterations = summary["totals"]["iterations"].as_u64().unwrap_or(0);
        Ok((output.seconds, iterations as f64 / peak_rate))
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
            Threshold::Informational,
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
