//! Reports the files of a batch that are not at their paths: those that hosts have kept, and those that were saved under other names.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use serde_json::{Value, json};
use titan_agent::files::archive;
use titan_collections::SortedSet;
use titan_config::cluster::Cluster;
use titan_config::text::{counted, printable};
use titan_config::units::human_size;
use titan_engine::files::Conflict;
use titan_engine::state::dir::{BatchDir, REPLACED, UNDELIVERED};
use titan_engine::state::leftovers::{LeftoverTotals, Leftovers};
use titan_engine::tally::names::Names;

/// Maximum number of conflicts that are listed.
const MAX_LISTED: usize = 5;

#[derive(Debug, Default)]
pub(crate) struct Misplaced {
    kept: LeftoverTotals,
    /// Files that are deleted with their pods.
    deleted: LeftoverTotals,
    /// Number of tasks whose outputs could not be written here.
    undelivered: u64,
    conflicts: Vec<Conflict>,
    /// The directory with the previous versions of replaced files, and their paths.
    replaced: (PathBuf, Vec<Vec<u8>>),
}

impl Misplaced {
    pub(super) async fn read(
        directory: &BatchDir,
        cluster: &Cluster,
        has_kept_files: bool,
        conflicts: Vec<Conflict>,
    ) -> Self {
        let mut leftovers = Leftovers::default();
        if has_kept_files {
            // A journal that cannot be written is reported as the batch's failure.
            let _ = directory.journal().commit().await;
            leftovers = Leftovers::read(directory.path()).unwrap_or_default();
        }
        let pods: SortedSet<&str> =
            cluster.hosts.iter().filter(|host| host.pod().is_some()).map(|host| host.name.as_str()).collect();
        let kept = leftovers.totals(|host| !pods.contains(host));
        let deleted = leftovers.totals(|host| pods.contains(host));
        let undelivered = std::fs::read_dir(directory.path().join(UNDELIVERED)).map_or(0, Iterator::count) as u64;
        let (backups, mut paths) = (directory.path().join(REPLACED), SortedSet::new());
        let _ = archive::list(&backups, b"", &mut paths);
        let paths = paths.into_iter().filter(|path| backups.join(OsStr::from_bytes(path)).is_file()).collect();
        Self { kept, deleted, undelivered, conflicts, replaced: (backups, paths) }
    }

    /// Describes what `fetch`, a command line, would download.
    pub(super) fn kept_lines(&self, fetch: &str) -> Option<String> {
        let mut lines = Vec::from_iter(describe(&self.kept).map(|files| format!("titan: kept {files}")));
        if self.undelivered > 0 {
            lines.push(format!(
                "titan: kept the outputs of {} in the batch directory",
                counted(self.undelivered, "task")
            ));
        }
        (!lines.is_empty()).then(|| format!("{}\n  download with: {fetch}", lines.join("\n")))
    }

    pub(super) fn deleted_lines(&self) -> Option<String> {
        let hint = "files are deleted with their pod; declare them with -o or --checkpoint, or write them to a volume";
        describe(&self.deleted).map(|files| format!("titan: did not download {files}\n  hint: {hint}"))
    }

    pub(super) fn replaced_line(&self) -> Option<String> {
        let (backups, paths) = &self.replaced;
        let (names, backups) = (super::inputs::named(paths.iter()), printable(&backups.to_string_lossy()));
        (!paths.is_empty()).then(|| format!("titan: tasks replaced local files that were not sent to them: {names}\n  the previous versions are in {backups}"))
    }

    pub(super) fn conflict_lines(&self, names: &Names) -> Vec<String> {
        let line = |Conflict { task, path, saved_as, other }: &Conflict| {
            let why = other.map_or_else(
                || "was edited locally".to_owned(),
                |other| format!("was written by task {}", names.label(other)),
            );
            let (path, saved_as) = (printable(&path.to_string_lossy()), printable(&saved_as.to_string_lossy()));
            format!("titan: {path} {why}; the version of task {} is saved as {saved_as}", names.label(*task))
        };
        let more = self.conflicts.len().saturating_sub(MAX_LISTED) as u64;
        let rest = (more > 0).then(|| format!("titan: {} saved under another name", counted(more, "more file")));
        self.conflicts.iter().take(MAX_LISTED).map(line).chain(rest).collect()
    }

    pub(super) fn kept_json(&self) -> Value {
        let LeftoverTotals { tasks, files, bytes, hosts, .. } = &self.kept;
        json!({ "tasks": tasks, "files": files, "bytes": bytes, "hosts": hosts })
    }

    pub(super) fn conflicts_json(&self) -> Value {
        let conflict = |Conflict { task, path, saved_as, .. }: &Conflict| json!({ "job": task.job.0, "task": task.index, "path": path.to_string_lossy(), "saved_as": saved_as.to_string_lossy() });
        self.conflicts.iter().map(conflict).collect()
    }
}

/// Returns `None` if there are no files.
fn describe(LeftoverTotals { tasks, files, bytes, hosts, example }: &LeftoverTotals) -> Option<String> {
    let hosts = match hosts.len() {
        0 => return None,
        1..=3 => printable(&Vec::from_iter(hosts.iter().cloned()).join(", ")),
        count => counted(count as u64, "host"),
    };
    let (such_as, example) = (if *files == 1 { ":" } else { ", such as" }, printable(example));
    let (files, bytes, tasks) = (counted(*files, "file"), human_size(*bytes), counted(*tasks, "task"));
    Some(format!("{files} ({bytes}) of {tasks} on {hosts}{such_as} {example}"))
}
