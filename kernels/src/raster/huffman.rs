//! Length-limited Huffman codes. Lengths come from the package-merge algorithm, and codes are assigned in deflate's
//! canonical order.

/// A symbol's code. The bits are stored reversed, so that they can be written least significant bit first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct HuffmanCode {
    /// The code, in the low `length` bits.
    pub(super) bits: u16,
    pub(super) length: u8,
}

/// Returns the optimal code length of each symbol, limited to `max_length` bits. Unused symbols get length 0. If only
/// one symbol is used, it gets length 1.
///
/// Package-merge runs `max_length` rounds. Each round merges the n used symbols (leaves) with pairs of items from the
/// previous round (packages), sorted by weight. The first 2n - 2 items of the last round are selected. A symbol's code
/// length is the number of times it occurs in those items, directly or within a package.
pub(super) fn code_lengths(frequencies: &[u32], max_length: u8) -> Vec<u8> {
    let mut lengths = vec![0; frequencies.len()];
    // Each leaf is a `(weight, symbol)` pair, where the weight is the symbol's frequency.
    let mut leaves: Vec<(u64, u16)> = Vec::new();
    for (symbol, &frequency) in frequencies.iter().enumerate().filter(|(_, frequency)| **frequency > 0) {
        leaves.push((u64::from(frequency), symbol as u16));
    }
    if let [(_, symbol)] = leaves[..] {
        lengths[usize::from(symbol)] = 1;
    }
    if leaves.len() < 2 {
        return lengths;
    }
    leaves.sort_unstable();
    let rounds = package_merge(&leaves, max_length);
    let mut selected_count = 2 * leaves.len() - 2;
    for round in rounds.iter().rev() {
        // The selected leaves are the lightest ones. Each selected package selects two items of the previous round.
        let leaf_count = round[..selected_count].iter().filter(|item| !item.is_package).count();
        for (_, symbol) in &leaves[..leaf_count] {
            lengths[usize::from(*symbol)] += 1;
        }
        selected_count = 2 * (selected_count - leaf_count);
    }
    lengths
}

/// A leaf (one symbol) or a package (two items from the previous round).
#[derive(Clone, Copy)]
struct MergeItem {
    weight: u64,
    is_package: bool,
}

/// Returns the items of each package-merge round, sorted by weight.
fn package_merge(leaves: &[(u64, u16)], max_length: u8) -> Vec<Vec<MergeItem>> {
    let mut rounds: Vec<Vec<MergeItem>> = Vec::with_capacity(usize::from(max_length));
    for _ in 0..max_length {
        let previous_pairs = rounds.last().map_or(&[][..], |round| round.as_chunks::<2>().0);
        // The previous round is sorted, so its packages are sorted too.
        let mut packages =
            previous_pairs.iter().map(|[a, b]| MergeItem { weight: a.weight + b.weight, is_package: true }).peekable();
        let mut items = Vec::with_capacity(leaves.len() + previous_pairs.len());
        for &(weight, _) in leaves {
            // On equal weights, leaves come before packages.
            while let Some(package) = packages.next_if(|package| package.weight < weight) {
                items.push(package);
            }
            items.push(MergeItem { weight, is_package: false });
        }
        items.extend(packages);
        rounds.push(items);
    }
    rounds
}

/// Assigns canonical codes, given each symbol's code length.
pub(super) fn canonical_codes(lengths: &[u8]) -> Vec<HuffmanCode> {
    let mut next_code_per_length = first_code_per_length(lengths);
    let assign_code = |&length: &u8| {
        let code = next_code_per_length[usize::from(length)];
        next_code_per_length[usize::from(length)] += u16::from(length > 0);
        let bits = if length == 0 { 0 } else { code.reverse_bits() >> (16 - length) };
        HuffmanCode { bits, length }
    };
    lengths.iter().map(assign_code).collect()
}

/// Returns the smallest canonical code of each length, indexed by length (RFC 1951, section 3.2.2).
fn first_code_per_length(lengths: &[u8]) -> [u16; 16] {
    let mut counts = [0u16; 16];
    let mut first_codes = [0u16; 16];
    for &length in lengths.iter().filter(|length| **length > 0) {
        counts[usize::from(length)] += 1;
    }
    for length in 1..16 {
        first_codes[length] = (first_codes[length - 1] + counts[length - 1]) << 1;
    }
    first_codes
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn frequent_symbols_get_short_codes() {
        assert_eq!(code_lengths(&[1, 0, 8, 2, 4], 15), [3, 0, 1, 3, 2]);
        assert_eq!(code_lengths(&[1, 0, 8, 2, 4], 2), [2, 0, 2, 2, 2]);
    }

    #[test]
    fn handles_zero_one_and_two_symbols() {
        assert_eq!(code_lengths(&[0, 0], 15), [0, 0]);
        assert_eq!(code_lengths(&[0, 9], 15), [0, 1]);
        assert_eq!(code_lengths(&[3, 9], 15), [1, 1]);
    }

    #[test]
    fn codes_are_canonical_and_reversed() {
        let bits: Vec<u16> = canonical_codes(&[2, 1, 3, 3, 0]).iter().map(|code| code.bits).collect();
        assert_eq!(bits, [0b01, 0b0, 0b011, 0b111, 0]);
    }

    proptest! {
        #[test]
        fn code_is_length_limited_and_complete(frequencies in proptest::collection::vec(0..1_000_000u32, 2..286)) {
            let lengths = code_lengths(&frequencies, 9);
            let used_symbol_count = frequencies.iter().filter(|frequency| **frequency > 0).count();
            // A code is complete if the sum of 2^-length over its symbols is 1. Here the sum is scaled by 2^9 = 512.
            let kraft_sum: u32 = lengths.iter().filter(|length| **length > 0).map(|length| 512u32 >> length).sum();
            prop_assert!(lengths.iter().all(|&length| length <= 9));
            prop_assert!(lengths.iter().zip(&frequencies).all(|(length, frequency)| (*length > 0) == (*frequency > 0)));
            prop_assert!(used_symbol_count < 2 || kraft_sum == 512, "the Kraft sum is {} of 512", kraft_sum);
        }
    }
}
