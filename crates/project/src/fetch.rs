//! Downloads the files that tasks have written and that were not delivered: `titan fetch`.
//!
//! They are in the caches of the hosts, or in the batch directory if some of them are not at their paths. Each task gets
//! a directory with the files of its last attempt, and a subdirectory for each earlier one.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use futures_util::future::join_all;
use sha2::{Digest, Sha256};
use titan_agent::files::archive::Unpacker;
use titan_collections::{SortedMap, SortedSet};
use titan_config::Error;
use titan_config::cluster::{Cluster, Host, Reach};
use titan_config::paths::{folder_of, named};
use titan_launch::Launching;
pub use titan_launch::helper::{Helper, HelperError, STALL_TIMEOUT, without_allocation};
use titan_proto::files::BlobId;
use titan_proto::helper::{Reply, Request};
use titan_proto::id::{AttemptId, TaskId};
use titan_spec::batch::Job;
use titan_store::dir::{FETCHED, UNDELIVERED};
use titan_store::leftovers::{Leftovers, file_label, kept_key};
use titan_store::{Stored, checkpoints, make_folders, write_file};

/// The subdirectory for the outputs of a task that completed after its directory was fetched, and their line in its record.
const OUTPUTS: &str = "attempt-last";

/// What to download, and where to.
#[derive(Debug)]
pub struct Fetch<'a> {
    pub batch: &'a Stored,
    /// The directory with the batch's journal. For a detached batch, it is a snapshot.
    pub journal: &'a Path,
    pub secret: u64,
    /// The batch's jobs. Of those with a checkpoint, the earlier attempts of completed tasks are downloaded too.
    pub jobs: &'a [Job],
    pub cluster: &'a Cluster,
    /// `None` selects all tasks, without the failed attempts of those that have completed.
    pub tasks: Option<SortedSet<TaskId>>,
    pub destination: &'a Path,
}

/// The outcome of a download.
#[derive(Debug, Default)]
pub struct FetchOutcome {
    pub fetched: Vec<FetchedTask>,
    /// Directories that exist already, and were left as they are.
    pub existing: Vec<PathBuf>,
    /// Why some files are missing.
    pub problems: Vec<String>,
    /// Whether the files of failed attempts were skipped, because their tasks have completed.
    pub has_superseded: bool,
}

/// The directory of one attempt of a task.
#[derive(Debug)]
pub struct FetchedTask {
    pub task: TaskId,
    pub directory: PathBuf,
    pub files: u64,
    pub bytes: u64,
}

/// The places that have files of one task.
#[derive(Default)]
struct Sources {
    /// The index of the connection to the host of each attempt.
    attempts: SortedMap<AttemptId, usize>,
    /// Archives in the batch directory.
    checkpoint: Option<PathBuf>,
    undelivered: Option<PathBuf>,
    /// The attempt that the undelivered outputs belong to.
    received: Option<AttemptId>,
}

/// The hosts that have answered, and what they have.
#[derive(Default)]
struct Found {
    hosts: Vec<(String, Helper)>,
    tasks: SortedMap<TaskId, Sources>,
    /// The reason for each host that has not answered.
    unreachable: SortedMap<String, HelperError>,
}

