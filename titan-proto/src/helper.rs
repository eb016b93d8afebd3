//! Requests that a host serves outside a session: downloading retained files and installing Python environments.
//!
//! The agent binary serves this protocol when it is started with [`HELPER_MODE_ARG`]. Each message is length-prefixed.

#![expect(missing_docs, reason = "self-explanatory fields are not documented")]

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::codec::{self, CodecError};
use crate::files::BlobId;
use crate::id::{AttemptId, TaskId};

/// The argument that starts the agent binary in helper mode. It is formatted like an agent's rendezvous name, so that
/// programs that embed Titan accept it too.
pub const HELPER_MODE_ARG: &str = "000000000000000000000000";

/// A request to a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HelperRequest {
    /// Lists the attempts of a batch whose files the host has retained. Answered by any number of
    /// [`HelperReply::Retained`], then [`HelperReply::Done`].
    ListRetained { key: u64 },
    /// Downloads the retained files of an attempt. Answered by an archive in [`HelperReply::Data`] chunks, then
    /// [`HelperReply::Done`].
    DownloadRetained { key: u64, task: TaskId, attempt: AttemptId },
    /// Lists the Python interpreters that are available after running the host's setup script. Answered by
    /// [`HelperReply::Pythons`].
    FindPythons { setup: Option<String> },
    /// Opens and locks the virtual environment for the named hosts. Answered by [`HelperReply::Done`] if the
    /// environment is cached, and by [`HelperReply::VenvMissing`] otherwise.
    OpenVenv { key: BlobId, python: Python, hosts: Vec<String> },
    /// Installs the packages of a `pylock.toml` with the uv on the host. Answered by [`HelperReply::Done`].
    InstallLocked { lock: String },
    /// The next chunk of an archive to unpack into the environment's `site-packages`. There is no reply.
    Data(Bytes),
    /// Finalizes a new environment, or adds the archive to a cached one. A 0.3.0 agent rejects the latter. Answered by
    /// [`HelperReply::Done`].
    FinishVenv,
}

/// A host's reply to a [`HelperRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HelperReply {
    Done,
    Failed(String),
    Retained(Vec<(TaskId, AttemptId)>),
    Data(Bytes),
    /// The interpreters, in order of preference.
    Pythons(Vec<Python>),
    VenvMissing {
        has_uv: bool,
    },
}

/// A Python interpreter on a host.
///
/// The agent hashes the `Debug` output of this type to name cached environments, so renaming the type or a field
/// invalidates them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Python {
    pub executable: String,
    pub version: [u32; 3],
    /// The CPU architecture, such as `x86_64`.
    pub machine: String,
    /// The minor version of glibc, or `None` for musl.
    pub glibc_minor: Option<u32>,
}

/// Encodes a message, prefixed with its length.
///
/// # Errors
/// Fails if the encoded message exceeds [`codec::MAX_MESSAGE_BYTES`].
pub fn encode_frame(message: &impl Serialize) -> Result<Vec<u8>, CodecError> {
    let bytes = codec::encode_compact(message)?;
    Ok([&(bytes.len() as u32).to_le_bytes()[..], &bytes].concat())
}

/// Parses a length prefix. Returns `None` if the length exceeds [`codec::MAX_MESSAGE_BYTES`].
pub fn parse_length(prefix: [u8; 4]) -> Option<usize> {
    Some(u32::from_le_bytes(prefix) as usize).filter(|length| *length <= codec::MAX_MESSAGE_BYTES)
}
