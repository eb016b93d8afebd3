//! Tracks which tasks of a finished batch have files that `titan fetch` has not downloaded.
//!
//! The list is derived from the journal when it is first needed, and then stored, so that retention does not read a
//! journal twice. A fetch shortens the list, and another run of the batch discards it.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use titan_config::Error;
use titan_config::cluster::ConnectionMethod;
use titan_manager::TaskLifecycle;
use titan_manager::journal::RecoveredState;
use titan_proto::id::{AttemptId, TaskId};
use titan_spec::batch::{Batch, Job};

use super::checkpoints::CHECKPOINTS_DIR;
use super::dir::{FETCHED_DIR, UNDELIVERED_DIR, UNFETCHED_FILE};
use super::end_marker::EndMarker;
use super::history::{AttemptStatus, BatchHistory};
use super::retained_files::RetainedFileIndex;
use super::specification::{BatchSpecification, reject_legacy};
use super::{known_hosts, view};

const EMPTY_LIST_BYTES: u64 = "[]".len() as u64;

/// The files that one task has, or may have, in one location.
#[derive(Debug, Serialize, Deserialize)]
pub struct UnfetchedFiles {
    pub task: TaskId,
    /// The host that retains the files, or `None` if they are in the batch directory.
    pub host: Option<String>,
    /// The total size, or 0 if it is unknown.
    #[serde(default)]
    pub size_bytes: u64,
    /// Whether the files can be made again: they are from a failed attempt, or beside declared outputs.
    #[serde(default)]
    pub can_expire: bool,
}

/// The unfetched files of a finished batch.
#[derive(Debug)]
pub struct UnfetchedList {
    pub entries: Vec<UnfetchedFiles>,
    batch_dir: PathBuf,
    /// Identifies the run that the list describes.
    end_marker: EndMarker,
}

impl UnfetchedList {
    /// Returns `None` if the batch has not finished, or if its journal is unreadable.
    pub fn load(batch_dir: &Path) -> Option<Self> {
        let end_marker = EndMarker::read(batch_dir)?;
        let to_list = |entries| Self { entries, batch_dir: batch_dir.to_owned(), end_marker };
        if let Some(entries) = super::read_json(&batch_dir.join(UNFETCHED_FILE)) {
            return Some(to_list(entries));
        }
        let list = to_list(derive(batch_dir)?);
        list.save();
        Some(list)
    }

    /// Stores the list of a batch that has left nothing on its hosts, so that its journal is never read for it.
    pub fn save_without_remote_files(batch_dir: &Path) {
        if let Some(end_marker) = EndMarker::read(batch_dir) {
            Self { entries: local_files(batch_dir).collect(), batch_dir: batch_dir.to_owned(), end_marker }.save();
        }
    }

    /// Stores the list, unless the batch has run again since it was loaded.
    pub fn save(&self) {
        if EndMarker::read(&self.batch_dir).as_ref() == Some(&self.end_marker)
            && let Ok(json) = serde_json::to_vec(&self.entries)
        {
            // After a failure, the batch is at worst kept for longer.
            let _ = titan_fs::replace_shared_file(&self.batch_dir.join(UNFETCHED_FILE), &json);
        }
    }
}

/// Returns `false` if it is certain that a finished batch has nothing to fetch.
pub(crate) fn may_exist(batch_dir: &Path) -> bool {
    // The size is enough, and a list can be long.
    fs::metadata(batch_dir.join(UNFETCHED_FILE)).is_ok_and(|metadata| metadata.len() > EMPTY_LIST_BYTES)
        || UnfetchedList::load(batch_dir).is_none_or(|list| !list.entries.is_empty())
}

/// Returns the unfetched files of a batch that is not running, or `None` if its journal is unreadable.
pub(crate) fn list(batch_dir: &Path) -> Option<Vec<UnfetchedFiles>> {
    UnfetchedList::load(batch_dir).map(|list| list.entries).or_else(|| derive(batch_dir))
}

