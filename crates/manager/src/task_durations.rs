//! Tracks the durations of a job's tasks, to detect stragglers and to size the workers' queues.

use std::collections::VecDeque;
use std::time::Duration;

/// Number of recent durations that are retained per job.
const MAX_SAMPLES: usize = 32;
/// Minimum number of samples for an estimate.
const MIN_SAMPLES: usize = 3;
/// A task is a straggler if it runs longer than this multiple of its job's median duration.
const STRAGGLER_FACTOR: u32 = 2;
/// Minimum time that a task must have run to be worth a speculative attempt.
const MIN_STRAGGLER_THRESHOLD: Duration = Duration::from_secs(1);
/// Approximate amount of work to queue for each slot of a nearby worker. This is long enough for new tasks to arrive,
/// even if they must first wait for a journal sync.
const TARGET_QUEUE_TIME: Duration = Duration::from_millis(200);
/// A distant worker also queues work for this many round trips: one to get a task, and one to fetch its inputs.
const QUEUED_ROUND_TRIPS: u32 = 2;
/// Maximum number of queued attempts per slot, however short the tasks are.
pub const MAX_QUEUE_DEPTH: u32 = 512;
/// The newest sample has a weight of `1 / SMOOTHING_DIVISOR` in the moving average.
const SMOOTHING_DIVISOR: u32 = 8;

/// The durations of a job's most recently completed tasks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct TaskDurations {
    samples: VecDeque<Duration>,
    /// Exponential moving average of the durations.
    moving_average: Duration,
}

impl TaskDurations {
    pub(crate) fn record(&mut self, duration: Duration) {
        if self.samples.len() == MAX_SAMPLES {
            self.samples.pop_front();
        }
        self.samples.push_back(duration);
        self.moving_average = match self.samples.len() {
            1 => duration,
            _ => (self.moving_average * (SMOOTHING_DIVISOR - 1) + duration) / SMOOTHING_DIVISOR,
        };
    }

    /// Returns the recent durations, oldest first.
    pub(crate) fn samples(&self) -> impl Iterator<Item = Duration> {
        self.samples.iter().copied()
    }

    /// Returns the number of attempts that a worker may queue per slot: one, or more if the tasks are short.
    pub(crate) fn queue_depth(&self, round_trip: Duration) -> u32 {
        self.queue_depth_within(TARGET_QUEUE_TIME, round_trip).max(1)
    }

    /// Returns the number of attempts to queue per slot if they may delay other tasks by `max_delay`, apart from round
    /// trips. This is zero unless the tasks are known to be short.
    pub(crate) fn queue_depth_within(&self, max_delay: Duration, round_trip: Duration) -> u32 {
        if self.samples.len() < MIN_SAMPLES {
            return 0;
        }
        let queue_time = TARGET_QUEUE_TIME.min(max_delay) + round_trip * QUEUED_ROUND_TRIPS;
        let depth = queue_time.as_micros() / self.moving_average.as_micros().max(1);
        depth.min(MAX_QUEUE_DEPTH.into()) as u32
    }

    /// Returns true if the tasks are so short that even a nearby worker queues several per slot.
    pub(crate) fn are_short(&self) -> bool {
        self.queue_depth(Duration::ZERO) > 1
    }

    /// Returns the run time after which a task is a straggler, or `None` if there are too few samples.
    pub(crate) fn straggler_threshold(&self) -> Option<Duration> {
        if self.samples.len() < MIN_SAMPLES {
            return None;
        }
        let mut sorted: Vec<Duration> = self.samples.iter().copied().collect();
        sorted.sort_unstable();
        let median = sorted[sorted.len() / 2];
        Some(median.saturating_mul(STRAGGLER_FACTOR).max(MIN_STRAGGLER_THRESHOLD))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn constant_durations(millis: u64) -> TaskDurations {
        let mut durations = TaskDurations::default();
        for _ in 0..MIN_SAMPLES {
            durations.record(Duration::from_millis(millis));
        }
        durations
    }

    #[test]
    fn shorter_tasks_get_deeper_queues() {
        assert_eq!(TaskDurations::default().queue_depth(Duration::ZERO), 1);
        assert_eq!(
            [0, 1, 10, 50, 150, 5000].map(|millis| constant_durations(millis).queue_depth(Duration::ZERO)),
            [512, 200, 20, 4, 1, 1]
        );
    }

    #[test]
    fn moving_average_tracks_recent_samples() {
        let mut durations = constant_durations(1);
        for _ in 0..100 {
            durations.record(Duration::from_secs(1));
        }
        assert_eq!(durations.queue_depth(Duration::ZERO), 1);
    }

    #[test]
    fn straggler_threshold_is_twice_the_median() {
        assert_eq!(TaskDurations::default().straggler_threshold(), None);
        assert_eq!(constant_durations(100).straggler_threshold(), Some(MIN_STRAGGLER_THRESHOLD));
        assert_eq!(constant_durations(10_000).straggler_threshold(), Some(Duration::from_secs(20)));
    }
}
