//! Tests the image formats of `titan run mandelbrot`, and its location files, which store the parameters of an image.

use std::fs;

use image::ImageFormat;
use titan_tests::test_env::TestEnv;
use titan_tests::test_env::images::read_png;

const RENDER_ARGS: &str = "run mandelbrot --view elephant --size 96x64 --palette gray";

#[test]
fn file_extension_selects_image_format() {
    let env = TestEnv::new();
    env.run_titan(&format!("{RENDER_ARGS} -o a.png")).assert_exit_code(0);
    let expected = read_png(&env.path("a.png"));
    // JPEG is lossy, so its pixels may differ slightly from those of the PNG. The other formats are lossless.
    for (file_name, format, max_channel_error) in
        [("a.JPG", ImageFormat::Jpeg, 24), ("a.webp", ImageFormat::WebP, 0), ("a.tif", ImageFormat::Tiff, 0)]
    {
        env.run_titan(&format!("{RENDER_ARGS} -o {file_name}")).assert_exit_code(0);
        let image = image::load_from_memory_with_format(&env.read(file_name), format).unwrap().into_rgb8();
        assert_eq!(image.dimensions(), expected.dimensions());
        assert!(
            image
                .iter()
                .zip(expected.iter())
                .all(|(actual_byte, expected_byte)| actual_byte.abs_diff(*expected_byte) <= max_channel_error),
            "{file_name}"
        );
    }
    // In a batch file, the extension of the job's output selects the format, and the format's size limit applies.
    let batch_file = "[[job]]\nname = 'a'\nkernel = 'mandelbrot'\noutputs = ['b.webp']\n\
                      params = { view = 'elephant', size = '96x64', palette = 'gray' }\n";
    fs::write(env.path("job.toml"), batch_file).unwrap();
    env.run_titan("batch job.toml").assert_exit_code(0);
    assert!(env.read("b.webp") == env.read("a.webp"));
    fs::write(env.path("job.toml"), batch_file.replace("96x64", "20000x1")).unwrap();
    env.run_titan("batch job.toml")
        .assert_exit_code(2)
        .assert_stderr_contains("WebP allows at most 16383 pixels per side");
    env.wait_for_cleanup();
}

#[test]
fn unsupported_format_is_rejected_before_rendering() {
    let env = TestEnv::new();
    for (options, message) in [
        ("--size 70000x70000 -o a.jpg", "JPEG allows at most 65500 pixels per side"),
        ("-o a.gif", "PNG, JPEG, WebP or TIFF"),
        ("-o a.npy", "--counts FILE"),
        ("-o a.KFR", "--save-location FILE"),
        ("-o a.mp4", "use the kernel 'zoom'"),
        ("-o a.pdf", "use a.png"),
        ("-o missing/", "missing/"),
        ("--counts a.tiff", "--counts a.tiff: this output is written as .npy"),
        ("--counts a.txt", "use a.npy"),
        ("--counts a.npy.gz", "use a.npy\n"),
        ("--save-location a.png", "use a.kfr"),
    ] {
        env.run_titan(&format!("run mandelbrot {options}")).assert_exit_code(2).assert_stderr_contains(message);
    }
}

#[test]
fn location_from_png_or_kfr_file_reproduces_image() {
    let env = TestEnv::new();
    // Render with a custom palette file, and also save the location in the `.kfr` format of Kalles Fraktaler.
    fs::write(env.path("a.map"), "0 0 0\n10 256 30\n200 100 0\n").unwrap();
    let options = "--view amulet --size 48x20 --samples 4 --rotate 30 --palette a.map --color-density 3";
    env.run_titan(&format!("run mandelbrot {options} -o a.png --save-location a.kfr")).assert_exit_code(0);
    // Delete the palette file, to prove that both saved files embed the palette.
    fs::remove_file(env.path("a.map")).unwrap();
    assert!(env.read_text("a.kfr").starts_with("Re: -1.940276585883453210917395285618711582853298"));
    for location_file in ["a.png", "a.kfr"] {
        env.run_titan(&format!("run mandelbrot --location {location_file} -o b.png")).assert_exit_code(0);
        assert!(env.read("a.png") == env.read("b.png"), "{location_file}");
    }
    // A PNG that titan did not write has no embedded location.
    image::RgbImage::new(1, 1).save(env.path("other.png")).unwrap();
    env.run_titan("run mandelbrot --location other.png")
        .assert_exit_code(2)
        .assert_stderr_contains("other.png contains no parameters");
}

#[test]
fn iteration_limit_is_raised_for_deep_zoom_and_reported() {
    let env = TestEnv::new();
    let args = "run mandelbrot --center -0.743643887037,0.131825904205 --width 1e-10 --size 32x18";
    env.run_titan(args).assert_exit_code(0).assert_stderr_contains("raised the iteration limit from 1000 to ");
    // A pixel is black if it reaches the iteration limit. With the raised limit, few of the 576 pixels do.
    assert!(read_png(&env.path("mandelbrot.png")).pixels().filter(|pixel| pixel.0 == [0; 3]).count() < 30);
    env.wait_for_cleanup();
}
