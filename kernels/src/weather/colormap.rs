//! Maps simulated values to colors by linear interpolation between evenly spaced color stops.
//!
//! Only basic arithmetic (+, -, *, /) is used, so images are identical on every platform.

type RgbColor = [u8; 3];

/// Blue, white, red.
const DIVERGING_STOPS: &[RgbColor] = &[[5, 48, 97], [67, 147, 195], [247, 247, 247], [214, 96, 77], [103, 0, 31]];

/// Black, violet, orange, light yellow.
const SEQUENTIAL_STOPS: &[RgbColor] = &[[0, 0, 4], [81, 18, 124], [183, 55, 121], [252, 137, 97], [252, 253, 191]];

/// Magenta, for NaN and infinite values.
const NON_FINITE_COLOR: RgbColor = [255, 0, 255];

/// A mapping from a range of values to a color gradient.
#[derive(Debug, Clone, Copy)]
pub(super) struct ColorScale {
    stops: &'static [RgbColor],
    min: f64,
    max: f64,
    /// The gradient position, from 0 to 1, to use for all values if `min` equals `max`.
    empty_range_position: f64,
}

impl ColorScale {
    /// Creates the narrowest scale that is symmetric around `center` and covers all `values`.
    pub(super) fn diverging(center: f64, values: &[f64]) -> Self {
        let max_deviation = max_or_zero(values.iter().map(|value| (value - center).abs()));
        Self {
            stops: DIVERGING_STOPS,
            min: center - max_deviation,
            max: center + max_deviation,
            empty_range_position: 0.5,
        }
    }

    /// Creates a scale from 0 to the largest of `values`.
    pub(super) fn sequential(values: &[f64]) -> Self {
        Self { stops: SEQUENTIAL_STOPS, min: 0.0, max: max_or_zero(values.iter().copied()), empty_range_position: 0.0 }
    }

    pub(super) fn color(&self, value: f64) -> RgbColor {
        if !value.is_finite() {
            return NON_FINITE_COLOR;
        }
        let last_stop_index = self.stops.len() - 1;
        let range = self.max - self.min;
        let normalized = if range > 0.0 { (value - self.min) / range } else { self.empty_range_position };
        let position = normalized.clamp(0.0, 1.0) * last_stop_index as f64;
        let stop_index = (position as usize).min(last_stop_index - 1);
        let from_color = self.stops[stop_index];
        let to_color = self.stops[stop_index + 1];
        let fraction = position - stop_index as f64;
        std::array::from_fn(|channel| {
            let from = f64::from(from_color[channel]);
            let to = f64::from(to_color[channel]);
            (from + (to - from) * fraction + 0.5) as u8
        })
    }
}

fn max_or_zero(values: impl Iterator<Item = f64>) -> f64 {
    values.fold(0.0, |max, value| if value > max { value } else { max })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn diverging_scale_is_white_at_center() {
        let scale = ColorScale::diverging(1.0, &[1.5, 0.75]);
        assert_eq!(
            [1.5, 1.0, 0.5].map(|value| scale.color(value)),
            [DIVERGING_STOPS[4], DIVERGING_STOPS[2], DIVERGING_STOPS[0]]
        );
        assert_eq!(ColorScale::diverging(1.0, &[1.0]).color(1.0), DIVERGING_STOPS[2]);
    }

    #[test]
    fn sequential_scale_spans_zero_to_maximum() {
        let scale = ColorScale::sequential(&[0.1, 0.4]);
        assert_eq!(
            [0.0, 0.1, 0.4].map(|value| scale.color(value)),
            [SEQUENTIAL_STOPS[0], SEQUENTIAL_STOPS[1], SEQUENTIAL_STOPS[4]]
        );
        assert_eq!(ColorScale::sequential(&[0.0]).color(0.0), SEQUENTIAL_STOPS[0]);
    }

    #[test]
    fn nan_maps_to_non_finite_color() {
        assert_eq!(ColorScale::sequential(&[f64::NAN]).color(f64::NAN), NON_FINITE_COLOR);
    }
}
