//! The vector loop of perturbation, as a macro that is expanded beside each instruction set's operations.
//!
//! The lanes of a group share a position in the reference orbit, but each lane decides for itself when to rebase and which BLA step
//! to take. A lane that moves ahead of the others is parked until they catch up. A pixel's result therefore depends neither on the
//! other pixels of its group nor on the width of the group, so pixels can be regrouped freely to keep the vectors full.

macro_rules! lanes {
    ($vectors:literal, $(#[$features:meta])*) => {
        use crate::mandelbrot::deep::{self, Bla, Deep};

        /// Number of pixels that are iterated together.
        $(#[$features])*
        pub(super) fn deep_group_width() -> usize {
            $vectors * LANES
        }

        /// Iterates a group until at most half of its pixels are left.
        $(#[$features])*
        pub(super) fn iterate_deep_group(deep: &Deep, group: &mut deep::Group, limit: u32, cancel: &Cancel) -> Result<(), Cancelled> {
            match group.length {
                ..=LANES => iterate_vectors::<1>(deep, group, limit, cancel),
                _ => iterate_vectors::<$vectors>(deep, group, limit, cancel),
            }
        }

        /// The real and imaginary parts of one number per lane.
        type Deltas<const N: usize> = ([Vector; N], [Vector; N]);

        /// The lanes of a group that are not being iterated at the moment.
        #[derive(Clone, Copy)]
        struct Parked<const N: usize> {
            /// Delta from the reference orbit.
            x: [Vector; N],
            y: [Vector; N],
            /// Index into the reference orbit.
            index: [Vector; N],
            /// The reference point plus the delta, for lanes that have stopped.
            sum_x: [Vector; N],
            sum_y: [Vector; N],
        }

        $(#[$features])*
        fn iterate_vectors<const N: usize>(
            deep: &Deep,
            group: &mut deep::Group,
            limit: u32,
            cancel: &Cancel,
        ) -> Result<(), Cancelled> {
            let vectors = |lanes: &[f64]| -> [Vector; N] { std::array::from_fn(|part| load(lanes, part * LANES)) };
            let all = |value: f64| [splat(value); N];
            let (x, y, index) = (vectors(&group.x), vectors(&group.y), vectors(&group.index));
            let mut state = Parked { x, y, index, sum_x: x, sum_y: y };
            let (c, mut base) = ((vectors(&group.re), vectors(&group.im)), vectors(&group.base));
            let (last, cycle) = deep.end();
            let mut live = u64::MAX >> (64 - group.length);
            // Brent's cycle detection: the state after the last power of two of sweeps.
            let (mut saved, mut sweeps) = (state, 0_u32);
            while live.count_ones() as usize > group.length / 2 {
                sweep(deep, &mut state, &c, (live, last), cancel)?;
                let magnitude = squares(&state.sum_x, &state.sum_y);
                let distance = squares(&state.x, &state.y);
                let count = std::array::from_fn(|part| add(base[part], state.index[part]));
                group.inside |= live & !above(&all(f64::from(limit)), &count);
                group.escaped |= live & !group.inside & above(&magnitude, &all(ESCAPE));
                live &= !(group.inside | group.escaped | above(&all(deep::TINY_SQUARED), &distance));
                let rebased = if cycle.is_some() { live & above(&distance, &magnitude) } else { live };
                assign(&mut state.x, rebased, &state.sum_x);
                assign(&mut state.y, rebased, &state.sum_y);
                assign(&mut state.index, live, &all(cycle.unwrap_or(0) as f64));
                assign(&mut state.index, rebased, &all(0.0));
                base = std::array::from_fn(|part| subtract(count[part], state.index[part]));
                group.inside |= live & same(&state.x, &saved.x) & same(&state.y, &saved.y) & same(&state.index, &saved.index);
                live &= !group.inside;
                sweeps += 1;
                if sweeps.is_power_of_two() {
                    saved = state;
                }
            }
            for part in 0..N {
                store(state.x[part], &mut group.x, part * LANES);
                store(state.y[part], &mut group.y, part * LANES);
                store(state.index[part], &mut group.index, part * LANES);
                store(base[part], &mut group.base, part * LANES);
            }
            Ok(())
        }

        /// Advances each of the `waiting` lanes along the reference orbit until it escapes, has to be rebased, becomes too small for f64,
        /// or reaches the index `last`.
        #[inline]
        $(#[$features])*
        fn sweep<const N: usize>(
            deep: &Deep,
            state: &mut Parked<N>,
            c: &Deltas<N>,
            (mut waiting, last): (u64, usize),
            cancel: &Cancel,
        ) -> Result<(), Cancelled> {
            let points = &deep.points()[..=last];
            let all = |value: f64| [splat(value); N];
            while waiting != 0 {
                let mut index = first_index(&state.index, waiting);
                let mut active = waiting & same(&state.index, &all(index as f64));
                waiting &= !active;
                // Returning to the outer loop at intervals lets it check `cancel`.
                let mut until = first_index(&state.index, waiting).min(index + deep::ITERATIONS_PER_CHECK);
                let (mut x, mut y) = (state.x, state.y);
                while active != 0 && index < until {
                    let [re, im] = points[index].map(|part| splat(part));
                    let (sum_x, sum_y) = (x.map(|x| add(x, re)), y.map(|y| add(y, im)));
                    let (magnitude, distance) = (squares(&sum_x, &sum_y), squares(&x, &y));
                    let stopped = if index == last { active } else { active & must_stop(&magnitude, &distance) };
                    if stopped != 0 {
                        park(state, stopped, (&x, &y), index);
                        assign(&mut state.sum_x, stopped, &sum_x);
                        assign(&mut state.sum_y, stopped, &sum_y);
                        active &= !stopped;
                    }
                    // The radii shrink as the steps get longer, so each set of lanes is a subset of the previous one.
                    let mut longest = None;
                    for (bla, length) in deep.blas_from(index) {
                        let within = active & above(&all(bla.radius * bla.radius), &distance);
                        if within == 0 {
                            break;
                        }
                        if within != active {
                            let (x, y) = match longest {
                                Some((bla, _)) => apply_bla(bla, (x, y), c),
                                None => iterate_once(points[index], (x, y), c),
                            };
                            let next = index + longest.map_or(1, |(_, length)| length);
                            park(state, active & !within, (&x, &y), next);
                            (waiting, until) = (waiting | active & !within, until.min(next));
                        }
                        (longest, active) = (Some((bla, length)), within);
                    }
                    if let Some((bla, length)) = longest {
                        (x, y) = apply_bla(bla, (x, y), c);
                        index += length;
                    } else {
                        (x, y) = iterate_once(points[index], (x, y), c);
                        index += 1;
                    }
                }
                park(state, active, (&x, &y), index);
                waiting |= active;
                if cancel.is_set() {
                    return Err(Cancelled);
                }
            }
            Ok(())
        }

        /// Makes one iteration from this point of the reference orbit.
        #[inline]
        $(#[$features])*
        fn iterate_once<const N: usize>(point: [f64; 2], (mut x, mut y): Deltas<N>, (re, im): &Deltas<N>) -> Deltas<N> {
            let twice = (splat(point[0] + point[0]), splat(point[1] + point[1]));
            for part in 0..N {
                let factor = (add(twice.0, x[part]), add(twice.1, y[part]));
                (x[part], y[part]) = complex_multiply_add(factor, (x[part], y[part]), (re[part], im[part]));
            }
            (x, y)
        }

        #[inline]
        $(#[$features])*
        fn apply_bla<const N: usize>(bla: &Bla, (mut x, mut y): Deltas<N>, (re, im): &Deltas<N>) -> Deltas<N> {
            let complex = |[re, im]: [f64; 2]| (splat(re), splat(im));
            let (a, b, q, s) = (complex(bla.a), complex(bla.b), complex(bla.q), complex(bla.s));
            for part in 0..N {
                let w = complex_multiply(a, (x[part], y[part]));
                let linear = complex_multiply_add(b, (re[part], im[part]), w);
                let factor = complex_multiply(complex_multiply_add(s, w, q), w);
                (x[part], y[part]) = complex_multiply_add(factor, w, linear);
            }
            (x, y)
        }

        /// Returns the lanes that have escaped, are closer to 0 than to the reference orbit, or are too small for f64.
        #[inline]
        $(#[$features])*
        fn must_stop<const N: usize>(magnitude: &[Vector; N], distance: &[Vector; N]) -> u64 {
            let mut fine = 0;
            for part in 0..N {
                let bounded = both(at_most(magnitude[part], splat(ESCAPE)), at_most(distance[part], magnitude[part]));
                fine |= bits(both(bounded, at_most(splat(deep::TINY_SQUARED), distance[part]))) << (part * LANES);
            }
            !fine
        }

        #[inline]
        $(#[$features])*
        fn park<const N: usize>(state: &mut Parked<N>, lanes: u64, (x, y): (&[Vector; N], &[Vector; N]), index: usize) {
            assign(&mut state.x, lanes, x);
            assign(&mut state.y, lanes, y);
            assign(&mut state.index, lanes, &[splat(index as f64); N]);
        }

        /// Returns the smallest index among some lanes, or `u32::MAX` if there are none.
        #[inline]
        $(#[$features])*
        fn first_index<const N: usize>(index: &[Vector; N], lanes: u64) -> usize {
            let mut chosen = [splat(f64::from(u32::MAX)); N];
            assign(&mut chosen, lanes, index);
            smallest_of(chosen[1..].iter().fold(chosen[0], |least, part| smaller(least, *part))) as u32 as usize
        }

        /// Overwrites some lanes.
        #[inline]
        $(#[$features])*
        fn assign<const N: usize>(to: &mut [Vector; N], lanes: u64, from: &[Vector; N]) {
            for part in 0..N {
                to[part] = select(mask_of(lanes >> (part * LANES) & EVERY_LANE), from[part], to[part]);
            }
        }

        /// Returns the lanes in which `a` > `b`.
        #[inline]
        $(#[$features])*
        fn above<const N: usize>(a: &[Vector; N], b: &[Vector; N]) -> u64 {
            !(0..N).fold(0, |lanes, part| lanes | bits(at_most(a[part], b[part])) << (part * LANES))
        }

        /// Returns the lanes in which `a` = `b`.
        #[inline]
        $(#[$features])*
        fn same<const N: usize>(a: &[Vector; N], b: &[Vector; N]) -> u64 {
            (0..N).fold(0, |lanes, part| lanes | bits(equal(a[part], b[part])) << (part * LANES))
        }

        /// x² + y²
        #[inline]
        $(#[$features])*
        fn squares<const N: usize>(x: &[Vector; N], y: &[Vector; N]) -> [Vector; N] {
            std::array::from_fn(|part| multiply_add(x[part], x[part], multiply(y[part], y[part])))
        }

        #[inline]
        $(#[$features])*
        fn complex_multiply(a: (Vector, Vector), b: (Vector, Vector)) -> (Vector, Vector) {
            (subtract_product(multiply(a.0, b.0), a.1, b.1), multiply_add(a.1, b.0, multiply(a.0, b.1)))
        }

        /// a·b + c
        #[inline]
        $(#[$features])*
        fn complex_multiply_add(a: (Vector, Vector), b: (Vector, Vector), c: (Vector, Vector)) -> (Vector, Vector) {
            (subtract_product(multiply_add(a.0, b.0, c.0), a.1, b.1), multiply_add(a.1, b.0, multiply_add(a.0, b.1, c.1)))
        }
    };
}
