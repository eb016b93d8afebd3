//! Adds up the time that tasks have waited for copies of inputs which they could have shared.

use std::time::Duration;

/// Copies that take less time in total are not worth a hint.
const MIN_COSTLY_TIME: Duration = Duration::from_millis(500);
/// Nor are they if the tasks have run this many times as long.
const MAX_RUN_TIME_RATIO: u32 = 4;

#[derive(Debug, Clone, Default)]
pub(super) struct InputCopyTally {
    total_time: Duration,
    /// The longest wait of one task, and the input that caused most of it.
    slowest: Option<(Duration, String)>,
}

impl InputCopyTally {
    pub(super) fn add(&mut self, path: &str, copy_time: Duration) {
        self.total_time = self.total_time.saturating_add(copy_time);
        self.slowest = self.slowest.take().max(Some((copy_time, path.to_owned())));
    }

    /// `run_time` is the total of all tasks, without their waits.
    pub(super) fn costly_input(&self, run_time: Duration) -> Option<&str> {
        let (_, path) = self.slowest.as_ref()?;
        (self.total_time >= MIN_COSTLY_TIME.max(run_time / MAX_RUN_TIME_RATIO)).then_some(path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slowest_input_is_named_only_if_copies_took_much_of_the_time() {
        let mut tally = InputCopyTally::default();
        tally.add("index", Duration::from_millis(100));
        assert_eq!(tally.costly_input(Duration::ZERO), None);
        tally.add("genome", Duration::from_secs(2));
        tally.add("index", Duration::from_millis(100));
        assert_eq!(tally.costly_input(Duration::from_secs(8)), Some("genome"));
        assert_eq!(tally.costly_input(Duration::from_secs(9)), None);
    }
}
