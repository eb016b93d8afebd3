//! Saves piped input to disk as it arrives, whether or not tasks can start yet. An interrupted batch can therefore
//! always be resumed, and then reads the saved input like any other file of values.
//!
//! EOF does not prove that the input is complete, because Ctrl-C also kills the program that writes to the pipe. The
//! input is therefore saved as `input.part`, and renamed to `input` only once it is known to be complete.
//!
//! The data of a *split pipe* is divided into chunks, each of which becomes one task's stdin. It is saved the same way,
//! but as a sparse file: `retention` frees the chunks that have been processed.

mod retention;

use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use titan_config::text::{pluralize, printable, truncate_chars};
use titan_config::values::records::SkipRead;
use titan_config::values::split::InputChunk;
use titan_faults::inject_in_thread;
use titan_fs::error_with_path;
use titan_platform::sync::lock;

use crate::disk_share::DiskShare;
use crate::shutdown;
use retention::ChunkRetention;
pub use retention::overlaps_hole;

/// File in the batch directory that holds the input read so far.
const PARTIAL_INPUT_FILE: &str = "input.part";
/// The name of the same file once the input is complete.
const COMPLETE_INPUT_FILE: &str = "input";
/// File in the batch directory from which tasks get their stdin.
///
/// For a split pipe, this file holds the data. Agents open it by path, so it cannot be renamed. The two files above are
/// then empty, and only their names show whether the input is complete.
pub const STDIN_FILE: &str = "stdin";
/// Maximum amount of input that is saved but not yet turned into tasks: enough for about a million file names. At this
/// limit, reading stops and the pipe's writer blocks.
const MAX_READ_AHEAD_BYTES: u64 = 64 << 20;
const READ_BUFFER_BYTES: usize = 256 << 10;
/// How long to wait after EOF for a signal that would show that the writer was killed.
const SIGNAL_GRACE_PERIOD: Duration = Duration::from_millis(250);
/// Maximum length of an input line that is quoted in a message.
const MAX_PREVIEW_CHARS: usize = 80;

/// A pipe and the input saved from it. Clones share the same state.
#[derive(Debug, Clone)]
pub struct SavedPipe(Arc<SavedPipeInner>);

#[derive(Debug)]
struct SavedPipeInner {
    /// The pipe's display name.
    name: String,
    framing: PipeFraming,
    state: Mutex<PipeState>,
    state_changed: Condvar,
    /// Set once an [`IncompleteInputNotice`] has been created. The notice states how much input was saved, so nothing
    /// may be appended afterward. The lock is held during each append.
    is_sealed: Mutex<bool>,
    retention: Mutex<ChunkRetention>,
}

/// How the data in a pipe is delimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PipeFraming {
    /// Values that each end with `terminator`.
    Lines { terminator: u8 },
    /// The data of a split pipe. If it ends with `final_byte`, its last record is known to be complete.
    Chunks { final_byte: Option<u8> },
}

impl PipeFraming {
    /// Returns `true` if input that ends with `last_byte` ends with a complete line or record.
    fn is_complete_after(self, last_byte: u8) -> bool {
        self == Self::Lines { terminator: last_byte } || self == Self::Chunks { final_byte: Some(last_byte) }
    }

    /// Opens the file that holds the data. `input_file_name` is [`PARTIAL_INPUT_FILE`] or [`COMPLETE_INPUT_FILE`]. That
    /// file is created if it is missing, even for a split pipe, whose data is in [`STDIN_FILE`].
    fn open_data_file(self, batch_dir: &Path, input_file_name: &str) -> io::Result<File> {
        let file = open_for_append(&batch_dir.join(input_file_name))?;
        if matches!(self, Self::Chunks { .. }) { open_for_append(&batch_dir.join(STDIN_FILE)) } else { Ok(file) }
    }
}

