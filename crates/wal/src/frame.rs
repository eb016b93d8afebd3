//! The file format.
//!
//! A file starts with a 16-byte header: the magic, the version as a little-endian u32, and the CRC-32 of both.
//! Frames follow. Each is about eight bytes longer than its payload and consists of:
//! - the byte [`MARK`]
//! - the length of the payload (never 0), as LEB128
//! - the number of bytes before the frame that were not known to be synced when it was written, as LEB128
//! - the CRC-32 of the frame's offset in the file, the fields above and the payload
//! - the payload
//!
//! Disks reorder writes, so a crash can damage any unsynced frame and leave later ones intact. If a later frame records
//! that the damaged one was synced, the cause was not a crash.

/// Length of the file header.
pub const HEADER_BYTES: usize = 16;
/// First byte of a frame. It is nonzero so that a zero-filled tail is not a frame.
const MARK: u8 = 0xf5;
const MAX_LEB_BYTES: usize = 10;
const CRC_BYTES: usize = 4;
/// Maximum length of everything that precedes a payload.
pub(crate) const MAX_PREFIX_BYTES: usize = 1 + 2 * MAX_LEB_BYTES + CRC_BYTES;

/// What distinguishes one kind of log from another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Format {
    /// First bytes of the file.
    pub magic: [u8; 8],
    /// Version of the payloads.
    pub version: u32,
    /// Maximum length of a payload. It limits the memory that reading a corrupt file takes.
    pub max_payload_bytes: usize,
}

/// How a file differs from what was written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Damage {
    /// The header is corrupt or belongs to another kind of file.
    #[error("invalid header")]
    Header,
    /// The file has another version of the format.
    #[error("unsupported format version {version}")]
    Version {
        /// The version of the file.
        version: u32,
    },
    /// A frame that was synced is corrupt.
    #[error("the file is corrupt at byte {offset}, although later entries are intact")]
    Middle {
        /// Offset of the frame.
        offset: u64,
    },
}

impl From<Damage> for std::io::Error {
    fn from(damage: Damage) -> Self {
        Self::new(std::io::ErrorKind::InvalidData, damage)
    }
}

/// A frame whose checksum is correct.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Frame<'b> {
    /// Offset of the frame in the file.
    pub offset: u64,
    /// Offset after the frame.
    pub end: u64,
    /// Length of the file that was known to be synced when the frame was written.
    pub synced_bytes: u64,
    /// The content.
    pub payload: &'b [u8],
}

/// The unverified fields that precede a payload.
pub(crate) struct Prefix {
    bytes: usize,
    payload_bytes: usize,
    unsynced_bytes: u64,
}

impl Prefix {
    pub(crate) fn frame_bytes(&self) -> usize {
        self.bytes + self.payload_bytes
    }
}

impl Format {
    /// Returns the header of a new file.
    pub fn header(&self) -> [u8; HEADER_BYTES] {
        let mut header = [0; HEADER_BYTES];
        header[..8].copy_from_slice(&self.magic);
        header[8..12].copy_from_slice(&self.version.to_le_bytes());
        let crc = crc32fast::hash(&header[..12]);
        header[12..].copy_from_slice(&crc.to_le_bytes());
        header
    }

    pub(crate) fn check_header(&self, header: &[u8]) -> Result<(), Damage> {
        let version = u32::from_le_bytes([header[8], header[9], header[10], header[11]]);
        if header != (Self { version, ..*self }).header() {
            Err(Damage::Header)
        } else if version != self.version {
            Err(Damage::Version { version })
        } else {
            Ok(())
        }
    }

    /// Appends to `output` the frame that belongs at `offset` of a file whose first `synced_bytes` are synced.
    ///
    /// # Panics
    /// The payload is longer than the format allows.
    pub fn encode(&self, offset: u64, synced_bytes: u64, payload: &[u8], output: &mut Vec<u8>) {
        assert!(payload.len() <= self.max_payload_bytes, "a payload of {} bytes is too long", payload.len());
        let start = output.len();
        output.push(MARK);
        put_number(payload.len() as u64, output);
        put_number(offset - synced_bytes, output);
        let crc = checksum(offset, &output[start..], payload);
        output.extend_from_slice(&crc);
        output.extend_from_slice(payload);
    }

    /// Decodes the frame at the start of `bytes`, which were read from `offset`. Returns `None` unless it is intact.
    pub fn decode<'b>(&self, offset: u64, bytes: &'b [u8]) -> Option<Frame<'b>> {
        let prefix = self.prefix(bytes)?;
        let payload = bytes.get(prefix.bytes..prefix.frame_bytes())?;
        let synced_bytes = offset.checked_sub(prefix.unsynced_bytes)?;
        let (fields, crc) = bytes[..prefix.bytes].split_at(prefix.bytes - CRC_BYTES);
        let end = offset + prefix.frame_bytes() as u64;
        (checksum(offset, fields, payload) == crc).then_some(Frame { offset, end, synced_bytes, payload })
    }

    pub(crate) fn prefix(&self, bytes: &[u8]) -> Option<Prefix> {
        let (length, rest) = take_number(bytes.strip_prefix(&[MARK])?)?;
        let (unsynced_bytes, rest) = take_number(rest)?;
        let payload_bytes =
            usize::try_from(length).ok().filter(|bytes| (1..=self.max_payload_bytes).contains(bytes))?;
        Some(Prefix { bytes: bytes.len() - rest.len() + CRC_BYTES, payload_bytes, unsynced_bytes })
    }
}

fn checksum(offset: u64, fields: &[u8], payload: &[u8]) -> [u8; CRC_BYTES] {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&offset.to_le_bytes());
    crc.update(fields);
    crc.update(payload);
    crc.finalize().to_le_bytes()
}

fn put_number(mut number: u64, bytes: &mut Vec<u8>) {
    while number >= 0x80 {
        bytes.push(number as u8 | 0x80);
        number >>= 7;
    }
    bytes.push(number as u8);
}

/// Returns the LEB128 number at the start of `bytes`, and the bytes after it.
fn take_number(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let mut number = 0_u64;
    for (i, &byte) in bytes.iter().take(MAX_LEB_BYTES).enumerate() {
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
    fn numbers_of_all_lengths_round_trip() {
        for number in [0, 1, 127, 128, 16_383, 16_384, u64::from(u32::MAX), u64::MAX] {
            let mut bytes = Vec::new();
            put_number(number, &mut bytes);
            assert_eq!(take_number(&[&bytes[..], &[7]].concat()), Some((number, &[7][..])));
        }
        assert_eq!((take_number(&[]), take_number(&[0x80; 12])), (None, None));
    }
}
