//! The `zoom` kernel, which renders a video that zooms into the Mandelbrot set.
//!
//! Consecutive frames show nearly the same points, so a task covers several frames whose zoom differs by less than a
//! factor of √2 (half an octave). The host renders a single *keyframe*, an image that is larger than a frame, and crops
//! and scales it to produce each frame. A task with only one frame also renders a keyframe.
//!
//! Hosts compress frames losslessly, and the local machine encodes the video. Encoding on the hosts would need an
//! I-frame per task, which makes a 30-second video 1.5 times as large. The output would also depend on each host's
//! ffmpeg.
//!
//! # Modules
//!
//! - `options` declares the command-line options, which this module resolves into the parameters defined in `video`.
//! - `plan` describes the tasks to the scheduler.
//! - `schedule` computes the depth of each frame and groups the frames into tasks.
//! - `auto_ramp` chooses the mapping from iteration counts to colors.
//! - `renderer` runs a task, and `keyframe` extracts its frames.
//! - `sink` writes the frames in order.

mod auto_ramp;
mod keyframe;
mod options;
mod plan;
mod renderer;
mod schedule;
mod sink;
mod video;

use super::deep::Decimal;
pub use super::options::FORMAT_6;
use super::options::{FORMAT_2, IMAGE_OUTPUT};
use super::scene::{FractalScene, SceneKind};
use super::views::width_to_fit_set;
use crate::option_parser::{invalid_value_error, option_error, parse_choice, parse_number, parse_option};
use crate::raster::Size;
use crate::{
    CancelFlag, Compute, ComputeError, FrameRate, Kernel, KernelPlan, OptionError, OptionSpec, OutputSpec, PlanRequest,
};
use keyframe::YuvMatrix;
use options::{FRAMES_OUTPUT, OPTIONS, OUTPUTS, RAMP_OPTION, VIDEO_OUTPUT};
use plan::VideoPlan;
use renderer::VideoRenderer;
use schedule::{MAX_FRAMES, ZoomSchedule};
use video::{FrameFormat, VideoOutputs, VideoParams, ZoomTarget};

/// Maximum width of the first frame in the complex plane.
const MAX_INITIAL_WIDTH: f64 = 1000.0;
/// Factor by which a preview's width and height are reduced.
const PREVIEW_DOWNSCALE: u32 = 8;
/// Maximum frame rate of a preview.
const MAX_PREVIEW_FPS: u32 = 10;
/// Maximum product of a preview's frame rate and iteration limit. A high iteration limit thus lowers the frame rate.
const PREVIEW_ITERATION_BUDGET: u32 = 600_000;

/// The kernel that renders zoom videos.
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

    fn plan(&self, request: &PlanRequest) -> Result<Box<dyn KernelPlan>, OptionError> {
        plan_video(request).map(|plan| Box::new(plan) as _)
    }

    fn planning_message(&self) -> &'static str {
        "is sampling the zoom path to choose an iteration limit and colors for all frames"
    }

    fn load(&self, params: &[u8]) -> Result<Box<dyn Compute>, ComputeError> {
        Ok(Box::new(VideoRenderer::new(VideoParams::decode(params)?)))
    }
}

/// Parses `--speed` and returns true if the zoom eases in and out.
fn parse_is_eased(request: &PlanRequest) -> Result<bool, OptionError> {
    let is_stored = request.options.contains_key(FORMAT_6);
    match request.options.get("speed").map(String::as_str) {
        Some("soft") if is_stored => Ok(true),
        Some("even") if is_stored => Ok(false),
        _ => Ok(parse_choice(request, "speed", &["smooth", "constant"])? == 0),
    }
}

