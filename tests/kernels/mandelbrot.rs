//! Tests of the `mandelbrot` kernel, from options to output files, run in memory.
//!
//! The kernel has three outputs: the image (`output`), the escape count of each pixel (`counts`), and one image per
//! tile (`tiles-dir`). The view `amulet` is a deep zoom, which needs more precision than `f64` has.

use kernels::mandelbrot::escape::Simd;
use kernels::mandelbrot::params::ImageParams;
use kernels::mandelbrot::{FORMAT_3, TileRenderer};
use kernels::{CancelFlag, Compute, ComputeError, KernelPlan, SinkReport};

use crate::in_memory::{self, OutputFiles};

fn create_plan(options: &[(&str, &str)], outputs: &[&str]) -> Box<dyn KernelPlan> {
    in_memory::create_plan("mandelbrot", options, outputs)
}

fn load_compute(plan: &dyn KernelPlan) -> Box<dyn Compute> {
    in_memory::load_compute("mandelbrot", plan)
}

fn run_plan(
    plan: &dyn KernelPlan,
    task_at_position: impl Fn(u32) -> u32,
    is_missing: impl Fn(u32) -> bool,
) -> (OutputFiles, SinkReport) {
    in_memory::run_plan("mandelbrot", plan, task_at_position, is_missing)
}

fn run_in_order(plan: &dyn KernelPlan) -> (OutputFiles, SinkReport) {
    run_plan(plan, |task| task, |_| false)
}

fn output_file<'a>(files: &'a OutputFiles, output: &str) -> &'a [u8] {
    &files[&(output.to_owned(), None)]
}

fn decode_png(png: &[u8]) -> image::RgbImage {
    image::load_from_memory_with_format(png, image::ImageFormat::Png).unwrap().into_rgb8()
}

/// Checks the header of a NumPy file, and returns its escape counts.
fn parse_counts(npy: &[u8], width: u32, height: u32) -> Vec<u32> {
    // The file starts with an 8-byte magic number and version, and the 2-byte length of the text header.
    assert_eq!(npy[..8], *b"\x93NUMPY\x01\x00");
    let data_start = 10 + usize::from(u16::from_le_bytes([npy[8], npy[9]]));
    assert_eq!(data_start % 64, 0);
    let header = std::str::from_utf8(&npy[10..data_start]).unwrap();
    assert!(
        header.contains(&format!("'descr': '<u4', 'fortran_order': False, 'shape': ({height}, {width})")),
        "{header}"
    );
    npy[data_start..].as_chunks().0.iter().map(|bytes| u32::from_le_bytes(*bytes)).collect()
}

const SMALL_IMAGE_OPTIONS: [(&str, &str); 2] = [("size", "150x170"), ("iterations", "200")];

fn small_plan(tiles: &'static str, outputs: &[&str]) -> Box<dyn KernelPlan> {
    create_plan(&[SMALL_IMAGE_OPTIONS[0], SMALL_IMAGE_OPTIONS[1], ("tiles", tiles), ("palette", "titan")], outputs)
}

#[test]
fn output_is_independent_of_tiling_and_task_order() {
    let outputs = ["output", "counts"];
    let (expected, report) = run_in_order(small_plan("1x1", &outputs).as_ref());
    for tiles in ["1x170", "150x1", "4x4", "7x11", "auto"] {
        let plan = small_plan(tiles, &outputs);
        let last_task = plan.task_count() - 1;
        assert!(run_in_order(plan.as_ref()) == (expected.clone(), report.clone()), "{tiles} in order");
        assert!(run_plan(plan.as_ref(), |task| last_task - task, |_| false).0 == expected, "{tiles} backwards");
        // Multiplying by a prime, modulo the task count, permutes the tasks.
        let scattered_order =
            |task| if last_task < 12 { task } else { (u64::from(task) * 7919 % u64::from(last_task + 1)) as u32 };
        assert!(run_plan(plan.as_ref(), scattered_order, |_| false).0 == expected, "{tiles} scattered");
    }
}

#[test]
fn deep_zoom_is_reproducible_and_independent_of_tiling() {
    let render_deep_zoom = |tiles| {
        let options = [("view", "amulet"), ("size", "75x43"), ("tiles", tiles)];
        run_in_order(create_plan(&options, &["output", "counts"]).as_ref())
    };
    let (files, report) = render_deep_zoom("1x1");
    // Every machine must compute exactly this number of iterations.
    assert_eq!(report.totals, [("pixels", 75 * 43), ("iterations", 8_166_078)]);
    for tiles in ["5x1", "7x11", "75x43"] {
        assert!(render_deep_zoom(tiles) == (files.clone(), report.clone()), "{tiles}");
    }
}

