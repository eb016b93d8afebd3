//! Implements `titan fetch`: downloads the files that tasks wrote but that never reached the project.
//!
//! Such files are either *retained* in the cache of a host, or *undelivered*: archived in the batch directory, because
//! some of the task's outputs could not be moved to their paths in the project.
//!
//! Each task gets a *download directory* with the files of its last attempt, such as `k3f9-17/` for task 17 of batch
//! `k3f9`. Each earlier attempt goes into a subdirectory, `k3f9-17/attempt-ID/`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use futures_util::future::join_all;
use titan_blobs::archive::ArchiveUnpacker;
use titan_config::Error;
use titan_config::cluster::{Cluster, ConnectionMethod, Host};
use titan_fs::{create_private_dir_all, error_with_path, parent_dir, write_private_file};
use titan_launch::LaunchContext;
pub use titan_launch::helper::{HelperClient, HelperError, STALL_TIMEOUT, storage_host};
use titan_proto::files::BlobId;
use titan_proto::helper::{HelperReply, HelperRequest};
use titan_proto::id::{AttemptId, TaskId};
use titan_spec::batch::Job;
use titan_store::dir::{FETCHED_DIR, UNDELIVERED_DIR};
use titan_store::retained_files::{RetainedFileIndex, file_label, retention_key};
use titan_store::unfetched::{UnfetchedFiles, UnfetchedList};
use titan_store::{StoredBatch, checkpoints};

/// The subdirectory that receives a task's undelivered outputs if its download directory already exists.
///
/// A [manifest](FetchRequest::manifest_path) lists undelivered outputs under this name too.
const LAST_ATTEMPT_DIR: &str = "attempt-last";
/// Maximum number of attempts in one [`HelperRequest::ReleaseRetained`].
const MAX_RELEASED_ATTEMPTS: usize = 1_000;

/// The files to download, and their destination.
#[derive(Debug)]
pub struct FetchRequest<'a> {
    pub batch: &'a StoredBatch,
    /// The directory that contains the batch's journal, or a local copy of the journal if the batch is detached.
    pub journal_dir: &'a Path,
    /// The batch's secret, which is hashed to get the key under which hosts retain the batch's files.
    pub batch_secret: u64,
    /// The batch's jobs. If a job uses checkpoints, all attempts of its tasks are downloaded, even failed ones.
    pub jobs: &'a [Job],
    pub cluster: &'a Cluster,
    /// The tasks to download. `None` selects all tasks, but skips the failed attempts of tasks that later completed.
    pub tasks: Option<BTreeSet<TaskId>>,
    /// The directory in which the download directories are created.
    pub destination: &'a Path,
}

/// The outcome of a download.
#[derive(Debug, Default)]
pub struct FetchOutcome {
    pub fetched_attempts: Vec<FetchedAttempt>,
    /// The download directories that already existed and were not modified.
    pub existing_dirs: Vec<PathBuf>,
    /// Messages that explain why some files are missing.
    pub errors: Vec<String>,
    /// Whether the files of failed attempts were skipped, because later attempts completed the same tasks.
    pub has_skipped_attempts: bool,
}

/// The downloaded files of one attempt of a task.
#[derive(Debug)]
pub struct FetchedAttempt {
    pub task: TaskId,
    pub directory: PathBuf,
    pub file_count: u64,
    pub total_bytes: u64,
}

/// The locations from which the files of one task can be fetched.
#[derive(Default)]
struct TaskFileSources {
    /// For each attempt with retained files, the index of its host in [`FetchInventory::connections`].
    host_index_by_attempt: BTreeMap<AttemptId, usize>,
    /// The task's checkpoint archive in the batch directory.
    checkpoint_archive: Option<PathBuf>,
    /// The archive of the task's undelivered outputs in the batch directory.
    undelivered_archive: Option<PathBuf>,
    /// The attempt that wrote the outputs in `undelivered_archive`.
    undelivered_attempt: Option<AttemptId>,
}

/// The reachable hosts, and the files that are available for each task.
#[derive(Default)]
struct FetchInventory {
    /// The name of each reachable host, and the connection to it.
    connections: Vec<(String, HelperClient)>,
    sources_by_task: BTreeMap<TaskId, TaskFileSources>,
    /// The error for each host that could not be queried.
    unreachable_hosts: BTreeMap<String, HelperError>,
}

