//! PNG files of RGB pixels, written from the top in bands that are compressed side by side.
//!
//! Each band of [`band_rows`] rows is filtered and deflated on its own and ends with a sync flush, so that bands join
//! to one zlib stream; a band is one IDAT chunk. So hosts can compress the bands that they have computed, and the file's bytes depend on the
//! pixels alone. The crate `png` is as fast on one core, but one picture then keeps the others idle.

use std::io::{self, Write};

use rayon::prelude::*;

use super::adler::Adler;
use super::deflate::{LAST_BLOCK, PartWriter};
use super::{Size, filter};
use crate::simd::Simd;

/// Bytes of a pixel.
const PIXEL_BYTES: u64 = 3;

/// Number of bands that a picture has at least, if they aren't too low then.
const BANDS: u64 = 64;

/// Least and most rows of a band, where they aren't very long.
const LEAST_ROWS: u64 = 16;
const MOST_ROWS: u64 = 64;

/// Most bytes of a band's pixels, unless a single row has more.
const BAND_BYTES: u64 = 12_000_000;

/// Bytes of filtered pixels that share a Huffman code, in whole rows.
const BLOCK_BYTES: usize = 256 << 10;

/// The first bytes of each PNG file.
pub const SIGNATURE: [u8; 8] = *b"\x89PNG\r\n\x1a\n";

/// The header of a zlib stream: deflate, a window of 32 KiB, the fastest level.
const ZLIB_HEADER: [u8; 2] = [0x78, 0x01];

/// The keyword under which Kalles Fraktaler stores parameters.
const COMMENT: &str = "Comment";

/// Returns the comment of a PNG file, given the bytes up to its pixel data.
pub fn comment(file: &[u8]) -> Option<String> {
    let reader = png::Decoder::new(io::Cursor::new(file)).read_info().ok()?;
    let info = reader.info();
    let plain = info.uncompressed_latin1_text.iter().map(|chunk| (&chunk.keyword, Some(chunk.text.clone())));
    let compressed = info.compressed_latin1_text.iter().map(|chunk| {
        let mut limited = chunk.clone();
        (&chunk.keyword, limited.decompress_text().and_then(|()| limited.get_text()).ok())
    });
    let unicode = info.utf8_text.iter().map(|chunk| {
        let mut limited = chunk.clone();
        (&chunk.keyword, limited.decompress_text().and_then(|()| limited.get_text()).ok())
    });
    plain.chain(compressed).chain(unicode).find(|(keyword, _)| keyword.eq_ignore_ascii_case(COMMENT))?.1
}

/// Rows of a band in pictures with that many pixels across and down; the last band may have fewer.
pub fn band_rows(Size { width, height }: Size) -> u32 {
    let rows = (u64::from(height) / BANDS).clamp(LEAST_ROWS, MOST_ROWS);
    (BAND_BYTES / (u64::from(width) * PIXEL_BYTES)).clamp(1, rows) as u32
}

/// The most bytes of a file with that many pixels across and down: chunks and blocks add little to rows as they are.
pub fn most_bytes(size: Size) -> u64 {
    let raw = (u64::from(size.width) * PIXEL_BYTES + 1) * u64::from(size.height);
    raw + raw / 1000 + 1024 * (u64::from(size.height) / u64::from(band_rows(size)) + 1)
}

/// A band that is ready for the file, and room to make it.
#[derive(Default)]
pub(crate) struct Compressed {
    pub(crate) deflated: Vec<u8>,
    adler: Adler,
    filtered: Vec<u8>,
}

/// Writes one PNG file.
pub struct PngWriter<W> {
    out: W,
    row_bytes: usize,
    adler: Adler,
    /// One buffer for each band of the largest group so far. They are used again, so that memory needn't be allocated
    /// and cleared again.
    compressed: Vec<Compressed>,
}

impl<W: Write> PngWriter<W> {
    /// Begins a file with that many pixels across and down.
    ///
    /// # Errors
    /// Writing failed.
    pub fn new(out: W, size: Size) -> io::Result<Self> {
        Self::with_comment(out, size, None)
    }

