//! Single-core benchmarks of the Mandelbrot kernel and the PNG encoder. Run them with `cargo bench -p kernels`.
//!
//! To compare the kernel with the CPU's peak, use `titan bench kernel`.

use std::time::Duration;

use divan::Bencher;
use divan::counter::BytesCount;

use kernels::benchmark::{BENCH_VIEWS, BenchImage, BenchView, view_iteration_rate};
use kernels::mandelbrot::escape::Simd;

fn main() {
    divan::main();
}

/// Scales a view to a quarter of its resolution, which is enough to measure the iteration rate.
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
fn full_view(simd_name: &str) -> f64 {
    view_iteration_rate(&downscale(BENCH_VIEWS[1]), simd_from_name(simd_name), Duration::ZERO)
}

#[divan::bench(args = ["titan", "full"], sample_count = 5)]
fn png(bencher: Bencher<'_, '_>, view: &str) {
    let side = 1024;
    let image = BenchImage::render(view, side).expect("the view exists");
    bencher.counter(BytesCount::new(side * side * 3)).bench(|| image.encode().expect("writing to memory cannot fail"));
}
