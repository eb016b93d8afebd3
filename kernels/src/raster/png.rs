//! A streaming PNG encoder for RGB images that compresses horizontal bands in parallel.
//!
//! Each band of [`band_rows`] rows is filtered and deflated independently, and is stored as one IDAT chunk. A band ends
//! with a sync flush, which pads it to a byte boundary, so bands concatenate into a single zlib stream. Each host can
//! therefore compress the bands that it renders, and the file's bytes are the same wherever a band is compressed.
//!
//! The `png` crate is as fast on one core, but cannot use more than one core per image.

use std::io::{self, Write};

use rayon::prelude::*;

use super::adler::AdlerChecksum;
use super::deflate::{FINAL_BLOCK, SegmentWriter};
use super::{Size, filter};
use crate::simd::Simd;

const PIXEL_BYTES: u64 = 3;

/// An image is split into at least this many bands, unless they would be shorter than [`MIN_BAND_ROWS`].
const TARGET_BAND_COUNT: u64 = 64;

/// The range of rows per band. [`MAX_BAND_BYTES`] takes precedence for very wide images.
const MIN_BAND_ROWS: u64 = 16;
const MAX_BAND_ROWS: u64 = 64;

/// Maximum uncompressed size of a band. A band always has at least one row, even if that row is larger.
const MAX_BAND_BYTES: u64 = 12_000_000;

/// Uncompressed size of a deflate block, before rounding to complete rows. Each block has its own Huffman code.
const BLOCK_BYTES: usize = 256 << 10;

/// The signature at the start of every PNG file.
pub const SIGNATURE: [u8; 8] = *b"\x89PNG\r\n\x1a\n";

/// The zlib header: deflate, 32 KiB window, fastest compression level.
const ZLIB_HEADER: [u8; 2] = [0x78, 0x01];

/// The keyword of the text chunk that holds the comment. Kalles Fraktaler, another fractal renderer, stores its
/// parameters under this keyword.
const COMMENT_KEYWORD: &str = "Comment";

/// Reads the `Comment` text chunk of a PNG file. `file` only needs to extend to the start of the pixel data.
pub fn read_comment(file: &[u8]) -> Option<String> {
    let reader = png::Decoder::new(io::Cursor::new(file)).read_info().ok()?;
    let info = reader.info();
    let uncompressed_texts =
        info.uncompressed_latin1_text.iter().map(|chunk| (&chunk.keyword, Some(chunk.text.clone())));
    let compressed_texts = info.compressed_latin1_text.iter().map(|chunk| {
        let mut owned_chunk = chunk.clone();
        (&chunk.keyword, owned_chunk.decompress_text().and_then(|()| owned_chunk.get_text()).ok())
    });
    let utf8_texts = info.utf8_text.iter().map(|chunk| {
        let mut owned_chunk = chunk.clone();
        (&chunk.keyword, owned_chunk.decompress_text().and_then(|()| owned_chunk.get_text()).ok())
    });
    uncompressed_texts
        .chain(compressed_texts)
        .chain(utf8_texts)
        .find(|(keyword, _)| keyword.eq_ignore_ascii_case(COMMENT_KEYWORD))?
        .1
}

/// Returns the number of rows per band for an image of the given size. The last band may have fewer.
pub fn band_rows(Size { width, height }: Size) -> u32 {
    let rows = (u64::from(height) / TARGET_BAND_COUNT).clamp(MIN_BAND_ROWS, MAX_BAND_ROWS);
    (MAX_BAND_BYTES / (u64::from(width) * PIXEL_BYTES)).clamp(1, rows) as u32
}

/// Returns an upper bound on the file size: the uncompressed rows plus the overhead of chunks and deflate blocks.
pub fn max_file_bytes(size: Size) -> u64 {
    // Each row starts with one byte for its filter type.
    let raw_bytes = (u64::from(size.width) * PIXEL_BYTES + 1) * u64::from(size.height);
    let max_band_count = u64::from(size.height) / u64::from(band_rows(size)) + 1;
    // Incompressible data grows slightly, and each band adds its own framing.
    raw_bytes + raw_bytes / 1000 + 1024 * max_band_count
}

