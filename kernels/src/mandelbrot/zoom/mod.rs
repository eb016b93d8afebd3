//! Films that go into the Mandelbrot set, as a kernel of their own.
//!
//! Neighbouring frames show nearly the same points. So a task is some frames of the same half octave of the zoom: a host computes a *key*
//! picture, larger than a frame, and cuts all of them from it. A frame that has a task of its own is made in the same way.
//!
//! # Layout
//! - this file: the kernel and its options.
//! - `course`: how wide each frame is, and which frames make a task.
//! - `film`: parameters; `plan`: what they mean for a batch.
//! - `spread`: which counts get which colours.
//! - `frames`: the computation of a task.
//! - `cut`: makes a frame of a key.
//! - `sink`: writes frames in their order.

mod course;
mod cut;
mod film;
mod frames;
mod plan;
mod sink;
mod spread;

use course::Course;
use cut::Matrix;
use film::{Film, Format, Middle};
use frames::Frames;
use plan::VideoPlan;

use super::deep::Decimal;
use super::grid::Rotation;
use super::params::Params;
use super::scene::Scene;
use super::{FORMAT_2, options, views};
use crate::typed::{given, named, number, refused, unreadable};
use crate::{Cancel, Compute, ComputeError, Kernel, OptionError, OptionSpec, OutputKind, OutputSpec, Plan, Request};

/// Name of the option for the film.
const FILM: &str = "output";
/// Name of the option for a folder of frames.
const FRAMES: &str = "frames";
/// Name of an option that nobody types: the colours by count that the plan has found.
const SPREAD: &str = "spread";
/// The most frames of a film: over nine hours.
const MOST_FRAMES: f64 = 1e6;
/// Maximum width of the first frame.
const MAX_FROM: f64 = 1000.0;
/// Times by which a preview is smaller on each side.
const PREVIEW: u32 = 8;
/// Most frames in a second of a preview.
const PREVIEW_FPS: u32 = 10;
/// Sum of the limits of all frames in a second of a preview. The higher the limit, the fewer frames.
const PREVIEW_STEPS: u32 = 600_000;

/// The kernel for films.
#[derive(Debug, Clone, Copy)]
pub struct Zoom;

static OPTIONS: &[OptionSpec] = &[
    OptionSpec {
        name: "view",
        value: "NAME",
        default: Some("flake"),
        help: "Preset location where the zoom ends. Use --center, --to or --iterations to override the preset's \
            settings",
        choices: views::NAMES,
    },
    OptionSpec {
        name: "location",
        value: "FILE",
        default: None,
        help: "Read the final location from a file, as for `titan run mandelbrot`",
        choices: &[],
    },
    options::ENTRY,
    OptionSpec {
        name: "center",
        value: "RE,IM",
        default: None,
        help: "Center of every frame, in arbitrary precision",
        choices: &[],
    },
    OptionSpec {
        name: "from",
        value: "W",
        default: None,
        help: "Width of the first frame in the complex plane [default: a width that shows the whole set]",
        choices: &[],
    },
    OptionSpec {
        name: "to",
        value: "W",
        default: None,
        help: "Width of the last frame in the complex plane (minimum: 1e-5000)",
        choices: &[],
    },
    options::ROTATE,
    OptionSpec { name: "seconds", value: "T", default: Some("30"), help: "Video duration in seconds", choices: &[] },
    OptionSpec { name: "fps", value: "N", default: Some("30"), help: "Frames per second", choices: &[] },
    OptionSpec {
        name: "speed",
        value: "smooth|constant",
        default: Some("smooth"),
        help: "Zoom speed: `smooth` eases in and out; `constant` zooms by the same factor every second",
        // Validated by `is_smooth`: the command line would reject the aliases if the choices were listed.
        choices: &[],
    },
    OptionSpec {
        name: "size",
        value: "WxH",
        default: Some("1280x720"),
        help: "Frame size in pixels; width and height must be even",
        choices: &[],
    },
    OptionSpec {
        name: "preview",
        value: "",
        default: None,
        help: "Render a quick preview at a lower resolution and frame rate",
        choices: &[],
    },
    OptionSpec {
        name: "iterations",
        value: "N",
        default: None,
        help: "Maximum number of iterations per point, in all frames. Points that reach the limit count as inside the \
            set. With `auto`, Titan chooses a limit that suits the last frame",
        choices: &[],
    },
    OptionSpec {
        name: "samples",
        value: "N",
        default: Some("1"),
        help: "Multiplier for the number of samples per pixel. By default, each pixel gets one or two samples. Use 4 \
            or 9 to reduce flicker in fine detail",
        choices: &[],
    },
    OptionSpec {
        name: "palette",
        value: "NAME|FILE",
        default: Some("ultra"),
        help: "Built-in palette or gradient file, as for `titan run mandelbrot`. Each point keeps its color throughout \
               the video",
        choices: super::palettes::NAMES_FOR_FILMS,
    },
    options::GRADIENT,
    options::COLOR_DENSITY,
    options::COLOR_OFFSET,
];

