//! NEON, which every aarch64 CPU has: two points a vector.

use std::arch::aarch64::{
    float64x2_t, uint64x2_t, vaddq_f64, vandq_u64, vbslq_f64, vceqq_f64, vcleq_f64, vcltq_f64, vcombine_u64,
    vcreate_u64, vdupq_n_f64, vdupq_n_u64, vextq_f64, vfmaq_f64, vfmsq_f64, vgetq_lane_u64, vld1q_f64, vminvq_f64,
    vmulq_f64, vst1q_f64, vsubq_f64,
};

engine!(#[target_feature(enable = "neon")]);
finish!(#[target_feature(enable = "neon")]);
trap!(#[target_feature(enable = "neon")]);
early!(#[target_feature(enable = "neon")]);
lanes!(4, #[target_feature(enable = "neon")]);
iterate!(#[target_feature(enable = "neon")]);

/// Points of a vector.
const LANES: usize = 2;

/// Vectors of a group: enough to hide the latency of a step, and x, y and c of all of them fit into the 32 registers.
const GROUP: usize = 6;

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

/// a·b + c, rounded once.
#[inline]
#[target_feature(enable = "neon")]
fn multiply_add(a: Vector, b: Vector, c: Vector) -> Vector {
    vfmaq_f64(c, a, b)
}

/// c − a·b, rounded once.
#[inline]
#[target_feature(enable = "neon")]
fn subtract_product(c: Vector, a: Vector, b: Vector) -> Vector {
    vfmsq_f64(c, a, b)
}

/// The smaller one; b if one of them is NaN.
#[inline]
#[target_feature(enable = "neon")]
fn smaller(a: Vector, b: Vector) -> Vector {
    vbslq_f64(vcltq_f64(a, b), a, b)
}

/// The smallest of a vector's numbers.
#[inline]
#[target_feature(enable = "neon")]
fn smallest_of(a: Vector) -> f64 {
    vminvq_f64(a)
}

#[inline]
#[target_feature(enable = "neon")]
fn equal(a: Vector, b: Vector) -> Mask {
    vceqq_f64(a, b)
}

/// a <= b; false for NaN.
#[inline]
#[target_feature(enable = "neon")]
fn at_most(a: Vector, b: Vector) -> Mask {
    vcleq_f64(a, b)
}

/// Returns the lanes beyond `most` as bits; NaN counts as beyond.
#[inline]
#[target_feature(enable = "neon")]
fn bits_beyond(a: Vector, most: f64) -> u64 {
    bits(at_most(a, splat(most))) ^ EVERY_LANE
}

#[inline]
#[target_feature(enable = "neon")]
fn both(a: Mask, b: Mask) -> Mask {
    vandq_u64(a, b)
}

/// The mask's lanes as bits.
#[inline]
#[target_feature(enable = "neon")]
fn bits(mask: Mask) -> u64 {
    vgetq_lane_u64::<0>(mask) & 1 | vgetq_lane_u64::<1>(mask) & 2
}

/// Returns the mask of the lanes that `bits` names.
#[inline]
#[target_feature(enable = "neon")]
fn mask_of(bits: u64) -> Mask {
    let lane = |number: u64| vcreate_u64((bits >> number & 1).wrapping_neg());
    vcombine_u64(lane(0), lane(1))
}

/// `yes` in the mask's lanes, `no` in the others.
#[inline]
#[target_feature(enable = "neon")]
fn select(mask: Mask, yes: Vector, no: Vector) -> Vector {
    vbslq_f64(mask, yes, no)
}

/// Puts the lanes that `lanes` names first. The lanes after them have no meaning.
#[inline]
#[target_feature(enable = "neon")]
fn packed(lanes: u64, vector: Vector) -> Vector {
    // Only the second lane alone has to change its place.
    select(vdupq_n_u64(u64::from(lanes == 2).wrapping_neg()), vextq_f64::<1>(vector, vector), vector)
}

/// Puts the first lanes where `lanes` names some. The other lanes have no meaning.
#[inline]
#[target_feature(enable = "neon")]
fn spread(lanes: u64, vector: Vector) -> Vector {
    packed(lanes, vector)
}

#[inline]
#[target_feature(enable = "neon")]
fn load(from: &[f64], at: usize) -> Vector {
    let lanes = &from[at..at + LANES];
    #[expect(unsafe_code, reason = "a vector load takes a pointer")]
    // SAFETY: the slice has a vector's length.
    unsafe {
        vld1q_f64(lanes.as_ptr())
    }
}

#[inline]
#[target_feature(enable = "neon")]
fn store(vector: Vector, to: &mut [f64], at: usize) {
    let lanes = &mut to[at..at + LANES];
    #[expect(unsafe_code, reason = "a vector store takes a pointer")]
    // SAFETY: the slice has a vector's length.
    unsafe {
        vst1q_f64(lanes.as_mut_ptr(), vector);
    }
}

/// Does the same as `select`.
#[inline]
#[target_feature(enable = "neon")]
fn merge(mask: Mask, yes: Vector, no: Vector) -> Vector {
    select(mask, yes, no)
}
