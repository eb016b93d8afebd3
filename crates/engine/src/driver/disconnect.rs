//! The last step of a batch: waiting, up to a deadline, until each host's task has told its agent to exit.
//!
//! An agent that is not reached by then exits when its lease expires.

use std::convert::Infallible;
use std::time::Duration;

use titan_store::ending::{Ending, Endings};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use super::messages::HostEvent;
use super::{Driver, resume_panic};

/// Time to reach the hosts, counted from the request to stop, or from the end of the batch if there was none.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Time to reach the hosts that remains however long the tasks took to stop. It allows one more login.
const MIN_TIMEOUT: Duration = Duration::from_millis(2_500);
/// Time to reach the hosts after a second signal.
const HURRIED_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the time at which titan stops waiting for its hosts. Host tasks keep reconnecting while tasks stop, so that time
/// counts: otherwise an unreachable host would be waited for twice.
pub(super) fn deadline(now: Instant, stop_requested_at: Option<Instant>) -> Instant {
    (stop_requested_at.unwrap_or(now) + TIMEOUT).max(now + MIN_TIMEOUT)
}

/// Empties the channel on which host tasks would otherwise block.
pub(super) async fn discard_events(events: &mut mpsc::Receiver<HostEvent>) -> Infallible {
    while events.recv().await.is_some() {}
    std::future::pending().await
}

impl Driver<'_> {
    /// Waits until all host tasks have finished or the deadline has passed. A second signal, before (`is_hurried`) or during
    /// the wait, shortens it.
    pub(super) async fn wait_for_disconnect(
        &mut self,
        mut hosts: JoinSet<()>,
        deadline: Instant,
        is_hurried: bool,
        endings: &mut Endings,
    ) {
        let is_interrupted = self.recorder.ended.ending.is_some();
        let hurry = async {
            // A terminal that is closed may send SIGHUP twice.
            while !is_hurried && endings.next().await == Ending::Hangup {}
            sleep(HURRIED_TIMEOUT).await;
        };
        tokio::select! {
            () = async { while hosts.join_next().await.map(resume_panic).is_some() {} } => {}
            never = discard_events(&mut self.inputs.hosts) => match never {},
            () = hurry, if is_interrupted => {}
            () = sleep_until(deadline) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_spent_stopping_tasks_counts_towards_the_timeout_down_to_its_minimum() {
        let requested_at = Instant::now();
        let remaining_after = |seconds| {
            let now = requested_at + Duration::from_secs(seconds);
            deadline(now, Some(requested_at)) - now
        };
        assert_eq!([0, 1, 6, 60].map(remaining_after), [TIMEOUT, Duration::from_secs(4), MIN_TIMEOUT, MIN_TIMEOUT]);
        assert_eq!(deadline(requested_at, None) - requested_at, TIMEOUT);
    }
}
