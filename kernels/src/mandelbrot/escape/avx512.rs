//! AVX-512F: eight points a vector, and masks in registers of their own.

use std::arch::asm;
use std::arch::x86_64::{
    __m512d, __mmask8, _CMP_EQ_OQ, _CMP_LE_OQ, _CMP_NLE_UQ, _mm512_add_pd, _mm512_cmp_pd_mask, _mm512_fmadd_pd,
    _mm512_fnmadd_pd, _mm512_loadu_pd, _mm512_mask_blend_pd, _mm512_maskz_compress_pd, _mm512_maskz_expand_pd,
    _mm512_min_pd, _mm512_mul_pd, _mm512_reduce_min_pd, _mm512_set1_pd, _mm512_storeu_pd, _mm512_sub_pd,
};

engine!(#[target_feature(enable = "avx512f,avx2,fma,bmi1,bmi2,popcnt")]);
finish!(#[target_feature(enable = "avx512f,avx2,fma,bmi1,bmi2,popcnt")]);
trap!(#[target_feature(enable = "avx512f,avx2,fma,bmi1,bmi2,popcnt")]);
early!(#[target_feature(enable = "avx512f,avx2,fma,bmi1,bmi2,popcnt")]);
lanes!(3, #[target_feature(enable = "avx512f,avx2,fma,bmi1,bmi2,popcnt")]);

/// Points of a vector.
const LANES: usize = 8;

/// Vectors of a group: enough to hide the latency of a step. Each has three of the 32 registers; c comes from memory.
const GROUP: usize = 7;

type Vector = __m512d;
type Mask = __mmask8;

#[inline]
#[target_feature(enable = "avx512f,avx2,fma,bmi1,bmi2,popcnt")]
fn splat(value: f64) -> Vector {
    _mm512_set1_pd(value)
}

#[inline]
#[target_feature(enable = "avx512f,avx2,fma,bmi1,bmi2,popcnt")]
fn add(a: Vector, b: Vector) -> Vector {
    _mm512_add_pd(a, b)
}

#[inline]
#[target_feature(enable = "avx512f,avx2,fma,bmi1,bmi2,popcnt")]
fn subtract(a: Vector, b: Vector) -> Vector {
    _mm512_sub_pd(a, b)
}

#[inline]
#[target_feature(enable = "avx512f,avx2,fma,bmi1,bmi2,popcnt")]
fn multiply(a: Vector, b: Vector) -> Vector {
    _mm512_mul_pd(a, b)
}

/// a·b + c, rounded once.
#[inline]
#[target_feature(enable = "avx512f,avx2,fma,bmi1,bmi2,popcnt")]
fn multiply_add(a: Vector, b: Vector, c: Vector) -> Vector {
    _mm512_fmadd_pd(a, b, c)
}

/// c − a·b, rounded once.
#[inline]
#[target_feature(enable = "avx512f,avx2,fma,bmi1,bmi2,popcnt")]
fn subtract_product(c: Vector, a: Vector, b: Vector) -> Vector {
    _mm512_fnmadd_pd(a, b, c)
}

#[inline]
#[target_feature(enable = "avx512f,avx2,fma,bmi1,bmi2,popcnt")]
fn smaller(a: Vector, b: Vector) -> Vector {
    _mm512_min_pd(a, b)
}

/// The smallest of a vector's numbers.
#[inline]
#[target_feature(enable = "avx512f,avx2,fma,bmi1,bmi2,popcnt")]
fn smallest_of(a: Vector) -> f64 {
    _mm512_reduce_min_pd(a)
}

#[inline]
#[target_feature(enable = "avx512f,avx2,fma,bmi1,bmi2,popcnt")]
fn equal(a: Vector, b: Vector) -> Mask {
    _mm512_cmp_pd_mask::<_CMP_EQ_OQ>(a, b)
}

/// a <= b; false for NaN.
#[inline]
#[target_feature(enable = "avx512f,avx2,fma,bmi1,bmi2,popcnt")]
fn at_most(a: Vector, b: Vector) -> Mask {
    _mm512_cmp_pd_mask::<_CMP_LE_OQ>(a, b)
}

/// Returns the lanes beyond `most` as bits; NaN counts as beyond.
#[inline]
#[target_feature(enable = "avx512f,avx2,fma,bmi1,bmi2,popcnt")]
fn bits_beyond(a: Vector, most: f64) -> u64 {
    bits(_mm512_cmp_pd_mask::<_CMP_NLE_UQ>(a, splat(most)))
}

#[inline]
#[target_feature(enable = "avx512f,avx2,fma,bmi1,bmi2,popcnt")]
fn both(a: Mask, b: Mask) -> Mask {
    a & b
}

/// The mask's lanes as bits.
#[inline]
#[target_feature(enable = "avx512f,avx2,fma,bmi1,bmi2,popcnt")]
fn bits(mask: Mask) -> u64 {
    u64::from(mask)
}

/// Returns the mask of the lanes that `bits` names.
#[inline]
#[target_feature(enable = "avx512f,avx2,fma,bmi1,bmi2,popcnt")]
fn mask_of(bits: u64) -> Mask {
    bits as Mask
}

/// `yes` in the mask's lanes, `no` in the others.
#[inline]
#[target_feature(enable = "avx512f,avx2,fma,bmi1,bmi2,popcnt")]
fn select(mask: Mask, yes: Vector, no: Vector) -> Vector {
    _mm512_mask_blend_pd(mask, no, yes)
}

/// Puts the lanes that `lanes` names first. The lanes after them have no meaning.
#[inline]
#[target_feature(enable = "avx512f,avx2,fma,bmi1,bmi2,popcnt")]
fn packed(lanes: u64, vector: Vector) -> Vector {
    _mm512_maskz_compress_pd(mask_of(lanes), vector)
}

/// Puts the first lanes where `lanes` names some. The other lanes have no meaning.
#[inline]
#[target_feature(enable = "avx512f,avx2,fma,bmi1,bmi2,popcnt")]
fn spread(lanes: u64, vector: Vector) -> Vector {
    _mm512_maskz_expand_pd(mask_of(lanes), vector)
}

#[inline]
#[target_feature(enable = "avx512f,avx2,fma,bmi1,bmi2,popcnt")]
fn load(from: &[f64], at: usize) -> Vector {
    let lanes = &from[at..at + LANES];
    #[expect(unsafe_code, reason = "a vector load takes a pointer")]
    // SAFETY: the slice has a vector's length.
    unsafe {
        _mm512_loadu_pd(lanes.as_ptr())
    }
}

#[inline]
#[target_feature(enable = "avx512f,avx2,fma,bmi1,bmi2,popcnt")]
fn store(vector: Vector, to: &mut [f64], at: usize) {
    let lanes = &mut to[at..at + LANES];
    #[expect(unsafe_code, reason = "a vector store takes a pointer")]
    // SAFETY: the slice has a vector's length.
    unsafe {
        _mm512_storeu_pd(lanes.as_mut_ptr(), vector);
    }
}

/// Does the same as `select`.
#[inline]
#[target_feature(enable = "avx512f,avx2,fma,bmi1,bmi2,popcnt")]
fn merge(mask: Mask, yes: Vector, no: Vector) -> Vector {
    select(mask, yes, no)
}

/// One step of a vector. Takes its x and y, a register for its next y, and the place of its c. The register of y is free then.
#[rustfmt::skip]
macro_rules! step {
    ($x:literal, $y:literal, $next:literal, $at:literal) => {
        concat!(
            "vaddpd {", $next, "}, {", $x, "}, {", $x, "}\n",
            "vfmadd213pd {", $next, "}, {", $y, "}, zmmword ptr [{im} + ", $at, "]\n",
            "vfnmadd213pd {", $y, "}, {", $y, "}, zmmword ptr [{re} + ", $at, "]\n",
            "vfmadd213pd {", $x, "}, {", $x, "}, {", $y, "}\n",
        )
    };
}

/// Makes that many steps of every lane.
///
/// In assembly because y and the register for the next one change places with each step: two steps need no move between
/// registers, where a compiler makes fifteen for twenty operations.
#[inline]
#[target_feature(enable = "avx512f,avx2,fma,bmi1,bmi2,popcnt")]
fn iterate(x: &mut Vectors, y: &mut Vectors, (re, im): (&[f64; GROUP_LANES], &[f64; GROUP_LANES]), steps: u32) {
    if !steps.is_multiple_of(2) {
        for vector in 0..GROUP {
            let a = x[vector];
            let b = y[vector];
            let at = vector * LANES;
            x[vector] = multiply_add(a, a, subtract_product(load(re, at), b, b));
            y[vector] = multiply_add(add(a, a), b, load(im, at));
        }
    }
    if steps < 2 {
        return;
    }
    let [x0, x1, x2, x3, x4, x5, x6] = x;
    let [y0, y1, y2, y3, y4, y5, y6] = y;
    // rustc types a discarded output (`_`) as a scalar. With those, LLVM runs out of registers here at opt-level 0.
    let [t0, t1, t2, t3, t4, t5, t6] = &mut [splat(0.0); GROUP];
    #[expect(unsafe_code, reason = "the compiler moves values between registers")]
    // SAFETY: reads re and im, which have seven vectors; writes registers only.
    unsafe {
        asm!(
            "2:",
            step!("x0", "y0", "t0", "0"),
            step!("x1", "y1", "t1", "64"),
            step!("x2", "y2", "t2", "128"),
            step!("x3", "y3", "t3", "192"),
            step!("x4", "y4", "t4", "256"),
            step!("x5", "y5", "t5", "320"),
            step!("x6", "y6", "t6", "384"),
            step!("x0", "t0", "y0", "0"),
            step!("x1", "t1", "y1", "64"),
            step!("x2", "t2", "y2", "128"),
            step!("x3", "t3", "y3", "192"),
            step!("x4", "t4", "y4", "256"),
            step!("x5", "t5", "y5", "320"),
            step!("x6", "t6", "y6", "384"),
            "sub {pairs:e}, 1",
            "jnz 2b",
            pairs = inout(reg) steps / 2 => _,
            re = in(reg) re.as_ptr(),
            im = in(reg) im.as_ptr(),
            x0 = inout(zmm_reg) *x0, x1 = inout(zmm_reg) *x1, x2 = inout(zmm_reg) *x2, x3 = inout(zmm_reg) *x3,
            x4 = inout(zmm_reg) *x4, x5 = inout(zmm_reg) *x5, x6 = inout(zmm_reg) *x6,
            y0 = inout(zmm_reg) *y0, y1 = inout(zmm_reg) *y1, y2 = inout(zmm_reg) *y2, y3 = inout(zmm_reg) *y3,
            y4 = inout(zmm_reg) *y4, y5 = inout(zmm_reg) *y5, y6 = inout(zmm_reg) *y6,
            t0 = out(zmm_reg) *t0, t1 = out(zmm_reg) *t1, t2 = out(zmm_reg) *t2, t3 = out(zmm_reg) *t3,
            t4 = out(zmm_reg) *t4, t5 = out(zmm_reg) *t5, t6 = out(zmm_reg) *t6,
            options(pure, readonly, nostack),
        );
    }
}
