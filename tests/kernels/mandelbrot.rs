//! The kernel from options to files, through the traits alone, with results and outputs in memory.

use kernels::mandelbrot::Tiles;
use kernels::mandelbrot::escape::Simd;
use kernels::mandelbrot::params::Params;
use kernels::{Cancel, Compute, ComputeError, Plan, SinkReport};

use crate::in_memory::{self, Files};

fn plan(options: &[(&str, &str)], outputs: &[&str]) -> Box<dyn Plan> {
    in_memory::plan("mandelbrot", options, outputs)
}

fn loaded(plan: &dyn Plan) -> Box<dyn Compute> {
    in_memory::loaded("mandelbrot", plan)
}

/// Runs the plan, its tasks arriving in that order; those for which `is_missing` holds never have a result.
fn run(plan: &dyn Plan, order: impl Fn(u32) -> u32, is_missing: impl Fn(u32) -> bool) -> (Files, SinkReport) {
    in_memory::run("mandelbrot", plan, order, is_missing)
}

fn in_order(plan: &dyn Plan) -> (Files, SinkReport) {
    run(plan, |task| task, |_| false)
}

fn file<'a>(files: &'a Files, output: &str) -> &'a [u8] {
    &files[&(output.to_owned(), None)]
}

fn decoded(png: &[u8]) -> image::RgbImage {
    image::load_from_memory_with_format(png, image::ImageFormat::Png).unwrap().into_rgb8()
}

/// The array's elements, after checking its header.
fn counts(npy: &[u8], width: u32, height: u32) -> Vec<u32> {
    assert_eq!(npy[..8], *b"\x93NUMPY\x01\x00");
    let header = 10 + usize::from(u16::from_le_bytes([npy[8], npy[9]]));
    assert_eq!(header % 64, 0);
    let text = std::str::from_utf8(&npy[10..header]).unwrap();
    assert!(text.contains(&format!("'descr': '<u4', 'fortran_order': False, 'shape': ({height}, {width})")), "{text}");
    npy[header..].as_chunks().0.iter().map(|bytes| u32::from_le_bytes(*bytes)).collect()
}

const SMALL: [(&str, &str); 2] = [("size", "150x170"), ("iterations", "200")];

fn small(tiles: &'static str, outputs: &[&str]) -> Box<dyn Plan> {
    plan(&[SMALL[0], SMALL[1], ("tiles", tiles), ("palette", "titan")], outputs)
}

#[test]
fn files_depend_neither_on_tiles_nor_on_their_order() {
    let outputs = ["output", "counts"];
    let (expected, report) = in_order(small("1x1", &outputs).as_ref());
    for tiles in ["1x170", "150x1", "4x4", "7x11", "auto"] {
        let plan = small(tiles, &outputs);
        let last = plan.tasks() - 1;
        assert!(in_order(plan.as_ref()) == (expected.clone(), report.clone()), "{tiles} in order");
        assert!(run(plan.as_ref(), |task| last - task, |_| false).0 == expected, "{tiles} backwards");
        let scattered = |task| if last < 12 { task } else { (u64::from(task) * 7919 % u64::from(last + 1)) as u32 };
        assert!(run(plan.as_ref(), scattered, |_| false).0 == expected, "{tiles} scattered");
    }
}

#[test]
fn a_deep_picture_depends_neither_on_tiles_nor_on_the_machine() {
    let deep = |tiles| {
        let options = [("view", "amulet"), ("size", "75x43"), ("tiles", tiles)];
        in_order(plan(&options, &["output", "counts"]).as_ref())
    };
    let (files, report) = deep("1x1");
    assert_eq!(report.totals, [("pixels", 75 * 43), ("iterations", 8_166_078)]);
    for tiles in ["5x1", "7x11", "75x43"] {
        assert!(deep(tiles) == (files.clone(), report.clone()), "{tiles}");
    }
}

#[test]
fn several_points_of_a_pixel_are_averaged_as_light() {
    let options = |size, samples| [("size", size), ("samples", samples), ("iterations", "200"), ("palette", "gray")];
    let (fine, report) = in_order(plan(&options("120x90", "1"), &["output", "counts"]).as_ref());
    let (files, averaged) = in_order(plan(&options("40x30", "9"), &["output", "counts"]).as_ref());
    assert_eq!((report.totals[1], averaged.totals[0]), (averaged.totals[1], ("pixels", 40 * 30)));
    let fine_picture = decoded(file(&fine, "output"));
    let picture = decoded(file(&files, "output"));
    let fine_counts = counts(file(&fine, "counts"), 120, 90);
    let counts = counts(file(&files, "counts"), 40, 30);
    let light = |value: u8| (f64::from(value) / 255.0).powf(2.2);
    for (x, y, pixel) in picture.enumerate_pixels() {
        let points = || (0..9).map(|i| (x * 3 + i % 3, y * 3 + i / 3));
        let mean = points().map(|(x, y)| light(fine_picture.get_pixel(x, y).0[0])).sum::<f64>() / 9.0;
        assert!((light(pixel.0[0]) - mean).abs() < 0.02, "{x},{y}");
        let least = points().map(|(x, y)| fine_counts[(y * 120 + x) as usize]).min();
        assert_eq!(Some(counts[(y * 40 + x) as usize]), least);
    }
    let tiled = [options("40x30", "9").to_vec(), vec![("tiles", "7x11")]].concat();
    assert!(in_order(plan(&tiled, &["output", "counts"]).as_ref()).0 == files);
}

