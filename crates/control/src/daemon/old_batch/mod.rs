//! Reads an *old batch*: one that was handed over to the daemons of an earlier protocol, which may still be running it.
//!
//! The readable records are those that the old replica has marked as committed. All of its records become readable in
//! two cases:
//!
//! - They include the end of the batch, which a leader appends only after every task's outcome is committed. The old
//!   daemon has nothing left to do then, and is stopped.
//! - A client has stopped the old daemons, and has *concluded* this log because it is the best one.

mod format_2;

use std::ops::Range;
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::Duration;
use std::{fs, io, thread};

use rustix::process::{Signal, kill_process};
use serde::{Deserialize, Serialize};
use titan_engine::outcome::BatchOutcome;
use titan_fs::{cache, sync};
use titan_manager::journal::JournalEntry;
use titan_manager::{BatchCompletion, FinishReason};
use titan_platform::sync::lock;
use titan_proto::codec;
use titan_raft::{LogExtent, LogReader, LogRecord, RaftConfig, RaftStatus, StoredRecord};
use titan_store::history::BatchHistory;
use titan_store::host_status::HostStatus;
use titan_store::progress::BatchProgress;
use titan_store::{service_logs, view};
use titan_system::now_ms;
use tokio::sync::watch;

use super::committed_log::CommittedLog;
use super::directory::DaemonDir;
use super::{recovery, roles};
use crate::membership::Membership;
use crate::protocol::{NO_BATCH_MESSAGE, OldReplica, OldReplicaState, ReplicaStatus};
use crate::record::{RecordHeader, encode_entries_header};
use format_2::Format2Log;

const CONCLUSION_FILE: &str = "conclusion";
const MAX_READ_BYTES: usize = 4 << 20;
/// How long the old leader gets to start the user's `--on-finish` command after the end of the batch.
const ON_FINISH_DELAY: Duration = Duration::from_secs(3);
const KILL_INTERVAL: Duration = Duration::from_millis(10);
const MAX_KILL_ROUNDS: u32 = 500;

pub(super) struct OldBatch {
    directory: DaemonDir,
    /// `None` unless the host has a manager replica.
    replica: Option<Mutex<OldLog>>,
    status: watch::Sender<RaftStatus>,
}

/// A replica's log, and what its readable records say.
struct OldLog {
    membership: Membership,
    /// `None` until the old replica has created it.
    file: Option<LogFile>,
    extent: LogExtent,
    conclusion: Option<Conclusion>,
    /// Whether a record in the file has the end of the batch.
    has_end: bool,
    readable_count: u64,
    history: BatchHistory,
    has_only_services: bool,
}

enum LogFile {
    Raft(LogReader),
    Format2(Format2Log),
}

/// The end that a client has given to a log.
#[derive(Serialize, Deserialize)]
struct Conclusion {
    record_count: u64,
    /// The header of one more record, which cancels the batch.
    cancellation: Option<Vec<u8>>,
}

impl OldBatch {
    pub(super) fn open(directory: DaemonDir) -> io::Result<Self> {
        let membership = directory.read_membership()?.filter(|membership| membership.is_replica(membership.id));
        let replica = membership.map(|membership| OldLog::open(&directory, membership)).transpose()?.map(Mutex::new);
        Ok(Self { directory, replica, status: watch::Sender::default() })
    }

    /// Reads what is new in the log, and describes the replica.
    pub(super) fn replica_status(&self) -> io::Result<ReplicaStatus> {
        let mut log = lock(self.replica()?);
        self.catch_up(&mut log)?;
        if log.has_end && self.time_since_last_write() >= ON_FINISH_DELAY {
            self.kill_daemon()?;
        }
        let old = self.describe(&log);
        // Only a leader has a working directory.
        let work_dir = self.directory.work_dir();
        let is_leader = old.state == OldReplicaState::Running && work_dir.exists();
        let mut progress = log.history.progress();
        if old.state != OldReplicaState::Finished {
            mark_busy_hosts_as_healthy(&mut progress);
        }
        let log_dirs: Vec<PathBuf> = cache::dir_entries(&work_dir).chain([work_dir]).collect();
        progress.logs = log_dirs.iter().flat_map(|dir| service_logs::read_tails(dir)).collect();
        let membership = &log.membership;
        let host = membership.host_name(membership.id);
        Ok(ReplicaStatus {
            replicas: membership.replicas.iter().map(|id| membership.host_name(*id)).collect(),
            leader: is_leader.then(|| host.clone()),
            host,
            committed_records: log.readable_count,
            error: (old.state == OldReplicaState::Stopped).then(|| "its daemon has stopped".to_owned()),
            unreachable_replicas: Vec::new(),
            progress_json: Some(serde_json::to_vec(&progress)?),
            old: Some(old),
        })
    }

