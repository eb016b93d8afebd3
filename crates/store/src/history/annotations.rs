//! Collects the timeline events that annotate the attempts, such as host outages and the reasons why tasks were
//! waiting.
//!
//! Titan 0.1.0 did not record these events.

use std::collections::BTreeMap;

use titan_manager::HostId;
use titan_manager::journal::TimelineEvent;

/// The annotations of a batch's timeline. Times are Unix milliseconds.
#[derive(Debug, Default)]
pub struct TimelineAnnotations {
    /// The reasons why tasks were waiting. Each list applies from its timestamp until the next one.
    pub wait_reasons: Vec<(u64, Vec<String>)>,
    outages: Vec<HostOutage>,
    /// The host and start time of each speculative attempt, which duplicates a task that is slow on another host.
    pub speculative_attempts: Vec<(HostId, u64)>,
    /// The highest slot count that each host joined with.
    pub max_slots: BTreeMap<HostId, u32>,
    /// The description and start time of each outage that has not ended yet.
    open_outages: BTreeMap<HostId, (&'static str, u64)>,
}

/// A period during which a host was disconnected, or quarantined (excluded from scheduling because of its failures).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HostOutage {
    pub host: HostId,
    /// A phrase that follows the host's name in the report, such as "was disconnected".
    pub description: &'static str,
    pub start_ms: u64,
    pub end_ms: u64,
}

/// Removes the `; undo with: titan host undrain BATCH a` with which a wait reason can end up to batch format 4.
fn without_suggestion(reason: String) -> String {
    let before_command = reason.rsplit_once(": titan ").filter(|(_, command)| command.contains(" BATCH"));
    before_command.and_then(|(before, _)| Some(before.rsplit_once("; ")?.0.to_owned())).unwrap_or(reason)
}

impl TimelineAnnotations {
    pub(super) fn add(&mut self, event: TimelineEvent, at_ms: u64) {
        match event {
            TimelineEvent::WaitReasons(reasons) => {
                self.wait_reasons.push((at_ms, reasons.into_iter().map(without_suggestion).collect()));
            }
            TimelineEvent::HostUnreachable(host) => {
                self.open_outages.insert(host, ("was disconnected", at_ms));
            }
            TimelineEvent::HostQuarantined(host) => {
                self.open_outages.insert(host, ("was quarantined", at_ms));
            }
            TimelineEvent::HostAvailable(host) => {
                let outage = self.open_outages.remove(&host);
                self.outages.extend(outage.map(|(description, start_ms)| HostOutage {
                    host,
                    description,
                    start_ms,
                    end_ms: at_ms,
                }));
            }
            TimelineEvent::SpeculativeAttempt(host) => self.speculative_attempts.push((host, at_ms)),
            TimelineEvent::HostJoined { host, slots } => {
                let max_slots = self.max_slots.entry(host).or_default();
                *max_slots = slots.max(*max_slots);
            }
            TimelineEvent::BytesTransferred { .. }
            | TimelineEvent::AttemptWasted { .. }
            | TimelineEvent::AttemptOrphaned { .. }
            | TimelineEvent::FeedFailed { .. }
            | TimelineEvent::FilesRetained { .. }
            | TimelineEvent::RunsAgain { .. }
            | TimelineEvent::RowsWarning { .. }
            | TimelineEvent::CheckpointRestored { .. }
            | TimelineEvent::StrayProcesses { .. }
            | TimelineEvent::ResultsLost { .. }
            | TimelineEvent::Warning { .. } => {}
        }
    }

    /// Ends the current wait reasons and all open outages at `at_ms`. Called at the end of each manager run, and at the
    /// end of the journal.
    pub(super) fn close(&mut self, at_ms: u64) {
        if self.wait_reasons.last().is_some_and(|(_, reasons)| !reasons.is_empty()) {
            self.wait_reasons.push((at_ms, Vec::new()));
        }
        self.outages = self.outages_until(at_ms).collect();
        self.open_outages.clear();
    }

    /// Returns all outages. Those that have not ended last until `at_ms`.
    pub fn outages_until(&self, at_ms: u64) -> impl Iterator<Item = HostOutage> {
        let open_outages = self.open_outages.iter().map(move |(&host, &(description, start_ms))| HostOutage {
            host,
            description,
            start_ms,
            end_ms: at_ms.max(start_ms),
        });
        self.outages.iter().copied().chain(open_outages)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn past_wait_reasons_suggest_no_command() {
        let mut annotations = TimelineAnnotations::default();
        annotations.add(TimelineEvent::WaitReasons(vec!["a waits; b is paused; run: titan unpause BATCH".into()]), 1);
        assert_eq!(annotations.wait_reasons, [(1, vec!["a waits; b is paused".to_owned()])]);
    }

    #[test]
    fn close_ends_open_waits_and_outages() {
        let mut annotations = TimelineAnnotations::default();
        let host = HostId(1);
        let reasons = vec!["b waits for a".to_owned()];
        annotations.add(TimelineEvent::WaitReasons(reasons.clone()), 10);
        annotations.add(TimelineEvent::HostUnreachable(host), 20);
        annotations.close(30);
        annotations.add(TimelineEvent::HostQuarantined(host), 50);
        annotations.add(TimelineEvent::HostAvailable(host), 60);
        annotations.close(70);
        assert_eq!(annotations.wait_reasons, [(10, reasons), (30, vec![])]);
        let outage_intervals: Vec<(u64, u64)> =
            annotations.outages.iter().map(|outage| (outage.start_ms, outage.end_ms)).collect();
        assert_eq!(outage_intervals, [(20, 30), (50, 60)]);
    }
}
