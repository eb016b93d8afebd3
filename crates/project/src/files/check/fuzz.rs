//! Fuzzes the validation of the output files that hosts send.

use titan_fuzz::{arbitrary, check, draw, mutate, with_memory_limit};
use titan_proto::capture::encode_header;
use titan_proto::files::{encode_entry, is_safe_relative_path};

use super::*;

/// Memory that the decoder may preallocate because of an untrusted length prefix.
const MAX_PREALLOCATED_BYTES: usize = 4 << 20;

fn arbitrary_entry() -> FileEntry {
    let path_fragments = ["out", "/", "..", ".", "a", "b", "\0", "x.png", "\u{e4}"];
    let task_path = (draw::pick(&["", "out/"]).to_owned() + &draw::text(&path_fragments, 6)).into_bytes();
    let kind = match draw::below(3) {
        0 => FileEntryKind::File { size_bytes: draw::below(4) as u64, content: ContentSource::Inline },
        1 => FileEntryKind::Symlink { target: draw::text(&path_fragments, 6).into_bytes() },
        _ => arbitrary::value(),
    };
    FileEntry { path: task_path, mode: draw::number() as u32, mtime_ns: draw::number().cast_signed(), kind }
}

fn arbitrary_stream() -> Vec<u8> {
    let mut stream = Vec::new();
    // Usually include an entry for each declared output, because a stream that lacks one is rejected.
    for task_path in ["out", "x.png"] {
        if draw::one_in(8) {
            continue;
        }
        let entry = FileEntry { path: task_path.into(), mode: 0o755, mtime_ns: 0, kind: FileEntryKind::Directory };
        let payload = encode_entry(&entry).unwrap();
        stream.extend(encode_header(CaptureChannel::Entry, payload.len() as u32).into_iter().chain(payload));
    }
    for _ in 0..draw::below(6) {
        let (channel, payload) = match draw::below(3) {
            0 => (CaptureChannel::Content, draw::bytes(4)),
            _ => (CaptureChannel::Entry, encode_entry(&arbitrary_entry()).unwrap_or_default()),
        };
        stream.extend(encode_header(channel, payload.len() as u32));
        stream.extend(payload);
    }
    if draw::one_in(2) {
        mutate::bytes(&mut stream);
    }
    stream
}

#[test]
fn accepted_streams_contain_only_declared_paths() {
    check!(|| {
        let stream = arbitrary_stream();
        let chunk_len = 1 + draw::below(50);
        with_memory_limit(MAX_PREALLOCATED_BYTES + 64 * stream.len(), || {
            let outputs = ["out", "*.png"].map(|text| DeclaredOutput::new(text.as_bytes(), true).unwrap()).to_vec();
            let mut output_check = OutputCheck::new(&TaskFiles { outputs, ..TaskFiles::default() }).unwrap();
            for chunk in stream.chunks(chunk_len) {
                output_check.push(chunk);
            }
            if output_check.finish().is_ok() {
                let mut decoder = FileEntryDecoder::default();
                let mut entries = Vec::new();
                let on_record = |channel, payload: &[u8]| {
                    entries.extend(
                        (channel == CaptureChannel::Entry)
                            .then(|| decoder.push(payload).unwrap())
                            .into_iter()
                            .flatten(),
                    );
                };
                RecordSplitter::default().push(&stream, on_record).unwrap();
                for path in entries.iter().map(|entry| &entry.path[..]) {
                    // A declared directory covers all of its contents.
                    let first_component = path.split(|byte| *byte == b'/').next().unwrap_or_default();
                    let is_declared = first_component == b"out" || first_component.ends_with(b".png");
                    assert!(is_safe_relative_path(path) && is_declared, "{}", path.escape_ascii());
                }
            }
        });
    });
}