#[test]
fn supersampling_averages_in_linear_light() {
    // Each pixel of a 40x30 image with 9 samples covers 3x3 pixels of a 120x90 image with one sample.
    let options = |size, samples| [("size", size), ("samples", samples), ("iterations", "200"), ("palette", "gray")];
    let (fine_files, fine_report) = run_in_order(create_plan(&options("120x90", "1"), &["output", "counts"]).as_ref());
    let (supersampled_files, supersampled_report) =
        run_in_order(create_plan(&options("40x30", "9"), &["output", "counts"]).as_ref());
    // The totals are `pixels` and `iterations`. Both renders compute the same points, so their iterations are equal.
    assert_eq!(
        (fine_report.totals[1], supersampled_report.totals[0]),
        (supersampled_report.totals[1], ("pixels", 40 * 30))
    );
    let fine_image = decode_png(output_file(&fine_files, "output"));
    let supersampled_image = decode_png(output_file(&supersampled_files, "output"));
    let fine_counts = parse_counts(output_file(&fine_files, "counts"), 120, 90);
    let supersampled_counts = parse_counts(output_file(&supersampled_files, "counts"), 40, 30);
    let to_linear = |value: u8| (f64::from(value) / 255.0).powf(2.2);
    for (x, y, pixel) in supersampled_image.enumerate_pixels() {
        let sample_points = || (0..9).map(|i| (x * 3 + i % 3, y * 3 + i / 3));
        let mean = sample_points().map(|(x, y)| to_linear(fine_image.get_pixel(x, y).0[0])).sum::<f64>() / 9.0;
        assert!((to_linear(pixel.0[0]) - mean).abs() < 0.02, "{x},{y}");
        let min_count = sample_points().map(|(x, y)| fine_counts[(y * 120 + x) as usize]).min();
        assert_eq!(Some(supersampled_counts[(y * 40 + x) as usize]), min_count);
    }
    let tiled_options = [options("40x30", "9").to_vec(), vec![("tiles", "7x11")]].concat();
    assert!(run_in_order(create_plan(&tiled_options, &["output", "counts"]).as_ref()).0 == supersampled_files);
}

#[test]
fn shaded_image_is_independent_of_tiling() {
    // The palette `relief` shades each sample by comparing it with its neighbors, which may be in another tile.
    let render = |tiles, samples| {
        let options = [("view", "seahorse"), ("size", "31x23"), ("palette", "relief"), ("tiles", tiles)];
        run_in_order(create_plan(&[&options[..], &[("samples", samples)]].concat(), &["output", "counts"]).as_ref())
    };
    for samples in ["1", "4"] {
        let untiled = render("1x1", samples);
        assert!(
            ["31x23", "1x7", "4x5"].into_iter().all(|tiles| render(tiles, samples) == untiled),
            "{samples} samples"
        );
    }
}

#[test]
fn render_of_format_3_keeps_its_shading() {
    for (samples, pixels_crc) in [("1", 0xdfa7_8032), ("9", 0x5da0_9d2e)] {
        let options =
            [("view", "seahorse"), ("size", "31x23"), ("palette", "relief"), ("samples", samples), (FORMAT_3, "")];
        let (files, _) = run_in_order(create_plan(&options, &["output"]).as_ref());
        assert_eq!(crc32fast::hash(&decode_png(output_file(&files, "output"))), pixels_crc, "{samples} samples");
    }
}

#[test]
fn shaded_antenna_is_symmetric_and_darkest_on_real_axis() {
    for (height, samples) in [12, 13].into_iter().flat_map(|height| ["1", "4", "9", "16"].map(|n| (height, n))) {
        let size = format!("16x{height}");
        let options =
            [("center", "-1.97,0"), ("width", "0.02"), ("size", &size), ("palette", "ink"), ("samples", samples)];
        let (files, _) = run_in_order(create_plan(&options, &["output"]).as_ref());
        let image = decode_png(output_file(&files, "output"));
        assert!(image == image::imageops::flip_vertical(&image), "{size}, {samples} samples");
        for column in 0..16 {
            let from_axis: Vec<u8> = (height / 2..height).map(|row| image[(column, row)].0[0]).collect();
            assert!(from_axis.is_sorted() && from_axis[0] < 192, "{size}, {samples} samples: {from_axis:?}");
        }
    }
}

#[test]
fn iteration_limit_is_chosen_automatically_for_deep_zoom() {
    let center = kernels::mandelbrot::views::find("amulet").unwrap().center;
    let options = |limit| [("center", center), ("width", "1e-30"), ("size", "40x30"), ("iterations", limit)];
    let params = create_plan(&options("auto"), &[]).params();
    // The first three options omit `iterations`.
    assert_eq!(params, create_plan(&options("auto")[..3], &[]).params(), "auto should be the default at this depth");
    // Bytes 44 to 47 of the encoded parameters hold the iteration limit.
    let limit = u32::from_le_bytes(params[44..48].try_into().unwrap());
    assert!((3000..20_000).contains(&limit), "{limit}");
}

