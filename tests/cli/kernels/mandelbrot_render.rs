//! Tests that the images and escape counts (the number of iterations of each pixel) of `titan run mandelbrot` match a
//! naive reference renderer, regardless of how the work is tiled and distributed.

use titan_tests::test_env::images::{EscapeCountGrid, ReferenceView, decode_png, read_png};
use titan_tests::test_env::{ProcessOutput, TestEnv};

/// The named views that `--help` lists, as (name, center, width, iterations).
const NAMED_VIEWS: [(&str, (f64, f64), f64, u32); 7] = [
    ("full", (-0.5, 0.0), 3.0, 1000),
    ("titan", (-0.746, 0.102), 0.004, 1000),
    ("seahorse", (-0.7435669, 0.1314023), 0.0022878, 3000),
    ("elephant", (0.286931868895, 0.014286693904), 0.00064, 2500),
    ("spiral", (-0.77468061063, -0.13741688560), 1.5e-5, 4000),
    ("eye", (-1.25066, 0.02012), 0.00017, 4000),
    ("minibrot", (-0.743643135, 0.131825963), 1.6e-5, 5000),
];

/// Renders the image to `out.png` and the escape counts to `out.npy`.
#[track_caller]
fn render(env: &TestEnv, options: &str) -> ProcessOutput {
    env.run_titan(&format!("run mandelbrot -q -o out.png --counts out.npy {options}")).assert_exit_code(0)
}

/// Renders with `options`, and asserts that the escape counts and colors match a reference render of `view`.
#[track_caller]
fn assert_matches_reference(env: &TestEnv, options: &str, view: ReferenceView) {
    render(env, &format!("--palette titan {options}"));
    let expected = view.compute_counts();
    let counts = EscapeCountGrid::read_npy(&env.path("out.npy"));
    assert_eq!(counts.size, expected.size);
    let mismatch_count = counts.values.iter().zip(&expected.values).filter(|(a, b)| a != b).count();
    assert_eq!(mismatch_count, 0, "wrong counts with {options}");
    assert!(read_png(&env.path("out.png")) == expected.to_image(view.max_iterations), "wrong colors with {options}");
}

#[test]
fn named_views_match_reference_renderer() {
    let env = TestEnv::new();
    for (name, center, width, max_iterations) in NAMED_VIEWS {
        let view = ReferenceView { center, width, size: (40, 30), max_iterations };
        assert_matches_reference(&env, &format!("--view {name} --size 40x30"), view);
        let counts = view.compute_counts().values;
        assert!(counts.iter().any(|count| count != &counts[0]), "{name} should not be a uniform image");
    }
    env.wait_for_cleanup();
}

#[test]
fn arbitrary_sizes_and_locations_match_reference_renderer() {
    let env = TestEnv::new();
    for (center, width, size, max_iterations) in [
        ((-0.5, 0.0), 3.0, (1, 1), 50),
        ((-0.5, 0.25), 3.0, (7, 3), 1),
        ((0.3, -0.5), 0.5, (3, 70), 2),
        ((-1.75, 0.001), 0.1, (129, 65), 300),
        ((-0.1, 0.9), 1e-9, (33, 31), 400),
        ((1e3, -1e3), 10.0, (16, 16), 100),
    ] {
        let options = format!(
            "--center {},{} --width {width} --size {}x{} --iterations {max_iterations}",
            center.0, center.1, size.0, size.1
        );
        assert_matches_reference(&env, &options, ReferenceView { center, width, size, max_iterations });
    }
}

#[test]
fn center_width_and_iterations_override_named_view() {
    let env = TestEnv::new();
    let size = (24, 18);
    let base_view = ReferenceView { center: (-0.746, 0.102), width: 0.004, size, max_iterations: 1000 };
    let view_options = "--size 24x18 --view titan";
    // A negative coordinate is accepted with or without an equals sign.
    assert_matches_reference(
        &env,
        &format!("{view_options} --center -0.7,-0.3"),
        ReferenceView { center: (-0.7, -0.3), ..base_view },
    );
    assert_matches_reference(
        &env,
        &format!("{view_options} --center=-0.7,-0.3"),
        ReferenceView { center: (-0.7, -0.3), ..base_view },
    );
    assert_matches_reference(
        &env,
        &format!("--center .25,-0 {view_options}"),
        ReferenceView { center: (0.25, 0.0), ..base_view },
    );
    assert_matches_reference(&env, &format!("{view_options} --width 1e-3"), ReferenceView { width: 1e-3, ..base_view });
    assert_matches_reference(
        &env,
        &format!("{view_options} --iterations 123"),
        ReferenceView { max_iterations: 123, ..base_view },
    );
}

#[test]
fn output_is_independent_of_tiling_and_scheduling() {
    let env = TestEnv::new();
    let view_options = "--view seahorse --size 150x110 --iterations 400";
    render(&env, view_options);
    let expected_image = env.read("out.png");
    let expected_counts = env.read("out.npy");
    for distribution_options in [
        "--tiles 1x1",
        "--tiles 150x1",
        "--tiles 7x13 --local 3",
        "--tiles 3x110 -j 1",
        "--tiles auto --local 2 --policy round-robin",
        "--tiles 5x5 --local 4 --policy least-loaded -j 3",
        "--hosts : -j +2",
        "--hosts 3/: --local 2 --tiles 20x20",
    ] {
        render(&env, &format!("{view_options} {distribution_options}"));
        assert!(env.read("out.png") == expected_image, "the image differs with {distribution_options}");
        assert!(env.read("out.npy") == expected_counts, "the counts differ with {distribution_options}");
    }
    // Omitting `--counts` does not change the image.
    env.run_titan(&format!("run mandelbrot -q -o alone.png {view_options}")).assert_exit_code(0);
    assert!(env.read("alone.png") == expected_image);
}

