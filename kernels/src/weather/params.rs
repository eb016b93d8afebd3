//! Parameters that define an ensemble, their bounds, and their fixed binary encoding.

use std::ops::RangeInclusive;

use crate::OptionError;
use crate::decode::{ParamsError, field};
use crate::picture::Size;
use crate::typed::refused;

/// The first bytes of the encoding: its name and version.
const MAGIC: [u8; 4] = *b"WTH1";

/// Length of the encoding.
const ENCODED_BYTES: usize = 36;

/// Number of members that an ensemble may have.
const MEMBERS: RangeInclusive<u32> = 1..=10_000;

/// Cells of a side.
const SIDE_CELLS: RangeInclusive<u32> = 8..=4096;

/// The most steps of time.
const MOST_STEPS: u32 = 1_000_000;

/// Length of a cell's surface height in a result: f64, little-endian.
pub(super) const HEIGHT_BYTES: u64 = 8;

/// An ensemble: all that a host needs to compute any of its members.
#[derive(Debug, Clone, PartialEq)]
pub struct Params {
    /// Number of members.
    pub members: u32,
    /// Cells across and down.
    pub grid: Size,
    /// Steps of time.
    pub steps: u32,
    /// Seed of all numbers that are drawn.
    pub seed: u64,
    /// The most that a member's start differs from the common one, in mean depths.
    pub perturb: f64,
}

impl Params {
    /// Cells of the grid.
    pub(super) fn cells(&self) -> u64 {
        self.grid.area()
    }

    /// Length of a member's result: the height of each cell, row by row.
    pub(super) fn result_bytes(&self) -> u64 {
        self.cells() * HEIGHT_BYTES
    }

    /// Checks that everything is within its bounds.
    ///
    /// # Errors
    /// The first option that isn't, and what to type instead.
    pub fn check(&self) -> Result<(), OptionError> {
        let Self { members, grid, steps, perturb, .. } = *self;
        if !MEMBERS.contains(&members) {
            let reason = format!("{members} is not between {} and {}", MEMBERS.start(), MEMBERS.end());
            return Err(refused(
                "members",
                reason,
                "use a number in that range; 20 members are enough to show the spread",
            ));
        }
        if !SIDE_CELLS.contains(&grid.width) || !SIDE_CELLS.contains(&grid.height) {
            let least = SIDE_CELLS.start();
            let most = SIDE_CELLS.end();
            let reason = format!("width and height must be between {least} and {most} cells, got {grid}");
            return Err(refused("grid", reason, "expected WIDTHxHEIGHT, such as 256x256"));
        }
        if steps > MOST_STEPS {
            let reason = format!("{steps} exceeds the maximum of {MOST_STEPS}");
            return Err(refused("steps", reason, "use fewer steps, such as 1000"));
        }
        if !(0.0..=1.0).contains(&perturb) {
            let reason = format!("{perturb} is not between 0 and 1");
            return Err(refused("perturb", reason, "use 0.01 for a small perturbation, or 0 for none"));
        }
        Ok(())
    }

    /// Encodes the parameters; all numbers are little-endian.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(ENCODED_BYTES);
        bytes.extend(MAGIC);
        for number in [self.members, self.grid.width, self.grid.height, self.steps] {
            bytes.extend(number.to_le_bytes());
        }
        bytes.extend(self.seed.to_le_bytes());
        bytes.extend(self.perturb.to_le_bytes());
        bytes
    }

    /// Reads the bytes that [`Params::encode`] wrote.
    ///
    /// # Errors
    /// The bytes, or the values in them, are wrong.
    pub fn decode(bytes: &[u8]) -> Result<Self, ParamsError> {
        let bytes: &[u8; ENCODED_BYTES] =
            bytes.try_into().map_err(|_| ParamsError::WrongLength { expected: ENCODED_BYTES, actual: bytes.len() })?;
        if bytes[..4] != MAGIC {
            return Err(ParamsError::UnknownFormat { kernel: "weather" });
        }
        let int = |i: usize| u32::from_le_bytes(field(bytes, 4 + 4 * i));
        let params = Self {
            members: int(0),
            grid: Size::new(int(1), int(2)),
            steps: int(3),
            seed: u64::from_le_bytes(field(bytes, 20)),
            perturb: f64::from_le_bytes(field(bytes, 28)),
        };
        params.check()?;
        Ok(params)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use proptest::prelude::*;

    /// A small ensemble to vary.
    pub(in crate::weather) fn small() -> Params {
        Params { members: 3, grid: Size::new(24, 16), steps: 20, seed: 7, perturb: 0.01 }
    }

    fn problem(change: impl FnOnce(&mut Params)) -> String {
        let mut params = small();
        change(&mut params);
        let error = params.check().unwrap_err();
        assert!(error.hint.is_some());
        error.to_string()
    }

    #[test]
    fn values_outside_their_bounds_are_refused_by_name() {
        assert_eq!(problem(|p| p.members = 0), "--members: 0 is not between 1 and 10000");
        assert!(problem(|p| p.members = 10_001).starts_with("--members: 10001"));
        assert_eq!(
            problem(|p| p.grid.width = 7),
            "--grid: width and height must be between 8 and 4096 cells, got 7x16"
        );
        assert!(problem(|p| p.grid.height = 4097).starts_with("--grid: width and height"));
        assert_eq!(problem(|p| p.steps = 1_000_001), "--steps: 1000001 exceeds the maximum of 1000000");
        assert_eq!(problem(|p| p.perturb = 1.5), "--perturb: 1.5 is not between 0 and 1");
        assert!(problem(|p| p.perturb = f64::NAN).starts_with("--perturb: NaN"));
        assert!(problem(|p| p.perturb = -1e-9).starts_with("--perturb: -"));
    }

    proptest! {
        #[test]
        fn any_bytes_are_read_or_refused(bytes in proptest::collection::vec(any::<u8>(), 0..80)) {
            prop_assert!(Params::decode(&bytes).is_err());
        }

        #[test]
        fn changed_bytes_are_refused_or_mean_what_they_say(at in 0..ENCODED_BYTES, value in any::<u8>()) {
            let mut bytes = small().encode();
            bytes[at] = value;
            if let Ok(params) = Params::decode(&bytes) {
                prop_assert_eq!(params.encode(), bytes);
            }
        }
    }

    #[test]
    fn what_was_encoded_is_read_back() {
        assert_eq!(Params::decode(&small().encode()), Ok(small()));
        assert_eq!(small().encode().len(), ENCODED_BYTES);
        assert!(Params::decode(&small().encode()[1..]).is_err());
    }
}
