//! Restores a batch on a new leader, from the state that was handed over and from the replicated log.
//!
//! The result is what opening a local batch directory gives `titan resume`. Of the results in the log, only those that the
//! manager needs are read: the unfinished ones, and those whose files are inputs of later jobs.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::Duration;

use titan_collections::{SortedMap, SortedSet};
use titan_config::cluster::{Cluster, Host, Reach, StateOptions};
use titan_config::paths::FILES_OF_OTHERS;
use titan_manager::journal::{Boot, Entry, Past};
use titan_proto::id::{AttemptId, BatchId, TaskId};
use titan_raft::{Raft, Stored};
use titan_spec::batch::{Batch, Printing, Rules, Values};
use titan_store::dir::BatchDir;
use titan_store::journal::Journal;
use titan_store::specification::Specification;
use titan_store::spool::Spool;
use titan_store::{specification, view};

use super::replicated_log::MAX_BODY_BYTES;
use super::{Daemon, additions};
use crate::daemon_hosts::login_nodes;
use crate::membership::Membership;
use crate::record::{Record, ended_attempt};
use crate::transfer::{self, PARTIAL_RESULTS};

/// How long a detached batch waits when no host is up. Its user may be away for weeks.
const WAIT_FOR_HOSTS: Duration = Duration::from_secs(30 * 24 * 3600);
const READ_BYTES: usize = 4 << 20;
/// Number of bytes of handed-over results that are committed together.
const COMMIT_BYTES: usize = 16 << 20;

pub(super) struct Recovered {
    pub(super) batch: Batch,
    pub(super) directory: BatchDir,
    pub(super) past: Past,
}

/// Passes every committed entry of the batch to `take`. Returns the length of each result whose attempt has not ended.
pub(super) fn replay(base: &Path, raft: &Raft, mut take: impl FnMut(Entry)) -> io::Result<SortedMap<AttemptId, u64>> {
    view::read(base, &mut take).map_err(io::Error::other)?;
    let mut unfinished = SortedMap::new();
    each_record(raft, |stored| {
        match Record::decode(&stored.header)? {
            Record::Empty => {}
            Record::Output { attempt, offset } => {
                let length = unfinished.entry(attempt).or_default();
                *length = (offset + stored.body_len() as u64).max(*length);
            }
            Record::Entries(entries) => {
                for entry in entries {
                    ended_attempt(&entry).and_then(|attempt| unfinished.remove(&attempt));
                    take(entry);
                }
            }
        }
        Ok(())
    })?;
    Ok(unfinished)
}

fn each_record(raft: &Raft, mut take: impl FnMut(Stored) -> io::Result<()>) -> io::Result<()> {
    let mut position = 0;
    loop {
        let records = raft.read(position, READ_BYTES)?;
        if records.is_empty() {
            return Ok(());
        }
        position += records.len() as u64;
        records.into_iter().try_for_each(&mut take)?;
    }
}

pub(super) fn read_specification(base: &Path) -> io::Result<Specification> {
    Specification::of_bytes(&fs::read(base.join(specification::FILE))?).ok_or_else(incompatible)
}

pub(super) fn read_format(base: &Path) -> io::Result<u8> {
    specification::format_of(&fs::read(base.join(specification::FILE))?).ok_or_else(incompatible)
}

fn incompatible() -> io::Error {
    io::Error::other("the batch was started by an incompatible version of Titan")
}

