//! Restores a batch on a new leader. The inputs are the daemon's *base directory*, which holds the state that the
//! client uploaded when it handed the batch over to its hosts, and the replicated log, which holds everything after
//! that.
//!
//! Recovery produces the same state that `titan resume` gets from opening a local batch directory. It reads only those
//! results from the log that the manager needs: unfinished results, and results whose files unfinished jobs may read.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::Duration;

use titan_config::cluster::{ConnectionMethod, Host, StateOptions};
use titan_config::paths::MIRRORED_FILES_DIR;
use titan_manager::journal::{BootId, JournalEntry, RecoveredState};
use titan_proto::id::{AttemptId, BatchId, TaskId};
use titan_raft::{Raft, StoredRecord};
use titan_spec::batch::{Batch, BatchSettings, JobValues, OutputSettings};
use titan_store::dir::BatchDir;
use titan_store::journal::BatchJournal;
use titan_store::specification::BatchSpecification;
use titan_store::spool::Spool;
use titan_store::{specification, view};

use super::committed_log::CommittedLog;
use super::replicated_log::MAX_BODY_BYTES;
use super::{Daemon, added_daemons, work_files};
use crate::daemon_hosts::login_nodes;
use crate::membership::Membership;
use crate::record::{RecordHeader, finished_attempt};
use crate::transfer::{self, PARTIAL_RESULTS_DIR};

/// How long a detached batch waits while no host is up. This is long because the user may be away for weeks.
const HOST_WAIT_TIMEOUT: Duration = Duration::from_secs(30 * 24 * 3600);
const MAX_READ_BYTES: usize = 4 << 20;
/// Maximum number of bytes of a handed-over result that are written to the log in one commit.
const MAX_COMMIT_BYTES: usize = 16 << 20;

pub(super) struct RecoveredBatch {
    pub(super) batch: Batch,
    pub(super) directory: BatchDir,
    pub(super) state: RecoveredState,
}

/// Passes every committed journal entry of the batch to `on_entry`. Returns the number of result bytes logged for each
/// unfinished attempt.
pub(super) fn replay(
    base_dir: &Path,
    log: &dyn CommittedLog,
    mut on_entry: impl FnMut(JournalEntry),
) -> io::Result<BTreeMap<AttemptId, u64>> {
    view::read_journal(base_dir, &mut on_entry).map_err(io::Error::other)?;
    let mut unfinished_result_lengths = BTreeMap::new();
    for_each_record(log, |record| {
        match RecordHeader::decode(&record.header)? {
            RecordHeader::Empty => {}
            RecordHeader::ResultChunk { attempt, offset } => {
                let length = unfinished_result_lengths.entry(attempt).or_default();
                *length = (offset + record.body_len() as u64).max(*length);
            }
            RecordHeader::Entries(entries) => {
                for entry in entries {
                    finished_attempt(&entry).and_then(|attempt| unfinished_result_lengths.remove(&attempt));
                    on_entry(entry);
                }
            }
        }
        Ok(())
    })?;
    Ok(unfinished_result_lengths)
}

fn for_each_record(
    log: &dyn CommittedLog,
    mut on_record: impl FnMut(StoredRecord) -> io::Result<()>,
) -> io::Result<()> {
    let mut position = 0;
    loop {
        let records = log.read(position, MAX_READ_BYTES)?;
        if records.is_empty() {
            return Ok(());
        }
        position += records.len() as u64;
        for record in records {
            on_record(record)?;
        }
    }
}

pub(super) fn read_specification(base_dir: &Path) -> io::Result<BatchSpecification> {
    BatchSpecification::from_bytes(&fs_err::read(base_dir.join(specification::SPECIFICATION_FILE))?)
        .ok_or_else(|| io::Error::other("the batch was started by an incompatible version of Titan"))
}

/// Rebuilds the batch in `work_dir`. Returns `None` if the batch has already finished.
pub(super) async fn recover(
    daemon: &Daemon,
    raft: &Raft,
    journal: &BatchJournal,
    work_dir: &Path,
) -> io::Result<Option<RecoveredBatch>> {
    let base_dir = daemon.directory.base_dir();
    let mut state = RecoveredState::default();
    let mut unfinished_result_lengths = replay(&base_dir, raft, |entry| state.apply(entry, true))?;
    added_daemons::restore_membership(daemon, &state.added_hosts)?;
    let membership = daemon.membership()?;
    if state.exit.is_some_and(|exit| exit.is_final) {
        return Ok(None);
    }
    // Append the handed-over results to the log. Skip this if the last manager already ran on a leader
    // (`BootId::Replicated`), because that leader committed them before it started the manager.
    if state.boot != BootId::Replicated {
        for (attempt, path) in list_handed_over_results(&base_dir)? {
            let logged_bytes = unfinished_result_lengths.entry(attempt).or_default();
            log_remaining_bytes(journal, attempt, &path, logged_bytes).await?;
        }
    }

    let BatchSpecification { secret, mut batch, .. } = read_specification(&base_dir)?;
    batch.apply_updates(&state);
    let batch = relocate_batch(batch, &membership, work_dir);
    // Delivering results to the user is the job of a downloading client, not of this manager. So mark finished tasks as
    // reported, unless later jobs need their results.
    let upstream_jobs = &batch.jobs_with_consumed_outputs() - &work_files::spent_jobs(&batch, &state);
    let has_failure_outputs = |task: &TaskId| !batch.jobs[task.job.0 as usize].always_outputs.is_empty();
    let tasks_with_outputs = state.unreported_completions().chain(state.unreported_tasks().filter(has_failure_outputs));
    let needed_tasks: BTreeSet<TaskId> = tasks_with_outputs.filter(|task| upstream_jobs.contains(&task.job)).collect();
    for task in state.unreported_tasks().filter(|task| !needed_tasks.contains(task)).collect::<Vec<_>>() {
        state.apply(JournalEntry::TaskReported { task }, true);
    }

    let id = BatchId::parse(&membership.batch_id).ok_or_else(|| io::Error::other("invalid batch ID"))?;
    let directory = BatchDir::create_scratch(&daemon.system, id, work_dir, secret, journal.clone())?;
    transfer::link_tree(&base_dir, work_dir)?;
    let tasks_by_attempt: BTreeMap<AttemptId, TaskId> = state
        .result_attempts()
        .filter(|(task, _)| !state.is_reported(*task))
        .map(|(task, attempt)| (attempt, task))
        .collect();
    restore_results(raft, &directory.spool(), &tasks_by_attempt, &unfinished_result_lengths)?;
    Ok(Some(RecoveredBatch { batch, directory, state }))
}

