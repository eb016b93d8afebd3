//! Records what reports need beyond the manager's records: why tasks waited, when hosts were disconnected, which work
//! was wasted, and the traffic of each host. It makes no decisions.

use std::mem::take;
use std::time::Duration;

use titan_collections::{SortedMap, SortedSet};
use titan_config::text::cut;
use titan_manager::journal::{Aside, Traffic, Why};
use titan_manager::{Counts, HostId, Report};
use titan_proto::id::{AttemptId, TaskId};
use tokio::time::Instant;

use super::notification::Notification;

/// Interval between two samples.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum numbers of changes and of wasted attempts that one process records. Later ones are dropped.
const MAX_CHANGES: u32 = 10_000;
const MAX_WASTED: u32 = 20_000;
/// Maximum length of a reason, in characters.
const MAX_CHARS: usize = 200;
/// Minimum traffic for an intermediate entry, and the fraction by which it must have grown since the last one. A host
/// thus has few entries, and little of the count is lost if titan is killed.
const MIN_TRAFFIC_BYTES: u64 = 1 << 20;
const GROWTH: u64 = 10;

/// The most recently recorded state.
pub(super) struct Timeline {
    next_sample: Instant,
    /// The last reasons for waiting, without their numbers, which change all the time.
    waits: Vec<String>,
    /// Hosts that are currently unavailable.
    out: SortedSet<HostId>,
    slots: SortedMap<HostId, u32>,
    running: SortedMap<(TaskId, HostId), (AttemptId, Instant)>,
    traffic: SortedMap<HostId, Counted>,
    is_stopping: bool,
    changes_left: u32,
    wasted_left: u32,
}

/// Traffic of a host.
#[derive(Debug, Default, Clone, Copy)]
struct Counted {
    recorded_bytes: u64,
    unrecorded: Traffic,
    /// Traffic not yet reported to the observer.
    unreported: Traffic,
}

