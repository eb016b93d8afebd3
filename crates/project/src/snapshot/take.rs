//! Takes a snapshot: lists the shared inputs, copies some into the batch directory, and hashes the others.

use std::fs;
use std::io::{self, BufWriter, Write};
use std::os::unix::ffi::OsStringExt;
use std::path::Path;

use rayon::prelude::*;
use sha2::{Digest, Sha256};
use titan_collections::SortedMap;
use titan_proto::files::{BlobId, Entry};
use titan_proto::id::JobId;
use titan_spec::batch;
use titan_spec::batch::{Batch, Job};
use titan_store::dir::SNAPSHOT;
use titan_store::{disk, make_file, make_folders};

use super::hashes::HashCache;
use super::{DATA, File, Kind, MANIFEST, MAX_STORED_BYTES, Set, Snapshot, Source, own_directories, write_checked};
use crate::files::InputError;
use crate::files::contents::hash_unchanged;
use crate::files::implied::ImpliedDirectories;
use crate::files::listing::{Local, LocalKind, Stamp};
use crate::files::project::{self, SharedFiles};
use crate::python::Dependencies;

/// Maximum size of the data that is stored of a project that does not fit as a whole. More would only slow down every start.
const MAX_PARTIAL_DATA_BYTES: u64 = 2 << 20;
/// Extensions of the files that users are likely to edit while a batch runs.
const SOURCE_EXTENSIONS: [&str; 26] = [
    "py", "ipynb", "sh", "bash", "r", "jl", "m", "pl", "rb", "lua", "js", "ts", "c", "h", "cpp", "cu", "f90", "rs",
    "go", "sql", "toml", "yaml", "yml", "json", "cfg", "ini",
];

/// Lists the shared inputs of one job. `directory` is the batch directory, if there is one yet.
pub fn list_job(batch: &Batch, job: &Job, directory: Option<&Path>) -> Result<SharedFiles, InputError> {
    let excludes = job.sync.as_ref().map(|sync| &sync.exclude[..]);
    project::list(&batch.root, excludes, &job.base, &own_directories(directory))
}

/// Takes a snapshot, in place of an earlier one. `listed` gets each set of files before it is read, with its first job.
pub fn take(
    batch: &Batch,
    directory: &Path,
    listed: &mut dyn FnMut(&Job, &SharedFiles),
) -> Result<Snapshot, InputError> {
    let has_venv = batch.jobs.iter().any(|job| job.has_venv);
    let venv =
        if has_venv { Some(Dependencies::read(&batch.root).map_err(InputError::Dependencies)?.key) } else { None };
    let mut sets: Vec<(Vec<JobId>, Vec<Local>)> = Vec::new();
    for (job, id) in batch.jobs.iter().zip((0..).map(JobId)).filter(|(job, _)| job.has_shared_inputs()) {
        let is_alike = |other: &Job| (&other.sync, &other.base) == (&job.sync, &job.base);
        match sets.iter_mut().find(|(jobs, _)| is_alike(&batch.jobs[jobs[0].0 as usize])) {
            Some((jobs, _)) => jobs.push(id),
            None => {
                let shared = list_job(batch, job, Some(directory))?;
                listed(job, &shared);
                sets.push((vec![id], shared.files));
            }
        }
    }
    let new = directory.join(SNAPSHOT).with_added_extension("new");
    let current = directory.join(SNAPSHOT);
    let cannot_store = |source| InputError::Snapshot { path: new.clone(), source };
    let take = || {
        make_folders(&new).map_err(cannot_store)?;
        let stored = store(sets.iter().flat_map(|(_, files)| files), &new.join(DATA), &cannot_store)?;
        let snapshot = Snapshot { sets: describe(sets, &stored, &batch.root)?, venv, ..Snapshot::default() };
        write_checked(&new.join(MANIFEST), &snapshot).map_err(cannot_store)?;
        let _ = fs::remove_dir_all(&current);
        fs::rename(&new, &current).map(|()| snapshot).map_err(cannot_store)
    };
    let snapshot = take().inspect_err(|_| drop(fs::remove_dir_all(&new)))?;
    if matches!(batch.kind, batch::Kind::File(_)) && batch.jobs.iter().any(|job| job.sync.is_some()) {
        // This copy outlasts the batch. Without it, `--reuse` only runs more tasks.
        let _ = fs::copy(current.join(MANIFEST), directory.join(MANIFEST));
    }
    // Nothing waits for this: after a power failure, the checksums reveal what is missing.
    let paths = [current.join(DATA), current.join(MANIFEST), current];
    let _ = std::thread::Builder::new()
        .name("snapshot".to_owned())
        .spawn(move || paths.iter().try_for_each(|path| disk::sync(path)));
    Ok(snapshot)
}

