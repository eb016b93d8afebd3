//! Vector operations for AVX2 with FMA, with four `f64` lanes.

use std::arch::asm;
use std::arch::x86_64::{
    __m256d, _CMP_EQ_OQ, _CMP_LE_OQ, _mm_cvtsd_f64, _mm_min_pd, _mm_min_sd, _mm_unpackhi_pd, _mm256_add_pd,
    _mm256_and_pd, _mm256_andnot_pd, _mm256_blendv_pd, _mm256_castpd_ps, _mm256_castpd256_pd128, _mm256_castps_pd,
    _mm256_cmp_pd, _mm256_extractf128_pd, _mm256_fmadd_pd, _mm256_fnmadd_pd, _mm256_loadu_pd, _mm256_loadu_si256,
    _mm256_min_pd, _mm256_movemask_pd, _mm256_mul_pd, _mm256_or_pd, _mm256_permutevar8x32_ps, _mm256_set1_pd,
    _mm256_storeu_pd, _mm256_sub_pd,
};

// These macros expand to the Mandelbrot loops, which call the operations below. The numeric argument is the number of
// vectors that the perturbation loop iterates together.
define_main_loop!(#[target_feature(enable = "avx2,fma,bmi1,bmi2,popcnt")]);
define_exact_count!(#[target_feature(enable = "avx2,fma,bmi1,bmi2,popcnt")]);
define_interior_detection!(#[target_feature(enable = "avx2,fma,bmi1,bmi2,popcnt")]);
define_lockstep_phase!(#[target_feature(enable = "avx2,fma,bmi1,bmi2,popcnt")]);
define_periodicity_check!(#[target_feature(enable = "avx2,fma,bmi1,bmi2,popcnt")]);
define_perturbation_loop!(3, #[target_feature(enable = "avx2,fma,bmi1,bmi2,popcnt")]);

/// Number of `f64` lanes in a vector.
const LANES: usize = 4;

/// Number of vectors that the main loop iterates together, which is enough to hide the latency of an iteration. Only z
/// stays in registers, and c is read from memory.
const GROUP_VECTORS: usize = 6;

type Vector = __m256d;
/// One condition per lane: all ones for true, and all zeros for false.
type Mask = __m256d;

/// The [`Mask`] for each integer bitmask, which has one bit per lane.
///
/// A lookup table hides the mask from the optimizer. Otherwise, a blend followed by a store would become a masked
/// store, which takes dozens of cycles on some CPUs.
static MASK_TABLE: [[f64; LANES]; 1 << LANES] = build_mask_table();

const fn build_mask_table() -> [[f64; LANES]; 1 << LANES] {
    let mut masks = [[0.0; LANES]; 1 << LANES];
    let mut i = 0;
    while i < LANES << LANES {
        let bitmask = i / LANES;
        let lane = i % LANES;
        if bitmask >> lane & 1 == 1 {
            masks[bitmask][lane] = f64::from_bits(u64::MAX);
        }
        i += 1;
    }
    masks
}

#[inline]
#[target_feature(enable = "avx2,fma,bmi1,bmi2,popcnt")]
fn splat(value: f64) -> Vector {
    _mm256_set1_pd(value)
}

#[inline]
#[target_feature(enable = "avx2,fma,bmi1,bmi2,popcnt")]
fn add(a: Vector, b: Vector) -> Vector {
    _mm256_add_pd(a, b)
}

#[inline]
#[target_feature(enable = "avx2,fma,bmi1,bmi2,popcnt")]
fn subtract(a: Vector, b: Vector) -> Vector {
    _mm256_sub_pd(a, b)
}

#[inline]
#[target_feature(enable = "avx2,fma,bmi1,bmi2,popcnt")]
fn multiply(a: Vector, b: Vector) -> Vector {
    _mm256_mul_pd(a, b)
}

/// Returns a·b + c with a single rounding (FMA).
#[inline]
#[target_feature(enable = "avx2,fma,bmi1,bmi2,popcnt")]
fn multiply_add(a: Vector, b: Vector, c: Vector) -> Vector {
    _mm256_fmadd_pd(a, b, c)
}

/// Returns c − a·b with a single rounding (FMA).
#[inline]
#[target_feature(enable = "avx2,fma,bmi1,bmi2,popcnt")]
fn subtract_product(c: Vector, a: Vector, b: Vector) -> Vector {
    _mm256_fnmadd_pd(a, b, c)
}

#[inline]
#[target_feature(enable = "avx2,fma,bmi1,bmi2,popcnt")]
fn min(a: Vector, b: Vector) -> Vector {
    _mm256_min_pd(a, b)
}

/// Returns the minimum over all lanes.
#[inline]
#[target_feature(enable = "avx2,fma,bmi1,bmi2,popcnt")]
fn reduce_min(a: Vector) -> f64 {
    let halves = _mm_min_pd(_mm256_castpd256_pd128(a), _mm256_extractf128_pd::<1>(a));
    _mm_cvtsd_f64(_mm_min_sd(halves, _mm_unpackhi_pd(halves, halves)))
}

#[inline]
#[target_feature(enable = "avx2,fma,bmi1,bmi2,popcnt")]
fn cmp_eq(a: Vector, b: Vector) -> Mask {
    _mm256_cmp_pd::<_CMP_EQ_OQ>(a, b)
}

/// Compares `a <= b` in each lane. A lane with NaN compares false.
#[inline]
#[target_feature(enable = "avx2,fma,bmi1,bmi2,popcnt")]
fn cmp_le(a: Vector, b: Vector) -> Mask {
    _mm256_cmp_pd::<_CMP_LE_OQ>(a, b)
}

/// Returns a bitmask of the lanes that are greater than `threshold` or NaN.
///
/// Tests the sign bit of `threshold - a` instead of comparing, because subtraction runs on separate execution units.
/// This also detects NaN: the NaN that x86 produces from infinite operands has its sign bit set.
#[inline]
#[target_feature(enable = "avx2,fma,bmi1,bmi2,popcnt")]
fn bitmask_gt(a: Vector, threshold: f64) -> u64 {
    to_bitmask(_mm256_sub_pd(splat(threshold), a))
}

#[inline]
#[target_feature(enable = "avx2,fma,bmi1,bmi2,popcnt")]
fn mask_and(a: Mask, b: Mask) -> Mask {
    _mm256_and_pd(a, b)
}

/// Converts a mask to an integer with one bit per lane.
#[inline]
#[target_feature(enable = "avx2,fma,bmi1,bmi2,popcnt")]
fn to_bitmask(mask: Mask) -> u64 {
    _mm256_movemask_pd(mask) as u64
}

/// Converts an integer with one bit per lane to a mask.
#[inline]
#[target_feature(enable = "avx2,fma,bmi1,bmi2,popcnt")]
fn from_bitmask(bitmask: u64) -> Mask {
    load(&MASK_TABLE[bitmask as usize % MASK_TABLE.len()], 0)
}

/// Takes each lane from `if_true` where `mask` is set, and from `if_false` elsewhere.
#[inline]
#[target_feature(enable = "avx2,fma,bmi1,bmi2,popcnt")]
fn select(mask: Mask, if_true: Vector, if_false: Vector) -> Vector {
    _mm256_blendv_pd(if_false, if_true, mask)
}

/// For each lane bitmask, the source indices of a 32-bit permutation. Each `f64` lane takes two indices.
type PermutationTable = [[i32; 2 * LANES]; 1 << LANES];

/// Permutations that move the selected lanes to the front, preserving their order.
static COMPRESS_TABLE: PermutationTable = build_permutation_table(false);

/// Permutations that move the leading lanes to the selected positions, preserving their order.
static EXPAND_TABLE: PermutationTable = build_permutation_table(true);

const fn build_permutation_table(is_expand: bool) -> PermutationTable {
    let mut table = [[0; 2 * LANES]; 1 << LANES];
    let mut bitmask = 0;
    while bitmask < 1 << LANES {
        let mut lane = 0;
        let mut packed_lane = 0;
        while lane < LANES {
            if bitmask >> lane & 1 == 1 {
                let (dst, src) = if is_expand { (lane, packed_lane) } else { (packed_lane, lane) };
                table[bitmask][2 * dst] = 2 * src as i32;
                table[bitmask][2 * dst + 1] = 2 * src as i32 + 1;
                packed_lane += 1;
            }
            lane += 1;
        }
        bitmask += 1;
    }
    table
}

/// Moves the lanes selected by the bitmask `lanes` to the front. The remaining lanes are unspecified.
#[inline]
#[target_feature(enable = "avx2,fma,bmi1,bmi2,popcnt")]
fn compress(lanes: u64, vector: Vector) -> Vector {
    permute(vector, &COMPRESS_TABLE[lanes as usize % COMPRESS_TABLE.len()])
}

/// Moves the leading lanes to the positions selected by the bitmask `lanes`. The other lanes are unspecified.
#[inline]
#[target_feature(enable = "avx2,fma,bmi1,bmi2,popcnt")]
fn expand(lanes: u64, vector: Vector) -> Vector {
    permute(vector, &EXPAND_TABLE[lanes as usize % EXPAND_TABLE.len()])
}

#[inline]
#[target_feature(enable = "avx2,fma,bmi1,bmi2,popcnt")]
fn permute(vector: Vector, indices: &[i32; 2 * LANES]) -> Vector {
    #[expect(unsafe_code, reason = "a vector load takes a pointer")]
    // SAFETY: `indices` is exactly 256 bits long.
    let indices = unsafe { _mm256_loadu_si256(indices.as_ptr().cast()) };
    _mm256_castps_pd(_mm256_permutevar8x32_ps(_mm256_castpd_ps(vector), indices))
}

#[inline]
#[target_feature(enable = "avx2,fma,bmi1,bmi2,popcnt")]
fn load(src: &[f64], offset: usize) -> Vector {
    let lanes = &src[offset..offset + LANES];
    #[expect(unsafe_code, reason = "a vector load takes a pointer")]
    // SAFETY: `lanes` has exactly `LANES` elements.
    unsafe {
        _mm256_loadu_pd(lanes.as_ptr())
    }
}

#[inline]
#[target_feature(enable = "avx2,fma,bmi1,bmi2,popcnt")]
fn store(vector: Vector, dst: &mut [f64], offset: usize) {
    let lanes = &mut dst[offset..offset + LANES];
    #[expect(unsafe_code, reason = "a vector store takes a pointer")]
    // SAFETY: `lanes` has exactly `LANES` elements.
    unsafe {
        _mm256_storeu_pd(lanes.as_mut_ptr(), vector);
    }
}

/// Like `select`, but uses bitwise operations, so each lane of `mask` must be all ones or all zeros.
///
/// Use it when the result is stored to the address that `if_false` was loaded from. The compiler could turn `select`
/// into a slow masked store there.
#[inline]
#[target_feature(enable = "avx2,fma,bmi1,bmi2,popcnt")]
fn bitwise_select(mask: Mask, if_true: Vector, if_false: Vector) -> Vector {
    _mm256_or_pd(_mm256_andnot_pd(mask, if_false), _mm256_and_pd(mask, if_true))
}

/// Emits the assembly for one iteration of one vector. The arguments are the registers for x and y, the vector's byte
/// offset in `re` and `im`, and two scratch registers.
#[rustfmt::skip]
macro_rules! step {
    ($x:literal, $y:literal, $offset:literal, $t:literal, $u:literal) => {
        concat!(
            "vmovapd {", $t, "}, {", $y, "}\n",
            "vaddpd {", $u, "}, {", $x, "}, {", $x, "}\n",
            "vfnmadd213pd {", $t, "}, {", $y, "}, ymmword ptr [{re} + ", $offset, "]\n",
            "vfmadd213pd {", $y, "}, {", $u, "}, ymmword ptr [{im} + ", $offset, "]\n",
            "vfmadd213pd {", $x, "}, {", $x, "}, {", $t, "}\n",
        )
    };
}

/// Iterates z <- z² + c on every lane, without escape checks, where z = (x, y) and c = (re, im). `iterations` must be
/// at least 1.
///
/// This is written in assembly because x and y of six vectors occupy 12 of the 16 registers. Compiler-generated code
/// spills some of them in each iteration, which makes the loop take a third longer.
#[inline]
#[target_feature(enable = "avx2,fma,bmi1,bmi2,popcnt")]
fn iterate(
    x: &mut GroupVectors,
    y: &mut GroupVectors,
    (re, im): (&[f64; GROUP_LANES], &[f64; GROUP_LANES]),
    iterations: u32,
) {
    let [x0, x1, x2, x3, x4, x5] = x;
    let [y0, y1, y2, y3, y4, y5] = y;
    #[expect(unsafe_code, reason = "inline assembly avoids register spills")]
    // SAFETY: the assembly reads six vectors from each of `re` and `im`, which have that size. It writes only
    // registers.
    unsafe {
        asm!(
            "2:",
            step!("x0", "y0", "0", "t", "u"),
            step!("x1", "y1", "32", "v", "w"),
            step!("x2", "y2", "64", "t", "u"),
            step!("x3", "y3", "96", "v", "w"),
            step!("x4", "y4", "128", "t", "u"),
            step!("x5", "y5", "160", "v", "w"),
            "sub {steps:e}, 1",
            "jnz 2b",
            steps = inout(reg) iterations => _,
            re = in(reg) re.as_ptr(),
            im = in(reg) im.as_ptr(),
            x0 = inout(ymm_reg) *x0, x1 = inout(ymm_reg) *x1, x2 = inout(ymm_reg) *x2,
            x3 = inout(ymm_reg) *x3, x4 = inout(ymm_reg) *x4, x5 = inout(ymm_reg) *x5,
            y0 = inout(ymm_reg) *y0, y1 = inout(ymm_reg) *y1, y2 = inout(ymm_reg) *y2,
            y3 = inout(ymm_reg) *y3, y4 = inout(ymm_reg) *y4, y5 = inout(ymm_reg) *y5,
            t = out(ymm_reg) _, u = out(ymm_reg) _, v = out(ymm_reg) _, w = out(ymm_reg) _,
            options(pure, readonly, nostack),
        );
    }
}
