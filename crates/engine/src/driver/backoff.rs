//! Decides when to relaunch a host's agent after a failure, and when to give up. A launch does not always contact the
//! host: after a refused login, the ssh launcher waits much longer (`ssh/access.rs` in `titan-launch`).

use std::time::Duration;

use titan_launch::LaunchErrorKind;
use tokio::time::Instant;

/// Initial retry delay. It doubles each time, up to `MAX_DELAY`.
const INITIAL_DELAY: Duration = Duration::from_millis(250);
const MAX_DELAY: Duration = Duration::from_secs(5);
/// Duration of a failure streak after which delays may grow to `LONG_DELAY`, so that a powered-off host is rarely
/// polled.
const LONG_STREAK: Duration = Duration::from_secs(600);
const LONG_DELAY: Duration = Duration::from_secs(30);
/// A session that lasts longer than this ends a failure streak.
const STABLE_SESSION: Duration = Duration::from_secs(10);

/// Number of consecutive short sessions that indicates a persistent problem.
const SHORT_SESSIONS: u32 = 3;

/// Limits on how long a host's failures are tolerated.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RetryPolicy {
    pub lease: Duration,
    /// Whether to wait for hosts that are unreachable at the start.
    pub waits_at_start: bool,
    pub start_timeout: Duration,
}

/// Failures and sessions of a host in this batch.
#[derive(Debug, Default)]
pub(crate) struct History {
    has_joined: bool,
    streak: Option<Streak>,
    /// Short sessions since the last steady session or failed start.
    short_sessions: u32,
}

/// A streak of failed launches and short sessions.
#[derive(Debug)]
struct Streak {
    since: Instant,
    wait: Duration,
}

impl History {
    /// Records the end of a session with this duration.
    pub(crate) fn on_session_ended(&mut self, lived: Duration) {
        self.has_joined = true;
        if lived > STABLE_SESSION {
            self.streak = None;
            self.short_sessions = 0;
        } else {
            self.short_sessions += 1;
        }
    }

    /// Records a failed launch. This resets the count of short sessions, which are a different kind of failure.
    pub(crate) fn on_start_failed(&mut self) {
        self.short_sessions = 0;
    }

    /// Returns the delay before the next launch, or `None` to give up. A host that has joined before is retried while
    /// the batch runs, unless its sessions keep ending immediately for the length of the lease; the manager decides
    /// when the batch has had no host for too long. A host that has never joined is retried only if such hosts are
    /// waited for, or for `start_timeout` if the error is transient.
    pub(crate) fn next_wait(
        &mut self,
        now: Instant,
        kind: LaunchErrorKind,
        RetryPolicy { lease, waits_at_start, start_timeout }: RetryPolicy,
    ) -> Option<Duration> {
        let is_waited_for = self.has_joined || waits_at_start;
        let streak = self.streak.get_or_insert(Streak { since: now, wait: INITIAL_DELAY });
        let lasted = now.duration_since(streak.since);
        let is_useless = self.short_sessions >= SHORT_SESSIONS && lasted >= lease.max(STABLE_SESSION);
        let is_given_up = match kind {
            _ if is_useless => true,
            LaunchErrorKind::Permanent => true,
            LaunchErrorKind::Rejected => !self.has_joined,
            LaunchErrorKind::Unreachable => !is_waited_for,
            LaunchErrorKind::Transient | LaunchErrorKind::Busy => !is_waited_for && lasted >= start_timeout,
        };
        if is_given_up {
            return None;
        }
        let wait = streak.wait;
        streak.wait = (wait * 2).min(if lasted < LONG_STREAK { MAX_DELAY } else { LONG_DELAY });
        Some(wait)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEASE: Duration = Duration::from_secs(60);
    const START: Duration = Duration::from_secs(30);
    const USUAL: RetryPolicy = RetryPolicy { lease: LEASE, waits_at_start: false, start_timeout: START };

    #[test]
    fn a_host_that_was_never_there_is_given_up_at_once_unless_sshd_was_busy_or_it_is_waited_for() {
        let now = Instant::now();
        assert_eq!(History::default().next_wait(now, LaunchErrorKind::Unreachable, USUAL), None);
        assert_eq!(
            History::default().next_wait(
                now,
                LaunchErrorKind::Unreachable,
                RetryPolicy { waits_at_start: true, ..USUAL }
            ),
            Some(INITIAL_DELAY)
        );
        let mut busy = History::default();
        assert_eq!(busy.next_wait(now, LaunchErrorKind::Busy, USUAL), Some(INITIAL_DELAY));
        assert_eq!(busy.next_wait(now + START, LaunchErrorKind::Busy, USUAL), None);
    }

    #[test]
    fn a_lost_host_is_tried_as_long_as_the_batch_goes_on_with_growing_waits() {
        let mut history = History::default();
        history.on_session_ended(Duration::from_secs(1));
        let mut now = Instant::now();
        let begun = now;
        let mut waits = Vec::new();
        while now - begun < LONG_STREAK * 2 {
            let wait = history.next_wait(now, LaunchErrorKind::Unreachable, USUAL).unwrap();
            waits.push(wait.as_millis());
            now += wait;
        }
        assert_eq!(waits[..6], [250, 500, 1_000, 2_000, 4_000, 5_000]);
        assert_eq!(waits.last(), Some(&30_000));
    }

    #[test]
    fn a_stable_session_ends_a_failure_streak() {
        let mut history = History::default();
        let now = Instant::now();
        history.on_session_ended(Duration::from_secs(1));
        assert_eq!(history.next_wait(now, LaunchErrorKind::Unreachable, USUAL), Some(INITIAL_DELAY));
        assert_eq!(history.next_wait(now, LaunchErrorKind::Unreachable, USUAL), Some(INITIAL_DELAY * 2));
        history.on_session_ended(STABLE_SESSION * 2);
        assert_eq!(history.next_wait(now + START, LaunchErrorKind::Unreachable, USUAL), Some(INITIAL_DELAY));
    }

    #[test]
    fn a_permanent_error_is_not_retried() {
        let mut history = History::default();
        history.on_session_ended(Duration::from_secs(1));
        assert_eq!(
            history.next_wait(
                Instant::now(),
                LaunchErrorKind::Permanent,
                RetryPolicy { waits_at_start: true, ..USUAL }
            ),
            None
        );
    }

    #[test]
    fn a_host_that_was_there_is_no_stranger() {
        let now = Instant::now();
        let waits = RetryPolicy { waits_at_start: true, ..USUAL };
        assert_eq!(
            History::default().next_wait(now, LaunchErrorKind::Rejected, waits),
            None,
            "a name that was mistyped"
        );
        assert_eq!(History::default().next_wait(now, LaunchErrorKind::Transient, USUAL), Some(INITIAL_DELAY));
        let mut history = History::default();
        history.on_session_ended(STABLE_SESSION * 2);
        assert_eq!(history.next_wait(now, LaunchErrorKind::Rejected, USUAL), Some(INITIAL_DELAY));
        assert!(history.next_wait(now + LEASE * 9, LaunchErrorKind::Rejected, USUAL).is_some());
    }

    #[test]
    fn a_host_that_comes_and_goes_at_once_is_given_up_when_that_has_lasted_for_a_lease() {
        let mut history = History::default();
        let (mut now, begun) = (Instant::now(), Instant::now());
        loop {
            history.on_session_ended(Duration::from_millis(100));
            match history.next_wait(now, LaunchErrorKind::Unreachable, USUAL) {
                Some(wait) => now += wait,
                None => break,
            }
        }
        assert!(now - begun >= LEASE && now - begun < LEASE + MAX_DELAY);
    }
}
