//! Vector operations for NEON, with two `f64` lanes. Every aarch64 CPU supports NEON.

use std::arch::aarch64::{
    float64x2_t, uint64x2_t, vaddq_f64, vandq_u64, vbslq_f64, vceqq_f64, vcleq_f64, vcltq_f64, vcombine_u64,
    vcreate_u64, vdupq_n_f64, vdupq_n_u64, vextq_f64, vfmaq_f64, vfmsq_f64, vgetq_lane_u64, vld1q_f64, vminvq_f64,
    vmulq_f64, vst1q_f64, vsubq_f64,
};

// These macros expand to the Mandelbrot loops, which call the operations below. The numeric argument is the number of
// vectors that the perturbation loop iterates together.
define_main_loop!(#[target_feature(enable = "neon")]);
define_exact_count!(#[target_feature(enable = "neon")]);
define_interior_detection!(#[target_feature(enable = "neon")]);
define_lockstep_phase!(#[target_feature(enable = "neon")]);
define_periodicity_check!(#[target_feature(enable = "neon")]);
define_perturbation_loop!(4, #[target_feature(enable = "neon")]);
define_iterate!(#[target_feature(enable = "neon")]);

/// Number of `f64` lanes in a vector.
const LANES: usize = 2;

/// Number of vectors that the main loop iterates together. This is enough to hide the latency of an iteration of z <-
/// z² + c, while z and c of all vectors still fit in the 32 registers.
const GROUP_VECTORS: usize = 6;

type Vector = float64x2_t;
type Mask = uint64x2_t;

#[inline]
#[target_feature(enable = "neon")]
fn splat(value: f64) -> Vector {
    vdupq_n_f64(value)
}

#[inline]
#[target_feature(enable = "neon")]
fn add(a: Vector, b: Vector) -> Vector {
    vaddq_f64(a, b)
}

#[inline]
#[target_feature(enable = "neon")]
fn subtract(a: Vector, b: Vector) -> Vector {
    vsubq_f64(a, b)
}

#[inline]
#[target_feature(enable = "neon")]
fn multiply(a: Vector, b: Vector) -> Vector {
    vmulq_f64(a, b)
}

/// Returns a·b + c with a single rounding (FMA).
#[inline]
#[target_feature(enable = "neon")]
fn multiply_add(a: Vector, b: Vector, c: Vector) -> Vector {
    vfmaq_f64(c, a, b)
}

/// Returns c − a·b with a single rounding (FMA).
#[inline]
#[target_feature(enable = "neon")]
fn subtract_product(c: Vector, a: Vector, b: Vector) -> Vector {
    vfmsq_f64(c, a, b)
}

/// Returns the minimum in each lane, or `b` if either value is NaN.
#[inline]
#[target_feature(enable = "neon")]
fn min(a: Vector, b: Vector) -> Vector {
    vbslq_f64(vcltq_f64(a, b), a, b)
}

/// Returns the minimum over all lanes.
#[inline]
#[target_feature(enable = "neon")]
fn reduce_min(a: Vector) -> f64 {
    vminvq_f64(a)
}

#[inline]
#[target_feature(enable = "neon")]
fn cmp_eq(a: Vector, b: Vector) -> Mask {
    vceqq_f64(a, b)
}

/// Compares `a <= b` in each lane. A lane with NaN compares false.
#[inline]
#[target_feature(enable = "neon")]
fn cmp_le(a: Vector, b: Vector) -> Mask {
    vcleq_f64(a, b)
}

/// Returns a bitmask of the lanes that are greater than `threshold` or NaN.
#[inline]
#[target_feature(enable = "neon")]
fn bitmask_gt(a: Vector, threshold: f64) -> u64 {
    to_bitmask(cmp_le(a, splat(threshold))) ^ ALL_LANES
}

#[inline]
#[target_feature(enable = "neon")]
fn mask_and(a: Mask, b: Mask) -> Mask {
    vandq_u64(a, b)
}

/// Converts a mask to an integer with one bit per lane.
#[inline]
#[target_feature(enable = "neon")]
fn to_bitmask(mask: Mask) -> u64 {
    vgetq_lane_u64::<0>(mask) & 1 | vgetq_lane_u64::<1>(mask) & 2
}

/// Converts an integer with one bit per lane to a mask.
#[inline]
#[target_feature(enable = "neon")]
fn from_bitmask(bitmask: u64) -> Mask {
    let lane = |index: u64| vcreate_u64((bitmask >> index & 1).wrapping_neg());
    vcombine_u64(lane(0), lane(1))
}

/// Takes each lane from `if_true` where `mask` is set, and from `if_false` elsewhere.
#[inline]
#[target_feature(enable = "neon")]
fn select(mask: Mask, if_true: Vector, if_false: Vector) -> Vector {
    vbslq_f64(mask, if_true, if_false)
}

/// Moves the lanes selected by the bitmask `lanes` to the front. The remaining lanes are unspecified.
#[inline]
#[target_feature(enable = "neon")]
fn compress(lanes: u64, vector: Vector) -> Vector {
    // A swap is needed only if lane 1 is selected and lane 0 is not.
    select(vdupq_n_u64(u64::from(lanes == 2).wrapping_neg()), vextq_f64::<1>(vector, vector), vector)
}

/// Moves the leading lanes to the positions selected by the bitmask `lanes`. The other lanes are unspecified.
#[inline]
#[target_feature(enable = "neon")]
fn expand(lanes: u64, vector: Vector) -> Vector {
    // With two lanes, expanding and compressing are the same permutation.
    compress(lanes, vector)
}

#[inline]
#[target_feature(enable = "neon")]
fn load(src: &[f64], offset: usize) -> Vector {
    let lanes = &src[offset..offset + LANES];
    #[expect(unsafe_code, reason = "a vector load takes a pointer")]
    // SAFETY: `lanes` has exactly `LANES` elements.
    unsafe {
        vld1q_f64(lanes.as_ptr())
    }
}

#[inline]
#[target_feature(enable = "neon")]
fn store(vector: Vector, dst: &mut [f64], offset: usize) {
    let lanes = &mut dst[offset..offset + LANES];
    #[expect(unsafe_code, reason = "a vector store takes a pointer")]
    // SAFETY: `lanes` has exactly `LANES` elements.
    unsafe {
        vst1q_f64(lanes.as_mut_ptr(), vector);
    }
}

/// Identical to `select`. Only AVX2 needs a separate implementation.
#[inline]
#[target_feature(enable = "neon")]
fn bitwise_select(mask: Mask, if_true: Vector, if_false: Vector) -> Vector {
    select(mask, if_true, if_false)
}