impl FetchRequest<'_> {
    /// Downloads the files. Failures of single hosts or tasks are reported in [`FetchOutcome::errors`].
    pub async fn run(self) -> Result<FetchOutcome, Error> {
        let unfetched = UnfetchedList::load(&self.batch.path);
        let mut incomplete_tasks = BTreeSet::new();
        let mut fetched_by_host: BTreeMap<usize, Vec<(TaskId, AttemptId)>> = BTreeMap::new();
        let retained_index = RetainedFileIndex::read(self.journal_dir)?.with_checkpointed_jobs(self.jobs);
        let launch_context = LaunchContext::new(self.cluster, &format!("fetch-{}", std::process::id()), None)?;
        let mut inventory = self.build_inventory(&retained_index, &launch_context).await;
        let mut outcome = FetchOutcome {
            errors: self.describe_missing_files(&retained_index, &inventory),
            ..FetchOutcome::default()
        };
        for (task, mut sources) in std::mem::take(&mut inventory.sources_by_task) {
            let download_dir = self.destination.join(file_label(self.batch.id.as_str(), &retained_index.jobs, task));
            let manifest_path = self.manifest_path(&download_dir);
            let mut manifest = String::new();
            if download_dir.symlink_metadata().is_ok() {
                // The directory exists, so download only the attempts that its manifest does not list. Leave a
                // directory without a manifest alone, because its contents are unknown.
                let Ok(previous_manifest) = fs::read_to_string(&manifest_path) else {
                    incomplete_tasks.insert(task);
                    outcome.existing_dirs.push(download_dir);
                    continue;
                };
                sources
                    .host_index_by_attempt
                    .retain(|attempt, _| !previous_manifest.lines().any(|line| line == attempt.to_string()));
                let mut skipped_archives = Vec::new();
                if previous_manifest.lines().any(|line| line == LAST_ATTEMPT_DIR) {
                    skipped_archives.extend(sources.undelivered_archive.take());
                }
                let checkpoint_archive = sources.checkpoint_archive.take();
                if sources.host_index_by_attempt.is_empty() {
                    skipped_archives.extend(checkpoint_archive);
                }
                // A later attempt may have replaced an archive since it was fetched.
                let modified_at = |path: &Path| path.metadata().and_then(|metadata| metadata.modified()).ok();
                if skipped_archives.iter().any(|archive| modified_at(archive) > modified_at(&manifest_path)) {
                    incomplete_tasks.insert(task);
                }
                manifest = previous_manifest;
                if sources.host_index_by_attempt.is_empty() && sources.undelivered_archive.is_none() {
                    outcome.existing_dirs.push(download_dir);
                    continue;
                }
            }
            manifest.extend(sources.host_index_by_attempt.keys().map(|attempt| format!("{attempt}\n")));
            manifest.extend(sources.undelivered_archive.as_ref().map(|_| format!("{LAST_ATTEMPT_DIR}\n")));
            sources.undelivered_attempt = retained_index.received_attempts.get(&task).copied();
            // The files of any other attempt expire anyway, or are still part of a stored result.
            let completing_attempt = sources
                .host_index_by_attempt
                .iter()
                .find(|(attempt, _)| retained_index.has_completed_task(task, **attempt));
            let completing_attempt = completing_attempt.map(|(attempt, host_index)| (*host_index, *attempt));
            match self.download_task(task, sources, &mut inventory.connections, &download_dir).await {
                Ok(fetched_attempts) => {
                    let _ = create_private_dir_all(parent_dir(&manifest_path))
                        .and_then(|()| write_private_file(&manifest_path, manifest.as_bytes()));
                    outcome.fetched_attempts.extend(fetched_attempts);
                    if let Some((host_index, attempt)) = completing_attempt {
                        fetched_by_host.entry(host_index).or_default().push((task, attempt));
                    }
                }
                Err(error) => {
                    incomplete_tasks.insert(task);
                    outcome.errors.push(format!("cannot fetch {}", error_with_path(&download_dir, &error)));
                }
            }
        }
        for (host_index, attempts) in fetched_by_host {
            // After a failure, the host keeps its copies until `titan clean`.
            let _ =
                release(&mut inventory.connections[host_index].1, retention_key(self.batch_secret), &attempts).await;
        }
        if let Some(mut unfetched) = unfetched {
            unfetched
                .entries
                .retain(|files| incomplete_tasks.contains(&files.task) || !self.has_searched_for(files, &inventory));
            unfetched.save();
        }
        outcome.has_skipped_attempts = retained_index
            .reports
            .iter()
            .any(|(_, report)| !self.is_selected(&retained_index, report.task, report.attempt))
            && self.tasks.is_none();
        Ok(outcome)
    }

    /// Returns `true` if `files` were requested and their location was reachable, so that they were found if they exist.
    fn has_searched_for(&self, files: &UnfetchedFiles, inventory: &FetchInventory) -> bool {
        let is_reachable = |host: &Host| {
            [&host.name, &storage_host(host).name].iter().all(|name| !inventory.unreachable_hosts.contains_key(*name))
        };
        self.tasks.as_ref().is_none_or(|tasks| tasks.contains(&files.task))
            && files.host.as_ref().is_none_or(|name| self.cluster.find_host(name).is_some_and(is_reachable))
    }

    /// Returns the path of the *manifest*, a text file that lists the attempts already in `download_dir`.
    ///
    /// The manifest is stored in the batch directory, and is named after the hash of `download_dir`'s absolute path.
    fn manifest_path(&self, download_dir: &Path) -> PathBuf {
        let absolute_dir = std::path::absolute(download_dir).unwrap_or_default();
        self.batch.path.join(FETCHED_DIR).join(BlobId::of(absolute_dir.as_os_str().as_encoded_bytes()).to_string())
    }

    fn is_selected(&self, retained_index: &RetainedFileIndex, task: TaskId, attempt: AttemptId) -> bool {
        self.tasks.as_ref().map_or_else(|| !retained_index.is_superseded(task, attempt), |tasks| tasks.contains(&task))
    }

    /// Finds the files of the selected tasks, on the hosts and in the batch directory.
    async fn build_inventory(
        &self,
        retained_index: &RetainedFileIndex,
        launch_context: &LaunchContext,
    ) -> FetchInventory {
        let mut inventory = FetchInventory::default();
        // Skip pods, because a pod's files are deleted with it.
        let hosts = self.cluster.hosts.iter().filter(|host| host.pod().is_none());
        let (slurm_nodes, other_hosts): (Vec<&Host>, Vec<&Host>) =
            hosts.partition(|host| matches!(host.reach, ConnectionMethod::Slurm(_)));
        // Slurm nodes share their home directory with their *storage host*, which is a login node or this machine.
        // Query the storage host first, because it needs no Slurm allocation.
        let mut slurm_storage_hosts: Vec<Host> = slurm_nodes.iter().copied().map(storage_host).collect();
        slurm_storage_hosts.dedup_by(|a, b| a.reach == b.reach);
        let hosts = other_hosts.into_iter().cloned().chain(slurm_storage_hosts);
        self.query_hosts(hosts.collect(), retained_index, launch_context, &mut inventory).await;
        // Allocate a Slurm node only if its files were not found in the shared home directory.
        let hosts_with_missing_files: BTreeSet<&str> =
            self.hosts_with_missing_files(retained_index, &inventory).collect();
        let slurm_nodes =
            slurm_nodes.into_iter().filter(|node| hosts_with_missing_files.contains(node.name.as_str())).cloned();
        self.query_hosts(slurm_nodes.collect(), retained_index, launch_context, &mut inventory).await;
        let list_local_archives = |archive_dir_name: &str| {
            let files = fs::read_dir(self.batch.path.join(archive_dir_name)).into_iter().flatten().flatten();
            let files = files.filter_map(|file| Some((TaskId::parse(file.file_name().to_str()?)?, file.path())));
            files.filter(|(task, _)| self.tasks.as_ref().is_none_or(|tasks| tasks.contains(task)))
        };
        for (task, path) in list_local_archives(checkpoints::CHECKPOINTS_DIR) {
            inventory.sources_by_task.entry(task).or_default().checkpoint_archive = Some(path);
        }
        for (task, path) in list_local_archives(UNDELIVERED_DIR) {
            inventory.sources_by_task.entry(task).or_default().undelivered_archive = Some(path);
        }
        inventory
    }

    /// Queries `hosts`, and extends `inventory` with the selected attempts whose files they retain.
    async fn query_hosts(
        &self,
        hosts: Vec<Host>,
        retained_index: &RetainedFileIndex,
        launch_context: &LaunchContext,
        inventory: &mut FetchInventory,
    ) {
        let query = async |host: &Host| {
            let mut helper = HelperClient::connect(host, launch_context).await?;
            let attempts = list_retained(&mut helper, retention_key(self.batch_secret)).await?;
            Ok::<_, HelperError>((helper, attempts))
        };
        for (host, response) in hosts.iter().zip(join_all(hosts.iter().map(query)).await) {
            match response {
                Ok((helper, attempts)) => {
                    for (task, attempt) in
                        attempts.into_iter().filter(|&(task, attempt)| self.is_selected(retained_index, task, attempt))
                    {
                        inventory
                            .sources_by_task
                            .entry(task)
                            .or_default()
                            .host_index_by_attempt
                            .insert(attempt, inventory.connections.len());
                    }
                    inventory.connections.push((host.name.clone(), helper));
                }
                Err(error) => {
                    inventory.unreachable_hosts.insert(host.name.clone(), error);
                }
            }
        }
    }

    /// Returns the host name of each selected attempt whose files the journal lists, but `inventory` lacks.
    fn hosts_with_missing_files<'a>(
        &self,
        retained_index: &'a RetainedFileIndex,
        inventory: &FetchInventory,
    ) -> impl Iterator<Item = &'a str> {
        let is_found = |task, attempt| {
            inventory
                .sources_by_task
                .get(&task)
                .is_some_and(|sources| sources.host_index_by_attempt.contains_key(&attempt))
        };
        let reports = retained_index
            .reports
            .iter()
            .filter(|(_, report)| self.is_selected(retained_index, report.task, report.attempt));
        reports.filter(move |(_, report)| !is_found(report.task, report.attempt)).map(|(host, _)| host.as_str())
    }

    /// Returns one error message for each host that is unreachable or has missing files.
    fn describe_missing_files(&self, retained_index: &RetainedFileIndex, inventory: &FetchInventory) -> Vec<String> {
        let hosts_with_missing_files: BTreeSet<&str> = self
            .hosts_with_missing_files(retained_index, inventory)
            .filter(|host| !inventory.unreachable_hosts.contains_key(*host))
            .collect();
        let messages = hosts_with_missing_files.into_iter().map(|host| match self.cluster.find_host(host) {
            Some(host_config) if host_config.pod().is_some() => format!("{host}: the files were deleted with the pod"),
            Some(_) => format!("{host}: some kept files have expired or were deleted"),
            None => format!("{host}: the host has kept files, but is not among the selected hosts"),
        });
        inventory.unreachable_hosts.iter().map(|(host, error)| format!("{host}: {error}")).chain(messages).collect()
    }

    /// Downloads a task's newest attempt into `download_dir`, and each other attempt into a subdirectory. If
    /// `download_dir` already exists, all attempts go into subdirectories.
    ///
    /// Undelivered outputs are merged with the retained files of the same attempt.
    async fn download_task(
        &self,
        task: TaskId,
        mut sources: TaskFileSources,
        connections: &mut [(String, HelperClient)],
        download_dir: &Path,
    ) -> io::Result<Vec<FetchedAttempt>> {
        let mut fetched_attempts = Vec::new();
        let mut receive_attempt = async |(attempt, host_index): (AttemptId, usize), unpacker: &mut ArchiveUnpacker| {
            let (host_name, helper) = &mut connections[host_index];
            let request =
                HelperRequest::DownloadRetained { retention_key: retention_key(self.batch_secret), task, attempt };
            receive_archive(helper, &request, unpacker)
                .await
                .map_err(|error| io::Error::other(format!("{host_name}: {error}")))?
        };
        // A host's retained files include the checkpoint, so the local archive is needed only if no host has any.
        let checkpoint_archive =
            if sources.host_index_by_attempt.is_empty() { sources.checkpoint_archive.as_ref() } else { None };
        if let Some(archive) = sources.undelivered_archive.as_ref().or(checkpoint_archive) {
            let attempt_dir =
                if download_dir.exists() { download_dir.join(LAST_ATTEMPT_DIR) } else { download_dir.to_owned() };
            let retained_attempt = sources
                .undelivered_attempt
                .and_then(|attempt| Some((attempt, sources.host_index_by_attempt.remove(&attempt)?)));
            let unpack = async |unpacker: &mut ArchiveUnpacker| {
                if let Some(retained_attempt) = retained_attempt {
                    receive_attempt(retained_attempt, unpacker).await?;
                }
                unpacker.unpack_all(File::open(archive)?)
            };
            fetched_attempts.push(unpack_atomically(task, attempt_dir, unpack).await?);
        }
        for (&attempt, &host_index) in sources.host_index_by_attempt.iter().rev() {
            let attempt_dir = if download_dir.exists() {
                download_dir.join(format!("attempt-{attempt}"))
            } else {
                download_dir.to_owned()
            };
            if !attempt_dir.exists() {
                fetched_attempts.push(
                    unpack_atomically(task, attempt_dir, async |unpacker| {
                        receive_attempt((attempt, host_index), unpacker).await
                    })
                    .await?,
                );
            }
        }
        Ok(fetched_attempts)
    }
}

