//! The main SIMD escape loop, as a macro that each instruction set's module expands.
//!
//! Pixels run *blocks* of iterations, with a single escape check at the end of each block. One check is enough because
//! |z| stays above 2 once a point has escaped, unless |c| is very close to 2 (see `shortcuts::is_near_bailout_circle`).
//! The rarer escapes are, the longer the blocks (see [`block_len_for`]).
//!
//! The loop's pixels are the *stragglers* that the `lockstep` phase leaves over.
//!
//! The vectors that are iterated together form a *group*, and two groups alternate. While one group runs a block, the
//! finished lanes of the other group are *retired*: their pixels are removed and replaced with new ones. The branch
//! mispredictions of retiring thus overlap with arithmetic. Lanes are retired a vector at a time: the escaped pixels
//! are compressed into a queue, and new pixels are expanded into the free lanes. The queue stores z at the start and
//! the midpoint of the block, from which `exact_count` finds the exact iteration count.
//!
//! Lanes have no iteration counters. Instead, a shared clock counts iterations, and each lane records its start time. A
//! group checks for the iteration limit only when its oldest lane may have reached it.

/// Number of iterations per lane in one *round*, which consists of several blocks.
///
/// After each round, the loop checks for cancellation, runs the periodicity check and adapts the block length. A round
/// takes a few microseconds, or a fraction of a millisecond if FMA is emulated in software.
pub(super) const ITERATIONS_PER_ROUND: u32 = 640;

/// Returns the block length for pixels that escape after `mean_iterations` on average.
///
/// Long blocks waste iterations after an escape and make the search for the exact count slower. Short blocks need more
/// escape checks. The length is a power of two that divides [`ITERATIONS_PER_ROUND`].
pub(super) fn block_len_for(mean_iterations: f64) -> u32 {
    match mean_iterations {
        ..128.0 => 16,
        ..1024.0 => 32,
        ..4096.0 => 64,
        _ => 128,
    }
}

