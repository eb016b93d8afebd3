//! A minimal deflate encoder for filtered PNG image data, with a dynamic Huffman code per block.
//!
//! PNG filtering turns smooth images into noise around zero. In such data, the only useful matches (deflate's
//! back-references) are runs: stretches that repeat the previous byte or pixel. The match search is therefore cheap,
//! and writing the codes takes most of the time.

use super::bit_writer::{BitWriter, MAX_BITS_PER_FLUSH};
use super::huffman::{HuffmanCode, canonical_codes, code_lengths};
use super::runs::{ByteRun, MIN_MATCH_LENGTH, find_runs, match_lengths};

/// Maximum length in bits of a literal/length or distance code. Chosen so that the codes of four literals fit in the
/// [`BitWriter`]'s buffer.
const MAX_CODE_LENGTH: u8 = 14;
const _: () = assert!(4 * MAX_CODE_LENGTH as u32 <= MAX_BITS_PER_FLUSH);

/// Maximum length of a code in the code-length alphabet, which a dynamic block's header uses.
const MAX_HEADER_CODE_LENGTH: u8 = 7;

/// Size of the literal/length alphabet: 256 literals, the end-of-block marker and 29 match lengths.
const LITERAL_LENGTH_SYMBOL_COUNT: usize = 286;
const END_OF_BLOCK: usize = 256;

/// Size of the distance alphabet. Only distances up to 3, the size of a pixel, are needed.
const DISTANCE_SYMBOL_COUNT: usize = 3;

/// An empty fixed-Huffman block with the final flag set, which terminates a deflate stream.
pub(super) const FINAL_BLOCK: [u8; 2] = [3, 0];

/// Maximum payload of a stored (uncompressed) block.
const MAX_STORED_BLOCK_BYTES: usize = 65535;

/// The order in which a header lists the code lengths of the code-length alphabet (RFC 1951, section 3.2.7).
const CODE_LENGTH_ORDER: [usize; 19] = [16, 17, 18, 0, 8, 7, 9, 6, 10, 5, 11, 4, 12, 3, 13, 2, 14, 1, 15];

/// Writes one segment of a deflate stream. Segments are independent and can be concatenated.
pub(super) struct SegmentWriter<'a> {
    writer: BitWriter<'a>,
}

impl<'a> SegmentWriter<'a> {
    pub(super) fn new(out: &'a mut Vec<u8>) -> Self {
        Self { writer: BitWriter::new(out) }
    }

    /// Writes `block` as a dynamic Huffman block, or uncompressed if encoding would expand it.
    #[inline(always)]
    pub(super) fn write_block(&mut self, block: &[u8]) {
        let runs = find_runs(block);
        let codes = BlockCodes::new(block, &runs);
        if codes.encoded_bit_count > 8 * block.len() as u64 {
            self.write_stored_blocks(block);
            return;
        }
        // The block header: not the final block (1 bit), and compressed with dynamic Huffman codes (2 bits).
        self.writer.write_bits(0b100, 3);
        write_header(&codes, &mut self.writer);
        write_symbols(block, &runs, &codes, &mut self.writer);
    }

    fn write_stored_blocks(&mut self, block: &[u8]) {
        for chunk in block.chunks(MAX_STORED_BLOCK_BYTES) {
            let length = chunk.len() as u16;
            // The block header: not the final block (1 bit), and stored without compression (2 bits).
            self.writer.write_bits(0, 3);
            self.writer.align();
            self.writer.write_bytes(&length.to_le_bytes());
            self.writer.write_bytes(&(!length).to_le_bytes());
            self.writer.write_bytes(chunk);
        }
    }

    /// Ends the segment with a sync flush: an empty stored block, which aligns the stream to a byte boundary.
    pub(super) fn finish(mut self) {
        self.writer.write_bits(0, 3);
        self.writer.align();
        self.writer.write_bytes(&[0, 0, 0xff, 0xff]);
    }
}

/// The Huffman codes of a block.
struct BlockCodes {
    /// The codes of the literal/length alphabet, indexed by symbol.
    literal_length_codes: Vec<HuffmanCode>,
    distance_codes: Vec<HuffmanCode>,
    /// Size of the block when encoded with these codes, excluding the header.
    encoded_bit_count: u64,
}