static OUTPUTS: &[OutputSpec] = &[
    OutputSpec {
        name: FILM,
        short: Some('o'),
        value: "FILE",
        default: Some("zoom.mp4"),
        kind: OutputKind::Film { frames: FRAMES },
        help: "Output video. The extension selects the format: .mp4, .mkv, .webm or .mov (encoded by ffmpeg), or .y4m \
               (uncompressed and large; does not need ffmpeg)",
    },
    OutputSpec {
        name: FRAMES,
        short: None,
        value: "DIR",
        default: None,
        kind: OutputKind::Folder,
        help: "Also write each frame to this directory as 00001.png, 00002.png and so on",
    },
];

impl Kernel for Zoom {
    fn name(&self) -> &'static str {
        "zoom"
    }

    fn about(&self) -> &'static str {
        "Render a video that zooms into the Mandelbrot set"
    }

    fn examples(&self) -> &'static str {
        "titan run zoom --preview\n    Preview a zoom from the whole set to 1e-157\n\
         titan run zoom --view amulet --seconds 60 --size 1920x1080 -o amulet.mp4\n    Render one minute in full HD\n\
         titan run zoom --center -0.77468061063,-0.1374168856 --to 1e-9 --seconds 20 --samples 4\n    Zoom to a custom location\n\
         titan run zoom --location place.kfr --frames frames -o place.webm\n\
         \x20   Zoom to a location saved by Kalles Fraktaler, and also write the frames"
    }

    fn options(&self) -> &'static [OptionSpec] {
        OPTIONS
    }

    fn outputs(&self) -> &'static [OutputSpec] {
        OUTPUTS
    }

    fn plan(&self, request: &Request) -> Result<Box<dyn Plan>, OptionError> {
        plan(request).map(|plan| Box::new(plan) as _)
    }

    fn planning(&self) -> &'static str {
        "is sampling the zoom path to choose an iteration limit and colors for all frames"
    }

    fn load(&self, params: &[u8]) -> Result<Box<dyn Compute>, ComputeError> {
        let film = Film::decode(params).map_err(|reason| ComputeError::BadParams { reason })?;
        Ok(Box::new(Frames::new(film)))
    }
}

/// Reads `--speed`. The aliases `soft` and `even` occur in scripts and stored batches, but are never suggested.
fn is_smooth(request: &Request) -> Result<bool, OptionError> {
    match request.options.get("speed").map(String::as_str) {
        Some("soft") => Ok(true),
        Some("even") => Ok(false),
        _ => Ok(named(request, "speed", &["smooth", "constant"])? == 0),
    }
}

