//! Copies the saved output of a background process to the stdout and stderr of `titan attach`.
//!
//! An interrupted `titan attach` saves its position in a *cursor*, from which the next `titan attach` continues. Once
//! all output has been printed, the next one starts from the beginning again. The cursor is neither read nor saved if
//! stdout is a terminal or `/dev/null`, or if another `titan attach` is using it.

use std::fs::{self, File};
use std::io::{self, IsTerminal};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use titan_fs::error_with_path;
use titan_lifecycle::output_files::{STDERR_FILE, STDOUT_FILE};
use titan_store::cursors::CursorFile;

use super::kernel_stream;
use super::streams::{OutputStream, REPEATED_OUTPUT_WARNING};

/// Name of the [`CursorFile`]. Its only record (a *slot* of six integers) holds the stdout and stderr offsets, the
/// device and inode of stdout, and two unused zeros.
const CURSOR_FILE: &str = "attach";
const READ_BUFFER_BYTES: usize = 64 << 10;

/// A replay of a batch's saved output. The offset arrays hold the value for stdout, then the value for stderr.
pub(crate) struct OutputReplay {
    /// The saved files and their destinations. With `--quiet`, only stdout is replayed.
    streams: Vec<(PathBuf, OutputStream)>,
    /// The offsets to return to after a broken pipe.
    start_offsets: [u64; 2],
    /// The offsets in the saved files at which copying continues.
    offsets: [u64; 2],
    cursor: Option<CursorFile>,
    /// The device and inode of stdout.
    stdout_id: [u64; 2],
}

impl OutputReplay {
    /// Starts a replay at the saved cursor, if there is one. Also returns messages to show to the user.
    pub(crate) fn open(batch_path: &Path, is_quiet: bool) -> io::Result<(Self, Vec<String>)> {
        let mut streams = vec![(batch_path.join(STDOUT_FILE), OutputStream::new(io::stdout().as_fd())?)];
        if !is_quiet {
            streams.push((batch_path.join(STDERR_FILE), OutputStream::new(io::stderr().as_fd())?));
        }
        let stdout_metadata = File::from(io::stdout().as_fd().try_clone_to_owned()?).metadata()?;
        let stdout_id = [stdout_metadata.dev(), stdout_metadata.ino()];
        let mut replay = Self { streams, start_offsets: [0; 2], offsets: [0; 2], cursor: None, stdout_id };
        let mut messages = Vec::new();
        let is_discarded =
            fs::metadata("/dev/null").is_ok_and(|null_device| [null_device.dev(), null_device.ino()] == stdout_id);
        if io::stdout().is_terminal() || is_discarded {
            return Ok((replay, messages));
        }
        // The cursor is optional, so that output can be replayed from a full or read-only disk.
        let cursor = CursorFile::open(batch_path, CURSOR_FILE).ok().filter(CursorFile::try_lock);
        let Some(((slots, was_killed_while_writing), cursor)) =
            cursor.and_then(|mut cursor| Some((cursor.load().ok()?, cursor)))
        else {
            return Ok((replay, messages));
        };
        let [stdout_offset, stderr_offset, device, inode, ..] = slots.first().copied().flatten().unwrap_or_default();
        // If stdout is the same file as last time but is now empty, the earlier output is lost, so start over.
        let was_truncated = stdout_metadata.is_file() && stdout_metadata.len() == 0 && [device, inode] == stdout_id;
        // If a foreground run has written the start of a kernel's image or video to this file, continue after it.
        if let Some(written_bytes) = kernel_stream::bytes_already_written(batch_path, &stdout_metadata) {
            replay.offsets = [written_bytes, stderr_offset];
        } else if !was_truncated {
            replay.start_offsets = [stdout_offset, stderr_offset];
            replay.offsets = [stdout_offset, stderr_offset];
            if stdout_offset > 0 {
                messages.push(format!(
                    "titan: continuing after the {stdout_offset} bytes that an interrupted 'titan attach' printed; to print \
                     everything, attach again afterwards"
                ));
            }
            messages.extend(was_killed_while_writing.then(|| REPEATED_OUTPUT_WARNING.to_owned()));
        }
        replay.cursor = Some(cursor);
        Ok((replay, messages))
    }

    /// Returns the number of bytes of each file that are already copied, including those from an earlier, interrupted
    /// replay. The number is `u64::MAX` for a file that is not replayed.
    pub(crate) fn consumed_bytes(&self) -> [u64; 2] {
        std::array::from_fn(|index| if index < self.streams.len() { self.offsets[index] } else { u64::MAX })
    }

    pub(crate) fn has_uncopied_output(&self) -> bool {
        let mut files = self.streams.iter().zip(self.offsets);
        files.any(|((path, _), offset)| fs::metadata(path).is_ok_and(|metadata| metadata.len() > offset))
    }

    /// Copies all output saved so far. Calls `should_continue` before each read, and stops early if it returns `false`.
    pub(crate) fn copy(&mut self, should_continue: &mut dyn FnMut(&Self) -> bool) -> io::Result<()> {
        let mut buffer = vec![0; READ_BUFFER_BYTES];
        for stream_index in 0..self.streams.len() {
            let path = self.streams[stream_index].0.clone();
            let file = match File::open(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                result => result.map_err(|error| error_with_path(&path, &error))?,
            };
            while should_continue(self) {
                match file
                    .read_at(&mut buffer, self.offsets[stream_index])
                    .map_err(|error| error_with_path(&path, &error))?
                {
                    0 => break,
                    length => self.write(stream_index, &buffer[..length])?,
                }
            }
        }
        Ok(())
    }

    fn write(&mut self, stream_index: usize, bytes: &[u8]) -> io::Result<()> {
        // This flag stays set if the process is killed, so the next replay knows that output may be repeated.
        self.cursor.as_mut().map_or(Ok(()), |cursor| cursor.set_writing(true))?;
        let (_, stream) = &self.streams[stream_index];
        match stream.write(bytes) {
            Ok(written_bytes) => self.offsets[stream_index] += written_bytes as u64,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => stream.wait_writable(),
            Err(error) => {
                if error.kind() == io::ErrorKind::BrokenPipe {
                    // A reader such as `head` may have discarded bytes that were written, so undo this replay's
                    // progress.
                    self.offsets = self.start_offsets;
                }
                return Err(error);
            }
        }
        self.save_cursor()
    }

    fn save_cursor(&self) -> io::Result<()> {
        let [stdout_offset, stderr_offset] = self.offsets;
        let [device, inode] = self.stdout_id;
        // Use slot 1, because `CursorFile` reserves slot 0.
        self.cursor
            .as_ref()
            .map_or(Ok(()), |cursor| cursor.store(1, Some([stdout_offset, stderr_offset, device, inode, 0, 0])))
    }

    /// Makes the next replay start from the beginning.
    pub(crate) fn rewind(&mut self) {
        self.offsets = [0; 2];
    }
}

impl Drop for OutputReplay {
    fn drop(&mut self) {
        // If saving fails, the writing flag stays set, so the next replay warns that output may be repeated.
        if let (Ok(()), Some(cursor)) = (self.save_cursor(), &mut self.cursor) {
            let _ = cursor.set_writing(false);
        }
    }
}
