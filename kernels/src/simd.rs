//! Selects the instruction set at runtime: the fastest that the CPU supports, unless `TITAN_SIMD` overrides it.

use std::sync::OnceLock;

/// An instruction set that kernels are compiled for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Simd {
    /// Scalar code that uses `f64::mul_add` for fused multiply-add.
    Portable,
    /// AVX2 with FMA, BMI and POPCNT: four `f64` lanes.
    Avx2,
    /// AVX-512F: eight `f64` lanes.
    Avx512,
    /// NEON on aarch64: two `f64` lanes.
    Neon,
}

impl Simd {
    /// All instruction sets, fastest first.
    const ALL: [Self; 4] = [Self::Neon, Self::Avx512, Self::Avx2, Self::Portable];

    /// Returns the instruction set named by `TITAN_SIMD` if the CPU supports it, and otherwise the fastest available
    /// one.
    pub fn selected() -> Self {
        static SELECTED: OnceLock<Simd> = OnceLock::new();
        *SELECTED.get_or_init(|| {
            let requested_simd = std::env::var("TITAN_SIMD").ok().and_then(|name| Self::from_name(&name));
            requested_simd.unwrap_or(Self::fastest()).or_fallback()
        })
    }

    /// Returns the instruction sets that the CPU supports, fastest first.
    pub fn available() -> impl Iterator<Item = Self> {
        Self::ALL.into_iter().filter(|simd| simd.is_available())
    }

    /// Returns the name used in `TITAN_SIMD`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Portable => "portable",
            Self::Avx2 => "avx2",
            Self::Avx512 => "avx512",
            Self::Neon => "neon",
        }
    }

    /// Returns `self` if the CPU supports it, and otherwise the fastest available instruction set.
    pub(crate) fn or_fallback(self) -> Self {
        if self.is_available() { self } else { Self::fastest() }
    }

    fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|simd| simd.name() == name)
    }

    fn fastest() -> Self {
        Self::available().next().unwrap_or(Self::Portable)
    }

    #[cfg(target_arch = "x86_64")]
    fn is_available(self) -> bool {
        match self {
            Self::Portable => true,
            // Every CPU with AVX2 is expected to have FMA, BMI and POPCNT too, so requiring them costs nothing.
            Self::Avx2 => {
                is_x86_feature_detected!("avx2")
                    && is_x86_feature_detected!("fma")
                    && is_x86_feature_detected!("bmi1")
                    && is_x86_feature_detected!("bmi2")
                    && is_x86_feature_detected!("popcnt")
            }
            Self::Avx512 => is_x86_feature_detected!("avx512f") && Self::Avx2.is_available(),
            Self::Neon => false,
        }
    }

    #[cfg(not(target_arch = "x86_64"))]
    fn is_available(self) -> bool {
        // Every aarch64 CPU that Linux runs on has NEON.
        self == Self::Portable || (self == Self::Neon && cfg!(target_arch = "aarch64"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn portable_is_always_available_and_last() {
        assert_eq!(Simd::available().last(), Some(Simd::Portable));
    }

    #[test]
    fn names_round_trip() {
        for simd in Simd::ALL {
            assert_eq!(Simd::from_name(simd.name()), Some(simd));
        }
        assert_eq!(Simd::from_name("mmx"), None);
    }

    #[test]
    fn unavailable_instruction_set_falls_back_to_available_one() {
        assert!(Simd::ALL.into_iter().all(|simd| simd.or_fallback().is_available()));
        assert!(Simd::selected().is_available());
    }
}