    /// Like [`PngWriter::new`], and stores an ASCII text that [`comment`] reads.
    ///
    /// # Errors
    /// Writing failed.
    pub fn with_comment(mut out: W, Size { width, height }: Size, comment: Option<&str>) -> io::Result<Self> {
        out.write_all(&SIGNATURE)?;
        let mut header = [0; 13];
        header[..4].copy_from_slice(&width.to_be_bytes());
        header[4..8].copy_from_slice(&height.to_be_bytes());
        // 8 bits a channel, RGB; deflate, adaptive filters, not interlaced.
        header[8..].copy_from_slice(&[8, 2, 0, 0, 0]);
        write_chunk(&mut out, *b"IHDR", &[&header])?;
        if let Some(comment) = comment {
            write_chunk(&mut out, *b"tEXt", &[COMMENT.as_bytes(), &[0], comment.as_bytes()])?;
        }
        write_chunk(&mut out, *b"IDAT", &[&ZLIB_HEADER])?;
        let row_bytes = width as usize * PIXEL_BYTES as usize;
        Ok(Self { out, row_bytes, adler: Adler::default(), compressed: Vec::new() })
    }

    /// Compresses these bands side by side, and writes them in order. Each has its pixels row by row, three bytes each.
    ///
    /// # Errors
    /// Writing failed.
    pub fn write_bands(&mut self, bands: &[&[u8]]) -> io::Result<()> {
        let simd = Simd::chosen();
        let Self { row_bytes, compressed, .. } = self;
        compressed.resize_with(bands.len().max(compressed.len()), Compressed::default);
        compressed.par_iter_mut().zip(bands).for_each(|(room, band)| room.fill(simd, band, *row_bytes));
        for band in &self.compressed[..bands.len()] {
            self.adler = self.adler.join(band.adler);
            write_chunk(&mut self.out, *b"IDAT", &[&band.deflated])?;
        }
        Ok(())
    }

    /// Writes a band that [`Compressed::of`] has made elsewhere. It has so many rows.
    ///
    /// # Errors
    /// Writing failed.
    pub(crate) fn write_compressed(&mut self, rows: u32, checksum: u32, deflated: &[u8]) -> io::Result<()> {
        self.adler = self.adler.join(Adler::of(checksum, (self.row_bytes as u64 + 1) * u64::from(rows)));
        write_chunk(&mut self.out, *b"IDAT", &[deflated])
    }

    /// Ends the file, after all bands.
    ///
    /// # Errors
    /// Writing failed.
    pub fn finish(mut self) -> io::Result<()> {
        write_chunk(&mut self.out, *b"IDAT", &[&LAST_BLOCK, &self.adler.value().to_be_bytes()])?;
        write_chunk(&mut self.out, *b"IEND", &[])?;
        self.out.flush()
    }
}

impl Compressed {
    /// Compresses a band's pixels.
    pub(crate) fn of(rgb: &[u8], row_bytes: usize) -> Self {
        let mut made = Self::default();
        made.fill(Simd::chosen(), rgb, row_bytes);
        made
    }

    /// The checksum that [`PngWriter::write_compressed`] wants.
    pub(crate) fn checksum(&self) -> u32 {
        self.adler.value()
    }

    /// Filters and deflates a band with an instruction set: the same to the bit with each.
    fn fill(&mut self, simd: Simd, rgb: &[u8], row_bytes: usize) {
        match simd.supported() {
            // NEON is in all code for aarch64.
            Simd::Portable | Simd::Neon => self.fill_with_any(rgb, row_bytes),
            #[cfg(target_arch = "x86_64")]
            #[expect(unsafe_code, reason = "a function for certain CPUs is called after asking the CPU")]
            // SAFETY: `supported` has found these instructions on this CPU.
            Simd::Avx2 | Simd::Avx512 => unsafe { self.fill_with_avx2(rgb, row_bytes) },
            #[cfg(not(target_arch = "x86_64"))]
            Simd::Avx2 | Simd::Avx512 => unreachable!("`supported` never answers with another architecture's set"),
        }
    }

    /// Does the same as `fill_with_any`. Filters and the search for runs become vector code, and shifts become shorter.
    #[cfg(target_arch = "x86_64")]
    #[target_feature(enable = "avx2,bmi2")]
    fn fill_with_avx2(&mut self, rgb: &[u8], row_bytes: usize) {
        self.fill_with_any(rgb, row_bytes);
    }

    /// Filters and deflates a band, some rows at a time. It is inlined, like most functions that it calls for every
    /// byte, so that it is compiled for the instruction set of its caller.
    #[inline(always)]
    fn fill_with_any(&mut self, rgb: &[u8], row_bytes: usize) {
        let Self { deflated, adler, filtered } = self;
        *adler = Adler::default();
        deflated.clear();
        deflated.reserve(rgb.len() / 2);
        let mut part = PartWriter::new(deflated);
        let rows_per_block = (BLOCK_BYTES / row_bytes).max(1);
        let mut above = None;
        for rows in rgb.chunks(rows_per_block * row_bytes) {
            filtered.clear();
            for row in rows.chunks_exact(row_bytes) {
                filter::append(row, above, filtered);
                above = Some(row);
            }
            adler.update(filtered);
            part.append(filtered);
        }
        part.finish();
    }
}

