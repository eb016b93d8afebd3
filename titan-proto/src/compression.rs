//! Compression of data, and of a session's frames, on links that are slower than the compressor.
//!
//! The output of one [`Session::poll_transmit`](crate::session::Session::poll_transmit) call is deflated as a whole,
//! and sent as the payload of one compressed frame. Each such frame stands alone, so the sender can start and stop
//! compressing at any time. The receiver's [`FrameDecoder`](crate::frame::FrameDecoder) yields the original frames.

use std::io::{Read, Write};

use flate2::Compression;
use flate2::write::DeflateEncoder;

/// Shorter writes are not worth a call to the compressor.
const MIN_INPUT_BYTES: usize = 4 << 10;
/// Maximum length of the frames inside a compressed frame.
pub const MAX_INFLATED_BYTES: usize = 512 << 10;
const LEVEL: Compression = Compression::new(3);
/// Maximum number of writes that are sent as they are after an incompressible one.
const MAX_SKIPPED_WRITES: u32 = 15;

/// Compresses `data`. Returns `None` if that would save little.
pub fn deflate(data: &[u8]) -> Option<Vec<u8>> {
    let mut encoder = DeflateEncoder::new(Vec::new(), LEVEL);
    let deflated = encoder.write_all(data).and_then(|()| encoder.finish()).ok()?;
    (deflated.len() <= data.len() - data.len() / 16).then_some(deflated)
}

/// Reverses [`deflate`]. Returns `None` if the input is damaged, or inflates to more than [`MAX_INFLATED_BYTES`].
pub fn inflate(deflated: &[u8]) -> Option<Vec<u8>> {
    let mut data = Vec::new();
    let mut decoder = flate2::bufread::DeflateDecoder::new(deflated).take(MAX_INFLATED_BYTES as u64 + 1);
    (decoder.read_to_end(&mut data).ok()? <= MAX_INFLATED_BYTES).then_some(data)
}

/// Chooses the writes that are worth compressing. The longer the data has been incompressible, the fewer it tries.
#[derive(Debug, Default)]
pub(crate) struct CompressionBackoff {
    /// Number of writes that were skipped before the last attempt.
    gap: u32,
    writes_until_attempt: u32,
}

impl CompressionBackoff {
    pub(crate) fn should_attempt(&mut self, write_bytes: usize) -> bool {
        if !(MIN_INPUT_BYTES..=MAX_INFLATED_BYTES).contains(&write_bytes) {
            return false;
        }
        let is_due = self.writes_until_attempt == 0;
        self.writes_until_attempt = self.writes_until_attempt.saturating_sub(1);
        is_due
    }

    pub(crate) fn on_attempt(&mut self, has_saved_bytes: bool) {
        self.gap = if has_saved_bytes { 0 } else { (2 * self.gap + 1).min(MAX_SKIPPED_WRITES) };
        self.writes_until_attempt = self.gap;
    }
}