#[test]
fn a_shaded_picture_does_not_depend_on_tiles() {
    let draw = |tiles, samples| {
        let options = [("view", "seahorse"), ("size", "31x23"), ("palette", "relief"), ("tiles", tiles)];
        in_order(plan(&[&options[..], &[("samples", samples)]].concat(), &["output", "counts"]).as_ref())
    };
    for samples in ["1", "4"] {
        let whole = draw("1x1", samples);
        assert!(["31x23", "1x7", "4x5"].into_iter().all(|tiles| draw(tiles, samples) == whole), "{samples} points");
    }
}

#[test]
fn the_limit_of_a_deep_place_is_found() {
    let center = kernels::mandelbrot::views::find("amulet").unwrap().center;
    let options = |limit| [("center", center), ("width", "1e-30"), ("size", "40x30"), ("iterations", limit)];
    let found = plan(&options("auto"), &[]).params();
    assert_eq!(found, plan(&options("auto")[..3], &[]).params(), "it is the default there");
    let limit = u32::from_le_bytes(found[44..48].try_into().unwrap());
    assert!((3000..20_000).contains(&limit), "{limit}");
}

#[test]
fn the_picture_has_the_colours_of_the_counts() {
    let (files, report) = in_order(small("3x2", &["output", "counts"]).as_ref());
    let counts = counts(file(&files, "counts"), 150, 170);
    let picture = decoded(file(&files, "output"));
    assert_eq!(picture.dimensions(), (150, 170));
    for (pixel, &count) in picture.pixels().zip(&counts) {
        let escaped = [5, 13, 23].map(|factor| (count * factor % 256) as u8);
        assert_eq!(pixel.0, if count == 200 { [0; 3] } else { escaped });
    }
    let iterations = counts.iter().map(|&count| u64::from(count)).sum();
    assert_eq!(report.totals, [("pixels", 150 * 170), ("iterations", iterations)]);
}

#[test]
fn tiles_have_files_of_their_own() {
    let (files, _) = in_order(small("3x2", &["output", "tiles-dir"]).as_ref());
    let picture = decoded(file(&files, "output"));
    assert_eq!(files.len(), 7);
    for (row, column) in (0..2).flat_map(|row| (0..3).map(move |column| (row, column))) {
        let tile = decoded(&files[&("tiles-dir".to_owned(), Some(format!("tile-{row}-{column}.png")))]);
        let part = image::imageops::crop_imm(&picture, column * 50, row * 85, 50, 85).to_image();
        assert!(tile == part, "row {row} column {column}");
    }
}

#[test]
fn a_missing_tile_is_striped_in_the_picture_and_marked_in_the_counts() {
    let plan = small("3x2", &["output", "counts", "tiles-dir"]);
    let (whole, _) = in_order(plan.as_ref());
    let (files, report) = run(plan.as_ref(), |task| 5 - task, |task| task == 4);
    let is_missing = |x: u32, y: u32| (50..100).contains(&x) && y >= 85;
    let whole_picture = decoded(file(&whole, "output"));
    let picture = decoded(file(&files, "output"));
    let whole_counts = counts(file(&whole, "counts"), 150, 170);
    let counts = counts(file(&files, "counts"), 150, 170);
    for (x, y, pixel) in picture.enumerate_pixels() {
        let at = (y * 150 + x) as usize;
        if is_missing(x, y) {
            assert!([[255, 0, 255], [40, 40, 40]].contains(&pixel.0));
            assert_eq!(counts[at], u32::MAX);
        } else {
            assert_eq!((pixel, counts[at]), (whole_picture.get_pixel(x, y), whole_counts[at]));
        }
    }
    assert_eq!(report.totals[0], ("pixels", 150 * 170 - 50 * 85));
    assert!(!files.contains_key(&("tiles-dir".to_owned(), Some("tile-1-1.png".to_owned()))));
}

#[test]
fn a_picture_without_any_tile_is_all_stripes() {
    let (files, report) = run(small("2x2", &["output"]).as_ref(), |task| task, |_| true);
    assert_eq!(decoded(file(&files, "output")).get_pixel(0, 0).0, [255, 0, 255]);
    assert_eq!(report.totals, [("pixels", 0), ("iterations", 0)]);
}

#[test]
fn only_what_is_wanted_is_created() {
    assert_eq!(in_order(small("2x2", &["counts"]).as_ref()).0.len(), 1);
    assert_eq!(in_order(small("2x2", &[]).as_ref()).0.len(), 0);
}

