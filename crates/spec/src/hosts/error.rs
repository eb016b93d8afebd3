//! Errors that occur during host selection.

use std::io;

use titan_config::cluster::destination::DestinationError;
use titan_config::cluster::slots::MAX_SLOTS;
use titan_config::ranges::RangeError;
use titan_config::toml_file::ConfigError;
use titan_config::{Diagnostic, PodError, SrunError};

use super::MAX_HOSTS;

/// An error during host selection. Names and paths in the variants are already escaped for display.
#[derive(Debug, thiserror::Error)]
pub enum HostError {
    /// A cluster file or `--sshloginfile` file is unreadable or invalid.
    #[error(transparent)]
    File(#[from] ConfigError),
    #[error("cannot determine the current directory: {0}")]
    CurrentDirectory(#[source] io::Error),
    /// `origin` is where the list came from: an option name, or a file name and line number.
    #[error("{origin}{source}")]
    List { origin: String, source: HostListError },
    #[error("{file} defines no hosts (hint: add a [[host]] with ssh = \"alias\", or pass --hosts ':' to run locally)")]
    EmptyClusterFile { file: String },
    #[error("no host '{name}' in {file} (hint: {hint})")]
    NotInFile { name: String, file: String, hint: String },
    /// A host list specifies a user or port for a host in the cluster file that is not reached over SSH.
    #[error("'{name}' in {file} is not an SSH host (hint: remove the user and port)")]
    NotSsh { name: String, file: String },
    #[error(
        "'{name}' is already a host, so --local would add it a second time (hint: remove the host, or omit --local)"
    )]
    DuplicateLocal { name: String },
    #[error("two hosts are named '{name}'")]
    DuplicateName { name: String },
    #[error("--slurm: {0}")]
    SlurmOptions(#[from] SrunError),
    #[error("--slurm requires srun options, because Titan is not running inside a Slurm allocation")]
    NoAllocation,
    #[error("--slurm: cannot run scontrol: {0}")]
    Scontrol(#[source] io::Error),
    #[error("--slurm: cannot list the nodes of the current allocation: {stderr}")]
    NoNodes { stderr: String },
    #[error("--kubernetes: {0}")]
    PodSettings(#[from] PodError),
    #[error("the pod template {path} does not exist")]
    MissingTemplate { path: String },
}

impl Diagnostic for HostError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::DuplicateName { .. } => Some("give the host in the cluster file another name".to_owned()),
            Self::NoAllocation => Some("pass srun options, such as --slurm='-p batch -c 8 -t 1h -N 4'".to_owned()),
            _ => None,
        }
    }
}

/// An error in a host list. [`HostError::List`] appends the message to the list's origin, such as `--hosts`, so each
/// message starts with a space or a colon.
#[derive(Debug, thiserror::Error)]
pub enum HostListError {
    #[error(" lists no hosts")]
    Empty,
    #[error(" '{list}' contains an empty host name (hint: use HOST, USER@HOST:PORT, or ':' for the local machine)")]
    EmptyName { list: String },
    #[error(" lists more than {MAX_HOSTS} hosts")]
    TooMany,
    /// `list_item` is how the host is written in a list: its name, or `:` for the local machine.
    #[error(" lists '{name}' twice (hint: to run N concurrent tasks on this host, use N/{list_item})")]
    Duplicate { name: String, list_item: String },
    #[error(": '{item}' has an invalid number of slots (hint: use SLOTS/HOST with SLOTS from 1 to {MAX_SLOTS})")]
    InvalidSlots { item: String },
    #[error(": '{item}' {source}")]
    InvalidRange { item: String, source: RangeError },
    #[error(": '{line}' is not a host (hint: write [SLOTS/][USER@]HOST[:PORT], and put ssh options in ~/.ssh/config)")]
    NotAHost { line: String },
    #[error(": {0}")]
    Destination(#[from] DestinationError),
}

impl From<HostListError> for HostError {
    fn from(source: HostListError) -> Self {
        Self::List { origin: "--hosts".to_owned(), source }
    }
}
