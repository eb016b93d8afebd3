//! Describes how the files of a batch differ from those of a local run, and where the others are.

use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use titan_agent::files::archive;
use titan_collections::SortedSet;
use titan_config::Error;
use titan_config::pattern::shell;
use titan_config::text::{counted, path_list, printable};
use titan_config::units::human_size;
use titan_project::files::{Committed, Conflict, OutputReport};
use titan_proto::id::TaskId;
use titan_spec::batch::job::task_order;
use titan_spec::batch::{Batch, Kind};
use titan_spec::paths::{bytes_of, path_of};
use titan_store::dir::{BatchDir, REPLACED, UNDELIVERED};
use titan_store::leftovers::{LeftoverTotals, Leftovers};
use titan_store::view;

use super::outdated::outdated_jobs;

/// Maximum number of conflicts, and of unplaced files, that are listed.
const MAX_LISTED: usize = 5;

/// The source of a batch's messages about its files. The messages have no `titan:` prefix.
#[derive(Debug, Default)]
pub struct FileSummary {
    kept: LeftoverTotals,
    /// Files that are deleted with their pods.
    deleted: LeftoverTotals,
    /// Number of tasks whose outputs are kept as a whole, because some are not at their paths.
    undelivered: u64,
    /// Number of tasks that have continued from a checkpoint.
    continued: u64,
    report: OutputReport,
    /// The directory with the previous versions of replaced files, and their paths.
    replaced: (PathBuf, Vec<Vec<u8>>),
    /// The journals of replaced databases, which were moved to the same directory.
    journals: Vec<Vec<u8>>,
    /// The warning about jobs that ran before a retry.
    outdated: Option<String>,
}

impl FileSummary {
    /// Summarizes the batch that this process has run or downloaded.
    pub async fn at_end(directory: &BatchDir, batch: &Batch, has_kept_files: bool, report: OutputReport) -> Self {
        let has_leftovers = has_kept_files || batch.has_checkpoints();
        if has_leftovers || batch.continues_after_failures() {
            // A journal that cannot be written is reported as the batch's failure.
            let _ = directory.journal().commit().await;
        }
        let leftovers = has_leftovers.then(|| Leftovers::read(directory.path()).ok()).flatten().unwrap_or_default();
        Self::new(directory.path(), batch, leftovers, report)
    }

    /// Summarizes the tasks that the journal records as finished. Unless the batch `is_idle`, it may yet replace older files.
    pub fn read(directory: &Path, batch: &Batch, is_idle: bool) -> Result<Self, Error> {
        let past = view::past(directory)?;
        let order = task_order(batch.jobs.iter().zip(past.names.iter().map(|job| job.group)));
        let report = OutputReport::new(&Committed::restore(order, &past).lock(), &batch.root, is_idle);
        Ok(Self::new(directory, batch, Leftovers::read(directory)?, report))
    }

    fn new(directory: &Path, batch: &Batch, leftovers: Leftovers, report: OutputReport) -> Self {
        let leftovers = leftovers.with_checkpoints_of(&batch.jobs);
        let pods: SortedSet<&str> =
            batch.cluster.hosts.iter().filter(|host| host.pod().is_some()).map(|host| host.name.as_str()).collect();
        let kept = leftovers.totals(|host| !pods.contains(host));
        let deleted = leftovers.totals(|host| pods.contains(host));
        let undelivered = std::fs::read_dir(directory.join(UNDELIVERED)).map_or(0, Iterator::count) as u64;
        let backups = directory.join(REPLACED);
        let mut paths = SortedSet::new();
        let _ = archive::list(&backups, b"", &mut paths);
        let metadata = |root: &Path, path: &[u8]| root.join(path_of(path)).symlink_metadata();
        let files = paths.into_iter().filter(|path| metadata(&backups, path).is_ok_and(|it| !it.is_dir()));
        // A file outside the project is saved under its absolute path.
        let exists = |path: &Vec<u8>| [&batch.root, Path::new("/")].iter().any(|root| metadata(root, path).is_ok());
        let (paths, journals) = files.partition(exists);
        Self {
            kept,
            deleted,
            undelivered,
            continued: leftovers.continued_tasks(),
            report,
            replaced: (backups, paths),
            journals,
            outdated: outdated_warning(directory, batch),
        }
    }

    /// Describes the files that may not be what the user expects, and those that `fetch` would download.
    pub fn warnings(&self, fetch: &str) -> Vec<String> {
        let hint = "files are deleted with their pod; declare them with -o or --checkpoint, or write them to a volume";
        let deleted = describe(&self.deleted).map(|files| format!("did not download {files}\n  hint: {hint}"));
        self.outdated
            .iter()
            .cloned()
            .chain(self.local_warnings())
            .chain(deleted)
            .chain(self.kept_messages(fetch))
            .collect()
    }

    /// Describes only the files that `fetch` would download.
    pub fn kept_messages(&self, fetch: &str) -> Vec<String> {
        let mut messages = Vec::from_iter(describe(&self.kept).map(|files| format!("kept {files}")));
        if self.undelivered > 0 {
            let tasks = counted(self.undelivered, "task");
            messages.push(format!("kept the complete outputs of {tasks} in the batch directory"));
        }
        if self.continued > 0 {
            let tasks = counted(self.continued, "task");
            messages.push(format!(
                "{tasks} continued from a checkpoint; whatever else the earlier attempts wrote was not downloaded"
            ));
        }
        if let Some(last) = messages.last_mut() {
            *last = format!("{last}\n  download with: {fetch}");
        }
        messages
    }

