//! Packs bits into bytes, least significant bit first, as deflate requires.

/// Maximum number of bits that may be pushed between two flushes.
pub(super) const MAX_BITS_PER_FLUSH: u32 = 56;

/// Appends a bit stream to a byte vector.
pub(super) struct BitWriter<'a> {
    out: &'a mut Vec<u8>,
    /// Bits that have not been written to `out` yet. The oldest is the least significant.
    pending_bits: u64,
    pending_bit_count: u32,
}

impl<'a> BitWriter<'a> {
    pub(super) fn new(out: &'a mut Vec<u8>) -> Self {
        Self { out, pending_bits: 0, pending_bit_count: 0 }
    }

    /// Buffers the low `bit_count` bits of `bits` until the next [`BitWriter::flush`]. All higher bits must be zero.
    #[inline(always)]
    pub(super) fn push_bits(&mut self, bits: u64, bit_count: u32) {
        self.pending_bits |= bits << self.pending_bit_count;
        self.pending_bit_count += bit_count;
        debug_assert!(self.pending_bit_count < 64, "pushed more than MAX_BITS_PER_FLUSH bits without a flush");
    }

    /// Writes all complete bytes, leaving fewer than 8 bits in the buffer.
    #[inline(always)]
    pub(super) fn flush(&mut self) {
        let complete_byte_count = (self.pending_bit_count / 8) as usize;
        let old_len = self.out.len();
        self.out.extend_from_slice(&self.pending_bits.to_le_bytes());
        self.out.truncate(old_len + complete_byte_count);
        self.pending_bits >>= complete_byte_count * 8;
        self.pending_bit_count %= 8;
    }

    /// Pushes bits and flushes.
    pub(super) fn write_bits(&mut self, bits: u64, bit_count: u32) {
        self.push_bits(bits, bit_count);
        self.flush();
    }

    /// Pads with zero bits to the next byte boundary.
    pub(super) fn align(&mut self) {
        self.write_bits(0, (8 - self.pending_bit_count % 8) % 8);
    }

    /// Appends raw bytes. The stream must be byte-aligned; see [`BitWriter::align`].
    pub(super) fn write_bytes(&mut self, bytes: &[u8]) {
        assert_eq!(self.pending_bit_count, 0, "the stream must be byte-aligned");
        self.out.extend_from_slice(bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packs_least_significant_bit_first() {
        let mut out = vec![7];
        let mut writer = BitWriter::new(&mut out);
        writer.push_bits(0b1, 1);
        writer.push_bits(0b01, 2);
        writer.flush();
        writer.write_bits(0xabc, 12);
        writer.align();
        writer.write_bytes(&[9]);
        assert_eq!(out, [7, 0b1110_0011, 0b0101_0101, 9]);
    }

    #[test]
    fn max_bits_fit_after_flush() {
        let mut out = Vec::new();
        let mut writer = BitWriter::new(&mut out);
        writer.write_bits(0x7f, 7);
        writer.write_bits((1 << MAX_BITS_PER_FLUSH) - 1, MAX_BITS_PER_FLUSH);
        writer.align();
        assert_eq!(out, [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x7f]);
    }
}
