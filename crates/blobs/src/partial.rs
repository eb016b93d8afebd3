//! The files of blobs that are still being written.
//!
//! A large blob's file is *resumable*: it outlives its download, and any process on the host may continue it. A process
//! appends only while it holds the file's lock, and only if the file is as long as the content that it has hashed.
//! Otherwise another process has taken the file over, and this one continues with a private copy of its part.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, BufRead, BufReader, Read, Seek, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use titan_fs::{parent_dir, private_dir};
use titan_proto::files::BlobId;
use titan_proto::hash::BlobHasher;

const READ_BUFFER_BYTES: usize = 256 << 10;

/// Name prefix of the directories that hold partial blobs.
const DIR_PREFIX: &str = ".incoming-";
/// Name prefix of a partial blob. Its hash follows.
pub(crate) const FILE_PREFIX: &str = ".";

/// Returns the name of the directory for this host's resumable blobs. Several hosts may share a store, and file locks
/// are reliable only within one of them.
pub(crate) fn host_dir_name() -> String {
    format!("{DIR_PREFIX}{}", rustix::system::uname().nodename().to_string_lossy())
}

/// Returns the name of a process's directory for its other partial blobs, and for its pins.
pub(crate) fn process_dir_name(pid: u32) -> String {
    format!("{}-{pid}", host_dir_name())
}

/// The owner of a directory of partial blobs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PartialDirOwner {
    ThisHost,
    LocalProcess,
    OtherHost,
}

impl PartialDirOwner {
    /// Returns `None` for any other directory of a store.
    pub(crate) fn of(dir: &Path) -> Option<Self> {
        let name = dir.file_name()?.to_str().filter(|name| name.starts_with(DIR_PREFIX))?;
        let is_pid = |suffix: &str| suffix.strip_prefix('-').is_some_and(|pid| pid.parse::<u32>().is_ok());
        Some(match name.strip_prefix(&host_dir_name()) {
            Some("") => Self::ThisHost,
            Some(suffix) if is_pid(suffix) => Self::LocalProcess,
            _ => Self::OtherHost,
        })
    }
}

/// A blob that is being written from front to back.
#[derive(Debug)]
pub struct PartialBlob {
    pub(crate) id: BlobId,
    pub temp_file: TempBlobFile,
    pub(crate) file: File,
    hasher: BlobHasher,
    written_bytes: u64,
    /// `None` if the file is private to this download.
    sharing: Option<FileSharing>,
}

#[derive(Debug)]
struct FileSharing {
    is_locked: bool,
    /// Where the download continues if another process takes the file over.
    private_path: PathBuf,
}

/// The file of a blob that is not in the store.
#[derive(Debug)]
pub struct TempBlobFile {
    pub path: PathBuf,
    pub(crate) deletes_on_drop: bool,
}

impl PartialBlob {
    /// Creates an empty file, which is deleted unless it is committed.
    pub(crate) fn create(id: BlobId, path: PathBuf) -> io::Result<Self> {
        let create = || OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path);
        // If an earlier download left a file behind, remove it and retry.
        let file = create().or_else(|error| fs::remove_file(&path).map_or(Err(error), |()| create()))?;
        let temp_file = TempBlobFile { path, deletes_on_drop: true };
        Ok(Self { id, temp_file, file, hasher: BlobHasher::default(), written_bytes: 0, sharing: None })
    }

    /// Opens or creates a resumable file, and positions it after its content. Returns `None` if it is longer than the
    /// blob.
    pub(crate) fn resume(
        id: BlobId,
        path: PathBuf,
        private_path: PathBuf,
        size_bytes: u64,
    ) -> io::Result<Option<Self>> {
        let file = OpenOptions::new().read(true).append(true).create(true).mode(0o600).open(&path)?;
        let mut hasher = BlobHasher::default();
        let mut written_bytes = 0;
        let mut reader = BufReader::with_capacity(READ_BUFFER_BYTES, &file);
        while let data @ [_, ..] = reader.fill_buf()? {
            let length = data.len();
            hasher.update(data);
            written_bytes += length as u64;
            reader.consume(length);
        }
        if written_bytes > size_bytes {
            return fs::remove_file(&path).map(|()| None);
        }
        let temp_file = TempBlobFile { path, deletes_on_drop: false };
        let sharing = Some(FileSharing { is_locked: false, private_path });
        Ok(Some(Self { id, temp_file, file, hasher, written_bytes, sharing }))
    }

    /// Ensures that no other process changes or renames the file.
    pub(crate) fn acquire(&mut self) -> io::Result<()> {
        let Some(sharing) = self.sharing.as_mut().filter(|sharing| !sharing.is_locked) else { return Ok(()) };
        if self.file.try_lock().is_ok() {
            let metadata = self.file.metadata()?;
            // Another process may have moved the file into the store, or deleted it.
            let is_in_place = fs::metadata(&self.temp_file.path).is_ok_and(|current| current.ino() == metadata.ino());
            if is_in_place && metadata.len() == self.written_bytes {
                sharing.is_locked = true;
                return Ok(());
            }
            self.file.unlock()?;
        }
        private_dir::ensure(parent_dir(&sharing.private_path))?;
        let mut copy = Self::create(self.id, sharing.private_path.clone())?;
        self.file.rewind()?;
        if io::copy(&mut (&self.file).take(self.written_bytes), &mut copy.file)? != self.written_bytes {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        (self.temp_file, self.file, self.sharing) = (copy.temp_file, copy.file, None);
        Ok(())
    }

    /// Lets another process take the file over, because no data is arriving.
    pub(crate) fn release(&mut self) {
        if let Some(sharing) = self.sharing.as_mut().filter(|sharing| sharing.is_locked) {
            sharing.is_locked = self.file.unlock().is_err();
        }
    }

    pub fn write(&mut self, data: &[u8]) -> io::Result<()> {
        self.acquire()?;
        if !self.id.is_single_use() {
            self.hasher.update(data);
        }
        self.written_bytes += data.len() as u64;
        self.file.write_all(data)
    }

    pub(crate) fn written_bytes(&self) -> u64 {
        self.written_bytes
    }

    pub(crate) fn matches_hash(&self) -> bool {
        self.hasher.clone().finish() == self.id
    }

    /// Deletes the file, so that no later download resumes from it. Leaves a file that another process is writing.
    pub(crate) fn discard(mut self) {
        self.temp_file.deletes_on_drop = self.sharing.is_none() || !is_locked_by_other(&self.file);
    }
}

/// Returns true if another handle holds a lock on the file. Otherwise, locks it.
pub(crate) fn is_locked_by_other(file: &File) -> bool {
    matches!(file.try_lock(), Err(TryLockError::WouldBlock))
}

impl Drop for TempBlobFile {
    fn drop(&mut self) {
        if self.deletes_on_drop {
            // A file that remains is removed once it counts as abandoned.
            let _ = fs::remove_file(&self.path);
        }
    }
}
