//! Hashes input files, lists them for agents, and reads their contents when hosts request them.
//!
//! A *blob* is file content that is addressed by its hash. A listing's *identity* is a hash of its paths and contents,
//! which `--reuse` compares to recognize a task that an earlier batch has run. A *local agent* runs on this machine, so
//! it reads files in place and normally needs no hashes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};

use titan_manager::journal::{CommittedContent, InputVersion};
use titan_platform::sync::lock;
use titan_platform::timestamps;
use titan_proto::codec;
use titan_proto::files::{BlobId, ContentSource, FileEntry, FileEntryKind, parent_dirs};
use titan_proto::hash::BlobHasher;
use titan_spec::paths::path_to_bytes;
use titan_store::hash::{hash_file, hash_open_file, symlink_content};
use titan_store::versions::VersionStore;

use super::InputError;
use super::digest::FileDigest;
use super::hash_cache::HashCache;
use super::implied_dirs::is_occupied;
use super::listing::{FileStamp, InputFile, InputFileKind, mtime_ns};

/// A set of input files in the form that an agent receives, with the local sources of their contents.
#[derive(Debug, Default)]
pub struct InputListing {
    pub entries: Vec<FileEntry>,
    /// Directories that are sent only because they contain inputs or outputs; see [`super::implied_dirs`].
    ///
    /// They do not affect `identity`. Otherwise, downloading the output `out/a` would create `out` locally, and so
    /// change the task's identity in the next batch.
    pub implied_directories: Vec<FileEntry>,
    /// Where to read each blob that the agent may request.
    pub sources: Vec<(BlobId, BlobSource)>,
    /// A hash of the paths and contents of the entries. For a local agent, it covers only the contents that were
    /// hashed; see [`InputHasher::needs_hash_for_reuse`].
    pub identity: BlobId,
    /// The path and digest of each input. Empty unless `--reuse` needs them.
    pub digests: Vec<(Vec<u8>, FileDigest)>,
    /// The sorted paths of the external symlinks that dangle locally. Set only for shared inputs.
    pub dangling_links: Vec<Vec<u8>>,
    /// The cached result of [`Self::encoded_entries`].
    pub(crate) encoded_entries: OnceLock<Option<(BlobId, Arc<[u8]>)>>,
}

/// The local file range that holds a blob, and the state of the file when it was hashed.
#[derive(Debug, Clone)]
pub struct BlobSource {
    pub(crate) path: Arc<Path>,
    /// The offset of the blob in the file.
    pub(crate) offset: u64,
    pub(crate) size_bytes: u64,
    /// The file's metadata when it was hashed. If this is `None`, a change is detected only when the agent verifies the
    /// hash.
    pub(crate) stamp: Option<FileStamp>,
    /// The store that holds the blob once a task's output has replaced the file at `path`.
    pub(crate) version_store: Option<VersionStore>,
}

/// An output with a known hash that is about to be renamed to its destination.
#[derive(Debug)]
pub(crate) struct WrittenFile {
    destination: PathBuf,
    inode_size_mtime: (u64, u64, i64),
    blob: BlobId,
}

impl WrittenFile {
    /// Returns `None` if a write after the rename might leave the file's modification time as it is.
    pub(crate) fn observe(temp_path: &Path, destination: &Path, blob: BlobId) -> Option<Self> {
        let metadata = temp_path.symlink_metadata().ok()?;
        let is_mtime_past = mtime_ns(&metadata) < FileStamp::from_metadata(&metadata).ctime_ns;
        is_mtime_past.then(|| Self {
            destination: destination.to_owned(),
            inode_size_mtime: inode_size_mtime(&metadata),
            blob,
        })
    }
}

fn inode_size_mtime(metadata: &fs::Metadata) -> (u64, u64, i64) {
    (metadata.ino(), metadata.len(), mtime_ns(metadata))
}

