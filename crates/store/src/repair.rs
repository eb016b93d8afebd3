//! Makes a batch with a damaged journal resumable from the journal's intact part.

use std::collections::BTreeSet;
use std::path::Path;
use std::{fs, io};

use titan_config::Error;
use titan_manager::journal::{JournalEntry, RecoveredState};
use titan_manager::{HostId, ManagerRecord, SavedState};
use titan_proto::id::{JobId, TaskId};
use titan_spec::batch::Batch;

use crate::checkpoints::CHECKPOINTS_DIR;
use crate::detached::DetachRecord;
use crate::dir::BatchDir;
use crate::end_marker::EndMarker;
use crate::journal::{BatchJournal, additions, damage};
use crate::lock::lock_batch;
use crate::spool::batch_spool;
use crate::{BatchStore, StoredBatch};

impl BatchStore {
    /// Cuts off a batch's journal where its damage starts. Returns false if it is intact, or if the batch is running or
    /// has finished.
    pub fn repair_journal(&self, stored: &StoredBatch, batch: &Batch) -> Result<bool, Error> {
        let repair = || -> io::Result<bool> {
            crate::dir::check_owned_dir(&stored.path)?;
            let Ok(_lock) = lock_batch(&stored.path)? else { return Ok(false) };
            if EndMarker::read(&stored.path).is_some() || !damage::truncate_at_damage(&stored.path)? {
                return Ok(false);
            }
            let mut recovered = RecoveredState::default();
            let mut started_tasks = BTreeSet::new();
            let journal = BatchJournal::open(&self.system, &stored.path, |entry, is_synced| {
                if let JournalEntry::Manager { record: ManagerRecord::AttemptAssigned { task, .. }, .. } = &entry {
                    started_tasks.insert(*task);
                }
                recovered.apply(entry, is_synced);
            });
            let journal = journal.map_err(io::Error::other)?;
            remove_stale_checkpoints(&stored.path, batch, &recovered, &started_tasks)?;
            // The hosts of a detached batch can send its results again.
            if DetachRecord::read(&stored.path).is_none() {
                journal.append(lost_reports(&stored.path, batch, &recovered)?, None);
            }
            journal.append_and_flush(lease_grants(batch, &recovered).chain([JournalEntry::EntriesLost]), None);
            journal.sync().map(|()| true)
        };
        repair().map_err(|error| Error::local(format!("cannot recover batch {}: {error}", stored.id)))
    }
}

impl BatchDir {
    /// Adds the values and hosts again whose addition was in a lost part of the journal.
    pub fn restore_lost_additions(&self, batch: &mut Batch, recovered: &mut RecoveredState) -> io::Result<()> {
        if !recovered.has_lost_entries() {
            return Ok(());
        }
        let mut entries = additions::lost_entries(self.path())?;
        for entry in &entries {
            recovered.apply(entry.clone(), /* is_synced */ true);
        }
        if entries.iter().any(|entry| matches!(entry, JournalEntry::HostAdded(_))) {
            batch.add_hosts(&recovered.added_hosts);
            for grant in lease_grants(batch, recovered) {
                recovered.apply(grant.clone(), /* is_synced */ true);
                entries.push(grant);
            }
        }
        self.journal().append_and_flush(entries, None);
        Ok(())
    }
}

/// Returns entries that grant each host the longest possible lease, as the lost entries may have done.
fn lease_grants(batch: &Batch, recovered: &RecoveredState) -> impl Iterator<Item = JournalEntry> + use<> {
    let unlisted_hosts = batch.cluster.hosts.iter().filter(|host| !recovered.host_names.contains(&host.name));
    let host_count = (recovered.host_names.len() + unlisted_hosts.count()) as u32;
    let grants = batch.max_lease().into_iter().flat_map(move |lease| {
        (0..host_count).map(move |id| ManagerRecord::Saved(SavedState::Lease { host: HostId(id), lease }))
    });
    grants.map(|record| JournalEntry::Manager { record, at_ms: titan_system::now_ms() })
}

/// Returns the entries that record the reports of completed tasks whose results have since left the spool.
///
/// Without them, these tasks would run again, although other tasks have already used their files. Tasks that no job
/// depends on are left to run again.
fn lost_reports(batch_dir: &Path, batch: &Batch, recovered: &RecoveredState) -> io::Result<Vec<JournalEntry>> {
    let spool = batch_spool(batch_dir);
    spool.load(recovered.result_attempts())?;
    let dependencies = batch.jobs.iter().flat_map(|job| &job.dependencies);
    let upstream_jobs: BTreeSet<JobId> = dependencies.map(|dependency| dependency.job).collect();
    let completed_tasks: BTreeSet<TaskId> = recovered.unreported_completions().collect();
    let tasks = recovered.required_results().into_iter().map(|result| result.task);
    let was_reported =
        |task: &TaskId| completed_tasks.contains(task) && upstream_jobs.contains(&task.job) && !spool.has_result(*task);
    Ok(tasks.filter(was_reported).map(|task| JournalEntry::TaskReported { task }).collect())
}

/// Removes the checkpoints that were computed from results which the journal has lost. `started_tasks` are those that
/// had started before the loss.
fn remove_stale_checkpoints(
    batch_dir: &Path,
    batch: &Batch,
    recovered: &RecoveredState,
    started_tasks: &BTreeSet<TaskId>,
) -> io::Result<()> {
    let Ok(entries) = fs::read_dir(batch_dir.join(CHECKPOINTS_DIR)) else { return Ok(()) };
    let is_settled = |job: JobId| batch.jobs[job.0 as usize].service.is_some() || recovered.has_completed(job);
    let has_same_inputs: Vec<bool> =
        batch.jobs.iter().map(|job| job.dependencies.iter().all(|dependency| is_settled(dependency.job))).collect();
    for entry in entries {
        let entry = entry?;
        let Some(task) = entry.file_name().to_str().and_then(TaskId::parse) else { continue };
        if has_same_inputs.get(task.job.0 as usize) == Some(&false) && !started_tasks.contains(&task) {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}
