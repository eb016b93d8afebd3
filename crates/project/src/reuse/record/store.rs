//! The directory of records: one file for each batch file.
//!
//! A file consists of [`MAGIC`] and three sections, each with its length and CRC-32: the [`ProjectIdentity`], the
//! [`Record`], and the directories that tasks have created. It is replaced atomically, under a lock that all records share.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufReader, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use titan_blobs::archive;
use titan_fs::{create_private_dir_all, error_with_path, parent_dir};
use titan_proto::codec;
use titan_proto::files::BlobId;
use titan_spec::batch::{Batch, BatchKind};
use titan_spec::output_check::canonical_path;
use titan_spec::paths::{path_from_bytes, path_to_bytes};
use titan_store::history::HistoryReader;
use titan_store::journal::JOURNAL_FILE;
use titan_store::lock::open_lock_file;
use titan_store::{BatchStore, StoredBatch};

use super::Record;
use super::merge::BatchResults;
use crate::files::contents::content_at;
use crate::files::digest::FileDigest;
use crate::snapshot::SharedInputs;

/// Starts a record in format 2.
const MAGIC: &[u8; 8] = b"TITANRC2";
/// Starts a record in format 1, which lacks the last section.
const MAGIC_1: &[u8; 8] = b"TITANRC1";
/// Above this size, a record forgets its oldest results.
pub const MAX_RECORD_BYTES: usize = 256 << 20;
/// A batch with a longer journal is not recorded, because that takes several times as much memory.
const MAX_JOURNAL_BYTES: u64 = 256 << 20;
/// Above this number of records, the oldest ones whose projects are gone are removed.
const MAX_RECORDS: usize = 1_000;
/// Maximum number of records, and of outputs in each, that are compared with a project to find where it came from.
const MAX_PROBES: usize = 16;
const EXTENSION: &str = "record";
/// The file in a batch directory that has the length of the journal, as of when the batch was last added to its record.
const MARKER_FILE: &str = "recorded";

/// The records of a batch store. This holds their lock.
#[derive(Debug)]
pub struct RecordStore {
    dir: PathBuf,
    /// What the user should know about the operations so far.
    pub warnings: Vec<String>,
    _lock: File,
}

/// A batch file, and the directory that its paths start from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectLocation {
    file: Vec<u8>,
    root: Vec<u8>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct ProjectIdentity {
    location: ProjectLocation,
    /// `None` if the directory had been moved or replaced when its first batch was recorded.
    root: Option<DirectoryId>,
}

/// Stays the same if a directory is renamed, but differs for a copy and for a new directory at the same path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct DirectoryId {
    inode: u64,
    created_at_ms: Option<u64>,
}

/// A record's file, for listing.
#[derive(Debug)]
pub struct RecordFile {
    pub path: PathBuf,
    pub batch_file: PathBuf,
    pub size_bytes: u64,
}

impl ProjectLocation {
    pub fn new(file: &Path, root: &Path) -> Self {
        let file = canonical_path(parent_dir(file)).join(file.file_name().unwrap_or_default());
        Self { file: path_to_bytes(&file).to_vec(), root: path_to_bytes(root).to_vec() }
    }

    /// Returns `None` unless the batch comes from a batch file.
    pub fn of_batch(batch: &Batch) -> Option<Self> {
        let BatchKind::File(file) = &batch.kind else { return None };
        Some(Self::new(&file.path, &batch.root))
    }

    fn file(&self) -> &Path {
        path_from_bytes(&self.file)
    }

    fn root(&self) -> &Path {
        path_from_bytes(&self.root)
    }

    fn record_path(&self, records_dir: &Path) -> PathBuf {
        let hash = BlobId::of_parts([&self.file[..], b"\0", &self.root]).to_string();
        records_dir.join(&hash[..32]).with_extension(EXTENSION)
    }

    /// Returns the identity of the project that is at this location now.
    pub(super) fn identity(&self) -> ProjectIdentity {
        ProjectIdentity { location: self.clone(), root: self.root_id() }
    }