fn derive(batch_dir: &Path) -> Option<Vec<UnfetchedFiles>> {
    Some(local_files(batch_dir).chain(remote_files(batch_dir).ok()?).collect())
}

fn local_files(batch_dir: &Path) -> impl Iterator<Item = UnfetchedFiles> {
    [UNDELIVERED_DIR, CHECKPOINTS_DIR].into_iter().flat_map(|name| {
        files_in(batch_dir.join(name)).filter_map(move |path| {
            Some(UnfetchedFiles {
                task: TaskId::parse(path.file_name()?.to_str()?)?,
                host: None,
                size_bytes: path.metadata().map_or(0, |metadata| metadata.len()),
                can_expire: name == CHECKPOINTS_DIR,
            })
        })
    })
}

fn remote_files(batch_dir: &Path) -> Result<Vec<UnfetchedFiles>, Error> {
    // The specification only refines the list, so one that needs conversion can be left out.
    let batch = BatchSpecification::read(batch_dir, &reject_legacy).unwrap_or_default().batch;
    let history = BatchHistory::read(batch_dir)?;
    let index = RetainedFileIndex::new(&history).with_checkpointed_jobs(&batch.jobs);
    let reported =
        index.reports.iter().map(|(host, report)| (host.as_str(), report.task, report.attempt, report.total_bytes));
    let pod_names = known_hosts::pod_names(batch_dir, &batch);
    // These cover the fetches before the batch finished. An unreadable manifest leaves its attempts unfetched.
    let manifests: String = files_in(batch_dir.join(FETCHED_DIR)).flat_map(fs::read_to_string).collect();
    let fetched_attempts: BTreeSet<AttemptId> = manifests.lines().filter_map(AttemptId::parse).collect();
    let unreported = unreported_attempts(batch_dir, &batch, &history)?.into_iter();
    let attempts = reported.chain(unreported.map(|(host, task, attempt)| (host, task, attempt, 0)));
    let attempts = attempts.filter(|(host, task, attempt, _)| {
        !index.is_superseded(*task, *attempt) && !pod_names.contains(*host) && !fetched_attempts.contains(attempt)
    });
    let describe = |(host, task, attempt, size_bytes): (&str, TaskId, AttemptId, u64)| {
        let declares_outputs = batch.jobs.get(task.job.0 as usize).is_some_and(|job| !job.outputs.is_empty());
        let can_expire = declares_outputs || !index.has_completed_task(task, attempt);
        UnfetchedFiles { task, host: Some(host.to_owned()), size_bytes, can_expire }
    };
    Ok(attempts.map(describe).collect())
}

/// Returns the remote attempts that ended while no manager was connected, so that their files were not reported.
fn unreported_attempts<'h>(
    batch_dir: &Path,
    batch: &Batch,
    history: &'h BatchHistory,
) -> Result<Vec<(&'h str, TaskId, AttemptId)>, Error> {
    let is_incomplete = history.tasks().any(|task| task.state != TaskLifecycle::Completed);
    let recovered = if is_incomplete { view::recover_state(batch_dir)? } else { RecoveredState::default() };
    let unconfirmed_hosts = recovered.unconfirmed_hosts();
    let commands = history.tasks().filter(|task| batch.jobs.get(task.task.job.0 as usize).is_some_and(Job::is_command));
    let attempts = commands.flat_map(|task| task.attempts()).filter_map(|attempt| {
        let host = history.host_name(attempt.host);
        let is_unreported = match attempt.status {
            AttemptStatus::Lost => true,
            AttemptStatus::Stopped | AttemptStatus::Withdrawn => unconfirmed_hosts.contains(host),
            _ => false,
        };
        let runs_in_project = || {
            batch.cluster.is_local()
                && batch.cluster.find_host(host).is_some_and(|host| host.reach == ConnectionMethod::Local)
        };
        (is_unreported && !runs_in_project()).then_some((host, attempt.task, attempt.id?))
    });
    Ok(attempts.collect())
}

/// Lists a directory that may not exist.
fn files_in(dir: PathBuf) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}
