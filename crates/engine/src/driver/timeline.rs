//! Produces the timeline events that reports need in addition to the manager's records: why tasks waited, when hosts
//! were unavailable, and each host's traffic. None of this affects scheduling.
//!
//! To *record* an event here means to return it to the driver, which journals it.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::time::Duration;

use titan_config::text::truncate_chars;
use titan_manager::journal::{HostTraffic, TimelineEvent};
use titan_manager::{HostId, ManagerReport, TaskCounts};
use tokio::time::Instant;

use super::notification::Notification;

/// Interval between samples of the wait reasons and the traffic.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of state changes (host outages, wait reasons and speculative attempts) that one process records.
/// Later ones are dropped.
const MAX_STATE_CHANGES: u32 = 10_000;
const MAX_WAIT_REASON_CHARS: usize = 200;
/// Traffic is recorded once the unrecorded amount reaches both `MIN_TRAFFIC_BYTES` and the recorded total divided by
/// `TRAFFIC_GROWTH_DIVISOR`. This keeps the number of events low, while only a small part of the traffic goes
/// unrecorded if Titan is killed.
const MIN_TRAFFIC_BYTES: u64 = 1 << 20;
const TRAFFIC_GROWTH_DIVISOR: u64 = 10;

/// Tracks the most recently recorded state, so that only changes produce timeline events.
pub(super) struct TimelineTracker {
    next_sample_at: Instant,
    /// The last recorded wait reasons, with digits removed because the counts change constantly.
    wait_reason_patterns: Vec<String>,
    unavailable_hosts: BTreeSet<HostId>,
    slots: BTreeMap<HostId, u32>,
    traffic: BTreeMap<HostId, TrafficCounter>,
    remaining_state_changes: u32,
}

/// The traffic to and from one host.
#[derive(Debug, Default, Clone, Copy)]
struct TrafficCounter {
    recorded_bytes: u64,
    /// Traffic not yet recorded in a timeline event.
    unrecorded: HostTraffic,
    /// Traffic not yet sent to the progress display in a notification.
    unreported: HostTraffic,
}