impl BlockCodes {
    fn new(block: &[u8], runs: &[ByteRun]) -> Self {
        let mut literal_length_frequencies = [0; LITERAL_LENGTH_SYMBOL_COUNT];
        let mut distance_frequencies = [0; DISTANCE_SYMBOL_COUNT];
        let mut byte_counts: ByteCounts = [[0; 256]; 4];
        let mut extra_bit_count = 0;
        for (literal_bytes, run) in split_at_runs(block, runs) {
            count_bytes(literal_bytes, &mut byte_counts);
            for match_length in match_lengths(run) {
                let symbol = length_symbol(match_length);
                literal_length_frequencies[symbol.index] += 1;
                distance_frequencies[distance_symbol(run)] += 1;
                extra_bit_count += u64::from(symbol.extra_bit_count);
            }
        }
        for (byte, count) in literal_length_frequencies[..256].iter_mut().enumerate() {
            *count = byte_counts.iter().map(|table| table[byte]).sum();
        }
        literal_length_frequencies[END_OF_BLOCK] = 1;
        let literal_length_code_lengths = code_lengths(&literal_length_frequencies, MAX_CODE_LENGTH);
        let distance_code_lengths = code_lengths(&distance_frequencies, MAX_CODE_LENGTH);
        let encoded_bit_count = total_code_bits(&literal_length_frequencies, &literal_length_code_lengths)
            + total_code_bits(&distance_frequencies, &distance_code_lengths)
            + extra_bit_count;
        Self {
            literal_length_codes: canonical_codes(&literal_length_code_lengths),
            distance_codes: canonical_codes(&distance_code_lengths),
            encoded_bit_count,
        }
    }
}

fn total_code_bits(frequencies: &[u32], lengths: &[u8]) -> u64 {
    frequencies.iter().zip(lengths).map(|(&frequency, &length)| u64::from(frequency) * u64::from(length)).sum()
}

/// Yields each run together with the literals that precede it. The trailing literals are paired with an empty run.
fn split_at_runs<'a>(block: &'a [u8], runs: &'a [ByteRun]) -> impl Iterator<Item = (&'a [u8], ByteRun)> {
    let sentinel = ByteRun { start: block.len(), length: 0, distance: 1 };
    let mut literals_start = 0;
    runs.iter().copied().chain([sentinel]).map(move |run| {
        let literals = &block[literals_start..run.start];
        literals_start = run.start + run.length;
        (literals, run)
    })
}

/// A byte histogram, split into four tables that must be summed. The split avoids a data dependency between the
/// increments for equal adjacent bytes.
type ByteCounts = [[u32; 256]; 4];

#[inline(always)]
fn count_bytes(bytes: &[u8], counts: &mut ByteCounts) {
    let (chunks, rest) = bytes.as_chunks::<4>();
    for chunk in chunks {
        for (table, &byte) in counts.iter_mut().zip(chunk) {
            table[usize::from(byte)] += 1;
        }
    }
    for &byte in rest {
        counts[0][usize::from(byte)] += 1;
    }
}

/// The deflate encoding of a match length: a symbol, followed by extra bits.
struct LengthSymbol {
    /// The symbol's index in the literal/length alphabet.
    index: usize,
    extra_value: u64,
    extra_bit_count: u32,
}

/// Encodes a match length according to the table in RFC 1951, section 3.2.5.
fn length_symbol(length: usize) -> LengthSymbol {
    let length_above_min = length - MIN_MATCH_LENGTH;
    match length_above_min {
        0..8 => LengthSymbol { index: END_OF_BLOCK + 1 + length_above_min, extra_value: 0, extra_bit_count: 0 },
        255 => LengthSymbol { index: LITERAL_LENGTH_SYMBOL_COUNT - 1, extra_value: 0, extra_bit_count: 0 },
        _ => {
            let extra_bit_count = length_above_min.ilog2() - 2;
            let index = END_OF_BLOCK + 1 + 4 * extra_bit_count as usize + (length_above_min >> extra_bit_count);
            LengthSymbol { index, extra_value: length_above_min as u64 & ((1 << extra_bit_count) - 1), extra_bit_count }
        }
    }
}