impl Fetch<'_> {
    pub async fn run(self) -> Result<FetchOutcome, Error> {
        let leftovers = Leftovers::read(self.journal)?.with_checkpoints_of(self.jobs);
        let launching = Launching::new(self.cluster, &format!("fetch-{}", std::process::id()), None)?;
        let mut found = self.find(&leftovers, &launching).await;
        let mut outcome = FetchOutcome { problems: self.missing(&leftovers, &found), ..FetchOutcome::default() };
        for (task, mut sources) in std::mem::take(&mut found.tasks) {
            let directory = self.destination.join(file_label(self.batch.id.as_str(), &leftovers.jobs, task));
            let record = self.record_of(&directory);
            let mut fetched = String::new();
            if directory.symlink_metadata().is_ok() {
                // A directory that an earlier download has created gets the attempts that it lacks.
                let Ok(earlier) = fs::read_to_string(&record) else {
                    outcome.existing.push(directory);
                    continue;
                };
                sources.attempts.retain(|attempt, _| !earlier.lines().any(|line| line == attempt.to_string()));
                sources.undelivered.take_if(|_| earlier.lines().any(|line| line == OUTPUTS));
                sources.checkpoint = None;
                fetched = earlier;
                if sources.attempts.is_empty() && sources.undelivered.is_none() {
                    outcome.existing.push(directory);
                    continue;
                }
            }
            fetched.extend(sources.attempts.keys().map(|attempt| format!("{attempt}\n")));
            fetched.extend(sources.undelivered.as_ref().map(|_| format!("{OUTPUTS}\n")));
            sources.received = leftovers.received.get(&task).copied();
            match self.download(task, sources, &mut found.hosts, &directory).await {
                Ok(task) => {
                    let _ = make_folders(folder_of(&record)).and_then(|()| write_file(&record, fetched.as_bytes()));
                    outcome.fetched.extend(task);
                }
                Err(error) => outcome.problems.push(format!("cannot fetch {}", named(&directory, &error))),
            }
        }
        outcome.has_superseded =
            leftovers.reports.iter().any(|(_, kept)| !self.is_selected(&leftovers, kept.task, kept.attempt))
                && self.tasks.is_none();
        Ok(outcome)
    }

    fn record_of(&self, directory: &Path) -> PathBuf {
        let absolute = std::path::absolute(directory).unwrap_or_default();
        self.batch
            .path
            .join(FETCHED)
            .join(BlobId(Sha256::digest(absolute.as_os_str().as_encoded_bytes()).into()).to_string())
    }

    fn is_selected(&self, leftovers: &Leftovers, task: TaskId, attempt: AttemptId) -> bool {
        self.tasks.as_ref().map_or_else(|| !leftovers.is_superseded(task, attempt), |tasks| tasks.contains(&task))
    }

    async fn find(&self, leftovers: &Leftovers, launching: &Launching) -> Found {
        let mut found = Found::default();
        // A pod's files are deleted with it.
        let hosts = self.cluster.hosts.iter().filter(|host| host.pod().is_none());
        let (nodes, others): (Vec<&Host>, Vec<&Host>) = hosts.partition(|host| matches!(host.reach, Reach::Slurm(_)));
        let mut homes: Vec<Host> = nodes.iter().copied().map(without_allocation).collect();
        homes.dedup_by(|one, other| one.reach == other.reach);
        let hosts = others.into_iter().cloned().chain(homes);
        self.list(hosts.collect(), leftovers, launching, &mut found).await;
        // A node is allocated only if its cache is not in the shared home directory.
        let lacking: SortedSet<&str> = self.lacking(leftovers, &found).collect();
        let nodes = nodes.into_iter().filter(|node| lacking.contains(node.name.as_str())).cloned();
        self.list(nodes.collect(), leftovers, launching, &mut found).await;
        let stored = |directory: &str| {
            let files = fs::read_dir(self.batch.path.join(directory)).into_iter().flatten().flatten();
            let files = files.filter_map(|file| Some((TaskId::parse(file.file_name().to_str()?)?, file.path())));
            files.filter(|(task, _)| self.tasks.as_ref().is_none_or(|tasks| tasks.contains(task)))
        };
        stored(checkpoints::DIRECTORY)
            .for_each(|(task, path)| found.tasks.entry(task).or_default().checkpoint = Some(path));
        stored(UNDELIVERED).for_each(|(task, path)| found.tasks.entry(task).or_default().undelivered = Some(path));
        found
    }

    /// Asks hosts which attempts they have files of.
    async fn list(&self, hosts: Vec<Host>, leftovers: &Leftovers, launching: &Launching, found: &mut Found) {
        let list = async |host: &Host| {
            let mut helper = Helper::connect(host, launching).await?;
            let attempts = list_kept(&mut helper, kept_key(self.secret)).await?;
            Ok::<_, HelperError>((helper, attempts))
        };
        for (host, listed) in hosts.iter().zip(join_all(hosts.iter().map(list)).await) {
            match listed {
                Ok((helper, attempts)) => {
                    for (task, attempt) in
                        attempts.into_iter().filter(|&(task, attempt)| self.is_selected(leftovers, task, attempt))
                    {
                        found.tasks.entry(task).or_default().attempts.insert(attempt, found.hosts.len());
                    }
                    found.hosts.push((host.name.clone(), helper));
                }
                Err(reason) => drop(found.unreachable.insert(host.name.clone(), reason)),
            }
        }
    }

    /// Returns the host of each selected attempt whose files were reported and have not been found.
    fn lacking<'l>(&self, leftovers: &'l Leftovers, found: &Found) -> impl Iterator<Item = &'l str> {
        let is_found =
            |task, attempt| found.tasks.get(&task).is_some_and(|sources| sources.attempts.contains_key(&attempt));
        let reports = leftovers.reports.iter().filter(|(_, kept)| self.is_selected(leftovers, kept.task, kept.attempt));
        reports.filter(move |(_, kept)| !is_found(kept.task, kept.attempt)).map(|(host, _)| host.as_str())
    }

    fn missing(&self, leftovers: &Leftovers, found: &Found) -> Vec<String> {
        let lacking: SortedSet<&str> =
            self.lacking(leftovers, found).filter(|host| !found.unreachable.contains_key(*host)).collect();
        let gone = lacking.into_iter().map(|host| match self.cluster.find_host(host) {
            Some(known) if known.pod().is_some() => format!("{host}: the files were deleted with the pod"),
            Some(_) => format!("{host}: some kept files have expired or were deleted"),
            None => format!("{host}: the host has kept files, but is not among the selected hosts"),
        });
        found.unreachable.iter().map(|(host, reason)| format!("{host}: {reason}")).chain(gone).collect()
    }

    /// Puts the newest files into `directory` unless that exists, and each other attempt into a subdirectory of it.
    /// Undelivered outputs stay together with the kept files of their attempt.
    async fn download(
        &self,
        task: TaskId,
        mut sources: Sources,
        hosts: &mut [(String, Helper)],
        directory: &Path,
    ) -> io::Result<Vec<FetchedTask>> {
        let mut fetched = Vec::new();
        let mut receive = async |(attempt, index): (AttemptId, usize), unpacker: &mut Unpacker| {
            let (name, helper) = &mut hosts[index];
            let request = Request::SendKept { key: kept_key(self.secret), task, attempt };
            receive_archive(helper, &request, unpacker)
                .await
                .map_err(|error| io::Error::other(format!("{name}: {error}")))?
        };
        // What a host has kept includes its checkpoint.
        let checkpoint = sources.checkpoint.as_ref().filter(|_| sources.attempts.is_empty());
        if let Some(archive) = sources.undelivered.as_ref().or(checkpoint) {
            let to = if directory.exists() { directory.join(OUTPUTS) } else { directory.to_owned() };
            let kept = sources.received.and_then(|attempt| Some((attempt, sources.attempts.remove(&attempt)?)));
            let unpack = async |unpacker: &mut Unpacker| {
                if let Some(kept) = kept {
                    receive(kept, unpacker).await?;
                }
                unpacker.read_all(File::open(archive)?)
            };
            fetched.push(create(task, to, unpack).await?);
        }
        for (&attempt, &index) in sources.attempts.iter().rev() {
            let to =
                if directory.exists() { directory.join(format!("attempt-{attempt}")) } else { directory.to_owned() };
            if !to.exists() {
                fetched.push(create(task, to, async |unpacker| receive((attempt, index), unpacker).await).await?);
            }
        }
        Ok(fetched)
    }
}

