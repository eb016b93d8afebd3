//! Filters out pixels that escape within the first few iterations, before they enter the main loop.
//!
//! The main loop runs *blocks* of iterations on *groups* of SIMD lanes, and takes its pixels from a [`PixelFeed`] that
//! buffers one *chunk* of pixels at a time. A pixel that escapes early would be loaded into a lane for just one block.
//! In regions where such pixels are common, each chunk therefore runs one short block first. The pixels that escape go
//! to a separate queue, and the rest start over in the main loop.
//!
//! [`PixelFeed`]: super::feed::PixelFeed

/// Number of iterations that the filter runs.
pub(super) const EARLY_BLOCK_LEN: u32 = 16;

/// Number of chunks that bypass the filter after a chunk in which fewer than half of the pixels escaped.
pub(super) const BACKOFF_CHUNKS: u32 = 15;

macro_rules! define_early_escape_filter {
    ($(#[$features:meta])*) => {
        use super::early_escape::{BACKOFF_CHUNKS, EARLY_BLOCK_LEN};

        struct EarlyEscapeFilter {
            /// Pixels that escaped within `EARLY_BLOCK_LEN` iterations. That is always their first block, so the
            /// queue's `start_z` and `iterations_before_block` remain 0.
            queue: EscapeQueue,
            /// Number of upcoming chunks that bypass the filter.
            chunks_to_skip: u32,
        }

        /// Moves the pixels that escape early from the feed's buffer to the filter's queue. Does nothing if the buffer
        /// holds less than a full group, or if the filter is backing off.
        $(#[$features])*
        fn filter_early_escapes<P: Painter>(state: &mut LoopState<'_, '_, P>) {
            let ready_count = state.feed.ready_count();
            if ready_count < GROUP_LANES {
                return;
            }
            if state.early_filter.chunks_to_skip > 0 {
                state.early_filter.chunks_to_skip -= 1;
                return;
            }
            let start = state.feed.start;
            let end = state.feed.end;
            // Mark the buffer as empty. `filter_group` appends the pixels that do not escape.
            state.feed.end = start;
            for offset in (start..end).step_by(GROUP_LANES) {
                filter_group(state, offset, (end - offset).min(GROUP_LANES));
                if state.early_filter.queue.len >= GROUP_LANES {
                    finish_group(&mut state.early_filter.queue, state.painter);
                }
            }
            state.early_filter.chunks_to_skip =
                if 2 * state.feed.ready_count() > ready_count { BACKOFF_CHUNKS } else { 0 };
        }

        /// Filters the `len` pixels at `offset` in the feed's buffer. The pixels that do not escape are written back at
        /// `feed.end`, which compacts the buffer in place.
        $(#[$features])*
        fn filter_group<P: Painter>(state: &mut LoopState<'_, '_, P>, offset: usize, len: usize) {
            let feed = &mut state.feed;
            let queue = &mut state.early_filter.queue;
            let [zero, mut re, mut im] = [(); 3].map(|()| LaneArray([0.0; GROUP_LANES]));
            re.0[..len].copy_from_slice(&feed.re[offset..offset + len]);
            im.0[..len].copy_from_slice(&feed.im[offset..offset + len]);
            let mut x = load_group(&zero.0);
            let mut y = load_group(&zero.0);
            iterate(&mut x, &mut y, (&re.0, &im.0), EARLY_BLOCK_LEN / 2);
            let mid_z = (x, y);
            iterate(&mut x, &mut y, (&re.0, &im.0), EARLY_BLOCK_LEN / 2);
            let group_escaped_lanes = find_escaped_lanes(&x, &y);
            for i in 0..GROUP_VECTORS {
                let first_lane = i * LANES;
                let valid_lanes = ALL_LANES & !(u64::MAX << len.saturating_sub(first_lane).min(LANES));
                let escaped_lanes = group_escaped_lanes >> first_lane & valid_lanes;
                let re = load(&re.0, first_lane);
                let im = load(&im.0, first_lane);
                let index = load(&feed.index, offset + first_lane);
                store(compress(escaped_lanes, mid_z.0[i]), &mut queue.mid_z[0], queue.len);
                store(compress(escaped_lanes, mid_z.1[i]), &mut queue.mid_z[1], queue.len);
                store(compress(escaped_lanes, re), &mut queue.re, queue.len);
                store(compress(escaped_lanes, im), &mut queue.im, queue.len);
                store(compress(escaped_lanes, index), &mut queue.index, queue.len);
                queue.len += escaped_lanes.count_ones() as usize;
                let surviving_lanes = valid_lanes & !escaped_lanes;
                store(compress(surviving_lanes, re), &mut feed.re, feed.end);
                store(compress(surviving_lanes, im), &mut feed.im, feed.end);
                store(compress(surviving_lanes, index), &mut feed.index, feed.end);
                feed.end += surviving_lanes.count_ones() as usize;
            }
        }
    };
}
