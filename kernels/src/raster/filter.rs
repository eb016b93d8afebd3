//! PNG row filters for RGB data. A filter replaces each byte with its residual: the difference from a predicted value.

/// Bytes per pixel, which is the distance from a byte to its left neighbor.
const PIXEL_BYTES: usize = 3;

/// A row's filter is chosen by sampling [`SAMPLE_BYTES`] bytes out of every `SAMPLE_STRIDE_BYTES`.
const SAMPLE_STRIDE_BYTES: usize = 384;

/// Number of consecutive bytes in each sample.
const SAMPLE_BYTES: usize = 96;

/// A PNG filter type. The discriminants are defined by the PNG specification.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
enum PngFilter {
    /// Predicts each byte from its left neighbor.
    Sub = 1,
    /// Predicts each byte from the byte above.
    Up = 2,
    /// Predicts each byte from whichever of `left`, `up` and `up_left` is closest to `left + up - up_left`.
    Paeth = 4,
}

const FILTERS: [PngFilter; 3] = [PngFilter::Paeth, PngFilter::Up, PngFilter::Sub];

/// Appends the filter type and the residuals of `row` to `out`.
///
/// `above` is the previous row, and must have the same length. If it is `None`, the output does not depend on any other
/// row.
#[inline(always)]
pub(super) fn append_filtered_row(row: &[u8], above: Option<&[u8]>, out: &mut Vec<u8>) {
    let (filter, above) = match above {
        Some(above) => (choose_filter(row, above), above),
        // `Sub` never reads the row above, so `row` serves as a placeholder of the right length.
        None => (PngFilter::Sub, row),
    };
    out.push(filter as u8);
    let start = out.len();
    out.resize(start + row.len(), 0);
    apply(filter, row, above, &mut out[start..]);
}

/// Returns the filter with the smallest residuals on a sample of the row.
#[inline(always)]
fn choose_filter(row: &[u8], above: &[u8]) -> PngFilter {
    let mut best_filter = PngFilter::Up;
    let mut min_cost = u64::MAX;
    // Do not use `min_by_key` here: its closure is not inlined, so it would be compiled without the SIMD instructions
    // that the caller enables with `target_feature`.
    for filter in FILTERS {
        let cost = estimate_cost(filter, row, above);
        if cost < min_cost {
            best_filter = filter;
            min_cost = cost;
        }
    }
    best_filter
}

/// Sums the absolute residuals over a sample of the row.
#[inline(always)]
fn estimate_cost(filter: PngFilter, row: &[u8], above: &[u8]) -> u64 {
    let mut residuals = [0; SAMPLE_BYTES];
    let mut sum = 0;
    for start in (0..row.len()).step_by(SAMPLE_STRIDE_BYTES) {
        let range = start..row.len().min(start + SAMPLE_BYTES);
        let residuals = &mut residuals[..range.len()];
        apply(filter, &row[range.clone()], &above[range], residuals);
        for residual in residuals {
            sum += u64::from(residual.cast_signed().unsigned_abs());
        }
    }
    sum
}

/// Writes the row's residuals to `out`. All slices must have the same length.
#[inline(always)]
fn apply(filter: PngFilter, row: &[u8], above: &[u8], out: &mut [u8]) {
    let first_pixel_len = row.len().min(PIXEL_BYTES);
    // The first pixel has no left neighbor, so `Sub` predicts zero and `Paeth` reduces to `Up`.
    for i in 0..first_pixel_len {
        let prediction = if filter == PngFilter::Sub { 0 } else { above[i] };
        out[i] = row[i].wrapping_sub(prediction);
    }
    let rest_len = row.len() - first_pixel_len;
    let current = &row[first_pixel_len..];
    let left = &row[..rest_len];
    let up = &above[first_pixel_len..];
    let up_left = &above[..rest_len];
    let out = &mut out[first_pixel_len..];
    match filter {
        PngFilter::Sub => subtract_predictions(out, current, left, |left| left),
        PngFilter::Up => subtract_predictions(out, current, up, |up| up),
        PngFilter::Paeth => {
            for ((((out, &current), &left), &up), &up_left) in
                out.iter_mut().zip(current).zip(left).zip(up).zip(up_left)
            {
                *out = current.wrapping_sub(paeth(left, up, up_left));
            }
        }
    }
}

#[inline(always)]
fn subtract_predictions(out: &mut [u8], current: &[u8], neighbors: &[u8], predict: impl Fn(u8) -> u8) {
    for ((out, &current), &neighbor) in out.iter_mut().zip(current).zip(neighbors) {
        *out = current.wrapping_sub(predict(neighbor));
    }
}

/// The Paeth predictor, written to compile without branches. Ties prefer `left`, then `up`.
#[inline(always)]
fn paeth(left: u8, up: u8, up_left: u8) -> u8 {
    let a = i16::from(left);
    let b = i16::from(up);
    let c = i16::from(up_left);
    let left_distance = (b - c).abs();
    let up_distance = (a - c).abs();
    let up_left_distance = (a + b - 2 * c).abs();
    let up_or_up_left = if up_distance <= up_left_distance { up } else { up_left };
    if left_distance <= up_distance && left_distance <= up_left_distance { left } else { up_or_up_left }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filter_test_row(filter: PngFilter) -> Vec<u8> {
        let row = [10, 20, 30, 11, 22, 33, 12];
        let above = [9, 18, 27, 10, 20, 30, 255];
        let mut out = vec![0; row.len()];
        apply(filter, &row, &above, &mut out);
        out
    }

    #[test]
    fn filters_subtract_predictions() {
        assert_eq!(filter_test_row(PngFilter::Sub), [10, 20, 30, 1, 2, 3, 1]);
        assert_eq!(filter_test_row(PngFilter::Up), [1, 2, 3, 1, 2, 3, 13]);
        assert_eq!(filter_test_row(PngFilter::Paeth), [1, 2, 3, 1, 2, 3, 13]);
    }

    #[test]
    fn repeated_row_filters_to_zeros() {
        let row: Vec<u8> = (0..500).map(|i| (i * 7 % 251) as u8).collect();
        let mut out = Vec::new();
        append_filtered_row(&row, Some(&row), &mut out);
        assert_eq!(out.len(), 501);
        assert!(out[1..].iter().all(|&residual| residual == 0));
    }

    #[test]
    fn handles_rows_shorter_than_one_pixel() {
        let mut out = Vec::new();
        append_filtered_row(&[5], Some(&[3]), &mut out);
        append_filtered_row(&[5], None, &mut out);
        assert_eq!(out, [4, 2, 1, 5]);
    }
}