    fn root_id(&self) -> Option<DirectoryId> {
        let inode = self.root().metadata().ok()?.ino();
        Some(DirectoryId { inode, created_at_ms: titan_platform::fs::created_at_ms(self.root()) })
    }
}

impl ProjectIdentity {
    fn is_gone(&self) -> bool {
        matches!(self.location.file().try_exists(), Ok(false)) || self.location.root_id() != self.root
    }
}

impl Record {
    /// Reads the record of the batch in `batch_dir` without the lock. Returns an empty one if it is missing or damaged.
    pub fn of_batch(batch: &Batch, batch_dir: &Path) -> Self {
        let records_dir = BatchStore::new(parent_dir(batch_dir)).records_dir();
        let read = |location: ProjectLocation| read_file(&location.record_path(&records_dir)).ok();
        ProjectLocation::of_batch(batch).and_then(read).map(|(_, record)| record).unwrap_or_default()
    }

    /// Returns `true` if one of the first files that tasks have written is in `root`.
    fn has_output_in(&self, root: &Path) -> bool {
        let present = self
            .written
            .iter()
            .filter_map(|(path, file)| Some((content_at(&root.join(path_from_bytes(path))).ok()?.blob()?, file)));
        present.take(MAX_PROBES).any(|(blob, file)| file.has_version(blob))
    }
}

/// Returns `true` unless the batch's journal has grown since the batch was added to its record.
pub fn is_recorded(batch: &StoredBatch) -> bool {
    fs::read_to_string(batch.path.join(MARKER_FILE)).is_ok_and(|text| text == journal_bytes(batch).to_string())
}

fn mark_recorded(batch: &StoredBatch, journal_bytes: u64) -> io::Result<()> {
    titan_fs::write_private_file(&batch.path.join(MARKER_FILE), journal_bytes.to_string().as_bytes())
}

fn journal_bytes(batch: &StoredBatch) -> u64 {
    batch.path.join(JOURNAL_FILE).metadata().map_or(0, |metadata| metadata.len())
}

/// Lists the records of a batch store, newest first.
pub fn list(store: &BatchStore) -> Vec<RecordFile> {
    let describe = |path: PathBuf| {
        let batch_file = read_identity(&path).map(|identity| identity.location.file().to_owned()).unwrap_or_default();
        RecordFile { size_bytes: path.metadata().map_or(0, |metadata| metadata.len()), batch_file, path }
    };
    list_paths(&store.records_dir()).into_iter().map(describe).collect()
}

fn list_paths(dir: &Path) -> Vec<PathBuf> {
    let paths = titan_fs::cache::dir_entries(dir).filter(|path| path.extension().is_some_and(|name| name == EXTENSION));
    let mut paths: Vec<PathBuf> = paths.collect();
    paths.sort_by_cached_key(|path| Reverse(path.metadata().and_then(|metadata| metadata.modified()).ok()));
    paths
}

impl RecordStore {
    pub fn lock(store: &BatchStore) -> io::Result<Self> {
        let dir = store.records_dir();
        create_private_dir_all(&dir)?;
        let lock = open_lock_file(&dir.join(".lock"))?;
        lock.lock()?;
        Ok(Self { dir, warnings: Vec::new(), _lock: lock })
    }

    pub fn contains(&self, location: &ProjectLocation) -> bool {
        location.record_path(&self.dir).exists()
    }

    /// Returns an empty record if it is missing or damaged.
    pub fn load(&mut self, location: &ProjectLocation) -> io::Result<Record> {
        Ok(self.read(location)?.map(|(_, record)| record).unwrap_or_default())
    }

    /// Returns the readable records of the project's other batch files.
    pub fn load_others(&self, location: &ProjectLocation) -> Vec<Record> {
        let is_other_file =
            |other: ProjectIdentity| other.location.root == location.root && other.location != *location;
        let paths = list_paths(&self.dir).into_iter().filter(|path| read_identity(path).is_ok_and(is_other_file));
        paths.flat_map(|path| read_file(&path)).map(|(_, record)| record).collect()
    }

