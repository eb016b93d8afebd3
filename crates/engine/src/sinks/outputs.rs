//! The output files of kernels. Each is written to a temporary file next to its destination, and renamed when it is
//! committed.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::thread;

use titan_config::paths::resolve_path;
use titan_fs::output::is_special_file;
use titan_fs::temp_files::{TempFileRegistry, sibling_temp_path};
use titan_fs::{error_with_path, parent_dir};
use titan_manager::journal::CommittedContent;
use titan_platform::sync::lock;
use titan_project::commit::{ChangeSet, OutputDeclaration, StagedFile, follow_symlink};
use titan_project::files::contents::content_at;
use titan_proto::files::LocalPath;
use titan_proto::hash::BlobHasher;
use titan_spec::batch::job::OutputTarget;
use titan_store::incremental_sync::IncrementalSyncFile;

use crate::image_format::ImageFormat;
use crate::video::VideoEncoder;

/// Size of the write buffer of each output.
const BUFFER_BYTES: usize = 256 << 10;
/// Hashing less than this is not worth starting a thread.
const MIN_PARALLEL_HASH_BYTES: usize = 256 << 10;

/// The outputs of one kernel run. Clones share the same files.
#[derive(Clone)]
pub struct KernelOutputs {
    /// Where each output goes, keyed by the name of its command-line option.
    targets: BTreeMap<String, OutputTarget>,
    /// The directory that the targets' paths are relative to.
    base_dir: PathBuf,
    batch_id: String,
    temp_files: TempFileRegistry,
    pending: Arc<Mutex<Vec<PendingOutput>>>,
    /// The writer for an output that goes to stdout. `None` once it has been handed out.
    stdout: Arc<Mutex<Option<Box<dyn Write + Send>>>>,
}

/// An output file that has not been committed yet.
struct PendingOutput {
    temp_path: PathBuf,
    destination: PathBuf,
    /// The destination as the user specified it.
    display_path: PathBuf,
    /// The ffmpeg process that writes the file, if it is a video.
    encoder: Option<VideoEncoder>,
    /// Shared with the file's [`HashingFile`].
    hasher: Arc<Mutex<BlobHasher>>,
}

/// A file that is hashed while it is written, so that committing it does not have to read it again. After a
/// failed write, the hash is wrong and the file must be discarded.
struct HashingFile {
    file: IncrementalSyncFile,
    hasher: Arc<Mutex<BlobHasher>>,
}

impl Write for HashingFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let Self { file, hasher } = self;
        thread::scope(|scope| {
            // Hashing takes about as long as writing, and the output of all slots passes through this one thread.
            let hash = || lock(hasher).update(bytes);
            let is_hashed_in_parallel = bytes.len() >= MIN_PARALLEL_HASH_BYTES
                && thread::Builder::new().name("hash".to_owned()).spawn_scoped(scope, hash).is_ok();
            if !is_hashed_in_parallel {
                hash();
            }
            file.write_all(bytes).map(|()| bytes.len())
        })
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl KernelOutputs {
    pub(crate) fn new(
        targets: BTreeMap<String, OutputTarget>,
        base_dir: PathBuf,
        batch_id: String,
        temp_files: TempFileRegistry,
        stdout: Option<Box<dyn Write + Send>>,
    ) -> Self {
        Self { targets, base_dir, batch_id, temp_files, pending: Arc::default(), stdout: Arc::new(Mutex::new(stdout)) }
    }

    /// Finalizes the files, and returns the changes to commit.
    ///
    /// `prefix_len` is the length in bytes of the part of each local path that precedes the file's path in the task
    /// directory. See [`titan_manager::journal::CommittedFile`].
    pub(crate) fn finish(&self, prefix_len: u32) -> io::Result<ChangeSet> {
        let mut changes = ChangeSet::default();
        for PendingOutput { temp_path, destination, display_path, encoder, hasher } in
            std::mem::take(&mut *lock(&self.pending))
        {
            let content = match (encoder, ImageFormat::from_path(&display_path)) {
                (Some(encoder), _) => encoder.finish().and_then(|()| content_at(&temp_path)),
                (None, Some(format)) => format.convert(&temp_path).and_then(|()| content_at(&temp_path)),
                (None, None) => Ok(CommittedContent::File(lock(&hasher).clone().finish())),
            };
            let content = content.map_err(|error| error_with_path(&display_path, &error))?;
            let declaration = OutputDeclaration::ByName;
            changes.staged_files.push(StagedFile {
                temp_path,
                local_path: LocalPath::from_path(&display_path),
                destination,
                prefix_len,
                content,
                declaration,
            });
        }
        Ok(changes)
    }

    /// Returns the path of a committed file as the user has spelled its target.
    pub(crate) fn display_path(&self, path: &LocalPath) -> PathBuf {
        for target in self.targets.values().filter_map(OutputTarget::path) {
            if let Ok(rest) = path.as_path().strip_prefix(LocalPath::from_path(target)) {
                return if rest.is_empty() { target.to_owned() } else { target.join(rest) };
            }
        }
        path.as_path().to_owned()
    }

    /// Deletes the temporary files without committing them.
    pub(crate) fn discard(&self) {
        for pending_output in std::mem::take(&mut *lock(&self.pending)) {
            if let Some(encoder) = pending_output.encoder {
                encoder.kill();
            }
            let _ = fs::remove_file(&pending_output.temp_path);
            self.temp_files.unregister(&pending_output.temp_path);
        }
    }

    /// Creates the file for a video, and starts its encoder.
    fn create_video(&self, display_path: &Path) -> io::Result<Box<dyn Write + Send>> {
        drop(self.create_file(display_path)?);
        let mut pending = lock(&self.pending);
        let pending_output = pending.last_mut().expect("create_file has added an entry");
        let (encoder, frame_writer) = VideoEncoder::start(display_path, &pending_output.temp_path)
            .map_err(|error| error_with_path(display_path, &error))?;
        pending_output.encoder = Some(encoder);
        Ok(Box::new(BufWriter::with_capacity(BUFFER_BYTES, frame_writer)))
    }

    fn create_file(&self, display_path: &Path) -> io::Result<Box<dyn Write + Send>> {
        let destination = follow_symlink(&resolve_path(&self.base_dir, display_path));
        // The name includes the process ID, because two processes may download the same batch concurrently.
        let file_index = lock(&self.pending).len();
        let pid = std::process::id();
        let temp_path = sibling_temp_path(&destination, &self.batch_id, &format!("-{file_index}-{pid}"));
        let open_new = || OpenOptions::new().write(true).create_new(true).open(&temp_path);
        let file =
            self.temp_files.create(&temp_path, open_new).map_err(|error| error_with_path(display_path, &error))?;
        if let Ok(existing_metadata) = fs::metadata(&destination) {
            file.set_permissions(existing_metadata.permissions())
                .map_err(|error| error_with_path(display_path, &error))?;
        }
        let parent = parent_dir(&destination).to_owned();
        let hasher = Arc::default();
        lock(&self.pending).push(PendingOutput {
            temp_path,
            destination,
            display_path: display_path.to_owned(),
            encoder: None,
            hasher: Arc::clone(&hasher),
        });
        let initial_bytes = 0;
        let file = IncrementalSyncFile::new(file, parent, initial_bytes);
        Ok(Box::new(BufWriter::with_capacity(BUFFER_BYTES, HashingFile { file, hasher })))
    }
}

