//! The parameters of the weather kernel, with their validation and fixed-size binary encoding.
//!
//! The kernel runs an ensemble: a set of shallow-water simulations (members) with slightly different initial states.

use std::ops::RangeInclusive;

use crate::OptionError;
use crate::decode::{ParamsError, read_field};
use crate::option_parser::option_error;
use crate::raster::Size;

/// Identifies the encoding and its version.
const MAGIC: [u8; 4] = *b"WTH1";

/// Size of the encoded parameters.
const ENCODED_BYTES: usize = 36;

const MEMBER_COUNT_RANGE: RangeInclusive<u32> = 1..=10_000;

/// Allowed width and height of the grid, in cells.
const GRID_SIDE_RANGE: RangeInclusive<u32> = 8..=4096;

const MAX_STEPS: u32 = 1_000_000;

/// Size of one cell's water depth in a task result: a little-endian `f64`.
pub(super) const DEPTH_BYTES: u64 = 8;

/// The parameters that a host needs to simulate any ensemble member.
#[derive(Debug, Clone, PartialEq)]
pub struct WeatherParams {
    /// Number of ensemble members.
    pub member_count: u32,
    /// Grid size in cells.
    pub grid: Size,
    /// Number of time steps.
    pub step_count: u32,
    /// Random seed for the initial state and its perturbations.
    pub seed: u64,
    /// Maximum perturbation of a member's initial state, as a fraction of the mean depth.
    pub max_perturbation: f64,
}

impl WeatherParams {
    pub(super) fn cell_count(&self) -> u64 {
        self.grid.area()
    }

    /// Returns the size of a member's result, which holds each cell's water depth in row-major order.
    pub(super) fn result_bytes(&self) -> u64 {
        self.cell_count() * DEPTH_BYTES
    }

    /// Checks that all parameters are in range.
    ///
    /// # Errors
    /// Returns an error for the first invalid option.
    pub fn check_ranges(&self) -> Result<(), OptionError> {
        let Self { member_count, grid, step_count, max_perturbation, .. } = *self;
        if !MEMBER_COUNT_RANGE.contains(&member_count) {
            let reason = format!(
                "{member_count} is not between {} and {}",
                MEMBER_COUNT_RANGE.start(),
                MEMBER_COUNT_RANGE.end()
            );
            return Err(option_error(
                "members",
                reason,
                "use a number in that range; 20 members are enough to show the spread",
            ));
        }
        if !GRID_SIDE_RANGE.contains(&grid.width) || !GRID_SIDE_RANGE.contains(&grid.height) {
            let min = GRID_SIDE_RANGE.start();
            let max = GRID_SIDE_RANGE.end();
            let reason = format!("width and height must be between {min} and {max} cells, got {grid}");
            return Err(option_error("grid", reason, "expected WIDTHxHEIGHT, such as 256x256"));
        }
        if step_count > MAX_STEPS {
            let reason = format!("{step_count} exceeds the maximum of {MAX_STEPS}");
            return Err(option_error("steps", reason, "use fewer steps, such as 1000"));
        }
        if !(0.0..=1.0).contains(&max_perturbation) {
            let reason = format!("{max_perturbation} is not between 0 and 1");
            return Err(option_error("perturb", reason, "use 0.01 for a small perturbation, or 0 for none"));
        }
        Ok(())
    }

    /// Encodes the parameters; all numbers are little-endian.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(ENCODED_BYTES);
        bytes.extend(MAGIC);
        for number in [self.member_count, self.grid.width, self.grid.height, self.step_count] {
            bytes.extend(number.to_le_bytes());
        }
        bytes.extend(self.seed.to_le_bytes());
        bytes.extend(self.max_perturbation.to_le_bytes());
        bytes
    }

    /// Decodes the output of [`WeatherParams::encode`].
    ///
    /// # Errors
    /// Fails if the encoding is malformed or a value is out of range.
    pub fn decode(bytes: &[u8]) -> Result<Self, ParamsError> {
        let bytes: &[u8; ENCODED_BYTES] =
            bytes.try_into().map_err(|_| ParamsError::WrongLength { expected: ENCODED_BYTES, actual: bytes.len() })?;
        if bytes[..4] != MAGIC {
            return Err(ParamsError::UnknownFormat { kernel: "weather" });
        }
        let read_u32 = |field_index: usize| u32::from_le_bytes(read_field(bytes, 4 + 4 * field_index));
        let params = Self {
            member_count: read_u32(0),
            grid: Size::new(read_u32(1), read_u32(2)),
            step_count: read_u32(3),
            seed: u64::from_le_bytes(read_field(bytes, 20)),
            max_perturbation: f64::from_le_bytes(read_field(bytes, 28)),
        };
        params.check_ranges()?;
        Ok(params)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Returns the parameters of a small ensemble, as a base for tests.
    pub(in crate::weather) fn small_params() -> WeatherParams {
        WeatherParams { member_count: 3, grid: Size::new(24, 16), step_count: 20, seed: 7, max_perturbation: 0.01 }
    }

    fn validation_error(modify: impl FnOnce(&mut WeatherParams)) -> String {
        let mut params = small_params();
        modify(&mut params);
        let error = params.check_ranges().unwrap_err();
        assert!(error.hint.is_some());
        error.to_string()
    }

    #[test]
    fn range_errors_name_invalid_option() {
        assert_eq!(validation_error(|p| p.member_count = 0), "--members: 0 is not between 1 and 10000");
        assert!(validation_error(|p| p.member_count = 10_001).starts_with("--members: 10001"));
        assert_eq!(
            validation_error(|p| p.grid.width = 7),
            "--grid: width and height must be between 8 and 4096 cells, got 7x16"
        );
        assert!(validation_error(|p| p.grid.height = 4097).starts_with("--grid: width and height"));
        assert_eq!(validation_error(|p| p.step_count = 1_000_001), "--steps: 1000001 exceeds the maximum of 1000000");
        assert_eq!(validation_error(|p| p.max_perturbation = 1.5), "--perturb: 1.5 is not between 0 and 1");
        assert!(validation_error(|p| p.max_perturbation = f64::NAN).starts_with("--perturb: NaN"));
        assert!(validation_error(|p| p.max_perturbation = -1e-9).starts_with("--perturb: -"));
    }

    proptest! {
        #[test]
        fn rejects_random_bytes(bytes in proptest::collection::vec(any::<u8>(), 0..80)) {
            prop_assert!(WeatherParams::decode(&bytes).is_err());
        }

        #[test]
        fn corrupted_encoding_is_rejected_or_round_trips(index in 0..ENCODED_BYTES, value in any::<u8>()) {
            let mut bytes = small_params().encode();
            bytes[index] = value;
            if let Ok(params) = WeatherParams::decode(&bytes) {
                prop_assert_eq!(params.encode(), bytes);
            }
        }
    }

    #[test]
    fn encoding_round_trips() {
        assert_eq!(WeatherParams::decode(&small_params().encode()), Ok(small_params()));
        assert_eq!(small_params().encode().len(), ENCODED_BYTES);
        assert!(WeatherParams::decode(&small_params().encode()[1..]).is_err());
    }
}
