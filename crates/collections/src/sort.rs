//! Stable sorts that compile to little code.
//!
//! The standard library's sort adds 12 KB of code for each element type and comparator. These functions sort a list of
//! indices with a `dyn` comparator, so they all share one instantiation of that sort. This is somewhat slower, so hot
//! paths should use the slice methods instead.

use std::cmp::Ordering;

/// Like [`slice::sort`].
pub fn sort<T: Ord>(items: &mut [T]) {
    sort_by(items, T::cmp);
}

/// Like [`slice::sort_by_key`], but calls `key` only once per item.
pub fn sort_by_key<T, K: Ord>(items: &mut [T], key: impl FnMut(&T) -> K) {
    let keys: Vec<K> = items.iter().map(key).collect();
    let order = sorted_indices(keys.len(), &mut |a, b| keys[a].cmp(&keys[b]));
    permute(order, &mut |a, b| items.swap(a, b));
}

/// Like [`slice::sort_by`].
pub fn sort_by<T>(items: &mut [T], mut compare: impl FnMut(&T, &T) -> Ordering) {
    let order = sorted_indices(items.len(), &mut |a, b| compare(&items[a], &items[b]));
    permute(order, &mut |a, b| items.swap(a, b));
}

fn sorted_indices(length: usize, compare: &mut dyn FnMut(usize, usize) -> Ordering) -> Vec<usize> {
    let mut order: Vec<usize> = (0..length).collect();
    order.sort_by(|&a, &b| compare(a, b));
    order
}

/// Moves the item at `order[i]` to position `i`, one cycle of the permutation at a time.
fn permute(mut order: Vec<usize>, swap: &mut dyn FnMut(usize, usize)) {
    for start in 0..order.len() {
        let mut position = start;
        loop {
            let source = std::mem::replace(&mut order[position], position);
            if source == start {
                break;
            }
            swap(position, source);
            position = source;
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn order_matches_std_stable_sort(keys in proptest::collection::vec(0..8_u8, 0..60)) {
            let mut expected: Vec<(usize, u8)> = keys.into_iter().enumerate().collect();
            let mut by_key = expected.clone();
            let mut by_comparison = expected.clone();
            expected.sort_by_key(|item| item.1);
            super::sort_by_key(&mut by_key, |item| item.1);
            super::sort_by(&mut by_comparison, |a, b| a.1.cmp(&b.1));
            prop_assert_eq!(&by_key, &expected);
            prop_assert_eq!(&by_comparison, &expected);
        }
    }
}
