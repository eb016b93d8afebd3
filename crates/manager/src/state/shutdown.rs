//! Whether the batch is stopping, why, and with which verdict it ends.

use crate::config::{Config, Halt, HaltWhy};
use crate::effect::{End, Verdict};
use crate::status::Counts;

/// Least number of ended tasks for which a percentage of them counts.
const FEWEST_FOR_PERCENT: u64 = 3;

/// Reason why no more tasks start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stop {
    Cancelled,
    /// The halt policy has triggered.
    Halted(Halt),
    /// Results cannot be stored.
    StorageFailed,
    /// No host can do what is left.
    Unable,
}

/// The way to the end of a batch. A batch that is stopping never runs again, and it has one verdict.
#[derive(Debug, Default)]
pub(crate) struct Shutdown {
    reason: Option<Stop>,
    /// End of the manager that this one follows.
    followed: Option<End>,
    verdict: Option<Verdict>,
}

impl Shutdown {
    pub(crate) fn stop(&mut self, reason: Stop) {
        self.reason = Some(reason);
    }

    pub(crate) fn reason(&self) -> Option<Stop> {
        self.reason
    }

    /// Returns true if the batch stops for a reason that does not apply when it is resumed.
    pub(crate) fn is_interrupted(&self) -> bool {
        self.reason.is_some_and(|stop| !matches!(stop, Stop::Halted(_)))
    }

    pub(crate) fn follow(&mut self, end: End) {
        self.followed = Some(end);
    }

    pub(crate) fn followed(&self) -> Option<End> {
        self.followed
    }

    /// Returns how the batch ends if all of its tasks have finished.
    pub(crate) fn end(&self, config: &Config, counts: Counts) -> End {
        let halted = config.halt.filter(|halt| config.follows && is_due(halt.why, counts.completed, counts.failed));
        self.followed.unwrap_or(match self.reason.or(halted.map(Stop::Halted)) {
            None => End::Done,
            Some(Stop::Cancelled) => End::Cancelled,
            Some(Stop::Unable) => End::NoWorkers,
            Some(Stop::StorageFailed) => End::Halted(false),
            Some(Stop::Halted(Halt { why, .. })) => End::Halted(match why {
                HaltWhy::Completed(_) => true,
                HaltWhy::Ended(_) => counts.failed == 0,
                HaltWhy::Failed(_) | HaltWhy::FailedPercent(_) => false,
            }),
        })
    }

    pub(crate) fn finish(&mut self, end: End, Counts { completed, failed, cancelled, .. }: Counts) -> Verdict {
        *self.verdict.insert(Verdict { end, completed, failed, cancelled })
    }

    pub(crate) fn verdict(&self) -> Option<Verdict> {
        self.verdict
    }
}

/// Returns true if the condition of a halt is met. Tasks that were CANCELLED because of others don't count, because nothing was tried.
pub(crate) fn is_due(why: HaltWhy, completed: u64, failed: u64) -> bool {
    let ended = completed + failed;
    match why {
        HaltWhy::Failed(least) => failed >= least,
        HaltWhy::Completed(least) => completed >= least,
        HaltWhy::Ended(least) => ended >= least,
        HaltWhy::FailedPercent(percent) => {
            ended >= FEWEST_FOR_PERCENT && failed > 0 && failed * 100 >= ended * u64::from(percent)
        }
    }
}