    fn local_warnings(&self) -> Vec<String> {
        let OutputReport { shared, contested_caches, deleted, edited, not_written, not_executable, stale, .. } =
            &self.report;
        let (backups, replaced) = &self.replaced;
        let backups = format!("\n  the previous versions are in {}", printable(&backups.to_string_lossy()));
        let warnings = [
            ("tasks replaced local files that were not sent to them", replaced, &backups[..]),
            ("removed the old journals of databases that tasks have replaced", &self.journals, &backups[..]),
            (
                "several tasks wrote the same files",
                shared,
                "\n  each has the version of one task; what tasks append is not merged",
            ),
            (
                "several tasks changed the same files in these directories",
                contested_caches,
                "\n  later tasks got one version of each file, not necessarily all from the same task",
            ),
            ("tasks did not write these outputs, which are as they were before", not_written, ""),
            (
                "tasks wrote these outputs without the execute permission of the local files",
                not_executable,
                "\n  hint: run 'chmod +x' in the task, or declare the files as inputs too",
            ),
            (
                "the permissions of these paths may differ from a local run",
                &self.report.uncertain_modes,
                "\n  hint: check them with 'ls -ld'",
            ),
            ("the outputs still include files that this batch did not write", stale, ""),
            ("later tasks got your edits of these outputs", edited, ""),
            ("files that tasks deleted still exist locally", deleted, ""),
        ];
        let warnings = warnings.into_iter().filter(|(_, paths, _)| !paths.is_empty());
        warnings.map(|(what, paths, more)| format!("{what}: {}{more}", path_list(paths))).collect()
    }

    /// Lists the outputs that are not at their paths.
    pub fn conflicts(&self, kind: &Kind, label: &dyn Fn(TaskId) -> String) -> Vec<String> {
        let shown = |path: &[u8]| printable(&String::from_utf8_lossy(path));
        let conflicts = self.report.conflicts.iter().map(|Conflict { task, path, saved_as, taken, other }| {
            let why = other.map_or_else(
                || "was edited locally".to_owned(),
                |other| format!("was written by task {}", label(other)),
            );
            let subject = if path == taken {
                shown(path)
            } else {
                format!("{} belongs with {}, which", shown(path), shown(taken))
            };
            let version = if *kind == Kind::Kernel {
                "new version".to_owned()
            } else {
                format!("version of task {}", label(*task))
            };
            format!("{subject} {why}; the {version} is saved as {}", shown(saved_as))
        });
        let unplaced = self.report.unplaced.iter().map(|(task, path, reason)| {
            format!("did not write {} of task {}: {}", shown(path), label(*task), printable(reason))
        });
        let fate = match self.report.conflicts.iter().any(|conflict| conflict.other.is_some()) {
            true => {
                "saved under another name\n  hint: give each task its own directory, or declare only the outputs that you need"
            }
            false => "saved under another name",
        };
        [first_few(conflicts, fate), first_few(unplaced, "not written")].concat()
    }

    pub(crate) fn kept_json(&self) -> Value {
        let LeftoverTotals { tasks, files, bytes, hosts, .. } = &self.kept;
        json!({ "tasks": tasks, "files": files, "bytes": bytes, "hosts": hosts })
    }

    pub(crate) fn conflicts_json(&self) -> Value {
        let conflict = |Conflict { task, path, saved_as, .. }: &Conflict| json!({ "job": task.job.0, "task": task.index, "path": String::from_utf8_lossy(path), "saved_as": String::from_utf8_lossy(saved_as) });
        self.report.conflicts.iter().map(conflict).collect()
    }
}

fn outdated_warning(directory: &Path, batch: &Batch) -> Option<String> {
    let Kind::File(file) = &batch.kind else { return None };
    let jobs = outdated_jobs(directory, batch).ok()?;
    let names: Vec<Vec<u8>> = jobs.iter().map(|job| batch.jobs[job.0 as usize].name.clone().into_bytes()).collect();
    let arguments = shell::for_paste(&[names.first()?.clone(), bytes_of(&file.shown).to_vec()]);
    let others = if names.len() > 1 { ", and then likewise for the other jobs" } else { "" };
    Some(format!(
        "these jobs ran before a task that they wait for was retried, so their results may be outdated: {}\n  \
         hint: run 'titan batch --only {}'{others}",
        path_list(&names),
        printable(&String::from_utf8_lossy(&arguments))
    ))
}

/// Shortens a list with a line per file.
fn first_few(lines: impl ExactSizeIterator<Item = String>, fate: &str) -> Vec<String> {
    let more = lines.len().saturating_sub(MAX_LISTED) as u64;
    lines.take(MAX_LISTED).chain((more > 0).then(|| format!("{} {fate}", counted(more, "more file")))).collect()
}

/// Returns `None` if there are no files.
fn describe(LeftoverTotals { tasks, files, bytes, hosts, example }: &LeftoverTotals) -> Option<String> {
    let hosts = match hosts.len() {
        0 => return None,
        1..=3 => printable(&Vec::from_iter(hosts.iter().cloned()).join(", ")),
        count => counted(count as u64, "host"),
    };
    let such_as = if *files == 1 { ":" } else { ", such as" };
    let example = printable(example);
    let files = counted(*files, "file");
    let bytes = human_size(*bytes);
    let tasks = counted(*tasks, "task");
    Some(format!("{files} ({bytes}) of {tasks} on {hosts}{such_as} {example}"))
}
