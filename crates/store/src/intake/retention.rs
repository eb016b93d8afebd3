//! Tracks which chunks of a split pipe are still needed, so that the disk space of the others can be freed.

use std::fs::File;
use std::ops::Range;

use titan_collections::SortedMap;
use titan_config::values::records::MAX_DETECTED_BYTES;
use titan_config::values::split::{Chunk, shown_range};

/// Space is freed in aligned units of this size. A smaller unit could be zeroed without becoming a detectable hole.
const UNIT_BYTES: u64 = 1 << 20;
/// Maximum size of the failed chunks that are kept for a retry. Without a limit, `grep` would keep most of its input.
const MAX_FAILED_BYTES: u64 = 1 << 30;
/// Maximum number of ranges in a message.
const MAX_SHOWN_RANGES: usize = 8;

/// The chunks whose data must be kept.
#[derive(Debug, Default)]
pub(super) struct Retention {
    /// The end of each chunk that has not completed, by its start.
    needed: SortedMap<u64, u64>,
    header_bytes: u64,
    /// The offset at which the next chunk starts.
    split_bytes: u64,
    failed_bytes: u64,
}

impl Retention {
    /// Restores the state from a log: the last chunk, and those that have not completed.
    pub(super) fn restore(last: Option<&Chunk>, unfinished: impl Iterator<Item = Chunk>) -> Self {
        let (header_bytes, split_bytes) = last.map_or((0, 0), |last| (last.header_bytes, last.body.end));
        let needed = unfinished.map(|chunk| (chunk.body.start, chunk.body.end)).collect();
        Self { needed, header_bytes, split_bytes, failed_bytes: 0 }
    }

    pub(super) fn add(&mut self, Chunk { header_bytes, body }: &Chunk) {
        self.needed.insert(body.start, body.end);
        self.header_bytes = *header_bytes;
        self.split_bytes = body.end;
    }

    /// Notes that a chunk's task has completed or failed. Returns the range that can now be freed.
    pub(super) fn finish(&mut self, body: &Range<u64>, has_failed: bool) -> Range<u64> {
        if has_failed && self.failed_bytes + (body.end - body.start) <= MAX_FAILED_BYTES {
            self.failed_bytes += body.end - body.start;
            return 0..0;
        }
        self.needed.remove(&body.start);
        let free_from = self.needed.range(..body.start).next_back().map_or(self.header_bytes, |(_, end)| *end);
        let free_to = self.needed.range(body.start..).next().map_or(self.split_bytes, |(start, _)| *start);
        let round_down = |offset: u64| offset - offset % UNIT_BYTES;
        let start = free_from.max(MAX_DETECTED_BYTES as u64).next_multiple_of(UNIT_BYTES).max(round_down(body.start));
        start..round_down(free_to).min(body.end.next_multiple_of(UNIT_BYTES)).max(start)
    }

    /// Describes the bytes that no task has processed successfully. The last range is open.
    pub(super) fn unprocessed(&self) -> String {
        let mut ranges: Vec<Range<u64>> = Vec::new();
        for (&start, &end) in self.needed.iter().chain([(&self.split_bytes, &u64::MAX)]) {
            match ranges.last_mut() {
                Some(last) if last.end == start => last.end = end,
                _ => ranges.push(start..end),
            }
        }
        let rest = format!("everything from byte {}", ranges.pop().map_or(0, |rest| rest.start) + 1);
        let mut shown: Vec<String> = ranges.iter().take(MAX_SHOWN_RANGES).map(shown_range).collect();
        shown.extend((ranges.len() > shown.len()).then(|| format!("{} more ranges", ranges.len() - shown.len())));
        if shown.is_empty() { rest } else { format!("bytes {}, and {rest}", shown.join(", ")) }
    }
}

/// Returns true if part of a range of the saved input has been freed, and would read as zeros.
pub fn has_discarded(file: &File, range: &Range<u64>) -> bool {
    let hole = rustix::fs::seek(file, rustix::fs::SeekFrom::Hole(range.start));
    hole.is_ok_and(|hole| hole < range.end)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn chunks(lengths: &[u64]) -> (Retention, Vec<Range<u64>>) {
        let mut retention = Retention::default();
        let mut bodies = Vec::new();
        let mut start = 10;
        for length in lengths {
            bodies.push(start..start + length);
            retention.add(&Chunk { header_bytes: 10, body: start..start + length });
            start += length;
        }
        (retention, bodies)
    }

    #[test]
    fn unprocessed_bytes_are_listed_as_merged_ranges() {
        let (mut retention, bodies) = chunks(&[10; 5]);
        assert_eq!(retention.unprocessed(), "everything from byte 11");
        retention.finish(&bodies[0], true);
        retention.finish(&bodies[2], false);
        assert_eq!(retention.unprocessed(), "bytes 11-30, and everything from byte 41");
    }

    #[test]
    fn failed_chunks_are_kept_up_to_a_limit() {
        let (mut retention, bodies) = chunks(&[MAX_FAILED_BYTES, 3 * UNIT_BYTES]);
        assert!(retention.finish(&bodies[0], true).is_empty());
        assert!(!retention.finish(&bodies[1], true).is_empty());
    }

    proptest! {
        #[test]
        fn all_space_is_freed_in_the_end_and_none_too_early(
            (lengths, order) in prop::collection::vec(1..3 * UNIT_BYTES, 1..12)
                .prop_flat_map(|lengths| (Just(lengths.clone()), Just(Vec::from_iter(0..lengths.len())).prop_shuffle())),
        ) {
            let (mut retention, bodies) = chunks(&lengths);
            let mut freed_bytes = 0;
            for (done, index) in order.iter().enumerate() {
                let freed = retention.finish(&bodies[*index], false);
                freed_bytes += freed.end - freed.start;
                for needed in order[done + 1..].iter().map(|index| &bodies[*index]).chain([&(0..10)]) {
                    prop_assert!(freed.is_empty() || freed.end <= needed.start || needed.end <= freed.start);
                }
            }
            prop_assert_eq!(freed_bytes / UNIT_BYTES, (retention.split_bytes / UNIT_BYTES).saturating_sub(1));
        }
    }
}