/// A compressed band, with the scratch buffer used to filter it.
#[derive(Default)]
pub(crate) struct CompressedBand {
    pub(crate) deflated: Vec<u8>,
    /// The checksum and length of the band after filtering and before compression.
    adler: AdlerChecksum,
    /// The filtered rows of the current deflate block.
    filtered: Vec<u8>,
}

/// Writes one PNG file.
pub struct PngWriter<W> {
    out: W,
    row_bytes: usize,
    /// The running checksum of all bands written so far, which the zlib stream ends with.
    adler: AdlerChecksum,
    /// One buffer per band of the largest `write_bands` call so far. Reusing them avoids allocating and zeroing memory
    /// on every call.
    band_buffers: Vec<CompressedBand>,
}

impl<W: Write> PngWriter<W> {
    /// Creates a writer for an image of the given size, and writes the file header.
    ///
    /// # Errors
    /// Fails if writing to `out` fails.
    pub fn new(out: W, size: Size) -> io::Result<Self> {
        Self::with_comment(out, size, None)
    }

    /// Like [`PngWriter::new`], but also stores an ASCII comment, which [`read_comment`] reads back.
    ///
    /// # Errors
    /// Fails if writing to `out` fails.
    pub fn with_comment(mut out: W, Size { width, height }: Size, comment: Option<&str>) -> io::Result<Self> {
        out.write_all(&SIGNATURE)?;
        let mut header = [0; 13];
        header[..4].copy_from_slice(&width.to_be_bytes());
        header[4..8].copy_from_slice(&height.to_be_bytes());
        // Bit depth 8, color type RGB, deflate compression, adaptive filtering, no interlacing.
        header[8..].copy_from_slice(&[8, 2, 0, 0, 0]);
        write_chunk(&mut out, *b"IHDR", &[&header])?;
        if let Some(comment) = comment {
            write_chunk(&mut out, *b"tEXt", &[COMMENT_KEYWORD.as_bytes(), &[0], comment.as_bytes()])?;
        }
        write_chunk(&mut out, *b"IDAT", &[&ZLIB_HEADER])?;
        let row_bytes = width as usize * PIXEL_BYTES as usize;
        Ok(Self { out, row_bytes, adler: AdlerChecksum::default(), band_buffers: Vec::new() })
    }

    /// Compresses `bands` in parallel and writes them in order. Each band holds RGB pixels in row-major order.
    ///
    /// # Errors
    /// Fails if the underlying writer fails.
    pub fn write_bands(&mut self, bands: &[&[u8]]) -> io::Result<()> {
        let simd = Simd::selected();
        let Self { row_bytes, band_buffers, .. } = self;
        band_buffers.resize_with(bands.len().max(band_buffers.len()), CompressedBand::default);
        band_buffers.par_iter_mut().zip(bands).for_each(|(buffer, band)| buffer.compress(simd, band, *row_bytes));
        for band in &self.band_buffers[..bands.len()] {
            self.adler = self.adler.combine(band.adler);
            write_chunk(&mut self.out, *b"IDAT", &[&band.deflated])?;
        }
        Ok(())
    }

    /// Writes a band of `rows` rows that was already compressed by [`CompressedBand::from_rgb`].
    ///
    /// # Errors
    /// Fails if the underlying writer fails.
    pub(crate) fn write_compressed_band(&mut self, rows: u32, checksum: u32, deflated: &[u8]) -> io::Result<()> {
        self.adler =
            self.adler.combine(AdlerChecksum::from_value(checksum, (self.row_bytes as u64 + 1) * u64::from(rows)));
        write_chunk(&mut self.out, *b"IDAT", &[deflated])
    }

