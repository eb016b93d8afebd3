//! Messages between the driver and its host tasks.

use std::io;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use titan_launch::{LaunchError, LaunchStats};
use titan_manager::journal::Traffic;
use titan_manager::{Capacity, HostId, WorkerId};
use titan_project::files::check::OutputCheck;
use titan_proto::id::{AttemptId, TaskId};
use titan_proto::message::{Held, ToAgent, ToManager};
use tokio::sync::mpsc;

use super::notification::Notification;
use super::staging::FullStart;

/// Event from a host task to the driver.
#[derive(Debug)]
pub(crate) enum HostEvent {
    /// An agent has completed its handshake.
    Joined {
        host: HostId,
        worker: WorkerId,
        capacity: Capacity,
        commands: mpsc::UnboundedSender<Vec<WorkerCommand>>,
        joined: Joined,
        is_local: bool,
        is_alone: bool,
        held: Vec<Held>,
    },
    /// No process from an earlier epoch is running on the host.
    Emptied { host: HostId },
    /// A worker's messages, batched because waking the driver costs more than handling a message.
    Messages { worker: WorkerId, messages: Vec<ToManager>, traffic: Traffic },
    /// A worker is alive.
    Heard { worker: WorkerId, traffic: Traffic },
    /// A worker's session has ended; its agent is being relaunched.
    Lost { host: HostId, worker: WorkerId, reason: String, is_dead: bool },
    /// A notification that does not affect the manager.
    Notification(Notification),
    /// A launch failed and will be retried.
    Trouble { host: HostId, error: LaunchError },
    /// titan has given up on a host.
    Down { host: HostId, error: LaunchError },
    /// An attempt's result cannot be stored locally.
    CannotKeep { attempt: AttemptId, error: io::Error },
}

/// Details of an agent that has joined, for display.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Joined {
    pub build: String,
    pub target: String,
    pub cores: u32,
    /// 0 if the notification comes from another process.
    #[serde(skip)]
    pub slots: u32,
    pub took: Duration,
    pub stats: LaunchStats,
    /// Warnings about the agent's environment.
    pub remarks: Vec<String>,
}

/// Command from the driver to a worker's connection.
#[derive(Debug)]
pub(crate) enum WorkerCommand {
    Send(ToAgent),
    /// Starts a command's task, with its files.
    Start(Box<FullStart>),
    /// Adopts an attempt from an earlier epoch. The check applies to its result.
    Adopt {
        attempt: AttemptId,
        task: TaskId,
        check: Option<OutputCheck>,
    },
    GiveUp,
}
