//! Feeds a task's stdin when an input file is split into chunks, one per task.
//!
//! A chunk consists of one or more segments, each of which is a byte range of a file on this host.

use std::fs::File;
use std::io::{self, Seek, SeekFrom, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::sync::{Arc, OnceLock};
use std::thread;

use titan_blobs::store;
use titan_platform::errors::is_resource_shortage;
use titan_proto::files::{ContentSource, FileEntryKind};
use titan_proto::message::AttemptOutcome;

use super::spawn::CommandStartError;
use crate::files::StagedInputs;
use crate::files::materialize::FileRange;

const COPY_BUFFER_BYTES: usize = 128 << 10;
const PIPE_CAPACITY_BYTES: usize = 2 * COPY_BUFFER_BYTES;
/// Stack size of the writer thread.
const STACK_BYTES: usize = 64 << 10;

/// Handle to the thread that writes a chunk. The thread exits once the chunk is written or the task closes its stdin.
pub(super) struct ChunkWriter {
    /// Set before the pipe is closed, so any error is visible by the time the task reads EOF.
    error_message: Arc<OnceLock<String>>,
}

impl ChunkWriter {
    /// Starts writing the attempt's chunk, and returns the writer and the pipe to use as the task's stdin. Returns
    /// `None` if the attempt has no chunk.
    pub(super) fn start(inputs: &StagedInputs) -> Result<Option<(Self, File)>, CommandStartError> {
        if inputs.stdin_segments.is_empty() {
            return Ok(None);
        }
        let ranges = open_ranges(inputs).map_err(|error| {
            if is_resource_shortage(&error) {
                CommandStartError::ResourceShortage(error)
            } else {
                AttemptOutcome::inputs_changed(format_read_error(&error)).into()
            }
        })?;
        let (stdin, pipe_writer) = io::pipe().map_err(CommandStartError::ResourceShortage)?;
        titan_platform::fs::enlarge_pipe(pipe_writer.as_fd(), PIPE_CAPACITY_BYTES);
        let pipe_writer = File::from(OwnedFd::from(pipe_writer));
        let error_message = Arc::new(OnceLock::new());
        let writer = Self { error_message: Arc::clone(&error_message) };
        let write_chunk = move || match ranges.into_iter().try_for_each(|range| range.write_to(&pipe_writer)) {
            // A broken pipe is not an error, because a task may exit without reading all of its input.
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
                drop(error_message.set(format_read_error(&error)));
            }
            _ => {}
        };
        let builder = thread::Builder::new().name("stdin".to_owned()).stack_size(STACK_BYTES);
        builder.spawn(write_chunk).map_err(CommandStartError::ResourceShortage)?;
        Ok(Some((writer, OwnedFd::from(stdin).into())))
    }

    /// Returns an error message if the task received incomplete or modified input.
    pub(super) fn error_message(&self) -> Option<String> {
        self.error_message.get().cloned()
    }
}

/// Opens the file range of each nonempty segment of the chunk.
fn open_ranges(inputs: &StagedInputs) -> io::Result<Vec<FileRange>> {
    let mut ranges = Vec::new();
    for segment in &inputs.stdin_segments {
        let FileEntryKind::File { size_bytes: segment_bytes @ 1.., content } = &segment.kind else { continue };
        let (file, offset, trusted_mtime) = match content {
            ContentSource::Blob(blob) => (store::open_blob(&inputs.store_dirs, *blob)?, 0, None),
            ContentSource::LocalRange { path, offset } => {
                // An `mtime_ns` of 0 means that the modification time is not checked.
                (File::open(titan_fs::as_path(path))?, *offset, (segment.mtime_ns != 0).then(|| segment.modified()))
            }
            _ => return Err(io::Error::other("the file contents are missing")),
        };
        ranges.push(FileRange { file, offset, size_bytes: *segment_bytes, trusted_mtime });
    }
    Ok(ranges)
}

