//! The last step of a run: waiting, up to a deadline, for the host supervisors to shut down their agents.
//!
//! An agent that cannot be reached in time exits when its lease expires.

use std::collections::BTreeMap;
use std::time::Duration;

use titan_manager::HostId;
use titan_store::shutdown::{ShutdownReason, ShutdownReceiver};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use super::messages::HostEvent;
use super::{BatchDriver, propagate_panic};

/// Time allowed for reaching the hosts. It starts at the stop request, or at the end of the batch if there was no
/// request.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum time allowed for reaching the hosts, however long the tasks took to stop. It is enough for one more SSH
/// login.
const MIN_DISCONNECT_TIMEOUT: Duration = Duration::from_millis(2_500);
/// Time allowed for reaching the hosts after a second signal.
const ABORT_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the time at which Titan stops waiting for its hosts.
///
/// The time spent stopping tasks counts toward the timeout, because supervisors keep reconnecting during that time.
/// Otherwise Titan would wait twice for an unreachable host.
pub(super) fn deadline(now: Instant, stop_requested_at: Option<Instant>) -> Instant {
    (stop_requested_at.unwrap_or(now) + DISCONNECT_TIMEOUT).max(now + MIN_DISCONNECT_TIMEOUT)
}

/// Drains the event channel, so that supervisors do not block on it. Removes each host whose agent has exited from
/// `unconfirmed_hosts`. Never returns.
pub(super) async fn drain_events(
    events: &mut mpsc::Receiver<HostEvent>,
    unconfirmed_hosts: &mut BTreeMap<HostId, Duration>,
) -> ! {
    while let Some(event) = events.recv().await {
        confirm_host(&event, unconfirmed_hosts);
    }
    std::future::pending().await
}

fn confirm_host(event: &HostEvent, unconfirmed_hosts: &mut BTreeMap<HostId, Duration>) {
    if let HostEvent::CleanedUp { host } = event {
        unconfirmed_hosts.remove(host);
    }
}

impl BatchDriver<'_> {
    /// Waits until all supervisors have exited or the deadline has passed.
    ///
    /// If a signal stopped the batch, a second signal shortens the wait. `is_aborted` is true if the second signal has
    /// already arrived.
    pub(super) async fn wait_for_disconnect(
        &mut self,
        mut join_set: JoinSet<()>,
        deadline: Instant,
        is_aborted: bool,
        shutdown: &mut ShutdownReceiver,
    ) {
        let is_interrupted = self.core.report.shutdown_reason.is_some();
        let abort_timer = async {
            // Ignore SIGHUP as a second signal, because closing a terminal may send it twice.
            while !is_aborted && shutdown.next().await == ShutdownReason::Hangup {}
            sleep(ABORT_TIMEOUT).await;
        };
        let join_all = async {
            while let Some(result) = join_set.join_next().await {
                propagate_panic(result);
            }
        };
        let unconfirmed_hosts = &mut self.core.report.unconfirmed_hosts;
        tokio::select! {
            () = join_all => {}
            never = drain_events(&mut self.inputs.host_events, unconfirmed_hosts) => match never {},
            () = abort_timer, if is_interrupted => {}
            () = sleep_until(deadline) => {}
        }
        while let Ok(event) = self.inputs.host_events.try_recv() {
            confirm_host(&event, &mut self.core.report.unconfirmed_hosts);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_spent_stopping_tasks_shortens_timeout_to_minimum() {
        let requested_at = Instant::now();
        let remaining_after = |seconds| {
            let now = requested_at + Duration::from_secs(seconds);
            deadline(now, Some(requested_at)) - now
        };
        assert_eq!(
            [0, 1, 6, 60].map(remaining_after),
            [DISCONNECT_TIMEOUT, Duration::from_secs(4), MIN_DISCONNECT_TIMEOUT, MIN_DISCONNECT_TIMEOUT]
        );
        assert_eq!(deadline(requested_at, None) - requested_at, DISCONNECT_TIMEOUT);
    }
}