fn distance_symbol(run: ByteRun) -> usize {
    // Distances 1 to 4 have the symbols 0 to 3 and no extra bits.
    run.distance - 1
}

/// Writes a dynamic block's header: the lengths of the literal/length and distance codes, which are themselves
/// Huffman-coded.
fn write_header(block_codes: &BlockCodes, writer: &mut BitWriter<'_>) {
    let all_lengths: Vec<u8> =
        block_codes.literal_length_codes.iter().chain(&block_codes.distance_codes).map(|code| code.length).collect();
    let items = run_length_encode(&all_lengths);
    let mut frequencies = [0; 19];
    for item in &items {
        frequencies[usize::from(item.symbol)] += 1;
    }
    let header_codes = canonical_codes(&code_lengths(&frequencies, MAX_HEADER_CODE_LENGTH));
    // The header omits trailing unused codes, but must list at least four.
    let listed_code_count = CODE_LENGTH_ORDER
        .iter()
        .rposition(|&symbol| header_codes[symbol].length > 0)
        .map_or(4, |last| (last + 1).max(4));
    // HLIT, HDIST and HCLEN (RFC 1951, section 3.2.7): the number of codes of each alphabet, minus its minimum.
    writer.write_bits(LITERAL_LENGTH_SYMBOL_COUNT as u64 - 257, 5);
    writer.write_bits(DISTANCE_SYMBOL_COUNT as u64 - 1, 5);
    writer.write_bits(listed_code_count as u64 - 4, 4);
    for &symbol in &CODE_LENGTH_ORDER[..listed_code_count] {
        writer.write_bits(u64::from(header_codes[symbol].length), 3);
    }
    for item in items {
        let code = header_codes[usize::from(item.symbol)];
        writer.write_bits(u64::from(code.bits), u32::from(code.length));
        writer.write_bits(u64::from(item.extra_value), item.extra_bit_count);
    }
}

/// A symbol of the code-length alphabet (either one code length or a repeat instruction), with the extra bits that hold
/// its repeat count.
struct HeaderItem {
    symbol: u8,
    extra_value: u8,
    extra_bit_count: u32,
}

/// Run-length encodes code lengths. Symbol 16 repeats the previous length 3 to 6 times, 17 stands for 3 to 10 zeros,
/// and 18 for 11 to 138 zeros.
fn run_length_encode(lengths: &[u8]) -> Vec<HeaderItem> {
    let mut items = Vec::new();
    for group in lengths.chunk_by(|a, b| a == b) {
        let length = group[0];
        let mut remaining_count = group.len();
        if length > 0 {
            items.push(HeaderItem { symbol: length, extra_value: 0, extra_bit_count: 0 });
            remaining_count -= 1;
        }
        while remaining_count > 0 {
            let item = match (length, remaining_count) {
                (_, 1..3) => HeaderItem { symbol: length, extra_value: 0, extra_bit_count: 0 },
                (0, 3..11) => HeaderItem { symbol: 17, extra_value: remaining_count as u8 - 3, extra_bit_count: 3 },
                (0, _) => {
                    HeaderItem { symbol: 18, extra_value: remaining_count.min(138) as u8 - 11, extra_bit_count: 7 }
                }
                (_, _) => HeaderItem { symbol: 16, extra_value: remaining_count.min(6) as u8 - 3, extra_bit_count: 2 },
            };
            remaining_count -= match item.symbol {
                16 | 17 => usize::from(item.extra_value) + 3,
                18 => usize::from(item.extra_value) + 11,
                _ => 1,
            };
            items.push(item);
        }
    }
    items
}

/// Writes a block's literals, matches and end-of-block marker.
#[inline(always)]
fn write_symbols(block: &[u8], runs: &[ByteRun], codes: &BlockCodes, writer: &mut BitWriter<'_>) {
    for (literal_bytes, run) in split_at_runs(block, runs) {
        write_literals(literal_bytes, &codes.literal_length_codes, writer);
        for length in match_lengths(run) {
            let symbol = length_symbol(length);
            let length_code = codes.literal_length_codes[symbol.index];
            let distance_code = codes.distance_codes[distance_symbol(run)];
            writer.push_bits(u64::from(length_code.bits), u32::from(length_code.length));
            writer.push_bits(symbol.extra_value, symbol.extra_bit_count);
            writer.push_bits(u64::from(distance_code.bits), u32::from(distance_code.length));
            writer.flush();
        }
    }
    let end_code = codes.literal_length_codes[END_OF_BLOCK];
    writer.write_bits(u64::from(end_code.bits), u32::from(end_code.length));
}

