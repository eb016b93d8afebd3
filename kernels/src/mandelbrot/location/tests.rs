//! Tests for parsing the location files of other fractal renderers.

use proptest::prelude::*;

use super::*;

/// Parses `text` as the `--location` file of a 1600x1000 image. `entry` is the value of `--entry`.
fn parse_location(text: &str, entry: Option<&str>) -> Result<LocationFile, String> {
    let options = [("location", Some(text)), ("entry", entry)];
    let options = options.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?.to_owned()))).collect();
    LocationFile::from_request(&PlanRequest { options, ..PlanRequest::default() }, Size::new(1600, 1000))
        .map_err(|error| error.to_string())
}

/// Parses a location file and formats its options as command-line arguments.
fn parse_to_args(text: &str) -> String {
    let options = parse_location(text, None).unwrap().options;
    options.iter().map(|(name, value)| format!("--{name} {value}")).collect::<Vec<_>>().join(" ")
}

#[test]
fn parses_kalles_fraktaler_files() {
    let file = "Re: -1.75\r\nIm: 0.01\r\nZoom: 2.5E500\r\nIterations: 3000\r\nIterDiv: 0.5\r\nColors: 0,0,41,\r\nPower: 2\r\n\
                FractalType: 0\r\nreal: 1\r\nimag: 1\r\nSeedR: 0\r\nRotateAngle: -1e-15\r\nRatio: 381.176471\r\n";
    assert_eq!(parse_to_args(file), "--center -1.75,-0.01 --iterations 3000 --width 2.56e-500");
    assert_eq!(
        parse_to_args(&format!("{file}ImagPointsUp: 1\r\n")),
        "--center -1.75,0.01 --iterations 3000 --width 2.56e-500"
    );
    assert_eq!(
        parse_to_args("Re: 1\nIm: -2\nZoom: 1.0E+006\nRotateAngle: 30\n"),
        "--center 1,2 --rotate 30 --width 6.4e-6"
    );
    let hybrid = "Re: 1\nIm: -2\nZoom: 1\nUseHybridFormula: 1\nHybridFormula: 0/1|0,0,0,0,2,1,0;0,0,0,0,0,0,0;0\n";
    assert_eq!(parse_to_args(hybrid), "--center 1,2 --width 6.4e0");
    assert!(parse_location(&hybrid.replace("|0,0", "|1,1"), None).unwrap_err().contains("UseHybridFormula"));
}

#[test]
fn parses_fraktaler_3_files() {
    let file = "program = \"fraktaler-3\"\nlocation.real = \"\"\"\n-1.7\\\n5\\\n\"\"\"\nlocation.imag = \"0.01\" # up\n\
                 location.zoom = \"2.5e500\"\nreference.real = \"-1.7\"\nbailout.iterations = 3_000\n\
                 bailout.maximum_reference_iterations = 7\nformula = [\n{power = 2},\n{opcodes = 'sqr  add'},\n]\n";
    assert_eq!(parse_to_args(file), "--center -1.75,0.01 --iterations 3000 --width 2.56e-500");
    let mirrored = "[location]\nreal = '-1.75'\nimag = '0.01'\n[transform]\nreflect = true\nrotate = 20.0\n";
    assert_eq!(parse_to_args(mirrored), "--center -1.75,-0.01 --iterations 1024 --rotate -20 --width 6.4e0");
    assert_eq!(parse_to_args("program = 'fraktaler-3'"), "--center 0,0 --iterations 1024 --width 6.4e0");
}

#[test]
fn parses_rust_fractal_files() {
    let file = "real = \"-0.746\"\nimag = \"0.102\"\nzoom = \"1E3\"\niterations = 2000\nrotate = -38.0\n";
    assert_eq!(parse_to_args(file), "--center -0.746,-0.102 --iterations 2000 --rotate -38 --width 6.4e-3");
}

/// A Fractint parameter file with a Julia set, two Mandelbrot entries and a formula.
const PAR_FILE: &str = "; A comment { with braces }\nJulia { reset type=julia corners=-2/2/-1.5/1.5 }\n\n\
                   Valley  { ; by somebody\r\n  reset=2004 type=mandel\r\n  center-mag=-0.7\\\r\n   46/+0.102/1e+003/0.9998/15\r\n  \
                   params=0/0 maxiter=500 colors=000<3>zzz\r\n}\nfrm:Other {\n z = 0: z = z*z\n}\n\
                   Corners { reset corners=-0.8/-0.4/0.1/0.4 }\n";

