//! Commands with which the user changes a running batch, and the state that results from them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};
use titan_proto::id::TaskId;

use crate::id::HostId;

/// Maximum number of tasks in one [`ControlCommand`], which must fit into one journal frame.
pub const MAX_CONTROL_TASKS: usize = 50_000;
/// Number of request IDs that are retained for deduplication. A client retries a request only for a few minutes.
const MAX_RECENT_REQUESTS: usize = 4_096;

/// A random ID that is used to deduplicate retried requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestId(pub u64);

/// A change to a running batch. Each command is journaled as a single record, so it applies atomically.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ControlCommand {
    /// Cancels these tasks. They stay CANCELLED when the batch is resumed, unlike tasks that were interrupted.
    Cancel(Vec<TaskId>),
    /// Reruns these FAILED tasks, and then the dependent tasks that were CANCELLED because of them.
    Retry(Vec<TaskId>),
    /// Stops starting tasks. Running tasks and services are not affected.
    Pause,
    /// Undoes [`ControlCommand::Pause`].
    Unpause,
    /// Stops assigning tasks to these hosts.
    Drain(Vec<HostId>),
    /// Drains these hosts and declares them dead: the user guarantees that they no longer run any task.
    DeclareDead(Vec<HostId>),
    /// Undoes [`ControlCommand::Drain`] and [`ControlCommand::DeclareDead`].
    Undrain(Vec<HostId>),
    /// Sets the number of slots of these hosts.
    SetSlots(Vec<HostId>, u32),
    /// Adds tasks with these values to a batch that has a single job. The tasks get their indexes once the job has read
    /// all of its own input.
    AddValues(Vec<ParameterValues>),
}

/// The parameter values of one task.
pub type ParameterValues = Vec<Vec<u8>>;

/// The cumulative effect of all control commands.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ControlState {
    /// Whether the batch is paused.
    pub is_paused: bool,
    /// Hosts that get no tasks. Includes `dead_hosts`.
    pub drained_hosts: BTreeSet<HostId>,
    /// Hosts that the user has declared dead.
    pub dead_hosts: BTreeSet<HostId>,
    /// Slot counts that override the configured ones.
    pub slot_overrides: BTreeMap<HostId, u32>,
    /// Tasks that the user has cancelled.
    pub(crate) cancelled_tasks: BTreeSet<TaskId>,
    /// Added values that have not become tasks yet, grouped by request.
    pub(crate) pending_additions: VecDeque<(RequestId, Vec<ParameterValues>)>,
    /// The most recently applied requests, oldest first.
    recent_requests: VecDeque<RequestId>,
}

impl ControlState {
    /// Returns true if this request has already taken effect.
    pub fn has_applied(&self, request: RequestId) -> bool {
        self.recent_requests.contains(&request)
    }

    /// Returns the added values that have not become tasks yet.
    pub fn pending_values(&self) -> impl Iterator<Item = &ParameterValues> {
        self.pending_additions.iter().flat_map(|(_, values)| values)
    }

    /// Removes the values that a request added, because they have become tasks.
    pub(crate) fn remove_pending_addition(&mut self, request: RequestId) {
        self.pending_additions.retain(|(other, _)| *other != request);
    }

    pub(crate) fn apply(&mut self, request: RequestId, command: &ControlCommand) {
        // A request can be applied twice: if the download of a detached batch's journal is interrupted, the next
        // download replays the last records. The request's values must still be added only once.
        let is_duplicate = self.has_applied(request);
        if self.recent_requests.len() == MAX_RECENT_REQUESTS {
            self.recent_requests.pop_front();
        }
        self.recent_requests.push_back(request);
        match command {
            ControlCommand::Cancel(tasks) => self.cancelled_tasks.extend(tasks),
            ControlCommand::Retry(_) => {}
            ControlCommand::Pause => self.is_paused = true,
            ControlCommand::Unpause => self.is_paused = false,
            ControlCommand::Drain(hosts) => self.drained_hosts.extend(hosts),
            ControlCommand::DeclareDead(hosts) => {
                self.drained_hosts.extend(hosts);
                self.dead_hosts.extend(hosts);
            }
            ControlCommand::Undrain(hosts) => {
                self.drained_hosts.retain(|host| !hosts.contains(host));
                self.dead_hosts.retain(|host| !hosts.contains(host));
            }
            ControlCommand::SetSlots(hosts, slots) => {
                self.slot_overrides.extend(hosts.iter().map(|host| (*host, *slots)));
            }
            ControlCommand::AddValues(_) if is_duplicate => {}
            ControlCommand::AddValues(values) => self.pending_additions.push_back((request, values.clone())),
        }
    }
}