impl Timeline {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            next_sample: now + SAMPLE_INTERVAL,
            waits: Vec::new(),
            out: SortedSet::new(),
            slots: SortedMap::new(),
            running: SortedMap::new(),
            traffic: SortedMap::new(),
            is_stopping: false,
            changes_left: MAX_CHANGES,
            wasted_left: MAX_WASTED,
        }
    }

    /// Returns the timeline entries for a notification.
    pub(super) fn on_notification(&mut self, now: Instant, notification: &Notification) -> Vec<Aside> {
        match notification {
            Notification::Lost { host, .. }
            | Notification::Away { host, .. }
            | Notification::Down { host, .. }
            | Notification::Manager(Report::Unhealthy { host, .. }) => self.leave(*host, Aside::Away(*host)),
            Notification::Manager(Report::Quarantined { host, .. }) => self.leave(*host, Aside::Quarantined(*host)),
            Notification::Joined { host, joined } => {
                let sent_bytes = joined.stats.sent_bytes.unwrap_or(0);
                self.count(*host, Traffic { sent_bytes, received_bytes: 0 });
                self.rejoin(*host)
            }
            Notification::Back { host }
            | Notification::Manager(Report::Released { host, .. } | Report::HealthyAgain { host }) => {
                self.rejoin(*host)
            }
            Notification::Manager(report) => self.report(now, report),
            Notification::Missed(end) => self.end_all(now, end.task, Why::Stopped),
            Notification::Stopping(_) | Notification::Cancelling => {
                self.is_stopping = true;
                Vec::new()
            }
            _ => Vec::new(),
        }
    }

    fn report(&mut self, now: Instant, report: &Report) -> Vec<Aside> {
        match report {
            Report::Started { task, attempt, host } => {
                self.running.insert((*task, *host), (*attempt, now));
                Vec::new()
            }
            Report::Adopted { task, attempt, host, elapsed } => {
                self.running.insert((*task, *host), (*attempt, now.checked_sub(*elapsed).unwrap_or(now)));
                Vec::new()
            }
            Report::Completed { task, host, .. } => {
                self.running.remove(&(*task, *host));
                self.end_all(now, *task, Why::Slower)
            }
            // The end of a FAILED task includes the duration of its last attempt.
            Report::AttemptFailed { task, host, attempt, of, process: Some(_), .. } if attempt >= of => {
                self.running.remove(&(*task, *host));
                Vec::new()
            }
            Report::AttemptFailed { task, host, process, .. } => {
                let ran = process.map(|process| Duration::from_micros(process.wall_us));
                self.end(now, *task, *host, ran, Why::Failed)
            }
            Report::HostLacks { task, host, .. } | Report::SetupFailed { task, host, .. } => {
                self.end(now, *task, *host, None, Why::Failed)
            }
            Report::Requeued { task, host, .. } => self.end(now, *task, *host, None, Why::Stopped),
            Report::Lost { host, .. } => {
                let lost: Vec<TaskId> =
                    self.running.keys().filter(|(_, at)| at == host).map(|(task, _)| *task).collect();
                let why = if self.is_stopping { Why::Stopped } else { Why::Lost };
                lost.into_iter().flat_map(|task| self.end(now, task, *host, None, why)).collect()
            }
            Report::Speculated { host, .. } => self.change(Aside::Helps(*host)),
            _ => Vec::new(),
        }
    }

    /// Records a host's number of slots, if it has changed.
    pub(super) fn join(&mut self, host: HostId, slots: u32) -> Vec<Aside> {
        let before = self.slots.insert(host, slots);
        if before == Some(slots) { Vec::new() } else { vec![Aside::Slots { host, slots }] }
    }

    /// Counts traffic to and from a host.
    pub(super) fn count(&mut self, host: HostId, traffic: Traffic) {
        let counted = self.traffic.entry(host).or_default();
        counted.unrecorded += traffic;
        counted.unreported += traffic;
    }

    /// Returns true if the next sample is due.
    pub(super) fn is_due(&mut self, now: Instant) -> bool {
        let is_due = now >= self.next_sample;
        if is_due {
            self.next_sample = now + SAMPLE_INTERVAL;
        }
        is_due
    }

    /// Returns the changes since the last sample. `waits` are the manager's reasons why tasks wait.
    pub(super) fn sample(&mut self, counts: &Counts, mut waits: Vec<String>) -> Vec<Aside> {
        let Counts { total, scheduled, running, completed, failed, cancelled, is_growing } = *counts;
        let pending = total.saturating_sub(scheduled + running + completed + failed + cancelled);
        if is_growing && pending + scheduled == 0 {
            waits.push("hosts are waiting for more input values".to_owned());
        }
        if running == 0 && scheduled > 0 {
            waits.push("tasks are queued on their hosts, probably waiting for input files".to_owned());
        }
        if self.changes_left == 0 {
            waits.clear();
        }
        let mut asides = self.grown();
        let shapes: Vec<String> =
            waits.iter().map(|why| why.chars().filter(|c| !c.is_ascii_digit()).collect()).collect();
        if self.waits != shapes {
            self.waits = shapes;
            self.changes_left = self.changes_left.saturating_sub(1);
            asides.push(Aside::Waits(waits.iter().map(|why| cut(why, MAX_CHARS)).collect()));
        }
        asides
    }

    /// Returns the traffic that has grown enough to be recorded.
    fn grown(&mut self) -> Vec<Aside> {
        self.record_traffic(|counted| {
            counted.unrecorded.bytes() >= MIN_TRAFFIC_BYTES.max(counted.recorded_bytes / GROWTH)
        })
    }

    /// Returns all unrecorded traffic, at the end of the batch.
    pub(super) fn close(&mut self) -> Vec<Aside> {
        self.record_traffic(|counted| counted.unrecorded.bytes() > 0)
    }

    fn record_traffic(&mut self, is_due: fn(&Counted) -> bool) -> Vec<Aside> {
        let due = self.traffic.iter_mut().filter(|(_, counted)| is_due(counted));
        let record = |(&host, counted): (&HostId, &mut Counted)| {
            counted.recorded_bytes += counted.unrecorded.bytes();
            Aside::Moved { host, traffic: take(&mut counted.unrecorded) }
        };
        due.map(record).collect()
    }

    /// Returns the traffic since the last call, for display.
    pub(super) fn take_traffic(&mut self) -> Vec<Notification> {
        let moved = self.traffic.iter_mut().filter(|(_, counted)| counted.unreported.bytes() > 0);
        moved.map(|(&host, counted)| Notification::Moved { host, traffic: take(&mut counted.unreported) }).collect()
    }

    fn leave(&mut self, host: HostId, aside: Aside) -> Vec<Aside> {
        // A change that was not recorded needs no end either.
        if self.changes_left > 0 && self.out.insert(host) { self.change(aside) } else { Vec::new() }
    }

    fn rejoin(&mut self, host: HostId) -> Vec<Aside> {
        if self.out.remove(&host) { vec![Aside::Back(host)] } else { Vec::new() }
    }

    fn change(&mut self, aside: Aside) -> Vec<Aside> {
        let has_room = self.changes_left > 0;
        self.changes_left = self.changes_left.saturating_sub(1);
        if has_room { vec![aside] } else { Vec::new() }
    }

    /// Ends all attempts at a task.
    fn end_all(&mut self, now: Instant, task: TaskId, why: Why) -> Vec<Aside> {
        let of_task = self.running.range((task, HostId(0))..=(task, HostId(u32::MAX)));
        let hosts: Vec<HostId> = of_task.map(|((_, host), _)| *host).collect();
        hosts.into_iter().flat_map(|host| self.end(now, task, host, None, why)).collect()
    }

    /// Ends a wasted attempt. `ran` is its duration, if its host measured it.
    fn end(&mut self, now: Instant, task: TaskId, host: HostId, ran: Option<Duration>, why: Why) -> Vec<Aside> {
        let Some((attempt, since)) = self.running.remove(&(task, host)) else { return Vec::new() };
        if self.wasted_left == 0 {
            return Vec::new();
        }
        self.wasted_left -= 1;
        let ran = ran.unwrap_or_else(|| now.saturating_duration_since(since));
        vec![Aside::InVain { task, attempt, host, ran_ms: ran.as_millis() as u64, why }]
    }
}

