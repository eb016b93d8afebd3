//! Tracks which chunks of a saved pipe are still needed, so that the disk space of the others can be freed. Each chunk
//! is the stdin of one task. Space is freed by punching holes into the file.

use std::collections::BTreeMap;
use std::fs::File;
use std::ops::Range;

use titan_config::values::records::SEPARATOR_DETECTION_BYTES;
use titan_config::values::split::{InputChunk, format_range};

/// Space is freed in aligned units of this size. The file system might zero a smaller range without creating a
/// detectable hole.
const HOLE_ALIGNMENT_BYTES: u64 = 1 << 20;
/// Maximum total size of the failed tasks' chunks that are retained for a retry. Without this limit, a batch that runs
/// `grep`, which fails on every chunk without a match, would retain most of its input.
const MAX_FAILED_BYTES: u64 = 1 << 30;
/// Maximum number of byte ranges listed in a message.
const MAX_LISTED_RANGES: usize = 8;

/// Tracks the chunks whose data must stay on disk.
#[derive(Debug, Default)]
pub(super) struct ChunkRetention {
    /// Maps the start offset of each chunk that is still needed to its end offset.
    needed_chunks: BTreeMap<u64, u64>,
    /// Length of the header at the start of the input. Every task receives the header, so it is never freed.
    header_bytes: u64,
    next_chunk_offset: u64,
    /// Total size of the chunks that are retained because their tasks failed.
    failed_bytes: u64,
}

impl ChunkRetention {
    /// Rebuilds the state from the last chunk in the journal and the chunks that have not completed.
    pub(super) fn restore(
        last_chunk: Option<&InputChunk>,
        unfinished_chunks: impl Iterator<Item = InputChunk>,
    ) -> Self {
        let (header_bytes, next_chunk_offset) =
            last_chunk.map_or((0, 0), |last_chunk| (last_chunk.header_bytes, last_chunk.body.end));
        let needed_chunks = unfinished_chunks.map(|chunk| (chunk.body.start, chunk.body.end)).collect();
        Self { needed_chunks, header_bytes, next_chunk_offset, failed_bytes: 0 }
    }

    pub(super) fn add(&mut self, InputChunk { header_bytes, body }: &InputChunk) {
        self.needed_chunks.insert(body.start, body.end);
        self.header_bytes = *header_bytes;
        self.next_chunk_offset = body.end;
    }

    /// Records that the task of the chunk at `body` has completed or failed. Returns the byte range that can now be
    /// freed, which may be empty.
    pub(super) fn finish_chunk(&mut self, body: &Range<u64>, has_failed: bool) -> Range<u64> {
        if has_failed && self.failed_bytes + (body.end - body.start) <= MAX_FAILED_BYTES {
            self.failed_bytes += body.end - body.start;
            return 0..0;
        }
        self.needed_chunks.remove(&body.start);
        // Find the gap between the needed data before and after this chunk.
        let gap_start = self.needed_chunks.range(..body.start).next_back().map_or(self.header_bytes, |(_, end)| *end);
        let gap_end = self.needed_chunks.range(body.start..).next().map_or(self.next_chunk_offset, |(start, _)| *start);
        let round_down = |offset: u64| offset - offset % HOLE_ALIGNMENT_BYTES;
        // Free the aligned units that overlap this chunk and lie entirely within the gap. Keep the first bytes of the
        // input, because a resumed batch reads them again to detect the CSV separator.
        let start = gap_start
            .max(SEPARATOR_DETECTION_BYTES as u64)
            .next_multiple_of(HOLE_ALIGNMENT_BYTES)
            .max(round_down(body.start));
        start..round_down(gap_end).min(body.end.next_multiple_of(HOLE_ALIGNMENT_BYTES)).max(start)
    }

