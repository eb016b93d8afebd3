//! The image or video that a kernel writes to stdout. Each process produces the same stream from its start.
//!
//! The rest of a stream is useless alone, so only the file that has its beginning is continued. Any other gets all of it.

use std::fs::{File, Metadata};
use std::io::{self, Write};
use std::ops::Range;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use titan_store::cursors;
use titan_store::cursors::CursorFile;

use crate::background;

/// Its one slot has the device and inode of the file, the offset of the stream in it, and the minimum and maximum of its
/// length, which differ during a write.
const CURSOR_FILE: &str = "stream";

/// Stdout, without the bytes that it already has.
pub(super) struct KernelStream {
    stdout: File,
    skip_bytes: u64,
    cursor: Option<Cursor>,
}

struct Cursor {
    file: CursorFile,
    device: u64,
    inode: u64,
    written: Range<u64>,
}

impl KernelStream {
    /// `retries_failed`: the stream may differ from what was written.
    pub(super) fn open(batch: &Path, retries_failed: bool) -> io::Result<Self> {
        let stdout = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        let metadata = stdout.metadata()?;
        if !metadata.is_file() {
            return Ok(Self { stdout, skip_bytes: 0, cursor: None });
        }
        if background::is_here() {
            // The file belongs to this batch, and has nothing else.
            return Ok(Self { stdout, skip_bytes: if retries_failed { 0 } else { metadata.len() }, cursor: None });
        }
        let skip_bytes = written_bytes(batch, &metadata).filter(|_| !retries_failed).unwrap_or(0);
        let file = CursorFile::open(batch, CURSOR_FILE)?;
        let written = metadata.len() - skip_bytes..metadata.len();
        Ok(Self {
            stdout,
            skip_bytes,
            cursor: Some(Cursor { file, device: metadata.dev(), inode: metadata.ino(), written }),
        })
    }

    fn record(&mut self, written_bytes: usize, pending_bytes: usize) -> io::Result<()> {
        let Some(Cursor { file, device, inode, written }) = &mut self.cursor else { return Ok(()) };
        written.end += written_bytes as u64;
        file.store(1, Some([*device, *inode, written.start, written.end, written.end + pending_bytes as u64, 0]))
    }
}

impl Write for KernelStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.skip_bytes > 0 {
            let skipped = self.skip_bytes.min(bytes.len() as u64);
            self.skip_bytes -= skipped;
            return Ok(skipped as usize);
        }
        self.record(0, bytes.len())?;
        let written = self.stdout.write(bytes);
        self.record(*written.as_ref().unwrap_or(&0), 0).and(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns how much of the stream a foreground process has written to a file, if the file still ends with that.
pub(super) fn written_bytes(batch: &Path, file: &Metadata) -> Option<u64> {
    let [device, inode, start, min_bytes, max_bytes, _] = *cursors::read(batch, CURSOR_FILE).first()?;
    let is_unchanged = [device, inode] == [file.dev(), file.ino()] && (min_bytes..=max_bytes).contains(&file.len());
    is_unchanged.then(|| file.len() - start)
}
