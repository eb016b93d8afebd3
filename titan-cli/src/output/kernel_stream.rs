//! Writes a kernel's image or video to stdout, resuming where a previous run stopped.
//!
//! Every run of a batch produces the same stream from the beginning. The tail of a stream is useless on its own, so
//! bytes are skipped only if stdout is the file that already contains them. Any other destination gets the full stream.

use std::fs::{File, Metadata};
use std::io::{self, Write};
use std::ops::Range;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use titan_store::cursors;
use titan_store::cursors::CursorFile;

use crate::background;

/// Name of the [`CursorFile`] that records how much of the stream has been written.
///
/// Its only record (a *slot* of six integers) holds the device and inode of the output file, the offset at which the
/// stream starts in that file, and the minimum and maximum length of the file. The two lengths differ while a write is
/// in progress. The last integer is unused.
const CURSOR_FILE: &str = "stream";

/// A writer for stdout that skips the bytes that a previous run has already written.
pub(super) struct KernelStream {
    stdout: File,
    /// Number of upcoming bytes to discard, because stdout already contains them.
    bytes_to_skip: u64,
    /// `None` if stdout is not a regular file, or if this is a background process.
    cursor: Option<KernelStreamCursor>,
}

/// The position of the stream in the output file, which is saved for the next run.
struct KernelStreamCursor {
    cursor_file: CursorFile,
    device: u64,
    inode: u64,
    /// The byte offsets in the output file that contain the stream so far.
    written_range: Range<u64>,
}

impl KernelStream {
    /// Opens stdout. If this run retries failed tasks, no bytes are skipped, because the stream may differ from the
    /// previous run's.
    pub(super) fn open(batch_path: &Path, retry_failed: bool) -> io::Result<Self> {
        let stdout = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        let metadata = stdout.metadata()?;
        if !metadata.is_file() {
            return Ok(Self { stdout, bytes_to_skip: 0, cursor: None });
        }
        if background::is_background_process() {
            // Stdout is a file in the batch directory that contains only this stream.
            return Ok(Self { stdout, bytes_to_skip: if retry_failed { 0 } else { metadata.len() }, cursor: None });
        }
        let bytes_to_skip = if retry_failed { 0 } else { bytes_already_written(batch_path, &metadata).unwrap_or(0) };
        let cursor_file = CursorFile::open(batch_path, CURSOR_FILE)?;
        let written_range = metadata.len() - bytes_to_skip..metadata.len();
        Ok(Self {
            stdout,
            bytes_to_skip,
            cursor: Some(KernelStreamCursor {
                cursor_file,
                device: metadata.dev(),
                inode: metadata.ino(),
                written_range,
            }),
        })
    }

    /// Advances the cursor by `written_bytes`, and saves it. `pending_bytes` is the size of a write that is about to
    /// start.
    fn save_cursor(&mut self, written_bytes: usize, pending_bytes: usize) -> io::Result<()> {
        let Some(KernelStreamCursor { cursor_file, device, inode, written_range }) = &mut self.cursor else {
            return Ok(());
        };
        written_range.end += written_bytes as u64;
        // Use slot 1, because `CursorFile` reserves slot 0.
        cursor_file.store(
            1,
            Some([
                *device,
                *inode,
                written_range.start,
                written_range.end,
                written_range.end + pending_bytes as u64,
                0,
            ]),
        )
    }
}

impl Write for KernelStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.bytes_to_skip > 0 {
            let skipped_bytes = self.bytes_to_skip.min(bytes.len() as u64);
            self.bytes_to_skip -= skipped_bytes;
            return Ok(skipped_bytes as usize);
        }
        self.save_cursor(0, bytes.len())?;
        let result = self.stdout.write(bytes);
        self.save_cursor(*result.as_ref().unwrap_or(&0), 0).and(result)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns how many bytes of the stream a foreground process has written to the file with this metadata.
///
/// Returns `None` if the stream was written to a different file, or if the file's length has changed in the meantime.
pub(super) fn bytes_already_written(batch_path: &Path, metadata: &Metadata) -> Option<u64> {
    let [device, inode, start_offset, min_len, max_len, _] = *cursors::read_slots(batch_path, CURSOR_FILE).first()?;
    let is_unchanged =
        [device, inode] == [metadata.dev(), metadata.ino()] && (min_len..=max_len).contains(&metadata.len());
    is_unchanged.then(|| metadata.len() - start_offset)
}
