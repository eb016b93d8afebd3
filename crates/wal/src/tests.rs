//! Tests of intact, torn and corrupt logs.

use std::io;
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;

use proptest::prelude::*;

use super::*;

const FORMAT: Format = Format { magic: *b"TITANJNL", version: 2, max_payload_bytes: 1 << 20 };

/// Returns a file in which each frame was synced before the next was written.
fn file(payloads: &[Vec<u8>]) -> Vec<u8> {
    let mut file = FORMAT.header().to_vec();
    for payload in payloads {
        FORMAT.encode(file.len() as u64, file.len() as u64, payload, &mut file);
    }
    file
}

fn read(file: &[u8]) -> Result<(Vec<Vec<u8>>, Extent), Damage> {
    let mut payloads = Vec::new();
    let read_at = |offset: u64, buffer: &mut [u8]| {
        buffer.copy_from_slice(&file[offset as usize..][..buffer.len()]);
        Ok::<_, Damage>(())
    };
    let extent = scan(&FORMAT, file.len() as u64, read_at, |frame| {
        payloads.push(frame.payload.to_vec());
        Ok(())
    })?;
    Ok((payloads, extent))
}

fn payloads(file: &[u8]) -> Result<Vec<Vec<u8>>, Damage> {
    read(file).map(|(payloads, _)| payloads)
}

#[test]
fn the_bytes_on_disk_are_stable() {
    assert_eq!(file(&[b"one".to_vec()]), b"TITANJNL\x02\x00\x00\x00\x37\x5d\x8f\x4e\xf5\x03\x00\x32\xe8\xdb\x30one");
}

#[test]
fn a_file_of_another_kind_or_version_is_refused() {
    assert_eq!(payloads(b"# a text that is long enough"), Err(Damage::Header));
    assert_eq!(payloads(&Format { version: 9, ..FORMAT }.header()), Err(Damage::Version { version: 9 }));
    assert_eq!(payloads(b""), Ok(vec![]));
}

#[test]
fn trailing_zeros_are_not_a_frame() {
    let intact = file(&[b"one".to_vec(), b"two".to_vec()]);
    let (_, extent) = read(&[&intact[..], &[0; 4_096]].concat()).unwrap();
    assert_eq!(extent.intact_bytes, intact.len() as u64);
}

#[test]
fn only_an_unsynced_frame_may_be_torn_before_an_intact_one() {
    let mut unsynced = file(&[b"one".to_vec()]);
    FORMAT.encode(unsynced.len() as u64, HEADER_BYTES as u64, b"two", &mut unsynced);
    unsynced[HEADER_BYTES + 8] ^= 1;
    assert_eq!(payloads(&unsynced), Ok(vec![]));
    let mut synced = file(&[b"one".to_vec(), b"two".to_vec()]);
    synced[HEADER_BYTES + 8] ^= 1;
    assert_eq!(payloads(&synced), Err(Damage::Middle { offset: HEADER_BYTES as u64 }));
}

#[test]
fn frames_that_span_several_reads_are_intact() {
    let written: Vec<_> = [100_000, 1 << 20, 1, 300_000, 200_000].map(|length| vec![length as u8; length]).into();
    assert!(payloads(&file(&written)).unwrap() == written);
}

#[test]
fn a_real_file_is_private_and_appends_after_a_truncation() -> io::Result<()> {
    let directory = tempfile::tempdir()?;
    let path = directory.path().join("log");
    let mut writer = Writer::open(open_file(&path)?, FORMAT, 0)?;
    let end = writer.append(b"one");
    writer.append(b"two");
    writer.sync()?;
    let mut writer = Writer::open(open_file(&path)?, FORMAT, end)?;
    writer.append(b"three");
    writer.flush()?;
    assert_eq!(payloads(&std::fs::read(&path)?)?, [&b"one"[..], b"three"]);
    assert_eq!(path.metadata()?.permissions().mode() & 0o777, 0o600);
    Ok(())
}

fn written() -> impl Strategy<Value = Vec<Vec<u8>>> {
    proptest::collection::vec(proptest::collection::vec(any::<u8>(), 1..40), 1..8)
}

proptest! {
    #[test]
    fn a_file_cut_at_any_byte_holds_the_frames_before_the_cut(written in written(), cut in any::<prop::sample::Index>()) {
        let intact = file(&written);
        let cut = &intact[..cut.index(intact.len() + 1)];
        let read = payloads(cut).unwrap();
        prop_assert_eq!(&read[..], &written[..read.len()]);
        prop_assert!(cut.len() < intact.len() || read.len() == written.len());
    }

    #[test]
    fn a_flipped_bit_is_reported_or_drops_the_last_frame(
        written in written(), at in any::<prop::sample::Index>(), bit in 0..8_u8,
    ) {
        let mut damaged = file(&written);
        let at = at.index(damaged.len());
        damaged[at] ^= 1 << bit;
        if let Ok(read) = payloads(&damaged) {
            prop_assert_eq!(&read[..], &written[..written.len() - 1]);
        }
    }

    #[test]
    fn a_torn_tail_is_cut_off_and_later_frames_are_readable(
        written in written(), torn in proptest::collection::vec(any::<u8>(), 0..40),
    ) {
        let storage = Arc::new(MemoryStorage::default());
        storage.append(&[file(&written), torn].concat()).unwrap();
        let (_, extent) = read(&storage.bytes()).unwrap();
        let mut writer = Writer::open(storage.clone(), FORMAT, extent.intact_bytes).unwrap();
        writer.append(b"next");
        writer.flush().unwrap();
        prop_assert_eq!(payloads(&storage.bytes()).unwrap().len(), written.len() + 1);
    }
}
