//! Adler-32, the checksum of zlib streams, with support for combining the checksums of consecutive segments.

const MODULUS: u32 = 65521;

/// The checksum of a byte sequence, together with the sequence's length.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct AdlerChecksum {
    low: u32,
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
    /// Both low sums start at 1, so one of those 1s is subtracted. The high sum accumulates the low sum after every
    /// byte, so it gains this sequence's byte total once per byte of `next`.
    pub(super) fn combine(self, next: Self) -> Self {
        let modulus = u64::from(MODULUS);
        let low = u64::from(self.low) + modulus - 1;
        let length = next.length % modulus;
        let high = u64::from(self.high) + u64::from(next.high) + low % modulus * length;
        Self {
            low: ((low + u64::from(next.low)) % modulus) as u32,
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
