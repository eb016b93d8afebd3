//! The *old outputs* of a batch: the files that earlier runs of its batch file have created, and that are unchanged.
//!
//! A project without those runs would not have them, so tasks do not get them.

use serde::{Deserialize, Serialize};
use titan_config::as_text;
use titan_proto::files::LocalPath;
use titan_proto::id::JobId;

use super::Job;

/// Sorted by path.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OldOutputs(pub Vec<OldOutput>);

/// A file, a symlink, or a directory that has nothing but old outputs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OldOutput {
    #[serde(with = "as_text")]
    pub path: LocalPath,
    /// The modification time of a regular file. With any other time, the file has been written since.
    pub mtime_ns: Option<i64>,
    /// The job that wrote the file last, if the batch has that job.
    pub writer: Option<JobId>,
    /// The first job that declares the file as both an input and an output.
    pub updater: Option<JobId>,
}

impl OldOutputs {
    pub fn get(&self, path: &[u8]) -> Option<&OldOutput> {
        let index = self.0.binary_search_by(|output| output.path[..].cmp(path)).ok()?;
        Some(&self.0[index])
    }

    /// Returns the old outputs whose paths start with `prefix`.
    pub fn with_prefix(&self, prefix: &[u8]) -> &[OldOutput] {
        let rest = &self.0[self.0.partition_point(|output| output.path[..] < *prefix)..];
        &rest[..rest.partition_point(|output| output.path.starts_with(prefix))]
    }

    /// Returns the old outputs in a directory, at any depth.
    pub fn below(&self, dir: &[u8]) -> &[OldOutput] {
        self.with_prefix(&[dir, b"/"].concat())
    }
}

impl OldOutput {
    /// Returns `true` if the tasks of a job get the file only if one of their predecessors writes it again.
    pub fn is_hidden_from(&self, id: JobId, job: &Job) -> bool {
        // A job may leave a file unchanged that it updates, and the later jobs then need that version.
        let is_updated = self.updater.is_some_and(|updater| updater <= id);
        !is_updated && !job.accumulates && !job.derived.earlier_outputs.has_written(&self.path)
    }

    /// Returns `false` if a file with this modification time is a newer one.
    pub fn has_mtime(&self, mtime_ns: i64) -> bool {
        self.mtime_ns.is_none_or(|old_mtime_ns| old_mtime_ns == mtime_ns)
    }
}
