//! Hashes the contents of files, and reads pieces of them when hosts ask for these.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Arc, Mutex};

use sha2::{Digest, Sha256};
use titan_collections::SortedMap;
use titan_manager::journal::PlacedContent;
use titan_platform::sync::lock;
use titan_proto::files::{BlobId, Content, Entry, EntryKind};
use titan_spec::paths::bytes_of;
use titan_store::hash::{digest, digest_of, hash_of, symlink_content};
use titan_store::versions::VersionStore;

use super::InputError;
use super::implied::is_provided;
use super::listing::{Local, LocalKind, Stamp};

/// Files that hosts can ask for.
#[derive(Debug, Default)]
pub struct Listing {
    pub entries: Vec<Entry>,
    /// See [`super::implied`]. They are not part of the identity, because outputs create them.
    pub implied_directories: Vec<Entry>,
    pub sources: Vec<(BlobId, HashedFile)>,
    /// Hash of all places and contents, where that is wanted.
    pub identity: BlobId,
    /// The identities of listings in earlier batches that differed only by the outputs of those batches.
    pub aliases: Vec<BlobId>,
}

/// Place of a content, and the state of its file when the hash was made.
#[derive(Debug, Clone)]
pub struct HashedFile {
    pub(crate) path: Arc<Path>,
    /// Position and length of the content in the file.
    pub(crate) offset: u64,
    pub(crate) bytes: u64,
    /// `None` if only the agent finds out whether the content has changed, by its hash.
    pub(crate) stamp: Option<Stamp>,
    /// The store that has the content if an output replaces the file.
    pub(crate) store: Option<VersionStore>,
}

/// Hashes of files that were read. They count as long as the files don't change.
#[derive(Debug)]
pub struct Contents {
    pub store: VersionStore,
    known: Arc<Mutex<SortedMap<Stamp, BlobId>>>,
    /// The hashes of files that can change without a new stamp. See [`Self::for_task`].
    volatile: Mutex<SortedMap<Stamp, BlobId>>,
    /// True if all contents are hashed, whoever reads them.
    identifies: bool,
}

impl Contents {
    pub fn new(store: VersionStore, identifies: bool) -> Self {
        Self { store, known: Arc::default(), volatile: Mutex::default(), identifies }
    }

    /// Returns a handle for listing the inputs of one task. It shares only the hashes that are certain to stay valid.
    pub fn for_task(&self) -> Self {
        Self { known: Arc::clone(&self.known), ..Self::new(self.store.clone(), self.identifies) }
    }

    pub fn identifies(&self) -> bool {
        self.identifies
    }

    /// Describes files for an agent. `is_here`: the agent is on this machine, and reads files where they are. It verifies
    /// those for whose place `is_version` returns true.
    pub(crate) fn describe(
        &self,
        locals: Vec<Local>,
        is_here: bool,
        is_version: &dyn Fn(&[u8]) -> bool,
    ) -> Result<Listing, InputError> {
        let mut listing = ListingBuilder::default();
        for Local { place, path, mode, mtime_ns, kind } in locals {
            let (kind, blob) = match kind {
                LocalKind::Folder => (EntryKind::Folder, None),
                LocalKind::Link { target } => (EntryKind::Link { target }, None),
                LocalKind::File { stamp } if is_here && is_version(&place) => {
                    let blob = self.blob(&path, stamp)?;
                    let content = Content::LocalBlob { blob, path: bytes_of(&path).to_vec(), offset: 0 };
                    (EntryKind::File { bytes: stamp.bytes, content }, Some(blob))
                }
                LocalKind::File { stamp } if is_here => {
                    let blob = self.identifies.then(|| self.blob(&path, stamp)).transpose()?;
                    let here = std::os::unix::ffi::OsStringExt::into_vec(path.into_os_string());
                    (EntryKind::File { bytes: stamp.bytes, content: Content::Here(here) }, blob)
                }
                LocalKind::File { stamp } => {
                    let blob = self.blob(&path, stamp)?;
                    let store = Some(self.store.clone());
                    listing.offer(
                        blob,
                        HashedFile { path: path.into(), offset: 0, bytes: stamp.bytes, stamp: Some(stamp), store },
                    );
                    (EntryKind::File { bytes: stamp.bytes, content: Content::Blob(blob) }, Some(blob))
                }
            };
            listing.add(Entry { place, mode, mtime_ns, kind }, blob);
        }
        Ok(listing.finish())
    }

    pub(super) fn blob(&self, path: &Path, stamp: Stamp) -> Result<BlobId, InputError> {
        if let Some(blob) = [&*self.known, &self.volatile].iter().find_map(|it| lock(it).get(&stamp).copied()) {
            return Ok(blob);
        }
        let hashes = if stamp.reveals_writes(path) { &*self.known } else { &self.volatile };
        let blob = hash_unchanged(path, stamp)?;
        lock(hashes).insert(stamp, blob);
        Ok(blob)
    }
}

impl Listing {
    /// Adds the entries of another listing, without changing the identity.
    pub fn append(&mut self, other: Self) {
        self.entries.extend(other.entries);
        self.sources.extend(other.sources);
    }

