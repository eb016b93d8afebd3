//! Converts the PNG that a kernel writes to the format that the file extension names.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Seek, Write};
use std::path::Path;

use image::codecs::jpeg::JpegEncoder;
use image::{ImageError, ImageFormat, ImageReader};
use kernels::Plan;
use titan_config::Error;
use titan_config::units::human_size;

/// JPEG quality from 1 to 100. Fine fractal detail shows artifacts at the usual 75.
const JPEG_QUALITY: u8 = 95;

/// Extensions of image formats that Titan does not write.
const UNSUPPORTED: [&str; 7] = ["avif", "bmp", "exr", "gif", "heic", "jxl", "svg"];

/// A format other than PNG.
#[derive(Debug)]
pub(crate) struct Format {
    codec: ImageFormat,
    name: &'static str,
    extensions: &'static [&'static str],
    max_side: u32,
    max_pixels: u64,
    /// Peak memory of the conversion.
    bytes_per_pixel: u64,
}

static FORMATS: [Format; 3] = [
    // The format allows 65535, but libjpeg does not read more than this.
    Format {
        codec: ImageFormat::Jpeg,
        name: "JPEG",
        extensions: &["jpg", "jpeg"],
        max_side: 65_500,
        max_pixels: u64::MAX,
        bytes_per_pixel: 4,
    },
    Format {
        codec: ImageFormat::WebP,
        name: "WebP",
        extensions: &["webp"],
        max_side: 16_383,
        max_pixels: u64::MAX,
        bytes_per_pixel: 12,
    },
    // Offsets in the file have 32 bits.
    Format {
        codec: ImageFormat::Tiff,
        name: "TIFF",
        extensions: &["tif", "tiff"],
        max_side: u32::MAX,
        max_pixels: 1_400_000_000,
        bytes_per_pixel: 4,
    },
];

fn has_extension(path: &Path, extensions: &[&str]) -> bool {
    path.extension().is_some_and(|extension| extensions.iter().any(|known| extension.eq_ignore_ascii_case(known)))
}

impl Format {
    /// Returns the format that a path names, unless it is PNG or no image format.
    pub(crate) fn of(path: &Path) -> Option<&'static Self> {
        FORMATS.iter().find(|format| has_extension(path, format.extensions))
    }

    /// Replaces the contents of a PNG file with the same image in this format. Any other file is left as it is.
    pub(crate) fn convert(&self, path: &Path) -> io::Result<()> {
        let (mut file, mut signature) = (File::options().read(true).write(true).open(path)?, Vec::new());
        (&file).take(8).read_to_end(&mut signature)?;
        if signature != kernels::picture::png::SIGNATURE {
            return Ok(());
        }
        file.rewind()?;
        let mut reader = ImageReader::with_format(BufReader::new(&file), ImageFormat::Png);
        reader.no_limits();
        let pixels = reader.decode().map_err(io_error)?.into_rgb8();
        file.rewind()?;
        file.set_len(0)?;
        let mut file = BufWriter::new(file);
        match self.codec {
            ImageFormat::Jpeg => pixels.write_with_encoder(JpegEncoder::new_with_quality(&mut file, JPEG_QUALITY)),
            codec => pixels.write_to(&mut file, codec),
        }
        .map_err(io_error)?;
        file.flush()
    }

    /// Returns the reason why an image of this size cannot be written with this much memory.
    fn refusal(&self, (width, height): (u32, u32), memory_bytes: u64) -> Option<String> {
        let Self { name, max_side, max_pixels, .. } = self;
        let pixels = u64::from(width) * u64::from(height);
        if width.max(height) > *max_side {
            Some(format!("{name} allows at most {max_side} pixels per side, but the image is {width}x{height}"))
        } else if pixels > *max_pixels {
            Some(format!("{name} allows at most {max_pixels} pixels, but the image is {width}x{height}"))
        } else if pixels * self.bytes_per_pixel > memory_bytes {
            let (needed, available) = (human_size(pixels * self.bytes_per_pixel), human_size(memory_bytes));
            Some(format!("a {width}x{height} {name} image needs {needed} of memory, but this machine has {available}"))
        } else {
            None
        }
    }
}

fn io_error(error: ImageError) -> io::Error {
    match error {
        ImageError::IoError(error) => error,
        other => io::Error::other(other),
    }
}

/// Checks that a plan's output can be written in the format that its path names.
///
/// # Errors
/// The format is not supported, or the image is too large for it or for this machine's memory.
pub fn check(plan: &dyn Plan, output: &str, path: &Path) -> Result<(), Error> {
    let refuse = |reason: &str, hint: &str| {
        Err(Error::asked(format!("--{output} {}: {reason}", path.display())).with_remedy(hint))
    };
    let use_png = format!("use {}", path.with_extension("png").display());
    match (Format::of(path), plan.image_size(output)) {
        (None, Some(_)) if has_extension(path, &UNSUPPORTED) => {
            refuse("images can be written as PNG, JPEG, WebP or TIFF", &use_png)
        }
        (None, _) => Ok(()),
        (Some(_), None) => refuse("this output is not an image", "use another file extension"),
        (Some(_), Some(_)) if path.exists() && !path.is_file() && !path.is_dir() => {
            refuse("only PNG can be written to a pipe or device", &use_png)
        }
        (Some(format), Some(size)) => match format.refusal(size, titan_platform::machine::memory_bytes()) {
            Some(reason) => refuse(&reason, &format!("{use_png}, or a smaller --size")),
            None => Ok(()),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_beyond_a_format_or_the_memory_are_refused() {
        let refusal =
            |name, size, memory| Format::of(Path::new(name)).unwrap().refusal(size, memory).unwrap_or_default();
        assert_eq!(refusal("a.WEBP", (16_383, 16_383), u64::MAX), "");
        assert!(refusal("a.webp", (16_384, 1), u64::MAX).contains("at most 16383 pixels per side"));
        assert!(refusal("a.jpeg", (1, 65_501), u64::MAX).contains("at most 65500 pixels per side"));
        assert!(refusal("a.tif", (40_000, 40_000), u64::MAX).contains("at most 1400000000 pixels"));
        assert!(refusal("a.jpg", (60_000, 60_000), 1 << 30).contains("of memory"));
    }
}