/// Hashes input files, and caches each hash for as long as the file is unchanged.
#[derive(Debug)]
pub struct InputHasher {
    pub version_store: VersionStore,
    /// Hashes that all tasks share. Holds the files whose [`FileStamp`] is certain to change when they are written.
    batch_wide_hashes: Arc<Mutex<BTreeMap<FileStamp, BlobId>>>,
    /// Hashes that only one task uses. Holds the files that could be written without a change to their [`FileStamp`].
    per_task_hashes: Mutex<BTreeMap<FileStamp, BlobId>>,
    /// The modification times and hashes of committed outputs. Their stamps are too new to prove that they are unchanged.
    output_hashes: Arc<Mutex<BTreeMap<FileStamp, (i64, BlobId)>>>,
    /// The hashes of earlier batches, once they are loaded.
    earlier_hashes: Arc<OnceLock<HashCache>>,
    /// Whether files are hashed even for local agents, because `--reuse` needs the hashes for the identity.
    needs_hash_for_reuse: bool,
}

impl InputHasher {
    pub fn new(version_store: VersionStore, needs_hash_for_reuse: bool) -> Self {
        Self {
            version_store,
            batch_wide_hashes: Arc::default(),
            per_task_hashes: Mutex::default(),
            output_hashes: Arc::default(),
            earlier_hashes: Arc::default(),
            needs_hash_for_reuse,
        }
    }

    /// Adds the hash of a file that is never modified in place.
    pub fn add_known_hash(&self, path: &Path, blob: BlobId) {
        if let Ok(metadata) = path.metadata() {
            lock(&self.batch_wide_hashes).insert(FileStamp::from_metadata(&metadata), blob);
        }
    }

    /// Adds the hash of an output, unless it is not at its destination or has changed there.
    pub(crate) fn add_written_file(&self, file: &WrittenFile) {
        if let Ok(metadata) = file.destination.symlink_metadata()
            && inode_size_mtime(&metadata) == file.inode_size_mtime
        {
            lock(&self.output_hashes).insert(FileStamp::from_metadata(&metadata), (mtime_ns(&metadata), file.blob));
        }
    }

    fn find_output_hash(&self, path: &Path, stamp: FileStamp) -> Option<BlobId> {
        let (written_ns, blob) = *lock(&self.output_hashes).get(&stamp)?;
        let has_same_mtime = path.metadata().is_ok_and(|metadata| mtime_ns(&metadata) == written_ns);
        (has_same_mtime && !timestamps::can_miss_writes(path)).then_some(blob)
    }

    /// Returns a hasher for the inputs of one task. It shares the batch-wide hashes with `self`, and starts without
    /// per-task hashes.
    pub fn for_task(&self) -> Self {
        Self {
            batch_wide_hashes: Arc::clone(&self.batch_wide_hashes),
            output_hashes: Arc::clone(&self.output_hashes),
            earlier_hashes: Arc::clone(&self.earlier_hashes),
            per_task_hashes: Mutex::default(),
            version_store: self.version_store.clone(),
            needs_hash_for_reuse: self.needs_hash_for_reuse,
        }
    }

    /// Uses the hashes that [`Self::save_hashes`] has saved for a batch file, so that unchanged files are not read.
    pub fn load_hashes(&self, batch_file: &Path, project_root: &Path) {
        self.earlier_hashes.get_or_init(|| HashCache::open(batch_file, project_root));
    }

    /// Replaces the loaded hashes with those that have been used since.
    pub fn save_hashes(&self) {
        if let Some(cache) = self.earlier_hashes.get() {
            cache.replace(lock(&self.batch_wide_hashes).iter().map(|(stamp, blob)| (*stamp, *blob)).collect());
        }
    }

    /// Returns `true` if files are hashed even for local agents.
    pub fn needs_hash_for_reuse(&self) -> bool {
        self.needs_hash_for_reuse
    }