#[derive(Debug, Default)]
struct PipeState {
    /// The pipe, until the copy thread takes it over.
    source: Option<File>,
    /// Input that was read before the batch directory existed.
    early_bytes: Vec<u8>,
    /// Whether the input is discarded instead of saved.
    is_dry_run: bool,
    /// The file that the input is saved to, once the batch directory exists.
    backing_file: Option<PipeBackingFile>,
    /// Number of bytes read from the pipe.
    received_bytes: u64,
    /// Number of received bytes that have been turned into tasks.
    consumed_bytes: u64,
    end_reason: Option<InputEndReason>,
}

#[derive(Debug, Clone)]
struct PipeBackingFile {
    batch_dir: PathBuf,
    file: Arc<File>,
}

/// The reason why no more input will arrive.
#[derive(Debug, Clone)]
enum InputEndReason {
    Eof,
    /// A previous process saved only part of the input, and the rest is no longer available.
    Truncated,
    Failed(Arc<io::Error>),
}

/// A warning that the saved input may be incomplete.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IncompleteInputNotice {
    pub message: String,
    /// The commands with which to resume the batch.
    pub hint: String,
}

/// Reads a [`SavedPipe`] from the start, blocking until input is available.
pub struct SavedPipeReader {
    pipe: SavedPipe,
    offset: u64,
}

impl SavedPipe {
    /// Wraps a pipe. Readers read from it directly until [`Self::save_to`] provides a directory.
    pub fn new(name: &str, framing: PipeFraming, source: File) -> Self {
        Self::with_state(name, framing, PipeState { source: Some(source), ..PipeState::default() })
    }

    /// Reopens the input that a previous process saved in the batch directory. `more_input` is appended to it.
    pub(crate) fn reopen(
        name: &str,
        framing: PipeFraming,
        batch_dir: &Path,
        more_input: Option<File>,
    ) -> io::Result<Self> {
        let is_complete = batch_dir.join(COMPLETE_INPUT_FILE).exists();
        let file =
            framing.open_data_file(batch_dir, if is_complete { COMPLETE_INPUT_FILE } else { PARTIAL_INPUT_FILE })?;
        if let (PipeFraming::Lines { terminator }, false) = (framing, is_complete) {
            // Drop an unterminated last line, because the writer may have been killed in the middle of it.
            file.set_len(find_last_line(&file, terminator)?.end_offset)?;
        }
        let received_bytes = file.metadata()?.len();
        let end_reason = match more_input {
            None if is_complete => Some(InputEndReason::Eof),
            None => Some(InputEndReason::Truncated),
            Some(_) => None,
        };
        let backing_file = PipeBackingFile { batch_dir: batch_dir.to_owned(), file: Arc::new(file) };
        let pipe = Self::with_state(
            name,
            framing,
            PipeState { backing_file: Some(backing_file.clone()), received_bytes, end_reason, ..PipeState::default() },
        );
        more_input.map_or(Ok(()), |more_input| pipe.spawn_copy_thread(backing_file, more_input))?;
        Ok(pipe)
    }

    /// Returns `true` if the batch directory has saved input that may be incomplete.
    pub fn is_incomplete(batch_dir: &Path) -> bool {
        batch_dir.join(PARTIAL_INPUT_FILE).exists()
    }

    /// Returns `true` if the batch directory has any saved input.
    pub fn exists(batch_dir: &Path) -> bool {
        Self::is_incomplete(batch_dir) || batch_dir.join(COMPLETE_INPUT_FILE).exists()
    }

    /// Deletes the saved input of a batch that no longer needs it.
    pub(crate) fn remove(batch_dir: &Path) {
        for name in [PARTIAL_INPUT_FILE, COMPLETE_INPUT_FILE] {
            let _ = fs::remove_file(batch_dir.join(name));
        }
    }

    fn with_state(name: &str, framing: PipeFraming, state: PipeState) -> Self {
        Self(Arc::new(SavedPipeInner {
            name: name.to_owned(),
            framing,
            state: Mutex::new(state),
            state_changed: Condvar::new(),
            is_sealed: Mutex::new(false),
            retention: Mutex::default(),
        }))
    }

