//! The options and outputs of the kernel, with their help texts.

use crate::mandelbrot::{options, palettes, views};
use crate::{OptionSpec, OutputKind, OutputSpec};

/// Name of the option for the film.
pub(super) const FILM: &str = "output";
/// Name of the option for a folder of frames.
pub(super) const FRAMES: &str = "frames";
/// Name of an option that nobody types: the colours by count that the plan has found.
pub(super) const SPREAD: &str = "spread";

pub(super) static OPTIONS: &[OptionSpec] = &[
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
        choices: palettes::NAMES_FOR_FILMS,
    },
    options::GRADIENT,
    options::COLOR_DENSITY,
    options::COLOR_OFFSET,
];

pub(super) static OUTPUTS: &[OutputSpec] = &[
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
