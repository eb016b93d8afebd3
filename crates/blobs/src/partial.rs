//! The files of blobs that are still being written.

use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::PathBuf;

use titan_proto::files::BlobId;
use titan_proto::hash::BlobHasher;

const READ_BUFFER_BYTES: usize = 256 << 10;

/// A blob that is being written from front to back.
#[derive(Debug)]
pub struct PartialBlob {
    pub(crate) id: BlobId,
    pub temp_file: TempBlobFile,
    pub(crate) file: File,
    hasher: BlobHasher,
    written_bytes: u64,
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
        Ok(Self { id, temp_file, file, hasher: BlobHasher::default(), written_bytes: 0 })
    }

    /// Opens or creates a file that outlives an interrupted download, and positions it after its content. Returns
    /// `None` if another process is using the file, or if it is longer than the blob.
    pub(crate) fn resume(id: BlobId, path: PathBuf, size_bytes: u64) -> io::Result<Option<Self>> {
        let file = OpenOptions::new().read(true).append(true).create(true).mode(0o600).open(&path)?;
        if file.try_lock().is_err() {
            return Ok(None);
        }
        // The previous holder of the lock may have moved the file into the store.
        let metadata = file.metadata()?;
        if !fs::metadata(&path).is_ok_and(|current| current.ino() == metadata.ino()) {
            return Ok(None);
        }
        if metadata.len() > size_bytes {
            return fs::remove_file(&path).map(|()| None);
        }
        let mut hasher = BlobHasher::default();
        let mut written_bytes = 0;
        let mut reader = BufReader::with_capacity(READ_BUFFER_BYTES, &file);
        while let data @ [_, ..] = reader.fill_buf()? {
            let length = data.len();
            hasher.update(data);
            written_bytes += length as u64;
            reader.consume(length);
        }
        Ok(Some(Self { id, temp_file: TempBlobFile { path, deletes_on_drop: false }, file, hasher, written_bytes }))
    }

    pub fn write(&mut self, data: &[u8]) -> io::Result<()> {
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

    /// Deletes the file, so that no later download resumes from it.
    pub(crate) fn discard(mut self) {
        self.temp_file.deletes_on_drop = true;
    }
}

impl Drop for TempBlobFile {
    fn drop(&mut self) {
        if self.deletes_on_drop {
            // A file that remains is removed once it counts as abandoned.
            let _ = fs::remove_file(&self.path);
        }
    }
}
