//! The client of [`titan_proto::helper`]: sends requests to a host outside a session.

use std::io;
use std::time::Duration;

use titan_config::cluster::{Host, Reach};
use titan_config::text::printable;
use titan_proto::codec;
use titan_proto::helper::{self, Reply, Request};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use super::{LaunchError, Launching, Link, launcher_for};

/// Maximum time for which a transfer may stall.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(120);

/// A connection to a host.
pub struct Helper(Link);

/// Why a request has failed.
#[derive(Debug, thiserror::Error)]
pub enum HelperError {
    #[error(transparent)]
    Launch(#[from] LaunchError),
    /// The host has answered with an error.
    #[error("{0}")]
    Failed(String),
    /// The connection is no longer usable.
    #[error("connection lost: {0}")]
    Lost(String),
}

impl HelperError {
    pub fn unexpected() -> Self {
        Self::Lost("the agent sent an unexpected reply".to_owned())
    }
}

/// Returns the machine that stands for the nodes of a Slurm pool: its login node or this one, which shares its home directory
/// with them.
pub fn without_allocation(host: &Host) -> Host {
    match host.reach {
        Reach::Slurm(_) => {
            host.login_node().unwrap_or_else(|| Host { reach: Reach::Local, agent: None, ..host.clone() })
        }
        _ => host.clone(),
    }
}

impl Helper {
    pub async fn connect(host: &Host, launching: &Launching) -> Result<Self, HelperError> {
        let launcher = launcher_for(&Host { workdir: None, ..host.clone() }, &launching.ssh);
        Ok(Self(launcher.launch(launching, helper::NAME).await?))
    }

    pub async fn send(&mut self, request: &Request) -> Result<(), HelperError> {
        let frame = helper::frame(request).map_err(|error| HelperError::Failed(error.to_string()))?;
        let writer = &mut self.0.writer;
        let written = timeout(STALL_TIMEOUT, async { writer.write_all(&frame).await.and(writer.flush().await) }).await;
        self.explain(written.unwrap_or_else(|elapsed| Err(elapsed.into()))).await
    }

    pub async fn receive(&mut self, limit: Duration) -> Result<Reply, HelperError> {
        let reader = &mut self.0.reader;
        let read = async {
            let mut prefix = [0; 4];
            reader.read_exact(&mut prefix).await?;
            let mut bytes = vec![0; helper::length(prefix).ok_or(io::ErrorKind::InvalidData)?];
            reader.read_exact(&mut bytes).await?;
            codec::decode_compact(&bytes).map_err(io::Error::other)
        };
        let reply = timeout(limit, read).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
        match self.explain(reply).await? {
            Reply::Failed(reason) => Err(HelperError::Failed(printable(&reason))),
            reply => Ok(reply),
        }
    }

    pub async fn ask(&mut self, request: &Request, limit: Duration) -> Result<Reply, HelperError> {
        self.send(request).await?;
        self.receive(limit).await
    }

    /// Prefers the last line of the connection's stderr to an I/O error.
    async fn explain<T>(&mut self, result: io::Result<T>) -> Result<T, HelperError> {
        let error = match result {
            Ok(value) => return Ok(value),
            Err(error) => error,
        };
        let stderr = self.0.stderr.wait_for_text().await;
        Err(HelperError::Lost(stderr.trim().lines().next_back().map_or_else(|| error.to_string(), printable)))
    }
}