    /// Builds the listing of `files` for an agent.
    ///
    /// `is_inherited` returns `true` for the paths in the task directory that predecessors have produced. A local agent
    /// verifies the hashes of only those files.
    pub(crate) fn build_listing(
        &self,
        files: Vec<InputFile>,
        is_local_agent: bool,
        is_inherited: &dyn Fn(&[u8]) -> bool,
    ) -> Result<InputListing, InputError> {
        let mut builder = InputListingBuilder::default();
        // A task reports the directories around its outputs only in some runs, so they must not affect the identity.
        let enclosing_dirs: BTreeSet<Vec<u8>> = files
            .iter()
            .filter(|file| file.kind != InputFileKind::Directory)
            .flat_map(|file| parent_dirs(&file.task_path))
            .filter(|dir| is_inherited(dir))
            .map(<[u8]>::to_vec)
            .collect();
        for InputFile { task_path, local_path, mode, mtime_ns, kind } in files {
            let (kind, blob) = match kind {
                InputFileKind::Directory => (FileEntryKind::Directory, None),
                InputFileKind::Symlink { target } => (FileEntryKind::Symlink { target }, None),
                InputFileKind::File { stamp } if is_local_agent && is_inherited(&task_path) => {
                    let blob = self.get_or_compute_hash(&local_path, stamp)?;
                    let content =
                        ContentSource::LocalBlob { blob, path: path_to_bytes(&local_path).to_vec(), offset: 0 };
                    (FileEntryKind::File { size_bytes: stamp.size_bytes, content }, Some(blob))
                }
                InputFileKind::File { stamp } if is_local_agent => {
                    let blob = if self.needs_hash_for_reuse {
                        Some(self.get_or_compute_hash(&local_path, stamp)?)
                    } else {
                        None
                    };
                    let path_bytes = std::os::unix::ffi::OsStringExt::into_vec(local_path.into_os_string());
                    (
                        FileEntryKind::File {
                            size_bytes: stamp.size_bytes,
                            content: ContentSource::LocalFile(path_bytes),
                        },
                        blob,
                    )
                }
                InputFileKind::File { stamp } => {
                    let blob = self.get_or_compute_hash(&local_path, stamp)?;
                    let version_store = Some(self.version_store.clone());
                    builder.add_source(
                        blob,
                        BlobSource {
                            path: local_path.into(),
                            offset: 0,
                            size_bytes: stamp.size_bytes,
                            stamp: Some(stamp),
                            version_store,
                        },
                    );
                    (
                        FileEntryKind::File { size_bytes: stamp.size_bytes, content: ContentSource::Blob(blob) },
                        Some(blob),
                    )
                }
            };
            if self.needs_hash_for_reuse {
                let content = match &kind {
                    FileEntryKind::Symlink { target } => symlink_content(target),
                    _ => blob.map_or(CommittedContent::Directory, CommittedContent::File),
                };
                builder.listing.digests.push((task_path.to_vec(), FileDigest::new(content, mode)));
            }
            let entry = FileEntry { path: task_path.into(), mode, mtime_ns, kind };
            if entry.kind == FileEntryKind::Directory && enclosing_dirs.contains(&entry.path) {
                builder.listing.entries.push(entry);
            } else {
                builder.add(entry, blob);
            }
        }
        Ok(builder.finish())
    }

    pub(crate) fn get_or_compute_hash(&self, path: &Path, stamp: FileStamp) -> Result<BlobId, InputError> {
        if let Some(blob) = [&*self.batch_wide_hashes, &self.per_task_hashes]
            .iter()
            .find_map(|hashes| lock(hashes).get(&stamp).copied())
        {
            return Ok(blob);
        }
        if let Some(blob) = self.earlier_hashes.get().and_then(|cache| cache.loaded_hash(stamp)) {
            lock(&self.batch_wide_hashes).insert(stamp, blob);
            return Ok(blob);
        }
        let hashes = if stamp.will_change_on_write(path) { &*self.batch_wide_hashes } else { &self.per_task_hashes };
        let blob = self.find_output_hash(path, stamp).map_or_else(|| hash_if_unchanged(path, stamp), Ok)?;
        lock(hashes).insert(stamp, blob);
        Ok(blob)
    }
}