    /// Adds a batch to the record of `location`. Without the specification, the rows of its tasks are unknown.
    pub fn add_batch(
        &mut self,
        location: &ProjectLocation,
        stored: &StoredBatch,
        batch: Option<Batch>,
        now_ms: u64,
    ) -> io::Result<()> {
        let journal_bytes = journal_bytes(stored);
        if journal_bytes > MAX_JOURNAL_BYTES {
            self.warnings.push(format!(
                "batch {} is too large to record, so --reuse will run all tasks of {}",
                stored.key().id,
                location.file().display()
            ));
            // The batch may have superseded any earlier result.
            self.write(&location.identity(), Record::default())?;
            return mark_recorded(stored, journal_bytes);
        }
        let mut reader = HistoryReader::new(&stored.path, batch);
        // A read error only means that fewer results are reused.
        let _ = reader.catch_up();
        let key = stored.key();
        let (identity, mut record) = self.read(location)?.unwrap_or_else(|| {
            let root = location.root_id().filter(|id| id.created_at_ms <= Some(key.started_at_ms));
            (ProjectIdentity { location: location.clone(), root }, Record::default())
        });
        let results = BatchResults::new(key, &reader.history, now_ms);
        record.merge(&results, SharedInputs::read_all(&stored.path));
        drop(results);
        drop(reader);
        self.write(&identity, record)?;
        mark_recorded(stored, journal_bytes)
    }

    /// Makes the record of `location` belong to the directory that is there now.
    ///
    /// A moved project gets its whole record. If it is not certain that the project is the same, it gets only the
    /// results whose outputs can confirm them.
    pub fn claim(&mut self, location: &ProjectLocation) -> io::Result<()> {
        let identity = location.identity();
        let own_path = location.record_path(&self.dir);
        if read_identity(&own_path).is_ok_and(|own| own.root == identity.root) {
            return Ok(());
        }
        let paths = list_paths(&self.dir);
        let record_count = paths.len();
        let mut orphans: Vec<(PathBuf, ProjectIdentity)> =
            paths.into_iter().filter_map(|path| Some((path.clone(), read_identity(&path).ok()?))).collect();
        orphans.retain(|(path, other)| *path != own_path && other.is_gone());
        let namesakes =
            || orphans.iter().filter(|(_, other)| other.location.file().file_name() == location.file().file_name());
        if let Some((path, _)) = namesakes().find(|(_, other)| other.root == identity.root)
            && let Ok((_, record)) = read_file(path)
        {
            self.write(&identity, record)?;
            return fs_err::remove_file(path);
        }
        let mut record = self.read(location)?.map(|(_, record)| record).unwrap_or_else(|| {
            let mut records = namesakes().take(MAX_PROBES).filter_map(|(path, _)| Some(read_file(path).ok()?.1));
            records.find(|record| record.has_output_in(location.root())).unwrap_or_default()
        });
        record.remove_results_without_files();
        for (path, _) in orphans.iter().rev().take((record_count + 1).saturating_sub(MAX_RECORDS)) {
            fs_err::remove_file(path)?;
        }
        self.write(&identity, record)
    }

    /// Adds files or directories that Titan has just written for the user to the records of the projects around them.
    pub fn add_exports(&mut self, paths: &[PathBuf]) -> io::Result<()> {
        let paths: Vec<PathBuf> = paths.iter().map(|path| canonical_path(path)).collect();
        for record_path in list_paths(&self.dir) {
            let Ok(identity) = read_identity(&record_path) else { continue };
            let root = identity.location.root();
            let mut files = BTreeSet::new();
            for relative in paths.iter().filter_map(|path| path.strip_prefix(root).ok()) {
                archive::list_recursive(root, path_to_bytes(relative), &mut files)?;
            }
            if files.is_empty() {
                continue;
            }
            let Ok((_, mut record)) = read_file(&record_path) else { continue };
            for file in files {
                let path = root.join(path_from_bytes(&file));
                record.exports.insert(file, FileDigest::new(content_at(&path)?, path.symlink_metadata()?.mode()));
            }
            self.write(&identity, record)?;
        }
        Ok(())
    }