#[test]
fn fractint_defaults_to_first_mandelbrot_entry() {
    assert_eq!(parse_to_args(PAR_FILE), "--center -0.746,+0.102 --iterations 500 --rotate 15 --width 3.2e-3");
    assert_eq!(parse_location(PAR_FILE, None).unwrap().notices, [""; 0]);
    assert_eq!(parse_location(PAR_FILE, Some("corners")).unwrap().options["center"], "-0.6,0.25");
    assert_eq!(parse_location(PAR_FILE, Some("Julia")), Err("--location: unsupported setting: type=julia".to_owned()));
    assert_eq!(parse_location(PAR_FILE, Some("Other")), Err("--entry: unknown entry 'Other'".to_owned()));
}

#[test]
fn fractint_corners_and_center_mag_are_equivalent() {
    let normalized_region = |region: &str| {
        let options = parse_location(&format!("a {{ reset {region} }}"), None).unwrap().options;
        let angle = options["rotate"].parse::<f64>().unwrap().rem_euclid(360.0);
        format!("{} {:.4} {angle:.4}", options["center"], options["width"].parse::<f64>().unwrap())
    };
    // `corners` lists xmin/xmax/ymin/ymax, where (xmin, ymax) is the top left corner and (xmax, ymin) the bottom right.
    // Two further numbers give the bottom left corner of a rotated region.
    assert_eq!(normalized_region("corners=4/-2/-2/6/-2/6"), normalized_region("center-mag=1/2/0.3333333/1/90"));
    assert_eq!(normalized_region("corners=5/-3/-1/5"), normalized_region("center-mag=1/2/0.3333333/-1"));
}

#[test]
fn distortion_is_ignored_with_notice() {
    for file in ["Re: 1\nIm: 2\nZoom: 3\nStretchAmount: 2\n", "a { center-mag=0/0/1/3 }", "a { corners=0/1/0/1 }"] {
        assert!(parse_location(file, None).unwrap().notices[0].starts_with("--location: ignoring "), "{file}");
    }
}

#[test]
fn errors_name_offending_setting() {
    let kfr_prefix = "Re: 1\nIm: 2\nZoom: 3\n";
    let fraktaler_3_prefix = "location.real = '1'\n";
    for (file, message) in [
        (format!("{kfr_prefix}FractalType: 1\n"), "unsupported setting: FractalType 1"),
        (format!("{kfr_prefix}Power: 5\n"), "unsupported setting: Power 5"),
        (format!("{kfr_prefix}RotateAngle: nan\n"), "invalid value 'nan' for RotateAngle"),
        (
            format!("{fraktaler_3_prefix}[[formula]]\npower = 2\n[[formula]]\npower = 3\n"),
            "unsupported setting: formula.power 3",
        ),
        (
            format!("{fraktaler_3_prefix}formula = [{{opcodes = 'absx sqr add'}}]"),
            "unsupported setting: formula.opcodes absx sqr add",
        ),
        ("real = '1'\nfractal_power = 3\n".to_owned(), "unsupported setting: fractal_power 3"),
        ("a { reset params=0.1/0 }".to_owned(), "unsupported setting: params=0.1/0"),
        ("a { corners=1/1/2/2 }".to_owned(), "invalid value '1/1/2/2' for corners"),
        ("Re: 1,5\nIm: 2\nZoom: 3\n".to_owned(), "invalid value '1,5' for Re"),
        ("Re: 1\nIm: 2\nZoom: 0\n".to_owned(), "invalid value '0' for Zoom"),
        ("Re: 1\nIm: 2\n".to_owned(), "the file does not set Zoom"),
        ("Power: 2\n".to_owned(), "the file does not contain a location"),
        ("a = 1\n".to_owned(), "the file does not contain a location"),
    ] {
        assert_eq!(parse_location(&file, None), Err(format!("--location: {message}")));
    }
    assert!(parse_location("zoom = 1\nreal = '1\n", None).unwrap_err().contains("invalid TOML: line 2"));
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(39), ..ProptestConfig::default() })]

    #[test]
    fn arbitrary_text_yields_center_or_error(
        text in "(a \\{ corners=|a \\{ center-mag=|Re: |\nIm: |\nZoom: |\nTitan-size: |\nTitan-width: |[0-9]/|[-0-9.ex/;}\\\\\n]){0,30}"
    ) {
        prop_assert!(
            parse_location(&text, None).is_ok_and(|location| location.options.contains_key("center"))
                || parse_location(&text, None).is_err()
        );
    }
}
