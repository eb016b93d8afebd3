//! Finds the cluster file: the one that was named, or the first that exists in the usual places.

use std::path::{Path, PathBuf};

use titan_config::cluster::{Cluster, Trust};
use titan_config::text::printable;
use titan_config::toml_file::anchor::Anchor;
use titan_config::toml_file::read_text;

use super::{Environment, HostError};
use crate::batch::Origin;

/// Name of a cluster file in the places where titan looks for one by itself.
const FILE_NAME: &str = "cluster.toml";
/// Advice about a file that nobody named.
const LOOKED_FOR: &str = "Titan looks for this cluster file by default; use --cluster to select another file";

/// A cluster file that was found and read.
#[derive(Debug)]
pub(super) struct ClusterFile {
    pub(super) shown: String,
    pub(super) origin: Origin,
    /// Path as it was written, relative to the current directory.
    pub(super) path: PathBuf,
    pub(super) cluster: Cluster,
}

impl ClusterFile {
    /// Finds and reads the file. Returns `None` if none was named and no usual place has one.
    pub(super) fn find(named: Option<&Path>, environment: &Environment) -> Result<Option<Self>, HostError> {
        let Some((path, origin)) = locate(named, environment) else { return Ok(None) };
        let (trust, hint) = match origin {
            Origin::Argument => {
                (Trust::Named, "check the --cluster path, or run 'titan init' to create a cluster file")
            }
            Origin::Environment => (Trust::Named, "check the path in $TITAN_CLUSTER"),
            Origin::CurrentDirectory => (Trust::Found, LOOKED_FOR),
            Origin::UserConfig => (Trust::Named, LOOKED_FOR),
        };
        let full_path = environment.current_dir.join(&path);
        let shown = printable(&path.to_string_lossy());
        let text = read_text(&full_path, &shown, hint)?;
        let is_new = environment.found_before.is_none();
        let parse = if is_new { Cluster::parse } else { Cluster::parse_accepted };
        let mut cluster = parse(&text, &path, trust)?;
        let folder = full_path.parent().unwrap_or(&environment.current_dir);
        cluster.anchor_paths(Anchor { folder, home: environment.home.as_deref() });
        // A batch that is ended or resumed may have fewer folders than it began with, so only new batches are checked.
        if is_new {
            cluster.check_folders(&text, &shown)?;
        }
        Ok(Some(Self { shown, origin, path, cluster }))
    }

    /// Names the file, and the variable that led to it.
    pub(super) fn words(&self) -> String {
        let from = if self.origin == Origin::Environment { " from $TITAN_CLUSTER" } else { "" };
        format!("{}{from}", self.shown)
    }
}

fn locate(named: Option<&Path>, environment: &Environment) -> Option<(PathBuf, Origin)> {
    if let Some(named) = named {
        return Some((named.to_owned(), Origin::Argument));
    }
    if let Some(found) = &environment.found_before {
        return found.clone();
    }
    let variable = environment.titan_cluster.as_deref().filter(|path| !path.as_os_str().is_empty());
    if let Some(path) = variable {
        return Some((path.to_owned(), Origin::Environment));
    }
    let here = Path::new(".").join(FILE_NAME);
    if may_be_read(&environment.current_dir.join(FILE_NAME)) {
        return Some((here, Origin::CurrentDirectory));
    }
    let users = environment.config_dir.as_ref()?.join("titan").join(FILE_NAME);
    may_be_read(&users).then_some((users, Origin::UserConfig))
}

/// True for a regular file. A folder is none, nor is a pipe, which could keep titan waiting.
fn may_be_read(path: &Path) -> bool {
    path.metadata().is_ok_and(|metadata| metadata.is_file())
}