/// The offset, length and hash of each stored file.
type Stored = SortedMap<Stamp, (u64, u64, BlobId)>;

/// Copies files into the data file. One that is still growing, such as a log, is stored as it was read.
fn store<'f>(
    files: impl Iterator<Item = &'f Local>,
    path: &Path,
    cannot_store: &dyn Fn(io::Error) -> InputError,
) -> Result<Stored, InputError> {
    let is_source = |local: &Local| {
        let extension = local.path.extension().unwrap_or_default();
        local.mode & 0o100 != 0 || SOURCE_EXTENSIONS.iter().any(|known| extension.eq_ignore_ascii_case(known))
    };
    let stamped =
        |local: &'f Local| if let LocalKind::File { stamp } = local.kind { Some((local, stamp)) } else { None };
    let mut files: Vec<(&Local, Stamp)> = files.filter_map(stamped).collect();
    // Empty files come first of all: they cost nothing, and may be the logs of this very batch.
    titan_collections::sort_by_key(&mut files, |(local, stamp)| (stamp.bytes > 0, !is_source(local), stamp.bytes));
    let mut data = BufWriter::new(make_file(path).map_err(cannot_store)?);
    let mut offset = 0;
    let mut stored = Stored::new();
    let fits_whole = files.iter().map(|(_, stamp)| stamp.bytes).sum::<u64>() <= MAX_STORED_BYTES;
    let mut data_bytes = 0;
    for (local, stamp) in files {
        data_bytes += if fits_whole || is_source(local) { 0 } else { stamp.bytes };
        if offset + stamp.bytes > MAX_STORED_BYTES || data_bytes > MAX_PARTIAL_DATA_BYTES || stored.contains_key(&stamp)
        {
            continue;
        }
        let content = fs::read(&local.path).map_err(|error| InputError::unreadable(&local.path, error))?;
        data.write_all(&content).map_err(cannot_store)?;
        stored.insert(stamp, (offset, content.len() as u64, BlobId(Sha256::digest(&content).into())));
        offset += content.len() as u64;
    }
    data.flush().map(|()| stored).map_err(cannot_store)
}

fn describe(sets: Vec<(Vec<JobId>, Vec<Local>)>, stored: &Stored, root: &Path) -> Result<Vec<Set>, InputError> {
    let cache = HashCache::open(root);
    let describe = |Local { place, path, mode, mtime_ns, kind }: Local| {
        let kind = match kind {
            LocalKind::Folder => Kind::Directory,
            LocalKind::Link { target } => Kind::Link { target },
            LocalKind::File { stamp } => match stored.get(&stamp) {
                Some(&(offset, bytes, blob)) => Kind::File { bytes, blob, stamp, source: Source::Stored(offset) },
                None => {
                    let blob = cache.get_or(&path, stamp, || hash_unchanged(&path, stamp))?;
                    Kind::File {
                        bytes: stamp.bytes,
                        blob,
                        stamp,
                        source: Source::Original(path.into_os_string().into_vec()),
                    }
                }
            },
        };
        Ok(File { place, mode, mtime_ns, kind })
    };
    let needs_hash = |local: &Local| matches!(local.kind, LocalKind::File { stamp } if !stored.contains_key(&stamp) && !cache.contains(stamp));
    let describe_set = |(jobs, files): (Vec<JobId>, Vec<Local>)| {
        let implied = implied_directories(&files, root);
        // A pool of its own, whose threads do not outlive the hashing.
        let pool = files.iter().any(needs_hash).then(|| rayon::ThreadPoolBuilder::new().build().ok()).flatten();
        let files: Result<Vec<File>, InputError> = match pool {
            Some(pool) => pool.install(|| files.into_par_iter().map(describe).collect()),
            None => files.into_iter().map(describe).collect(),
        };
        let mut files = files?;
        files.extend(implied);
        files.sort_by(|one, other| one.place.cmp(&other.place));
        Ok(Set { jobs, files, aliases: Vec::new() })
    };
    let sets = sets.into_iter().map(describe_set).collect::<Result<Vec<Set>, InputError>>()?;
    cache.save();
    Ok(sets)
}

/// Describes the directories above `files` that are not among them. `files` are sorted by place.
fn implied_directories(files: &[Local], root: &Path) -> Vec<File> {
    let mut implied = ImpliedDirectories::default();
    for local in files {
        implied.add_above(&local.place, &local.path);
    }
    let entries = implied.describe(root, |place| files.binary_search_by(|it| it.place[..].cmp(place)).is_ok());
    let describe = |Entry { place, mode, mtime_ns, .. }| File { place, mode, mtime_ns, kind: Kind::ImpliedDirectory };
    entries.into_iter().map(describe).collect()
}
