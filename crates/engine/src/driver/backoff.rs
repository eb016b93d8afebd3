//! Decides when to relaunch a host's agent after a failure, and when to give up.
//!
//! A relaunch does not always contact the host: after a rejected login, the SSH launcher in `titan-launch` applies its
//! own, much longer backoff.

use std::time::Duration;

use titan_launch::LaunchErrorKind;
use tokio::time::Instant;

/// Initial retry delay. It doubles after each failure, up to `MAX_DELAY`.
const INITIAL_DELAY: Duration = Duration::from_millis(250);
const MAX_DELAY: Duration = Duration::from_secs(5);
/// Once a failure streak has lasted this long, delays may grow to `LONG_STREAK_MAX_DELAY`, so that a powered-off host
/// is rarely polled.
const LONG_STREAK_THRESHOLD: Duration = Duration::from_secs(600);
const LONG_STREAK_MAX_DELAY: Duration = Duration::from_secs(30);
/// A session that lasts longer than this ends a failure streak.
const STABLE_SESSION_THRESHOLD: Duration = Duration::from_secs(10);

/// Number of consecutive short sessions after which a host counts as flapping: it keeps joining and dropping out.
const FLAPPING_SESSION_COUNT: u32 = 3;

/// Limits on how long a host's failures are tolerated.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RelaunchPolicy {
    /// The agents' lease, which is also how long a flapping host is retried.
    pub lease: Duration,
    /// Whether to keep retrying hosts that have never been reachable.
    pub waits_for_initially_unreachable_hosts: bool,
    /// How long transient errors are retried for a host that has never joined.
    pub start_timeout: Duration,
}

/// The backoff state of one host.
#[derive(Debug, Default)]
pub(crate) struct RelaunchBackoff {
    /// Whether the host's agent has ever started a session.
    has_joined: bool,
    streak: Option<FailureStreak>,
    /// Number of short sessions since the last stable session or failed launch.
    short_sessions: u32,
}

/// A series of consecutive failed launches and short sessions.
#[derive(Debug)]
struct FailureStreak {
    started_at: Instant,
    next_delay: Duration,
}

impl RelaunchBackoff {
    /// Records that a session has ended after `duration`.
    pub(crate) fn on_session_ended(&mut self, duration: Duration) {
        self.has_joined = true;
        if duration > STABLE_SESSION_THRESHOLD {
            self.streak = None;
            self.short_sessions = 0;
        } else {
            self.short_sessions += 1;
        }
    }

    /// Records a failed launch. This resets the count of short sessions, which are a different kind of failure.
    pub(crate) fn on_launch_failed(&mut self) {
        self.short_sessions = 0;
    }

