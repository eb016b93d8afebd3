//! Converts the PNG that a kernel writes to the format that the file extension names.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Seek, Write};
use std::path::Path;

use image::codecs::jpeg::JpegEncoder;
use image::{ImageBuffer, ImageError, Rgb};
use image_webp::{EncodingError, WebPEncoder};
use kernels::Plan;
use tiff::TiffError;
use tiff::encoder::TiffEncoder;
use tiff::encoder::colortype::RGB8;
use titan_config::Error;
use titan_config::units::human_size;

/// JPEG quality from 1 to 100. Fine fractal detail shows artifacts at the usual 75.
const JPEG_QUALITY: u8 = 95;

/// Extensions of image formats that Titan does not write.
const UNSUPPORTED: [&str; 7] = ["avif", "bmp", "exr", "gif", "heic", "jxl", "svg"];

/// A format other than PNG.
#[derive(Debug)]
pub(crate) struct Format {
    encode: fn(&Pixels, &mut BufWriter<File>) -> io::Result<()>,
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
        encode: encode_jpeg,
        name: "JPEG",
        extensions: &["jpg", "jpeg"],
        max_side: 65_500,
        max_pixels: u64::MAX,
        bytes_per_pixel: 4,
    },
    Format {
        encode: encode_webp,
        name: "WebP",
        extensions: &["webp"],
        max_side: 16_383,
        max_pixels: u64::MAX,
        bytes_per_pixel: 12,
    },
    // Offsets in the file have 32 bits.
    Format {
        encode: encode_tiff,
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
        let mut file = File::options().read(true).write(true).open(path)?;
        let mut signature = Vec::new();
        (&file).take(8).read_to_end(&mut signature)?;
        if signature != kernels::picture::png::SIGNATURE {
            return Ok(());
        }
        file.rewind()?;
        let pixels = decode_png(&file)?;
        file.rewind()?;
        file.set_len(0)?;
        let mut file = BufWriter::new(file);
        (self.encode)(&pixels, &mut file)?;
        file.flush()
    }

    /// Returns the reason why an image of this size cannot be written with this much memory.
    fn refusal(&self, width: u32, height: u32, memory_bytes: u64) -> Option<String> {
        let Self { name, max_side, max_pixels, .. } = self;
        let pixels = u64::from(width) * u64::from(height);
        if width.max(height) > *max_side {
            Some(format!("{name} allows at most {max_side} pixels per side, but the image is {width}x{height}"))
        } else if pixels > *max_pixels {
            Some(format!("{name} allows at most {max_pixels} pixels, but the image is {width}x{height}"))
        } else if pixels * self.bytes_per_pixel > memory_bytes {
            let needed = human_size(pixels * self.bytes_per_pixel);
            let available = human_size(memory_bytes);
            Some(format!("a {width}x{height} {name} image needs {needed} of memory, but this machine has {available}"))
        } else {
            None
        }
    }
}

/// An image with three bytes per pixel.
struct Pixels {
    width: u32,
    height: u32,
    rgb: Vec<u8>,
}

fn decode_png(file: &File) -> io::Result<Pixels> {
    let decoder = png::Decoder::new_with_limits(BufReader::new(file), png::Limits { bytes: usize::MAX });
    let mut reader = decoder.read_info()?;
    let is_rgb = reader.output_color_type() == (png::ColorType::Rgb, png::BitDepth::Eight);
    let length = reader.output_buffer_size().filter(|_| is_rgb);
    let mut rgb = vec![0; length.ok_or_else(|| io::Error::other("the kernel's image is not 8-bit RGB"))?];
    let png::OutputInfo { width, height, .. } = reader.next_frame(&mut rgb)?;
    Ok(Pixels { width, height, rgb })
}

fn encode_jpeg(Pixels { width, height, rgb }: &Pixels, file: &mut BufWriter<File>) -> io::Result<()> {
    let image = ImageBuffer::<Rgb<u8>, _>::from_raw(*width, *height, rgb.as_slice()).expect("the buffer is whole");
    JpegEncoder::new_with_quality(file, JPEG_QUALITY).encode_image(&image).map_err(|error| match error {
        ImageError::IoError(error) => error,
        other => io::Error::other(other),
    })
}

fn encode_webp(Pixels { width, height, rgb }: &Pixels, file: &mut BufWriter<File>) -> io::Result<()> {
    WebPEncoder::new(file).encode(rgb, *width, *height, image_webp::ColorType::Rgb8).map_err(|error| match error {
        EncodingError::IoError(error) => error,
        other => io::Error::other(other),
    })
}

fn encode_tiff(Pixels { width, height, rgb }: &Pixels, file: &mut BufWriter<File>) -> io::Result<()> {
    let written = TiffEncoder::new(file).and_then(|mut encoder| encoder.write_image::<RGB8>(*width, *height, rgb));
    written.map_err(|error| match error {
        TiffError::IoError(error) => error,
        other => io::Error::other(other),
    })
}

/// Checks that a plan's output can be written in the format that its path names.
///
/// # Errors
/// The format is not supported, or the image is too large for it or for this machine's memory.
pub fn check(plan: &dyn Plan, output: &str, path: &Path) -> Result<(), Error> {
    let refuse = |reason: &str, hint: &str| {
        Err(Error::usage(format!("--{output} {}: {reason}", path.display())).with_hint(hint))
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
        (Some(format), Some((width, height))) => {
            match format.refusal(width, height, titan_platform::machine::memory_bytes()) {
                Some(reason) => refuse(&reason, &format!("{use_png}, or a smaller --size")),
                None => Ok(()),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_beyond_a_format_or_the_memory_are_refused() {
        let refusal = |name, (width, height), memory| {
            Format::of(Path::new(name)).unwrap().refusal(width, height, memory).unwrap_or_default()
        };
        assert_eq!(refusal("a.WEBP", (16_383, 16_383), u64::MAX), "");
        assert!(refusal("a.webp", (16_384, 1), u64::MAX).contains("at most 16383 pixels per side"));
        assert!(refusal("a.jpeg", (1, 65_501), u64::MAX).contains("at most 65500 pixels per side"));
        assert!(refusal("a.tif", (40_000, 40_000), u64::MAX).contains("at most 1400000000 pixels"));
        assert!(refusal("a.jpg", (60_000, 60_000), 1 << 30).contains("of memory"));
    }
}
