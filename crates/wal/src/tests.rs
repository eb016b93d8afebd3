//! Tests of logs that are intact, torn (partly written before a crash) or corrupt.

use std::io;
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;

use proptest::prelude::*;

use super::*;

const FORMAT: WalFormat = WalFormat { magic: *b"TITANJNL", version: 2, max_payload_bytes: 1 << 20 };
/// An offset inside the payload of the first frame, provided that the payload is only a few bytes long.
const FIRST_PAYLOAD_OFFSET: usize = HEADER_BYTES + 8;

/// Encodes a log in which each frame was synced before the next was written.
fn encode_log(payloads: &[Vec<u8>]) -> Vec<u8> {
    let mut log = FORMAT.header().to_vec();
    for payload in payloads {
        FORMAT.encode_frame(log.len() as u64, log.len() as u64, payload, &mut log);
    }
    log
}

fn scan_log(log: &[u8]) -> Result<(Vec<Vec<u8>>, WalExtent), WalReadError> {
    let mut payloads = Vec::new();
    let read_at = |offset: u64, buffer: &mut [u8]| {
        buffer.copy_from_slice(&log[offset as usize..][..buffer.len()]);
        Ok::<_, WalReadError>(())
    };
    let extent = scan(&FORMAT, log.len() as u64, read_at, |frame| {
        payloads.push(frame.payload.to_vec());
        Ok(())
    })?;
    Ok((payloads, extent))
}

fn read_payloads(log: &[u8]) -> Result<Vec<Vec<u8>>, WalReadError> {
    scan_log(log).map(|(payloads, _)| payloads)
}

#[test]
fn on_disk_format_is_stable() {
    assert_eq!(
        encode_log(&[b"one".to_vec()]),
        b"TITANJNL\x02\x00\x00\x00\x37\x5d\x8f\x4e\xf5\x03\x00\x32\xe8\xdb\x30one"
    );
}

#[test]
fn wrong_magic_or_version_is_rejected() {
    assert_eq!(read_payloads(b"# a text that is long enough"), Err(WalReadError::InvalidHeader));
    assert_eq!(
        read_payloads(&WalFormat { version: 9, ..FORMAT }.header()),
        Err(WalReadError::UnsupportedVersion { version: 9 })
    );
    assert_eq!(read_payloads(b""), Ok(vec![]));
}

#[test]
fn trailing_zeros_are_ignored() {
    let intact_log = encode_log(&[b"one".to_vec(), b"two".to_vec()]);
    let (_, extent) = scan_log(&[&intact_log[..], &[0; 4_096]].concat()).unwrap();
    assert_eq!(extent.intact_bytes, intact_log.len() as u64);
}

#[test]
fn invalid_frame_is_corruption_only_if_synced() {
    let mut unsynced_log = encode_log(&[b"one".to_vec()]);
    // The second frame records that only the header was synced when it was written.
    FORMAT.encode_frame(unsynced_log.len() as u64, HEADER_BYTES as u64, b"two", &mut unsynced_log);
    unsynced_log[FIRST_PAYLOAD_OFFSET] ^= 1;
    assert_eq!(read_payloads(&unsynced_log), Ok(vec![]));
    let mut synced_log = encode_log(&[b"one".to_vec(), b"two".to_vec()]);
    synced_log[FIRST_PAYLOAD_OFFSET] ^= 1;
    assert_eq!(read_payloads(&synced_log), Err(WalReadError::CorruptFrame { offset: HEADER_BYTES as u64 }));
}

#[test]
fn frames_can_span_multiple_reads() {
    let payloads: Vec<_> = [100_000, 1 << 20, 1, 300_000, 200_000].map(|length| vec![length as u8; length]).into();
    assert!(read_payloads(&encode_log(&payloads)).unwrap() == payloads);
}

#[test]
fn file_storage_is_private_and_appends_after_truncation() -> io::Result<()> {
    let directory = tempfile::tempdir()?;
    let path = directory.path().join("log");
    let mut writer = WalWriter::open(open_file(&path)?, FORMAT, 0)?;
    let first_frame_end = writer.append(b"one");
    writer.append(b"two");
    writer.sync()?;
    let mut writer = WalWriter::open(open_file(&path)?, FORMAT, first_frame_end)?;
    writer.append(b"three");
    writer.flush()?;
    assert_eq!(read_payloads(&std::fs::read(&path)?)?, [&b"one"[..], b"three"]);
    assert_eq!(path.metadata()?.permissions().mode() & 0o777, 0o600);
    Ok(())
}

fn arbitrary_payloads() -> impl Strategy<Value = Vec<Vec<u8>>> {
    proptest::collection::vec(proptest::collection::vec(any::<u8>(), 1..40), 1..8)
}

proptest! {
    #[test]
    fn truncated_log_yields_prefix_of_frames(payloads in arbitrary_payloads(), cut_index in any::<prop::sample::Index>()) {
        let intact_log = encode_log(&payloads);
        let truncated_log = &intact_log[..cut_index.index(intact_log.len() + 1)];
        let recovered = read_payloads(truncated_log).unwrap();
        prop_assert_eq!(&recovered[..], &payloads[..recovered.len()]);
        prop_assert!(truncated_log.len() < intact_log.len() || recovered.len() == payloads.len());
    }

    #[test]
    fn flipped_bit_is_reported_or_drops_last_frame(
        payloads in arbitrary_payloads(), byte_index in any::<prop::sample::Index>(), bit in 0..8_u8,
    ) {
        let mut corrupt_log = encode_log(&payloads);
        let offset = byte_index.index(corrupt_log.len());
        corrupt_log[offset] ^= 1 << bit;
        if let Ok(recovered) = read_payloads(&corrupt_log) {
            prop_assert_eq!(&recovered[..], &payloads[..payloads.len() - 1]);
        }
    }

    #[test]
    fn open_truncates_torn_tail_before_appending(
        payloads in arbitrary_payloads(), torn_tail in proptest::collection::vec(any::<u8>(), 0..40),
    ) {
        let storage = Arc::new(MemoryStorage::default());
        storage.append(&[encode_log(&payloads), torn_tail].concat()).unwrap();
        let (_, extent) = scan_log(&storage.content()).unwrap();
        let mut writer = WalWriter::open(storage.clone(), FORMAT, extent.intact_bytes).unwrap();
        writer.append(b"next");
        writer.flush().unwrap();
        prop_assert_eq!(read_payloads(&storage.content()).unwrap().len(), payloads.len() + 1);
    }
}