/// Runs `unpack` on a temporary directory, which is renamed on success: `k3f9-17.partial` becomes `k3f9-17`.
async fn unpack_atomically(
    task: TaskId,
    directory: PathBuf,
    unpack: impl AsyncFnOnce(&mut ArchiveUnpacker) -> io::Result<()>,
) -> io::Result<FetchedAttempt> {
    let partial_dir = directory.with_added_extension("partial");
    let _ = fs::remove_dir_all(&partial_dir);
    fs::create_dir_all(&partial_dir)?;
    let mut unpacker = ArchiveUnpacker::new(&partial_dir);
    let result = unpack(&mut unpacker).await.and_then(|()| fs::rename(&partial_dir, &directory));
    result.inspect_err(|_| drop(fs::remove_dir_all(&partial_dir)))?;
    Ok(FetchedAttempt { task, directory, file_count: unpacker.file_count, total_bytes: unpacker.total_bytes })
}

async fn list_retained(helper: &mut HelperClient, retention_key: u64) -> Result<Vec<(TaskId, AttemptId)>, HelperError> {
    helper.send(&HelperRequest::ListRetained { retention_key }).await?;
    let mut attempts = Vec::new();
    while let HelperReply::Retained(page) = helper.receive(STALL_TIMEOUT).await? {
        attempts.extend(page);
    }
    Ok(attempts)
}

/// Lets a host's copies of downloaded files expire.
async fn release(
    helper: &mut HelperClient,
    retention_key: u64,
    attempts: &[(TaskId, AttemptId)],
) -> Result<(), HelperError> {
    for chunk in attempts.chunks(MAX_RELEASED_ATTEMPTS) {
        helper.send(&HelperRequest::ReleaseRetained { retention_key, attempts: chunk.to_vec() }).await?;
        helper.receive(STALL_TIMEOUT).await?;
    }
    Ok(())
}

/// Sends `request` and unpacks the archive in the reply.
///
/// The outer error is a failure of the host or the connection, and the inner error is a failure to unpack. Even if
/// unpacking fails, the rest of the reply is read, so that the connection stays usable.
async fn receive_archive(
    helper: &mut HelperClient,
    request: &HelperRequest,
    unpacker: &mut ArchiveUnpacker,
) -> Result<io::Result<()>, HelperError> {
    helper.send(request).await?;
    let mut result = Ok(());
    while let HelperReply::Data(chunk) = helper.receive(STALL_TIMEOUT).await? {
        result = result.and_then(|()| unpacker.push(&chunk));
    }
    Ok(result.and_then(|()| unpacker.finish()))
}