/// Returns `None` if the batch has finished.
pub(super) async fn recover(
    daemon: &Daemon,
    raft: &Raft,
    journal: &Journal,
    work: &Path,
) -> io::Result<Option<Recovered>> {
    let base = daemon.directory.base();
    let mut past = Past::default();
    let mut unfinished = replay(&base, raft, |entry| past.add(entry, true))?;
    additions::restore(daemon, &past.added_hosts)?;
    let membership = daemon.membership()?;
    if past.ended.is_some_and(|ended| ended.is_final) {
        return Ok(None);
    }
    // The first leader that gets as far as starting a manager has committed these.
    if past.boot != Boot::Replicated {
        for (attempt, path) in partial_results(&base)? {
            let logged = unfinished.entry(attempt).or_default();
            log_rest(journal, attempt, &path, logged).await?;
        }
    }

    let Specification { secret, mut batch, .. } = read_specification(&base)?;
    batch.apply_updates(&past);
    // Delivery is the download's business, so only results that later jobs need still count as undelivered.
    let feeding = batch.jobs_feeding_others();
    let needed: SortedSet<TaskId> = past.completed().filter(|task| feeding.contains(&task.job)).collect();
    for task in past.untold().filter(|task| !needed.contains(task)).collect::<Vec<_>>() {
        past.add(Entry::Told { task }, true);
    }

    let id = BatchId::parse(&membership.batch).ok_or_else(|| io::Error::other("invalid batch ID"))?;
    let directory = BatchDir::scratch(&daemon.system, id, work, secret, journal.clone())?;
    transfer::link_tree(&base, work)?;
    let results: SortedMap<AttemptId, TaskId> =
        past.holders().filter(|(task, _)| !past.is_told(*task)).map(|(task, attempt)| (attempt, task)).collect();
    restore_results(raft, &directory.spool(), &results, &unfinished)?;
    Ok(Some(Recovered { batch: relocate(batch, &membership, work), directory, past }))
}

/// Lists the results that the previous manager had received but not delivered when it handed the batch over.
fn partial_results(base: &Path) -> io::Result<SortedMap<AttemptId, PathBuf>> {
    let mut files = SortedMap::new();
    for entry in fs::read_dir(base.join(PARTIAL_RESULTS))? {
        let entry = entry?;
        files.extend(entry.file_name().to_str().and_then(AttemptId::parse).map(|attempt| (attempt, entry.path())));
    }
    Ok(files)
}

/// Commits the bytes of a file that the log lacks, since downloads read only the log.
async fn log_rest(journal: &Journal, attempt: AttemptId, path: &Path, logged: &mut u64) -> io::Result<()> {
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(*logged))?;
    loop {
        let mut bytes = Vec::with_capacity(MAX_BODY_BYTES);
        if (&file).take(COMMIT_BYTES as u64).read_to_end(&mut bytes)? == 0 {
            return Ok(());
        }
        journal.append_output(attempt, *logged, &bytes);
        journal.commit().await?;
        *logged += bytes.len() as u64;
    }
}

/// Writes the complete `results` of tasks, and the `unfinished` ones of attempts, to the spool.
fn restore_results(
    raft: &Raft,
    spool: &Spool,
    results: &SortedMap<AttemptId, TaskId>,
    unfinished: &SortedMap<AttemptId, u64>,
) -> io::Result<()> {
    let mut writer = spool.writer(u64::MAX, usize::MAX);
    each_record(raft, |stored| {
        if Record::is_output(&stored.header)
            && let Record::Output { attempt, offset } = Record::decode(&stored.header)?
            && (results.contains_key(&attempt) || unfinished.contains_key(&attempt))
        {
            writer.add_part(attempt, offset, &stored.body()?)?;
        }
        Ok(())
    })?;
    for (attempt, task) in results {
        if writer.end(*attempt)? {
            spool.keep(*attempt, *task)?;
        }
    }
    writer.persist()
}

/// Adapts a batch to this host: it reaches hosts through their daemons, and has copies of the input files.
fn relocate(batch: Batch, membership: &Membership, work: &Path) -> Batch {
    let copy_of = |path: &Path| work.join(FILES_OF_OTHERS).join(path.strip_prefix("/").unwrap_or(path));
    let logins = login_nodes(&batch.cluster);
    let reach = |host: Host| match logins.get(&host.name) {
        Some(login) => membership.id_of_host(&login.name).map(|_| Host { agent: None, ..host }),
        None => Some(Host { reach: Reach::Deputy(membership.id_of_host(&host.name)?), agent: None, ..host }),
    };
    let hosts = batch.cluster.hosts.into_iter().filter_map(reach).collect();
    let cluster = Cluster { hosts, state: StateOptions::default(), ..batch.cluster };
    let mut jobs = batch.jobs;
    // The log has all values.
    for job in jobs.iter_mut().filter(|job| matches!(job.values, Values::Lists(_))) {
        job.values = Values::Given;
    }
    let folder = copy_of(&batch.folder);
    let root = copy_of(&batch.root);
    let rules = Rules { wait_for_hosts: Some(WAIT_FOR_HOSTS), reuses: false, ..batch.rules };
    let printing = Printing { on_finish: batch.printing.on_finish, ..Printing::default() };
    Batch { folder, root, cluster, jobs, rules, printing, ..batch }
}
