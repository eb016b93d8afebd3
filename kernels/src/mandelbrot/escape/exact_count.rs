//! Finds the exact iteration counts of escaped pixels. The main loop checks for escapes only at the end of each *block*
//! of iterations, so it knows only the block in which a pixel escaped.
//!
//! Escaped pixels wait in a queue until they fill a *group*, the SIMD lanes that are iterated together. The search
//! starts at the block's midpoint if the pixel had not escaped by then, and otherwise at the block's start. It then
//! bisects the remaining half block: it tries to advance by a quarter of a block, an eighth and so on down to one
//! iteration, and undoes each advance after which the pixel has escaped. Finally, the pixels run the extra iterations
//! for smooth coloring and are passed to the `Painter`.

macro_rules! define_exact_count {
    ($(#[$features:meta])*) => {
        use super::{PixelBatch, SMOOTH_BAILOUT_SQUARED, round_to_u64};

        /// Capacity of an `EscapeQueue`, in pixels. A full group can be pushed while almost a full group is waiting.
        /// One more vector of padding allows a full-vector store at the tail.
        const QUEUE_CAPACITY: usize = 2 * GROUP_LANES + LANES;

        /// Escaped pixels whose exact counts have not been determined yet.
        ///
        /// The arrays come first so that they are aligned: the search reads `re` and `im` in every iteration.
        #[repr(C, align(64))]
        struct EscapeQueue {
            /// z, as `[x, y]`, at the start of the block in which the pixel escaped.
            start_z: [[f64; QUEUE_CAPACITY]; 2],
            /// z at the midpoint of that block.
            mid_z: [[f64; QUEUE_CAPACITY]; 2],
            re: [f64; QUEUE_CAPACITY],
            im: [f64; QUEUE_CAPACITY],
            iterations_before_block: [f64; QUEUE_CAPACITY],
            /// Pixel indices, bit-cast to `f64`.
            index: [f64; QUEUE_CAPACITY],
            len: usize,
            rules: IterationRules,
            /// Length of the blocks in which the pixels escaped.
            block_len: u32,
        }

        /// The state of a group of pixels during the search for their exact counts.
        struct BisectionGroup<'q> {
            x: GroupVectors,
            y: GroupVectors,
            re: &'q [f64; GROUP_LANES],
            im: &'q [f64; GROUP_LANES],
            /// Number of iterations so far.
            iterations: GroupVectors,
        }

        fn empty_queue(block_len: u32, rules: IterationRules) -> EscapeQueue {
            let zero = [0.0; QUEUE_CAPACITY];
            EscapeQueue {
                len: 0,
                rules,
                block_len,
                start_z: [zero; 2],
                mid_z: [zero; 2],
                re: zero,
                im: zero,
                iterations_before_block: zero,
                index: zero,
            }
        }

        /// Removes up to one group of pixels from the front of the queue, finds their exact counts and paints them.
        #[inline(never)]
        $(#[$features])*
        fn finish_group<P: Painter>(queue: &mut EscapeQueue, painter: &mut P) {
            let len = queue.len.min(GROUP_LANES);
            let mut group = advance_to_before_escape(queue);
            let max_iterations = splat(f64::from(queue.rules.max_iterations));
            // Count the iteration in which each pixel escapes, without exceeding the iteration limit.
            for iterations in &mut group.iterations {
                *iterations = min(add(*iterations, splat(1.0)), max_iterations);
            }
            let mut float_counts = LaneArray([0.0; GROUP_LANES]);
            let mut total_iterations = LaneArray([0.0; GROUP_LANES]);
            let mut magnitudes_squared = LaneArray([0.0; GROUP_LANES]);
            store_group(&group.iterations, &mut float_counts);
            if P::NEEDS_MAGNITUDE {
                store_group(&run_smoothing_iterations(&mut group, queue.rules), &mut magnitudes_squared);
                store_group(&group.iterations, &mut total_iterations);
            }
            let mut indices = [0; GROUP_LANES];
            let mut counts = [0; GROUP_LANES];
            for lane in 0..GROUP_LANES {
                indices[lane] = queue.index[lane].to_bits();
                counts[lane] = round_to_u64(float_counts.0[lane]) as u32;
            }
            painter.paint_batch(PixelBatch {
                indices: &indices[..len],
                counts: &counts[..len],
                total_iterations: &total_iterations.0[..len],
                magnitudes_squared: &magnitudes_squared.0[..len],
            });
            remove_front(queue, len);
        }

        /// Returns the queue's first group, with each pixel advanced to the last iteration before its escape.
        ///
        /// This function is neither generic nor inlined, so it is compiled once regardless of the number of `Painter`
        /// types. The functions that it calls therefore have a single call site, and the compiler inlines them.
        #[inline(never)]
        $(#[$features])*
        fn advance_to_before_escape(queue: &EscapeQueue) -> BisectionGroup<'_> {
            let mut group = start_bisection(queue);
            bisect(&mut group, queue.block_len);
            group
        }

        /// Finishes and paints all pixels in the queue.
        $(#[$features])*
        fn drain_queue<P: Painter>(queue: &mut EscapeQueue, painter: &mut P) {
            while queue.len > 0 {
                finish_group(queue, painter);
            }
        }

        /// Removes the first `len` pixels from the queue. `len` must be either the queue's length or `GROUP_LANES`.
        #[inline]
        $(#[$features])*
        fn remove_front(queue: &mut EscapeQueue, len: usize) {
            let EscapeQueue {
                start_z: [start_x, start_y], mid_z: [mid_x, mid_y], re, im, iterations_before_block, index, ..
            } = queue;
            queue.len -= len;
            for array in [start_x, start_y, mid_x, mid_y, re, im, iterations_before_block, index] {
                for offset in (0..queue.len).step_by(LANES) {
                    store(load(array, GROUP_LANES + offset), array, offset);
                }
            }
        }

        /// Loads the queue's first group. Each pixel starts at the block's midpoint if it had not escaped by then, and
        /// otherwise at the block's start.
        #[inline]
        $(#[$features])*
        fn start_bisection(queue: &EscapeQueue) -> BisectionGroup<'_> {
            let zero = [splat(0.0); GROUP_VECTORS];
            let (re, _) = queue.re.split_first_chunk().expect("the queue is larger than a group");
            let (im, _) = queue.im.split_first_chunk().expect("the queue is larger than a group");
            let mut group = BisectionGroup { x: zero, y: zero, re, im, iterations: zero };
            for i in 0..GROUP_VECTORS {
                let offset = i * LANES;
                let x = load(&queue.mid_z[0], offset);
                let y = load(&queue.mid_z[1], offset);
                let is_bounded = cmp_le(magnitude_squared(x, y), splat(BAILOUT_SQUARED));
                let iterations = load(&queue.iterations_before_block, offset);
                group.x[i] = select(is_bounded, x, load(&queue.start_z[0], offset));
                group.y[i] = select(is_bounded, y, load(&queue.start_z[1], offset));
                group.iterations[i] =
                    select(is_bounded, add(iterations, splat(f64::from(queue.block_len / 2))), iterations);
            }
            group
        }

        /// Advances each pixel to the last iteration before its escape, which must be within half a block.
        #[inline]
        $(#[$features])*
        fn bisect(group: &mut BisectionGroup<'_>, block_len: u32) {
            // Unrolled by hand, so that each length is a compile-time constant and values can stay in registers.
            if block_len >= 128 {
                try_advance(group, 32);
            }
            if block_len >= 64 {
                try_advance(group, 16);
            }
            if block_len >= 32 {
                try_advance(group, 8);
            }
            try_advance(group, 4);
            try_advance(group, 2);
            try_advance(group, 1);
        }

        /// Advances each pixel by `iterations`, unless it would escape.
        #[inline]
        $(#[$features])*
        fn try_advance(group: &mut BisectionGroup<'_>, iterations: u32) {
            let (x, y) = z_after(group, iterations);
            for i in 0..GROUP_VECTORS {
                let is_bounded = cmp_le(magnitude_squared(x[i], y[i]), splat(BAILOUT_SQUARED));
                let new_iterations = add(group.iterations[i], splat(f64::from(iterations)));
                group.x[i] = select(is_bounded, x[i], group.x[i]);
                group.y[i] = select(is_bounded, y[i], group.y[i]);
                group.iterations[i] = select(is_bounded, new_iterations, group.iterations[i]);
            }
        }

        /// Returns each lane's z after `iterations` more iterations, without modifying the group.
        #[inline]
        $(#[$features])*
        fn z_after(group: &BisectionGroup<'_>, iterations: u32) -> (GroupVectors, GroupVectors) {
            let mut x = group.x;
            let mut y = group.y;
            iterate(&mut x, &mut y, (group.re, group.im), iterations);
            (x, y)
        }

        /// Runs the iteration in which the pixels escape, followed by the extra iterations for smooth coloring. Returns
        /// the final |z|².
        #[inline]
        $(#[$features])*
        fn run_smoothing_iterations(group: &mut BisectionGroup<'_>, rules: IterationRules) -> GroupVectors {
            let max_iterations = splat(f64::from(rules.max_iterations));
            (group.x, group.y) = z_after(group, 1);
            let counts = group.iterations;
            let mut magnitudes_squared = group.x;
            for i in 0..GROUP_VECTORS {
                magnitudes_squared[i] = magnitude_squared(group.x[i], group.y[i]);
                // Pixels at the iteration limit count as inside the set. An infinite magnitude excludes them from the
                // loop below.
                let is_at_limit = cmp_le(max_iterations, counts[i]);
                magnitudes_squared[i] = select(is_at_limit, splat(f64::INFINITY), magnitudes_squared[i]);
            }
            for _ in 0..rules.max_smoothing_iterations() {
                if !any_le(&magnitudes_squared, splat(SMOOTH_BAILOUT_SQUARED)) {
                    break;
                }
                let (x, y) = z_after(group, 1);
                for i in 0..GROUP_VECTORS {
                    let is_active = cmp_le(magnitudes_squared[i], splat(SMOOTH_BAILOUT_SQUARED));
                    group.x[i] = x[i];
                    group.y[i] = y[i];
                    magnitudes_squared[i] = select(is_active, magnitude_squared(x[i], y[i]), magnitudes_squared[i]);
                    let new_iterations = add(group.iterations[i], splat(1.0));
                    group.iterations[i] = select(is_active, new_iterations, group.iterations[i]);
                }
            }
            magnitudes_squared
        }

        /// Returns true if any lane is less than or equal to `threshold`.
        #[inline]
        $(#[$features])*
        fn any_le(values: &GroupVectors, threshold: Vector) -> bool {
            let mut lanes = 0;
            for &value in values {
                lanes |= to_bitmask(cmp_le(value, threshold));
            }
            lanes != 0
        }
    };
}
