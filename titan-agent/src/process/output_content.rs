//! Gets the content of an output file to the manager, and reads it only once.
//!
//! A remote agent sends the content in the attempt's stream, and may add the file to its cache. An agent on the manager's
//! machine puts a large file into the manager's spool instead, as a [`ContentFile`].

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::thread;

use titan_blobs::archive::{self, RecordSink};
use titan_fs::{as_path, create_private_file, private_dir};
use titan_platform::fs::{copy, has_writer, start_writeback};
use titan_proto::capture::{CONTENT_RECORD_BYTES, CaptureChannel, ContentFile, encode_header};
use titan_proto::files::BlobId;
use titan_proto::hash::BlobHasher;
use titan_proto::id::AttemptId;
use titan_proto::message::ManagerDirs;

use super::host_context::HostContext;

/// A result with only smaller files shares a file in the spool with other results, which is cheaper.
const MIN_CONTENT_FILE_BYTES: u64 = 16 << 10;
/// A larger file is written to disk while it is hashed. Hashing is also interrupted this often, to report progress.
const STEP_BYTES: u64 = 8 << 20;

/// An output file whose entry has been sent.
pub(super) struct OpenOutput<'a> {
    pub(super) task_dir: &'a Path,
    pub(super) rel_path: &'a [u8],
    pub(super) file: File,
    pub(super) size_bytes: u64,
    /// Whether the task has written the file, and it leaves the task directory after the task.
    pub(super) is_leaving: bool,
}

impl OpenOutput<'_> {
    /// Returns true if nothing else can change the file, so that a link to it is as good as a copy.
    fn is_movable(&self) -> bool {
        let has_one_link = self.file.metadata().is_ok_and(|metadata| metadata.nlink() == 1);
        self.is_leaving && has_one_link && !has_writer(&self.task_dir.join(as_path(self.rel_path)))
    }
}

/// Sends the contents of one attempt's output files.
pub(super) struct ContentSender<'a> {
    host: &'a HostContext,
    attempt: AttemptId,
    caches_outputs: bool,
    /// Called while a large file is hashed. Returns false if the attempt was stopped.
    on_progress: &'a dyn Fn() -> bool,
    file_count: u32,
    /// The paths that the manager's spool has a link to.
    pub(super) linked_paths: BTreeSet<Vec<u8>>,
}

impl<'a> ContentSender<'a> {
    pub(super) fn new(
        host: &'a HostContext,
        attempt: AttemptId,
        caches_outputs: bool,
        on_progress: &'a dyn Fn() -> bool,
    ) -> Self {
        Self { host, attempt, caches_outputs, on_progress, file_count: 0, linked_paths: BTreeSet::new() }
    }

    pub(super) fn send(&mut self, output: &mut OpenOutput<'_>, sink: RecordSink<'_>) -> io::Result<()> {
        if let Some(dirs) = &self.host.manager_dirs
            && output.size_bytes >= MIN_CONTENT_FILE_BYTES
        {
            match self.create_content_file(output, dirs) {
                Ok(file) => return sink(CaptureChannel::ContentFile, &file.encode()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => return Err(error),
                // If the spool is unwritable, the manager finds that too, and stops the batch so that it can be resumed.
                Err(_) => {}
            }
        }
        if !self.caches_outputs {
            return archive::pack_content(&output.file, output.size_bytes, sink);
        }
        let mut hasher = BlobHasher::default();
        archive::pack_content(&output.file, output.size_bytes, &mut |channel, bytes| {
            hasher.update(bytes);
            sink(channel, bytes)
        })?;
        let path = output.task_dir.join(as_path(output.rel_path));
        // If this fails, the manager uploads the file like any other input.
        let _ = if output.is_movable() {
            self.host.output_cache.insert_link(&path, hasher.finish())
        } else {
            self.host.output_cache.insert_copy(&path)
        };
        Ok(())
    }

    fn create_content_file(&mut self, output: &mut OpenOutput<'_>, dirs: &ManagerDirs) -> io::Result<ContentFile> {
        let spool = as_path(&dirs.spool);
        let dir = spool.join(ContentFile::dir_name(self.attempt));
        if self.file_count == 0 {
            private_dir::ensure(&dir)?;
        }
        let number = self.file_count;
        self.file_count += 1;
        let temp_path = dir.join(format!("{number}-incomplete"));
        let source_path = output.task_dir.join(as_path(output.rel_path));
        let is_linked = output.is_movable() && fs::hard_link(source_path, &temp_path).is_ok();
        let mut finish = || {
            if !is_linked {
                copy(&mut output.file, &mut create_private_file(&temp_path)?)?;
            }
            let (blob, records_crc) = self.hash(&File::open(&temp_path)?, output.size_bytes, as_path(&dirs.project))?;
            let file = ContentFile { attempt: self.attempt, number, blob, size_bytes: output.size_bytes, records_crc };
            fs::rename(&temp_path, spool.join(file.path_in_spool())).map(|()| file)
        };
        let file = finish().inspect_err(|_| titan_fs::cache::force_remove(&temp_path))?;
        if is_linked {
            self.linked_paths.insert(output.rel_path.to_vec());
        }
        Ok(file)
    }

    /// Returns the hash of a content file, and the CRC-32 of the records that would carry it.
    fn hash(&self, file: &File, size_bytes: u64, project: &Path) -> io::Result<(BlobId, u32)> {
        let metadata = file.metadata()?;
        if metadata.len() != size_bytes {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let (mut hasher, mut crc, mut hashed_bytes) = (BlobHasher::default(), crc32fast::Hasher::new(), 0);
        thread::scope(|scope| {
            // The commit will sync this very file, unless it has to copy it to another file system.
            if size_bytes > STEP_BYTES && project.metadata().is_ok_and(|project| project.dev() == metadata.dev()) {
                // Without the thread, the commit takes longer.
                let _ = thread::Builder::new().spawn_scoped(scope, || start_writeback(file));
            }
            archive::pack_content(file, size_bytes, &mut |channel, bytes| {
                hasher.update(bytes);
                crc.update(&encode_header(channel, bytes.len() as u32));
                crc.update(bytes);
                hashed_bytes += CONTENT_RECORD_BYTES as u64;
                let is_stopped = hashed_bytes.is_multiple_of(STEP_BYTES) && !(self.on_progress)();
                if is_stopped { Err(io::ErrorKind::Interrupted.into()) } else { Ok(()) }
            })
        })?;
        Ok((hasher.finish(), crc.finalize()))
    }
}