    /// Writes the file trailer. Call this after the last band.
    ///
    /// # Errors
    /// Fails if the underlying writer fails.
    pub fn finish(mut self) -> io::Result<()> {
        write_chunk(&mut self.out, *b"IDAT", &[&FINAL_BLOCK, &self.adler.value().to_be_bytes()])?;
        write_chunk(&mut self.out, *b"IEND", &[])?;
        self.out.flush()
    }
}

impl CompressedBand {
    /// Compresses a band's pixels.
    pub(crate) fn from_rgb(rgb: &[u8], row_bytes: usize) -> Self {
        let mut band = Self::default();
        band.compress(Simd::selected(), rgb, row_bytes);
        band
    }

    /// Returns the Adler-32 checksum to pass to [`PngWriter::write_compressed_band`].
    pub(crate) fn checksum(&self) -> u32 {
        self.adler.value()
    }

    /// Filters and deflates `rgb` into this buffer. The output is identical for every instruction set.
    fn compress(&mut self, simd: Simd, rgb: &[u8], row_bytes: usize) {
        match simd.or_fallback() {
            // NEON is a baseline feature on aarch64, so the generic code already uses it.
            Simd::Portable | Simd::Neon => self.compress_generic(rgb, row_bytes),
            #[cfg(target_arch = "x86_64")]
            #[expect(unsafe_code, reason = "calls a `target_feature` function after runtime detection")]
            // SAFETY: `or_fallback` only returns instruction sets that the CPU supports, and both `Avx2` and `Avx512`
            // imply AVX2 and BMI2.
            Simd::Avx2 | Simd::Avx512 => unsafe { self.compress_avx2(rgb, row_bytes) },
            #[cfg(not(target_arch = "x86_64"))]
            Simd::Avx2 | Simd::Avx512 => {
                unreachable!("`or_fallback` never returns an x86 instruction set on this target")
            }
        }
    }

    /// Compiles `compress_generic` with AVX2 and BMI2. AVX2 vectorizes the row filters and the search for repeated
    /// bytes, and BMI2 speeds up bit shifts.
    #[cfg(target_arch = "x86_64")]
    #[target_feature(enable = "avx2,bmi2")]
    fn compress_avx2(&mut self, rgb: &[u8], row_bytes: usize) {
        self.compress_generic(rgb, row_bytes);
    }

    /// Filters and deflates a band, one deflate block at a time.
    ///
    /// This function and most of its per-byte callees are always inlined, so that they are compiled with the caller's
    /// target features.
    #[inline(always)]
    fn compress_generic(&mut self, rgb: &[u8], row_bytes: usize) {
        let Self { deflated, adler, filtered } = self;
        *adler = AdlerChecksum::default();
        deflated.clear();
        deflated.reserve(rgb.len() / 2);
        let mut writer = SegmentWriter::new(deflated);
        let rows_per_block = (BLOCK_BYTES / row_bytes).max(1);
        let mut above = None;
        for rows in rgb.chunks(rows_per_block * row_bytes) {
            filtered.clear();
            for row in rows.chunks_exact(row_bytes) {
                filter::append_filtered_row(row, above, filtered);
                above = Some(row);
            }
            adler.update(filtered);
            writer.write_block(filtered);
        }
        writer.finish();
    }
}