#[test]
fn files_are_within_their_estimates() {
    let outputs = ["output", "counts", "tiles-dir"];
    let plan = plan(&[SMALL[0], ("view", "titan"), ("palette", "titan"), ("tiles", "5x5")], &outputs);
    let (files, _) = in_order(plan.as_ref());
    for (output, most) in plan.output_bytes() {
        let bytes: usize = files.iter().filter(|(key, _)| key.0 == output).map(|(_, file)| file.len()).sum();
        assert!(bytes as u64 <= most, "{output}: {bytes} bytes, {most} estimated");
    }
}

#[test]
fn a_task_that_would_take_hours_can_be_cancelled() {
    // Orbits near -0.75 need billions of steps to settle.
    let options = [("center", "-0.75,0"), ("width", "1e-9"), ("iterations", "4000000000")];
    let plan = plan(&[options[0], options[1], options[2], ("size", "60000x2"), ("tiles", "1x1")], &["output"]);
    for simd in Simd::available() {
        in_memory::assert_can_be_cancelled(&Tiles::new(Params::decode(&plan.params()).unwrap(), simd));
    }
}

#[test]
fn every_instruction_set_gives_the_same_bytes() {
    for (view, palette) in [("titan", "ultra"), ("full", "twilight"), ("spiral", "titan"), ("amulet", "ultra")] {
        let options = [("view", view), ("palette", palette), ("size", "97x61"), ("tiles", "1x1")];
        let params = Params::decode(&plan(&options, &["output", "counts"]).params()).unwrap();
        let bytes = |simd| Tiles::new(params.clone(), simd).compute(0, &Cancel::default()).unwrap();
        let portable = bytes(Simd::Portable);
        assert!(Simd::available().all(|simd| bytes(simd) == portable), "{view} {palette}");
    }
}

#[test]
fn tasks_outside_the_plan_and_foreign_parameters_are_refused() {
    let plan = small("2x2", &["output"]);
    assert_eq!(
        loaded(plan.as_ref()).compute(4, &Cancel::default()),
        Err(ComputeError::NoSuchTask { task: 4, tasks: 4 })
    );
    let refused = kernels::find("mandelbrot").unwrap().load(b"something else");
    assert!(matches!(refused.err(), Some(ComputeError::BadParams { .. })));
}

#[test]
fn results_fit_the_memory_that_is_asked_for() {
    let plan = small("7x3", &["output", "counts"]);
    assert!((0..plan.tasks()).all(|task| plan.result_bytes(task) < plan.task_memory_bytes()));
}

#[test]
fn an_orbit_from_planning_gives_the_same_result() {
    let center = kernels::mandelbrot::views::find("amulet").unwrap().center;
    let other = plan(&[("center", center), ("width", "1e-20"), ("size", "40x30")], &[]).precomputed().unwrap();
    for (kernel, width) in [("mandelbrot", "width"), ("zoom", "to")] {
        let options = [("center", center), (width, "1e-30"), ("size", "40x30"), ("seconds", "1")];
        let plan = in_memory::plan(kernel, &options, &["output"]);
        let result = |precomputed: &[u8]| {
            let compute = in_memory::loaded(kernel, plan.as_ref());
            compute.preload(precomputed);
            compute.compute(plan.tasks() - 1, &Cancel::default()).unwrap()
        };
        assert_eq!([result(&plan.precomputed().unwrap()), result(&other)], [result(&[]), result(b"nonsense")]);
    }
}

#[test]
fn a_quarter_turn_rotates_the_pixels() {
    for view in ["seahorse", "amulet"] {
        let draw = |angle| {
            let options = [("view", view), ("size", "40x40"), ("rotate", angle), ("from-count", "0")];
            decoded(file(&in_order(plan(&options, &["output"]).as_ref()).0, "output"))
        };
        assert!(draw("90") == image::imageops::rotate270(&draw("0")), "{view}");
    }
}

#[test]
fn density_and_offset_move_along_the_gradient() {
    let draw = |colors: &[(&str, &str)]| {
        let options = [&[("view", "seahorse"), ("size", "40x30")], colors].concat();
        decoded(file(&in_order(plan(&options, &["output"]).as_ref()).0, "output"))
    };
    let kfp =
        |divisor, offset| format!("IterDiv: {divisor}\nColorOffset: {offset}\nColors: 0,0,0,255,128,0,255,255,255,\n");
    assert!(draw(&[("color-offset", "1")]) == draw(&[]) && draw(&[("color-offset", "0.5")]) != draw(&[]));
    assert!(draw(&[("color-density", "2")]) != draw(&[]));
    let adjusted = draw(&[("palette", &kfp(1, 0)), ("color-density", "0.25"), ("color-offset", "0.5")]);
    assert!(adjusted == draw(&[("palette", &kfp(4, 512))]) && adjusted != draw(&[("palette", &kfp(1, 512))]));
}
