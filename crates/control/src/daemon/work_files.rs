//! Limits the output files in the leader's work directory to those that unfinished jobs may read.
//!
//! The leader unpacks the outputs of every job that has dependents, although the replicated log has them too. Once a
//! job is *spent*, the leader removes its files, and a new leader does not unpack them again. A job is spent if it is
//! complete, and no incomplete job can read or overwrite any of its paths. A FAILED or CANCELLED task keeps its job
//! incomplete, because the user may retry it.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use titan_config::paths::resolve_path;
use titan_engine::tasks::command::task_files;
use titan_manager::TaskLifecycle;
use titan_manager::journal::{CommittedContent, CommittedFile, OutputNoteKind, RecoveredState};
use titan_proto::id::{JobId, TaskId};
use titan_raft::Raft;
use titan_spec::batch::{Batch, Job, JobValues, Read, TaskArray};
use titan_spec::paths::path_from_bytes;
use titan_store::view;
use tokio::time::{Instant, sleep};

use super::Daemon;
use crate::record::RecordHeader;

const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a check is this many times as long as the check, which limits its share of a CPU.
const PAUSE_FACTOR: u32 = 10;
const MAX_READ_BYTES: usize = 4 << 20;

/// Returns the jobs whose output files no task of the batch will need again.
pub(super) fn spent_jobs(batch: &Batch, state: &RecoveredState) -> BTreeSet<JobId> {
    let complete_jobs = complete_jobs(batch, state);
    let mut candidates = &complete_jobs & &batch.jobs_with_consumed_outputs();
    if candidates.is_empty() {
        return candidates;
    }
    let Some(used) = UsedFiles::collect(batch, state, &complete_jobs) else { return BTreeSet::new() };
    candidates.retain(|job| {
        !used.jobs.contains(job) && !files_of(state, *job).any(|file| used.overlaps(&absolute(batch, &file.path)))
    });
    // After a conflict, a file is not at the path by which tasks ask for it.
    for note in state.output_notes.values().flatten() {
        if matches!(note.kind, OutputNoteKind::Renamed { .. } | OutputNoteKind::Blocked { .. }) {
            candidates.remove(&note.task.job);
        }
    }
    // A task may receive the target of a symlink instead of the symlink, and that target may be anywhere.
    let mut kept_files = state.committed_files().filter(|(task, _)| !candidates.contains(&task.job));
    let keeps_symlink = kept_files.any(|(_, files)| files.iter().any(|file| file.content.is_symlink()));
    if keeps_symlink { BTreeSet::new() } else { candidates }
}

/// Returns the jobs whose tasks are all COMPLETED, as are those of the jobs that they depend on.
fn complete_jobs(batch: &Batch, state: &RecoveredState) -> BTreeSet<JobId> {
    let mut complete_jobs = BTreeSet::new();
    // A job depends only on jobs with lower IDs.
    for ((job, info), id) in batch.jobs.iter().zip(&state.job_display_info).zip((0..).map(JobId)) {
        let row_count = match &job.values {
            JobValues::Array(array) => Some(array.count() as u32),
            _ => state.rows.get(id).map(|rows| rows.len() as u32),
        };
        let is_completed = |index| {
            let task = TaskId { job: id, index };
            state.has_finished(task) && state.final_state(task) == Some(TaskLifecycle::Completed)
        };
        let are_dependencies_complete =
            job.dependencies.iter().all(|dependency| complete_jobs.contains(&dependency.job));
        let are_rows_completed = |row_count: u32| (0..row_count * info.group_size.max(1)).all(is_completed);
        // A service can be restarted with other inputs, and its dependents then run again.
        if job.service.is_none() && are_dependencies_complete && row_count.is_some_and(are_rows_completed) {
            complete_jobs.insert(id);
        }
    }
    complete_jobs
}

fn files_of(state: &RecoveredState, job: JobId) -> impl Iterator<Item = &CommittedFile> {
    state.committed_files_of_job(job).flat_map(|(_, files)| files)
}

/// Gives a local path of the batch a single spelling.
fn absolute(batch: &Batch, path: &[u8]) -> Vec<u8> {
    titan_fs::normalize(&resolve_path(&batch.root, path_from_bytes(path))).into_os_string().into_vec()
}

/// What the incomplete jobs may read or overwrite in the leader's copy of the project.
#[derive(Default)]
struct UsedFiles {
    /// The jobs whose outputs they receive without naming paths.
    jobs: BTreeSet<JobId>,
    /// Every path that they use starts with one of these.
    prefixes: BTreeSet<Vec<u8>>,
}

impl UsedFiles {
    /// Returns `None` if an incomplete job may use any file.
    fn collect(batch: &Batch, state: &RecoveredState, complete_jobs: &BTreeSet<JobId>) -> Option<Self> {
        let mut used = Self::default();
        let unpacked_jobs = batch.jobs_with_consumed_outputs();
        for (job, id) in batch.jobs.iter().zip((0..).map(JobId)).filter(|(_, id)| !complete_jobs.contains(id)) {
            if job.sync.is_some() || job.service.is_some() || !job.is_command() {
                return None;
            }
            let rows = match &job.values {
                JobValues::Array(array) => Cow::Borrowed(array),
                _ => Cow::Owned(TaskArray::from_rows(state.rows.get(id)?.to_vec())),
            };
            used.add_job(batch, job, &rows, unpacked_jobs.contains(&id));
        }
        // A task receives the newest version of each of these paths, which another job may have written.
        for job in &used.jobs {
            let files = files_of(state, *job).filter(|file| file.content.blob().is_some());
            used.prefixes.extend(files.map(|file| absolute(batch, &file.path)));
        }
        Some(used)
    }