impl InputListing {
    /// Returns the entries as a blob, or `None` if they are too many. Call this only once the listing is complete.
    pub fn encoded_entries(&self) -> Option<&(BlobId, Arc<[u8]>)> {
        let encode = || codec::encode_large(&self.entries).ok().map(|bytes| (BlobId::of(&bytes), bytes.into()));
        self.encoded_entries.get_or_init(encode).as_ref()
    }

    /// Adds the entries and blob sources of `other`, without changing the identity.
    pub fn extend_entries(&mut self, other: Self) {
        self.entries.extend(other.entries);
        self.sources.extend(other.sources);
    }

    /// Moves the implied directories into `entries`, except for those whose paths are occupied by an actual input in
    /// `shared_listing`, the listing of the inputs that all tasks of the job share.
    pub fn move_implied_directories_to_entries(&mut self, shared_listing: Option<&Self>) {
        let is_needed = |FileEntry { path, .. }: &FileEntry| {
            // The shared entries also contain the shared implied directories, which are not actual inputs.
            shared_listing.is_none_or(|shared_listing| {
                !is_occupied(path, &shared_listing.entries) || is_occupied(path, &shared_listing.implied_directories)
            })
        };
        self.entries.extend(self.implied_directories.drain(..).filter(is_needed));
    }

    /// Mixes the identity of a chunk of the file at `path` into this listing's identity.
    pub fn add_chunk_identity(&mut self, path: &[u8], chunk: BlobId) {
        self.identity = BlobId::of_parts([self.identity, chunk]);
        self.digests.push((path.to_vec(), FileDigest::new(CommittedContent::File(chunk), 0)));
    }
}

/// Builds an [`InputListing`]. The identity depends on the order in which entries are added.
#[derive(Default)]
pub(crate) struct InputListingBuilder {
    listing: InputListing,
    identity_hasher: BlobHasher,
}

impl InputListingBuilder {
    /// Adds an entry, and mixes its path, executable bits and content (`blob` or symlink target) into the identity.
    pub(crate) fn add(&mut self, entry: FileEntry, blob: Option<BlobId>) {
        blob.inspect(|blob| self.identity_hasher.update(blob.0));
        if let FileEntryKind::Symlink { target } = &entry.kind {
            self.identity_hasher.update(target);
        }
        self.identity_hasher.update((entry.path.len() as u64).to_le_bytes());
        self.identity_hasher.update(&entry.path);
        self.identity_hasher.update((entry.mode & 0o111).to_le_bytes());
        self.listing.entries.push(entry);
    }

    /// Adds a directory to both `entries` and `implied_directories`, without changing the identity.
    pub(crate) fn add_implied_directory(&mut self, directory: FileEntry) {
        self.listing.implied_directories.push(directory.clone());
        self.listing.entries.push(directory);
    }

    pub(crate) fn add_source(&mut self, blob: BlobId, source: BlobSource) {
        self.listing.sources.push((blob, source));
    }

    pub(crate) fn finish(self) -> InputListing {
        InputListing { identity: self.identity_hasher.finish(), ..self.listing }
    }
}

/// Hashes a file. Fails if the file no longer matches `stamp`.
pub(crate) fn hash_if_unchanged(path: &Path, stamp: FileStamp) -> Result<BlobId, InputError> {
    let (blob, bytes_read) =
        hash_open_file(&open_if_unchanged(path, Some(stamp))?).map_err(|error| InputError::unreadable(path, error))?;
    if bytes_read == stamp.size_bytes { Ok(blob) } else { Err(InputError::ChangedDuringUpload(path.to_owned())) }
}