    /// Returns the delay before the next launch, or `None` to give up. A permanent error is never retried.
    ///
    /// A host that has joined before is retried indefinitely, unless it has been flapping for a full lease. The manager
    /// decides when the batch has been without hosts for too long.
    ///
    /// A host that has never joined is not retried after a rejection. After other errors, it is retried indefinitely if
    /// `waits_for_initially_unreachable_hosts` is set. Otherwise only transient and busy errors are retried, for up to
    /// `start_timeout`.
    pub(crate) fn next_delay(
        &mut self,
        now: Instant,
        error_kind: LaunchErrorKind,
        RelaunchPolicy { lease, waits_for_initially_unreachable_hosts, start_timeout }: RelaunchPolicy,
    ) -> Option<Duration> {
        let waits_for_host = self.has_joined || waits_for_initially_unreachable_hosts;
        let streak = self.streak.get_or_insert(FailureStreak { started_at: now, next_delay: INITIAL_DELAY });
        let streak_duration = now.duration_since(streak.started_at);
        let is_flapping =
            self.short_sessions >= FLAPPING_SESSION_COUNT && streak_duration >= lease.max(STABLE_SESSION_THRESHOLD);
        let should_give_up = match error_kind {
            _ if is_flapping => true,
            LaunchErrorKind::Permanent => true,
            LaunchErrorKind::Rejected => !self.has_joined,
            LaunchErrorKind::Unreachable => !waits_for_host,
            LaunchErrorKind::Transient | LaunchErrorKind::Busy => !waits_for_host && streak_duration >= start_timeout,
        };
        if should_give_up {
            return None;
        }
        let delay = streak.next_delay;
        streak.next_delay =
            (delay * 2).min(if streak_duration < LONG_STREAK_THRESHOLD { MAX_DELAY } else { LONG_STREAK_MAX_DELAY });
        Some(delay)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEASE: Duration = Duration::from_secs(60);
    const START_TIMEOUT: Duration = Duration::from_secs(30);
    const DEFAULT_POLICY: RelaunchPolicy =
        RelaunchPolicy { lease: LEASE, waits_for_initially_unreachable_hosts: false, start_timeout: START_TIMEOUT };

    #[test]
    fn new_host_is_retried_only_if_busy_or_policy_waits() {
        let now = Instant::now();
        assert_eq!(RelaunchBackoff::default().next_delay(now, LaunchErrorKind::Unreachable, DEFAULT_POLICY), None);
        assert_eq!(
            RelaunchBackoff::default().next_delay(
                now,
                LaunchErrorKind::Unreachable,
                RelaunchPolicy { waits_for_initially_unreachable_hosts: true, ..DEFAULT_POLICY }
            ),
            Some(INITIAL_DELAY)
        );
        let mut backoff = RelaunchBackoff::default();
        assert_eq!(backoff.next_delay(now, LaunchErrorKind::Busy, DEFAULT_POLICY), Some(INITIAL_DELAY));
        assert_eq!(backoff.next_delay(now + START_TIMEOUT, LaunchErrorKind::Busy, DEFAULT_POLICY), None);
    }

    #[test]
    fn lost_host_is_retried_indefinitely_with_growing_delays() {
        let mut backoff = RelaunchBackoff::default();
        backoff.on_session_ended(Duration::from_secs(1));
        let mut now = Instant::now();
        let started_at = now;
        let mut delays_ms = Vec::new();
        while now - started_at < LONG_STREAK_THRESHOLD * 2 {
            let delay = backoff.next_delay(now, LaunchErrorKind::Unreachable, DEFAULT_POLICY).unwrap();
            delays_ms.push(delay.as_millis());
            now += delay;
        }
        assert_eq!(delays_ms[..6], [250, 500, 1_000, 2_000, 4_000, 5_000]);
        assert_eq!(delays_ms.last(), Some(&30_000));
    }

    #[test]
    fn stable_session_resets_delay() {
        let mut backoff = RelaunchBackoff::default();
        let now = Instant::now();
        backoff.on_session_ended(Duration::from_secs(1));
        assert_eq!(backoff.next_delay(now, LaunchErrorKind::Unreachable, DEFAULT_POLICY), Some(INITIAL_DELAY));
        assert_eq!(backoff.next_delay(now, LaunchErrorKind::Unreachable, DEFAULT_POLICY), Some(INITIAL_DELAY * 2));
        backoff.on_session_ended(STABLE_SESSION_THRESHOLD * 2);
        assert_eq!(
            backoff.next_delay(now + START_TIMEOUT, LaunchErrorKind::Unreachable, DEFAULT_POLICY),
            Some(INITIAL_DELAY)
        );
    }

    #[test]
    fn permanent_error_is_not_retried() {
        let mut backoff = RelaunchBackoff::default();
        backoff.on_session_ended(Duration::from_secs(1));
        assert_eq!(
            backoff.next_delay(
                Instant::now(),
                LaunchErrorKind::Permanent,
                RelaunchPolicy { waits_for_initially_unreachable_hosts: true, ..DEFAULT_POLICY }
            ),
            None
        );
    }

    #[test]
    fn rejection_is_retried_only_if_host_has_joined_before() {
        let now = Instant::now();
        let waiting_policy = RelaunchPolicy { waits_for_initially_unreachable_hosts: true, ..DEFAULT_POLICY };
        assert_eq!(
            RelaunchBackoff::default().next_delay(now, LaunchErrorKind::Rejected, waiting_policy),
            None,
            "the host name may be mistyped"
        );
        assert_eq!(
            RelaunchBackoff::default().next_delay(now, LaunchErrorKind::Transient, DEFAULT_POLICY),
            Some(INITIAL_DELAY)
        );
        let mut backoff = RelaunchBackoff::default();
        backoff.on_session_ended(STABLE_SESSION_THRESHOLD * 2);
        assert_eq!(backoff.next_delay(now, LaunchErrorKind::Rejected, DEFAULT_POLICY), Some(INITIAL_DELAY));
        assert!(backoff.next_delay(now + LEASE * 9, LaunchErrorKind::Rejected, DEFAULT_POLICY).is_some());
    }

    #[test]
    fn gives_up_on_flapping_host_after_one_lease() {
        let mut backoff = RelaunchBackoff::default();
        let mut now = Instant::now();
        let started_at = Instant::now();
        loop {
            backoff.on_session_ended(Duration::from_millis(100));
            match backoff.next_delay(now, LaunchErrorKind::Unreachable, DEFAULT_POLICY) {
                Some(delay) => now += delay,
                None => break,
            }
        }
        assert!(now - started_at >= LEASE && now - started_at < LEASE + MAX_DELAY);
    }
}
