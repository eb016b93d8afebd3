//! Contents that are kept on this host, each under its hash. Each is there as a whole or not at all. When there are too many
//! bytes, the least recently used contents go first, but none that is in use here or that another agent used a moment ago.
//! They are spread over 256 folders, since file systems get slow where one folder has a hundred thousand files.

use std::fs::{self, DirEntry, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::{Duration, SystemTime};

use sha2::{Digest, Sha256};
use titan_collections::SortedSet;
use titan_platform::machine;
use titan_platform::{Medium, executable};
use titan_proto::files::BlobId;

use crate::cache::{age, wall_clock};
use crate::own_folder;

/// Number of bytes read at once.
const READ_BYTES: usize = 256 << 10;
/// Time after a use in which another agent may be about to use a content.
const RECENT_SPAN: Duration = Duration::from_secs(600);
/// Time between two marks of a content that is used all the time: well within the time for which other agents leave it alone.
const MARK_SPAN: Duration = Duration::from_secs(60);
/// Age at which a half-written content belongs to nobody any more.
const ABANDONED_SPAN: Duration = Duration::from_secs(24 * 3_600);

/// Prefix of the folders of half-written contents.
const INCOMING: &str = ".incoming-";

/// The folder of contents.
#[derive(Debug)]
pub(super) struct Store {
    pub(super) folder: PathBuf,
    /// Folder for contents that this agent is still writing. It goes with the agent.
    incoming: PathBuf,
    max_bytes: u64,
    /// Size of all contents in bytes, as far as this agent knows. It is measured when the first one is added.
    bytes: Option<u64>,
    /// Size at which blobs are evicted next. It exceeds the limit while the blobs in use do.
    evicts_at_bytes: u64,
    /// Contents that this agent has found to be whole.
    verified: SortedSet<BlobId>,
}

/// Returns the folder for contents beside the agent's own file, if that file's folder is ours alone.
fn beside() -> Option<PathBuf> {
    let file = executable::path().ok()?;
    file.parent().filter(|folder| own_folder::is_ours(folder)).map(|folder| folder.join("blobs"))
}

/// Lists the folders where contents may lie, the best first: beside the agent's own file, where later batches find them, then
/// below the `scratch` folders, which go with the agent. Folders in memory come last.
pub(super) fn places(scratch: Vec<PathBuf>) -> Vec<PathBuf> {
    let is_memory = |folder: &PathBuf| folder.parent().map(titan_platform::fs::medium) == Some(Medium::Memory);
    let (memory, disks): (Vec<_>, Vec<_>) = scratch.into_iter().partition(is_memory);
    beside().into_iter().chain(disks.into_iter().chain(memory).map(|folder| folder.join("blobs"))).collect()
}

/// Makes the name of the agent's folder for half-written contents. It contains the host, since several hosts may share the store.
fn incoming_name(agent: u32) -> String {
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    format!("{INCOMING}{host}-{agent}")
}

/// Removes half-written contents of an agent that has ended. `agent` is its process ID.
pub(crate) fn clean_up(agent: u32) {
    if let Some(folder) = beside() {
        let _ = fs::remove_dir_all(folder.join(incoming_name(agent)));
    }
}

/// A content that is being written.
#[derive(Debug)]
pub(super) struct Incoming {
    id: BlobId,
    path: PathBuf,
    file: File,
    hash: Sha256,
    bytes: u64,
    is_kept: bool,
}

impl Store {
    /// Opens the store in that folder. The folder and its parent are made if they aren't there, and must be this user's alone.
    pub(super) fn open(folder: PathBuf, max_bytes: u64) -> io::Result<Self> {
        let incoming = folder.join(incoming_name(std::process::id()));
        let store =
            Self { folder, incoming, max_bytes, bytes: None, evicts_at_bytes: max_bytes, verified: SortedSet::new() };
        store.make_folders()?;
        let is_abandoned = |entry: &DirEntry| entry.metadata().is_ok_and(|data| age(&data) > ABANDONED_SPAN);
        // These folders belong to agents whose watchers have died too.
        for folder in fs::read_dir(&store.folder)?.flatten() {
            let is_incoming = folder.file_name().as_encoded_bytes().starts_with(INCOMING.as_bytes());
            if is_incoming && is_abandoned(&folder) {
                let files = fs::read_dir(folder.path()).into_iter().flatten().flatten();
                files.filter(is_abandoned).for_each(|file| drop(fs::remove_file(file.path())));
                let _ = fs::remove_dir(folder.path());
            }
        }
        Ok(store)
    }

    /// Makes the folder and its parent, unless they are there. People may delete them at any time.
    fn make_folders(&self) -> io::Result<()> {
        self.folder.parent().map_or(Ok(()), own_folder::make)?;
        own_folder::make(&self.folder)
    }

    /// Returns everything that lies in the folders of contents.
    fn entries(&self) -> io::Result<impl Iterator<Item = DirEntry> + use<>> {
        let folders = fs::read_dir(&self.folder)?.flatten();
        Ok(folders.flat_map(|folder| fs::read_dir(folder.path()).into_iter().flatten().flatten()))
    }

    /// Returns true if a content is there and whole, and marks it as used.
    pub(super) fn has(&mut self, id: BlobId, bytes: u64) -> bool {
        let path = path_of(&self.folder, id);
        let Ok(metadata) = fs::metadata(&path) else {
            // Somebody has deleted it.
            self.verified.remove(&id);
            return false;
        };
        let is_marked = metadata.mtime_nsec() == i64::from(verified_nanos());
        // A file system with coarse timestamps loses the mark.
        let is_known = is_marked || (metadata.mtime_nsec() == 0 && self.verified.contains(&id));
        let is_intact = || File::open(&path).and_then(|file| hash_of(&file)).is_ok_and(|hash| hash == id);
        if metadata.len() != bytes || !(is_known || is_intact()) {
            let _ = fs::remove_file(&path);
            return false;
        }
        if !is_marked || age(&metadata) >= MARK_SPAN {
            File::open(&path).iter().for_each(mark);
        }
        self.verified.insert(id);
        true
    }

    pub(super) fn begin(&self, id: BlobId) -> io::Result<Incoming> {
        let path = self.incoming.join(format!(".{id}"));
        let create = || OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path);
        if !own_folder::is_ours(&self.incoming) {
            self.make_folders()?;
            own_folder::make(&self.incoming)?;
        }
        let file = create().or_else(|error| fs::remove_file(&path).map_or(Err(error), |()| create()))?;
        Ok(Incoming { id, path, file, hash: Sha256::new(), bytes: 0, is_kept: false })
    }

    /// Adds a complete content to the store. False: the content doesn't match its hash.
    pub(super) fn finish(&mut self, mut incoming: Incoming, in_use: impl Fn(BlobId) -> bool) -> io::Result<bool> {
        if BlobId(incoming.hash.clone().finalize().into()) != incoming.id {
            return Ok(false);
        }
        let path = path_of(&self.folder, incoming.id);
        own_folder::make(path.parent().unwrap_or(&self.folder))?;
        mark(&incoming.file);
        fs::rename(&incoming.path, path)?;
        incoming.is_kept = true;
        self.verified.insert(incoming.id);
        self.bytes = self.bytes.map(|bytes| bytes + incoming.bytes);
        if self.bytes.is_none_or(|bytes| bytes > self.evicts_at_bytes) {
            let bytes = self.evict(in_use)?;
            self.bytes = Some(bytes);
            // Each eviction reads the whole directory, so one that frees too little is not repeated for every blob.
            self.evicts_at_bytes = self.max_bytes.max(bytes + self.max_bytes / 16);
        }
        Ok(true)
    }

    /// Removes blobs until the store is within its limit, and returns its size.
    fn evict(&mut self, in_use: impl Fn(BlobId) -> bool) -> io::Result<u64> {
        let mut found: Vec<(SystemTime, u64, BlobId)> = Vec::new();
        for entry in self.entries()? {
            if let (Some(id), Ok(data)) = (parse(entry.file_name().as_encoded_bytes()), entry.metadata()) {
                found.push((data.modified()?, data.len(), id));
            }
        }
        titan_collections::sort(&mut found);
        let mut total: u64 = found.iter().map(|(_, bytes, _)| bytes).sum();
        for (used, bytes, id) in found {
            if total <= self.max_bytes {
                break;
            }
            // Another machine's clock may have written that time: a time in the future counts as recent.
            let is_recent = wall_clock().duration_since(used).map_or(true, |age| age < RECENT_SPAN);
            let is_own = self.verified.contains(&id);
            if !in_use(id) && (is_own || !is_recent) && fs::remove_file(path_of(&self.folder, id)).is_ok() {
                self.verified.remove(&id);
                total -= bytes;
            }
        }
        Ok(total)
    }
}