    /// Stops buffering the input in memory, because no batch will be created for it.
    pub fn set_dry_run(&self) {
        self.lock().is_dry_run = true;
    }

    /// Retains a new chunk's data on disk until [`Self::release_chunk`] is called for it.
    pub(crate) fn retain_chunk(&self, chunk: &InputChunk) {
        if !self.lock().is_dry_run {
            lock(&self.0.retention).add(chunk);
        }
    }

    /// Retains the chunks whose tasks have not completed according to the journal. `last_chunk` is the last chunk in
    /// the journal.
    pub fn restore_chunks(&self, last_chunk: Option<&InputChunk>, unfinished_chunks: impl Iterator<Item = InputChunk>) {
        *lock(&self.0.retention) = ChunkRetention::restore(last_chunk, unfinished_chunks);
    }

    /// Frees the disk space of a chunk whose task has finished. Chunks of failed tasks are kept for a retry, up to a
    /// limit.
    pub fn release_chunk(&self, chunk: &InputChunk, has_failed: bool) {
        let freeable_range = lock(&self.0.retention).finish_chunk(&chunk.body, has_failed);
        let backing_file = self.lock().backing_file.clone();
        if !freeable_range.is_empty()
            && let Some(backing_file) = backing_file
        {
            // If the file system does not support holes, the space is freed when the batch finishes.
            let _ = titan_platform::fs::punch_hole(
                &backing_file.file,
                freeable_range.start,
                freeable_range.end - freeable_range.start,
            );
        }
    }

    pub fn reader(&self) -> SavedPipeReader {
        SavedPipeReader { pipe: self.clone(), offset: 0 }
    }

    /// Saves the input read so far to the batch directory, and starts copying the rest in the background.
    pub(crate) fn save_to(&self, batch_dir: &Path) -> io::Result<()> {
        let mut state = self.lock();
        let Some(source) = state.source.take() else { return Ok(()) };
        let file = self.0.framing.open_data_file(batch_dir, PARTIAL_INPUT_FILE)?;
        (&file).write_all(&std::mem::take(&mut state.early_bytes))?;
        let backing_file = PipeBackingFile { batch_dir: batch_dir.to_owned(), file: Arc::new(file) };
        state.backing_file = Some(backing_file.clone());
        match state.end_reason {
            None => self.spawn_copy_thread(backing_file, source),
            Some(_) => {
                // The pipe has already reached EOF. The input is complete, because a signal that killed the writer back
                // then would have stopped this process too.
                drop(state);
                self.mark_complete();
                Ok(())
            }
        }
    }

    fn spawn_copy_thread(&self, backing_file: PipeBackingFile, source: File) -> io::Result<()> {
        let pipe = self.clone();
        let run = move || pipe.copy_to_file(&backing_file, source);
        thread::Builder::new().name("intake".to_owned()).spawn(run).map(drop)
    }

