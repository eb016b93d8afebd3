//! Converts a kernel's PNG output to JPEG, WebP or TIFF, depending on the output's file extension.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Seek, Write};
use std::path::Path;

use image::codecs::jpeg::JpegEncoder;
use image::{ImageBuffer, ImageError, Rgb};
use image_webp::{EncodingError, WebPEncoder};
use kernels::raster::Size;
use kernels::raster::png::{PngWriter, band_rows};
use kernels::{KernelPlan, OutputSpec};
use tiff::TiffError;
use tiff::encoder::TiffEncoder;
use tiff::encoder::colortype::RGB8;
use titan_config::Error;
use titan_config::units::human_size;

/// JPEG quality from 1 to 100. Fine fractal detail shows artifacts at the usual 75.
const JPEG_QUALITY: u8 = 95;

/// File types that readers recognize by their extensions, and that no output is converted to. Each has a hint for a
/// user who chose the type for an output of another type. Any other extension, such as `.tmp`, implies no format.
const OTHER_FILE_TYPES: [(&[&str], Option<&str>); 4] = [
    (&["npy"], Some("for iteration counts, use: titan run mandelbrot --counts FILE")),
    (&["kfr"], Some("for a location, use: titan run mandelbrot --save-location FILE")),
    (&["avi", "m4v", "mkv", "mov", "mp4", "mpg", "webm", "y4m"], Some("for a video, use the kernel 'zoom'")),
    (
        &[
            "avif", "bmp", "csv", "dds", "eps", "exr", "fits", "gif", "gz", "h5", "hdr", "heic", "heif", "html", "ico",
            "jp2", "json", "jxl", "kfb", "mat", "npz", "par", "pdf", "pgm", "pnm", "ppm", "psd", "qoi", "svg", "tga",
            "toml", "txt", "zip",
        ],
        None,
    ),
];

/// An image format to which a PNG can be converted.
#[derive(Debug)]
pub(crate) struct ImageFormat {
    encode: fn(&RgbPixels, &mut BufWriter<File>) -> io::Result<()>,
    name: &'static str,
    extensions: &'static [&'static str],
    max_side_pixels: u32,
    max_pixels: u64,
    /// Peak memory usage of the conversion, divided by the number of pixels.
    memory_bytes_per_pixel: u64,
}

static FORMATS: [ImageFormat; 3] = [
    // JPEG allows 65,535 pixels per side, but libjpeg reads at most 65,500.
    ImageFormat {
        encode: encode_jpeg,
        name: "JPEG",
        extensions: &["jpg", "jpeg", "jpe", "jfif"],
        max_side_pixels: 65_500,
        max_pixels: u64::MAX,
        memory_bytes_per_pixel: 4,
    },
    ImageFormat {
        encode: encode_webp,
        name: "WebP",
        extensions: &["webp"],
        max_side_pixels: 16_383,
        max_pixels: u64::MAX,
        memory_bytes_per_pixel: 12,
    },
    // TIFF uses 32-bit file offsets, which limits the number of pixels.
    ImageFormat {
        encode: encode_tiff,
        name: "TIFF",
        extensions: &["tif", "tiff"],
        max_side_pixels: u32::MAX,
        max_pixels: 1_400_000_000,
        memory_bytes_per_pixel: 4,
    },
];

fn has_extension(path: &Path, extensions: &[&str]) -> bool {
    path.extension()
        .is_some_and(|extension| extensions.iter().any(|candidate| extension.eq_ignore_ascii_case(candidate)))
}