/// Validates the request and resolves its options into a plan.
fn plan_video(request: &PlanRequest) -> Result<VideoPlan, OptionError> {
    let is_preview = request.options.contains_key("preview");
    // Resolve the last frame as a still image. The image kernel has the same options, except that `--to` is called
    // `--width`.
    let mut last_frame_request = PlanRequest { outputs: [IMAGE_OUTPUT.to_owned()].into(), ..request.clone() };
    last_frame_request.options.entry("size".to_owned()).or_insert_with(|| "1280x720".to_owned());
    last_frame_request.options.entry("samples".to_owned()).or_insert_with(|| "1".to_owned());
    last_frame_request.options.insert("tiles".to_owned(), "1x1".to_owned());
    if let Some(final_width) = request.options.get("to") {
        last_frame_request.options.insert("width".to_owned(), final_width.clone());
    }
    let rename_width_option = |error: OptionError| match error.option.as_str() {
        "width" => OptionError { option: "to".to_owned(), ..error },
        _ => error,
    };
    let FractalScene { center, width: final_width, mut params, color_options, notices, mut orbit, .. } =
        FractalScene::new(&last_frame_request, SceneKind::LastFrame).map_err(rename_width_option)?;
    params.mapping = color_options.video_mapping();
    if params.palette.is_shaded() {
        let names = super::palettes::VIDEO_PALETTE_NAMES.join(", ");
        let reason =
            "shaded palettes are not supported in videos: the shading would change from frame to frame".to_owned();
        return Err(option_error("palette", reason, &format!("use one of {names}")));
    }
    let Size { width: columns, height: rows } = params.tiling.size;
    if columns % 2 + rows % 2 > 0 {
        let hint = format!("use --size {}x{}", columns.next_multiple_of(2), rows.next_multiple_of(2));
        return Err(option_error("size", "the width and height of a video must be even".to_owned(), &hint));
    }
    if is_preview {
        let downscale = |pixels: u32| (pixels / PREVIEW_DOWNSCALE).next_multiple_of(2).max(2);
        params.tiling.size = Size::new(downscale(columns), downscale(rows));
    }
    // This internal option marks a resumed batch from an earlier release, whose defaults and frame format still apply.
    let is_format_2 = request.options.contains_key(FORMAT_2);
    let default_width = if is_format_2 { 3.0 } else { width_to_fit_set(&params).min(MAX_INITIAL_WIDTH) }.to_string();
    let initial_width =
        request.options.get("from").map_or(default_width.as_str(), |initial_width| initial_width.trim());
    let is_in_range = |width: f64| (1e-300..=MAX_INITIAL_WIDTH).contains(&width);
    parse_number(initial_width).filter(|width| is_in_range(*width)).ok_or_else(|| {
        invalid_value_error(
            "from",
            initial_width,
            "expected a number from 1e-300 to 1000; omit the option to start with the whole set",
        )
    })?;
    let octaves_to = |final_width: &str| Decimal::parse(initial_width)?.log2_ratio(&Decimal::parse(final_width)?);
    let octaves = octaves_to(&final_width).filter(|octaves| *octaves > 0.0).ok_or_else(|| {
        option_error(
            "to",
            format!(
                "the last frame (width {final_width}) is not narrower than the first frame (width {initial_width})"
            ),
            "--to must be smaller than --from, as in --from 3 --to 1e-20",
        )
    })?;
    let seconds: f64 = parse_option(request, "seconds", parse_number, "expected a number, such as 60")?.unwrap_or(30.0);
    let frame_rate_hint = "expected a rate from 1 to 240, such as 60, 29.97 or 30000/1001";
    let mut fps = parse_option(request, "fps", FrameRate::parse, frame_rate_hint)?.unwrap_or(FrameRate::whole(30));
    let max_preview_fps = (PREVIEW_ITERATION_BUDGET / params.max_iterations).clamp(1, MAX_PREVIEW_FPS);
    if is_preview && fps.per_second() > f64::from(max_preview_fps) {
        fps = FrameRate::whole(max_preview_fps);
    }
    let frame_count = fps.frames_in(seconds);
    if !(1.0..=MAX_FRAMES).contains(&frame_count) {
        let reason = format!(
            "a duration of {seconds} s gives {frame_count} frames, but a video must have from 1 to {MAX_FRAMES} frames"
        );
        return Err(option_error("seconds", reason, "specify the duration in seconds, such as 60"));
    }
    let schedule = ZoomSchedule { octaves, frame_count: frame_count as u32, is_eased: parse_is_eased(request)? };
    let target = ZoomTarget { initial_width: initial_width.to_owned(), center };
    // The ramp maps iteration counts to colors. It is stored with the batch, so that resuming does not recompute it.
    let stored_ramp = request.options.get(RAMP_OPTION).and_then(|ramp| ramp.parse().ok());
    let yuv_matrix = if request.options.contains_key(PlanRequest::PIPE_TO_ENCODER_OPTION) {
        YuvMatrix::Bt709
    } else {
        YuvMatrix::Bt601
    };
    let format = match stored_ramp {
        _ if is_format_2 => FrameFormat::V2,
        Some(ramp) => FrameFormat::V3(ramp, yuv_matrix),
        None => {
            let final_location = target
                .final_location(params.tiling.size, octaves)
                .map_err(|error| option_error("to", error.to_string(), "use a width of at least 1e-5000"))?;
            let extended_orbit = final_location.compute_orbit(
                orbit.take(),
                params.orbit_rules(params.max_iterations),
                &CancelFlag::default(),
            );
            let orbit = orbit.insert(extended_orbit.expect("the cancel flag is never set"));
            FrameFormat::V3(auto_ramp::build_ramp(&final_location, orbit, &params, octaves), yuv_matrix)
        }
    };
    let outputs = VideoOutputs {
        has_video: request.outputs.contains(VIDEO_OUTPUT),
        has_frame_files: request.outputs.contains(FRAMES_OUTPUT),
    };
    let mut video = VideoParams::new(params, schedule, format, fps, target, outputs);
    if !request.options.contains_key(FORMAT_6) {
        video.split_long_tasks(video.balanced_task_frames(request.slots));
    }
    Ok(VideoPlan { video, notices, orbit })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encoded_params(extra_options: &[(&str, &str)]) -> Result<Vec<u8>, OptionError> {
        let options = [("view", "titan"), ("size", "32x18"), ("seconds", "1"), ("iterations", "50")];
        let options: Vec<_> = options.into_iter().chain(extra_options.iter().copied()).collect();
        Zoom.plan(&crate::option_parser::test_request(&options, &[VIDEO_OUTPUT])).map(|plan| plan.params())
    }

    #[test]
    fn former_names_of_speeds_are_accepted_only_in_stored_batches() {
        let [smooth, constant] = ["smooth", "constant"].map(|speed| encoded_params(&[("speed", speed)]).unwrap());
        assert_ne!(smooth, constant);
        assert_eq!(encoded_params(&[]).unwrap(), smooth);
        assert_eq!(encoded_params(&[("speed", "soft"), (FORMAT_6, "")]).unwrap(), smooth);
        assert_eq!(encoded_params(&[("speed", "even"), (FORMAT_6, "")]).unwrap(), constant);
        let error = encoded_params(&[("speed", "soft")]).unwrap_err();
        assert_eq!(error.hint.as_deref(), Some("expected one of smooth, constant"));
    }
}