/// Returns the type and hash of the entry at `path`, without following symlinks. Fails for a special file.
pub fn content_at(path: &Path) -> io::Result<CommittedContent> {
    match path.symlink_metadata()?.file_type() {
        file_type if file_type.is_file() => hash_file(path).map(CommittedContent::File),
        file_type if file_type.is_dir() => Ok(CommittedContent::Directory),
        _ => Ok(symlink_content(path_to_bytes(&fs::read_link(path)?))),
    }
}

/// Returns the hash of a range of a file. This moves the file's position.
pub(crate) fn hash_range(mut file: &File, range: Range<u64>) -> io::Result<BlobId> {
    let expected_bytes = range.end - range.start;
    file.seek(SeekFrom::Start(range.start))?;
    let (blob, bytes_read) = BlobId::of_reader(&mut file.take(expected_bytes), expected_bytes)?;
    if bytes_read == expected_bytes { Ok(blob) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
}

/// Opens a file. Fails if the file no longer matches `stamp`.
fn open_if_unchanged(path: &Path, stamp: Option<FileStamp>) -> Result<File, InputError> {
    let file = File::open(path).map_err(|error| InputError::unreadable(path, error))?;
    let metadata = file.metadata().map_err(|error| InputError::unreadable(path, error))?;
    if stamp.is_none_or(|stamp| FileStamp::from_metadata(&metadata) == stamp) {
        Ok(file)
    } else {
        Err(InputError::ChangedDuringUpload(path.to_owned()))
    }
}

impl BlobSource {
    /// Reads `length` bytes at `offset` within the blob, using blocking I/O. Fails if the file was removed or modified.
    pub fn read(&self, blob: BlobId, offset: u64, length: u64) -> Result<Vec<u8>, InputError> {
        // Open the original file before checking the version store. The blob is added to the store before the original
        // is replaced, so in this order at least one of the two has the blob.
        let original_file = open_if_unchanged(&self.path, self.stamp);
        let file = self
            .version_store
            .as_ref()
            .and_then(|version_store| File::open(version_store.path(blob)).ok())
            .map_or(original_file, Ok)?;
        let is_in_bounds = offset.checked_add(length).is_some_and(|end| end <= self.size_bytes);
        if !is_in_bounds {
            return Err(InputError::ReadPastEnd);
        }
        let length = usize::try_from(length).map_err(|_| InputError::ReadPastEnd)?;
        let mut buffer = vec![0; length];
        file.read_exact_at(&mut buffer, self.offset + offset).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => InputError::ChangedDuringUpload(self.path.to_path_buf()),
            _ => InputError::unreadable(&self.path, error),
        })?;
        // No hash would reveal a write during the read.
        if blob.is_single_use() {
            open_if_unchanged(&self.path, self.stamp)?;
        }
        Ok(buffer)
    }
}

/// Returns `true` if the file at `path` is the version that a task received. `metadata` is that of the file.
pub(crate) fn is_version(path: &Path, metadata: &fs::Metadata, received: InputVersion) -> bool {
    match received.content {
        Some(content) => content_at(path).is_ok_and(|current| current == content),
        None => received.size_and_mtime == Some((metadata.len(), mtime_ns(metadata))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::listing;
    use titan_spec::paths::DeclaredInput;

    #[test]
    fn modified_file_is_not_served_under_old_hash() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a");
        std::fs::write(&path, b"one").unwrap();
        let is_glob = false;
        let needs_hash_for_reuse = false;
        let is_local_agent = false;
        let files = listing::list(dir.path(), &[DeclaredInput::new(b"a", is_glob).unwrap()]).unwrap();
        let hasher = InputHasher::new(VersionStore::new(dir.path()), needs_hash_for_reuse);
        let listing = hasher.build_listing(files, is_local_agent, &|_| false).unwrap();
        let (blob, source) = &listing.sources[0];
        assert_eq!(source.read(*blob, 1, 2).unwrap(), b"ne");
        assert!(source.read(*blob, 2, 2).is_err());
        std::fs::write(&path, b"other").unwrap();
        assert!(source.read(*blob, 0, 3).unwrap_err().to_string().ends_with("changed during the upload"));
    }
}
