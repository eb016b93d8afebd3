//! The SIMD perturbation loop, as a macro that each instruction set's module expands.
//!
//! Each lane iterates one pixel as a delta from the reference orbit. The lanes that are running share an index into
//! that orbit, but each lane makes two decisions independently:
//!
//! - When to *rebase*: make its full z (reference point plus delta) the new delta, and restart at index 0.
//! - Which bivariate linear approximation (BLA) step to take. A BLA step skips many iterations at once.
//!
//! A lane that gets ahead of the others is *parked*: its state is saved until they catch up. A pixel's result therefore
//! depends neither on the other pixels in its group nor on the group's size, so pixels can be regrouped freely to keep
//! the vectors full.

/// Defines the perturbation loop for groups of `$vectors` vectors. `$features` are the `target_feature` attributes.
macro_rules! define_perturbation_loop {
    ($vectors:literal, $(#[$features:meta])*) => {
        use crate::mandelbrot::deep::{self, BlaStep, PerturbationReference};

        /// Returns the number of pixels that are iterated together.
        $(#[$features])*
        pub(super) fn deep_group_lane_count() -> usize {
            $vectors * LANES
        }

        /// Iterates a group until at least half of its pixels have finished or have a delta that is too small for
        /// `f64`.
        $(#[$features])*
        pub(super) fn iterate_deep_group(
            reference: &PerturbationReference,
            group: &mut deep::DeepPixelGroup,
            max_iterations: u32,
            cancel: &CancelFlag,
        ) -> Result<(), Cancelled> {
            match group.len {
                ..=LANES => iterate_vectors::<1>(reference, group, max_iterations, cancel),
                _ => iterate_vectors::<$vectors>(reference, group, max_iterations, cancel),
            }
        }

        /// One complex number per lane, as real and imaginary parts.
        type ComplexVectors<const N: usize> = ([Vector; N], [Vector; N]);

        /// The saved state of each lane while it is not being iterated.
        #[derive(Clone, Copy)]
        struct ParkedLanes<const N: usize> {
            /// Delta from the reference orbit.
            x: [Vector; N],
            y: [Vector; N],
            orbit_index: [Vector; N],
            /// The reference point plus the delta. Valid only for lanes that `sweep` has advanced as far as it can.
            full_x: [Vector; N],
            full_y: [Vector; N],
        }

        /// Implements `iterate_deep_group` for a group that fits in `N` vectors.
        $(#[$features])*
        fn iterate_vectors<const N: usize>(
            reference: &PerturbationReference,
            group: &mut deep::DeepPixelGroup,
            max_iterations: u32,
            cancel: &CancelFlag,
        ) -> Result<(), Cancelled> {
            let load_all = |lanes: &[f64]| -> [Vector; N] { std::array::from_fn(|i| load(lanes, i * LANES)) };
            let splat_all = |value: f64| [splat(value); N];
            let x = load_all(&group.x);
            let y = load_all(&group.y);
            let orbit_index = load_all(&group.orbit_index);
            let mut state = ParkedLanes { x, y, orbit_index, full_x: x, full_y: y };
            let c = (load_all(&group.re), load_all(&group.im));
            let mut count_offset = load_all(&group.count_offset);
            let (last_index, cycle_start) = reference.last_index_and_cycle_start();
            // The lanes that this call is still iterating.
            let mut live_lanes = u64::MAX >> (64 - group.len);
            // The state when `sweep_count` was last a power of two, for Brent's cycle detection.
            let mut checkpoint = state;
            let mut sweep_count = 0_u32;
            while live_lanes.count_ones() as usize > group.len / 2 {
                sweep(reference, &mut state, &c, (live_lanes, last_index), cancel)?;

                // Drop the lanes that have reached the iteration limit, escaped, or become too small for `f64`.
                let full_norm_squared = norms_squared(&state.full_x, &state.full_y);
                let delta_norm_squared = norms_squared(&state.x, &state.y);
                let count = std::array::from_fn(|i| add(count_offset[i], state.orbit_index[i]));
                group.interior_lanes |= live_lanes & !lanes_gt(&splat_all(f64::from(max_iterations)), &count);
                group.escaped_lanes |=
                    live_lanes & !group.interior_lanes & lanes_gt(&full_norm_squared, &splat_all(BAILOUT_SQUARED));
                live_lanes &= !(group.interior_lanes
                    | group.escaped_lanes
                    | lanes_gt(&splat_all(deep::TINY_THRESHOLD_SQUARED), &delta_norm_squared));

                // Rebase the remaining lanes. If the reference orbit is periodic, a lane that stopped only because it
                // reached the orbit's end keeps its delta and wraps around to the start of the cycle instead.
                let rebased_lanes = if cycle_start.is_some() {
                    live_lanes & lanes_gt(&delta_norm_squared, &full_norm_squared)
                } else {
                    live_lanes
                };
                assign_lanes(&mut state.x, rebased_lanes, &state.full_x);
                assign_lanes(&mut state.y, rebased_lanes, &state.full_y);
                assign_lanes(&mut state.orbit_index, live_lanes, &splat_all(cycle_start.unwrap_or(0) as f64));
                assign_lanes(&mut state.orbit_index, rebased_lanes, &splat_all(0.0));
                count_offset = std::array::from_fn(|i| subtract(count[i], state.orbit_index[i]));

                // A lane that has returned to its checkpoint is in a cycle and never escapes.
                group.interior_lanes |= live_lanes
                    & lanes_eq(&state.x, &checkpoint.x)
                    & lanes_eq(&state.y, &checkpoint.y)
                    & lanes_eq(&state.orbit_index, &checkpoint.orbit_index);
                live_lanes &= !group.interior_lanes;
                sweep_count += 1;
                if sweep_count.is_power_of_two() {
                    checkpoint = state;
                }
            }
            for i in 0..N {
                store(state.x[i], &mut group.x, i * LANES);
                store(state.y[i], &mut group.y, i * LANES);
                store(state.orbit_index[i], &mut group.orbit_index, i * LANES);
                store(count_offset[i], &mut group.count_offset, i * LANES);
            }
            Ok(())
        }

        /// Advances each of the `pending_lanes` along the reference orbit until it escapes, must be rebased, becomes
        /// too small for `f64`, or reaches `last_index`.
        #[inline]
        $(#[$features])*
        fn sweep<const N: usize>(
            reference: &PerturbationReference,
            state: &mut ParkedLanes<N>,
            c: &ComplexVectors<N>,
            (mut pending_lanes, last_index): (u64, usize),
            cancel: &CancelFlag,
        ) -> Result<(), Cancelled> {
            let points = &reference.orbit_points()[..=last_index];
            let splat_all = |value: f64| [splat(value); N];
            while pending_lanes != 0 {
                // Run the lanes that are furthest behind until they catch up with the next parked lane.
                let mut index = min_orbit_index(&state.orbit_index, pending_lanes);
                let mut active_lanes = pending_lanes & lanes_eq(&state.orbit_index, &splat_all(index as f64));
                pending_lanes &= !active_lanes;
                // Limit the inner loop's length, so that the outer loop checks `cancel` regularly.
                let mut end_index =
                    min_orbit_index(&state.orbit_index, pending_lanes).min(index + deep::CANCEL_CHECK_ITERATIONS);
                let mut x = state.x;
                let mut y = state.y;
                while active_lanes != 0 && index < end_index {
                    let [re, im] = points[index].map(|component| splat(component));
                    let full_x = x.map(|x| add(x, re));
                    let full_y = y.map(|y| add(y, im));
                    let full_norm_squared = norms_squared(&full_x, &full_y);
                    let delta_norm_squared = norms_squared(&x, &y);
                    let stopped_lanes = if index == last_index {
                        active_lanes
                    } else {
                        active_lanes & lanes_to_stop(&full_norm_squared, &delta_norm_squared)
                    };
                    if stopped_lanes != 0 {
                        park(state, stopped_lanes, (&x, &y), index);
                        assign_lanes(&mut state.full_x, stopped_lanes, &full_x);
                        assign_lanes(&mut state.full_y, stopped_lanes, &full_y);
                        active_lanes &= !stopped_lanes;
                    }
                    // The steps come shortest first, and longer steps have smaller radii. The lanes that are eligible
                    // for a step are therefore also eligible for the previous one.
                    let mut longest_step = None;
                    for (step, step_len) in reference.bla_steps_at(index) {
                        let eligible_lanes =
                            active_lanes & lanes_gt(&splat_all(step.radius * step.radius), &delta_norm_squared);
                        if eligible_lanes == 0 {
                            break;
                        }
                        if eligible_lanes != active_lanes {
                            // The lanes that cannot take this step take the previous one (or a single iteration if
                            // there is none), and are parked.
                            let (x, y) = match longest_step {
                                Some((step, _)) => apply_bla(step, (x, y), c),
                                None => iterate_delta(points[index], (x, y), c),
                            };
                            let next_index = index + longest_step.map_or(1, |(_, step_len)| step_len);
                            park(state, active_lanes & !eligible_lanes, (&x, &y), next_index);
                            pending_lanes |= active_lanes & !eligible_lanes;
                            end_index = end_index.min(next_index);
                        }
                        longest_step = Some((step, step_len));
                        active_lanes = eligible_lanes;
                    }
                    if let Some((step, step_len)) = longest_step {
                        (x, y) = apply_bla(step, (x, y), c);
                        index += step_len;
                    } else {
                        (x, y) = iterate_delta(points[index], (x, y), c);
                        index += 1;
                    }
                }
                park(state, active_lanes, (&x, &y), index);
                pending_lanes |= active_lanes;
                if cancel.is_set() {
                    return Err(Cancelled);
                }
            }
            Ok(())
        }

        /// Runs one perturbation iteration, z <- (2Z + z)·z + c, where Z is the reference point `point`.
        #[inline]
        $(#[$features])*
        fn iterate_delta<const N: usize>(
            point: [f64; 2],
            (mut x, mut y): ComplexVectors<N>,
            (re, im): &ComplexVectors<N>,
        ) -> ComplexVectors<N> {
            let doubled_point = (splat(point[0] + point[0]), splat(point[1] + point[1]));
            for i in 0..N {
                let factor = (add(doubled_point.0, x[i]), add(doubled_point.1, y[i]));
                (x[i], y[i]) = complex_multiply_add(factor, (x[i], y[i]), (re[i], im[i]));
            }
            (x, y)
        }

        #[inline]
        $(#[$features])*
        fn apply_bla<const N: usize>(
            step: &BlaStep,
            (mut x, mut y): ComplexVectors<N>,
            (re, im): &ComplexVectors<N>,
        ) -> ComplexVectors<N> {
            let splat_complex = |[re, im]: [f64; 2]| (splat(re), splat(im));
            let a = splat_complex(step.a);
            let b = splat_complex(step.b);
            let q = splat_complex(step.q);
            let s = splat_complex(step.s);
            for i in 0..N {
                let w = complex_multiply(a, (x[i], y[i]));
                let linear = complex_multiply_add(b, (re[i], im[i]), w);
                let factor = complex_multiply(complex_multiply_add(s, w, q), w);
                (x[i], y[i]) = complex_multiply_add(factor, w, linear);
            }
            (x, y)
        }

        /// Returns the lanes that have escaped, are closer to 0 than to the reference orbit, or are too small for
        /// `f64`.
        #[inline]
        $(#[$features])*
        fn lanes_to_stop<const N: usize>(full_norm_squared: &[Vector; N], delta_norm_squared: &[Vector; N]) -> u64 {
            let mut running_lanes = 0;
            for i in 0..N {
                let is_bounded = cmp_le(full_norm_squared[i], splat(BAILOUT_SQUARED));
                let can_continue = mask_and(is_bounded, cmp_le(delta_norm_squared[i], full_norm_squared[i]));
                let fits_f64 = cmp_le(splat(deep::TINY_THRESHOLD_SQUARED), delta_norm_squared[i]);
                running_lanes |= to_bitmask(mask_and(can_continue, fits_f64)) << (i * LANES);
            }
            !running_lanes
        }

        /// Saves the delta and orbit index of the selected lanes.
        #[inline]
        $(#[$features])*
        fn park<const N: usize>(
            state: &mut ParkedLanes<N>,
            lanes: u64,
            (x, y): (&[Vector; N], &[Vector; N]),
            orbit_index: usize,
        ) {
            assign_lanes(&mut state.x, lanes, x);
            assign_lanes(&mut state.y, lanes, y);
            assign_lanes(&mut state.orbit_index, lanes, &[splat(orbit_index as f64); N]);
        }

        /// Returns the smallest orbit index of the selected lanes, or `u32::MAX` if `lanes` is empty.
        #[inline]
        $(#[$features])*
        fn min_orbit_index<const N: usize>(orbit_index: &[Vector; N], lanes: u64) -> usize {
            let mut indices = [splat(f64::from(u32::MAX)); N];
            assign_lanes(&mut indices, lanes, orbit_index);
            reduce_min(indices[1..].iter().fold(indices[0], |acc, vector| min(acc, *vector))) as u32 as usize
        }

        /// Copies the selected lanes from `src` to `dst`.
        #[inline]
        $(#[$features])*
        fn assign_lanes<const N: usize>(dst: &mut [Vector; N], lanes: u64, src: &[Vector; N]) {
            for i in 0..N {
                dst[i] = select(from_bitmask(lanes >> (i * LANES) & ALL_LANES), src[i], dst[i]);
            }
        }

        /// Returns a bitmask of the lanes in which `a > b`.
        #[inline]
        $(#[$features])*
        fn lanes_gt<const N: usize>(a: &[Vector; N], b: &[Vector; N]) -> u64 {
            !(0..N).fold(0, |lanes, i| lanes | to_bitmask(cmp_le(a[i], b[i])) << (i * LANES))
        }

        /// Returns a bitmask of the lanes in which `a == b`.
        #[inline]
        $(#[$features])*
        fn lanes_eq<const N: usize>(a: &[Vector; N], b: &[Vector; N]) -> u64 {
            (0..N).fold(0, |lanes, i| lanes | to_bitmask(cmp_eq(a[i], b[i])) << (i * LANES))
        }

        /// Returns x² + y² for each lane.
        #[inline]
        $(#[$features])*
        fn norms_squared<const N: usize>(x: &[Vector; N], y: &[Vector; N]) -> [Vector; N] {
            std::array::from_fn(|i| multiply_add(x[i], x[i], multiply(y[i], y[i])))
        }

        #[inline]
        $(#[$features])*
        fn complex_multiply(a: (Vector, Vector), b: (Vector, Vector)) -> (Vector, Vector) {
            (subtract_product(multiply(a.0, b.0), a.1, b.1), multiply_add(a.1, b.0, multiply(a.0, b.1)))
        }

        /// Returns a·b + c.
        #[inline]
        $(#[$features])*
        fn complex_multiply_add(a: (Vector, Vector), b: (Vector, Vector), c: (Vector, Vector)) -> (Vector, Vector) {
            (
                subtract_product(multiply_add(a.0, b.0, c.0), a.1, b.1),
                multiply_add(a.1, b.0, multiply_add(a.0, b.1, c.1)),
            )
        }
    };
}
