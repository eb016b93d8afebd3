//! Takes a snapshot: lists the inputs that all tasks of a job share, copies some of them into the batch directory, and
//! hashes the others.
//!
//! The snapshot consists of a *manifest*, which lists all files, and a *data file*, which holds the copied contents.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, BufWriter, Write};
use std::os::unix::ffi::OsStringExt;
use std::path::Path;

use rayon::prelude::*;
use titan_fs::{create_private_dir_all, create_private_file, sync};
use titan_proto::files::{BlobId, FileEntry, LocalPath, TaskPath};
use titan_proto::id::JobId;
use titan_spec::batch;
use titan_spec::batch::{Batch, Job, OldOutput};
use titan_store::dir::SNAPSHOT_DIR;

use super::{
    ContentLocation, DATA_FILE, InputSnapshot, MANIFEST_FILE, MAX_SNAPSHOT_DATA_BYTES, SharedInputSet, SnapshotEntry,
    SnapshotEntryKind, titan_directories,
};
use crate::checksummed::write_checksummed;
use crate::environment::JobEnvironments;
use crate::files::contents::hash_if_unchanged;
use crate::files::hash_cache::HashCache;
use crate::files::implied_dirs::ImpliedDirectories;
use crate::files::listing::{FileStamp, InputFile, InputFileKind};
use crate::files::project::{self, SharedFiles};
use crate::files::{InputError, credentials, links};

/// Maximum total size of the non-source files that are copied, if the inputs as a whole exceed
/// [`MAX_SNAPSHOT_DATA_BYTES`]. Users rarely edit non-source files, so copying more of them would only delay the start
/// of each batch.
const MAX_NON_SOURCE_DATA_BYTES: u64 = 2 << 20;
/// Extensions of the files that users are likely to edit while a batch runs.
const SOURCE_EXTENSIONS: [&str; 26] = [
    "py", "ipynb", "sh", "bash", "r", "jl", "m", "pl", "rb", "lua", "js", "ts", "c", "h", "cpp", "cu", "f90", "rs",
    "go", "sql", "toml", "yaml", "yml", "json", "cfg", "ini",
];

/// Lists the shared inputs of one job. `batch_dir` is `None` if the batch directory has not been created yet.
pub fn list_shared_inputs(batch: &Batch, job: &Job, batch_dir: Option<&Path>) -> Result<SharedFiles, InputError> {
    credentials::check_project_root(batch, job)?;
    let exclude_patterns = job.sync.as_ref().map(|sync| &sync.exclude[..]);
    let id = JobId(batch.jobs.iter().take_while(|other| other.name != job.name).count() as u32);
    let is_hidden = |file: &InputFile| {
        let paths = || [file.task_path.local_path(), LocalPath::in_project(&batch.root, &file.local_path)];
        let is_old = |old: &OldOutput| old.is_hidden_from(id, job) && old.has_mtime(file.mtime_ns);
        !batch.old_outputs().0.is_empty() && paths().iter().filter_map(|path| batch.old_outputs().get(path)).any(is_old)
    };
    // The inputs of single tasks are not known yet.
    let may_be_produced = |path: &LocalPath| !job.inputs.is_empty() || batch.old_outputs().get(path).is_some();
    let titan_dirs = titan_directories(batch_dir);
    project::list_shared_files(
        &batch.root,
        exclude_patterns,
        &job.shared_inputs,
        &titan_dirs,
        &is_hidden,
        &may_be_produced,
    )
}

