//! Format of a member's file. Each frame in it is whole or isn't there, and one that is missing among others is noticed.
//!
//! The file begins with a header of 16 bytes: `TITANCNL`, the version as a little-endian u32, and the CRC-32 of both.
//! Frames follow. A frame has these parts; its numbers are little-endian:
//! - the length of its payload, which isn't 0, as a u64
//! - the number of bytes at the file's beginning that were known to be on the disk when the frame was written, as a u64
//! - the CRC-32 of the frame's place in the file, of the numbers above and of the payload
//! - the payload
//!
//! A crash can damage any frame that wasn't synced and leave later ones whole, because a disk writes in whatever order it likes. If a later
//! frame says that a damaged one was synced, something else has damaged it.

/// First bytes of a file.
const MAGIC: [u8; 8] = *b"TITANCNL";
/// Version of everything that follows.
const VERSION: u32 = 1;
/// Length of the header, in bytes.
pub(crate) const HEADER_BYTES: usize = 16;
/// Length of a frame's numbers and checksum, in bytes.
pub(crate) const FRONT_BYTES: usize = 20;

/// Way in which a file isn't what was written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "a field is what it is called; offsets are in bytes")]
pub enum Damage {
    /// The file begins with something else.
    #[error("not a replicated log file: invalid header")]
    NoCouncil,
    /// A titan with another version of the format has written it.
    #[error("unsupported log format version {version} (expected {VERSION})")]
    Version { version: u32 },
    /// A part that was on the disk once is damaged.
    #[error("the log is corrupt at byte {offset}, although later entries are intact")]
    Middle { offset: u64 },
    /// A frame is whole, but its content makes no sense.
    #[error("invalid log entry at byte {offset}")]
    Nonsense { offset: u64 },
}

/// Content of a file.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Frames<'b> {
    /// Position of each frame, and its payload.
    pub(crate) payloads: Vec<(u64, &'b [u8])>,
    /// Length of the part of the file that is whole. What follows was never finished, and is cut off.
    pub(crate) whole_bytes: u64,
}

/// Makes the header of a new file.
pub(crate) fn header() -> [u8; HEADER_BYTES] {
    let mut header = [0; HEADER_BYTES];
    header[..8].copy_from_slice(&MAGIC);
    header[8..12].copy_from_slice(&VERSION.to_le_bytes());
    let crc = crc32fast::hash(&header[..12]);
    header[12..].copy_from_slice(&crc.to_le_bytes());
    header
}

/// Makes the frame of a payload for position `at` of a file whose first `synced` bytes are on the disk. The payload isn't empty.
pub(crate) fn frame(at: u64, synced: u64, payload: &[u8]) -> Vec<u8> {
    let mut frame = Vec::with_capacity(FRONT_BYTES + payload.len());
    frame.extend((payload.len() as u64).to_le_bytes());
    frame.extend(synced.to_le_bytes());
    frame.extend(crc(at, &frame, payload).to_le_bytes());
    frame.extend(payload);
    frame
}

fn crc(at: u64, numbers: &[u8], payload: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&at.to_le_bytes());
    crc.update(numbers);
    crc.update(payload);
    crc.finalize()
}

/// Splits a file into its frames.
///
/// # Errors
/// The bytes aren't what was written.
pub(crate) fn read(bytes: &[u8]) -> Result<Frames<'_>, Damage> {
    if bytes.len() < HEADER_BYTES || bytes.iter().all(|&byte| byte == 0) {
        // The file was never synced; otherwise all of its header would be there.
        return Ok(Frames::default());
    }
    check_header(bytes)?;
    let (mut payloads, mut at) = (Vec::new(), HEADER_BYTES);
    while at < bytes.len() {
        match WholeFrame::at(bytes, at) {
            Some(frame) => {
                payloads.push((at as u64, frame.payload));
                at += FRONT_BYTES + frame.payload.len();
            }
            None if is_known_to_be_synced(bytes, at) => return Err(Damage::Middle { offset: at as u64 }),
            None => break,
        }
    }
    Ok(Frames { payloads, whole_bytes: at as u64 })
}

fn check_header(bytes: &[u8]) -> Result<(), Damage> {
    if bytes[..HEADER_BYTES] == header() {
        return Ok(());
    }
    let version = u32::from_le_bytes([bytes[8], bytes[9], bytes[10], bytes[11]]);
    let crc = u32::from_le_bytes([bytes[12], bytes[13], bytes[14], bytes[15]]);
    let is_ours = bytes[..8] == MAGIC && crc == crc32fast::hash(&bytes[..12]);
    Err(if is_ours { Damage::Version { version } } else { Damage::NoCouncil })
}

