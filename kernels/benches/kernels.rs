//! Single-core benchmarks of the Mandelbrot kernel and the PNG encoder. Run them with `cargo bench -p kernels`.
//!
//! To compare the kernel with the CPU's peak iteration rate, use `titan bench kernel`.

use std::time::Duration;

use divan::Bencher;
use divan::counter::BytesCount;

use kernels::benchmark::{BENCH_VIEWS, BenchImage, BenchView, view_iteration_rate};
use kernels::mandelbrot::escape::Simd;

fn main() {
    divan::main();
}

/// Reduces a view's width and height in pixels to a quarter, which is enough to measure the iteration rate.
fn downscale(view: BenchView) -> BenchView {
    BenchView { side_pixels: view.side_pixels / 4, ..view }
}

fn simd_names() -> impl Iterator<Item = &'static str> {
    Simd::available().map(Simd::name)
}

fn simd_from_name(name: &str) -> Simd {
    Simd::available().find(|simd| simd.name() == name).expect("the name comes from `simd_names`")
}

#[divan::bench(args = simd_names(), sample_count = 5)]
fn valley_view(simd_name: &str) -> f64 {
    view_iteration_rate(&downscale(BENCH_VIEWS[0]), simd_from_name(simd_name), Duration::ZERO)
}

#[divan::bench(args = simd_names(), sample_count = 5)]
fn full_set_view(simd_name: &str) -> f64 {
    view_iteration_rate(&downscale(BENCH_VIEWS[1]), simd_from_name(simd_name), Duration::ZERO)
}

/// Encodes an image of each preset view that `args` names.
#[divan::bench(args = ["titan", "full"], sample_count = 5)]
fn png(bencher: Bencher<'_, '_>, view_name: &str) {
    let side_pixels = 1024;
    let image = BenchImage::render(view_name, side_pixels).expect("the view exists");
    bencher
        .counter(BytesCount::new(side_pixels * side_pixels * 3))
        .bench(|| image.encode().expect("writing to memory cannot fail"));
}