impl Incoming {
    pub(super) fn write(&mut self, data: &[u8]) -> io::Result<()> {
        self.hash.update(data);
        self.bytes += data.len() as u64;
        self.file.write_all(data)
    }
}

impl Drop for Incoming {
    fn drop(&mut self) {
        if !self.is_kept {
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Finds the path of a content that lies in one of these folders.
pub(crate) fn find(folders: &[PathBuf], id: BlobId) -> PathBuf {
    let mut paths = folders.iter().map(|folder| path_of(folder, id));
    paths.clone().find(|path| path.exists()).or_else(|| paths.next()).unwrap_or_default()
}

/// Returns the path of a content in a store's folder.
pub fn path_of(folder: &Path, id: BlobId) -> PathBuf {
    let name = id.to_string();
    folder.join(&name[..2]).join(name)
}

fn parse(name: &[u8]) -> Option<BlobId> {
    let text = std::str::from_utf8(name).ok().filter(|text| text.len() == 64)?;
    let mut id = [0; 32];
    for (place, byte) in id.iter_mut().enumerate() {
        *byte = u8::from_str_radix(text.get(place * 2..place * 2 + 2)?, 16).ok()?;
    }
    Some(BlobId(id))
}

pub(super) fn hash_of(mut file: &File) -> io::Result<BlobId> {
    let mut hash = Sha256::new();
    let mut buffer = vec![0; READ_BYTES];
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(BlobId(hash.finalize().into())),
            length => hash.update(&buffer[..length]),
        }
    }
}

/// Returns the nanoseconds of the modification time that marks a blob as verified. Any write replaces them. They differ after a
/// reboot, because blobs are not synced.
fn verified_nanos() -> u32 {
    static NANOS: LazyLock<u32> = LazyLock::new(|| crc32fast::hash(machine::boot().as_bytes()) % 999_999_999 + 1);
    *NANOS
}

/// Marks a blob as verified and recently used.
fn mark(file: &File) {
    let seconds = wall_clock().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs().saturating_sub(1);
    let _ = file.set_modified(SystemTime::UNIX_EPOCH + Duration::new(seconds, verified_nanos()));
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a folder for contents, whose own folder is to be made.
    fn folder() -> (tempfile::TempDir, PathBuf) {
        let parent = tempfile::tempdir().unwrap();
        let folder = parent.path().join("agent/blobs");
        (parent, folder)
    }

    fn id_of(content: &[u8]) -> BlobId {
        BlobId(Sha256::digest(content).into())
    }

    fn put(store: &mut Store, content: &[u8]) -> BlobId {
        let mut incoming = store.begin(id_of(content)).unwrap();
        incoming.write(content).unwrap();
        assert!(store.finish(incoming, |_| false).unwrap());
        id_of(content)
    }

    #[test]
    fn what_is_not_what_its_name_says_is_never_kept() {
        let (_parent, folder) = folder();
        let mut store = Store::open(folder.clone(), 100).unwrap();
        let mut incoming = store.begin(id_of(b"right")).unwrap();
        incoming.write(b"wrong").unwrap();
        assert!(!store.finish(incoming, |_| false).unwrap());
        assert_eq!(store.entries().unwrap().count(), 0);
    }

    #[test]
    fn what_was_damaged_on_the_disk_is_noticed_by_the_next_agent() {
        let (_parent, folder) = folder();
        let id = put(&mut Store::open(folder.clone(), 100).unwrap(), b"content");
        let mut next = Store::open(folder.clone(), 100).unwrap();
        assert!(next.has(id, 7));
        fs::write(path_of(&folder, id), b"CONTENT").unwrap();
        let mut next = Store::open(folder.clone(), 100).unwrap();
        assert!(!next.has(id, 7));
        assert!(!path_of(&folder, id).exists());
    }

    #[test]
    fn what_somebody_has_deleted_is_fetched_again() {
        let (_parent, folder) = folder();
        let mut store = Store::open(folder.clone(), 100).unwrap();
        let id = put(&mut store, b"content");
        fs::remove_dir_all(folder.parent().unwrap()).unwrap();
        assert!(!store.has(id, 7));
        assert_eq!(put(&mut store, b"content"), id);
        assert!(store.has(id, 7));
    }

    #[test]
    fn the_least_recently_used_goes_first_and_never_one_in_use() {
        let (_parent, folder) = folder();
        let mut store = Store::open(folder.clone(), 25).unwrap();
        let first = put(&mut store, b"1234567890");
        let second = put(&mut store, b"0987654321");
        let at = |id, seconds| {
            let file = File::options().write(true).open(path_of(&folder, id)).unwrap();
            file.set_modified(wall_clock() - Duration::from_secs(seconds)).unwrap();
        };
        at(first, 2_000);
        at(second, 1_000);
        let mut incoming = store.begin(id_of(b"abcdefghij")).unwrap();
        incoming.write(b"abcdefghij").unwrap();
        assert!(store.finish(incoming, |id| id == first).unwrap());
        assert!(store.has(first, 10) && !store.has(second, 10) && store.has(id_of(b"abcdefghij"), 10));
    }
}
