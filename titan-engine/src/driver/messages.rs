//! Messages between the driver and the tasks that look after its hosts.

use std::io;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use titan_manager::journal::Traffic;
use titan_manager::{Capacity, HostId, WorkerId};
use titan_proto::id::{AttemptId, TaskId};
use titan_proto::message::{Held, ToAgent, ToManager};

use super::notification::Notification;
use super::staging::FullStart;
use crate::files::check::OutputCheck;
use crate::launch::{LaunchError, Story};

/// Message from a host's task to the driver.
#[derive(Debug)]
pub(crate) enum HostEvent {
    /// An agent has said hello.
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
    /// Nothing of an earlier titan runs on a host.
    Emptied { host: HostId },
    /// Messages of a worker that came together. They are passed on together, because waking the driver costs more than
    /// a message.
    Messages { worker: WorkerId, messages: Vec<ToManager>, traffic: Traffic },
    /// A worker has given a sign of life.
    Heard { worker: WorkerId, traffic: Traffic },
    /// A worker's session is over; its host is being started afresh.
    Lost { host: HostId, worker: WorkerId, reason: String, is_dead: bool },
    /// Something that changes nothing for the manager.
    Notification(Notification),
    /// A start failed and will be tried again.
    Trouble { host: HostId, error: LaunchError },
    /// A host is given up.
    Down { host: HostId, error: LaunchError },
    /// This machine can't store what an attempt sends.
    CannotKeep { error: io::Error },
}

/// Facts about an agent that has joined, for people.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Joined {
    pub build: String,
    pub target: String,
    pub cores: u32,
    pub took: Duration,
    pub story: Story,
    /// Sentences about the place where the agent runs.
    pub remarks: Vec<String>,
}

/// Message from the driver to a worker's connection.
#[derive(Debug)]
pub(crate) enum WorkerCommand {
    Send(ToAgent),
    /// Starts a command's task, with its files.
    Start(Box<FullStart>),
    /// Continues an attempt of an earlier titan. The check is applied to what it sends.
    Adopt {
        attempt: AttemptId,
        task: TaskId,
        check: Option<OutputCheck>,
    },
    GiveUp,
}