    /// Kills the old daemon, and describes the replica that it leaves, if any.
    pub(super) fn stop_daemon(&self) -> io::Result<Option<OldReplica>> {
        self.kill_daemon()?;
        let Some(replica) = &self.replica else { return Ok(None) };
        let mut log = lock(replica);
        self.catch_up(&mut log)?;
        Ok(Some(self.describe(&log)))
    }

    pub(super) fn stop_for_removal(&self) -> io::Result<()> {
        if self.replica.is_some() && self.is_daemon_running() {
            thread::sleep(ON_FINISH_DELAY.saturating_sub(self.time_since_last_write()));
        }
        self.kill_daemon()
    }

    /// Makes all records readable. The old daemon must have been stopped.
    pub(super) fn conclude(&self, is_cancelled: bool) -> io::Result<()> {
        let mut log = lock(self.replica()?);
        let record_count = log.extent.record_count;
        log.conclusion.get_or_insert(Conclusion { record_count, cancellation: None });
        self.catch_up(&mut log)?;
        if is_cancelled && log.history.outcome().is_none() {
            let cancellation = Some(encode_entries_header(&cancellation_entries(&log.history.progress()))?);
            log.conclusion = Some(Conclusion { record_count: log.readable_count, cancellation });
        }
        let bytes = codec::encode_large(&log.conclusion).map_err(io::Error::other)?;
        titan_fs::replace_and_sync(&self.directory.path().join(CONCLUSION_FILE), &bytes)?;
        sync::sync(self.directory.path())?;
        self.catch_up(&mut log)
    }

    fn replica(&self) -> io::Result<&Mutex<OldLog>> {
        self.replica.as_ref().ok_or_else(|| io::Error::other(NO_BATCH_MESSAGE))
    }

    fn catch_up(&self, log: &mut OldLog) -> io::Result<()> {
        log.catch_up(&self.directory)?;
        self.status.send_modify(|status| status.committed_count = log.readable_count);
        Ok(())
    }

    fn describe(&self, log: &OldLog) -> OldReplica {
        let state = match &log.conclusion {
            Some(Conclusion { cancellation: Some(_), .. }) => OldReplicaState::Finished,
            _ if log.has_end => OldReplicaState::Finished,
            Some(_) => OldReplicaState::Concluded,
            None if self.is_daemon_running() => OldReplicaState::Running,
            None => OldReplicaState::Stopped,
        };
        let needs_cancel = log.has_only_services || log.history.is_paused();
        OldReplica { state, log_rank: (log.extent.last_term, log.extent.record_count), needs_cancel }
    }

    fn is_daemon_running(&self) -> bool {
        !roles::find_processes(self.directory.name()).is_empty()
    }

    fn kill_daemon(&self) -> io::Result<()> {
        // A supervisor may start another process just before it dies.
        for _ in 0..MAX_KILL_ROUNDS {
            let processes = roles::find_processes(self.directory.name());
            if processes.is_empty() {
                // Remove the socket, as the daemon would have done on its exit.
                if let Some(socket) = roles::locate_socket(self.directory.name()) {
                    socket.remove();
                }
                return Ok(());
            }
            for pid in processes {
                // The process may have exited since it was found.
                let _ = kill_process(pid, Signal::KILL);
            }
            thread::sleep(KILL_INTERVAL);
        }
        Err(io::Error::other("cannot stop the daemon of the earlier release"))
    }

    fn time_since_last_write(&self) -> Duration {
        let files = cache::dir_entries(self.directory.path()).filter_map(|path| path.metadata().ok());
        files.map(|metadata| cache::age(&metadata)).min().unwrap_or(Duration::MAX)
    }
}

impl CommittedLog for OldBatch {
    fn read(&self, start_position: u64, max_bytes: usize) -> io::Result<Vec<StoredRecord>> {
        let log = lock(self.replica()?);
        log.read(start_position..log.readable_count, max_bytes)
    }

    fn status(&self) -> watch::Receiver<RaftStatus> {
        self.status.subscribe()
    }
}