    fn add_job(&mut self, batch: &Batch, job: &Job, rows: &TaskArray, is_unpacked: bool) {
        self.jobs.extend(job.input_jobs());
        for index in 0..rows.count() as u32 {
            let number = u64::from(rows.position(index)) + 1;
            // A task with an invalid path fails without using any file.
            let files = task_files(job, &rows.values(index), number, job.has_files()).unwrap_or_default();
            for pattern in files.reads.iter().filter_map(Read::pattern) {
                self.prefixes.insert(absolute(batch, pattern.literal_prefix()));
            }
            // Whether an output conflicts depends on the file that is already at its path.
            if is_unpacked {
                for output in &files.outputs {
                    self.prefixes.insert(absolute(batch, output.local_pattern().literal_prefix()));
                }
            }
        }
    }

    /// Returns true if `path` may be used, or is a directory above a used path.
    fn overlaps(&self, path: &[u8]) -> bool {
        let as_directory = [path, b"/"].concat();
        (1..=path.len()).any(|length| self.prefixes.contains(&path[..length]))
            || self.prefixes.range(as_directory.clone()..).next().is_some_and(|used| used.starts_with(&as_directory))
    }
}

/// Follows the committed log, and removes the files of the jobs that it shows to be spent.
struct WorkFileRemover {
    batch: Batch,
    state: RecoveredState,
    /// The position of the first record that `state` lacks.
    position: u64,
    /// The numbers of complete jobs and of jobs that have fanned out, as of the last check.
    checked_counts: (usize, usize),
    removed_jobs: BTreeSet<JobId>,
}

impl WorkFileRemover {
    fn check(&mut self, base_dir: &Path, raft: &Raft) -> io::Result<()> {
        if self.position == 0 {
            view::read_journal(base_dir, |entry| self.state.apply(entry, true)).map_err(io::Error::other)?;
        }
        loop {
            let records = raft.read(self.position, MAX_READ_BYTES)?;
            if records.is_empty() {
                break;
            }
            self.position += records.len() as u64;
            for record in records {
                if let RecordHeader::Entries(entries) = RecordHeader::decode(&record.header)? {
                    for entry in entries {
                        self.state.apply(entry, true);
                    }
                }
            }
        }
        let job_ids = (0..self.batch.jobs.len() as u32).map(JobId);
        let fanned_out_count = job_ids.filter(|job| self.state.rows.get(*job).is_some()).count();
        let counts = (complete_jobs(&self.batch, &self.state).len(), fanned_out_count);
        if std::mem::replace(&mut self.checked_counts, counts) != counts {
            for job in spent_jobs(&self.batch, &self.state) {
                if self.removed_jobs.insert(job) {
                    self.remove_files(job);
                }
            }
        }
        Ok(())
    }

    fn remove_files(&self, job: JobId) {
        for file in files_of(&self.state, job) {
            let path = resolve_path(&self.batch.root, &file.path);
            // An uploaded file is a hard link into the base directory, so removing it would free nothing.
            let is_only_copy = fs::symlink_metadata(&path).is_ok_and(|metadata| metadata.nlink() == 1);
            if is_only_copy && matches!(file.content, CommittedContent::File(_) | CommittedContent::UnchangedInput(_)) {
                // A file that stays only takes up space until the batch has finished.
                let _ = fs::remove_file(path);
            }
        }
    }
}

/// Removes the files of spent jobs for as long as this replica runs `batch`.
pub(super) async fn remove_spent_files(daemon: &Daemon, batch: &Batch) -> ! {
    if !batch.jobs_with_consumed_outputs().is_empty()
        && let Err(error) = follow_log(daemon, batch).await
    {
        tracing::warn!(%error, "cannot remove the output files that no task needs");
    }
    std::future::pending().await
}

async fn follow_log(daemon: &Daemon, batch: &Batch) -> io::Result<()> {
    let mut remover = WorkFileRemover {
        batch: batch.clone(),
        state: RecoveredState::default(),
        position: 0,
        checked_counts: (0, 0),
        removed_jobs: BTreeSet::new(),
    };
    let mut pause = MIN_CHECK_INTERVAL;
    loop {
        sleep(pause).await;
        let (base_dir, raft) = (daemon.directory.base_dir(), daemon.raft()?);
        raft.status().wait_for(|status| status.committed_count > remover.position).await.map_err(io::Error::other)?;
        let started_at = Instant::now();
        remover = daemon.run_blocking(move || remover.check(&base_dir, &raft).map(|()| remover)).await?;
        pause = MIN_CHECK_INTERVAL.max(started_at.elapsed() * PAUSE_FACTOR);
    }
}