#[cfg(test)]
mod tests {
    use titan_manager::{Lifecycle, TaskEnd};
    use titan_proto::id::{Epoch, JobId};

    use super::*;

    const HOST: HostId = HostId(0);
    const OTHER: HostId = HostId(1);

    fn task(index: u32) -> TaskId {
        TaskId { job: JobId(0), index }
    }

    fn attempt(number: u32) -> AttemptId {
        AttemptId { epoch: Epoch(1), number }
    }

    fn started(number: u32, host: HostId) -> Notification {
        Notification::Manager(Report::Started { task: task(number / 10), attempt: attempt(number), host })
    }

    fn completed(number: u32, host: HostId) -> Notification {
        let task = task(number / 10);
        let attempt = attempt(number);
        let compute = Duration::ZERO;
        Notification::Manager(Report::Completed { task, attempt, host, compute, process: None })
    }

    /// Feeds these notifications to a timeline, one second apart.
    fn recorded(notifications: impl IntoIterator<Item = Notification>) -> Vec<Aside> {
        let begun = Instant::now();
        let mut timeline = Timeline::new(begun);
        let notifications = notifications.into_iter().zip(0..);
        notifications
            .flat_map(|(notification, second)| {
                timeline.on_notification(begun + Duration::from_secs(second), &notification)
            })
            .collect()
    }

    fn wasted(number: u32, host: HostId, ran_ms: u64, why: Why) -> Aside {
        Aside::InVain { task: task(number / 10), attempt: attempt(number), host, ran_ms, why }
    }

    #[test]
    fn wasted_work_is_recorded_with_its_duration() {
        let lost = Notification::Manager(Report::Lost { host: HOST, given_back: 1 });
        let notifications = [started(10, HOST), started(20, OTHER), lost, started(11, OTHER), completed(11, OTHER)];
        assert_eq!(recorded(notifications), [wasted(10, HOST, 2_000, Why::Lost)]);
        let notifications = [started(10, HOST), started(11, OTHER), completed(11, OTHER)];
        assert_eq!(recorded(notifications), [wasted(10, HOST, 2_000, Why::Slower)]);
        let end = TaskEnd {
            task: task(1),
            state: Lifecycle::Cancelled,
            attempt: None,
            attempts: 1,
            host: None,
            has_result: false,
            process: None,
            reason: None,
        };
        assert_eq!(recorded([started(10, HOST), Notification::Missed(end)]), [wasted(10, HOST, 1_000, Why::Stopped)]);
    }