#[test]
fn pixel_colors_match_escape_counts() {
    let (files, report) = run_in_order(small_plan("3x2", &["output", "counts"]).as_ref());
    let counts = parse_counts(output_file(&files, "counts"), 150, 170);
    let image = decode_png(output_file(&files, "output"));
    assert_eq!(image.dimensions(), (150, 170));
    for (pixel, &count) in image.pixels().zip(&counts) {
        // This is the formula of the palette `titan`. Points that reach the limit of 200 iterations are black.
        let escaped_color = [5, 13, 23].map(|factor| (count * factor % 256) as u8);
        assert_eq!(pixel.0, if count == 200 { [0; 3] } else { escaped_color });
    }
    let iterations = counts.iter().map(|&count| u64::from(count)).sum();
    assert_eq!(report.totals, [("pixels", 150 * 170), ("iterations", iterations)]);
}

#[test]
fn tile_files_match_image_regions() {
    let (files, _) = run_in_order(small_plan("3x2", &["output", "tiles-dir"]).as_ref());
    let image = decode_png(output_file(&files, "output"));
    // The files are the image and its six tiles. Each tile has 50x85 pixels.
    assert_eq!(files.len(), 7);
    for (row, column) in (0..2).flat_map(|row| (0..3).map(move |column| (row, column))) {
        let tile = decode_png(&files[&("tiles-dir".to_owned(), Some(format!("tile-{row}-{column}.png")))]);
        let cropped = image::imageops::crop_imm(&image, column * 50, row * 85, 50, 85).to_image();
        assert!(tile == cropped, "row {row} column {column}");
    }
}

#[test]
fn missing_tile_is_striped_in_image_and_marked_in_counts() {
    let plan = small_plan("3x2", &["output", "counts", "tiles-dir"]);
    let (complete_files, _) = run_in_order(plan.as_ref());
    // Tasks arrive in reverse order. Task 4, the middle tile of the bottom row, is missing.
    let (files, report) = run_plan(plan.as_ref(), |task| 5 - task, |task| task == 4);
    let is_in_missing_tile = |x: u32, y: u32| (50..100).contains(&x) && y >= 85;
    let complete_image = decode_png(output_file(&complete_files, "output"));
    let image = decode_png(output_file(&files, "output"));
    let complete_counts = parse_counts(output_file(&complete_files, "counts"), 150, 170);
    let counts = parse_counts(output_file(&files, "counts"), 150, 170);
    for (x, y, pixel) in image.enumerate_pixels() {
        let index = (y * 150 + x) as usize;
        if is_in_missing_tile(x, y) {
            // The stripes are magenta and dark gray.
            assert!([[255, 0, 255], [40, 40, 40]].contains(&pixel.0));
            assert_eq!(counts[index], u32::MAX);
        } else {
            assert_eq!((pixel, counts[index]), (complete_image.get_pixel(x, y), complete_counts[index]));
        }
    }
    assert_eq!(report.totals[0], ("pixels", 150 * 170 - 50 * 85));
    assert!(!files.contains_key(&("tiles-dir".to_owned(), Some("tile-1-1.png".to_owned()))));
}

#[test]
fn image_is_striped_when_all_tiles_are_missing() {
    let (files, report) = run_plan(small_plan("2x2", &["output"]).as_ref(), |task| task, |_| true);
    assert_eq!(decode_png(output_file(&files, "output")).get_pixel(0, 0).0, [255, 0, 255]);
    assert_eq!(report.totals, [("pixels", 0), ("iterations", 0)]);
}

#[test]
fn only_requested_outputs_are_created() {
    assert_eq!(run_in_order(small_plan("2x2", &["counts"]).as_ref()).0.len(), 1);
    assert_eq!(run_in_order(small_plan("2x2", &[]).as_ref()).0.len(), 0);
}

#[test]
fn output_sizes_stay_within_estimates() {
    let outputs = ["output", "counts", "tiles-dir"];
    let plan =
        create_plan(&[SMALL_IMAGE_OPTIONS[0], ("view", "titan"), ("palette", "titan"), ("tiles", "5x5")], &outputs);
    let (files, _) = run_in_order(plan.as_ref());
    for (output, estimated_bytes) in plan.output_bytes() {
        let actual_bytes: usize =
            files.iter().filter(|(key, _)| key.0 == output).map(|(_, contents)| contents.len()).sum();
        assert!(actual_bytes as u64 <= estimated_bytes, "{output}: {actual_bytes} bytes, {estimated_bytes} estimated");
    }
}