impl TimelineTracker {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            next_sample_at: now + SAMPLE_INTERVAL,
            wait_reason_patterns: Vec::new(),
            unavailable_hosts: BTreeSet::new(),
            slots: BTreeMap::new(),
            traffic: BTreeMap::new(),
            remaining_state_changes: MAX_STATE_CHANGES,
        }
    }

    /// Returns the timeline events for a notification.
    pub(super) fn on_notification(&mut self, notification: &Notification) -> Vec<TimelineEvent> {
        match notification {
            Notification::SessionLost { host, .. }
            | Notification::Disconnected { host, .. }
            | Notification::HostDown { host, .. }
            | Notification::Manager(ManagerReport::Unhealthy { host, .. }) => {
                self.mark_unavailable(*host, TimelineEvent::HostUnreachable(*host))
            }
            Notification::Manager(ManagerReport::Quarantined { host, .. }) => {
                self.mark_unavailable(*host, TimelineEvent::HostQuarantined(*host))
            }
            Notification::HostJoined { host, info } => {
                let sent_bytes = info.launch_stats.sent_bytes.unwrap_or(0);
                self.count_traffic(*host, HostTraffic { sent_bytes, received_bytes: 0 });
                self.mark_available(*host)
            }
            Notification::Reconnected { host }
            | Notification::Manager(
                ManagerReport::QuarantineLifted { host, .. } | ManagerReport::HealthyAgain { host },
            ) => self.mark_available(*host),
            Notification::Manager(ManagerReport::SpeculationStarted { host, .. }) => {
                self.record_state_change(TimelineEvent::SpeculativeAttempt(*host))
            }
            Notification::RowsWarning { text } => vec![TimelineEvent::RowsWarning { text: text.clone() }],
            Notification::FeedFailed { reason } => vec![TimelineEvent::FeedFailed { reason: reason.clone() }],
            _ => Vec::new(),
        }
    }

    /// Records a host's number of slots, if it has changed.
    pub(super) fn set_slots(&mut self, host: HostId, slots: u32) -> Vec<TimelineEvent> {
        let previous_slots = self.slots.insert(host, slots);
        if previous_slots == Some(slots) { Vec::new() } else { vec![TimelineEvent::HostJoined { host, slots }] }
    }

    /// Adds to the traffic count of a host.
    pub(super) fn count_traffic(&mut self, host: HostId, traffic: HostTraffic) {
        let counter = self.traffic.entry(host).or_default();
        counter.unrecorded += traffic;
        counter.unreported += traffic;
    }

    /// Returns true if a sample is due, and if so, schedules the next one.
    pub(super) fn advance_sample_timer_if_due(&mut self, now: Instant) -> bool {
        let is_due = now >= self.next_sample_at;
        if is_due {
            self.next_sample_at = now + SAMPLE_INTERVAL;
        }
        is_due
    }

    /// Returns the events for changes since the last sample. `wait_reasons` are the manager's explanations of why tasks
    /// are waiting.
    pub(super) fn sample(&mut self, counts: &TaskCounts, mut wait_reasons: Vec<String>) -> Vec<TimelineEvent> {
        if counts.is_growing && counts.waiting() == 0 {
            wait_reasons.push("hosts are waiting for more input values".to_owned());
        }
        if counts.running == 0 && counts.scheduled > 0 {
            wait_reasons.push("tasks are queued on their hosts, probably waiting for input files".to_owned());
        }
        if self.remaining_state_changes == 0 {
            wait_reasons.clear();
        }
        let mut events = self.record_grown_traffic();
        let patterns: Vec<String> =
            wait_reasons.iter().map(|reason| reason.chars().filter(|c| !c.is_ascii_digit()).collect()).collect();
        if self.wait_reason_patterns != patterns {
            self.wait_reason_patterns = patterns;
            self.remaining_state_changes = self.remaining_state_changes.saturating_sub(1);
            events.push(TimelineEvent::WaitReasons(
                wait_reasons.iter().map(|reason| truncate_chars(reason, MAX_WAIT_REASON_CHARS)).collect(),
            ));
        }
        events
    }

    /// Returns events for the hosts whose traffic has grown enough to be recorded.
    fn record_grown_traffic(&mut self) -> Vec<TimelineEvent> {
        self.record_traffic(|counter| {
            counter.unrecorded.total_bytes() >= MIN_TRAFFIC_BYTES.max(counter.recorded_bytes / TRAFFIC_GROWTH_DIVISOR)
        })
    }

    /// Returns events for all unrecorded traffic. Called at the end of the run.
    pub(super) fn close(&mut self) -> Vec<TimelineEvent> {
        self.record_traffic(|counter| counter.unrecorded.total_bytes() > 0)
    }

    fn record_traffic(&mut self, is_due: fn(&TrafficCounter) -> bool) -> Vec<TimelineEvent> {
        let due_counters = self.traffic.iter_mut().filter(|(_, counter)| is_due(counter));
        let record = |(&host, counter): (&HostId, &mut TrafficCounter)| {
            counter.recorded_bytes += counter.unrecorded.total_bytes();
            TimelineEvent::BytesTransferred { host, traffic: take(&mut counter.unrecorded) }
        };
        due_counters.map(record).collect()
    }

    /// Returns notifications for the traffic since the last call.
    pub(super) fn take_traffic_notifications(&mut self) -> Vec<Notification> {
        let counters = self.traffic.iter_mut().filter(|(_, counter)| counter.unreported.total_bytes() > 0);
        counters
            .map(|(&host, counter)| Notification::BytesTransferred { host, traffic: take(&mut counter.unreported) })
            .collect()
    }

    fn mark_unavailable(&mut self, host: HostId, event: TimelineEvent) -> Vec<TimelineEvent> {
        // Past the limit, do not track the host. Otherwise `HostAvailable` would be recorded for an outage that was
        // never recorded.
        if self.remaining_state_changes == 0 {
            return Vec::new();
        }
        let was_available = self.unavailable_hosts.insert(host);
        if was_available { self.record_state_change(event) } else { Vec::new() }
    }

    fn mark_available(&mut self, host: HostId) -> Vec<TimelineEvent> {
        if self.unavailable_hosts.remove(&host) { vec![TimelineEvent::HostAvailable(host)] } else { Vec::new() }
    }

    /// Returns `event`, or nothing if the limit on state changes has been reached.
    fn record_state_change(&mut self, event: TimelineEvent) -> Vec<TimelineEvent> {
        let is_within_limit = self.remaining_state_changes > 0;
        self.remaining_state_changes = self.remaining_state_changes.saturating_sub(1);
        if is_within_limit { vec![event] } else { Vec::new() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOST: HostId = HostId(0);
    const OTHER_HOST: HostId = HostId(1);

    fn timeline_events(notifications: impl IntoIterator<Item = Notification>) -> Vec<TimelineEvent> {
        let mut timeline = TimelineTracker::new(Instant::now());
        notifications.into_iter().flat_map(|notification| timeline.on_notification(&notification)).collect()
    }

    #[test]
    fn repeated_availability_changes_are_recorded_once() {
        let disconnected = || Notification::Disconnected { host: HOST, reason: String::new() };
        let reconnected = |host| Notification::Reconnected { host };
        assert_eq!(
            timeline_events([
                disconnected(),
                disconnected(),
                reconnected(HOST),
                reconnected(HOST),
                reconnected(OTHER_HOST)
            ]),
            [TimelineEvent::HostUnreachable(HOST), TimelineEvent::HostAvailable(HOST)]
        );
    }

    #[test]
    fn records_slots_only_on_change() {
        let mut timeline = TimelineTracker::new(Instant::now());
        let events = [4, 4, 2].map(|slots| timeline.set_slots(HOST, slots));
        assert_eq!(
            events,
            [
                vec![TimelineEvent::HostJoined { host: HOST, slots: 4 }],
                vec![],
                vec![TimelineEvent::HostJoined { host: HOST, slots: 2 }]
            ]
        );
    }

    #[test]
    fn ignores_wait_reasons_that_differ_only_in_numbers() {
        let mut timeline = TimelineTracker::new(Instant::now());
        let mut sample = |wait_reasons: &[&str]| {
            timeline.sample(&TaskCounts::default(), wait_reasons.iter().map(|reason| (*reason).into()).collect())
        };
        assert_eq!(sample(&[]), []);
        assert_eq!(sample(&["3 wait for b"]), [TimelineEvent::WaitReasons(vec!["3 wait for b".to_owned()])]);
        assert_eq!(sample(&["2 wait for b"]), []);
        assert_eq!(sample(&[]), [TimelineEvent::WaitReasons(vec![])]);
    }

    #[test]
    fn recorded_outage_still_ends_after_change_limit() {
        let mut timeline = TimelineTracker::new(Instant::now());
        timeline.remaining_state_changes = 2;
        let disconnected = Notification::Disconnected { host: HOST, reason: String::new() };
        let quarantined = Notification::Manager(ManagerReport::Quarantined {
            host: OTHER_HOST,
            consecutive_faults: 1,
            reason: "disk full".into(),
            duration: Duration::ZERO,
        });
        assert_eq!(timeline.on_notification(&disconnected), [TimelineEvent::HostUnreachable(HOST)]);
        assert_eq!(
            timeline.sample(&TaskCounts::default(), vec!["a".to_owned()]),
            [TimelineEvent::WaitReasons(vec!["a".to_owned()])]
        );
        assert_eq!(timeline.on_notification(&quarantined), []);
        assert_eq!(
            timeline.on_notification(&Notification::Reconnected { host: HOST }),
            [TimelineEvent::HostAvailable(HOST)]
        );
        assert_eq!(timeline.sample(&TaskCounts::default(), vec!["b".to_owned()]), [TimelineEvent::WaitReasons(vec![])]);
        assert_eq!(timeline.sample(&TaskCounts::default(), vec!["c".to_owned()]), []);
    }

    #[test]
    fn traffic_is_always_reported_but_recorded_only_after_growth() {
        let mut timeline = TimelineTracker::new(Instant::now());
        let traffic = |sent_bytes| HostTraffic { sent_bytes, received_bytes: 0 };
        let transferred =
            |sent_bytes| vec![TimelineEvent::BytesTransferred { host: HOST, traffic: traffic(sent_bytes) }];
        timeline.count_traffic(HOST, traffic(1));
        assert_eq!(
            (
                timeline.take_traffic_notifications().len(),
                timeline.take_traffic_notifications().len(),
                timeline.record_grown_traffic()
            ),
            (1, 0, vec![])
        );
        timeline.count_traffic(HOST, traffic(20 * MIN_TRAFFIC_BYTES));
        assert_eq!(timeline.record_grown_traffic(), transferred(20 * MIN_TRAFFIC_BYTES + 1));
        timeline.count_traffic(HOST, traffic(MIN_TRAFFIC_BYTES));
        assert_eq!(
            (timeline.record_grown_traffic(), timeline.close(), timeline.close()),
            (vec![], transferred(MIN_TRAFFIC_BYTES), vec![])
        );
    }
}