    #[test]
    fn hosts_leave_once_and_come_back_once() {
        let away = || Notification::Away { host: HOST, reason: String::new() };
        let back = |host| Notification::Back { host };
        assert_eq!(
            recorded([away(), away(), back(HOST), back(HOST), back(OTHER)]),
            [Aside::Away(HOST), Aside::Back(HOST)]
        );
    }

    #[test]
    fn slots_are_recorded_when_they_change() {
        let mut timeline = Timeline::new(Instant::now());
        let record_traffic = [4, 4, 2].map(|slots| timeline.join(HOST, slots));
        assert_eq!(
            record_traffic,
            [vec![Aside::Slots { host: HOST, slots: 4 }], vec![], vec![Aside::Slots { host: HOST, slots: 2 }]]
        );
    }

    #[test]
    fn reasons_for_waiting_are_recorded_when_they_change_in_more_than_numbers() {
        let mut timeline = Timeline::new(Instant::now());
        let mut sample =
            |waits: &[&str]| timeline.sample(&Counts::default(), waits.iter().map(|why| (*why).into()).collect());
        assert_eq!(sample(&[]), []);
        assert_eq!(sample(&["3 wait for b"]), [Aside::Waits(vec!["3 wait for b".to_owned()])]);
        assert_eq!(sample(&["2 wait for b"]), []);
        assert_eq!(sample(&[]), [Aside::Waits(vec![])]);
    }

    #[test]
    fn changes_are_bounded_and_what_has_begun_still_ends() {
        let mut timeline = Timeline::new(Instant::now());
        let now = Instant::now();
        timeline.changes_left = 2;
        timeline.wasted_left = 0;
        let away = Notification::Away { host: HOST, reason: String::new() };
        let quarantined = Notification::Manager(Report::Quarantined {
            host: OTHER,
            faults: 1,
            reason: String::new(),
            span: Duration::ZERO,
        });
        assert_eq!(timeline.on_notification(now, &away), [Aside::Away(HOST)]);
        assert_eq!(timeline.sample(&Counts::default(), vec!["a".to_owned()]), [Aside::Waits(vec!["a".to_owned()])]);
        assert_eq!(timeline.on_notification(now, &quarantined), []);
        assert_eq!(timeline.on_notification(now, &Notification::Back { host: HOST }), [Aside::Back(HOST)]);
        assert_eq!(timeline.sample(&Counts::default(), vec!["b".to_owned()]), [Aside::Waits(vec![])]);
        assert_eq!(timeline.sample(&Counts::default(), vec!["c".to_owned()]), []);
        timeline.on_notification(now, &started(10, HOST));
        assert_eq!(
            timeline.on_notification(now, &Notification::Manager(Report::Lost { host: HOST, given_back: 1 })),
            []
        );
    }

    #[test]
    fn traffic_is_reported_each_time_and_recorded_when_it_has_grown() {
        let mut timeline = Timeline::new(Instant::now());
        let traffic = |sent_bytes| Traffic { sent_bytes, received_bytes: 0 };
        let moved = |sent_bytes| vec![Aside::Moved { host: HOST, traffic: traffic(sent_bytes) }];
        timeline.count(HOST, traffic(1));
        assert_eq!((timeline.take_traffic().len(), timeline.take_traffic().len(), timeline.grown()), (1, 0, vec![]));
        timeline.count(HOST, traffic(20 * MIN_TRAFFIC_BYTES));
        assert_eq!(timeline.grown(), moved(20 * MIN_TRAFFIC_BYTES + 1));
        timeline.count(HOST, traffic(MIN_TRAFFIC_BYTES));
        assert_eq!((timeline.grown(), timeline.close(), timeline.close()), (vec![], moved(MIN_TRAFFIC_BYTES), vec![]));
    }
}