    /// Copies the pipe to the backing file until EOF or an error. Runs on its own thread.
    fn copy_to_file(&self, backing_file: &PipeBackingFile, mut source: File) {
        let mut buffer = vec![0; READ_BUFFER_BYTES];
        let mut last_byte = None;
        titan_platform::fs::enlarge_pipe(source.as_fd(), READ_BUFFER_BYTES);
        // Values are never freed, so reading fewer of them ahead would save no space.
        let max_read_ahead_bytes = if self.is_split() {
            DiskShare::measure(&backing_file.batch_dir).cap(MAX_READ_AHEAD_BYTES).max(READ_BUFFER_BYTES as u64)
        } else {
            MAX_READ_AHEAD_BYTES
        };
        let end_reason = loop {
            inject_in_thread();
            let mut state = self.lock();
            while state.received_bytes.saturating_sub(state.consumed_bytes) >= max_read_ahead_bytes {
                state = self.wait_for_change(state);
            }
            drop(state);
            let copy_result = match source.read(&mut buffer) {
                Ok(0) => break InputEndReason::Eof,
                Ok(length) => match lock(&self.0.is_sealed) {
                    is_sealed if *is_sealed => return,
                    _guard => (&*backing_file.file).write_all(&buffer[..length]).map(|()| length),
                },
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => Err(error),
            };
            match copy_result {
                Ok(length) => {
                    last_byte = Some(buffer[length - 1]);
                    self.lock().received_bytes += length as u64;
                    self.0.state_changed.notify_all();
                }
                Err(error) => break InputEndReason::Failed(Arc::new(error)),
            }
        };
        let is_regular_file = source.metadata().is_ok_and(|metadata| metadata.is_file());
        if !is_regular_file {
            // After a signal, readers never see the end of a pipe. Otherwise the batch could finish successfully before
            // its event loop has handled the signal.
            if shutdown::signal_received() {
                return;
            }
            // A signal may be yet to arrive if it is forwarded, or if it seems to have cut off the last line. Readers
            // then see the end only after the grace period.
            let has_whole_last_line = last_byte.is_none_or(|last_byte| self.0.framing.is_complete_after(last_byte));
            if has_whole_last_line && !shutdown::signals_are_forwarded() {
                self.set_end_reason(end_reason.clone());
            }
            thread::sleep(SIGNAL_GRACE_PERIOD);
            if shutdown::signal_received() {
                return;
            }
        }
        self.set_end_reason(end_reason);
        self.mark_complete();
    }

    fn set_end_reason(&self, end_reason: InputEndReason) {
        self.lock().end_reason.get_or_insert(end_reason);
        self.0.state_changed.notify_all();
    }

    /// Marks the saved input as complete if the pipe has reached EOF. The caller must have checked that no signal was
    /// received.
    pub(crate) fn mark_complete(&self) {
        let state = self.lock();
        if let (Some(PipeBackingFile { batch_dir, .. }), Some(InputEndReason::Eof)) =
            (&state.backing_file, &state.end_reason)
        {
            // Ignore a failed rename. It only causes a resume to ask the user for more input, although there is none.
            let _ = fs::rename(batch_dir.join(PARTIAL_INPUT_FILE), batch_dir.join(COMPLETE_INPUT_FILE));
        }
    }

    /// Returns `true` if the pipe is split into chunks (`--pipe`).
    pub fn is_split(&self) -> bool {
        matches!(self.0.framing, PipeFraming::Chunks { .. })
    }

    /// Returns `true` if a previous process has cut the input short.
    pub fn is_truncated(&self) -> bool {
        matches!(self.lock().end_reason, Some(InputEndReason::Truncated))
    }

    /// If the saved input may be incomplete, stops appending to it and returns a notice that explains how to continue.
    pub fn seal_incomplete_input(&self, resume_command: &str) -> Option<IncompleteInputNotice> {
        let PipeBackingFile { batch_dir, file } = self.lock().backing_file.clone()?;
        if !batch_dir.join(PARTIAL_INPUT_FILE).exists() {
            return None;
        }
        let SavedPipeInner { name, framing, is_sealed, retention, .. } = &*self.0;
        *lock(is_sealed) = true;
        let PipeFraming::Lines { terminator } = framing else {
            let saved_bytes = file.metadata().ok()?.len();
            let unprocessed_ranges = lock(retention).describe_unprocessed();
            return Some(IncompleteInputNotice {
                message: format!(
                    "{name} was not read to the end: Titan read {}; not processed: {unprocessed_ranges}",
                    pluralize(saved_bytes, "byte")
                ),
                hint: format!(
                    "to continue, pass the unread input: tail -c +{} INPUT | {resume_command} -a -; if there is none, run: \
                     {resume_command} -a /dev/null",
                    saved_bytes + 1
                ),
            });
        };
        let LastLine { line_count, text, .. } = find_last_line(&file, *terminator).ok()?;
        let text = truncate_chars(&printable(&String::from_utf8_lossy(&text)), MAX_PREVIEW_CHARS);
        let last_line_note = if line_count > 0 { format!(", ending with '{text}'") } else { String::new() };
        let pipe_prefix =
            if *terminator == b'\n' { format!("tail -n +{} LIST | ", line_count + 1) } else { "… | ".to_owned() };
        Some(IncompleteInputNotice {
            message: format!(
                "{name} was not read to the end: Titan read {}{last_line_note}",
                pluralize(line_count, "line")
            ),
            hint: format!(
                "to run the remaining values: {pipe_prefix}{resume_command} -a -; if no values remain, run: {resume_command} -a /dev/null"
            ),
        })
    }