macro_rules! define_main_loop {
    ($(#[$features:meta])*) => {
        use super::feed::{MAX_GROUP_LANES, PendingPixel, PixelFeed};
        use super::main_loop::{ITERATIONS_PER_ROUND, block_len_for};
        use super::periodicity::MIN_LIMIT_FOR_PERIODICITY_CHECK;
        use super::{BAILOUT_SQUARED, Cancelled, Painter};
        use crate::CancelFlag;
        use crate::mandelbrot::rules::IterationRules;

        /// Number of lanes in a group.
        const GROUP_LANES: usize = GROUP_VECTORS * LANES;

        const _: () =
            assert!(GROUP_LANES <= MAX_GROUP_LANES, "a group must fit in the feed's padding and in a `u64` bitmask");

        /// One value for each lane of a group, as vectors.
        type GroupVectors = [Vector; GROUP_VECTORS];

        /// Bitmask of all lanes of one vector.
        const ALL_LANES: u64 = (1 << LANES) - 1;

        /// One value for each lane of a group, as an aligned array that allows access to individual lanes.
        #[derive(Clone, Copy)]
        #[repr(align(64))]
        struct LaneArray([f64; GROUP_LANES]);

        /// A group of pixels that are iterated in lockstep.
        struct LaneGroup {
            /// Double buffer that holds the current z and z at the start of the last block, each as `[x, y]`.
            z: [[LaneArray; 2]; 2],
            /// Index of the current z in the double buffer. Flips with each block.
            current_buffer: usize,
            /// z at the midpoint of the last block.
            mid_z: [LaneArray; 2],
            re: LaneArray,
            im: LaneArray,
            /// Bitmask of the lanes that escaped in the last block.
            escaped_lanes: u64,
            /// Pixel indices, bit-cast to `f64`.
            index: LaneArray,
            /// The time at which each pixel would have started if it had run all of its iterations in this lane.
            /// Infinite for idle lanes.
            start_time: LaneArray,
            /// The earliest time at which any lane can reach the iteration limit.
            deadline: f64,
            /// An earlier z, for periodicity checking. It belongs to the lane's current pixel only if
            /// `checkpoint_time` is later than `start_time`.
            checkpoint_z: [LaneArray; 2],
            checkpoint_time: LaneArray,
        }

        /// The state of the main loop. Times are measured in iterations per lane since the loop started.
        struct LoopState<'a, 'f, P> {
            groups: [LaneGroup; 2],
            /// The time at which the current block ends, for both groups.
            now: f64,
            /// Number of pixels that have escaped in the current round.
            escape_count: usize,
            /// Number of lanes that hold a pixel.
            busy_lane_count: usize,
            /// Escaped pixels that await their exact iteration counts. Its `block_len` is the current block length.
            queue: EscapeQueue,
            lockstep: LockstepPhase,
            stragglers: Stragglers,
            interior: InteriorDetector,
            max_iterations: f64,
            feed: PixelFeed<'f>,
            painter: &'a mut P,
            cancel: &'a CancelFlag,
        }

        /// Computes and paints all pixels of `feed`.
        $(#[$features])*
        pub(super) fn run_main_loop<P: Painter>(
            feed: PixelFeed<'_>,
            rules: IterationRules,
            painter: &mut P,
            cancel: &CancelFlag,
        ) -> Result<(), Cancelled> {
            let max_iterations = rules.max_iterations;
            let mut state = LoopState {
                groups: [idle_group(), idle_group()],
                now: 0.0,
                escape_count: 0,
                // The initial refill below subtracts the lanes for which there is no pixel.
                busy_lane_count: 2 * GROUP_LANES,
                queue: empty_queue(block_len_for(0.0), rules),
                lockstep: new_lockstep_phase(rules),
                stragglers: Stragglers::new(),
                interior: new_interior_detector(max_iterations),
                max_iterations: f64::from(max_iterations),
                feed,
                painter,
                cancel,
            };
            for group_index in 0..2 {
                for offset in (0..GROUP_LANES).step_by(LANES) {
                    refill_lanes(&mut state, (group_index, offset), ALL_LANES, 0.0)?;
                }
            }
            while state.busy_lane_count > 0 {
                run_round(&mut state)?;
                if state.cancel.is_set() {
                    return Err(Cancelled);
                }
                if max_iterations >= MIN_LIMIT_FOR_PERIODICITY_CHECK {
                    check_periodicity(&mut state)?;
                }
                adapt_block_len(&mut state);
            }
            drain_queue(&mut state.queue, state.painter);
            drain_queue(&mut state.lockstep.queue, state.painter);
            Ok(())
        }

        /// Runs one round of blocks on both groups. All finished lanes have been retired when this function returns.
        $(#[$features])*
        fn run_round<P: Painter>(state: &mut LoopState<'_, '_, P>) -> Result<(), Cancelled> {
            let block_len = state.queue.block_len;
            let block_duration = f64::from(state.queue.block_len);
            for _ in 0..ITERATIONS_PER_ROUND / block_len {
                state.now += block_duration;
                run_block(&mut state.groups[0], block_len);
                retire_lanes(state, 1, state.now - block_duration)?;
                run_block(&mut state.groups[1], block_len);
                retire_lanes(state, 0, state.now)?;
            }
            retire_lanes(state, 1, state.now)
        }

        /// Chooses the block length for the next round from the number of escapes in the last round.
        $(#[$features])*
        fn adapt_block_len<P: Painter>(state: &mut LoopState<'_, '_, P>) {
            let total_iterations = f64::from(ITERATIONS_PER_ROUND) * (2 * GROUP_LANES) as f64;
            let mean_iterations = total_iterations / std::mem::take(&mut state.escape_count) as f64;
            let block_len = block_len_for(mean_iterations.min(4.0 * state.max_iterations));
            if block_len != state.queue.block_len {
                drain_queue(&mut state.queue, state.painter);
                state.queue.block_len = block_len;
            }
        }

        /// Iterates one group without escape checks, for benchmarking. Returns the total iterations over all lanes.
        $(#[$features])*
        pub(super) fn run_bare_iterations(iterations: u32) -> u64 {
            let mut re = LaneArray([-0.1; GROUP_LANES]);
            let im = LaneArray([0.1; GROUP_LANES]);
            for (lane, re) in re.0.iter_mut().enumerate() {
                *re -= 0.001 * lane as f64;
            }
            let mut x = [splat(0.0); GROUP_VECTORS];
            let mut y = [splat(0.0); GROUP_VECTORS];
            let (re, im) = std::hint::black_box((re, im));
            iterate(&mut x, &mut y, (&re.0, &im.0), iterations);
            std::hint::black_box((x, y));
            u64::from(iterations) * GROUP_LANES as u64
        }

        #[inline]
        $(#[$features])*
        fn magnitude_squared(x: Vector, y: Vector) -> Vector {
            multiply_add(x, x, multiply(y, y))
        }

        #[inline]
        $(#[$features])*
        fn load_group(lanes: &[f64; GROUP_LANES]) -> GroupVectors {
            let mut vectors = [splat(0.0); GROUP_VECTORS];
            for (i, vector) in vectors.iter_mut().enumerate() {
                *vector = load(lanes, i * LANES);
            }
            vectors
        }

        #[inline]
        $(#[$features])*
        fn store_group(vectors: &GroupVectors, lanes: &mut LaneArray) {
            for (i, &vector) in vectors.iter().enumerate() {
                store(vector, &mut lanes.0, i * LANES);
            }
        }

        $(#[$features])*
        fn idle_group() -> LaneGroup {
            let zero = LaneArray([0.0; GROUP_LANES]);
            LaneGroup {
                z: [[zero; 2]; 2],
                current_buffer: 0,
                mid_z: [zero; 2],
                re: zero,
                im: zero,
                escaped_lanes: 0,
                index: zero,
                start_time: LaneArray([f64::INFINITY; GROUP_LANES]),
                deadline: f64::INFINITY,
                checkpoint_z: [zero; 2],
                checkpoint_time: zero,
            }
        }

        /// Runs one block of iterations and records which lanes have escaped.
        #[inline]
        $(#[$features])*
        fn run_block(group: &mut LaneGroup, block_len: u32) {
            let [x, y] = &group.z[group.current_buffer];
            let mut x = load_group(&x.0);
            let mut y = load_group(&y.0);
            iterate(&mut x, &mut y, (&group.re.0, &group.im.0), block_len / 2);
            store_group(&x, &mut group.mid_z[0]);
            store_group(&y, &mut group.mid_z[1]);
            iterate(&mut x, &mut y, (&group.re.0, &group.im.0), block_len / 2);
            group.current_buffer ^= 1;
            store_group(&x, &mut group.z[group.current_buffer][0]);
            store_group(&y, &mut group.z[group.current_buffer][1]);
            group.escaped_lanes = find_escaped_lanes(&x, &y);
        }

        /// Returns a bitmask of the lanes that have escaped, which means that |z|² exceeds `BAILOUT_SQUARED`.
        #[inline]
        $(#[$features])*
        fn find_escaped_lanes(x: &GroupVectors, y: &GroupVectors) -> u64 {
            let mut escaped_lanes = 0;
            for i in 0..GROUP_VECTORS {
                escaped_lanes |= bitmask_gt(magnitude_squared(x[i], y[i]), BAILOUT_SQUARED) << (i * LANES);
            }
            escaped_lanes
        }

        /// Retires and refills the lanes that escaped or reached the iteration limit in the group's last block, which
        /// ended at `now`.
        #[inline]
        $(#[$features])*
        fn retire_lanes<P: Painter>(
            state: &mut LoopState<'_, '_, P>,
            group_index: usize,
            now: f64,
        ) -> Result<(), Cancelled> {
            let mut escaped_lanes = std::mem::take(&mut state.groups[group_index].escaped_lanes);
            state.escape_count += escaped_lanes.count_ones() as usize;
            while let Some((offset, lanes)) = pop_vector_lanes(&mut escaped_lanes) {
                enqueue_escaped(&mut state.queue, &state.groups[group_index], offset, lanes, now);
                refill_lanes(state, (group_index, offset), lanes, now)?;
            }
            if state.queue.len >= GROUP_LANES {
                finish_group(&mut state.queue, state.painter);
            }
            if now >= state.groups[group_index].deadline {
                let lanes_at_limit = lanes_started_by(&state.groups[group_index], now - state.max_iterations);
                if lanes_at_limit != 0 {
                    retire_interior_lanes(state, group_index, lanes_at_limit, now)?;
                }
                update_deadline(state, group_index);
            }
            Ok(())
        }

        /// Finds the first vector that has any lane set in the group's bitmask `group_lanes`, and clears that vector's
        /// bits. Returns the vector's lane offset within the group, and the cleared bits relative to that offset.
        #[inline]
        fn pop_vector_lanes(group_lanes: &mut u64) -> Option<(usize, u64)> {
            if *group_lanes == 0 {
                return None;
            }
            let offset = group_lanes.trailing_zeros() as usize / LANES * LANES;
            let vector_lanes = *group_lanes >> offset & ALL_LANES;
            *group_lanes ^= vector_lanes << offset;
            Some((offset, vector_lanes))
        }

        /// Queues the pixels in the selected lanes of one vector, which escaped in the block that ended at `now`.
        #[inline]
        $(#[$features])*
        fn enqueue_escaped(queue: &mut EscapeQueue, group: &LaneGroup, offset: usize, lanes: u64, now: f64) {
            let block_start_time = now - f64::from(queue.block_len);
            let tail = queue.len;
            let start_z = &group.z[group.current_buffer ^ 1];
            for axis in 0..2 {
                store(compress(lanes, load(&start_z[axis].0, offset)), &mut queue.start_z[axis], tail);
                store(compress(lanes, load(&group.mid_z[axis].0, offset)), &mut queue.mid_z[axis], tail);
            }
            store(compress(lanes, load(&group.re.0, offset)), &mut queue.re, tail);
            store(compress(lanes, load(&group.im.0, offset)), &mut queue.im, tail);
            store(compress(lanes, load(&group.index.0, offset)), &mut queue.index, tail);
            let iterations = subtract(splat(block_start_time), load(&group.start_time.0, offset));
            store(compress(lanes, iterations), &mut queue.iterations_before_block, tail);
            queue.len += lanes.count_ones() as usize;
        }

        /// Paints the pixels in `interior_lanes` as inside the set, and refills their lanes.
        #[inline(never)]
        $(#[$features])*
        fn retire_interior_lanes<P: Painter>(
            state: &mut LoopState<'_, '_, P>,
            group_index: usize,
            mut interior_lanes: u64,
            now: f64,
        ) -> Result<(), Cancelled> {
            while let Some((offset, lanes)) = pop_vector_lanes(&mut interior_lanes) {
                for lane in lane_indices(offset, lanes) {
                    let group = &state.groups[group_index];
                    let z = (group.z[group.current_buffer][0].0[lane], group.z[group.current_buffer][1].0[lane]);
                    let pixel = PendingPixel { re: group.re.0[lane], im: group.im.0[lane], index: group.index.0[lane] };
                    state.painter.paint_interior(pixel.index.to_bits());
                    queue_period_search(state, z, pixel);
                }
                refill_lanes(state, (group_index, offset), lanes, now)?;
            }
            Ok(())
        }

        /// Converts a bitmask for the vector at `offset` to lane indices within the group.
        #[inline]
        fn lane_indices(offset: usize, mut lanes: u64) -> impl Iterator<Item = usize> {
            (0..lanes.count_ones()).map(move |_| {
                let lane = lanes.trailing_zeros() as usize;
                lanes &= lanes - 1;
                offset + lane
            })
        }

        /// Returns a bitmask of the lanes whose pixels started at or before `time`.
        #[inline]
        $(#[$features])*
        fn lanes_started_by(group: &LaneGroup, time: f64) -> u64 {
            let mut lanes = 0;
            for i in 0..GROUP_VECTORS {
                lanes |= to_bitmask(cmp_le(load(&group.start_time.0, i * LANES), splat(time))) << (i * LANES);
            }
            lanes
        }

        /// Sets the group's deadline to the time at which its oldest lane reaches the iteration limit. If that lane is
        /// refilled sooner, the deadline is too early, which is harmless.
        #[inline]
        $(#[$features])*
        fn update_deadline<P: Painter>(state: &mut LoopState<'_, '_, P>, group_index: usize) {
            let group = &mut state.groups[group_index];
            let mut min_start_time = load(&group.start_time.0, 0);
            for i in 1..GROUP_VECTORS {
                min_start_time = min(min_start_time, load(&group.start_time.0, i * LANES));
            }
            let mut start_times = [0.0; LANES];
            store(min_start_time, &mut start_times, 0);
            group.deadline =
                start_times.iter().fold(f64::INFINITY, |a, &b| if a < b { a } else { b }) + state.max_iterations;
        }

        /// Loads stragglers into the selected lanes of one vector, at the time `now`.
        ///
        /// Uses full-vector loads and stores, because scalar stores would stall the vector loads of the next block.
        #[inline]
        $(#[$features])*
        fn refill_lanes<P: Painter>(
            state: &mut LoopState<'_, '_, P>,
            (group_index, offset): (usize, usize),
            lanes: u64,
            now: f64,
        ) -> Result<(), Cancelled> {
            let pixel_count = lanes.count_ones() as usize;
            if state.stragglers.len < pixel_count {
                gather_stragglers(state, pixel_count)?;
            }
            let group = &mut state.groups[group_index];
            let stragglers = &mut state.stragglers;
            stragglers.len -= pixel_count;
            let top = stragglers.len;
            let mask = from_bitmask(lanes);
            for (dst, src) in group.z[group.current_buffer].iter_mut().zip(&stragglers.z) {
                blend_into(dst, offset, mask, expand(lanes, load(src, top)));
            }
            blend_into(&mut group.re, offset, mask, expand(lanes, load(&stragglers.re, top)));
            blend_into(&mut group.im, offset, mask, expand(lanes, load(&stragglers.im, top)));
            blend_into(&mut group.index, offset, mask, expand(lanes, load(&stragglers.index, top)));
            let start_time = subtract(splat(now), expand(lanes, load(&stragglers.age, top)));
            blend_into(&mut group.start_time, offset, mask, start_time);
            blend_into(&mut group.checkpoint_time, offset, mask, start_time);
            let earliest_deadline = now + state.max_iterations - f64::from(state.lockstep.max_iterations);
            if earliest_deadline < group.deadline {
                group.deadline = earliest_deadline;
            }
            Ok(())
        }

        /// Runs the earlier phases on further pixels until there are `count` stragglers. Once no pixels remain, makes
        /// up the difference with idle lanes.
        #[inline(never)]
        $(#[$features])*
        fn gather_stragglers<P: Painter>(state: &mut LoopState<'_, '_, P>, count: usize) -> Result<(), Cancelled> {
            while state.stragglers.len < count {
                if let Some(pixel) = state.feed.take_requeued() {
                    state.stragglers.push_new(pixel);
                } else if state.feed.buffered_count() < GROUP_LANES && state.feed.has_chunks() {
                    state.feed.load_chunk(state.painter, state.cancel)?;
                    start_candidates(state);
                } else if state.feed.buffered_count() > 0 {
                    run_lockstep_group(state);
                } else if !flush_stages(state) {
                    state.stragglers.push_idle();
                    state.busy_lane_count -= 1;
                }
            }
            Ok(())
        }

        /// Overwrites the lanes that `mask` selects in the vector at `offset` of `dst`.
        #[inline]
        $(#[$features])*
        fn blend_into(dst: &mut LaneArray, offset: usize, mask: Mask, values: Vector) {
            store(bitwise_select(mask, values, load(&dst.0, offset)), &mut dst.0, offset);
        }
    };
}

/// Defines `iterate` in plain Rust, for instruction sets on which the compiler keeps all operands in registers.
macro_rules! define_iterate {
    ($(#[$features:meta])*) => {
        /// Iterates z <- z² + c on every lane, without escape checks.
        #[inline]
        $(#[$features])*
        fn iterate(
            x: &mut GroupVectors,
            y: &mut GroupVectors,
            (re, im): (&[f64; GROUP_LANES], &[f64; GROUP_LANES]),
            iterations: u32,
        ) {
            let re = load_group(re);
            let im = load_group(im);
            for _ in 0..iterations {
                for i in 0..GROUP_VECTORS {
                    let old_x = x[i];
                    let old_y = y[i];
                    x[i] = multiply_add(old_x, old_x, subtract_product(re[i], old_y, old_y));
                    y[i] = multiply_add(add(old_x, old_x), old_y, im[i]);
                }
            }
        }
    };
}
