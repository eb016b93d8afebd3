//! Portable vector operations, implemented with arrays.
//!
//! They are the fallback for x86-64 CPUs without FMA and for architectures that have no SIMD implementation.

// These macros expand to the Mandelbrot loops, which call the operations below. The numeric argument is the number of
// vectors that the perturbation loop iterates together.
define_main_loop!();
define_exact_count!();
define_interior_detection!();
define_lockstep_phase!();
define_periodicity_check!();
define_iterate!();
define_perturbation_loop!(2,);

/// Number of `f64` lanes in a vector.
const LANES: usize = 4;

/// Number of vectors that the main loop iterates together.
const GROUP_VECTORS: usize = 2;

type Vector = [f64; LANES];
type Mask = [bool; LANES];

#[inline(always)]
fn splat(value: f64) -> Vector {
    [value; LANES]
}

#[inline(always)]
fn add(a: Vector, b: Vector) -> Vector {
    std::array::from_fn(|lane| a[lane] + b[lane])
}

#[inline(always)]
fn subtract(a: Vector, b: Vector) -> Vector {
    std::array::from_fn(|lane| a[lane] - b[lane])
}

#[inline(always)]
fn multiply(a: Vector, b: Vector) -> Vector {
    std::array::from_fn(|lane| a[lane] * b[lane])
}

/// Returns a·b + c with a single rounding (FMA).
#[inline(always)]
fn multiply_add(a: Vector, b: Vector, c: Vector) -> Vector {
    std::array::from_fn(|lane| a[lane].mul_add(b[lane], c[lane]))
}

/// Returns c − a·b with a single rounding (FMA).
#[inline(always)]
fn subtract_product(c: Vector, a: Vector, b: Vector) -> Vector {
    std::array::from_fn(|lane| (-a[lane]).mul_add(b[lane], c[lane]))
}

#[inline(always)]
fn min(a: Vector, b: Vector) -> Vector {
    std::array::from_fn(|lane| if a[lane] < b[lane] { a[lane] } else { b[lane] })
}

/// Returns the minimum over all lanes.
#[inline(always)]
fn reduce_min(a: Vector) -> f64 {
    a.into_iter().fold(a[0], |acc, value| if value < acc { value } else { acc })
}

#[inline(always)]
fn cmp_eq(a: Vector, b: Vector) -> Mask {
    std::array::from_fn(|lane| a[lane] == b[lane])
}

/// Compares `a <= b` in each lane. A lane with NaN compares false.
#[inline(always)]
fn cmp_le(a: Vector, b: Vector) -> Mask {
    std::array::from_fn(|lane| a[lane] <= b[lane])
}

/// Returns a bitmask of the lanes that are greater than `threshold` or NaN.
#[inline(always)]
fn bitmask_gt(a: Vector, threshold: f64) -> u64 {
    to_bitmask(cmp_le(a, splat(threshold)).map(|lane| !lane))
}

#[inline(always)]
fn mask_and(a: Mask, b: Mask) -> Mask {
    std::array::from_fn(|lane| a[lane] & b[lane])
}

/// Converts a mask to an integer with one bit per lane.
#[inline(always)]
fn to_bitmask(mask: Mask) -> u64 {
    mask.iter().rev().fold(0, |bitmask, &lane| bitmask << 1 | u64::from(lane))
}

/// Converts an integer with one bit per lane to a mask.
#[inline(always)]
fn from_bitmask(bitmask: u64) -> Mask {
    std::array::from_fn(|lane| bitmask >> lane & 1 == 1)
}

/// Takes each lane from `if_true` where `mask` is set, and from `if_false` elsewhere.
#[inline(always)]
fn select(mask: Mask, if_true: Vector, if_false: Vector) -> Vector {
    std::array::from_fn(|lane| if mask[lane] { if_true[lane] } else { if_false[lane] })
}

/// Moves the lanes selected by the bitmask `lanes` to the front. The remaining lanes are unspecified.
#[inline(always)]
fn compress(lanes: u64, vector: Vector) -> Vector {
    let mut result = vector;
    let mut packed_lane = 0;
    for (lane, value) in vector.into_iter().enumerate() {
        result[packed_lane] = value;
        packed_lane += (lanes >> lane & 1) as usize;
    }
    result
}

/// Moves the leading lanes to the positions selected by the bitmask `lanes`. The other lanes are unspecified.
#[inline(always)]
fn expand(lanes: u64, vector: Vector) -> Vector {
    std::array::from_fn(|lane| vector[(lanes & ((1 << lane) - 1)).count_ones() as usize])
}

#[inline(always)]
fn load(src: &[f64], offset: usize) -> Vector {
    std::array::from_fn(|lane| src[offset + lane])
}

#[inline(always)]
fn store(vector: Vector, dst: &mut [f64], offset: usize) {
    dst[offset..offset + LANES].copy_from_slice(&vector);
}

/// Identical to `select`. Only AVX2 needs a separate implementation.
#[inline(always)]
fn bitwise_select(mask: Mask, if_true: Vector, if_false: Vector) -> Vector {
    select(mask, if_true, if_false)
}