    /// Waits until `min_received_bytes` bytes have been received in total, or until the input has ended.
    fn wait_for_bytes<'i>(
        &self,
        mut state: MutexGuard<'i, PipeState>,
        min_received_bytes: u64,
    ) -> io::Result<MutexGuard<'i, PipeState>> {
        while state.received_bytes < min_received_bytes {
            match &state.end_reason {
                None => state = self.wait_for_change(state),
                Some(InputEndReason::Eof) => break,
                Some(InputEndReason::Truncated) => {
                    let message = "the input was not read to the end, and the rest is no longer available";
                    return Err(io::Error::other(message));
                }
                Some(InputEndReason::Failed(error)) => return Err(io::Error::other(Arc::clone(error))),
            }
        }
        Ok(state)
    }

    fn lock(&self) -> MutexGuard<'_, PipeState> {
        lock(&self.0.state)
    }

    fn wait_for_change<'i>(&self, state: MutexGuard<'i, PipeState>) -> MutexGuard<'i, PipeState> {
        self.0.state_changed.wait(state).unwrap_or_else(PoisonError::into_inner)
    }
}

impl Read for SavedPipeReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut state = self.pipe.lock();
        // Until the batch directory exists, read directly from the pipe.
        if let PipeState { source: Some(source), early_bytes, is_dry_run, received_bytes, end_reason, .. } = &mut *state
        {
            let length = source.read(buffer)?;
            if !*is_dry_run {
                early_bytes.extend(&buffer[..length]);
            }
            *received_bytes += length as u64;
            if length == 0 {
                *end_reason = Some(InputEndReason::Eof);
            }
            self.offset = *received_bytes;
            state.consumed_bytes = self.offset;
            return Ok(length);
        }
        let state = self.pipe.wait_for_bytes(state, self.offset + 1)?;
        let available_bytes =
            usize::try_from(state.received_bytes.saturating_sub(self.offset)).unwrap_or(usize::MAX).min(buffer.len());
        let file = state
            .backing_file
            .as_ref()
            .map(|backing_file| Arc::clone(&backing_file.file))
            .expect("a pipe without a source has a backing file");
        drop(state);
        let length = file.read_at(&mut buffer[..available_bytes], self.offset)?;
        self.offset += length as u64;
        self.pipe.lock().consumed_bytes = self.offset;
        self.pipe.0.state_changed.notify_all();
        Ok(length)
    }
}

impl SkipRead for SavedPipeReader {
    fn skip(&mut self, skip_bytes: u64) -> io::Result<u64> {
        let mut state = self.pipe.lock();
        if state.source.is_some() {
            drop(state);
            return io::copy(&mut self.take(skip_bytes), &mut io::sink());
        }
        let target_offset = self.offset.saturating_add(skip_bytes);
        state.consumed_bytes = target_offset;
        self.pipe.0.state_changed.notify_all();
        let skipped_bytes = self
            .pipe
            .wait_for_bytes(state, target_offset)?
            .received_bytes
            .min(target_offset)
            .saturating_sub(self.offset);
        self.offset += skipped_bytes;
        Ok(skipped_bytes)
    }
}

