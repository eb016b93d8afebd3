//! Requests from clients to a batch's manager, whether it runs locally or on the hosts.
//!
//! The driver (the event loop that runs the manager) validates a request, appends it to the journal, and replies once
//! it is committed. To add a request, add a variant here and handle it in the engine's `driver/requests.rs`; no
//! transport needs to change.

use std::hash::{BuildHasher, RandomState};
use std::path::Path;

use serde::{Deserialize, Serialize};
use titan_config::Error;
use titan_config::cluster::Host;
use titan_config::templates::shell::quote_for_message;
use titan_config::text::printable;
use titan_config::values::combine::ValueRow;
use titan_manager::{Explanation, RequestId};
use titan_spec::batch::update::ServiceUpdate;
use tokio::sync::{mpsc, oneshot};

use crate::hints::format_explanation;

/// Capacity of the driver's request queue.
const MAX_QUEUED_REQUESTS: usize = 16;
/// Maximum sum of [`encoded_row_bytes`] in one request. A request must fit into a single journal record.
pub const MAX_REQUEST_BYTES: usize = 768 << 10;

/// Returns the encoded size of the values of one added task.
pub fn encoded_row_bytes(values: &ValueRow) -> usize {
    const LENGTH_BYTES: usize = size_of::<u64>();
    LENGTH_BYTES + values.iter().map(|value| LENGTH_BYTES + value.len()).sum::<usize>()
}

/// A request to the manager. Clients resend a request whose reply was lost, so every request must be idempotent.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BatchRequest {
    /// Cancels the batch permanently.
    Cancel,
    /// Starts a rolling update of each service that differs from its running version.
    UpdateServices(Vec<ServiceUpdate>),
    /// First step of handing the batch over to its hosts: reads all remaining task values into the journal.
    ReadAllValues,
    /// Second step of a handover: waits for running tasks to finish, then pauses until the handover is committed or
    /// abandoned. Tasks on `adopted_hosts` are not awaited, because the next manager takes them over while they run.
    Pause { adopted_hosts: Vec<String> },
    /// Applies an action to the running batch. A request whose ID was already applied is ignored.
    Control { id: RequestId, action: ControlAction },
    /// Checks that the manager is accepting requests.
    Ping,
}

/// A change to a running batch. Task and host names are passed as the user typed them, because only the manager can
/// resolve them.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ControlAction {
    CancelTasks(Vec<String>),
    /// Retries the given failed tasks, or all failed tasks if the list is empty.
    Retry(Vec<String>),
    /// Stops starting new tasks.
    Pause,
    Unpause,
    /// Stops starting new tasks on the named hosts.
    Drain(Vec<String>),
    Undrain(Vec<String>),
    /// Declares the named hosts dead.
    Down(Vec<String>),
    /// Sets the number of slots of the named hosts.
    Slots {
        hosts: Vec<String>,
        slots: u32,
    },
    /// Adds a host. For a detached batch, `daemon` is an encoded description of how the manager replicas reach the
    /// host's daemon.
    AddHost {
        host: Box<Host>,
        daemon: Vec<u8>,
    },
    /// Adds one task per row to a `titan map` batch.
    AddValues(Vec<ValueRow>),
}

/// The reason why the manager rejected a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refusal {
    #[serde(rename = "problem")]
    pub message: String,
    pub hint: Option<Explanation>,
}

pub type BatchResponse = Result<(), Refusal>;

/// A request and the channel for its response. The channel closes without a response if the manager stops first.
#[derive(Debug)]
pub struct RequestEnvelope {
    pub request: BatchRequest,
    pub reply: oneshot::Sender<BatchResponse>,
}

/// Sends requests to a driver in this process.
#[derive(Debug, Clone)]
pub struct RequestSender(mpsc::Sender<RequestEnvelope>);

impl From<ControlAction> for BatchRequest {
    /// Wraps the action in a request with a new random ID.
    fn from(action: ControlAction) -> Self {
        Self::Control { id: RequestId(RandomState::new().hash_one(std::process::id())), action }
    }
}

impl Refusal {
    pub fn new(message: impl Into<String>) -> Self {
        Self { message: message.into(), hint: None }
    }

    #[must_use]
    pub fn with_hint(self, hint: impl Into<String>) -> Self {
        Self { hint: Some(Explanation::from(hint.into())), ..self }
    }

    /// Sets the hint to a command on the batch. See [`Explanation::suggesting`].
    #[must_use]
    pub fn suggesting(self, introduction: &str, subcommand: &str, arguments: &[String]) -> Self {
        Self { hint: Some(Explanation::default().suggesting(introduction, subcommand, arguments)), ..self }
    }

    /// Rejects a request to add a host that the batch already has.
    pub fn duplicate_host(name: &str) -> Self {
        let host_arg = quote_for_message(name.as_bytes());
        Self::new(format!("{} is already a host of the batch", printable(name))).suggesting(
            "if it is drained or down, run",
            "host undrain",
            &[host_arg],
        )
    }

    /// Converts the refusal to an error for the user whose copy of the batch is in `batch_dir`.
    pub fn into_error(self, batch_dir: &Path) -> Error {
        Error::usage(self.message).with_optional_hint(self.hint.map(|hint| format_explanation(batch_dir, &hint)))
    }
}

impl From<Error> for Refusal {
    fn from(Error { problem: message, remedy: hint, .. }: Error) -> Self {
        Self { message, hint: hint.map(Explanation::from) }
    }
}

impl RequestSender {
    /// Creates a request channel. The receiver is for the driver.
    pub fn channel() -> (Self, mpsc::Receiver<RequestEnvelope>) {
        let (sender, receiver) = mpsc::channel(MAX_QUEUED_REQUESTS);
        (Self(sender), receiver)
    }

    /// Sends a request and waits for the response.
    ///
    /// Returns `None` if the driver stopped before responding, in which case the request may or may not have been
    /// committed. Dropping the future withdraws the request, unless the driver has already received it.
    pub async fn call(&self, request: BatchRequest) -> Option<BatchResponse> {
        let (reply, response) = oneshot::channel();
        self.0.send(RequestEnvelope { request, reply }).await.ok()?;
        response.await.ok()
    }
}
