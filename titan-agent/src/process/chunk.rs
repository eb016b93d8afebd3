//! Writes a task's chunk of a split file to its stdin.

use std::fs::File;
use std::io::{self, Seek, SeekFrom, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::sync::{Arc, OnceLock};
use std::thread;

use titan_proto::files::{Content, EntryKind};
use titan_proto::message::Outcome;

use super::start::Unspawned;
use crate::files::place::{self, FileRange};
use crate::files::{Staged, blobs};
use crate::room;

const COPY_BYTES: usize = 128 << 10;
const PIPE_BYTES: usize = 2 * COPY_BYTES;
const STACK_BYTES: usize = 64 << 10;

/// The thread that writes a chunk. It exits when the chunk is written or the task has closed its stdin.
pub(super) struct ChunkWriter {
    /// Set before the pipe is closed, so it is known once the task has seen the end of its input.
    problem: Arc<OnceLock<String>>,
}

impl ChunkWriter {
    /// Starts writing the attempt's chunk, if it has one. Also returns the task's stdin.
    pub(super) fn start(staged: &Staged) -> Result<Option<(Self, File)>, Unspawned> {
        if staged.chunk.is_empty() {
            return Ok(None);
        }
        let pieces = open(staged).map_err(|error| match room::is_short(&error) {
            true => Unspawned::NoRoom(error),
            false => Outcome::inputs_moved(unreadable(&error)).into(),
        })?;
        let (stdin, pipe) = io::pipe().map_err(Unspawned::NoRoom)?;
        titan_platform::fs::enlarge_pipe(pipe.as_fd(), PIPE_BYTES);
        let pipe = File::from(OwnedFd::from(pipe));
        let problem = Arc::new(OnceLock::new());
        let writer = Self { problem: Arc::clone(&problem) };
        let write = move || match pieces.into_iter().try_for_each(|piece| piece.write_to(&pipe)) {
            // A task need not read all of its input.
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => drop(problem.set(unreadable(&error))),
            _ => {}
        };
        let thread = thread::Builder::new().name("stdin".to_owned()).stack_size(STACK_BYTES);
        thread.spawn(write).map_err(Unspawned::NoRoom)?;
        Ok(Some((writer, OwnedFd::from(stdin).into())))
    }

    /// Returns why the task got incomplete or wrong input, if it did.
    pub(super) fn problem(&self) -> Option<String> {
        self.problem.get().cloned()
    }
}

fn open(staged: &Staged) -> io::Result<Vec<FileRange>> {
    let mut pieces = Vec::new();
    for entry in &staged.chunk {
        let EntryKind::File { bytes: bytes @ 1.., content } = &entry.kind else { continue };
        let (path, offset, modified) = match content {
            Content::Blob(blob) => (blobs::find(&staged.stores, *blob), 0, None),
            Content::LocalRange { path, offset } => {
                (place::path(path).to_owned(), *offset, (entry.mtime_ns != 0).then(|| entry.modified()))
            }
            _ => return Err(io::Error::other("the file contents are missing")),
        };
        pieces.push(FileRange { file: File::open(path)?, offset, bytes: *bytes, modified });
    }
    Ok(pieces)
}

impl FileRange {
    /// Fails if the file does not keep its modification time.
    fn write_to(mut self, mut pipe: &File) -> io::Result<()> {
        // The pipe refers to the file's pages instead of copying them, so a change could still reach the task. The end is
        // therefore copied: by the last check of the file, the task has read all shared pages.
        let copied_bytes = if self.modified.is_some() { 2 * PIPE_BYTES as u64 } else { 1 };
        self.file.seek(SeekFrom::Start(self.offset))?;
        let shared_bytes = usize::try_from(self.bytes.saturating_sub(copied_bytes)).unwrap_or(usize::MAX);
        titan_platform::fs::copy_to_pipe(&mut self.file, pipe, shared_bytes)?;
        let sent = self.file.stream_position()? - self.offset;
        let mut buffer = vec![0; (self.bytes - sent).min(COPY_BYTES as u64) as usize];
        for done in (sent..self.bytes).step_by(COPY_BYTES) {
            let part = &mut buffer[..(self.bytes - done).min(COPY_BYTES as u64) as usize];
            let read = self.file.read_exact_at(part, self.offset.saturating_add(done));
            if self.modified.is_some() && self.file.metadata()?.modified().ok() != self.modified {
                return Err(io::Error::other("the file has changed since it was split into chunks"));
            }
            read.and_then(|()| pipe.write_all(part))?;
        }
        Ok(())
    }
}

fn unreadable(error: &io::Error) -> String {
    format!("cannot read the task's chunk: {error}")
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStrExt;
    use std::path::Path;
    use std::time::SystemTime;

    use titan_proto::files::Entry;

    use super::*;

    /// Returns what a task reads, and the writer's problem.
    fn read(path: &Path, ranges: &[(u64, u64)], mtime_ns: i64) -> (String, Option<String>) {
        let entry = |&(offset, bytes): &(u64, u64)| {
            let content = Content::LocalRange { path: path.as_os_str().as_bytes().to_vec(), offset };
            Entry { place: Vec::new(), mode: 0, mtime_ns, kind: EntryKind::File { bytes, content } }
        };
        let staged = Staged { chunk: ranges.iter().map(entry).collect(), ..Staged::default() };
        let Ok(Some((writer, stdin))) = ChunkWriter::start(&staged) else { panic!("no writer") };
        (io::read_to_string(stdin).unwrap(), writer.problem())
    }

    #[test]
    fn a_change_to_data_that_waits_in_the_pipe_is_noticed() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let bytes = 4 * PIPE_BYTES;
        std::fs::write(&file, vec![b'a'; bytes]).unwrap();
        let modified = SystemTime::UNIX_EPOCH + std::time::Duration::from_secs(1);
        file.as_file().set_modified(modified).unwrap();
        let piece =
            FileRange { file: file.reopen().unwrap(), offset: 0, bytes: bytes as u64, modified: Some(modified) };
        let (mut stdin, pipe) = io::pipe().unwrap();
        let writer = thread::spawn(move || piece.write_to(&OwnedFd::from(pipe).into()));
        io::Read::read_exact(&mut stdin, &mut [0]).unwrap();
        file.as_file().write_all_at(b"b", 1).unwrap();
        io::copy(&mut stdin, &mut io::sink()).unwrap();
        assert!(writer.join().unwrap().unwrap_err().to_string().contains("has changed"));
    }

    #[test]
    fn a_task_gets_its_ranges_in_order_or_is_known_to_have_wrong_input() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "h\n1\n2\n").unwrap();
        assert_eq!(read(file.path(), &[(0, 2), (4, 2)], 0), ("h\n2\n".to_owned(), None));
        assert!(read(file.path(), &[(4, 3)], 0).1.unwrap().starts_with("cannot read the task's chunk"));
        assert!(read(file.path(), &[(0, 2)], 1).1.unwrap().ends_with("has changed since it was split into chunks"));
    }
}