#[inline(always)]
fn write_literals(bytes: &[u8], codes: &[HuffmanCode], writer: &mut BitWriter<'_>) {
    let codes: &[HuffmanCode; 256] = codes.first_chunk().expect("the table has an entry for every byte value");
    let (chunks, rest) = bytes.as_chunks::<4>();
    for chunk in chunks {
        // Packing four codes first shortens the dependency chain on the writer's bit position. Do not use `array::map`
        // here: its closure is not inlined.
        let [a, b, c, d] = *chunk;
        let code_for = |byte: u8| codes[usize::from(byte)];
        let (packed_bits, length) = pack_codes([code_for(a), code_for(b), code_for(c), code_for(d)]);
        writer.push_bits(packed_bits, length);
        writer.flush();
    }
    for &byte in rest {
        let code = codes[usize::from(byte)];
        writer.write_bits(u64::from(code.bits), u32::from(code.length));
    }
}

/// Concatenates four codes, and returns their bits and total length.
#[inline(always)]
fn pack_codes([a, b, c, d]: [HuffmanCode; 4]) -> (u64, u32) {
    let pack_pair =
        |first: HuffmanCode, second: HuffmanCode| u64::from(first.bits) | u64::from(second.bits) << first.length;
    let front_length = a.length + b.length;
    let back_length = c.length + d.length;
    (pack_pair(a, b) | pack_pair(c, d) << front_length, u32::from(front_length + back_length))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::io::Read;

    fn compress(blocks: &[&[u8]]) -> Vec<u8> {
        let mut out = Vec::new();
        let mut writer = SegmentWriter::new(&mut out);
        for block in blocks {
            writer.write_block(block);
        }
        writer.finish();
        out
    }

    fn inflate(segments: &[u8]) -> Vec<u8> {
        let mut stream = segments.to_vec();
        stream.extend(FINAL_BLOCK);
        let mut bytes = Vec::new();
        flate2::read::DeflateDecoder::new(stream.as_slice()).read_to_end(&mut bytes).unwrap();
        bytes
    }

    /// Generates data that resembles filtered pixels: mostly small values, with runs.
    fn filtered_data() -> impl Strategy<Value = Vec<u8>> {
        let chunk = (any::<u8>(), 1..700usize, 0..4u8).prop_map(|(byte, length, pattern)| match pattern {
            0 => vec![byte; length],
            1 => (0..length).map(|i| byte.wrapping_add((i % 3) as u8)).collect(),
            2 => (0..length).map(|i| (i * i) as u8 & 7).collect(),
            _ => vec![byte],
        });
        proptest::collection::vec(chunk, 0..40).prop_map(|chunks| chunks.concat())
    }

    proptest! {
        #[test]
        fn concatenated_segments_round_trip(a in filtered_data(), b in proptest::collection::vec(any::<u8>(), 0..900)) {
            let mut segments = compress(&[&a, &b]);
            segments.extend(compress(&[&a]));
            prop_assert_eq!(inflate(&segments), [a.as_slice(), &b, &a].concat());
        }
    }

    #[test]
    fn empty_and_incompressible_input_round_trips() {
        let noise: Vec<u8> = (0..200_000u32).map(|i| (i.wrapping_mul(2_654_435_761) >> 13) as u8).collect();
        assert_eq!(inflate(&compress(&[])), []);
        assert_eq!(inflate(&compress(&[&[]])), []);
        assert_eq!(inflate(&compress(&[&noise])), noise);
        assert!(compress(&[&noise]).len() < noise.len() + 100);
    }

    #[test]
    fn uniform_blocks_compress_well() {
        assert!(compress(&[&[0; 100_000]]).len() < 200);
        let pixels = [1, 200, 9].repeat(30_000);
        assert!(compress(&[&pixels]).len() < 200);
    }
}
