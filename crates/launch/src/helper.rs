//! The client side of [`titan_proto::helper`]. In *helper mode*, an agent runs no tasks and only answers requests, such
//! as to list or download the files on its host.

use std::io;
use std::time::Duration;

use titan_config::cluster::{ConnectionMethod, Host};
use titan_config::text::printable;
use titan_proto::helper::{self, HelperReply, HelperRequest};
use titan_proto::{codec, length_prefix};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use super::{AgentLink, LaunchContext, LaunchError, launcher_for};

/// Maximum time for which a transfer may stall.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(120);

/// A connection to an agent that runs in helper mode.
pub struct HelperClient {
    link: AgentLink,
    is_local: bool,
}

/// An error from a helper request.
#[derive(Debug, thiserror::Error)]
pub enum HelperError {
    #[error(transparent)]
    Launch(#[from] LaunchError),
    /// The request could not be encoded, or the host replied with an error.
    #[error("{0}")]
    RequestFailed(String),
    /// The connection is no longer usable.
    #[error("connection lost: {0}")]
    ConnectionLost(String),
}

impl HelperError {
    pub fn unexpected_reply() -> Self {
        Self::ConnectionLost("the agent sent an unexpected reply".to_owned())
    }
}

/// Returns a host that can access the files of `host` without a Slurm allocation.
///
/// Slurm nodes share their home directory with the machine that submits their jobs, so for them this is the login node
/// or the local machine. Any other host is returned unchanged.
pub fn storage_host(host: &Host) -> Host {
    match host.reach {
        ConnectionMethod::Slurm(_) => host.login_node().unwrap_or_else(|| {
            let mut local_host = host.clone();
            (local_host.reach, local_host.agent) = (ConnectionMethod::Local, None);
            local_host
        }),
        _ => host.clone(),
    }
}

impl HelperClient {
    /// Starts an agent in helper mode on `host`.
    pub async fn connect(host: &Host, context: &LaunchContext) -> Result<Self, HelperError> {
        let launcher = launcher_for(&host.without_workdir(), &context.ssh);
        Ok(Self { link: launcher.launch(context, helper::HELPER_MODE_ARG).await?, is_local: launcher.is_local() })
    }

    /// Returns false if compressing the data for this host cannot save time.
    pub fn may_compress(&self) -> bool {
        !self.is_local && !self.link.stats.is_compressed
    }

    pub async fn send(&mut self, request: &HelperRequest) -> Result<(), HelperError> {
        let frame = helper::encode_message(request).map_err(|error| HelperError::RequestFailed(error.to_string()))?;
        let writer = &mut self.link.writer;
        let result = timeout(STALL_TIMEOUT, async { writer.write_all(&frame).await.and(writer.flush().await) }).await;
        self.map_io_error(result.unwrap_or_else(|elapsed| Err(elapsed.into()))).await
    }

    pub async fn receive(&mut self, time_limit: Duration) -> Result<HelperReply, HelperError> {
        let reader = &mut self.link.reader;
        let read_reply = async {
            let mut prefix = [0; 4];
            reader.read_exact(&mut prefix).await?;
            let mut bytes = vec![0; length_prefix::parse(prefix, codec::MAX_MESSAGE_BYTES)?];
            reader.read_exact(&mut bytes).await?;
            codec::decode_compact(&bytes).map_err(io::Error::other)
        };
        let reply = timeout(time_limit, read_reply).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
        match self.map_io_error(reply).await? {
            HelperReply::Failed(reason) => Err(HelperError::RequestFailed(printable(&reason))),
            reply => Ok(reply),
        }
    }

    pub async fn request(&mut self, request: &HelperRequest, time_limit: Duration) -> Result<HelperReply, HelperError> {
        self.send(request).await?;
        self.receive(time_limit).await
    }

    /// Converts an I/O error into a [`HelperError`], preferring the last line of the connection's stderr as the
    /// message.
    async fn map_io_error<T>(&mut self, result: io::Result<T>) -> Result<T, HelperError> {
        let error = match result {
            Ok(value) => return Ok(value),
            Err(error) => error,
        };
        // The end of its input makes the helper release its locks, for which other hosts may be waiting.
        self.link.writer = Box::new(tokio::io::sink());
        let stderr = self.link.stderr.wait_for_text().await;
        Err(HelperError::ConnectionLost(stderr.trim().lines().next_back().map_or_else(|| error.to_string(), printable)))
    }
}
