//! PNG files of pictures that fit into memory.

use std::io::{self, Write};

use super::Size;

/// Writes 8-bit pixels of one or three bytes with the settings that the `image` crate has, without its colour management: that takes longer
/// to compile than all kernels.
///
/// # Errors
/// The file couldn't be written.
pub(crate) fn write(file: impl Write, size: Size, pixels: &[u8]) -> io::Result<()> {
    let mut encoder = png::Encoder::new(file, size.width, size.height);
    let is_gray = pixels.len() as u64 == size.area();
    encoder.set_color(if is_gray { png::ColorType::Grayscale } else { png::ColorType::Rgb });
    encoder.set_depth(png::BitDepth::Eight);
    encoder.set_compression(png::Compression::Fast);
    encoder.set_filter(png::Filter::Adaptive);
    let written = encoder.write_header().and_then(|mut writer| writer.write_image_data(pixels));
    written.map_err(|error| match error {
        png::EncodingError::IoError(error) => error,
        other => io::Error::other(other),
    })
}

/// The most bytes of a file of so many rows with so many bytes.
pub(crate) fn most_bytes(rows: u64, row_bytes: u64) -> u64 {
    let raw = rows * (row_bytes + 1);
    raw + raw / 1000 + 1024
}

/// Reads the pixels of a file that titan has written, which has so many bytes of them.
///
/// # Errors
/// The file is another.
pub(crate) fn read(file: &[u8], bytes: u64) -> io::Result<Vec<u8>> {
    let mut reader = png::Decoder::new(io::Cursor::new(file)).read_info().map_err(io::Error::other)?;
    if reader.output_buffer_size().is_none_or(|size| size as u64 != bytes) {
        return Err(io::Error::other("the image has an unexpected size"));
    }
    let mut pixels = vec![0; bytes as usize];
    reader.next_frame(&mut pixels).map_err(io::Error::other)?;
    Ok(pixels)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_written_is_read_back_and_is_not_too_long() {
        let noise = |bytes: u32| (0..bytes).map(|i| (i.wrapping_mul(2_654_435_761) >> 13) as u8).collect::<Vec<_>>();
        let [tiny, large] = [Size::new(7, 5), Size::new(300, 200)];
        for (size, bytes) in [(tiny, 35), (tiny, 105), (large, 60_000), (large, 180_000)] {
            let pixels = noise(bytes);
            let mut file = Vec::new();
            write(&mut file, size, &pixels).unwrap();
            assert_eq!(read(&file, bytes.into()).unwrap(), pixels);
            assert!(file.len() as u64 <= most_bytes(size.height.into(), u64::from(bytes / size.height)));
            assert!(read(&file, u64::from(bytes) + 1).is_err() && read(&file[..file.len() / 2], bytes.into()).is_err());
        }
    }
}