impl kernels::OutputFactory for KernelOutputs {
    fn create(&mut self, option_name: &str, file_name: Option<&str>) -> io::Result<Box<dyn Write + Send>> {
        let target = self
            .targets
            .get(option_name)
            .ok_or_else(|| io::Error::other(format!("output option --{option_name} is not set")))?;
        match (target, file_name) {
            (OutputTarget::Stdout, None) => {
                let stdout = lock(&self.stdout).take();
                let stdout = stdout.ok_or_else(|| {
                    io::Error::other(format!("the output for --{option_name} has already been written"))
                })?;
                Ok(Box::new(BufWriter::with_capacity(BUFFER_BYTES, stdout)))
            }
            (OutputTarget::File(path), None) if is_special_file(&resolve_path(&self.base_dir, path)) => {
                Ok(SpecialFile::buffered(&resolve_path(&self.base_dir, path)))
            }
            (OutputTarget::File(path), None) => self.create_file(path),
            (OutputTarget::Video(path), None) => self.create_video(path),
            (OutputTarget::Directory(dir), Some(name)) => {
                if dir.is_relative() {
                    titan_config::paths::check_project_exists(&self.base_dir)?;
                }
                fs::create_dir_all(resolve_path(&self.base_dir, dir)).map_err(|error| error_with_path(dir, &error))?;
                self.create_file(&dir.join(name))
            }
            _ => Err(io::Error::other(format!("--{option_name} does not support this type of output"))),
        }
    }
}

/// A device or a pipe. It is opened on the first write, because opening a pipe blocks until it has a reader.
struct SpecialFile {
    path: PathBuf,
    file: Option<File>,
}

impl SpecialFile {
    fn buffered(path: &Path) -> Box<dyn Write + Send> {
        Box::new(BufWriter::with_capacity(BUFFER_BYTES, Self { path: path.to_owned(), file: None }))
    }
}

impl Write for SpecialFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.file.is_none() {
            let result = OpenOptions::new().write(true).open(&self.path);
            self.file = Some(result.map_err(|error| error_with_path(&self.path, &error))?);
        }
        self.file.as_mut().map_or(Ok(0), |file| file.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn staged_hash_matches_file_with_and_without_conversion() {
        let temp_dir = tempfile::tempdir().unwrap();
        let temp_files = TempFileRegistry::new(temp_dir.path()).unwrap();
        let outputs = KernelOutputs::new(BTreeMap::new(), temp_dir.path().into(), "k3f9".into(), temp_files, None);
        for name in ["a.png", "a.jpg"] {
            let mut encoder = png::Encoder::new(outputs.create_file(Path::new(name)).unwrap(), 1, 1);
            encoder.set_color(png::ColorType::Rgb);
            encoder.write_header().unwrap().write_image_data(&[1, 2, 3]).unwrap();
        }
        let staged_files = outputs.finish(0).unwrap().staged_files;
        assert_ne!(staged_files[0].content, staged_files[1].content);
        assert!(staged_files.iter().all(|file| file.content == content_at(&file.temp_path).unwrap()));
    }
}