struct WholeFrame<'b> {
    payload: &'b [u8],
    /// Number of bytes of the file that were on the disk when the frame was written.
    synced: u64,
}

impl<'b> WholeFrame<'b> {
    /// Reads the frame at that position; None: no whole frame begins there.
    fn at(bytes: &'b [u8], at: usize) -> Option<Self> {
        let (front, rest) = bytes.get(at..)?.split_first_chunk::<FRONT_BYTES>()?;
        let (length, more) = front.split_first_chunk()?;
        let (synced, told) = more.split_first_chunk()?;
        let (length, synced) = (u64::from_le_bytes(*length), u64::from_le_bytes(*synced));
        // These come first, because they are cheap and rule out almost every place where no frame begins.
        let length = usize::try_from(length).ok().filter(|&length| length > 0 && synced <= at as u64)?;
        let payload = rest.get(..length)?;
        (crc(at as u64, &front[..16], payload).to_le_bytes() == *told).then_some(Self { payload, synced })
    }
}

/// Returns true if a whole frame further on says that the missing part was on the disk.
fn is_known_to_be_synced(bytes: &[u8], missing: usize) -> bool {
    (missing + 1..bytes.len()).any(|at| WholeFrame::at(bytes, at).is_some_and(|frame| frame.synced > missing as u64))
}

/// Returns the payload of the frame at that position, which is known to be whole.
pub(crate) fn payload_at(bytes: &[u8], at: usize) -> &[u8] {
    let (length, _) = bytes[at..].split_first_chunk().expect("the frame is whole");
    &bytes[at + FRONT_BYTES..][..u64::from_le_bytes(*length) as usize]
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Makes a file in which each frame was synced before the next was written.
    fn file(payloads: &[Vec<u8>]) -> Vec<u8> {
        let mut file = header().to_vec();
        for payload in payloads {
            let at = file.len() as u64;
            file.extend(frame(at, at, payload));
        }
        file
    }

    fn payloads(bytes: &[u8]) -> Result<Vec<Vec<u8>>, Damage> {
        read(bytes).map(|frames| frames.payloads.into_iter().map(|(_, payload)| payload.to_vec()).collect())
    }

    #[test]
    fn a_file_of_another_kind_or_version_is_told() {
        assert_eq!(payloads(b"# a text that is long enough"), Err(Damage::NoCouncil));
        let mut other = header();
        other[8] = 9;
        let crc = crc32fast::hash(&other[..12]);
        other[12..].copy_from_slice(&crc.to_le_bytes());
        assert_eq!(payloads(&other), Err(Damage::Version { version: 9 }));
        assert_eq!((payloads(b""), payloads(&[0; 99])), (Ok(vec![]), Ok(vec![])));
    }

    #[test]
    fn what_was_not_synced_may_be_torn_before_what_is_whole_and_what_was_synced_may_not() {
        let [one, two] = [&b"one"[..], b"two"].map(<[u8]>::to_vec);
        let (header, first) = (header(), frame(16, 16, &one));
        let mut unsynced = [&header[..], &first, &frame(16 + first.len() as u64, 16, &two)].concat();
        unsynced[HEADER_BYTES + FRONT_BYTES] ^= 1;
        assert_eq!(payloads(&unsynced), Ok(vec![]));
        let mut synced = file(&[one, two]);
        synced[HEADER_BYTES + FRONT_BYTES] ^= 1;
        assert_eq!(payloads(&synced), Err(Damage::Middle { offset: HEADER_BYTES as u64 }));
    }

    fn written() -> impl Strategy<Value = Vec<Vec<u8>>> {
        proptest::collection::vec(proptest::collection::vec(any::<u8>(), 1..40), 1..8)
    }

    proptest! {
        #[test]
        fn a_file_cut_at_any_byte_holds_the_frames_before_the_cut(
            written in written(), cut in any::<prop::sample::Index>(),
        ) {
            let whole = file(&written);
            let cut = &whole[..cut.index(whole.len() + 1)];
            let read = payloads(cut).unwrap();
            prop_assert_eq!(&read[..], &written[..read.len()]);
            prop_assert!(cut.len() < whole.len() || read.len() == written.len());
        }

        #[test]
        fn a_flipped_bit_is_told_or_takes_the_last_frame_and_never_changes_one(
            written in written(), at in any::<prop::sample::Index>(), bit in 0..8_u8,
        ) {
            let mut damaged = file(&written);
            let at = at.index(damaged.len());
            damaged[at] ^= 1 << bit;
            match payloads(&damaged) {
                Err(_) => {}
                Ok(read) => prop_assert_eq!(&read[..], &written[..written.len() - 1]),
            }
        }
    }
}
