//! Interior detection: proves that an orbit never escapes, long before it reaches the iteration limit.
//!
//! # Proof
//!
//! An interior orbit converges to an attracting cycle. Once z is close enough to the cycle, some number of iterations
//! map a small disk around z into itself. Every orbit in such a *trapping disk* is bounded. This includes the computed
//! orbit, because the following bound accounts for all rounding errors.
//!
//! 1. Let w be within r of z. After one iteration, the two are at most r·(2|z| + r) + ε apart. The term ε = 2^-48
//!    covers the rounding errors of both orbits, since all values are below 8.
//! 2. Let s = r² and m = |z|². Applying (a + b)² <= a²(1 + h) + b²(1 + 1/h) twice with h = 2^-10 gives the new squared
//!    radius s' = s·(4.01 m + 1030 s) + 2^-85.
//! 3. Suppose that after n iterations, both s' and the squared distance of z from its starting point are at most
//!    0.24 r². The new radius and the distance are then each below r/2, so the disk maps into itself, and n is a
//!    multiple of the cycle's period.
//! 4. An orbit that exceeds |z|² = 4 diverges (see `shortcuts::is_near_bailout_circle`). This orbit returned to its
//!    starting point and stays bounded, so it did not escape during the n iterations and never will.
//!
//! # Candidates
//!
//! A failed proof wastes about a hundred iterations, so the proof is attempted only for *candidates*: pixels next to a
//! known or suspected interior pixel, which probably have the same period. Candidates are iterated apart from the main
//! loop, in *groups* of SIMD lanes and without escape checks. They run in *stages* of increasing length (see
//! [`iterations_before_stage`]), and the proof is attempted at the end of each stage. A candidate that escapes or fails
//! the last attempt starts over in the main loop.
//!
//! The main loop finds interior pixels too: those that reach the iteration limit or repeat an earlier z exactly
//! (*periodicity checking*). This module searches for their periods, so that their neighbors can become candidates.

/// Maximum number of stages for a candidate.
///
/// The last stage ends after 6144 iterations. A candidate that is still unproven at that point is close to the set's
/// boundary or has a different period than its neighbor. It is left to the main loop's periodicity checking.
pub(super) const MAX_STAGES: usize = 4;

/// Returns the number of iterations that a candidate has run when it enters `stage`: 0, 96, 384 and so on.
///
/// The first stage is 96 iterations long because a proof attempt costs about that much.
pub(super) fn iterations_before_stage(stage: usize) -> u32 {
    if stage == 0 { 0 } else { 96 << (2 * (stage - 1)) }
}

/// Returns the squared radius of the trapping disk for the proof attempt that precedes `stage`.
///
/// The radius alternates between stages. The larger disk proves strongly attracting cycles early, and weakly attracting
/// cycles need the smaller disk.
pub(super) fn disk_radius_squared(stage: usize) -> f64 {
    1.0 / if stage % 2 == 1 { (1u64 << 20) as f64 } else { (1u64 << 28) as f64 }
}

/// Returns the longest period that the period search considers.
pub(super) fn max_search_period(max_iterations: u32) -> u32 {
    (max_iterations / 32).clamp(32, 512)
}

/// Length of a proof attempt, in periods. A weakly attracting cycle needs more than one period to halve the disk's
/// radius, as step 3 of the proof requires.
pub(super) const PERIODS_PER_ATTEMPT: u32 = 2;

/// Minimum iteration limit for interior detection. With a lower limit, orbits are simply iterated to the limit.
pub(super) const MIN_ITERATION_LIMIT: u32 = 256;

/// Upper bound on the amount that one iteration's rounding errors add to a disk's squared radius.
pub(super) const ROUNDING_ERROR_BOUND: f64 = 1.0 / (1u128 << 85) as f64;

