//! Encodes and decodes PNG images that fit in memory, using the `png` crate.

use std::io::{self, Write};

use super::Size;

/// Encodes 8-bit grayscale or RGB pixels. The color type is inferred from the length of `pixels`.
///
/// This uses the same settings as the `image` crate. That crate is not used, because its color management code takes
/// longer to compile than all the kernels.
///
/// # Errors
/// Fails if writing to `file` fails.
pub(crate) fn write(file: impl Write, size: Size, pixels: &[u8]) -> io::Result<()> {
    let mut encoder = png::Encoder::new(file, size.width, size.height);
    let is_gray = pixels.len() as u64 == size.area();
    encoder.set_color(if is_gray { png::ColorType::Grayscale } else { png::ColorType::Rgb });
    encoder.set_depth(png::BitDepth::Eight);
    encoder.set_compression(png::Compression::Fast);
    encoder.set_filter(png::Filter::Adaptive);
    let result = encoder.write_header().and_then(|mut writer| writer.write_image_data(pixels));
    result.map_err(|error| match error {
        png::EncodingError::IoError(error) => error,
        other => io::Error::other(other),
    })
}

/// Returns an upper bound on the file size of an image with `rows` rows of `row_bytes` bytes each.
pub(crate) fn max_file_bytes(rows: u64, row_bytes: u64) -> u64 {
    // Each row starts with one byte for its filter type. The other terms allow for deflate and PNG overhead.
    let raw_bytes = rows * (row_bytes + 1);
    raw_bytes + raw_bytes / 1000 + 1024
}

/// Decodes the pixels of a PNG file written by Titan.
///
/// # Errors
/// Fails if the file is not a valid PNG, or if its pixel data is not `expected_bytes` long.
pub(crate) fn read(file: &[u8], expected_bytes: u64) -> io::Result<Vec<u8>> {
    let mut reader = png::Decoder::new(io::Cursor::new(file)).read_info().map_err(io::Error::other)?;
    if reader.output_buffer_size().is_none_or(|size| size as u64 != expected_bytes) {
        return Err(io::Error::other("the image has an unexpected size"));
    }
    let mut pixels = vec![0; expected_bytes as usize];
    reader.next_frame(&mut pixels).map_err(io::Error::other)?;
    Ok(pixels)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips_within_size_bound() {
        let generate_noise =
            |len: u32| (0..len).map(|i| (i.wrapping_mul(2_654_435_761) >> 13) as u8).collect::<Vec<_>>();
        let tiny_size = Size::new(7, 5);
        let large_size = Size::new(300, 200);
        // Each size is tested as grayscale (one byte per pixel) and as RGB (three).
        for (size, data_len) in [(tiny_size, 35), (tiny_size, 105), (large_size, 60_000), (large_size, 180_000)] {
            let pixels = generate_noise(data_len);
            let mut file = Vec::new();
            write(&mut file, size, &pixels).unwrap();
            assert_eq!(read(&file, data_len.into()).unwrap(), pixels);
            assert!(file.len() as u64 <= max_file_bytes(size.height.into(), u64::from(data_len / size.height)));
            assert!(
                read(&file, u64::from(data_len) + 1).is_err()
                    && read(&file[..file.len() / 2], data_len.into()).is_err()
            );
        }
    }
}
