//! The options and outputs of the `zoom` kernel, with their help text.

use crate::mandelbrot::{options, palettes, views};
use crate::{OptionSpec, OutputKind, OutputSpec};

/// Name of the output for the video file.
pub(super) const VIDEO_OUTPUT: &str = "output";
/// Name of the output for the directory of frame files.
pub(super) const FRAMES_OUTPUT: &str = "frames";
/// Name of the internal option that stores the palette ramp (the mapping from iteration counts to gradient positions)
/// that was chosen during planning.
pub(super) const RAMP_OPTION: &str = "spread";

pub(super) static OPTIONS: &[OptionSpec] = &[
    OptionSpec {
        name: "view",
        value_name: "NAME",
        default: Some("flake"),
        help: "Preset location where the zoom ends. Use --center, --to or --iterations to override the preset's \
            settings",
        choices: views::NAMES,
    },
    OptionSpec {
        name: "location",
        value_name: "FILE",
        default: None,
        help: "Read the final location from a file, as for `titan run mandelbrot`",
        choices: &[],
    },
    options::ENTRY,
    OptionSpec {
        name: "center",
        value_name: "RE,IM",
        default: None,
        help: "Center of every frame, in arbitrary precision",
        choices: &[],
    },
    OptionSpec {
        name: "from",
        value_name: "W",
        default: None,
        help: "Width of the first frame in the complex plane [default: a width that shows the whole set]",
        choices: &[],
    },
    OptionSpec {
        name: "to",
        value_name: "W",
        default: None,
        help: "Width of the last frame in the complex plane (minimum: 1e-5000)",
        choices: &[],
    },
    options::ROTATE,
    OptionSpec {
        name: "seconds",
        value_name: "T",
        default: Some("30"),
        help: "Video duration in seconds",
        choices: &[],
    },
    OptionSpec {
        name: "fps",
        value_name: "N",
        default: Some("30"),
        help: "Frames per second, such as 60, 29.97 or 30000/1001",
        choices: &[],
    },
    OptionSpec {
        name: "speed",
        value_name: "smooth|constant",
        default: Some("smooth"),
        help: "Zoom speed: `smooth` eases in and out; `constant` zooms by the same factor every second",
        // Validated by `parse_is_eased` instead, which knows the names in stored batches too.
        choices: &[],
    },
    OptionSpec {
        name: "size",
        value_name: "WxH",
        default: Some("1280x720"),
        help: "Frame size in pixels; width and height must be even",
        choices: &[],
    },
    OptionSpec {
        name: "preview",
        value_name: "",
        default: None,
        help: "Render a quick preview at a lower resolution and frame rate",
        choices: &[],
    },
    OptionSpec {
        name: "iterations",
        value_name: "N",
        default: None,
        help: "Maximum number of iterations per point, in all frames. Points that reach the limit count as inside the \
            set. With `auto`, Titan chooses a limit that suits the last frame",
        choices: &[],
    },
    OptionSpec {
        name: "samples",
        value_name: "N",
        default: Some("1"),
        help: "Multiplier for the number of samples per pixel. By default, each pixel gets one or two samples. Use 4 \
            or 9 to reduce flicker in fine detail",
        choices: &[],
    },
    OptionSpec {
        name: "palette",
        value_name: "NAME|FILE",
        default: Some("ultra"),
        help: "Built-in palette or gradient file, as for `titan run mandelbrot`. Each point keeps its color throughout \
               the video",
        choices: palettes::VIDEO_PALETTE_NAMES,
    },
    options::GRADIENT,
    options::COLOR_DENSITY,
    options::COLOR_OFFSET,
];

pub(super) static OUTPUTS: &[OutputSpec] = &[
    OutputSpec {
        name: VIDEO_OUTPUT,
        short: Some('o'),
        value_name: "FILE",
        default: Some("zoom.mp4"),
        kind: OutputKind::Video { fallback_output: FRAMES_OUTPUT },
        help: "Output video. The extension selects the format: .mp4, .mkv, .webm or .mov (encoded by ffmpeg), or .y4m \
               (uncompressed and large; does not need ffmpeg)",
    },
    OutputSpec {
        name: FRAMES_OUTPUT,
        short: None,
        value_name: "DIR",
        default: None,
        kind: OutputKind::Directory,
        help: "Also write each frame to this directory as 00001.png, 00002.png and so on",
    },
];