    /// Returns `None` if the record is missing or damaged.
    fn read(&mut self, location: &ProjectLocation) -> io::Result<Option<(ProjectIdentity, Record)>> {
        let path = location.record_path(&self.dir);
        match read_file(&path).map_err(|error| error_with_path(&path, &error)) {
            Ok(contents) => Ok(Some(contents)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) if matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof) => {
                self.warnings.push(format!("cannot read {error}; starting a new record, without the earlier results"));
                fs_err::remove_file(path).map(|()| None)
            }
            Err(error) => Err(error),
        }
    }

    fn write(&mut self, identity: &ProjectIdentity, record: Record) -> io::Result<()> {
        self.write_within(identity, record, MAX_RECORD_BYTES)
    }

    pub(super) fn write_within(
        &mut self,
        identity: &ProjectIdentity,
        mut record: Record,
        max_bytes: usize,
    ) -> io::Result<()> {
        let mut is_trimmed = false;
        let body = loop {
            match codec::encode_large(&record) {
                Ok(body) if body.len() <= max_bytes => break body,
                _ => record.remove_older_half(),
            }
            is_trimmed = true;
        };
        let created_dirs = codec::encode_large(&record.created_dirs).map_err(io::Error::other)?;
        drop(record);
        if is_trimmed {
            self.warnings.push(format!(
                "the record of {} has reached {} MiB, so --reuse has forgotten its oldest results",
                identity.location.file().display(),
                max_bytes >> 20
            ));
        }
        let mut bytes = MAGIC.to_vec();
        for section in [codec::encode_large(identity).map_err(io::Error::other)?, body, created_dirs] {
            bytes.extend((section.len() as u32).to_le_bytes());
            bytes.extend(crc32fast::hash(&section).to_le_bytes());
            bytes.extend(section);
        }
        let path = identity.location.record_path(&self.dir);
        titan_fs::replace_and_sync(&path, &bytes)?;
        titan_fs::sync::sync(&self.dir)
    }
}

fn read_identity(path: &Path) -> io::Result<ProjectIdentity> {
    read_section(&mut open(path)?.0)
}

fn read_file(path: &Path) -> io::Result<(ProjectIdentity, Record)> {
    let (mut file, magic) = open(path)?;
    let (identity, mut record): (_, Record) = (read_section(&mut file)?, read_section(&mut file)?);
    if magic != *MAGIC_1 {
        record.created_dirs = read_section(&mut file)?;
    }
    Ok((identity, record))
}

/// Returns the file after its first bytes, and those bytes.
fn open(path: &Path) -> io::Result<(impl Read + use<>, [u8; 8])> {
    let mut file = BufReader::new(File::open(path)?);
    let magic = read_array(&mut file)?;
    if magic != *MAGIC && magic != *MAGIC_1 {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "unknown format"));
    }
    Ok((file, magic))
}

fn read_section<T: DeserializeOwned>(file: &mut impl Read) -> io::Result<T> {
    let (length, crc) = (u32::from_le_bytes(read_array(file)?), u32::from_le_bytes(read_array(file)?));
    let mut bytes = Vec::new();
    file.take(length.into()).read_to_end(&mut bytes)?;
    if bytes.len() != length as usize || crc32fast::hash(&bytes) != crc {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the file is damaged"));
    }
    codec::decode_large(&bytes).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

fn read_array<const LENGTH: usize>(file: &mut impl Read) -> io::Result<[u8; LENGTH]> {
    let mut bytes = [0; LENGTH];
    file.read_exact(&mut bytes).map(|()| bytes)
}