impl FileRange {
    /// Writes the range to `pipe`. Fails if `trusted_mtime` is set and the file's modification time differs from it.
    fn write_to(mut self, mut pipe: &File) -> io::Result<()> {
        // `copy_to_pipe` splices: the pipe references the file's pages instead of a copy, so a later write to the file
        // could still reach the task. To detect such a write, send the tail of the range through a buffer, and check
        // the modification time for each block. The tail is larger than the pipe, so the task has read all spliced
        // pages by the time of the last check. Without `trusted_mtime`, the tail is a single byte.
        let copied_tail_bytes = if self.trusted_mtime.is_some() { 2 * PIPE_CAPACITY_BYTES as u64 } else { 1 };
        self.file.seek(SeekFrom::Start(self.offset))?;
        let spliced_bytes = usize::try_from(self.size_bytes.saturating_sub(copied_tail_bytes)).unwrap_or(usize::MAX);
        titan_platform::fs::copy_to_pipe(&mut self.file, pipe, spliced_bytes)?;
        let sent_bytes = self.file.stream_position()? - self.offset;
        let mut buffer = vec![0; (self.size_bytes - sent_bytes).min(COPY_BUFFER_BYTES as u64) as usize];
        for position in (sent_bytes..self.size_bytes).step_by(COPY_BUFFER_BYTES) {
            let block = &mut buffer[..(self.size_bytes - position).min(COPY_BUFFER_BYTES as u64) as usize];
            let read_result = self.file.read_exact_at(block, self.offset.saturating_add(position));
            if self.trusted_mtime.is_some() && self.file.metadata()?.modified().ok() != self.trusted_mtime {
                return Err(io::Error::other("the file has changed since it was split into chunks"));
            }
            read_result.and_then(|()| pipe.write_all(block))?;
        }
        Ok(())
    }
}

fn format_read_error(error: &io::Error) -> String {
    format!("cannot read the task's chunk: {error}")
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStrExt;
    use std::path::Path;
    use std::time::SystemTime;

    use titan_proto::files::FileEntry;

    use super::*;

    const UNCHECKED_MTIME_NS: i64 = 0;
    const STALE_MTIME_NS: i64 = 1;

    /// Returns the data that a task would read from stdin, and the writer's error message. Each range is an offset and
    /// a length.
    fn read_chunk(path: &Path, ranges: &[(u64, u64)], mtime_ns: i64) -> (String, Option<String>) {
        let to_entry = |&(offset, size_bytes): &(u64, u64)| {
            let content = ContentSource::LocalRange { path: path.as_os_str().as_bytes().to_vec(), offset };
            FileEntry { path: Vec::new(), mode: 0, mtime_ns, kind: FileEntryKind::File { size_bytes, content } }
        };
        let inputs = StagedInputs { stdin_segments: ranges.iter().map(to_entry).collect(), ..StagedInputs::default() };
        let Ok(Some((writer, stdin))) = ChunkWriter::start(&inputs) else { panic!("no writer") };
        (io::read_to_string(stdin).unwrap(), writer.error_message())
    }

    #[test]
    fn detects_modification_of_data_buffered_in_pipe() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let file_size_bytes = 4 * PIPE_CAPACITY_BYTES;
        std::fs::write(&file, vec![b'a'; file_size_bytes]).unwrap();
        let modified = SystemTime::UNIX_EPOCH + std::time::Duration::from_secs(1);
        file.as_file().set_modified(modified).unwrap();
        let range = FileRange {
            file: file.reopen().unwrap(),
            offset: 0,
            size_bytes: file_size_bytes as u64,
            trusted_mtime: Some(modified),
        };
        let (mut stdin, pipe) = io::pipe().unwrap();
        let writer = thread::spawn(move || range.write_to(&OwnedFd::from(pipe).into()));
        io::Read::read_exact(&mut stdin, &mut [0]).unwrap();
        file.as_file().write_all_at(b"b", 1).unwrap();
        io::copy(&mut stdin, &mut io::sink()).unwrap();
        assert!(writer.join().unwrap().unwrap_err().to_string().contains("has changed"));
    }

    #[test]
    fn writes_ranges_in_order_and_reports_invalid_input() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "h\n1\n2\n").unwrap();
        assert_eq!(read_chunk(file.path(), &[(0, 2), (4, 2)], UNCHECKED_MTIME_NS), ("h\n2\n".to_owned(), None));
        assert!(
            read_chunk(file.path(), &[(4, 3)], UNCHECKED_MTIME_NS)
                .1
                .unwrap()
                .starts_with("cannot read the task's chunk")
        );
        assert!(
            read_chunk(file.path(), &[(0, 2)], STALE_MTIME_NS)
                .1
                .unwrap()
                .ends_with("has changed since it was split into chunks")
        );
    }
}
