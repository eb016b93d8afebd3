//! Takes a snapshot: lists the shared inputs, copies some into the batch directory, and hashes the others.

use std::fs;
use std::io::{self, BufWriter, Write};
use std::os::unix::ffi::OsStringExt;
use std::path::Path;

use rayon::prelude::*;
use sha2::{Digest, Sha256};
use titan_collections::SortedMap;
use titan_proto::files::{BlobId, FileEntry};
use titan_proto::id::JobId;
use titan_spec::batch;
use titan_spec::batch::{Batch, Job};
use titan_store::dir::SNAPSHOT_DIR;
use titan_store::{create_private_dir_all, create_private_file, disk};

use super::hash_cache::HashCache;
use super::{
    ContentLocation, DATA_FILE, InputSnapshot, MANIFEST_FILE, MAX_STORED_BYTES, SharedInputSet, SnapshotEntry,
    SnapshotEntryKind, titan_directories, write_checked,
};
use crate::files::InputError;
use crate::files::contents::hash_unchanged;
use crate::files::implied_dirs::ImpliedDirectories;
use crate::files::listing::{FileStamp, InputFile, InputFileKind};
use crate::files::project::{self, SharedFiles};
use crate::python::PythonDependencies;

/// Maximum total size of the non-source files that are copied if the whole project does not fit. Copying more would
/// only slow down every start.
const MAX_NON_SOURCE_BYTES: u64 = 2 << 20;
/// Extensions of the files that users are likely to edit while a batch runs.
const SOURCE_EXTENSIONS: [&str; 26] = [
    "py", "ipynb", "sh", "bash", "r", "jl", "m", "pl", "rb", "lua", "js", "ts", "c", "h", "cpp", "cu", "f90", "rs",
    "go", "sql", "toml", "yaml", "yml", "json", "cfg", "ini",
];

/// Lists the shared inputs of one job. `batch_dir` is `None` if the batch directory has not been created yet.
pub fn list_shared_inputs(batch: &Batch, job: &Job, batch_dir: Option<&Path>) -> Result<SharedFiles, InputError> {
    let excludes = job.sync.as_ref().map(|sync| &sync.exclude[..]);
    project::list(&batch.root, excludes, &job.shared_inputs, &titan_directories(batch_dir))
}

/// Takes a snapshot, replacing any earlier one.
///
/// `on_listed` is called for each set of shared inputs, with the first job that uses it, before the files are read.
pub fn take(
    batch: &Batch,
    batch_dir: &Path,
    on_listed: &mut dyn FnMut(&Job, &SharedFiles),
) -> Result<InputSnapshot, InputError> {
    let has_venv = batch.jobs.iter().any(|job| job.has_venv);
    let venv_key = if has_venv {
        Some(PythonDependencies::read(&batch.root).map_err(InputError::Dependencies)?.key)
    } else {
        None
    };
    let mut sets: Vec<(Vec<JobId>, Vec<InputFile>)> = Vec::new();
    for (job, id) in batch.jobs.iter().zip((0..).map(JobId)).filter(|(job, _)| job.has_shared_inputs()) {
        let has_same_inputs = |other: &Job| (&other.sync, &other.shared_inputs) == (&job.sync, &job.shared_inputs);
        match sets.iter_mut().find(|(jobs, _)| has_same_inputs(&batch.jobs[jobs[0].0 as usize])) {
            Some((jobs, _)) => jobs.push(id),
            None => {
                let shared = list_shared_inputs(batch, job, Some(batch_dir))?;
                on_listed(job, &shared);
                sets.push((vec![id], shared.files));
            }
        }
    }
    let staging_dir = batch_dir.join(SNAPSHOT_DIR).with_added_extension("new");
    let snapshot_dir = batch_dir.join(SNAPSHOT_DIR);
    let cannot_store = |source| InputError::Snapshot { path: staging_dir.clone(), source };
    let write_snapshot = || {
        create_private_dir_all(&staging_dir).map_err(cannot_store)?;
        let stored =
            store_files(sets.iter().flat_map(|(_, files)| files), &staging_dir.join(DATA_FILE), &cannot_store)?;
        let snapshot =
            InputSnapshot { sets: describe_sets(sets, &stored, &batch.root)?, venv_key, ..InputSnapshot::default() };
        write_checked(&staging_dir.join(MANIFEST_FILE), &snapshot).map_err(cannot_store)?;
        let _ = fs::remove_dir_all(&snapshot_dir);
        fs::rename(&staging_dir, &snapshot_dir).map(|()| snapshot).map_err(cannot_store)
    };
    let snapshot = write_snapshot().inspect_err(|_| drop(fs::remove_dir_all(&staging_dir)))?;
    if matches!(batch.kind, batch::BatchKind::File(_)) && batch.jobs.iter().any(|job| job.sync.is_some()) {
        // This copy outlives the snapshot, for `--reuse`. If it is missing, later batches merely reuse fewer tasks.
        let _ = fs::copy(snapshot_dir.join(MANIFEST_FILE), batch_dir.join(MANIFEST_FILE));
    }
    // Sync in the background. After a power failure, the checksums reveal any missing data.
    let paths = [snapshot_dir.join(DATA_FILE), snapshot_dir.join(MANIFEST_FILE), snapshot_dir];
    let _ = std::thread::Builder::new()
        .name("snapshot".to_owned())
        .spawn(move || paths.iter().try_for_each(|path| disk::sync(path)));
    Ok(snapshot)
}

