//! Reads a log sequentially in constant memory, and distinguishes corruption from a torn write: an incomplete tail that
//! a crash left behind.

use crate::frame::{HEADER_BYTES, MAX_PREFIX_BYTES, WalFormat, WalFrame, WalReadError};

const READ_AHEAD_BYTES: usize = 256 << 10;

/// How much of a log file is intact, and how much is synced.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WalExtent {
    /// Length of the intact part at the start of the file. Anything after it is a torn write.
    pub intact_bytes: u64,
    /// Length of the part at the start of the file that is known to have been synced.
    pub synced_bytes: u64,
}

/// Reads a log and calls `visit` for each intact frame, in order.
///
/// `read_at` must fill the buffer with the file's content at the given offset.
///
/// # Errors
/// Fails if the file is corrupt or incompatible, or if a callback fails. Earlier frames have already been visited.
pub fn scan<E: From<WalReadError>>(
    format: &WalFormat,
    file_len: u64,
    read_at: impl FnMut(u64, &mut [u8]) -> Result<(), E>,
    visit: impl FnMut(WalFrame<'_>) -> Result<(), E>,
) -> Result<WalExtent, E> {
    scan_from(format, 0, file_len, read_at, visit)
}

/// Like [`scan`], but skips the first `start_offset` bytes, which an earlier scan has found to be intact.
///
/// # Errors
/// Fails like [`scan`].
pub fn scan_from<E: From<WalReadError>>(
    format: &WalFormat,
    start_offset: u64,
    file_len: u64,
    read_at: impl FnMut(u64, &mut [u8]) -> Result<(), E>,
    mut visit: impl FnMut(WalFrame<'_>) -> Result<(), E>,
) -> Result<WalExtent, E> {
    if file_len < start_offset {
        return Err(WalReadError::CorruptFrame { offset: file_len }.into());
    }
    if file_len < HEADER_BYTES as u64 {
        // The header is incomplete, so the file was never synced and counts as empty.
        return Ok(WalExtent::default());
    }
    let mut window = ReadWindow { read_at, file_len, start_offset: 0, buffer: Vec::new() };
    format.check_header(window.read(0, HEADER_BYTES)?)?;
    let mut extent = WalExtent { intact_bytes: start_offset.max(HEADER_BYTES as u64), synced_bytes: 0 };
    while let Some(frame) = window.read_frame(format, extent.intact_bytes)? {
        extent = WalExtent { intact_bytes: frame.end_offset, synced_bytes: frame.synced_bytes };
        visit(frame)?;
    }
    // Any remaining bytes are a torn write, unless a later frame shows that they had been synced. Frame boundaries are
    // unknown from here on, so try every offset.
    for offset in extent.intact_bytes + 1..file_len {
        if window.read_frame(format, offset)?.is_some_and(|frame| frame.synced_bytes > extent.intact_bytes) {
            return Err(WalReadError::CorruptFrame { offset: extent.intact_bytes }.into());
        }
    }
    Ok(extent)
}

/// A read-ahead buffer over a file. Reads must not move backward.
struct ReadWindow<R> {
    read_at: R,
    file_len: u64,
    /// File offset of the first byte of `buffer`.
    start_offset: u64,
    buffer: Vec<u8>,
}

impl<E, R: FnMut(u64, &mut [u8]) -> Result<(), E>> ReadWindow<R> {
    /// Returns `length` bytes from `offset`, or fewer at the end of the file.
    fn read(&mut self, offset: u64, length: usize) -> Result<&[u8], E> {
        let remaining_bytes = self.file_len - offset;
        let length = remaining_bytes.min(length as u64);
        if offset + length > self.start_offset + self.buffer.len() as u64 {
            self.buffer.resize(remaining_bytes.min(length + READ_AHEAD_BYTES as u64) as usize, 0);
            self.start_offset = offset;
            (self.read_at)(offset, &mut self.buffer)?;
        }
        Ok(&self.buffer[(offset - self.start_offset) as usize..][..length as usize])
    }

    fn read_frame(&mut self, format: &WalFormat, offset: u64) -> Result<Option<WalFrame<'_>>, E> {
        let Some(prefix) = format.parse_prefix(self.read(offset, MAX_PREFIX_BYTES)?) else { return Ok(None) };
        Ok(format.decode_frame(offset, self.read(offset, prefix.frame_bytes())?))
    }
}