    /// Adds the implied directories to the entries, except those that are declared as shared inputs.
    pub fn add_implied_directories(&mut self, shared: Option<&Self>) {
        let is_missing = |Entry { place, .. }: &Entry| {
            shared.is_none_or(|it| !is_provided(place, &it.entries) || is_provided(place, &it.implied_directories))
        };
        self.entries.extend(self.implied_directories.drain(..).filter(is_missing));
    }

    /// Makes the identity depend on another listing too.
    pub fn identify_with(&mut self, other: &Self) {
        self.identity =
            BlobId(Sha256::new().chain_update(self.identity.0).chain_update(other.identity.0).finalize().into());
    }
}

/// Collects the entries of a [`Listing`], in order.
#[derive(Default)]
pub(crate) struct ListingBuilder {
    listing: Listing,
    identity: Sha256,
}

impl ListingBuilder {
    pub(crate) fn add(&mut self, entry: Entry, blob: Option<BlobId>) {
        blob.inspect(|blob| self.identity.update(blob.0));
        if let EntryKind::Link { target } = &entry.kind {
            self.identity.update(target);
        }
        self.identity.update((entry.place.len() as u64).to_le_bytes());
        self.identity.update(&entry.place);
        self.identity.update((entry.mode & 0o111).to_le_bytes());
        self.listing.entries.push(entry);
    }

    /// Adds an entry that is not part of the identity.
    pub(crate) fn add_implied_directory(&mut self, directory: Entry) {
        self.listing.implied_directories.push(directory.clone());
        self.listing.entries.push(directory);
    }

    pub(crate) fn offer(&mut self, blob: BlobId, source: HashedFile) {
        self.listing.sources.push((blob, source));
    }

    pub(crate) fn finish(self) -> Listing {
        Listing { identity: BlobId(self.identity.finalize().into()), ..self.listing }
    }
}

/// Hashes a file, which must still be as it was listed.
pub(crate) fn hash_unchanged(path: &Path, stamp: Stamp) -> Result<BlobId, InputError> {
    let (blob, bytes) = digest(&open(path, Some(stamp))?).map_err(|error| InputError::unreadable(path, error))?;
    if bytes == stamp.bytes { Ok(blob) } else { Err(InputError::Changed(path.to_owned())) }
}

/// Returns what is at a path, without following it. A special file is an error.
pub fn content_at(path: &Path) -> io::Result<PlacedContent> {
    match path.symlink_metadata()?.file_type() {
        kind if kind.is_file() => hash_of(path).map(PlacedContent::File),
        kind if kind.is_dir() => Ok(PlacedContent::Folder),
        _ => Ok(symlink_content(bytes_of(&fs::read_link(path)?))),
    }
}

/// Returns the hash of a range of a file. This moves the file's position.
pub(crate) fn hash_range(mut file: &File, range: Range<u64>) -> io::Result<BlobId> {
    let wanted = range.end - range.start;
    file.seek(SeekFrom::Start(range.start))?;
    let (blob, bytes) = digest_of(file.take(wanted), wanted)?;
    if bytes == wanted { Ok(blob) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
}

/// Opens a file, which must still be as it was.
fn open(path: &Path, stamp: Option<Stamp>) -> Result<File, InputError> {
    let file = File::open(path).map_err(|error| InputError::unreadable(path, error))?;
    let data = file.metadata().map_err(|error| InputError::unreadable(path, error))?;
    if stamp.is_none_or(|stamp| Stamp::of(&data) == stamp) {
        Ok(file)
    } else {
        Err(InputError::Changed(path.to_owned()))
    }
}

impl HashedFile {
    /// Reads a piece of the content. This blocks. Fails if the file is gone, or isn't as it was.
    pub fn read(&self, blob: BlobId, offset: u64, bytes: u64) -> Result<Vec<u8>, InputError> {
        // In this order, because a version is stored before its file is replaced.
        let original = open(&self.path, self.stamp);
        let file = self.store.as_ref().and_then(|store| File::open(store.path(blob)).ok()).map_or(original, Ok)?;
        let is_within = offset.checked_add(bytes).is_some_and(|end| end <= self.bytes);
        let bytes = usize::try_from(bytes).ok().filter(|_| is_within).ok_or(InputError::PastEnd)?;
        let mut piece = vec![0; bytes];
        file.read_exact_at(&mut piece, self.offset + offset).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => InputError::Changed(self.path.to_path_buf()),
            _ => InputError::unreadable(&self.path, error),
        })?;
        Ok(piece)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::listing;
    use titan_spec::paths::Input;

    #[test]
    fn a_file_that_changed_is_noticed_and_never_sent_under_its_old_name() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a");
        std::fs::write(&path, b"one").unwrap();
        let locals = listing::list(folder.path(), &[Input::new(b"a", false).unwrap()]).unwrap();
        let listing =
            Contents::new(VersionStore::of_batch(folder.path()), false).describe(locals, false, &|_| false).unwrap();
        let (blob, source) = &listing.sources[0];
        assert_eq!(source.read(*blob, 1, 2).unwrap(), b"ne");
        assert!(source.read(*blob, 2, 2).is_err());
        std::fs::write(&path, b"other").unwrap();
        assert!(source.read(*blob, 0, 3).unwrap_err().to_string().ends_with("changed during the upload"));
    }
}
