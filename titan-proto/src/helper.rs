//! Requests that a host answers outside a session: fetching kept files, and installing Python environments.
//!
//! The agent's executable serves them when its name argument is [`NAME`]. Each message is preceded by its length.

#![expect(missing_docs, reason = "a field has a comment only if its name and type don't say everything")]

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::codec::{self, CodecError};
use crate::files::BlobId;
use crate::id::{AttemptId, TaskId};

/// The name argument that selects this protocol. It has the form of a rendezvous name, so programs that embed Titan accept it.
pub const NAME: &str = "000000000000000000000000";

/// A request to a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Lists the attempts of a batch that have kept files. Answered by any number of [`Reply::Kept`], then [`Reply::Done`].
    ListKept { key: u64 },
    /// Downloads the files of an attempt. Answered by [`Reply::Data`] with the parts of an archive, then [`Reply::Done`].
    SendKept { key: u64, task: TaskId, attempt: AttemptId },
    /// Lists the Python interpreters that are available after the host's setup. Answered by [`Reply::Pythons`].
    FindPythons { setup: Option<String> },
    /// Selects an environment for the hosts with these names, and locks it. Answered by [`Reply::Done`] if it is cached, and
    /// otherwise by [`Reply::Missing`].
    OpenVenv { key: BlobId, python: Python, hosts: Vec<String> },
    /// Installs the packages of a `pylock.toml` with the host's own uv. Answered by [`Reply::Done`].
    InstallLocked { lock: String },
    /// The next part of an archive that is unpacked into the environment's `site-packages`. It has no answer.
    Data(Bytes),
    /// Completes the environment, or adds the archive to a cached one, which an agent of 0.3.0 refuses. Answered by [`Reply::Done`].
    FinishVenv,
}

/// An answer of a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    Done,
    Failed(String),
    Kept(Vec<(TaskId, AttemptId)>),
    Data(Bytes),
    /// The interpreters, in order of preference.
    Pythons(Vec<Python>),
    Missing {
        has_uv: bool,
    },
}

/// A Python interpreter on a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Python {
    pub executable: String,
    pub version: [u32; 3],
    /// The CPU architecture, such as `x86_64`.
    pub machine: String,
    /// The minor version of glibc; `None` for musl.
    pub glibc_minor: Option<u32>,
}

/// Encodes a message with its length.
///
/// # Errors
/// The message exceeds [`codec::MAX_MESSAGE_BYTES`].
pub fn frame(message: &impl Serialize) -> Result<Vec<u8>, CodecError> {
    let bytes = codec::encode_compact(message)?;
    Ok([&(bytes.len() as u32).to_le_bytes()[..], &bytes].concat())
}

/// Returns the length of the message that follows this prefix, or `None` if it exceeds the limit.
pub fn length(prefix: [u8; 4]) -> Option<usize> {
    Some(u32::from_le_bytes(prefix) as usize).filter(|length| *length <= codec::MAX_MESSAGE_BYTES)
}
