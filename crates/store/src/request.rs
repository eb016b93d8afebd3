//! Requests that clients make of a batch's manager, wherever it runs.
//!
//! The driver validates a request, appends it to the log, and replies once it is committed. To add a request, add a
//! variant here and handle it in `driver/requests.rs`; no transport needs to change.

use std::hash::{BuildHasher, RandomState};

use serde::{Deserialize, Serialize};
use titan_config::Error;
use titan_config::cluster::Host;
use titan_config::values::combine::Values;
use titan_manager::RequestId;
use titan_spec::batch::change::Change;
use tokio::sync::{mpsc, oneshot};

/// Maximum number of requests that wait for the driver.
const MAX_QUEUED: usize = 16;
/// Maximum sum of [`added_bytes`] in one request, which must fit into one record of the log.
pub const MAX_REQUEST_BYTES: usize = 768 << 10;

/// Returns how much of a request the values of one added task take.
pub fn added_bytes(values: &Values) -> usize {
    const LENGTH_BYTES: usize = size_of::<u64>();
    LENGTH_BYTES + values.iter().map(|value| LENGTH_BYTES + value.len()).sum::<usize>()
}

/// A request to the manager. Clients repeat a request whose reply was lost, so each one must be idempotent.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// Cancels the batch permanently.
    Cancel,
    /// Starts a rolling update of each service that differs from its running version.
    UpdateServices(Vec<Change>),
    /// First step of a handover: reads all remaining values into the log.
    ReadAllValues,
    /// Second step of a handover: waits for the tasks on all hosts but `adopted_hosts`, then pauses until the handover
    /// is committed or abandoned.
    Pause { adopted_hosts: Vec<String> },
    /// Changes the running batch, unless a request with this ID already has.
    Control { id: RequestId, action: Action },
    /// Changes nothing. The response shows that the manager takes requests.
    Ping,
}

/// A change to a running batch. Tasks and hosts have the names that the user typed, since only the manager knows them all.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    CancelTasks(Vec<String>),
    /// Retries these failed tasks, or all if none is named.
    Retry(Vec<String>),
    Pause,
    Unpause,
    Drain(Vec<String>),
    Undrain(Vec<String>),
    /// Declares hosts dead.
    Down(Vec<String>),
    Slots {
        hosts: Vec<String>,
        slots: u32,
    },
    /// `daemon` is how the manager replicas reach the host, if the batch is detached.
    AddHost {
        host: Box<Host>,
        daemon: Vec<u8>,
    },
    /// Adds one task for each item to a map.
    AddValues(Vec<Values>),
}

/// The reason why the manager did not carry out a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refusal {
    pub problem: String,
    pub hint: Option<String>,
}

pub type Response = Result<(), Refusal>;

/// A request and the channel for its response. The channel closes without a response if the manager stops first.
#[derive(Debug)]
pub struct Call {
    pub request: Request,
    pub reply: oneshot::Sender<Response>,
}

/// Sends requests to a driver in this process.
#[derive(Debug, Clone)]
pub struct Requester(mpsc::Sender<Call>);

impl From<Action> for Request {
    /// Gives the action a new ID.
    fn from(action: Action) -> Self {
        Self::Control { id: RequestId(RandomState::new().hash_one(std::process::id())), action }
    }
}

impl Refusal {
    pub fn new(problem: impl Into<String>) -> Self {
        Self { problem: problem.into(), hint: None }
    }

    #[must_use]
    pub fn with_hint(self, hint: impl Into<String>) -> Self {
        Self { hint: Some(hint.into()), ..self }
    }
}

impl From<Refusal> for Error {
    fn from(Refusal { problem, hint }: Refusal) -> Self {
        Self { remedy: hint, ..Self::asked(problem) }
    }
}

impl From<Error> for Refusal {
    fn from(Error { problem, remedy, .. }: Error) -> Self {
        Self { problem, hint: remedy }
    }
}

impl Requester {
    /// Returns a requester and the receiver for the driver.
    pub fn channel() -> (Self, mpsc::Receiver<Call>) {
        let (sender, receiver) = mpsc::channel(MAX_QUEUED);
        (Self(sender), receiver)
    }

    /// Returns `None` if the driver stopped before it responded. The request may or may not have been committed.
    /// Dropping the future withdraws the request, unless the driver has already taken it.
    pub async fn call(&self, request: Request) -> Option<Response> {
        let (reply, response) = oneshot::channel();
        self.0.send(Call { request, reply }).await.ok()?;
        response.await.ok()
    }
}
