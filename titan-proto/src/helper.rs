//! One-off requests to a host that need no session: installing environments, and downloading retained files
//! (files that a task wrote, but that stayed on the host).
//!
//! The agent binary serves this protocol when it is started with [`HELPER_MODE_ARG`]. Each message is length-prefixed.

#![expect(missing_docs, reason = "self-explanatory fields are not documented")]

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::codec::{self, CodecError};
use crate::files::{BlobId, BlobRequest};
use crate::id::{AttemptId, TaskId};
use crate::length_prefix;

/// The argument that starts the agent binary in helper mode.
///
/// A program that embeds Titan only runs the agent if an argument looks like the name of an agent's socket, which is 24
/// hexadecimal digits. This argument therefore has the same form.
pub const HELPER_MODE_ARG: &str = "000000000000000000000000";

/// The top-level directory of a package archive whose contents belong in the environment's `site-packages`.
pub const ARCHIVE_SITE_DIR: &str = "site-packages";
/// The top-level directory of a package archive whose contents belong in the environment's root, `sys.prefix`: scripts,
/// headers and data files.
pub const ARCHIVE_PREFIX_DIR: &str = "prefix";

/// A request to a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HelperRequest {
    /// Lists the attempts whose files the host has retained, for the batch that `retention_key` identifies. Answered by
    /// any number of [`HelperReply::Retained`], then [`HelperReply::Done`].
    ListRetained { retention_key: u64 },
    /// Downloads the retained files of an attempt. Answered by an archive in [`HelperReply::Data`] chunks, then
    /// [`HelperReply::Done`].
    DownloadRetained { retention_key: u64, task: TaskId, attempt: AttemptId },
    /// Lists the Python interpreters that are available after running `setup`, the host's setup script. Answered by
    /// [`HelperReply::Pythons`].
    FindPythons {
        setup: Option<String>,
        /// The ID of the installed conda environment on which the next virtual environment is based. If that has an
        /// interpreter, no other is listed.
        conda: Option<BlobId>,
    },
    /// Opens and locks a virtual environment. Answered by [`HelperReply::Done`] if the environment is cached, and by
    /// [`HelperReply::VenvMissing`] otherwise.
    OpenVenv {
        /// The hash of the dependency files.
        id: BlobId,
        python: Python,
        links: EnvironmentLinks,
    },
    /// Installs packages into the open environment, using the host's `uv`. `lockfile` is the content of a
    /// `pylock.toml`. Answered by [`HelperReply::Done`].
    InstallLocked { lockfile: String },
    /// Unpacks a *package archive*, which consists of [`ARCHIVE_SITE_DIR`] and [`ARCHIVE_PREFIX_DIR`], for the open
    /// environment. Answered by [`HelperReply::Requests`] until the host's cache has the blob, then by
    /// [`HelperReply::Done`].
    UnpackBlob(NamedBlob),
    /// Adds the unpacked files to the open environment, and makes the environment available to tasks. Answered by
    /// [`HelperReply::Done`].
    FinishVenv,
    /// The answer to the oldest unanswered request of [`HelperReply::Requests`].
    BlobReply { encoding: BlobEncoding, data: Bytes },
    /// Answered by [`HelperReply::Platform`].
    DescribePlatform,
    /// Opens and locks a conda environment. Answered by [`HelperReply::Done`] if the environment is cached, and by
    /// [`HelperReply::CondaMissing`] otherwise.
    OpenConda {
        /// The hash of the packages and variables.
        id: BlobId,
        setup: Option<String>,
        links: EnvironmentLinks,
    },
    /// Adds files for the open conda environment to the host's cache. Answered by [`HelperReply::Requests`] until the
    /// cache has all of them, then by [`HelperReply::Done`].
    CacheBlobs(Vec<NamedBlob>),
    /// Downloads those packages that are not cached, if the host can. `micromamba` is the cached executable. Answered by
    /// [`HelperReply::MissingBlobs`].
    DownloadConda { micromamba: BlobId, packages: Vec<CondaPackage> },
    /// Installs the packages of [`Self::DownloadConda`], and makes the environment available to tasks. Answered by
    /// [`HelperReply::Done`].
    FinishConda { variables: Vec<(String, String)> },
    /// Unlocks the open virtual environment without changing it. Not answered.
    CloseVenv,
    /// Lets the retained files of these attempts expire, because they were downloaded. Answered by
    /// [`HelperReply::Done`].
    ReleaseRetained { retention_key: u64, attempts: Vec<(TaskId, AttemptId)> },
}

/// The names by which agents find an environment.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EnvironmentLinks {
    /// The value of [`crate::command::CommandJob::environment`].
    pub key: BlobId,
    /// Names of the hosts whose agents will look up the environment on this machine.
    pub host_names: Vec<String>,
}

/// A file for a host's blob cache.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamedBlob {
    pub blob: BlobId,
    pub size_bytes: u64,
    /// The name under which the cache finds an earlier version. Empty if such a version is of no use.
    pub name: Vec<u8>,
}

/// The archive of a conda package.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CondaPackage {
    /// `NAME-VERSION-BUILD`, followed by `.conda` or `.tar.bz2`.
    pub file_name: String,
    /// `None` if the host must not try to download the package.
    pub url: Option<String>,
    pub blob: BlobId,
    pub size_bytes: u64,
}

/// The properties of a host that decide which conda packages it can run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostPlatform {
    /// The output of `uname -s`.
    pub system: String,
    /// The output of `uname -m`.
    pub machine: String,
    /// The major and minor version of the kernel.
    pub kernel_version: [u32; 2],
    /// The minor version of glibc, or `None` for another C library.
    pub glibc_minor: Option<u32>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum BlobEncoding {
    Plain,
    /// See [`crate::compression::deflate`].
    Deflate,
}

/// A host's reply to a [`HelperRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HelperReply {
    Done,
    /// The request failed, with this error message.
    Failed(String),
    /// Some of the attempts whose files the host has retained.
    Retained(Vec<(TaskId, AttemptId)>),
    /// The next chunk of an archive of retained files.
    Data(Bytes),
    /// The interpreters, in order of preference.
    Pythons(Vec<Python>),
    /// The environment is not cached, so its packages must be installed.
    VenvMissing {
        has_uv: bool,
    },
    /// The host needs these parts of a blob. It sends nothing more until all have been answered.
    Requests(Vec<BlobRequest>),
    Platform(HostPlatform),
    /// The environment is not cached, so its packages must be installed.
    CondaMissing,
    /// The packages that the host has neither cached nor downloaded.
    MissingBlobs(Vec<BlobId>),
}

/// A Python interpreter on a host.
///
/// The agent hashes the `Debug` output of this type to name cached environments, so renaming the type or a field
/// invalidates them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Python {
    pub executable: String,
    /// The major, minor and patch version.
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
pub fn encode_message(message: &impl Serialize) -> Result<Vec<u8>, CodecError> {
    Ok(length_prefix::add(&codec::encode_compact(message)?))
}