impl OldLog {
    fn open(directory: &DaemonDir, membership: Membership) -> io::Result<Self> {
        let mut history = BatchHistory::default();
        view::read_journal(&directory.base_dir(), |entry| history.apply(entry)).map_err(io::Error::other)?;
        let jobs = recovery::read_specification(&directory.base_dir())?.batch.jobs;
        let conclusion = match fs::read(directory.path().join(CONCLUSION_FILE)) {
            Ok(bytes) => codec::decode_large(&bytes).map_err(io::Error::other)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(error),
        };
        Ok(Self {
            membership,
            file: None,
            extent: LogExtent::default(),
            conclusion,
            has_end: false,
            readable_count: 0,
            history,
            has_only_services: jobs.iter().all(|job| job.service.is_some()),
        })
    }

    /// Scans the file, and applies the records that have become readable to the history.
    fn catch_up(&mut self, directory: &DaemonDir) -> io::Result<()> {
        if self.file.is_none() {
            self.file = LogFile::open(directory, &self.membership)?;
        }
        self.extent = match &mut self.file {
            Some(LogFile::Raft(log)) => log.scan()?,
            Some(LogFile::Format2(log)) => log.scan()?,
            None => LogExtent::default(),
        };
        let LogExtent { record_count, committed_count, .. } = self.extent;
        let is_end = |entry: &JournalEntry| matches!(entry, JournalEntry::ManagerExited { is_final: true, .. });
        // At most a new leader's empty records follow the end, so search backward for the last entries.
        for position in (self.readable_count..record_count).rev() {
            let entries = decode_entries(&self.read(position..position + 1, MAX_READ_BYTES)?)?;
            self.has_end |= entries.iter().any(is_end);
            if !entries.is_empty() {
                break;
            }
        }
        let end_position = match &self.conclusion {
            Some(Conclusion { record_count, cancellation }) => record_count + u64::from(cancellation.is_some()),
            None if self.has_end => record_count,
            None => committed_count,
        };
        while self.readable_count < end_position {
            let records = self.read(self.readable_count..end_position, MAX_READ_BYTES)?;
            if records.is_empty() {
                return Err(io::Error::other("the batch's replicated log has lost records"));
            }
            self.readable_count += records.len() as u64;
            for entry in decode_entries(&records)? {
                self.history.apply(entry);
            }
        }
        Ok(())
    }

    fn read(&self, mut positions: Range<u64>, max_bytes: usize) -> io::Result<Vec<StoredRecord>> {
        if let Some(Conclusion { record_count, cancellation: Some(header) }) = &self.conclusion {
            if positions.start == *record_count && !positions.is_empty() {
                return Ok(vec![LogRecord { header: header.clone().into(), ..LogRecord::default() }.into()]);
            }
            positions.end = positions.end.min(*record_count);
        }
        match &self.file {
            Some(LogFile::Raft(log)) => log.read(positions, max_bytes),
            Some(LogFile::Format2(log)) => log.read(positions, max_bytes),
            None => Ok(Vec::new()),
        }
    }
}

impl LogFile {
    fn open(directory: &DaemonDir, membership: &Membership) -> io::Result<Option<Self>> {
        if directory.is_format_2() {
            return Ok(Format2Log::open(directory.path())?.map(Self::Format2));
        }
        let config = RaftConfig { id: membership.id, replicas: membership.replicas.clone(), seed: 0 };
        Ok(LogReader::open(directory.path(), &config)?.map(Self::Raft))
    }
}

fn decode_entries(records: &[StoredRecord]) -> io::Result<Vec<JournalEntry>> {
    let mut all_entries = Vec::new();
    for record in records {
        if let RecordHeader::Entries(entries) = RecordHeader::decode(&record.header)? {
            all_entries.extend(entries);
        }
    }
    Ok(all_entries)
}

/// Returns what a leader would log in order to cancel a batch with this progress.
fn cancellation_entries(&BatchProgress { total, completed, failed, .. }: &BatchProgress) -> [JournalEntry; 2] {
    let cancelled = total.saturating_sub(completed + failed);
    let completion = BatchCompletion { reason: FinishReason::Cancelled, completed, failed, cancelled };
    let exit_code = BatchOutcome::from_completion(completion).exit_code();
    [
        JournalEntry::CancelRequested,
        JournalEntry::ManagerExited { completion, exit_code, is_final: true, at_ms: now_ms() },
    ]
}

/// The log does not have the states of the hosts, so it is only known of those that run a task.
fn mark_busy_hosts_as_healthy(progress: &mut BatchProgress) {
    progress.workers.retain(|worker| !worker.running.is_empty());
    for worker in &mut progress.workers {
        worker.state = HostStatus::Healthy;
    }
}
