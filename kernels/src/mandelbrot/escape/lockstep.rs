//! The first phase of the escape loop, in which neighboring pixels start together.
//!
//! Neighbors mostly escape within a few iterations of each other. A *group* of them therefore runs short *blocks* of
//! iterations in lockstep, and a lane whose pixel has escaped stays idle, which is much cheaper than refilling it. Once
//! enough lanes are idle, the remaining *stragglers* move on to the main loop.

use super::feed::{MAX_GROUP_LANES, PendingPixel};

/// Number of iterations between escape checks.
pub(super) const LOCKSTEP_BLOCK_LEN: u32 = 16;

/// Capacity of [`Stragglers`]: less than one vector of waiting pixels, a new group, and padding for a vector store.
const STRAGGLER_CAPACITY: usize = 2 * MAX_GROUP_LANES;

/// Number of iterations after which a group leaves this phase even if few of its pixels have escaped. They may be
/// inside the set, which only the main loop detects.
pub(super) const MAX_LOCKSTEP_ITERATIONS: u32 = 1024;

/// A stack of the pixels that are waiting for a lane of the main loop.
pub(super) struct Stragglers {
    pub(super) len: usize,
    /// The current z, as `[x, y]`.
    pub(super) z: [[f64; STRAGGLER_CAPACITY]; 2],
    pub(super) re: [f64; STRAGGLER_CAPACITY],
    pub(super) im: [f64; STRAGGLER_CAPACITY],
    /// Pixel indices, bit-cast to `f64`.
    pub(super) index: [f64; STRAGGLER_CAPACITY],
    /// Number of iterations so far.
    pub(super) age: [f64; STRAGGLER_CAPACITY],
}

impl Stragglers {
    pub(super) fn new() -> Self {
        let zeros = [0.0; STRAGGLER_CAPACITY];
        Self { len: 0, z: [zeros; 2], re: zeros, im: zeros, index: zeros, age: zeros }
    }

    /// Adds a pixel that has not been iterated.
    pub(super) fn push_new(&mut self, pixel: PendingPixel) {
        self.push(pixel, 0.0);
    }

    /// Adds a placeholder that leaves its lane idle: it neither escapes nor reaches the iteration limit.
    pub(super) fn push_idle(&mut self) {
        self.push(PendingPixel::default(), f64::NEG_INFINITY);
    }

    fn push(&mut self, PendingPixel { re, im, index }: PendingPixel, age: f64) {
        let top = self.len;
        (self.z[0][top], self.z[1][top]) = (0.0, 0.0);
        (self.re[top], self.im[top], self.index[top], self.age[top]) = (re, im, index, age);
        self.len += 1;
    }
}

macro_rules! define_lockstep_phase {
    ($(#[$features:meta])*) => {
        use super::lockstep::{LOCKSTEP_BLOCK_LEN, MAX_LOCKSTEP_ITERATIONS, Stragglers};

        /// A group leaves this phase once at most this many of its pixels remain. With a lower value, the idle lanes
        /// would cost more than refilling them does.
        const MAX_STRAGGLERS_PER_GROUP: usize = GROUP_LANES * 5 / 8;

        struct LockstepPhase {
            /// The current group. Its clock starts at 0.
            group: LaneGroup,
            /// Pixels that escaped in this phase.
            queue: EscapeQueue,
            max_iterations: u32,
        }

        $(#[$features])*
        fn new_lockstep_phase(rules: IterationRules) -> LockstepPhase {
            LockstepPhase {
                group: LaneGroup { start_time: LaneArray([0.0; GROUP_LANES]), ..idle_group() },
                queue: empty_queue(LOCKSTEP_BLOCK_LEN, rules),
                max_iterations: rules.max_iterations.min(MAX_LOCKSTEP_ITERATIONS),
            }
        }

        /// Runs up to one group of pixels from the feed. Each of them is queued as escaped or as a straggler.
        #[inline]
        $(#[$features])*
        fn run_lockstep_group<P: Painter>(state: &mut LoopState<'_, '_, P>) {
            let (age, live_lanes) = iterate_in_lockstep(&mut state.lockstep, &mut state.feed);
            push_stragglers(&mut state.stragglers, &state.lockstep.group, live_lanes, age);
            if state.lockstep.queue.len >= GROUP_LANES {
                finish_group(&mut state.lockstep.queue, state.painter);
            }
        }

        /// Loads a group and iterates it until only stragglers remain. Returns the number of iterations, and a
        /// bitmask of the lanes that have not escaped.
        #[inline(never)]
        $(#[$features])*
        fn iterate_in_lockstep(phase: &mut LockstepPhase, feed: &mut PixelFeed<'_>) -> (u32, u64) {
            let LockstepPhase { group, queue, max_iterations } = phase;
            let len = feed.buffered_count().min(GROUP_LANES);
            let group_arrays = [&mut group.re, &mut group.im, &mut group.index];
            for (lanes, buffer) in group_arrays.into_iter().zip([&feed.re, &feed.im, &feed.index]) {
                lanes.0.copy_from_slice(&buffer[feed.start..feed.start + GROUP_LANES]);
            }
            feed.start += len;
            group.z[group.current_buffer] = [LaneArray([0.0; GROUP_LANES]); 2];
            let mut live_lanes = (1_u64 << len) - 1;
            let mut age = 0;
            loop {
                run_block(group, LOCKSTEP_BLOCK_LEN);
                age += LOCKSTEP_BLOCK_LEN;
                let mut escaped_lanes = group.escaped_lanes & live_lanes;
                live_lanes ^= escaped_lanes;
                while let Some((offset, lanes)) = pop_vector_lanes(&mut escaped_lanes) {
                    enqueue_escaped(queue, group, offset, lanes, f64::from(age));
                }
                if live_lanes.count_ones() as usize <= MAX_STRAGGLERS_PER_GROUP || age >= *max_iterations {
                    return (age, live_lanes);
                }
            }
        }

        /// Pushes the pixels in `live_lanes`, which have run `age` iterations.
        #[inline]
        $(#[$features])*
        fn push_stragglers(stragglers: &mut Stragglers, group: &LaneGroup, mut live_lanes: u64, age: u32) {
            while let Some((offset, lanes)) = pop_vector_lanes(&mut live_lanes) {
                let top = stragglers.len;
                for (src, dst) in group.z[group.current_buffer].iter().zip(&mut stragglers.z) {
                    store(compress(lanes, load(&src.0, offset)), dst, top);
                }
                store(compress(lanes, load(&group.re.0, offset)), &mut stragglers.re, top);
                store(compress(lanes, load(&group.im.0, offset)), &mut stragglers.im, top);
                store(compress(lanes, load(&group.index.0, offset)), &mut stragglers.index, top);
                store(splat(f64::from(age)), &mut stragglers.age, top);
                stragglers.len += lanes.count_ones() as usize;
            }
        }
    };
}
