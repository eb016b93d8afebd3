//! The options and outputs of the kernel, with their help texts.

use super::{palettes, views};
use crate::{OptionSpec, OutputKind, OutputSpec};

/// Name of an internal option that is set when resuming a batch that an earlier release stored in on-disk format 2 or
/// older.
///
/// It selects the arithmetic, defaults, colors and encodings of that release, so that results from before and after an
/// upgrade match.
pub const FORMAT_2: &str = "format-2";

/// Like [`FORMAT_2`], for a batch in format 3 or older.
pub const FORMAT_3: &str = "format-3";
/// A hidden option that marks a batch of format 6 or earlier. Its speed may be `soft` or `even`, and its long tasks are
/// not split.
pub const FORMAT_6: &str = "format-6";

/// Name of the option for the output image.
pub(super) const IMAGE_OUTPUT: &str = "output";

/// Name of the option for the directory that receives one image per tile.
pub(super) const TILES_DIR_OUTPUT: &str = "tiles-dir";

/// Name of the option for the NumPy file of iteration counts.
pub(super) const COUNTS_OUTPUT: &str = "counts";

/// Name of the option for the location file, which is written in the `.kfr` format of the renderer Kalles Fraktaler.
pub(super) const LOCATION_OUTPUT: &str = "save-location";

// The next five options have their own constants because the kernel for zoom videos shares them.
pub(super) const ENTRY: OptionSpec = OptionSpec {
    name: "entry",
    value_name: "NAME",
    default: None,
    help: "Entry of a Fractint .par file, by name or number [default: the first Mandelbrot entry]",
    choices: &[],
};

pub(super) const ROTATE: OptionSpec = OptionSpec {
    name: "rotate",
    value_name: "DEGREES",
    default: Some("0"),
    help: "Angle by which the image is rotated counterclockwise",
    choices: &[],
};

pub(super) const GRADIENT: OptionSpec = OptionSpec {
    name: "gradient",
    value_name: "NAME",
    default: None,
    help: "Gradient of an Ultra Fractal .ugr file, by name or number [default: the first]",
    choices: &[],
};

pub(super) const COLOR_DENSITY: OptionSpec = OptionSpec {
    name: "color-density",
    value_name: "FACTOR",
    default: Some("1"),
    help: "How often the gradient repeats, relative to the palette's default. Use a value below 1 if the colors are noisy",
    choices: &[],
};

pub(super) const COLOR_OFFSET: OptionSpec = OptionSpec {
    name: "color-offset",
    value_name: "FRACTION",
    default: Some("0"),
    help: "Shift of the colors, as a fraction of the gradient",
    choices: &[],
};

/// The options that set parameters.
pub(super) static OPTIONS: &[OptionSpec] = &[
    OptionSpec {
        name: "view",
        value_name: "NAME",
        default: Some("full"),
        help: "Preset location. Use --center, --width or --iterations to override the preset's settings",
        choices: views::NAMES,
    },
    OptionSpec {
        name: "location",
        value_name: "FILE",
        default: None,
        help: "Read the parameters from a PNG rendered by Titan, or the location from a file of Kalles Fraktaler (.kfr), \
            Fraktaler-3 or rust-fractal (.toml), or Fractint (.par). Other options override the file",
        choices: &[],
    },
    ENTRY,
    OptionSpec {
        name: "center",
        value_name: "RE,IM",
        default: None,
        help: "Center of the image, such as -0.746,0.102, in arbitrary precision",
        choices: &[],
    },
    OptionSpec {
        name: "width",
        value_name: "W",
        default: None,
        help: "Width of the image in the complex plane (minimum: 1e-5000)",
        choices: &[],
    },
    ROTATE,
    OptionSpec {
        name: "size",
        value_name: "WxH",
        default: Some("4096x4096"),
        help: "Image size in pixels",
        choices: &[],
    },
    OptionSpec {
        name: "iterations",
        value_name: "N",
        default: None,
        help: "Maximum number of iterations per point, such as 5000 or 1e6, or `auto` to let Titan choose. Points that \
            reach the limit count as inside the set. The default comes from the --location file or the --view preset \
            (1000 for `full`). For a custom location, Titan raises the default if it is too low",
        choices: &[],
    },
    OptionSpec {
        name: "tiles",
        value_name: "COLSxROWS",
        default: Some("auto"),
        help: "Tile grid, with one task per tile. With `auto`, Titan chooses a grid based on the image size and the \
            number of slots, and the hosts compress the tiles",
        choices: &[],
    },
    OptionSpec {
        name: "samples",
        value_name: "N",
        default: Some("1"),
        help: "Samples per pixel for antialiasing, such as 4, 9 or 16; render time grows in proportion. The --counts \
            file stores the lowest iteration count among each pixel's samples",
        choices: &[],
    },
    OptionSpec {
        name: "from-count",
        value_name: "N",
        default: None,
        help: "Iteration count at which the palette starts. To match colors across images, use the same value for each \
            image [default: the lowest count in the image for deep zooms, otherwise 0]",
        choices: &[],
    },
    OptionSpec {
        name: "palette",
        value_name: "NAME|FILE",
        default: Some("ultra"),
        help: "Built-in palette, or a gradient file: Fractint .map, Ultra Fractal .ugr, GIMP .gpl or \
            Kalles Fraktaler .kfp. The `titan` palette maps iteration count n to RGB (5n, 13n, 23n) mod 256; the other \
            palettes are smooth. `ink` and `relief` darken points near the set and look best with --samples 9",
        choices: palettes::BUILTIN_NAMES,
    },
    GRADIENT,
    COLOR_DENSITY,
    COLOR_OFFSET,
];

/// The options that name outputs.
pub(super) static OUTPUTS: &[OutputSpec] = &[
    OutputSpec {
        name: IMAGE_OUTPUT,
        short: Some('o'),
        value_name: "FILE",
        default: Some("mandelbrot.png"),
        kind: OutputKind::File,
        help: "Output image. The extension selects the format: .png, .jpg, .webp or .tiff",
    },
    OutputSpec {
        name: LOCATION_OUTPUT,
        short: None,
        value_name: "FILE.kfr",
        default: None,
        kind: OutputKind::File,
        help: "Also write the parameters as a Kalles Fraktaler location",
    },
    OutputSpec {
        name: TILES_DIR_OUTPUT,
        short: None,
        value_name: "DIR",
        default: None,
        kind: OutputKind::Directory,
        help: "Also write each tile to this directory as tile-ROW-COL.png",
    },
    OutputSpec {
        name: COUNTS_OUTPUT,
        short: None,
        value_name: "FILE.npy",
        default: None,
        kind: OutputKind::File,
        help: "Also write the iteration counts as a uint32 NumPy array of shape (H, W); missing tiles are filled with \
               2^32-1",
    },
];
