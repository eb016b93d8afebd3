//! Image formats and location files of `titan run mandelbrot`.

use std::fs;

use image::ImageFormat;
use titan_tests::test_env::Desk;
use titan_tests::test_env::picture::read_png;

const IMAGE: &str = "run mandelbrot --view elephant --size 96x64 --palette gray";

#[test]
fn the_extension_selects_the_format() {
    let desk = Desk::new();
    desk.run(&format!("{IMAGE} -o a.png")).expect(0);
    let expected = read_png(&desk.path("a.png"));
    for (name, format, tolerance) in
        [("a.JPG", ImageFormat::Jpeg, 24), ("a.webp", ImageFormat::WebP, 0), ("a.tif", ImageFormat::Tiff, 0)]
    {
        desk.run(&format!("{IMAGE} -o {name}")).expect(0);
        let image = image::load_from_memory_with_format(&desk.read(name), format).unwrap().into_rgb8();
        assert_eq!(image.dimensions(), expected.dimensions());
        assert!(image.iter().zip(expected.iter()).all(|(one, other)| one.abs_diff(*other) <= tolerance), "{name}");
    }
    let job = "[[job]]\nname = 'a'\nkernel = 'mandelbrot'\noutputs = ['b.webp']\n\
               params = { view = 'elephant', size = '96x64', palette = 'gray' }\n";
    fs::write(desk.path("job.toml"), job).unwrap();
    desk.run("batch job.toml").expect(0);
    assert!(desk.read("b.webp") == desk.read("a.webp"));
    fs::write(desk.path("job.toml"), job.replace("96x64", "20000x1")).unwrap();
    desk.run("batch job.toml").expect(2).says("WebP allows at most 16383 pixels per side");
    desk.wait_until_tidy();
}

#[test]
fn an_unusable_format_is_refused_before_rendering() {
    let desk = Desk::new();
    for (options, message) in [
        ("--size 70000x70000 -o a.jpg", "JPEG allows at most 65500 pixels per side"),
        ("-o a.gif", "PNG, JPEG, WebP or TIFF"),
        ("--counts a.tiff", "--counts a.tiff: this output is not an image"),
    ] {
        desk.run(&format!("run mandelbrot {options}")).expect(2).says(message);
    }
}

#[test]
fn an_image_or_its_saved_location_renders_the_same_image() {
    let desk = Desk::new();
    fs::write(desk.path("a.map"), "0 0 0\n10 256 30\n200 100 0\n").unwrap();
    let options = "--view amulet --size 48x20 --samples 4 --rotate 30 --palette a.map --color-density 3";
    desk.run(&format!("run mandelbrot {options} -o a.png --save-location a.kfr")).expect(0);
    fs::remove_file(desk.path("a.map")).unwrap();
    assert!(desk.text("a.kfr").starts_with("Re: -1.940276585883453210917395285618711582853298"));
    for location in ["a.png", "a.kfr"] {
        desk.run(&format!("run mandelbrot --location {location} -o b.png")).expect(0);
        assert!(desk.read("a.png") == desk.read("b.png"), "{location}");
    }
    image::RgbImage::new(1, 1).save(desk.path("other.png")).unwrap();
    desk.run("run mandelbrot --location other.png").expect(2).says("other.png contains no parameters");
}

#[test]
fn a_raised_limit_is_reported() {
    let desk = Desk::new();
    let location = "run mandelbrot --center -0.743643887037,0.131825904205 --width 1e-10 --size 32x18";
    desk.run(location).expect(0).says("raised the iteration limit from 1000 to ");
    assert!(read_png(&desk.path("mandelbrot.png")).pixels().filter(|pixel| pixel.0 == [0; 3]).count() < 30);
    desk.wait_until_tidy();
}
