//! Changes that the user makes to a running batch, and the settings that result from them.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};
use titan_collections::{SortedMap, SortedSet};
use titan_proto::id::TaskId;

use crate::id::HostId;

/// Maximum number of tasks in one [`Control`], which must fit into one frame of the journal.
pub const MAX_CONTROL_TASKS: usize = 50_000;
/// Number of request IDs that are remembered. A client repeats a request only for a few minutes.
const MAX_REMEMBERED: usize = 4_096;

/// Random number by which a repeated request is recognized.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestId(pub u64);

/// A change to a running batch. It is one record, so a crash cannot apply a part of it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Control {
    /// Cancels these tasks. Unlike those of an interrupted batch, they stay CANCELLED when it is resumed.
    Cancel(Vec<TaskId>),
    /// Runs these FAILED tasks again, and then the tasks that were CANCELLED because of them.
    Retry(Vec<TaskId>),
    /// Starts no more tasks. Running tasks and services are not affected.
    Pause,
    /// Ends a pause.
    Unpause,
    /// Gives these hosts no more tasks.
    Drain(Vec<HostId>),
    /// Drains these hosts, on the user's word that nothing runs there any more.
    Down(Vec<HostId>),
    /// Undoes [`Control::Drain`] and [`Control::Down`].
    Undrain(Vec<HostId>),
    /// Sets the number of slots of these hosts.
    Slots(Vec<HostId>, u32),
    /// Adds tasks with these values to the batch's only job. They are numbered once it has all of its own tasks.
    Add(Vec<Values>),
}

/// The values of one task.
pub type Values = Vec<Vec<u8>>;

/// The lasting effect of all controls so far.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Controls {
    /// True if no tasks start.
    pub is_paused: bool,
    /// Hosts that get no tasks, including those that are down.
    pub drained: SortedSet<HostId>,
    /// Hosts that the user has declared dead.
    pub down: SortedSet<HostId>,
    /// Slots that replace the configured ones.
    pub slots: SortedMap<HostId, u32>,
    pub(crate) cancelled: SortedSet<TaskId>,
    /// Added values that are not tasks yet, by request.
    pub(crate) added: VecDeque<(RequestId, Vec<Values>)>,
    applied: VecDeque<RequestId>,
}

impl Controls {
    /// Returns true if this request has already taken effect.
    pub fn has_applied(&self, request: RequestId) -> bool {
        self.applied.contains(&request)
    }

    /// Returns the added values that are not tasks yet.
    pub fn added_values(&self) -> impl Iterator<Item = &Values> {
        self.added.iter().flat_map(|(_, values)| values)
    }

    pub(crate) fn note_appended(&mut self, request: RequestId) {
        self.added.retain(|(other, _)| *other != request);
    }

    pub(crate) fn apply(&mut self, request: RequestId, control: &Control) {
        // An interrupted download replays its last records.
        let is_repeated = self.has_applied(request);
        if self.applied.len() == MAX_REMEMBERED {
            self.applied.pop_front();
        }
        self.applied.push_back(request);
        match control {
            Control::Cancel(tasks) => self.cancelled.extend(tasks),
            Control::Retry(_) => {}
            Control::Pause => self.is_paused = true,
            Control::Unpause => self.is_paused = false,
            Control::Drain(hosts) => self.drained.extend(hosts),
            Control::Down(hosts) => {
                self.drained.extend(hosts);
                self.down.extend(hosts);
            }
            Control::Undrain(hosts) => {
                self.drained.retain(|host| !hosts.contains(host));
                self.down.retain(|host| !hosts.contains(host));
            }
            Control::Slots(hosts, slots) => self.slots.extend(hosts.iter().map(|host| (*host, *slots))),
            Control::Add(_) if is_repeated => {}
            Control::Add(values) => self.added.push_back((request, values.clone())),
        }
    }
}