/// The offset, length and hash of each stored file.
type StoredFiles = SortedMap<FileStamp, (u64, u64, BlobId)>;

/// Copies files into the data file at `path`. A file that is still growing, such as a log, is stored as it was read.
fn store_files<'f>(
    files: impl Iterator<Item = &'f InputFile>,
    path: &Path,
    cannot_store: &dyn Fn(io::Error) -> InputError,
) -> Result<StoredFiles, InputError> {
    let is_source = |file: &InputFile| {
        let extension = file.local_path.extension().unwrap_or_default();
        file.mode & 0o100 != 0
            || SOURCE_EXTENSIONS.iter().any(|source_extension| extension.eq_ignore_ascii_case(source_extension))
    };
    let with_stamp =
        |file: &'f InputFile| if let InputFileKind::File { stamp } = file.kind { Some((file, stamp)) } else { None };
    let mut files: Vec<(&InputFile, FileStamp)> = files.filter_map(with_stamp).collect();
    // Store empty files first: they cost nothing, and may be log files that this batch is about to write.
    titan_collections::sort_by_key(&mut files, |(file, stamp)| (stamp.bytes > 0, !is_source(file), stamp.bytes));
    let mut writer = BufWriter::new(create_private_file(path).map_err(cannot_store)?);
    let mut offset = 0;
    let mut stored = StoredFiles::new();
    let all_files_fit = files.iter().map(|(_, stamp)| stamp.bytes).sum::<u64>() <= MAX_STORED_BYTES;
    let mut non_source_bytes = 0;
    for (file, stamp) in files {
        non_source_bytes += if all_files_fit || is_source(file) { 0 } else { stamp.bytes };
        if offset + stamp.bytes > MAX_STORED_BYTES
            || non_source_bytes > MAX_NON_SOURCE_BYTES
            || stored.contains_key(&stamp)
        {
            continue;
        }
        let content = fs::read(&file.local_path).map_err(|error| InputError::unreadable(&file.local_path, error))?;
        writer.write_all(&content).map_err(cannot_store)?;
        stored.insert(stamp, (offset, content.len() as u64, BlobId(Sha256::digest(&content).into())));
        offset += content.len() as u64;
    }
    writer.flush().map(|()| stored).map_err(cannot_store)
}

fn describe_sets(
    sets: Vec<(Vec<JobId>, Vec<InputFile>)>,
    stored: &StoredFiles,
    root: &Path,
) -> Result<Vec<SharedInputSet>, InputError> {
    let cache = HashCache::open(root);
    let describe_file = |InputFile { task_path, local_path, mode, mtime_ns, kind }: InputFile| {
        let kind = match kind {
            InputFileKind::Directory => SnapshotEntryKind::Directory,
            InputFileKind::Symlink { target } => SnapshotEntryKind::Symlink { target },
            InputFileKind::File { stamp } => match stored.get(&stamp) {
                Some(&(offset, bytes, blob)) => {
                    SnapshotEntryKind::File { bytes, blob, stamp, source: ContentLocation::Stored(offset) }
                }
                None => {
                    let blob = cache.get_or_compute(&local_path, stamp, || hash_unchanged(&local_path, stamp))?;
                    SnapshotEntryKind::File {
                        bytes: stamp.bytes,
                        blob,
                        stamp,
                        source: ContentLocation::Original(local_path.into_os_string().into_vec()),
                    }
                }
            },
        };
        Ok(SnapshotEntry { task_path, mode, mtime_ns, kind })
    };
    let needs_hash = |file: &InputFile| matches!(file.kind, InputFileKind::File { stamp } if !stored.contains_key(&stamp) && !cache.contains(stamp));
    let describe_set = |(jobs, files): (Vec<JobId>, Vec<InputFile>)| {
        let implied = implied_directories(&files, root);
        // Use a dedicated pool, so that its threads exit once hashing is done.
        let pool = files.iter().any(needs_hash).then(|| rayon::ThreadPoolBuilder::new().build().ok()).flatten();
        let files: Result<Vec<SnapshotEntry>, InputError> = match pool {
            Some(pool) => pool.install(|| files.into_par_iter().map(describe_file).collect()),
            None => files.into_iter().map(describe_file).collect(),
        };
        let mut files = files?;
        files.extend(implied);
        files.sort_by(|a, b| a.task_path.cmp(&b.task_path));
        Ok(SharedInputSet { jobs, files, aliases: Vec::new() })
    };
    let sets = sets.into_iter().map(describe_set).collect::<Result<Vec<SharedInputSet>, InputError>>()?;
    cache.save();
    Ok(sets)
}

/// Describes the parent directories of `files` that are not themselves in `files`, which must be sorted by task path.
fn implied_directories(files: &[InputFile], root: &Path) -> Vec<SnapshotEntry> {
    let mut implied = ImpliedDirectories::default();
    for file in files {
        implied.add_parents(&file.task_path, &file.local_path);
    }
    let entries =
        implied.describe(root, |task_path| files.binary_search_by(|file| file.task_path[..].cmp(task_path)).is_ok());
    let to_entry = |FileEntry { path, mode, mtime_ns, .. }| SnapshotEntry {
        task_path: path,
        mode,
        mtime_ns,
        kind: SnapshotEntryKind::ImpliedDirectory,
    };
    entries.into_iter().map(to_entry).collect()
}