impl ImageFormat {
    /// Returns the format for a path's extension, or `None` for PNG and unknown extensions.
    pub(crate) fn from_path(path: &Path) -> Option<&'static Self> {
        FORMATS.iter().find(|format| has_extension(path, format.extensions))
    }

    /// Converts a PNG file to this format in place. Does nothing if the file is not a PNG.
    pub(crate) fn convert(&self, path: &Path) -> io::Result<()> {
        let mut file = File::options().read(true).write(true).open(path)?;
        let mut signature = Vec::new();
        (&file).take(8).read_to_end(&mut signature)?;
        if signature != kernels::raster::png::SIGNATURE {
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

    /// Returns an error message if the image exceeds the format's limits, or if converting it needs more than
    /// `memory_bytes`.
    fn size_error(&self, width: u32, height: u32, memory_bytes: u64) -> Option<String> {
        let Self { name, max_side_pixels, max_pixels, .. } = self;
        let pixel_count = u64::from(width) * u64::from(height);
        if width.max(height) > *max_side_pixels {
            Some(format!("{name} allows at most {max_side_pixels} pixels per side, but the image is {width}x{height}"))
        } else if pixel_count > *max_pixels {
            Some(format!("{name} allows at most {max_pixels} pixels, but the image is {width}x{height}"))
        } else if pixel_count * self.memory_bytes_per_pixel > memory_bytes {
            let required_memory = human_size(pixel_count * self.memory_bytes_per_pixel);
            let available_memory = human_size(memory_bytes);
            Some(format!(
                "a {width}x{height} {name} image needs {required_memory} of memory, but this machine has {available_memory}"
            ))
        } else {
            None
        }
    }
}

/// A decoded image with three bytes per pixel.
struct RgbPixels {
    width: u32,
    height: u32,
    rgb: Vec<u8>,
}

fn decode_png(file: &File) -> io::Result<RgbPixels> {
    let decoder = png::Decoder::new_with_limits(BufReader::new(file), png::Limits { bytes: usize::MAX });
    let mut reader = decoder.read_info()?;
    let is_rgb = reader.output_color_type() == (png::ColorType::Rgb, png::BitDepth::Eight);
    let buffer_size = if is_rgb { reader.output_buffer_size() } else { None };
    let mut rgb = vec![0; buffer_size.ok_or_else(|| io::Error::other("the kernel's image is not 8-bit RGB"))?];
    let png::OutputInfo { width, height, .. } = reader.next_frame(&mut rgb)?;
    Ok(RgbPixels { width, height, rgb })
}

fn encode_jpeg(RgbPixels { width, height, rgb }: &RgbPixels, file: &mut BufWriter<File>) -> io::Result<()> {
    let image = ImageBuffer::<Rgb<u8>, _>::from_raw(*width, *height, rgb.as_slice())
        .expect("the buffer size matches the image dimensions");
    JpegEncoder::new_with_quality(file, JPEG_QUALITY).encode_image(&image).map_err(|error| match error {
        ImageError::IoError(error) => error,
        other => io::Error::other(other),
    })
}

fn encode_webp(RgbPixels { width, height, rgb }: &RgbPixels, file: &mut BufWriter<File>) -> io::Result<()> {
    WebPEncoder::new(file).encode(rgb, *width, *height, image_webp::ColorType::Rgb8).map_err(|error| match error {
        EncodingError::IoError(error) => error,
        other => io::Error::other(other),
    })
}

fn encode_tiff(RgbPixels { width, height, rgb }: &RgbPixels, file: &mut BufWriter<File>) -> io::Result<()> {
    let result = TiffEncoder::new(file).and_then(|mut encoder| encoder.write_image::<RGB8>(*width, *height, rgb));
    result.map_err(|error| match error {
        TiffError::IoError(error) => error,
        other => io::Error::other(other),
    })
}

/// Checks that a kernel's output can be written in the format of the path's extension.
///
/// # Errors
///
/// Fails if the format is unsupported, or if the image is too large for the format or for this machine's memory.
pub fn check_output(plan: &dyn KernelPlan, output: &OutputSpec, path: &Path) -> Result<(), Error> {
    let output_name = output.name;
    // An output that is not an image names its extension in its usage, as in `FILE.npy`.
    let own_extension = output.value_name.split_once('.').map_or("png", |(_, extension)| extension);
    let is_text = own_extension == "kfr";
    if has_extension(path, &[own_extension]) || is_text && has_extension(path, &["txt"]) {
        return Ok(());
    }
    let usage_error = |reason: &str, hint: &str| {
        Err(Error::usage(format!("--{output_name} {}: {reason}", path.display())).with_hint(hint))
    };
    // In a name such as `a.png.gz`, the stem has the right extension already.
    let stem = path.with_extension("");
    let better_path = if has_extension(&stem, &[own_extension]) { stem } else { path.with_extension(own_extension) };
    let rename_hint = format!("use {}", better_path.display());
    let other_type = OTHER_FILE_TYPES.iter().find(|(extensions, _)| has_extension(path, extensions));
    match (ImageFormat::from_path(path), plan.image_size(output_name)) {
        (None, Some(_)) => other_type.map_or(Ok(()), |(_, hint)| {
            let hint = hint.map_or_else(|| rename_hint.clone(), |hint| format!("{rename_hint}; {hint}"));
            usage_error("images can be written as PNG, JPEG, WebP or TIFF", &hint)
        }),
        (None, None) if other_type.is_none() && !has_extension(path, &["png"]) => Ok(()),
        (_, None) => usage_error(&format!("this output is written as .{own_extension}"), &rename_hint),
        (Some(_), Some(_)) if path.exists() && !path.is_file() && !path.is_dir() => {
            usage_error("only PNG can be written to a pipe or device", &rename_hint)
        }
        (Some(format), Some((width, height))) => {
            match format.size_error(width, height, titan_platform::machine::memory_bytes()) {
                Some(reason) => usage_error(&reason, &format!("{rename_hint}, or a smaller --size")),
                None => Ok(()),
            }
        }
    }
}

/// Encodes a small image in memory. `rgb` has its pixels in row-major order, three bytes each.
pub fn encode_png(rgb: &[u8], size: Size) -> Vec<u8> {
    let mut png = Vec::new();
    // The PNG writer takes the image in horizontal bands of rows, with 3 bytes per pixel.
    let bands: Vec<&[u8]> = rgb.chunks(size.width as usize * 3 * band_rows(size) as usize).collect();
    let result =
        PngWriter::new(&mut png, size).and_then(|mut writer| writer.write_bands(&bands).and_then(|()| writer.finish()));
    result.expect("writing to a Vec cannot fail");
    png
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_sizes_beyond_format_or_memory_limits() {
        let size_error = |file_name, (width, height), memory_bytes| {
            ImageFormat::from_path(Path::new(file_name))
                .unwrap()
                .size_error(width, height, memory_bytes)
                .unwrap_or_default()
        };
        assert_eq!(size_error("a.WEBP", (16_383, 16_383), u64::MAX), "");
        assert!(size_error("a.webp", (16_384, 1), u64::MAX).contains("at most 16383 pixels per side"));
        assert!(size_error("a.jpeg", (1, 65_501), u64::MAX).contains("at most 65500 pixels per side"));
        assert!(size_error("a.tif", (40_000, 40_000), u64::MAX).contains("at most 1400000000 pixels"));
        assert!(size_error("a.jpg", (60_000, 60_000), 1 << 30).contains("of memory"));
    }
}