/// Writes a PNG chunk whose data is the concatenation of `parts`.
fn write_chunk(out: &mut impl Write, chunk_type: [u8; 4], parts: &[&[u8]]) -> io::Result<()> {
    let length = parts.iter().map(|part| part.len()).sum::<usize>();
    let length = u32::try_from(length).map_err(|_| io::Error::other("a PNG chunk would exceed 4 GiB"))?;
    let mut checksum = crc32fast::Hasher::new();
    checksum.update(&chunk_type);
    out.write_all(&length.to_be_bytes())?;
    out.write_all(&chunk_type)?;
    for part in parts {
        checksum.update(part);
        out.write_all(part)?;
    }
    out.write_all(&checksum.finalize().to_be_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Encodes `rgb` as a PNG file, passing `bands_per_call` bands to each `write_bands` call.
    fn encode(size: Size, rgb: &[u8], bands_per_call: usize) -> Vec<u8> {
        let bands: Vec<&[u8]> = rgb.chunks(size.width as usize * 3 * band_rows(size) as usize).collect();
        let mut bytes = Vec::new();
        let mut writer = PngWriter::new(&mut bytes, size).unwrap();
        for group in bands.chunks(bands_per_call) {
            writer.write_bands(group).unwrap();
        }
        writer.finish().unwrap();
        bytes
    }

    /// Generates RGB data that mixes gradients and noise, in proportions that depend on `seed`.
    fn test_pixels(width: u32, height: u32, seed: u32) -> Vec<u8> {
        let byte_at = |i: u32| {
            let gradient = i / width * (seed & 7) + (i % width) * (seed >> 3 & 7);
            let noise = i.wrapping_mul(i).wrapping_mul(seed >> 6) >> 20;
            (gradient + noise) as u8
        };
        (0..width * height * 3).map(byte_at).collect()
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(60))]

        #[test]
        fn pixels_round_trip(width in 1..300u32, height in 1..200u32, seed in any::<u32>()) {
            let size = Size { width, height };
            let rgb = test_pixels(width, height, seed >> 16);
            let bytes = encode(size, &rgb, 2);
            prop_assert!(bytes.len() as u64 <= max_file_bytes(size));
            let decoded = image::load_from_memory_with_format(&bytes, image::ImageFormat::Png).unwrap();
            prop_assert_eq!((decoded.width(), decoded.height()), (width, height));
            prop_assert!(decoded.into_rgb8().into_raw() == rgb);
        }
    }

    #[test]
    fn band_grouping_does_not_affect_output() {
        let rgb = test_pixels(70, 500, 12345);
        assert_eq!(encode(Size::new(70, 500), &rgb, 1), encode(Size::new(70, 500), &rgb, 5));
    }

    #[test]
    fn multi_block_bands_round_trip() {
        let rgb = test_pixels(9000, 40, 12345);
        let decoded =
            image::load_from_memory_with_format(&encode(Size::new(9000, 40), &rgb, 2), image::ImageFormat::Png);
        assert!(9000 * 16 * 3 > BLOCK_BYTES && decoded.unwrap().into_rgb8().into_raw() == rgb);
    }

    #[test]
    fn output_is_identical_across_instruction_sets() {
        let rgb = test_pixels(701, 64, 12345);
        let compress = |simd| {
            let mut buffer = CompressedBand::default();
            buffer.compress(simd, &rgb, 701 * 3);
            (buffer.deflated, buffer.adler)
        };
        let expected = compress(Simd::Portable);
        assert!(Simd::available().all(|simd| compress(simd) == expected));
    }

    #[test]
    fn small_and_very_wide_images_use_fewer_rows_per_band() {
        let sizes = [(640, 480), (1920, 1080), (4096, 4096), (65536, 65536), (1 << 20, 100)];
        assert_eq!(sizes.map(|(width, height)| band_rows(Size { width, height })), [16, 16, 64, 61, 3]);
    }

    #[test]
    fn precompressed_bands_produce_identical_file() {
        let rgb = test_pixels(70, 100, 12345);
        let size = Size::new(70, 100);
        let mut bytes = Vec::new();
        let mut writer = PngWriter::new(&mut bytes, size).unwrap();
        for band in rgb.chunks(16 * 70 * 3) {
            let compressed_band = CompressedBand::from_rgb(band, 70 * 3);
            writer
                .write_compressed_band(band.len() as u32 / 210, compressed_band.checksum(), &compressed_band.deflated)
                .unwrap();
        }
        writer.finish().unwrap();
        assert!(bytes == encode(size, &rgb, 3));
    }
}
