//! Finds runs of a repeated byte or pixel in filtered image data, to be encoded as deflate matches.

/// The range of match lengths that deflate supports.
pub(super) const MIN_MATCH_LENGTH: usize = 3;
const MAX_MATCH_LENGTH: usize = 258;

/// Shorter runs are cheaper to encode as literals.
const MIN_RUN_LENGTH: usize = 8;

/// The match distances to search: 1 for the previous byte, and 3 for the same channel of the previous RGB pixel.
const DISTANCES: [usize; 2] = [1, 3];

/// Number of bytes compared at once, one per bit of a `u64` mask.
const WINDOW_BYTES: usize = 64;

/// A run of `length` bytes at `start`, each equal to the byte `distance` positions earlier.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ByteRun {
    pub(super) start: usize,
    pub(super) length: usize,
    pub(super) distance: usize,
}

/// Finds non-overlapping runs in a block, in order. Runs that start in the last [`WINDOW_BYTES`] bytes may be missed.
#[inline(always)]
pub(super) fn find_runs(block: &[u8]) -> Vec<ByteRun> {
    let mut runs = Vec::new();
    let mut offset = DISTANCES[1];
    while offset + WINDOW_BYTES <= block.len() {
        let byte_run_mask = run_start_mask(block, offset, DISTANCES[0]);
        let pixel_run_mask = run_start_mask(block, offset, DISTANCES[1]);
        if byte_run_mask | pixel_run_mask == 0 {
            // A run that starts near the end of the window is not visible yet, so the next window overlaps this one.
            offset += WINDOW_BYTES - MIN_RUN_LENGTH + 1;
            continue;
        }
        let first_bit = (byte_run_mask | pixel_run_mask).trailing_zeros();
        let start = offset + first_bit as usize;
        // Prefer a byte run if both kinds start at this position.
        let distance = DISTANCES[usize::from(byte_run_mask >> first_bit & 1 == 0)];
        let length = common_prefix_length(&block[start..], &block[start - distance..]);
        runs.push(ByteRun { start, length, distance });
        offset = start + length;
    }
    runs
}

/// Returns a bitmask of the [`WINDOW_BYTES`] positions starting at `offset`. A bit is set if a run of at least
/// [`MIN_RUN_LENGTH`] bytes with the given `distance` starts at that position and reaches that length within the
/// window.
#[inline(always)]
fn run_start_mask(block: &[u8], offset: usize, distance: usize) -> u64 {
    let window_at = |offset: usize| {
        block[offset..].first_chunk::<WINDOW_BYTES>().expect("a full window remains").as_chunks::<8>().0
    };
    let current = window_at(offset);
    let earlier = window_at(offset - distance);
    let mut equal_mask = 0;
    for (word_index, (current, earlier)) in current.iter().zip(earlier).enumerate() {
        equal_mask |= zero_byte_mask(u64::from_le_bytes(*current) ^ u64::from_le_bytes(*earlier)) << (8 * word_index);
    }
    // Keep only the bits that start a sequence of two set bits, then four, then eight.
    let equal_2_mask = equal_mask & equal_mask >> 1;
    let equal_4_mask = equal_2_mask & equal_2_mask >> 2;
    equal_4_mask & equal_4_mask >> 4
}

/// Returns a mask in which bit `i` is set if byte `i` of `bytes` is zero.
#[inline(always)]
fn zero_byte_mask(bytes: u64) -> u64 {
    const LOW_BITS: u64 = 0x7f7f_7f7f_7f7f_7f7f;
    // Set the high bit of each zero byte: adding `LOW_BITS` to a byte's low seven bits carries into its high bit unless
    // all seven are zero. The multiplication then gathers the eight high bits into the top byte.
    let high_bits = !(((bytes & LOW_BITS) + LOW_BITS) | bytes | LOW_BITS);
    (high_bits >> 7).wrapping_mul(0x0102_0408_1020_4080) >> 56
}