#[test]
fn long_running_task_can_be_cancelled() {
    // Orbits near -0.75 need billions of iterations to converge or escape.
    let options = [("center", "-0.75,0"), ("width", "1e-9"), ("iterations", "4000000000")];
    let plan = create_plan(&[options[0], options[1], options[2], ("size", "60000x2"), ("tiles", "1x1")], &["output"]);
    for simd in Simd::available() {
        in_memory::assert_can_be_cancelled(&TileRenderer::new(ImageParams::decode(&plan.params()).unwrap(), simd));
    }
}

#[test]
fn all_instruction_sets_produce_identical_bytes() {
    for (view, palette) in [("titan", "ultra"), ("full", "twilight"), ("spiral", "titan"), ("amulet", "ultra")] {
        let options = [("view", view), ("palette", palette), ("size", "97x61"), ("tiles", "1x1")];
        let params = ImageParams::decode(&create_plan(&options, &["output", "counts"]).params()).unwrap();
        let render_tile = |simd| TileRenderer::new(params.clone(), simd).compute(0, &CancelFlag::default()).unwrap();
        let portable_bytes = render_tile(Simd::Portable);
        assert!(Simd::available().all(|simd| render_tile(simd) == portable_bytes), "{view} {palette}");
    }
}

#[test]
fn rejects_unknown_task_and_malformed_params() {
    let plan = small_plan("2x2", &["output"]);
    assert_eq!(
        load_compute(plan.as_ref()).compute(4, &CancelFlag::default()),
        Err(ComputeError::NoSuchTask { task: 4, task_count: 4 })
    );
    let result = kernels::find("mandelbrot").unwrap().load(b"something else");
    assert!(matches!(result.err(), Some(ComputeError::BadParams { .. })));
}

#[test]
fn results_fit_in_requested_task_memory() {
    let plan = small_plan("7x3", &["output", "counts"]);
    assert!((0..plan.task_count()).all(|task| plan.result_bytes(task) < plan.task_memory_bytes()));
}

#[test]
fn precomputed_orbit_does_not_change_result() {
    // Planning a deep zoom computes the orbit of its center, which tasks can preload instead of recomputing it. The
    // result must be the same with the correct orbit, the orbit of another view, no data, and invalid data.
    let center = kernels::mandelbrot::views::find("amulet").unwrap().center;
    let other_view_orbit =
        create_plan(&[("center", center), ("width", "1e-20"), ("size", "40x30")], &[]).precomputed_data().unwrap();
    for (kernel, width_option) in [("mandelbrot", "width"), ("zoom", "to")] {
        let options = [("center", center), (width_option, "1e-30"), ("size", "40x30"), ("seconds", "1")];
        let plan = in_memory::create_plan(kernel, &options, &["output"]);
        let compute_last_task = |precomputed: &[u8]| {
            let compute = in_memory::load_compute(kernel, plan.as_ref());
            compute.preload(precomputed);
            compute.compute(plan.task_count() - 1, &CancelFlag::default()).unwrap()
        };
        assert_eq!(
            [compute_last_task(&plan.precomputed_data().unwrap()), compute_last_task(&other_view_orbit)],
            [compute_last_task(&[]), compute_last_task(b"nonsense")]
        );
    }
}

#[test]
fn rotation_by_90_degrees_matches_rotated_image() {
    for view in ["seahorse", "amulet"] {
        let render = |angle| {
            // `from-count` fixes the count at which the palette starts, so that both images use the same colors.
            let options = [("view", view), ("size", "40x40"), ("rotate", angle), ("from-count", "0")];
            decode_png(output_file(&run_in_order(create_plan(&options, &["output"]).as_ref()).0, "output"))
        };
        assert!(render("90") == image::imageops::rotate270(&render("0")), "{view}");
    }
}

#[test]
fn color_density_and_offset_scale_and_shift_gradient() {
    let render = |color_options: &[(&str, &str)]| {
        let options = [&[("view", "seahorse"), ("size", "40x30")], color_options].concat();
        decode_png(output_file(&run_in_order(create_plan(&options, &["output"]).as_ref()).0, "output"))
    };
    // A palette in the KFP format of the program Kalles Fraktaler. `IterDiv` divides the density, and `ColorOffset` is
    // in 1024ths of the gradient.
    let kfp_palette =
        |divisor, offset| format!("IterDiv: {divisor}\nColorOffset: {offset}\nColors: 0,0,0,255,128,0,255,255,255,\n");
    // The gradient is cyclic, so an offset of 1 has no effect.
    assert!(render(&[("color-offset", "1")]) == render(&[]) && render(&[("color-offset", "0.5")]) != render(&[]));
    assert!(render(&[("color-density", "2")]) != render(&[]));
    let adjusted_image = render(&[("palette", &kfp_palette(1, 0)), ("color-density", "0.25"), ("color-offset", "0.5")]);
    assert!(
        adjusted_image == render(&[("palette", &kfp_palette(4, 512))])
            && adjusted_image != render(&[("palette", &kfp_palette(1, 512))])
    );
}