/// Takes a snapshot, replacing any earlier one.
///
/// `on_listed` is called once for each distinct set of shared inputs, after the set is listed and before its files are
/// read. It receives the first job that uses the set.
pub fn take(
    batch: &Batch,
    batch_dir: &Path,
    on_listed: &mut dyn FnMut(&Job, &SharedFiles),
) -> Result<InputSnapshot, InputError> {
    let environments = JobEnvironments::from_files(batch, batch_dir).map_err(InputError::InvalidEnvironment)?;
    let updaters: BTreeSet<JobId> = batch.old_outputs().0.iter().filter_map(|old| old.updater).collect();
    let inputs_key = |id: JobId| {
        let job = &batch.jobs[id.0 as usize];
        let visible_outputs = (job.accumulates, updaters.range(..=id).next_back(), &job.derived.earlier_outputs);
        (&job.sync, &job.shared_inputs, visible_outputs)
    };
    // Each distinct set of shared inputs, as the jobs that declare it and the files that it consists of.
    let mut listed_sets: Vec<(Vec<JobId>, Vec<InputFile>)> = Vec::new();
    for (job, job_id) in batch.jobs.iter().zip((0..).map(JobId)).filter(|(job, _)| job.has_shared_inputs()) {
        match listed_sets.iter_mut().find(|(jobs, _)| inputs_key(jobs[0]) == inputs_key(job_id)) {
            Some((jobs, _)) => jobs.push(job_id),
            None => {
                let shared_files = list_shared_inputs(batch, job, Some(batch_dir))?;
                credentials::check(batch, &shared_files)?;
                on_listed(job, &shared_files);
                listed_sets.push((vec![job_id], shared_files.files));
            }
        }
    }
    let staging_dir = batch_dir.join(SNAPSHOT_DIR).with_added_extension("new");
    let snapshot_dir = batch_dir.join(SNAPSHOT_DIR);
    let cannot_store = |source| InputError::SnapshotWriteFailed { path: staging_dir.clone(), source };
    let write_snapshot = || {
        create_private_dir_all(&staging_dir).map_err(cannot_store)?;
        let copied_files = copy_to_data_file(
            listed_sets.iter().flat_map(|(_, files)| files),
            &staging_dir.join(DATA_FILE),
            &cannot_store,
        )?;
        let snapshot =
            InputSnapshot { input_sets: build_input_sets(listed_sets, &copied_files, batch)?, legacy_venv_key: None };
        environments.write(&staging_dir).map_err(cannot_store)?;
        write_checksummed(&staging_dir.join(MANIFEST_FILE), &snapshot).map_err(cannot_store)?;
        let _ = fs::remove_dir_all(&snapshot_dir);
        fs::rename(&staging_dir, &snapshot_dir).map(|()| snapshot).map_err(cannot_store)
    };
    let snapshot = write_snapshot().inspect_err(|_| drop(fs::remove_dir_all(&staging_dir)))?;
    if matches!(batch.kind, batch::BatchKind::File(_)) {
        // The snapshot directory is deleted eventually, but the record of the batch file needs the manifest. Keep a
        // copy directly in the batch directory. If copying fails, later batches merely reuse fewer tasks.
        let _ = fs::copy(snapshot_dir.join(MANIFEST_FILE), batch_dir.join(MANIFEST_FILE));
    }
    // Flush to disk in the background. After a power failure, the checksums reveal any missing data.
    let paths_to_sync = [snapshot_dir.join(DATA_FILE), snapshot_dir.join(MANIFEST_FILE), snapshot_dir];
    let _ = std::thread::Builder::new()
        .name("snapshot".to_owned())
        .spawn(move || paths_to_sync.iter().try_for_each(|path| sync::sync(path)));
    Ok(snapshot)
}

/// Maps the stamp (inode, size and change time) of each copied file to its offset in the data file, its length and its
/// hash.
type CopiedFiles = BTreeMap<FileStamp, (u64, u64, BlobId)>;

/// Copies as many files as the size limits allow into the data file. A file that is still growing, such as a log, is
/// copied up to its current end.
fn copy_to_data_file<'f>(
    files: impl Iterator<Item = &'f InputFile>,
    data_path: &Path,
    cannot_store: &dyn Fn(io::Error) -> InputError,
) -> Result<CopiedFiles, InputError> {
    let is_source_or_executable = |file: &InputFile| {
        let extension = file.local_path.extension().unwrap_or_default();
        file.mode & 0o100 != 0
            || SOURCE_EXTENSIONS.iter().any(|source_extension| extension.eq_ignore_ascii_case(source_extension))
    };
    let with_stamp_if_regular_file =
        |file: &'f InputFile| if let InputFileKind::File { stamp } = file.kind { Some((file, stamp)) } else { None };
    let mut files: Vec<(&InputFile, FileStamp)> = files.filter_map(with_stamp_if_regular_file).collect();
    // Copy empty files first: they take no space, and may be log files that this batch is about to write to. Then copy
    // source files and executables, and finally all other files, each group from smallest to largest.
    files.sort_by_cached_key(|(file, stamp)| (stamp.size_bytes > 0, !is_source_or_executable(file), stamp.size_bytes));
    let mut writer = BufWriter::new(create_private_file(data_path).map_err(cannot_store)?);
    let mut offset = 0;
    let mut copied_files = CopiedFiles::new();
    let all_files_fit = files.iter().map(|(_, stamp)| stamp.size_bytes).sum::<u64>() <= MAX_SNAPSHOT_DATA_BYTES;
    let mut non_source_bytes = 0;
    for (file, stamp) in files {
        non_source_bytes += if all_files_fit || is_source_or_executable(file) { 0 } else { stamp.size_bytes };
        let exceeds_limit =
            offset + stamp.size_bytes > MAX_SNAPSHOT_DATA_BYTES || non_source_bytes > MAX_NON_SOURCE_DATA_BYTES;
        if exceeds_limit || copied_files.contains_key(&stamp) {
            continue;
        }
        let content = fs::read(&file.local_path).map_err(|error| InputError::unreadable(&file.local_path, error))?;
        writer.write_all(&content).map_err(cannot_store)?;
        copied_files.insert(stamp, (offset, content.len() as u64, BlobId::of(&content)));
        offset += content.len() as u64;
    }
    writer.flush().map(|()| copied_files).map_err(cannot_store)
}

