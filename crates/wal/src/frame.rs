//! The on-disk format of a log.
//!
//! A file starts with a 16-byte header: the magic bytes, the version as a little-endian `u32`, and the CRC-32 of both.
//! Frames follow. Each adds about eight bytes of overhead to its payload, and consists of:
//! - the byte [`FRAME_MARKER`]
//! - the length of the payload (never 0), as LEB128
//! - the unsynced byte count, as LEB128: the number of preceding bytes that were not yet known to be synced when the
//!   frame was written
//! - the CRC-32 of the frame's offset in the file, the fields above and the payload
//! - the payload
//!
//! Disks reorder writes, so a crash can leave any unsynced frame partly written, while later ones are intact. The
//! unsynced byte count distinguishes this from corruption: if a later frame shows that an invalid frame had been
//! synced, the file is corrupt.

/// Length of the file header.
pub const HEADER_BYTES: usize = 16;
/// First byte of every frame. It is nonzero so that a zero-filled tail is never mistaken for a frame.
const FRAME_MARKER: u8 = 0xf5;
const MAX_LEB128_BYTES: usize = 10;
const CRC_BYTES: usize = 4;
/// Maximum length of a frame's prefix: the fields that precede the payload.
pub(crate) const MAX_PREFIX_BYTES: usize = 1 + 2 * MAX_LEB128_BYTES + CRC_BYTES;

/// The parameters that identify a type of log, such as the journal or the Raft log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WalFormat {
    /// The magic bytes at the start of the file.
    pub magic: [u8; 8],
    /// Version of the payload format.
    pub version: u32,
    /// Maximum length of a payload. This bounds memory use when reading a corrupt file.
    pub max_payload_bytes: usize,
}

/// An error for a log whose content is corrupt or incompatible.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum WalReadError {
    /// The header is corrupt or belongs to another kind of file.
    #[error("invalid header")]
    InvalidHeader,
    /// The file uses a different format version.
    #[error("unsupported format version {version}")]
    UnsupportedVersion {
        /// The version of the file.
        version: u32,
    },
    /// A frame is invalid although it had been synced, so a crash during the write cannot be the cause.
    #[error("the file is corrupt at byte {offset}, although later entries are intact")]
    CorruptFrame {
        /// Offset of the frame.
        offset: u64,
    },
}

impl From<WalReadError> for std::io::Error {
    fn from(error: WalReadError) -> Self {
        Self::new(std::io::ErrorKind::InvalidData, error)
    }
}

/// A decoded frame with a valid checksum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WalFrame<'b> {
    /// Offset of the frame in the file.
    pub offset: u64,
    /// Offset just past the end of the frame.
    pub end_offset: u64,
    /// Number of bytes at the start of the file that were known to be synced when the frame was written.
    pub synced_bytes: u64,
    /// The data that was appended to the log.
    pub payload: &'b [u8],
}

/// The fields that precede a payload, before the checksum has been verified.
pub(crate) struct FramePrefix {
    prefix_bytes: usize,
    payload_bytes: usize,
    unsynced_bytes: u64,
}

impl FramePrefix {
    pub(crate) fn frame_bytes(&self) -> usize {
        self.prefix_bytes + self.payload_bytes
    }
}

impl WalFormat {
    /// Returns the header of a new file.
    pub fn header(&self) -> [u8; HEADER_BYTES] {
        let mut header = [0; HEADER_BYTES];
        header[..8].copy_from_slice(&self.magic);
        header[8..12].copy_from_slice(&self.version.to_le_bytes());
        let crc = crc32fast::hash(&header[..12]);
        header[12..].copy_from_slice(&crc.to_le_bytes());
        header
    }

    pub(crate) fn check_header(&self, header: &[u8]) -> Result<(), WalReadError> {
        let version = u32::from_le_bytes([header[8], header[9], header[10], header[11]]);
        if header != (Self { version, ..*self }).header() {
            Err(WalReadError::InvalidHeader)
        } else if version != self.version {
            Err(WalReadError::UnsupportedVersion { version })
        } else {
            Ok(())
        }
    }

    /// Encodes a frame and appends it to `output`.
    ///
    /// `offset` is the frame's position in the file, and `synced_bytes` is how much of the file is known to be synced.
    ///
    /// # Panics
    /// Panics if the payload exceeds `max_payload_bytes`.
    pub fn encode_frame(&self, offset: u64, synced_bytes: u64, payload: &[u8], output: &mut Vec<u8>) {
        assert!(payload.len() <= self.max_payload_bytes, "a payload of {} bytes is too long", payload.len());
        let start = output.len();
        output.push(FRAME_MARKER);
        write_leb128(payload.len() as u64, output);
        write_leb128(offset - synced_bytes, output);
        let crc = checksum(offset, &output[start..], payload);
        output.extend_from_slice(&crc);
        output.extend_from_slice(payload);
    }

    /// Decodes the frame at the start of `bytes`, which were read at `offset`. Returns `None` if the frame is
    /// incomplete or corrupt.
    pub fn decode_frame<'b>(&self, offset: u64, bytes: &'b [u8]) -> Option<WalFrame<'b>> {
        let prefix = self.parse_prefix(bytes)?;
        let payload = bytes.get(prefix.prefix_bytes..prefix.frame_bytes())?;
        let synced_bytes = offset.checked_sub(prefix.unsynced_bytes)?;
        let (fields, crc) = bytes[..prefix.prefix_bytes].split_at(prefix.prefix_bytes - CRC_BYTES);
        let end_offset = offset + prefix.frame_bytes() as u64;
        (checksum(offset, fields, payload) == crc).then_some(WalFrame { offset, end_offset, synced_bytes, payload })
    }

    pub(crate) fn parse_prefix(&self, bytes: &[u8]) -> Option<FramePrefix> {
        let (length, rest) = read_leb128(bytes.strip_prefix(&[FRAME_MARKER])?)?;
        let (unsynced_bytes, rest) = read_leb128(rest)?;
        let payload_bytes =
            usize::try_from(length).ok().filter(|bytes| (1..=self.max_payload_bytes).contains(bytes))?;
        Some(FramePrefix { prefix_bytes: bytes.len() - rest.len() + CRC_BYTES, payload_bytes, unsynced_bytes })
    }
}

fn checksum(offset: u64, fields: &[u8], payload: &[u8]) -> [u8; CRC_BYTES] {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&offset.to_le_bytes());
    crc.update(fields);
    crc.update(payload);
    crc.finalize().to_le_bytes()
}

fn write_leb128(mut number: u64, bytes: &mut Vec<u8>) {
    while number >= 0x80 {
        bytes.push(number as u8 | 0x80);
        number >>= 7;
    }
    bytes.push(number as u8);
}

/// Decodes the LEB128 number at the start of `bytes`, and returns it with the remaining bytes.
fn read_leb128(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let mut number = 0_u64;
    for (i, &byte) in bytes.iter().take(MAX_LEB128_BYTES).enumerate() {
        number |= u64::from(byte & 0x7f).checked_shl(7 * i as u32)?;
        if byte < 0x80 {
            return Some((number, &bytes[i + 1..]));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leb128_round_trips() {
        for number in [0, 1, 127, 128, 16_383, 16_384, u64::from(u32::MAX), u64::MAX] {
            let mut bytes = Vec::new();
            write_leb128(number, &mut bytes);
            assert_eq!(read_leb128(&[&bytes[..], &[7]].concat()), Some((number, &[7][..])));
        }
        assert_eq!((read_leb128(&[]), read_leb128(&[0x80; 12])), (None, None));
    }
}