    /// Describes the byte ranges that no task has processed successfully. The last range is open-ended.
    pub(super) fn describe_unprocessed(&self) -> String {
        let mut ranges: Vec<Range<u64>> = Vec::new();
        for (&start, &end) in self.needed_chunks.iter().chain([(&self.next_chunk_offset, &u64::MAX)]) {
            match ranges.last_mut() {
                Some(last) if last.end == start => last.end = end,
                _ => ranges.push(start..end),
            }
        }
        let rest = format!("everything from byte {}", ranges.pop().map_or(0, |rest| rest.start) + 1);
        let mut labels: Vec<String> = ranges.iter().take(MAX_LISTED_RANGES).map(format_range).collect();
        labels.extend((ranges.len() > labels.len()).then(|| format!("{} more ranges", ranges.len() - labels.len())));
        if labels.is_empty() { rest } else { format!("bytes {}, and {rest}", labels.join(", ")) }
    }
}

/// Returns `true` if part of `range` has been freed from the saved input, and would read as zeros.
pub fn overlaps_hole(file: &File, range: &Range<u64>) -> bool {
    let hole = rustix::fs::seek(file, rustix::fs::SeekFrom::Hole(range.start));
    hole.is_ok_and(|hole| hole < range.end)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const TASK_FAILED: bool = true;
    const TASK_COMPLETED: bool = false;
    const HEADER_BYTES: u64 = 10;

    fn retention_with_chunks(lengths: &[u64]) -> (ChunkRetention, Vec<Range<u64>>) {
        let mut retention = ChunkRetention::default();
        let mut bodies = Vec::new();
        let mut start = HEADER_BYTES;
        for length in lengths {
            bodies.push(start..start + length);
            retention.add(&InputChunk { header_bytes: HEADER_BYTES, body: start..start + length });
            start += length;
        }
        (retention, bodies)
    }

    #[test]
    fn unprocessed_bytes_are_listed_as_merged_ranges() {
        let (mut retention, bodies) = retention_with_chunks(&[10; 5]);
        assert_eq!(retention.describe_unprocessed(), "everything from byte 11");
        retention.finish_chunk(&bodies[0], TASK_FAILED);
        retention.finish_chunk(&bodies[2], TASK_COMPLETED);
        assert_eq!(retention.describe_unprocessed(), "bytes 11-30, and everything from byte 41");
    }

    #[test]
    fn failed_chunks_are_retained_up_to_limit() {
        let (mut retention, bodies) = retention_with_chunks(&[MAX_FAILED_BYTES, 3 * HOLE_ALIGNMENT_BYTES]);
        assert!(retention.finish_chunk(&bodies[0], TASK_FAILED).is_empty());
        assert!(!retention.finish_chunk(&bodies[1], TASK_FAILED).is_empty());
    }

    proptest! {
        #[test]
        fn all_space_is_freed_but_never_while_needed(
            (lengths, order) in prop::collection::vec(1..3 * HOLE_ALIGNMENT_BYTES, 1..12)
                .prop_flat_map(|lengths| (Just(lengths.clone()), Just(Vec::from_iter(0..lengths.len())).prop_shuffle())),
        ) {
            let (mut retention, bodies) = retention_with_chunks(&lengths);
            let mut freed_bytes = 0;
            for (step, index) in order.iter().enumerate() {
                let freed_range = retention.finish_chunk(&bodies[*index], TASK_COMPLETED);
                freed_bytes += freed_range.end - freed_range.start;
                for needed_range in order[step + 1..].iter().map(|index| &bodies[*index]).chain([&(0..HEADER_BYTES)]) {
                    prop_assert!(freed_range.is_empty() || freed_range.end <= needed_range.start || needed_range.end <= freed_range.start);
                }
            }
            // Every complete unit is freed, except for the first.
            prop_assert_eq!(freed_bytes / HOLE_ALIGNMENT_BYTES, (retention.next_chunk_offset / HOLE_ALIGNMENT_BYTES).saturating_sub(1));
        }
    }
}
