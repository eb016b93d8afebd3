//! The file from which another process can tell a task's changes from its inputs, if the agent is killed.
//!
//! Its modification time is when the inputs were complete. Where timestamps miss writes, it contains the inputs' hashes.

use std::fs::{self, Metadata};
use std::io;
use std::path::Path;

use titan_collections::SortedMap;
use titan_proto::codec;
use titan_proto::files::{BlobId, Entry};

use super::changes::{Change, ChangeList, walk};
use super::stamp::{Stamp, hash_of, stamp};

pub(super) fn write_hashes<'e>(marker: &Path, inputs: impl Iterator<Item = &'e Entry>) -> io::Result<()> {
    let hashes: SortedMap<&[u8], BlobId> = inputs.filter_map(|input| Some((&input.place[..], input.blob()?))).collect();
    fs::write(marker, codec::encode_long(&hashes).map_err(io::Error::other)?)
}

/// Returns what a task has written in a directory. Without a marker, that is everything.
pub(crate) fn changes_since(marker: &Path, directory: &Path) -> Vec<Change> {
    let started = fs::metadata(marker).ok().map(|marker| stamp(&marker).modified);
    let hashes: SortedMap<Vec<u8>, BlobId> =
        fs::read(marker).ok().and_then(|bytes| codec::decode_long(&bytes).ok()).unwrap_or_default();
    let is_written = |place: &[u8], metadata: &Metadata| {
        let Stamp { modified, changed, .. } = stamp(metadata);
        started.is_none_or(|started| changed > started || modified >= started)
            || (metadata.is_file() && hashes.get(place).is_some_and(|it| hash_of(directory, place).ok() != Some(*it)))
    };
    let mut changes = ChangeList::new(directory, []);
    walk(directory, |place, metadata| {
        if is_written(place, metadata) {
            changes.add(place, metadata);
        }
    });
    changes.finish().0
}