fn common_prefix_length(a: &[u8], b: &[u8]) -> usize {
    // Compare eight bytes at a time, and then the rest byte by byte.
    let words = a.as_chunks::<8>().0.iter().zip(b.as_chunks::<8>().0);
    let aligned_length = 8 * words.take_while(|(a, b)| a == b).count();
    aligned_length + a[aligned_length..].iter().zip(&b[aligned_length..]).take_while(|(a, b)| a == b).count()
}

/// Splits a run into valid match lengths. Each match is as long as possible without leaving a remainder shorter than
/// [`MIN_MATCH_LENGTH`].
pub(super) fn match_lengths(run: ByteRun) -> impl Iterator<Item = usize> {
    let mut remaining_length = run.length;
    std::iter::from_fn(move || {
        let length = if (MAX_MATCH_LENGTH + 1..MAX_MATCH_LENGTH + MIN_MATCH_LENGTH).contains(&remaining_length) {
            MAX_MATCH_LENGTH - MIN_MATCH_LENGTH
        } else {
            remaining_length.min(MAX_MATCH_LENGTH)
        };
        remaining_length -= length;
        (length > 0).then_some(length)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn run_splits_into_valid_match_lengths(length in 3..5000usize) {
            let run = ByteRun { start: 0, length, distance: 1 };
            prop_assert!(match_lengths(run).all(|length| (MIN_MATCH_LENGTH..=MAX_MATCH_LENGTH).contains(&length)));
            prop_assert_eq!(match_lengths(run).sum::<usize>(), length);
        }
    }

    /// A naive implementation of `find_runs` that compares one byte at a time.
    fn reference_find_runs(block: &[u8]) -> Vec<ByteRun> {
        let mut runs = Vec::new();
        let mut offset = DISTANCES[1];
        while offset + WINDOW_BYTES <= block.len() {
            let run_at_distance = |distance| {
                let length = (offset..block.len()).take_while(|&i| block[i] == block[i - distance]).count();
                ByteRun { start: offset, length, distance }
            };
            let run = DISTANCES.map(run_at_distance).into_iter().find(|run| run.length >= MIN_RUN_LENGTH);
            offset += run.map_or(1, |run| run.length);
            runs.extend(run);
        }
        runs
    }

    proptest! {
        #[test]
        fn finds_same_runs_as_reference(
            segments in proptest::collection::vec((0..3u8, 1..4usize, 0..40usize), 0..40),
            tail in proptest::collection::vec(0..2u8, 0..200),
        ) {
            let mut block = Vec::new();
            for (byte, period, length) in segments {
                block.extend((0..length).map(|i| byte + (i % period) as u8));
            }
            block.extend(tail);
            let runs = find_runs(&block);
            // Whether runs in the last window are found depends on how the windows are aligned.
            let before_last_window = |runs: &[ByteRun]| {
                runs.iter().filter(|run| run.start + WINDOW_BYTES <= block.len()).copied().collect::<Vec<_>>()
            };
            prop_assert_eq!(before_last_window(&runs), reference_find_runs(&block));
        }

        #[test]
        fn zero_byte_mask_marks_only_zero_bytes(bytes in any::<[u8; 8]>(), zero_mask in any::<u8>()) {
            let bytes: [u8; 8] = std::array::from_fn(|i| if zero_mask >> i & 1 == 1 { 0 } else { bytes[i] });
            let expected = bytes.iter().enumerate().fold(0, |bits, (i, &byte)| bits | u64::from(byte == 0) << i);
            prop_assert_eq!(zero_byte_mask(u64::from_le_bytes(bytes)), expected);
        }
    }

    #[test]
    fn finds_exact_run_boundaries() {
        let mut block = vec![1, 2, 3, 4];
        block.extend([9; 20]);
        block.extend([1, 2, 3].repeat(9));
        block.extend(4..4 + WINDOW_BYTES as u8);
        let runs = [ByteRun { start: 5, length: 19, distance: 1 }, ByteRun { start: 27, length: 24, distance: 3 }];
        assert_eq!(find_runs(&block), runs);
        assert_eq!(find_runs(&[1, 2, 3]), []);
    }
}
