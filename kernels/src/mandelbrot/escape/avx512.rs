//! Vector operations for AVX-512F, with eight `f64` lanes and dedicated mask registers.

use std::arch::asm;
use std::arch::x86_64::{
    __m512d, __mmask8, _CMP_EQ_OQ, _CMP_LE_OQ, _CMP_NLE_UQ, _mm512_add_pd, _mm512_cmp_pd_mask, _mm512_fmadd_pd,
    _mm512_fnmadd_pd, _mm512_loadu_pd, _mm512_mask_blend_pd, _mm512_maskz_compress_pd, _mm512_maskz_expand_pd,
    _mm512_min_pd, _mm512_mul_pd, _mm512_reduce_min_pd, _mm512_set1_pd, _mm512_storeu_pd, _mm512_sub_pd,
};

// These macros expand to the Mandelbrot loops, which call the operations below. The numeric argument is the number of
// vectors that the perturbation loop iterates together.
define_main_loop!(#[target_feature(enable = "avx512f,avx2,fma,bmi1,bmi2,popcnt")]);
define_exact_count!(#[target_feature(enable = "avx512f,avx2,fma,bmi1,bmi2,popcnt")]);
define_interior_detection!(#[target_feature(enable = "avx512f,avx2,fma,bmi1,bmi2,popcnt")]);
define_lockstep_phase!(#[target_feature(enable = "avx512f,avx2,fma,bmi1,bmi2,popcnt")]);
define_periodicity_check!(#[target_feature(enable = "avx512f,avx2,fma,bmi1,bmi2,popcnt")]);
define_perturbation_loop!(3, #[target_feature(enable = "avx512f,avx2,fma,bmi1,bmi2,popcnt")]);

/// Number of `f64` lanes in a vector.
const LANES: usize = 8;

/// Number of vectors that the main loop iterates together, which is enough to hide the latency of an iteration. Each
/// vector uses three of the 32 registers to iterate z, and c is read from memory.
const GROUP_VECTORS: usize = 7;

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

/// Returns a·b + c with a single rounding (FMA).
#[inline]
#[target_feature(enable = "avx512f,avx2,fma,bmi1,bmi2,popcnt")]
fn multiply_add(a: Vector, b: Vector, c: Vector) -> Vector {
    _mm512_fmadd_pd(a, b, c)
}

/// Returns c − a·b with a single rounding (FMA).
#[inline]
#[target_feature(enable = "avx512f,avx2,fma,bmi1,bmi2,popcnt")]
fn subtract_product(c: Vector, a: Vector, b: Vector) -> Vector {
    _mm512_fnmadd_pd(a, b, c)
}

#[inline]
#[target_feature(enable = "avx512f,avx2,fma,bmi1,bmi2,popcnt")]
fn min(a: Vector, b: Vector) -> Vector {
    _mm512_min_pd(a, b)
}

/// Returns the minimum over all lanes.
#[inline]
#[target_feature(enable = "avx512f,avx2,fma,bmi1,bmi2,popcnt")]
fn reduce_min(a: Vector) -> f64 {
    _mm512_reduce_min_pd(a)
}

#[inline]
#[target_feature(enable = "avx512f,avx2,fma,bmi1,bmi2,popcnt")]
fn cmp_eq(a: Vector, b: Vector) -> Mask {
    _mm512_cmp_pd_mask::<_CMP_EQ_OQ>(a, b)
}

/// Compares `a <= b` in each lane. A lane with NaN compares false.
#[inline]
#[target_feature(enable = "avx512f,avx2,fma,bmi1,bmi2,popcnt")]
fn cmp_le(a: Vector, b: Vector) -> Mask {
    _mm512_cmp_pd_mask::<_CMP_LE_OQ>(a, b)
}

/// Returns a bitmask of the lanes that are greater than `threshold` or NaN.
#[inline]
#[target_feature(enable = "avx512f,avx2,fma,bmi1,bmi2,popcnt")]
fn bitmask_gt(a: Vector, threshold: f64) -> u64 {
    to_bitmask(_mm512_cmp_pd_mask::<_CMP_NLE_UQ>(a, splat(threshold)))
}

#[inline]
#[target_feature(enable = "avx512f,avx2,fma,bmi1,bmi2,popcnt")]
fn mask_and(a: Mask, b: Mask) -> Mask {
    a & b
}

/// Converts a mask to an integer with one bit per lane.
#[inline]
#[target_feature(enable = "avx512f,avx2,fma,bmi1,bmi2,popcnt")]
fn to_bitmask(mask: Mask) -> u64 {
    u64::from(mask)
}

/// Converts an integer with one bit per lane to a mask.
#[inline]
#[target_feature(enable = "avx512f,avx2,fma,bmi1,bmi2,popcnt")]
fn from_bitmask(bitmask: u64) -> Mask {
    bitmask as Mask
}

/// Takes each lane from `if_true` where `mask` is set, and from `if_false` elsewhere.
#[inline]
#[target_feature(enable = "avx512f,avx2,fma,bmi1,bmi2,popcnt")]
fn select(mask: Mask, if_true: Vector, if_false: Vector) -> Vector {
    _mm512_mask_blend_pd(mask, if_false, if_true)
}

/// Moves the lanes selected by the bitmask `lanes` to the front. The remaining lanes are unspecified.
#[inline]
#[target_feature(enable = "avx512f,avx2,fma,bmi1,bmi2,popcnt")]
fn compress(lanes: u64, vector: Vector) -> Vector {
    _mm512_maskz_compress_pd(from_bitmask(lanes), vector)
}

/// Moves the leading lanes to the positions selected by the bitmask `lanes`. The other lanes are unspecified.
#[inline]
#[target_feature(enable = "avx512f,avx2,fma,bmi1,bmi2,popcnt")]
fn expand(lanes: u64, vector: Vector) -> Vector {
    _mm512_maskz_expand_pd(from_bitmask(lanes), vector)
}

#[inline]
#[target_feature(enable = "avx512f,avx2,fma,bmi1,bmi2,popcnt")]
fn load(src: &[f64], offset: usize) -> Vector {
    let lanes = &src[offset..offset + LANES];
    #[expect(unsafe_code, reason = "a vector load takes a pointer")]
    // SAFETY: `lanes` has exactly `LANES` elements.
    unsafe {
        _mm512_loadu_pd(lanes.as_ptr())
    }
}

#[inline]
#[target_feature(enable = "avx512f,avx2,fma,bmi1,bmi2,popcnt")]
fn store(vector: Vector, dst: &mut [f64], offset: usize) {
    let lanes = &mut dst[offset..offset + LANES];
    #[expect(unsafe_code, reason = "a vector store takes a pointer")]
    // SAFETY: `lanes` has exactly `LANES` elements.
    unsafe {
        _mm512_storeu_pd(lanes.as_mut_ptr(), vector);
    }
}

/// Identical to `select`. Only AVX2 needs a separate implementation.
#[inline]
#[target_feature(enable = "avx512f,avx2,fma,bmi1,bmi2,popcnt")]
fn bitwise_select(mask: Mask, if_true: Vector, if_false: Vector) -> Vector {
    select(mask, if_true, if_false)
}

/// Emits the assembly for one iteration of one vector. The arguments are the registers for x, y and the next y, and the
/// vector's byte offset in `re` and `im`. The old y register is clobbered.
#[rustfmt::skip]
macro_rules! step {
    ($x:literal, $y:literal, $next:literal, $offset:literal) => {
        concat!(
            "vaddpd {", $next, "}, {", $x, "}, {", $x, "}\n",
            "vfmadd213pd {", $next, "}, {", $y, "}, zmmword ptr [{im} + ", $offset, "]\n",
            "vfnmadd213pd {", $y, "}, {", $y, "}, zmmword ptr [{re} + ", $offset, "]\n",
            "vfmadd213pd {", $x, "}, {", $x, "}, {", $y, "}\n",
        )
    };
}

/// Iterates z <- z² + c on every lane, without escape checks, where z = (x, y) and c = (re, im).
///
/// This is written in assembly so that the registers for y and the next y can swap roles in each iteration. A pair of
/// iterations then needs no register moves, whereas the compiler emits 15 moves per 20 arithmetic instructions.
#[inline]
#[target_feature(enable = "avx512f,avx2,fma,bmi1,bmi2,popcnt")]
fn iterate(
    x: &mut GroupVectors,
    y: &mut GroupVectors,
    (re, im): (&[f64; GROUP_LANES], &[f64; GROUP_LANES]),
    iterations: u32,
) {
    // The assembly runs pairs of iterations, so an odd iteration is run separately.
    if !iterations.is_multiple_of(2) {
        for i in 0..GROUP_VECTORS {
            let old_x = x[i];
            let old_y = y[i];
            let offset = i * LANES;
            x[i] = multiply_add(old_x, old_x, subtract_product(load(re, offset), old_y, old_y));
            y[i] = multiply_add(add(old_x, old_x), old_y, load(im, offset));
        }
    }
    if iterations < 2 {
        return;
    }
    let [x0, x1, x2, x3, x4, x5, x6] = x;
    let [y0, y1, y2, y3, y4, y5, y6] = y;
    // The scratch registers need real variables. rustc gives a discarded output (`_`) a scalar type, which makes LLVM
    // run out of registers at opt-level 0.
    let [t0, t1, t2, t3, t4, t5, t6] = &mut [splat(0.0); GROUP_VECTORS];
    #[expect(unsafe_code, reason = "inline assembly avoids register moves")]
    // SAFETY: the assembly reads seven vectors from each of `re` and `im`, which have that size. It writes only
    // registers.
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
            pairs = inout(reg) iterations / 2 => _,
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