#[test]
fn tile_files_match_regions_of_full_image() {
    let env = TestEnv::new();
    render(&env, "--size 101x67 --tiles 4x3 --tiles-dir tiles --local 2");
    let image = read_png(&env.path("out.png"));
    let mut pixel_count = 0;
    for row in 0..3u32 {
        for column in 0..4u32 {
            let tile = read_png(&env.path(&format!("tiles/tile-{row}-{column}.png")));
            let left = column * 101 / 4;
            let top = row * 67 / 3;
            for (x, y, pixel) in tile.enumerate_pixels() {
                assert_eq!(pixel, image.get_pixel(left + x, top + y), "tile {row} {column} at {x},{y}");
            }
            pixel_count += tile.width() * tile.height();
        }
    }
    assert_eq!(pixel_count, 101 * 67);
    assert_eq!(
        std::fs::read_dir(env.path("tiles")).unwrap().count(),
        12,
        "the directory should contain only the tiles"
    );
}

#[test]
fn dash_as_output_path_writes_to_stdout() {
    let env = TestEnv::new();
    render(&env, "--size 80x60");
    let image_output = env.run_titan("run mandelbrot -q -o - --size 80x60 --local 2 --tiles 3x5").assert_exit_code(0);
    assert!(image_output.stdout == env.read("out.png"));
    assert_eq!(decode_png(&image_output.stdout).dimensions(), (80, 60));
    assert_eq!(env.work_files(), ["out.npy", "out.png"]);
    let counts_output = env.run_titan("run mandelbrot -q -o out2.png --counts - --size 80x60").assert_exit_code(0);
    assert!(counts_output.stdout == env.read("out.npy"));
}

#[test]
fn existing_image_is_replaced_only_after_render_completes() {
    let env = TestEnv::new();
    env.write("out.png", "old");
    // The image has two tiles. Task 1 completes, and task 2 blocks.
    let mut process =
        env.spawn_titan_with_faults(&env.blocking_fault("1"), "run mandelbrot -v -o out.png --size 9x9 --tiles 1x2");
    process.wait_for_stderr("task 1 on localhost: done");
    assert_eq!(env.read("out.png"), b"old");
    env.unblock_tasks();
    process.wait().assert_exit_code(0);
    assert_eq!(read_png(&env.path("out.png")).dimensions(), (9, 9));
    env.wait_for_cleanup();
}

#[test]
fn renders_location_file_from_another_program() {
    let env = TestEnv::new();
    let re = "-1.94027658588345321091739528551861158285";
    let im = "-0.00015063432290237573328275931307447270";
    // A Kalles Fraktaler file with a byte-order mark, CRLF line endings and extra settings. For a square image, its
    // zoom factor is equivalent to `--width 1e-30`.
    let location_file = format!(
        "\u{feff}Re: {re}\r\nIm: {im}\r\nZoom: 4.0E30\r\nIterations: 9450\r\nreal: 1\r\nimag: 1\r\nImagPointsUp: 1"
    );
    env.write("peanuts.kfr", location_file);
    env.run_titan("run mandelbrot --location peanuts.kfr --size 40x40 -o there.png").assert_exit_code(0);
    let explicit_args =
        format!("run mandelbrot --center {re},{im} --width 1e-30 --iterations 9450 --size 40x40 -o here.png");
    env.run_titan(&explicit_args).assert_exit_code(0);
    assert!(env.read("there.png") == env.read("here.png"));
    // A missing file and a file without a location are usage errors.
    env.run_titan("run mandelbrot --location missing.kfr")
        .assert_exit_code(2)
        .assert_stderr_contains("cannot read missing.kfr: No such file");
    env.write("other.toml", "a = 1\n");
    env.run_titan("run mandelbrot --location other.toml")
        .assert_exit_code(2)
        .assert_stderr_contains("--location: the file does not contain a location")
        .assert_stderr_contains("hint:");
}

#[test]
fn palette_can_be_loaded_from_gradient_file() {
    let env = TestEnv::new();
    // Each file describes the built-in gray palette, in the format of Fractint (`.map`) or Ultra Fractal (`.ugr`).
    env.write("grays.map", "16 16 16\n250 250 250 the same as --palette gray\n");
    env.write("grays.ugr", "Grays {\ngradient:\n title=\"Grays\" index=0 color=1052688 index=200 color=16448250\n}\n");
    env.run_titan("run mandelbrot --size 60x40 --palette gray -o gray.png").assert_exit_code(0);
    // The same palette as a DOS text file, with a Latin-1 title, CRLF line endings and an end-of-file marker.
    env.write("latin1.map", &b"Grises de Jos\xe9 \xa9\r\n16 16 16\r\n250 250 250\r\n\x1a"[..]);
    for file in ["grays.map", "grays.ugr", "latin1.map"] {
        env.run_titan(&format!("run mandelbrot --size 60x40 --palette {file} -o own.png")).assert_exit_code(0);
        assert!(read_png(&env.path("own.png")) == read_png(&env.path("gray.png")), "{file}");
    }
    env.write("note", "dark, then light\n");
    env.run_titan("run mandelbrot --palette note")
        .assert_exit_code(2)
        .assert_stderr_contains("the file does not contain a gradient");
    env.wait_for_cleanup();
}
