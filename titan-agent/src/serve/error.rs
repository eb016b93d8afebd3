//! Errors that make the agent reject a connection or exit.

use std::io;

use titan_proto::codec::CodecError;
use titan_proto::frame::FrameError;
use titan_proto::handshake::HandshakeError;
use titan_proto::session::SessionError;

#[derive(Debug, thiserror::Error)]
pub(super) enum ServeError {
    #[error("cannot start a thread: {0}")]
    ThreadSpawn(#[source] io::Error),
    #[error("cannot install a signal handler: {0}")]
    SignalHandler(#[source] io::Error),
    #[error(transparent)]
    Handshake(#[from] HandshakeError),
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error(transparent)]
    Session(#[from] SessionError),
    #[error(transparent)]
    Codec(#[from] CodecError),
    #[error("rejected a manager from an earlier epoch of the batch")]
    StaleEpoch,
    #[error("timed out waiting for the manager's handshake")]
    HandshakeTimeout,
    #[error("timed out waiting for a manager to connect")]
    ConnectTimeout,
    /// The watcher, the parent process that cleans up after the agent, has exited.
    #[error("the agent's watchdog process exited")]
    WatcherExited,
}
