//! Adler-32, the checksum of zlib streams, with support for combining the checksums of consecutive segments.

const MODULUS: u32 = 65521;

/// The checksum of a byte sequence, together with the sequence's length.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct AdlerChecksum {
    /// One plus the sum of all bytes, modulo [`MODULUS`].
    low: u32,
    /// The sum of the values that `low` had after each byte, modulo [`MODULUS`].
    high: u32,
    length: u64,
}

/// The checksum of an empty sequence.
impl Default for AdlerChecksum {
    fn default() -> Self {
        Self { low: 1, high: 0, length: 0 }
    }
}

impl AdlerChecksum {
    /// Reconstructs a checksum from its 32-bit value and the number of bytes that it covers.
    pub(super) fn from_value(value: u32, length: u64) -> Self {
        Self { low: value & 0xffff, high: value >> 16, length }
    }

    /// Returns the 32-bit value that is stored in a zlib trailer.
    pub(super) fn value(self) -> u32 {
        self.high << 16 | self.low
    }

    /// Extends the checksum with `bytes`.
    pub(super) fn update(&mut self, bytes: &[u8]) {
        let mut hasher = simd_adler32::Adler32::from_checksum(self.value());
        hasher.write(bytes);
        *self = Self::from_value(hasher.finish(), self.length + bytes.len() as u64);
    }

    /// Returns the checksum of this sequence followed by `next`, like zlib's `adler32_combine`.
    ///
    /// Both `low` values include an initial 1, so subtracting 1 from `self.low` gives the sum of this sequence's bytes.
    /// In the combined sequence, `low` is larger by that sum after each byte of `next`. Therefore `high` grows by that
    /// sum times the length of `next`.
    pub(super) fn combine(self, next: Self) -> Self {
        let modulus = u64::from(MODULUS);
        let byte_sum = u64::from(self.low) + modulus - 1;
        let next_length = next.length % modulus;
        let high = u64::from(self.high) + u64::from(next.high) + byte_sum % modulus * next_length;
        Self {
            low: ((byte_sum + u64::from(next.low)) % modulus) as u32,
            high: (high % modulus) as u32,
            length: self.length + next.length,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn checksum(bytes: &[u8]) -> AdlerChecksum {
        let mut checksum = AdlerChecksum::default();
        checksum.update(bytes);
        checksum
    }

    #[test]
    fn matches_known_checksums() {
        assert_eq!(checksum(b"").value(), 1);
        assert_eq!(checksum(b"Wikipedia").value(), 0x11e6_0398);
        assert_eq!(checksum(&[255; 100_000]).value(), reference_checksum(&[255; 100_000]));
    }

    fn reference_checksum(bytes: &[u8]) -> u32 {
        let (low, high) = bytes.iter().fold((1, 0), |(low, high), &byte| {
            let low = (low + u32::from(byte)) % MODULUS;
            (low, (high + low) % MODULUS)
        });
        high << 16 | low
    }

    proptest! {
        #[test]
        fn combined_checksum_equals_checksum_of_concatenation(
            bytes in proptest::collection::vec(any::<u8>(), 0..12_000),
            split_index in 0..12_000usize,
        ) {
            let (front, back) = bytes.split_at(split_index.min(bytes.len()));
            prop_assert_eq!(checksum(front).combine(checksum(back)), checksum(&bytes));
            prop_assert_eq!(checksum(&bytes).value(), reference_checksum(&bytes));
        }
    }
}
