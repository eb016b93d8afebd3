//! Films that go into the Mandelbrot set, as a kernel of their own.
//!
//! Neighbouring frames show nearly the same points. So a task is some frames of the same half octave of the zoom: a host computes a *key*
//! picture, larger than a frame, and cuts all of them from it. A frame that has a task of its own is made in the same way.
//!
//! Hosts compress frames losslessly, and the local machine encodes the video. Encoding on hosts needs a keyframe per task, which
//! makes a 30-second video 1.5 times as large and dependent on each host's ffmpeg.
//!
//! # Layout
//! - this file: the kernel, which turns the `options` into a plan.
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
mod options;
mod plan;
mod sink;
mod spread;

use super::deep::Decimal;
use super::grid::Rotation;
use super::options::{FORMAT_2, PICTURE};
use super::params::Params;
use super::scene::Scene;
use crate::picture::Size;
use crate::typed::{given, named, number, refused, unreadable};
use crate::{Cancel, Compute, ComputeError, Kernel, OptionError, OptionSpec, OutputSpec, Plan, Request};
use course::{Course, MOST_FRAMES};
use cut::Matrix;
use film::{Film, Format, Middle, Wanted};
use frames::Frames;
use options::{FILM, FRAMES, OPTIONS, OUTPUTS, SPREAD};
use plan::VideoPlan;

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
        Ok(Box::new(Frames::new(Film::decode(params)?)))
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
    let mut last = Request { outputs: [PICTURE.to_owned()].into(), ..request.clone() };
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
    let Size { width: columns, height: rows } = params.tiling.size;
    if columns % 2 + rows % 2 > 0 {
        let hint = format!("use --size {}x{}", columns.next_multiple_of(2), rows.next_multiple_of(2));
        return Err(refused("size", "the width and height of a video must be even".to_owned(), &hint));
    }
    if is_preview {
        let small = |pixels: u32| (pixels / PREVIEW).next_multiple_of(2).max(2);
        params.tiling.size = Size::new(small(columns), small(rows));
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
                .map_err(|error| refused("to", error.to_string(), "use a width of at least 1e-5000"))?;
            let extended = end.orbit(orbit.take(), params.orbit_length(params.iterations), &Cancel::default());
            let orbit = orbit.insert(extended.expect("nobody cancels it"));
            Format::V3(spread::spread(&end, orbit, &params, octaves), matrix)
        }
    };
    let wanted = Wanted { film: request.outputs.contains(FILM), frames: request.outputs.contains(FRAMES) };
    Ok(VideoPlan { film: Film::new(params, course, format, fps, middle, wanted), notices, orbit })
}

/// Returns the width of a frame that shows the whole set, with a margin.
fn width_of_whole_set(params: &Params) -> f64 {
    /// The upper half of a polygon that encloses the set.
    const HULL: [(f64, f64); 4] = [(-2.1, 0.05), (-0.3, 1.25), (0.2, 1.15), (0.6, 0.5)];
    let Size { width: columns, height: rows } = params.tiling.size;
    let to_image = Rotation::degrees(-params.rotation_degrees);
    let width = |(re, im): (f64, f64)| {
        let (right, up) = to_image.to_plane(re - params.center.re, im - params.center.im);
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
        let options: Vec<_> = options.into_iter().chain(speed.map(|speed| ("speed", speed))).collect();
        Zoom.plan(&crate::typed::request(&options, &[FILM])).map(|plan| plan.params())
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