macro_rules! define_interior_detection {
    ($(#[$features:meta])*) => {
        use super::interior;

        /// Known or suspected interior pixels that are buffered until they fill a group.
        struct InteriorGroup {
            len: usize,
            x: LaneArray,
            y: LaneArray,
            re: LaneArray,
            im: LaneArray,
            /// Pixel indices, bit-cast to `f64`.
            index: LaneArray,
            /// The expected period, taken from a neighboring interior pixel. 0 for pixels that await a period search.
            period: LaneArray,
        }

        struct InteriorDetector {
            /// The candidates that are waiting for each stage. Empty if interior detection is disabled.
            stages: Vec<InteriorGroup>,
            /// Interior pixels from the main loop that are waiting for a period search.
            period_search_queue: InteriorGroup,
            /// Number of upcoming period searches to skip.
            searches_to_skip: u32,
            /// The value to which `searches_to_skip` was last reset. Doubles after each search that finds no period.
            backoff: u32,
        }

        fn empty_interior_group() -> InteriorGroup {
            let zero = LaneArray([0.0; GROUP_LANES]);
            InteriorGroup { len: 0, x: zero, y: zero, re: zero, im: zero, index: zero, period: zero }
        }

        fn new_interior_detector(max_iterations: u32) -> InteriorDetector {
            let stages = (0..interior::MAX_STAGES).take_while(|&stage| {
                max_iterations >= interior::MIN_ITERATION_LIMIT
                    && interior::iterations_before_stage(stage) < max_iterations
            });
            InteriorDetector {
                stages: stages.map(|_| empty_interior_group()).collect(),
                period_search_queue: empty_interior_group(),
                searches_to_skip: 0,
                backoff: 0,
            }
        }

        impl InteriorGroup {
            /// Adds a pixel. Returns true if the group is now full.
            #[inline]
            fn push(&mut self, z: (f64, f64), pixel: PendingPixel, period: f64) -> bool {
                let lane = self.len;
                (self.x.0[lane], self.y.0[lane]) = z;
                self.re.0[lane] = pixel.re;
                self.im.0[lane] = pixel.im;
                self.index.0[lane] = pixel.index;
                self.period.0[lane] = period;
                self.len += 1;
                self.len == GROUP_LANES
            }

            fn pixel(&self, lane: usize) -> PendingPixel {
                PendingPixel { re: self.re.0[lane], im: self.im.0[lane], index: self.index.0[lane] }
            }

            fn z(&self, lane: usize) -> (f64, f64) {
                (self.x.0[lane], self.y.0[lane])
            }

            fn max_period(&self) -> u32 {
                self.period.0[..self.len].iter().fold(0.0, |a: f64, &b| a.max(b)) as u32
            }
        }

        /// Moves the feed's new candidates to the first stage, which runs whenever its group is full.
        $(#[$features])*
        fn start_candidates<P: Painter>(state: &mut LoopState<'_, '_, P>) {
            let mut candidates = std::mem::take(&mut state.feed.interior_candidates);
            for (pixel, period) in candidates.drain(..) {
                if state.interior.stages[0].push((0.0, 0.0), pixel, f64::from(period)) {
                    run_stage(state, 0);
                }
            }
            state.feed.interior_candidates = candidates;
        }

        /// Runs every stage that has candidates, even if its group is not full. Returns true if any stage ran.
        $(#[$features])*
        fn flush_stages<P: Painter>(state: &mut LoopState<'_, '_, P>) -> bool {
            let mut ran_any_stage = false;
            for stage in 0..state.interior.stages.len() {
                if state.interior.stages[stage].len > 0 {
                    ran_any_stage = true;
                    run_stage(state, stage);
                }
            }
            ran_any_stage
        }

        /// Iterates the candidates of `stage` to the end of the stage and attempts the proof.
        ///
        /// Each candidate is then painted, requeued for the main loop, or moved to the next stage, which runs as soon
        /// as its group is full.
        $(#[$features])*
        fn run_stage<P: Painter>(state: &mut LoopState<'_, '_, P>, stage: usize) {
            let next_stage = stage + 1;
            let max_iterations = state.max_iterations as u32;
            let mut candidates = std::mem::replace(&mut state.interior.stages[stage], empty_interior_group());
            let stage_end = interior::iterations_before_stage(next_stage).min(max_iterations);
            let stage_len = stage_end - interior::iterations_before_stage(stage);
            let bounded_lanes = iterate_candidates(&mut candidates, stage_len);
            let interior_lanes = if stage_end == max_iterations {
                // A pixel that reaches the iteration limit counts as interior without a proof.
                bounded_lanes
            } else {
                let proof_iterations = candidates.max_period() * interior::PERIODS_PER_ATTEMPT;
                let radius_squared = interior::disk_radius_squared(next_stage);
                find_trapped_lanes(&candidates, bounded_lanes, radius_squared, proof_iterations, |_, _| ())
            };
            for lane in 0..candidates.len {
                let pixel = candidates.pixel(lane);
                if interior_lanes >> lane & 1 == 1 {
                    state.painter.paint_interior(pixel.index.to_bits());
                } else if bounded_lanes >> lane & 1 == 0 || next_stage == state.interior.stages.len() {
                    state.feed.requeue(pixel);
                } else if state.interior.stages[next_stage].push(candidates.z(lane), pixel, candidates.period.0[lane]) {
                    run_stage(state, next_stage);
                }
            }
        }

        /// Advances all candidates by `iterations`. Returns a bitmask of the lanes that have not escaped.
        $(#[$features])*
        fn iterate_candidates(candidates: &mut InteriorGroup, iterations: u32) -> u64 {
            let mut x = load_group(&candidates.x.0);
            let mut y = load_group(&candidates.y.0);
            iterate(&mut x, &mut y, (&candidates.re.0, &candidates.im.0), iterations);
            store_group(&x, &mut candidates.x);
            store_group(&y, &mut candidates.y);
            !find_escaped_lanes(&x, &y) & ((1 << candidates.len) - 1)
        }

        /// Returns the subset of `lanes` for which the disk around z maps into itself within `proof_iterations`.
        ///
        /// Calls `on_trapped` once for each of these lanes, with the lane's index and the number of iterations that the
        /// disk needed. The names `s` and `m` follow the proof in the module documentation.
        $(#[$features])*
        fn find_trapped_lanes(
            group: &InteriorGroup,
            lanes: u64,
            radius_squared: f64,
            proof_iterations: u32,
            mut on_trapped: impl FnMut(usize, u32),
        ) -> u64 {
            let x0 = load_group(&group.x.0);
            let y0 = load_group(&group.y.0);
            let mut x = x0;
            let mut y = y0;
            let mut s = [splat(radius_squared); GROUP_VECTORS];
            let threshold = splat(0.24 * radius_squared);
            let mut trapped_lanes = 0;
            for iteration in 1..=proof_iterations {
                for i in 0..GROUP_VECTORS {
                    let m = magnitude_squared(x[i], y[i]);
                    let growth = multiply_add(splat(4.01), m, multiply(splat(1030.0), s[i]));
                    s[i] = multiply_add(s[i], growth, splat(interior::ROUNDING_ERROR_BOUND));
                }
                iterate(&mut x, &mut y, (&group.re.0, &group.im.0), 1);
                let mut new_lanes = 0;
                for i in 0..GROUP_VECTORS {
                    let distance_squared = magnitude_squared(subtract(x[i], x0[i]), subtract(y[i], y0[i]));
                    let is_trapped = mask_and(cmp_le(distance_squared, threshold), cmp_le(s[i], threshold));
                    new_lanes |= to_bitmask(is_trapped) << (i * LANES);
                }
                new_lanes &= lanes & !trapped_lanes;
                trapped_lanes |= new_lanes;
                while new_lanes != 0 {
                    on_trapped(new_lanes.trailing_zeros() as usize, iteration);
                    new_lanes &= new_lanes - 1;
                }
                if trapped_lanes == lanes {
                    break;
                }
            }
            trapped_lanes
        }

        /// Queues an interior pixel from the main loop for a period search, so that its neighbors become candidates.
        ///
        /// The search runs once a group is full, and backs off exponentially while it finds no periods.
        $(#[$features])*
        fn queue_period_search<P: Painter>(state: &mut LoopState<'_, '_, P>, z: (f64, f64), pixel: PendingPixel) {
            if state.interior.stages.is_empty() || !state.interior.period_search_queue.push(z, pixel, 0.0) {
                return;
            }
            let group = std::mem::replace(&mut state.interior.period_search_queue, empty_interior_group());
            if state.interior.searches_to_skip > 0 {
                state.interior.searches_to_skip -= 1;
                return;
            }
            let feed = &mut state.feed;
            let max_period = interior::max_search_period(state.max_iterations as u32);
            let all_lanes = (1u64 << GROUP_LANES) - 1;
            // An even stage number selects the smaller of the two disks.
            let radius_squared = interior::disk_radius_squared(2);
            let trapped_lanes = find_trapped_lanes(&group, all_lanes, radius_squared, max_period, |lane, period| {
                feed.set_column_period(group.index.0[lane].to_bits(), period);
            });
            let backoff = if trapped_lanes == 0 { (2 * state.interior.backoff).clamp(1, 64) } else { 0 };
            state.interior.searches_to_skip = backoff;
            state.interior.backoff = backoff;
        }
    };
}
