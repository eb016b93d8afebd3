//! Messages between the driver and the host supervisors.

use std::io;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use titan_launch::{LaunchError, LaunchStats};
use titan_manager::journal::HostTraffic;
use titan_manager::{HostId, WorkerCapacity, WorkerId};
use titan_project::files::check::OutputCheck;
use titan_proto::id::{AttemptId, TaskId};
use titan_proto::message::{HeldAttempt, ToAgent, ToManager, TransferReport};
use tokio::sync::mpsc;

use super::notification::Notification;
use super::staging::PreparedStart;

/// An event that a host supervisor sends to the driver.
#[derive(Debug)]
pub(crate) enum HostEvent {
    /// An agent has completed its handshake.
    WorkerJoined {
        host: HostId,
        worker: WorkerId,
        capacity: WorkerCapacity,
        commands: mpsc::UnboundedSender<Vec<WorkerCommand>>,
        info: JoinInfo,
        /// Whether the agent runs on this machine.
        is_local: bool,
        /// Whether all attempts that earlier agents ran on the host are known to have exited, apart from
        /// `held_attempts`.
        is_host_clean: bool,
        /// The attempts that an earlier manager started, and that the agent still holds.
        held_attempts: Vec<HeldAttempt>,
    },
    /// No process that this or an earlier manager started is still running on the host.
    CleanedUp { host: HostId },
    /// A worker's messages, batched because waking the driver costs more than handling a message.
    Messages { worker: WorkerId, messages: Vec<ToManager>, traffic: HostTraffic },
    /// A worker has shown that it is alive without sending a message.
    Heartbeat { worker: WorkerId, traffic: HostTraffic },
    /// The round-trip time of a worker's connection differs from the last one reported, which is zero at first.
    RoundTripMeasured { worker: WorkerId, round_trip: std::time::Duration },
    /// A worker has reported its transfers. See [`Notification::Transfers`].
    Transfers { worker: WorkerId, report: TransferReport, repeated_input_bytes: u64 },
    /// A worker's session was lost, and its agent is being relaunched.
    SessionLost { host: HostId, worker: WorkerId, reason: String, agent_state: LostAgentState },
    /// A notification that does not affect the manager.
    Notification(Notification),
    /// A launch failed and will be retried.
    LaunchFailed { host: HostId, error: LaunchError },
    /// The supervisor has given up on its host.
    HostDown { host: HostId, error: LaunchError },
    /// An attempt's result cannot be stored locally.
    StoreFailed { attempt: AttemptId, error: io::Error },
}

/// What is known about the agent of a lost session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LostAgentState {
    /// The agent may run until its lease expires.
    Unknown,
    /// All of the agent's processes have exited.
    Dead,
    /// Like [`Self::Dead`], and the next agent is about to offer the results that it has stored.
    Replaced,
}

impl LostAgentState {
    pub(super) fn dead_if(is_dead: bool) -> Self {
        if is_dead { Self::Dead } else { Self::Unknown }
    }
}

/// Details of an agent that has joined, for display.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct JoinInfo {
    /// The build ID of the agent's binary.
    pub build: String,
    /// The agent's platform, such as `x86_64-linux`.
    pub target: String,
    pub cores: u32,
    /// Number of slots. Not serialized, so it is zero in notifications from another process.
    #[serde(skip)]
    pub slots: u32,
    pub connect_time: Duration,
    pub launch_stats: LaunchStats,
    /// Warnings about the agent's environment.
    pub warnings: Vec<String>,
}

/// A command that the driver sends to a worker's connection.
#[derive(Debug)]
pub(crate) enum WorkerCommand {
    Send(ToAgent),
    /// Starts an attempt of a command job, and offers its input files.
    Start(Box<PreparedStart>),
    /// Takes over an attempt that an earlier manager started. `output_check` validates the attempt's output files.
    Adopt {
        attempt: AttemptId,
        task: TaskId,
        output_check: Option<OutputCheck>,
    },
    CloseSession,
}
