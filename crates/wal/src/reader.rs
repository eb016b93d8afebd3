//! Reads a log sequentially in constant memory, and distinguishes a torn tail from corruption.

use crate::frame::{Damage, Format, Frame, HEADER_BYTES, MAX_PREFIX_BYTES};

const READ_AHEAD_BYTES: usize = 256 << 10;

/// How much of a file is usable.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Extent {
    /// Length of the intact part. Anything after it is a torn write.
    pub intact_bytes: u64,
    /// Length of the part that is known to have been synced.
    pub synced_bytes: u64,
}

/// Passes each intact frame of a file of `size` bytes to `visit`. `read_at` fills a buffer from an offset.
///
/// # Errors
/// The file is damaged, or a callback fails. Frames before the error have been visited.
pub fn scan<E: From<Damage>>(
    format: &Format,
    size: u64,
    read_at: impl FnMut(u64, &mut [u8]) -> Result<(), E>,
    mut visit: impl FnMut(Frame<'_>) -> Result<(), E>,
) -> Result<Extent, E> {
    if size < HEADER_BYTES as u64 {
        // A file that was ever synced has a complete header.
        return Ok(Extent::default());
    }
    let mut window = Window { read_at, size, start: 0, buffer: Vec::new() };
    format.check_header(window.read(0, HEADER_BYTES)?)?;
    let mut extent = Extent { intact_bytes: HEADER_BYTES as u64, synced_bytes: 0 };
    while let Some(frame) = window.frame(format, extent.intact_bytes)? {
        extent = Extent { intact_bytes: frame.end, synced_bytes: frame.synced_bytes };
        visit(frame)?;
    }
    for offset in extent.intact_bytes + 1..size {
        if window.frame(format, offset)?.is_some_and(|frame| frame.synced_bytes > extent.intact_bytes) {
            return Err(Damage::Middle { offset: extent.intact_bytes }.into());
        }
    }
    Ok(extent)
}

/// The part of the file that is in memory. It only moves forward.
struct Window<R> {
    read_at: R,
    size: u64,
    start: u64,
    buffer: Vec<u8>,
}

impl<E, R: FnMut(u64, &mut [u8]) -> Result<(), E>> Window<R> {
    /// Returns `length` bytes from `offset`, or fewer at the end of the file.
    fn read(&mut self, offset: u64, length: usize) -> Result<&[u8], E> {
        let remaining = self.size - offset;
        let length = remaining.min(length as u64);
        if offset + length > self.start + self.buffer.len() as u64 {
            self.buffer.resize(remaining.min(length + READ_AHEAD_BYTES as u64) as usize, 0);
            self.start = offset;
            (self.read_at)(offset, &mut self.buffer)?;
        }
        Ok(&self.buffer[(offset - self.start) as usize..][..length as usize])
    }

    fn frame(&mut self, format: &Format, offset: u64) -> Result<Option<Frame<'_>>, E> {
        let Some(prefix) = format.prefix(self.read(offset, MAX_PREFIX_BYTES)?) else { return Ok(None) };
        Ok(format.decode(offset, self.read(offset, prefix.frame_bytes())?))
    }
}