fn open_for_append(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.read(true).append(true).create(true).mode(0o600).open(path).map_err(|error| error_with_path(path, &error))
}

/// The last complete line of a file.
#[derive(Debug, Default, PartialEq, Eq)]
struct LastLine {
    /// Number of complete lines in the file.
    line_count: u64,
    text: Vec<u8>,
    /// The file offset just past the line's terminator.
    end_offset: u64,
}

fn find_last_line(mut file: &File, terminator: u8) -> io::Result<LastLine> {
    file.seek(SeekFrom::Start(0))?;
    let mut reader = BufReader::with_capacity(READ_BUFFER_BYTES, file);
    let mut last_line = LastLine::default();
    let mut line = Vec::new();
    while reader.read_until(terminator, &mut line)? > 0 && line.last() == Some(&terminator) {
        last_line.line_count += 1;
        last_line.end_offset += line.len() as u64;
        line.pop();
        std::mem::swap(&mut last_line.text, &mut line);
        line.clear();
    }
    Ok(last_line)
}

#[cfg(test)]
mod tests {
    use std::os::fd::OwnedFd;
    use std::os::unix::net::UnixStream;

    use super::*;

    const LINES: PipeFraming = PipeFraming::Lines { terminator: b'\n' };

    fn read_all(pipe: &SavedPipe) -> io::Result<String> {
        let mut text = String::new();
        pipe.reader().read_to_string(&mut text).map(|_| text)
    }

    fn file_with(text: &str) -> File {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(text.as_bytes()).unwrap();
        file.rewind().unwrap();
        file
    }

    #[test]
    fn input_read_before_directory_exists_is_saved() {
        let temp_dir = tempfile::tempdir().unwrap();
        let pipe = SavedPipe::new("stdin", LINES, file_with("head\n1\n2\n"));
        let mut reader = pipe.reader();
        let mut head = [0; 5];
        reader.read_exact(&mut head).unwrap();
        pipe.save_to(temp_dir.path()).unwrap();
        let mut rest = String::new();
        reader.read_to_string(&mut rest).unwrap();
        assert_eq!((&head, &rest[..]), (b"head\n", "1\n2\n"));
        pipe.mark_complete();
        assert_eq!(pipe.seal_incomplete_input("titan resume x"), None);
        assert_eq!(
            read_all(&SavedPipe::reopen("stdin", LINES, temp_dir.path(), None).unwrap()).unwrap(),
            "head\n1\n2\n"
        );
    }

    #[test]
    fn interrupted_input_is_reported_and_can_be_continued() {
        let temp_dir = tempfile::tempdir().unwrap();
        let (mut writer, socket) = UnixStream::pair().unwrap();
        let pipe = SavedPipe::new("stdin", LINES, File::from(OwnedFd::from(socket)));
        pipe.save_to(temp_dir.path()).unwrap();
        writer.write_all(b"1\n2\nhal").unwrap();
        pipe.reader().read_exact(&mut [0; 7]).unwrap();
        let notice = pipe.seal_incomplete_input("titan resume x").unwrap();
        assert_eq!(notice.message, "stdin was not read to the end: Titan read 2 lines, ending with '2'");
        assert!(notice.hint.contains("tail -n +3 LIST | titan resume x -a -;"), "{}", notice.hint);
        // The directory is now in the state that a killed process would leave.
        let reopened_pipe = SavedPipe::reopen("stdin", LINES, temp_dir.path(), None).unwrap();
        assert!(read_all(&reopened_pipe).unwrap_err().to_string().contains("the rest is no longer available"));
        let continued_pipe = SavedPipe::reopen("stdin", LINES, temp_dir.path(), Some(file_with("half\n4"))).unwrap();
        assert_eq!(read_all(&continued_pipe).unwrap(), "1\n2\nhalf\n4");
        continued_pipe.mark_complete();
        assert!(!SavedPipe::is_incomplete(temp_dir.path()));
    }
}
