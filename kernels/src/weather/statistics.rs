//! Computes the per-cell mean and standard deviation of a sequence of fields (arrays with one value per grid cell) with
//! Welford's online algorithm. Identical fields yield a standard deviation of exactly 0.
//!
//! See Welford, *Technometrics* 4, 1962, and Knuth, *The Art of Computer Programming*, volume 2, §4.2.2.

/// Per-cell statistics of the fields added so far.
pub(super) struct RunningStatistics {
    /// Number of fields that have been added completely.
    field_count: u32,
    mean: Vec<f64>,
    /// Per-cell sum of squared deviations from the mean.
    squared_deviations: Vec<f64>,
}

impl RunningStatistics {
    pub(super) fn new(cell_count: usize) -> Self {
        Self { field_count: 0, mean: vec![0.0; cell_count], squared_deviations: vec![0.0; cell_count] }
    }

    /// Adds consecutive values of the current field, starting at index `first_cell`.
    pub(super) fn add_chunk(&mut self, first_cell: usize, values: impl ExactSizeIterator<Item = f64>) {
        let count = f64::from(self.field_count + 1);
        let cells = first_cell..first_cell + values.len();
        let accumulators = self.mean[cells.clone()].iter_mut().zip(&mut self.squared_deviations[cells]);
        for ((mean, squared_deviations), value) in accumulators.zip(values) {
            let delta = value - *mean;
            *mean += delta / count;
            *squared_deviations += delta * (value - *mean);
        }
    }

    /// Marks the current field as complete. Call this after adding its last chunk.
    pub(super) fn finish_field(&mut self) {
        self.field_count += 1;
    }

    pub(super) fn field_count(&self) -> u32 {
        self.field_count
    }

    /// Returns the mean and the population standard deviation of each cell. Both are NaN if no field was added.
    pub(super) fn finish(mut self) -> (Vec<f64>, Vec<f64>) {
        if self.field_count == 0 {
            self.mean.fill(f64::NAN);
            self.squared_deviations.fill(f64::NAN);
            return (self.mean, self.squared_deviations);
        }
        let count = f64::from(self.field_count);
        // Convert the sums to standard deviations in place.
        for sum in &mut self.squared_deviations {
            *sum = (*sum / count).sqrt();
        }
        (self.mean, self.squared_deviations)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mean_and_std_dev(fields: &[[f64; 2]]) -> (Vec<f64>, Vec<f64>) {
        let mut statistics = RunningStatistics::new(2);
        for field in fields {
            statistics.add_chunk(0, field[..1].iter().copied());
            statistics.add_chunk(1, field[1..].iter().copied());
            statistics.finish_field();
        }
        statistics.finish()
    }

    #[test]
    fn computes_mean_and_population_standard_deviation() {
        let (mean, std_dev) = mean_and_std_dev(&[
            [2.0, 0.0],
            [4.0, 0.0],
            [4.0, 3.0],
            [4.0, 3.0],
            [5.0, 0.0],
            [5.0, 0.0],
            [7.0, 3.0],
            [9.0, 3.0],
        ]);
        assert_eq!((mean, std_dev), (vec![5.0, 1.5], vec![2.0, 1.5]));
    }

    #[test]
    fn identical_fields_have_zero_standard_deviation() {
        let field = [1.0 / 3.0, 0.1];
        assert_eq!(mean_and_std_dev(&[field; 7]), (field.to_vec(), vec![0.0, 0.0]));
    }

    #[test]
    fn empty_input_yields_nan() {
        let (mean, std_dev) = mean_and_std_dev(&[]);
        assert!(mean.iter().chain(&std_dev).all(|value| value.is_nan()));
    }
}