/// Unpacks an archive into a new directory, which gets its name only when it is complete.
async fn create(
    task: TaskId,
    directory: PathBuf,
    unpack: impl AsyncFnOnce(&mut Unpacker) -> io::Result<()>,
) -> io::Result<FetchedTask> {
    let partial = directory.with_added_extension("partial");
    let _ = fs::remove_dir_all(&partial);
    fs::create_dir_all(&partial)?;
    let mut unpacker = Unpacker::new(&partial);
    let created = unpack(&mut unpacker).await.and_then(|()| fs::rename(&partial, &directory));
    created.inspect_err(|_| drop(fs::remove_dir_all(&partial)))?;
    Ok(FetchedTask { task, directory, files: unpacker.files, bytes: unpacker.bytes })
}

async fn list_kept(helper: &mut Helper, key: u64) -> Result<Vec<(TaskId, AttemptId)>, HelperError> {
    helper.send(&Request::ListKept { key }).await?;
    let mut attempts = Vec::new();
    while let Reply::Kept(more) = helper.receive(STALL_TIMEOUT).await? {
        attempts.extend(more);
    }
    Ok(attempts)
}

/// Reads the whole reply even after a local error, so that the connection stays usable.
async fn receive_archive(
    helper: &mut Helper,
    request: &Request,
    unpacker: &mut Unpacker,
) -> Result<io::Result<()>, HelperError> {
    helper.send(request).await?;
    let mut unpacked = Ok(());
    while let Reply::Data(part) = helper.receive(STALL_TIMEOUT).await? {
        unpacked = unpacked.and_then(|()| unpacker.push(&part));
    }
    Ok(unpacked.and_then(|()| unpacker.finish()))
}
