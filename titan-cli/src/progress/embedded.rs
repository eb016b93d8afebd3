//! The events on stderr for a program that embeds Titan (`--embedded`).

use serde_json::json;
use titan_engine::driver::notification::Notification;
use titan_engine::tally::BatchTally;
use titan_manager::{ControlCommand, HostId, Manager, ManagerReport, ResourceRequest};
use titan_spec::batch::Batch;
use titan_store::host_status::HostStatus;
use titan_store::json::format_line;

/// Returns `true` if the program learns the same from stdout, or has caused the event itself.
pub(super) fn is_redundant(notification: &Notification) -> bool {
    matches!(
        notification,
        Notification::TaskNotCompleted(_)
            | Notification::Stopping(_)
            | Notification::Manager(
                ManagerReport::Started { .. }
                    | ManagerReport::Completed { .. }
                    | ManagerReport::AttemptFailed { .. }
                    | ManagerReport::Control(ControlCommand::Cancel(_))
            )
    )
}

/// Produces the `capacity` events, from which the program decides how many tasks to send ahead.
pub(super) struct CapacityEvents {
    batch_id: String,
    request: ResourceRequest,
    /// The expected number of slots of each host that is allocated only when tasks wait for it.
    on_demand_slots: Vec<Option<u32>>,
    last_event: String,
}

impl CapacityEvents {
    /// Returns `None` unless the batch is embedded.
    pub(super) fn new(batch: &Batch, batch_id: &str) -> Option<Self> {
        let job = batch.jobs.iter().find(|job| job.is_embedded)?;
        let on_demand_slots = batch.cluster.hosts.iter().map(|host| host.pool().map(|_| host.guessed_slots()));
        Some(Self {
            batch_id: batch_id.to_owned(),
            request: job.limits.request.clone(),
            on_demand_slots: on_demand_slots.collect(),
            last_event: String::new(),
        })
    }

    /// Returns the event if it differs from the previous one.
    pub(super) fn next_event(&mut self, tally: &BatchTally, manager: &Manager) -> Option<String> {
        let concurrency_by_host = manager.concurrency_by_host(&self.request);
        let (mut slots, mut starting_count) = (0, 0);
        for (index, host) in tally.hosts.iter().enumerate() {
            let on_demand_slots = self.on_demand_slots.get(index).copied().flatten();
            match (concurrency_by_host.get(&HostId(index as u32)), on_demand_slots) {
                (Some(concurrency), _) => slots += concurrency,
                (None, Some(expected_slots)) if host.state != HostStatus::Down => slots += u64::from(expected_slots),
                (None, _) => starting_count += u32::from(!host.has_joined && host.state != HostStatus::Down),
            }
        }
        let connected_count = concurrency_by_host.len();
        let body =
            json!({ "batch": self.batch_id, "slots": slots, "connected": connected_count, "starting": starting_count });
        let event = format_line("capacity", body);
        if event == self.last_event {
            return None;
        }
        self.last_event.clone_from(&event);
        Some(event)
    }
}
