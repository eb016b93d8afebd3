//! Follows neighbours of a deep picture together, as a macro that is expanded beside each instruction set's operations. It has no fused
//! operations, since 64-bit numbers are exact enough for distances, and old CPUs take long for those.

macro_rules! neighbours {
    ($(#[$features:meta])*) => {
        use crate::mandelbrot::deep::{self, Deep, End, Leap, Near};

        /// Vectors of neighbours.
        const PARTS: usize = deep::GROUP / LANES;

        /// Follows distances that 64-bit numbers can hold, until something has to be decided.
        $(#[$features])*
        pub(in crate::mandelbrot) fn follow_neighbours(
            deep: &Deep,
            near: &mut Near,
            limit: u32,
            cancel: &Cancel,
        ) -> Result<End, Cancelled> {
            match near.length {
                ..=LANES => follow_parts::<1>(deep, near, limit, cancel),
                _ => follow_parts::<PARTS>(deep, near, limit, cancel),
            }
        }

        /// Follows those of the first `N` vectors.
        $(#[$features])*
        fn follow_parts<const N: usize>(
            deep: &Deep,
            near: &mut Near,
            limit: u32,
            cancel: &Cancel,
        ) -> Result<End, Cancelled> {
            let (points, last, cycle) = deep.points();
            let parts = |lanes: &[f64; deep::GROUP]| -> [Vector; N] { std::array::from_fn(|part| load(lanes, part * LANES)) };
            let (mut x, mut y, re, im) = (parts(&near.x), parts(&near.y), parts(&near.re), parts(&near.im));
            let (mut count, mut point, mut turns) = (near.count, near.point, 0_u32);
            // Where all were when they went back to an earlier point once, and how often they have.
            let (mut saved, mut returns) = ((x, y, point), 0_u32);
            let end = loop {
                let [center_x, center_y] = points[point].map(|part| splat(part));
                let (mut whole_x, mut whole_y, mut magnitude, mut distance) = (x, y, x, y);
                let mut least = splat(0.0);
                for part in 0..N {
                    whole_x[part] = add(x[part], center_x);
                    whole_y[part] = add(y[part], center_y);
                    magnitude[part] = squares(whole_x[part], whole_y[part]);
                    distance[part] = squares(x[part], y[part]);
                    least = smaller(least, subtract(splat(ESCAPE), magnitude[part]));
                    least = smaller(least, subtract(magnitude[part], distance[part]));
                }
                // Below 0 where one has escaped, or is nearer to 0 than to the centre's orbit.
                if bits(at_most(splat(0.0), least)) != EVERY_LANE {
                    let escaped = beyond(&magnitude, &[splat(ESCAPE); N]);
                    if escaped != 0 {
                        break End::Escaped(escaped);
                    }
                }
                if count == limit {
                    break End::Limit;
                }
                let before = point;
                if let (Some(start), true) = (cycle, point == last) {
                    point = start;
                }
                if point == last || bits(at_most(splat(0.0), least)) != EVERY_LANE {
                    // Takes along those that are nearly nearer.
                    let nearer = beyond(&distance.map(|part| multiply(part, splat(deep::NEARLY))), &magnitude);
                    if point != last && nearer != u64::MAX >> (64 - N * LANES) {
                        break End::Parted(nearer);
                    }
                    (x, y, distance, point) = (whole_x, whole_y, magnitude, 0);
                }
                if point < before {
                    if returns > 0 && point == saved.2 && are_equal(&x, &saved.0) && are_equal(&y, &saved.1) {
                        // From here on they go the same way again and again.
                        break End::Limit;
                    }
                    returns += 1;
                    if returns.is_power_of_two() {
                        saved = (x, y, point);
                    }
                }
                let mut leap = None;
                if deep::begins_leaps(point) {
                    let largest = largest_in(&distance);
                    if largest < deep::TINY_SQUARED {
                        break End::Tiny;
                    }
                    leap = deep.leap(point, largest, limit - count);
                }
                if let Some((leap, steps)) = leap {
                    take_leap(leap, (&mut x, &mut y), (&re, &im));
                    count += steps;
                    point += steps as usize;
                } else {
                    take_step(points[point], (&mut x, &mut y), (&re, &im));
                    count += 1;
                    point += 1;
                }
                turns += 1;
                if turns % deep::TURNS_PER_LOOK == 0 && cancel.is_set() {
                    return Err(Cancelled);
                }
            };
            for part in 0..N {
                store(x[part], &mut near.x, part * LANES);
                store(y[part], &mut near.y, part * LANES);
            }
            (near.count, near.point) = (count, point);
            Ok(end)
        }

        /// Makes many steps of all at once.
        #[inline]
        $(#[$features])*
        fn take_leap<const N: usize>(
            leap: &Leap,
            (x, y): (&mut [Vector; N], &mut [Vector; N]),
            (re, im): (&[Vector; N], &[Vector; N]),
        ) {
            let [[a, b], [c, d], [e, f], [g, h]] =
                [leap.a, leap.b, leap.q, leap.s].map(|factor| factor.map(|part| splat(part)));
            for part in 0..N {
                let (w_x, w_y) = (difference(a, x[part], b, y[part]), sum(a, y[part], b, x[part]));
                let (e, f) = (add(e, difference(g, w_x, h, w_y)), add(f, sum(g, w_y, h, w_x)));
                let (bend_x, bend_y) = (difference(e, w_x, f, w_y), sum(e, w_y, f, w_x));
                let (more_x, more_y) = (difference(bend_x, w_x, bend_y, w_y), sum(bend_x, w_y, bend_y, w_x));
                x[part] = add(add(w_x, more_x), difference(c, re[part], d, im[part]));
                y[part] = add(add(w_y, more_y), sum(c, im[part], d, re[part]));
            }
        }

        /// Makes one step of all, from this point of the centre's orbit.
        #[inline]
        $(#[$features])*
        fn take_step<const N: usize>(
            center: [f64; 2],
            (x, y): (&mut [Vector; N], &mut [Vector; N]),
            (re, im): (&[Vector; N], &[Vector; N]),
        ) {
            let [twice_x, twice_y] = center.map(|part| splat(part + part));
            for part in 0..N {
                let (from_x, from_y) = (x[part], y[part]);
                let (a, b) = (add(twice_x, from_x), add(twice_y, from_y));
                x[part] = add(difference(a, from_x, b, from_y), re[part]);
                y[part] = add(sum(a, from_y, b, from_x), im[part]);
            }
        }

        #[inline]
        $(#[$features])*
        fn largest_in<const N: usize>(values: &[Vector; N]) -> f64 {
            let mut largest = values[0];
            for part in &values[1..] {
                largest = larger(largest, *part);
            }
            largest_of(largest)
        }

        /// Returns the lanes in which one number is larger than another, as bits.
        #[inline]
        $(#[$features])*
        fn beyond<const N: usize>(values: &[Vector; N], most: &[Vector; N]) -> u64 {
            let mut lanes = 0;
            for part in 0..N {
                lanes |= (EVERY_LANE & !bits(at_most(values[part], most[part]))) << (part * LANES);
            }
            lanes
        }

        #[inline]
        $(#[$features])*
        fn are_equal<const N: usize>(some: &[Vector; N], others: &[Vector; N]) -> bool {
            let mut lanes = EVERY_LANE;
            for part in 0..N {
                lanes &= bits(equal(some[part], others[part]));
            }
            lanes == EVERY_LANE
        }

        #[inline]
        $(#[$features])*
        fn squares(x: Vector, y: Vector) -> Vector {
            add(multiply(x, x), multiply(y, y))
        }

        /// a·x − b·y
        #[inline]
        $(#[$features])*
        fn difference(a: Vector, x: Vector, b: Vector, y: Vector) -> Vector {
            subtract(multiply(a, x), multiply(b, y))
        }

        /// a·x + b·y
        #[inline]
        $(#[$features])*
        fn sum(a: Vector, x: Vector, b: Vector, y: Vector) -> Vector {
            add(multiply(a, x), multiply(b, y))
        }
    };
}