/// Lists the results that the previous manager had received but not delivered at the time of the handover.
fn list_handed_over_results(base_dir: &Path) -> io::Result<BTreeMap<AttemptId, PathBuf>> {
    let mut files = BTreeMap::new();
    for entry in fs_err::read_dir(base_dir.join(PARTIAL_RESULTS_DIR))? {
        let entry = entry?;
        files.extend(entry.file_name().to_str().and_then(AttemptId::parse).map(|attempt| (attempt, entry.path())));
    }
    Ok(files)
}

/// Appends the bytes of a handed-over result after offset `logged_bytes` to the log. This is necessary because
/// downloads read only the log.
async fn log_remaining_bytes(
    journal: &BatchJournal,
    attempt: AttemptId,
    path: &Path,
    logged_bytes: &mut u64,
) -> io::Result<()> {
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(*logged_bytes))?;
    loop {
        let mut bytes = Vec::with_capacity(MAX_BODY_BYTES);
        if (&file).take(MAX_COMMIT_BYTES as u64).read_to_end(&mut bytes)? == 0 {
            return Ok(());
        }
        journal.append_output(attempt, *logged_bytes, &bytes);
        journal.commit().await?;
        *logged_bytes += bytes.len() as u64;
    }
}

/// Copies results from the log to the spool, where the manager stores results: the complete results in
/// `tasks_by_attempt`, and the partial results in `unfinished_result_lengths`.
fn restore_results(
    raft: &Raft,
    spool: &Spool,
    tasks_by_attempt: &BTreeMap<AttemptId, TaskId>,
    unfinished_result_lengths: &BTreeMap<AttemptId, u64>,
) -> io::Result<()> {
    let mut writer = spool.writer(u64::MAX, usize::MAX);
    for_each_record(raft, |record| {
        if let Some((attempt, offset)) = RecordHeader::decode_result_chunk(&record.header)?
            && (tasks_by_attempt.contains_key(&attempt) || unfinished_result_lengths.contains_key(&attempt))
        {
            writer.append_at(attempt, offset, &record.body()?)?;
        }
        Ok(())
    })?;
    for (attempt, task) in tasks_by_attempt {
        if writer.finish_unchecked(*attempt)? {
            spool.assign(*attempt, *task)?;
        }
    }
    writer.persist()
}

/// Adapts a batch to run on this host: hosts are reached through their daemons, and paths point to the uploaded copies
/// of the input files. Hosts without a daemon are dropped.
fn relocate_batch(batch: Batch, membership: &Membership, work_dir: &Path) -> Batch {
    let mirrored_path = |path: &Path| work_dir.join(MIRRORED_FILES_DIR).join(path.trim_prefix("/"));
    let login_nodes_by_host = login_nodes(&batch.cluster);
    // A Slurm node keeps its `reach`, and uses the daemon of its login node. `ConnectionMethod::Deputy` connects
    // through the daemon with the given ID.
    let relocate_host = |mut host: Host| {
        let login_node = login_nodes_by_host.get(&host.name);
        let daemon_id = membership.id_for_host(&login_node.unwrap_or(&host).name)?;
        if login_node.is_none() {
            host.reach = ConnectionMethod::Deputy(daemon_id);
        }
        host.agent = None;
        Some(host)
    };
    let mut cluster = batch.cluster;
    cluster.hosts = cluster.hosts.into_iter().filter_map(relocate_host).collect();
    cluster.state = StateOptions::default();
    let mut jobs = batch.jobs;
    // The journal already contains all parameter values, so the original lists are not needed.
    for job in jobs.iter_mut().filter(|job| matches!(job.values, JobValues::Lists(_))) {
        job.values = JobValues::Dynamic;
    }
    let working_dir = mirrored_path(&batch.working_dir);
    let root = mirrored_path(&batch.root);
    let settings = BatchSettings { wait_for_hosts: Some(HOST_WAIT_TIMEOUT), reuse_results: false, ..batch.settings };
    let output = OutputSettings { on_finish: batch.output.on_finish, ..OutputSettings::default() };
    Batch { working_dir, root, cluster, jobs, settings, output, ..batch }
}