/// Builds the manifest's input sets, and hashes the files that have not been copied.
fn build_input_sets(
    listed_sets: Vec<(Vec<JobId>, Vec<InputFile>)>,
    copied_files: &CopiedFiles,
    batch: &Batch,
) -> Result<Vec<SharedInputSet>, InputError> {
    let root = &batch.root;
    let hash_cache = HashCache::open(root, root);
    let hash_target = |link: &InputFile| match batch.kind {
        // A hash that no other run has keeps the tasks from being reused.
        batch::BatchKind::File(_) => links::hash_target(link, batch.old_outputs())
            .unwrap_or_else(|| BlobId::of(RandomState::new().hash_one(0).to_le_bytes())),
        batch::BatchKind::Kernel | batch::BatchKind::Command => BlobId::default(),
    };
    let build_entry = |file: InputFile| {
        let target_hash =
            if file.is_external_symlink() && file.local_path.exists() { Some(hash_target(&file)) } else { None };
        let InputFile { task_path, local_path, mode, mtime_ns, kind } = file;
        let kind = match kind {
            InputFileKind::Directory => SnapshotEntryKind::Directory,
            InputFileKind::Symlink { target } if let Some(target_hash) = target_hash => {
                SnapshotEntryKind::ExternalSymlink { target, target_hash }
            }
            InputFileKind::Symlink { target } => SnapshotEntryKind::Symlink { target },
            InputFileKind::File { stamp } => match copied_files.get(&stamp) {
                Some(&(offset, size_bytes, blob)) => {
                    SnapshotEntryKind::File { size_bytes, blob, stamp, location: ContentLocation::InDataFile(offset) }
                }
                None => {
                    let blob =
                        hash_cache.get_or_compute(&local_path, stamp, || hash_if_unchanged(&local_path, stamp))?;
                    SnapshotEntryKind::File {
                        size_bytes: stamp.size_bytes,
                        blob,
                        stamp,
                        location: ContentLocation::InOriginalFile(local_path.into_os_string().into_vec()),
                    }
                }
            },
        };
        Ok(SnapshotEntry { task_path, mode, mtime_ns, kind })
    };
    let needs_hash = |file: &InputFile| match file.kind {
        InputFileKind::File { stamp } => !copied_files.contains_key(&stamp) && hash_cache.loaded_hash(stamp).is_none(),
        _ => false,
    };
    let build_input_set = |(jobs, files): (Vec<JobId>, Vec<InputFile>)| {
        let implied_entries = implied_directory_entries(&files, root);
        // Use a dedicated pool, so that its threads exit once hashing is done.
        let pool = if files.iter().any(needs_hash) { rayon::ThreadPoolBuilder::new().build().ok() } else { None };
        let entries: Result<Vec<SnapshotEntry>, InputError> = match pool {
            Some(pool) => pool.install(|| files.into_par_iter().map(build_entry).collect()),
            None => files.into_iter().map(build_entry).collect(),
        };
        let mut entries = entries?;
        entries.extend(implied_entries);
        entries.sort_by(|a, b| a.task_path.cmp(&b.task_path));
        Ok(SharedInputSet { jobs, entries })
    };
    let input_sets =
        listed_sets.into_iter().map(build_input_set).collect::<Result<Vec<SharedInputSet>, InputError>>()?;
    hash_cache.save();
    Ok(input_sets)
}

/// Returns entries for the parent directories that are missing from `files`, such as `data` if `files` holds only
/// `data/a.csv`. `files` must be sorted by task path.
fn implied_directory_entries(files: &[InputFile], root: &Path) -> Vec<SnapshotEntry> {
    let mut implied_dirs = ImpliedDirectories::default();
    for file in files {
        implied_dirs.add_parents(&file.task_path, &file.local_path);
    }
    let entries = implied_dirs
        .into_entries(root, |task_path| files.binary_search_by(|file| file.task_path[..].cmp(task_path)).is_ok());
    let to_entry = |FileEntry { path, mode, mtime_ns, .. }| SnapshotEntry {
        task_path: TaskPath::new(path),
        mode,
        mtime_ns,
        kind: SnapshotEntryKind::ImpliedDirectory,
    };
    entries.into_iter().map(to_entry).collect()
}
