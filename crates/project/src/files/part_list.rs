//! Builds the hashed lists of parts that signatures and named files are stored as.

use titan_manager::journal::{PartList, SignaturePart, TaskIdentity};
use titan_proto::hash::BlobHasher;

/// Maximum size of the files in a [`PartList`], which must fit into an entry of the journal.
const MAX_LISTED_FILE_BYTES: usize = 512 << 10;
/// Upper bound on the encoded size of a part, without its name.
const PART_OVERHEAD_BYTES: usize = 20;

/// Hashes and lists `parts`, which must be in ascending order.
pub(crate) fn part_list(parts: impl Iterator<Item = (SignaturePart, u64)>) -> PartList {
    let mut list = PartList { hash: TaskIdentity([0; 16]), parts: parts.collect(), has_all_files: true };
    let mut hasher = BlobHasher::default();
    for (part, value) in &list.parts {
        let (tag, name): (u8, &[u8]) = match part {
            SignaturePart::Command => (b'c', b""),
            SignaturePart::Outputs => (b'o', b""),
            SignaturePart::Variable(name) => (b'v', name),
            SignaturePart::Service(name) => (b's', name.as_bytes()),
            SignaturePart::PythonEnvironment => (b'p', b""),
            SignaturePart::CondaEnvironment => (b'e', b""),
            SignaturePart::OldOutputs => (b'l', b""),
            SignaturePart::InputOrder => (b'i', b""),
            SignaturePart::DefaultBash => (b'b', b""),
            SignaturePart::File(path) => (b'f', path),
        };
        for bytes in [&[tag][..], name, b"\0", &value.to_le_bytes()] {
            hasher.update(bytes);
        }
    }
    list.hash = TaskIdentity::from_sha256(hasher.finish());
    if listed_file_bytes(&list) > MAX_LISTED_FILE_BYTES {
        omit_files(&mut list);
    }
    list
}

pub(crate) fn listed_file_bytes(list: &PartList) -> usize {
    let size_bytes = |(part, _): &(SignaturePart, u64)| match part {
        SignaturePart::File(path) => path.len() + PART_OVERHEAD_BYTES,
        _ => 0,
    };
    list.parts.iter().map(size_bytes).sum()
}

pub(crate) fn omit_files(list: &mut PartList) {
    list.parts.retain(|(part, _)| !matches!(part, SignaturePart::File(_)));
    list.parts.shrink_to_fit();
    list.has_all_files = false;
}
