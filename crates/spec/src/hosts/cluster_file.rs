//! Finds the cluster file: the one that the user specified, or else the first that exists in a default location.

use std::path::{Path, PathBuf};

use titan_config::cluster::{Cluster, Trust};
use titan_config::text::printable;
use titan_config::toml_file::anchor::Anchor;
use titan_config::toml_file::read_text;

use super::{HostError, HostSelectionEnv};
use crate::batch::ClusterFileOrigin;

/// Name of the cluster file in the default locations.
const FILE_NAME: &str = "cluster.toml";
/// Hint for an unreadable cluster file that was found in a default location.
const DEFAULT_LOCATION_HINT: &str =
    "Titan looks for this cluster file by default; use --cluster to select another file";

/// A cluster file that was found and read.
#[derive(Debug)]
pub(super) struct ClusterFile {
    pub(super) display_path: String,
    pub(super) origin: ClusterFileOrigin,
    /// The path as it was specified or found. A relative path is relative to the current directory.
    pub(super) path: PathBuf,
    pub(super) cluster: Cluster,
}

impl ClusterFile {
    /// Finds and reads the cluster file. Returns `None` if none was specified and none exists in a default location.
    pub(super) fn find_and_read(
        explicit_path: Option<&Path>,
        environment: &HostSelectionEnv,
    ) -> Result<Option<Self>, HostError> {
        let Some((path, origin)) = locate(explicit_path, environment) else { return Ok(None) };
        // A file that merely happens to be in the current directory is untrusted (`Trust::Found`), which restricts its
        // keys. A file in the user's config directory is as trusted as one that the user named.
        let (trust, hint) = match origin {
            ClusterFileOrigin::Argument => {
                (Trust::Named, "check the --cluster path, or run 'titan init' to create a cluster file")
            }
            ClusterFileOrigin::Environment => (Trust::Named, "check the path in $TITAN_CLUSTER"),
            ClusterFileOrigin::CurrentDirectory => (Trust::Found, DEFAULT_LOCATION_HINT),
            ClusterFileOrigin::UserConfig => (Trust::Named, DEFAULT_LOCATION_HINT),
        };
        let full_path = environment.current_dir.join(&path);
        let display_path = printable(&path.to_string_lossy());
        let text = read_text(&full_path, &display_path, hint)?;
        let is_new_batch = environment.previous_cluster_file.is_none();
        // When resuming, parse leniently: the version of Titan that accepted the file may have had fewer checks.
        let parse = if is_new_batch { Cluster::parse } else { Cluster::parse_accepted };
        let mut cluster = parse(&text, &path, trust)?;
        // Paths in the cluster file are relative to the file's directory.
        let base_dir = full_path.parent().unwrap_or(&environment.current_dir);
        cluster.anchor_paths(Anchor { base_dir, home: environment.home.as_deref() });
        // Check that the directories in the cluster file exist, but only for a new batch. A missing directory must not
        // prevent a batch from being resumed or stopped.
        if is_new_batch {
            cluster.check_folders(&text, &display_path)?;
        }
        Ok(Some(Self { display_path, origin, path, cluster }))
    }

    /// Describes the file for messages: its path, and whether it came from `$TITAN_CLUSTER`.
    pub(super) fn description(&self) -> String {
        let origin_suffix = if self.origin == ClusterFileOrigin::Environment { " from $TITAN_CLUSTER" } else { "" };
        format!("{}{origin_suffix}", self.display_path)
    }
}

/// Returns the path and origin of the cluster file to use, trying each source in order of precedence.
fn locate(explicit_path: Option<&Path>, environment: &HostSelectionEnv) -> Option<(PathBuf, ClusterFileOrigin)> {
    if let Some(explicit_path) = explicit_path {
        return Some((explicit_path.to_owned(), ClusterFileOrigin::Argument));
    }
    if let Some(previous) = &environment.previous_cluster_file {
        return previous.clone();
    }
    let env_path = environment.titan_cluster.as_deref().filter(|path| !path.is_empty());
    if let Some(path) = env_path {
        return Some((path.to_owned(), ClusterFileOrigin::Environment));
    }
    let relative_path = Path::new(".").join(FILE_NAME);
    if is_regular_file(&environment.current_dir.join(FILE_NAME)) {
        return Some((relative_path, ClusterFileOrigin::CurrentDirectory));
    }
    let user_config_path = environment.config_dir.as_ref()?.join("titan").join(FILE_NAME);
    is_regular_file(&user_config_path).then_some((user_config_path, ClusterFileOrigin::UserConfig))
}

/// Returns `true` if `path` is a regular file. Other file types are skipped because reading a FIFO could block forever.
fn is_regular_file(path: &Path) -> bool {
    path.metadata().is_ok_and(|metadata| metadata.is_file())
}
