//! Fuzz target: what hosts send as a task's files.

use titan_fuzz::{arbitrary, check, draw, mutate, with_memory_limit};
use titan_proto::capture::header;
use titan_proto::files::{encode_entry, is_inside};

use super::*;

/// Memory that may be reserved for a list that an entry claims to be long.
const BOUND_BYTES: usize = 4 << 20;

fn entry() -> Entry {
    let names = ["out", "/", "..", ".", "a", "b", "\0", "x.png", "\u{e4}"];
    let place = (draw::pick(&["", "out/"]).to_owned() + &draw::text(&names, 6)).into_bytes();
    let kind = match draw::below(3) {
        0 => EntryKind::File { bytes: draw::below(4) as u64, content: Content::Follows },
        1 => EntryKind::Link { target: draw::text(&names, 6).into_bytes() },
        _ => arbitrary::value(),
    };
    Entry { place, mode: draw::number() as u32, mtime_ns: draw::number().cast_signed(), kind }
}

fn stream() -> Vec<u8> {
    let mut stream = Vec::new();
    // A stream is accepted only if it has every declared output.
    for place in ["out", "x.png"].into_iter().filter(|_| !draw::one_in(8)) {
        let entry = Entry { place: place.into(), mode: 0o755, mtime_ns: 0, kind: EntryKind::Folder };
        let bytes = encode_entry(&entry).unwrap();
        stream.extend(header(Channel::Entry, bytes.len() as u32).into_iter().chain(bytes));
    }
    for _ in 0..draw::below(6) {
        let (channel, bytes) = match draw::below(3) {
            0 => (Channel::Content, draw::bytes(4)),
            _ => (Channel::Entry, encode_entry(&entry()).unwrap_or_default()),
        };
        stream.extend(header(channel, bytes.len() as u32));
        stream.extend(bytes);
    }
    if draw::one_in(2) {
        mutate::bytes(&mut stream);
    }
    stream
}

#[test]
fn files_of_hosts() {
    check!(|| {
        let stream = stream();
        let cut = 1 + draw::below(50);
        with_memory_limit(BOUND_BYTES + 64 * stream.len(), || {
            let outputs = ["out", "*.png"].map(|text| Output::new(text.as_bytes(), true).unwrap()).to_vec();
            let mut check = OutputCheck::new(&TaskFiles { outputs, ..TaskFiles::default() }).unwrap();
            stream.chunks(cut).for_each(|piece| check.push(piece));
            if check.finish().is_ok() {
                let (mut reader, mut entries) = (EntryReader::default(), Vec::new());
                let read = |channel, bytes: &[u8]| {
                    entries
                        .extend((channel == Channel::Entry).then(|| reader.push(bytes).unwrap()).into_iter().flatten());
                };
                Splitter::default().push(&stream, read).unwrap();
                for target in entries.iter().map(|entry| &entry.place[..]) {
                    // A folder stands for all that is in it.
                    let first = target.split(|byte| *byte == b'/').next().unwrap_or_default();
                    let is_declared = first == b"out" || first.ends_with(b".png");
                    assert!(is_inside(target) && is_declared, "{}", target.escape_ascii());
                }
            }
        });
    });
}