/// Writes a chunk whose data is in parts.
fn write_chunk(out: &mut impl Write, kind: [u8; 4], data: &[&[u8]]) -> io::Result<()> {
    let length = data.iter().map(|part| part.len()).sum::<usize>();
    let length = u32::try_from(length).map_err(|_| io::Error::other("a PNG chunk would exceed 4 GiB"))?;
    let mut checksum = crc32fast::Hasher::new();
    checksum.update(&kind);
    out.write_all(&length.to_be_bytes())?;
    out.write_all(&kind)?;
    for part in data {
        checksum.update(part);
        out.write_all(part)?;
    }
    out.write_all(&checksum.finalize().to_be_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// A file of these pixels, its bands given in groups of that many.
    fn file(size: Size, rgb: &[u8], group: usize) -> Vec<u8> {
        let bands: Vec<&[u8]> = rgb.chunks(size.width as usize * 3 * band_rows(size) as usize).collect();
        let mut bytes = Vec::new();
        let mut writer = PngWriter::new(&mut bytes, size).unwrap();
        bands.chunks(group).for_each(|group| writer.write_bands(group).unwrap());
        writer.finish().unwrap();
        bytes
    }

    fn pixels(width: u32, height: u32, seed: u32) -> Vec<u8> {
        let channel = |i: u32| {
            (i / width * (seed & 7) + (i % width) * (seed >> 3 & 7) + (i.wrapping_mul(i).wrapping_mul(seed >> 6) >> 20))
                as u8
        };
        (0..width * height * 3).map(channel).collect()
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(60))]

        #[test]
        fn files_are_decoded_to_their_pixels(width in 1..300u32, height in 1..200u32, seed in any::<u32>()) {
            let size = Size { width, height };
            let rgb = pixels(width, height, seed >> 16);
            let bytes = file(size, &rgb, 2);
            prop_assert!(bytes.len() as u64 <= most_bytes(size));
            let decoded = image::load_from_memory_with_format(&bytes, image::ImageFormat::Png).unwrap();
            prop_assert_eq!((decoded.width(), decoded.height()), (width, height));
            prop_assert!(decoded.into_rgb8().into_raw() == rgb);
        }
    }

    #[test]
    fn groups_of_bands_make_no_difference() {
        let rgb = pixels(70, 500, 12345);
        assert_eq!(file(Size::new(70, 500), &rgb, 1), file(Size::new(70, 500), &rgb, 5));
    }

    #[test]
    fn bands_of_several_blocks_are_decoded_to_their_pixels() {
        let rgb = pixels(9000, 40, 12345);
        let decoded = image::load_from_memory_with_format(&file(Size::new(9000, 40), &rgb, 2), image::ImageFormat::Png);
        assert!(9000 * 16 * 3 > BLOCK_BYTES && decoded.unwrap().into_rgb8().into_raw() == rgb);
    }

    #[test]
    fn every_instruction_set_makes_the_same_bytes() {
        let rgb = pixels(701, 64, 12345);
        let made = |simd| {
            let mut room = Compressed::default();
            room.fill(simd, &rgb, 701 * 3);
            (room.deflated, room.adler)
        };
        let plain = made(Simd::Portable);
        assert!(Simd::available().all(|simd| made(simd) == plain));
    }

    #[test]
    fn small_and_very_wide_pictures_have_lower_bands() {
        let sizes = [(640, 480), (1920, 1080), (4096, 4096), (65536, 65536), (1 << 20, 100)];
        assert_eq!(sizes.map(|(width, height)| band_rows(Size { width, height })), [16, 16, 64, 61, 3]);
    }

    #[test]
    fn bands_from_elsewhere_make_the_same_file() {
        let rgb = pixels(70, 100, 12345);
        let size = Size::new(70, 100);
        let mut bytes = Vec::new();
        let mut writer = PngWriter::new(&mut bytes, size).unwrap();
        for band in rgb.chunks(16 * 70 * 3) {
            let made = Compressed::of(band, 70 * 3);
            writer.write_compressed(band.len() as u32 / 210, made.checksum(), &made.deflated).unwrap();
        }
        writer.finish().unwrap();
        assert!(bytes == file(size, &rgb, 3));
    }
}