/// Reads the film that a person asked for.
fn plan(request: &Request) -> Result<VideoPlan, OptionError> {
    let is_preview = request.options.contains_key("preview");
    // The last frame is a picture, whose options have the same names but for its width.
    let mut last = Request { outputs: [options::PICTURE.to_owned()].into(), ..request.clone() };
    last.options.entry("size".to_owned()).or_insert_with(|| "1280x720".to_owned());
    last.options.entry("samples".to_owned()).or_insert_with(|| "1".to_owned());
    last.options.insert("tiles".to_owned(), "1x1".to_owned());
    if let Some(to) = request.options.get("to") {
        last.options.insert("width".to_owned(), to.clone());
    }
    let in_words = |error: OptionError| match error.option.as_str() {
        "width" => OptionError { option: "to".to_owned(), ..error },
        _ => error,
    };
    let Scene { center, width: to, mut params, coloring, notices, mut orbit, .. } =
        Scene::with_default_view(&last, "flake").map_err(in_words)?;
    params.mapping = coloring.video_mapping();
    if params.colours.are_shaded() {
        let names = super::palettes::NAMES_FOR_FILMS.join(", ");
        let reason =
            "shaded palettes are not supported in videos: the shading would change from frame to frame".to_owned();
        return Err(refused("palette", reason, &format!("use one of {names}")));
    }
    let (columns, rows) = params.tiling.size;
    if columns % 2 + rows % 2 > 0 {
        let hint = format!("use --size {}x{}", columns.next_multiple_of(2), rows.next_multiple_of(2));
        return Err(refused("size", "the width and height of a video must be even".to_owned(), &hint));
    }
    if is_preview {
        let small = |pixels: u32| (pixels / PREVIEW).next_multiple_of(2).max(2);
        params.tiling.size = (small(columns), small(rows));
    }
    let is_format_2 = request.options.contains_key(FORMAT_2);
    let default = if is_format_2 { 3.0 } else { width_of_whole_set(&params) }.to_string();
    let from = request.options.get("from").map_or(default.as_str(), |from| from.trim());
    let is_wide = |from: f64| (1e-300..=MAX_FROM).contains(&from);
    number(from).filter(|from| is_wide(*from)).ok_or_else(|| {
        unreadable("from", from, "expected a number from 1e-300 to 1000; omit the option to start with the whole set")
    })?;
    let octaves = |to: &str| Decimal::parse(from)?.octaves_above(&Decimal::parse(to)?);
    let octaves = octaves(&to).filter(|octaves| *octaves > 0.0).ok_or_else(|| {
        refused(
            "to",
            format!("the last frame (width {to}) is not narrower than the first frame (width {from})"),
            "--to must be smaller than --from, as in --from 3 --to 1e-20",
        )
    })?;
    let seconds: f64 = given(request, "seconds", number, "expected a number, such as 60")?.unwrap_or(30.0);
    let fps = given(
        request,
        "fps",
        |text| number(text).filter(|fps| (1..=240).contains(fps)),
        "expected an integer from 1 to 240",
    )?;
    let most = if is_preview { (PREVIEW_STEPS / params.iterations).clamp(1, PREVIEW_FPS) } else { u32::MAX };
    let fps = fps.unwrap_or(30).min(most);
    let frames = seconds * f64::from(fps);
    if !(1.0..=MOST_FRAMES).contains(&frames) {
        let reason = format!(
            "a duration of {seconds} s gives {frames} frames, but a video must have from 1 to {MOST_FRAMES} frames"
        );
        return Err(refused("seconds", reason, "specify the duration in seconds, such as 60"));
    }
    let course = Course { octaves, frames: frames as u32, is_soft: is_smooth(request)? };
    let middle = Middle { from: from.to_owned(), center };
    let known = request.options.get(SPREAD).and_then(|ramp| ramp.parse().ok());
    let matrix = if request.options.contains_key(Request::ENCODED) { Matrix::Bt709 } else { Matrix::Bt601 };
    let format = match known {
        _ if is_format_2 => Format::V2,
        Some(ramp) => Format::V3(ramp, matrix),
        None => {
            let end = middle
                .end(params.tiling.size, octaves)
                .map_err(|reason| refused("to", reason, "use a width of at least 1e-5000"))?;
            let extended = end.orbit(orbit.take(), params.orbit_length(params.iterations), &Cancel::default());
            let orbit = orbit.insert(extended.expect("nobody cancels it"));
            Format::V3(spread::spread(&end, orbit, (params.tiling.size, octaves), params.iterations), matrix)
        }
    };
    let has = |name: &str| request.outputs.contains(name);
    Ok(VideoPlan { film: Film::new(params, (course, format), fps, middle, (has(FILM), has(FRAMES))), notices, orbit })
}

/// Returns the width of a frame that shows the whole set, with a margin.
fn width_of_whole_set(params: &Params) -> f64 {
    /// The upper half of a polygon that encloses the set.
    const HULL: [(f64, f64); 4] = [(-2.1, 0.05), (-0.3, 1.25), (0.2, 1.15), (0.6, 0.5)];
    let (columns, rows) = params.tiling.size;
    let to_image = Rotation::degrees(-params.rotation_degrees);
    let width = |(re, im): (f64, f64)| {
        let (right, up) = to_image.to_plane(re - params.center.0, im - params.center.1);
        2.0 * right.abs().max(up.abs() * f64::from(columns) / f64::from(rows))
    };
    let corners = HULL.into_iter().flat_map(|(re, im)| [(re, im), (re, -im)]);
    ((corners.map(width).fold(0.0, f64::max) * 10.0).ceil() / 10.0).min(MAX_FROM)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn params(speed: Option<&str>) -> Result<Vec<u8>, OptionError> {
        let options = [("view", "titan"), ("size", "32x18"), ("seconds", "1"), ("iterations", "50")];
        let options = options.into_iter().chain(speed.map(|speed| ("speed", speed)));
        let options = options.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        Zoom.plan(&Request { options, outputs: [FILM.to_owned()].into(), slots: 1 }).map(|plan| plan.params())
    }

    #[test]
    fn speed_aliases_produce_identical_parameters() {
        let [smooth, constant] = ["smooth", "constant"].map(|speed| params(Some(speed)).unwrap());
        assert_ne!(smooth, constant);
        assert_eq!(params(None).unwrap(), smooth);
        assert_eq!(params(Some("soft")).unwrap(), smooth);
        assert_eq!(params(Some("even")).unwrap(), constant);
    }

    #[test]
    fn speed_aliases_are_not_suggested() {
        let error = params(Some("sofd")).unwrap_err();
        assert_eq!(error.to_string(), "--speed: unknown speed 'sofd'");
        assert_eq!(error.hint.as_deref(), Some("expected one of smooth, constant"));
    }
}
