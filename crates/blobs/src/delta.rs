//! Finds the parts of a blob that an earlier version of its file, the *basis*, already has.
//!
//! Both versions are cut into content-defined chunks, so an insertion changes only the chunks around it. The sender
//! describes a range of the blob with a *signature*: the length and a short hash of each chunk. The receiver copies the
//! chunks that it finds in the basis, and requests the others. The hash of the whole blob decides whether the result is
//! right.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use fastcdc::v2020::FastCDC;
use titan_proto::files::{BlobId, MAX_SIGNATURE_RANGE_BYTES};

const MIN_CHUNK_BYTES: usize = 4 << 10;
const AVERAGE_CHUNK_BYTES: usize = 16 << 10;
const MAX_CHUNK_BYTES: usize = 64 << 10;
/// Number of indexed chunks at which the earlier half is dropped, which bounds the memory for a huge basis.
const MAX_INDEXED_CHUNKS: usize = 1 << 18;

/// A chunk's entry in a signature: its length as a little-endian `u32`, followed by the start of its hash.
type ChunkKey = [u8; 16];

fn chunk_keys(data: &[u8]) -> impl Iterator<Item = ChunkKey> {
    FastCDC::new(data, MIN_CHUNK_BYTES, AVERAGE_CHUNK_BYTES, MAX_CHUNK_BYTES).map(|chunk| {
        let mut key = ChunkKey::default();
        key[..4].copy_from_slice(&(chunk.length as u32).to_le_bytes());
        key[4..].copy_from_slice(&BlobId::of(&data[chunk.offset..][..chunk.length]).0[..12]);
        key
    })
}

fn chunk_bytes(key: &ChunkKey) -> u64 {
    u32::from_le_bytes([key[0], key[1], key[2], key[3]]).into()
}

/// Returns the signature of a range of a blob.
pub fn signature(data: &[u8]) -> Vec<u8> {
    chunk_keys(data).flatten().collect()
}

/// Returns the maximum length of the signature of `range_bytes` bytes.
pub(crate) fn max_signature_bytes(range_bytes: u64) -> u64 {
    (range_bytes / MIN_CHUNK_BYTES as u64 + 1) * size_of::<ChunkKey>() as u64
}

/// The chunks of a range of a blob, in order.
#[derive(Debug)]
pub(crate) struct Signature<'a>(&'a [ChunkKey]);

impl<'a> Signature<'a> {
    /// Parses the signature of `range_bytes` bytes. Returns `None` if it is malformed.
    ///
    /// Unless the range is the end of the blob, its last chunk was cut short, and is left for the next range.
    pub(crate) fn parse(bytes: &'a [u8], range_bytes: u64, is_end_of_blob: bool) -> Option<Self> {
        let (keys, []) = bytes.as_chunks() else { return None };
        let has_valid_chunks = keys.iter().all(|key| (1..=MAX_CHUNK_BYTES as u64).contains(&chunk_bytes(key)));
        if !has_valid_chunks || keys.iter().map(chunk_bytes).sum::<u64>() != range_bytes {
            return None;
        }
        Some(Self(without_cut_chunk(keys, is_end_of_blob)))
    }
}

fn without_cut_chunk(keys: &[ChunkKey], is_end_of_file: bool) -> &[ChunkKey] {
    match keys {
        [whole_chunks @ .., _] if !is_end_of_file && !whole_chunks.is_empty() => whole_chunks,
        _ => keys,
    }
}

/// An earlier version of a file, and an index of the chunks in its first `indexed_bytes`.
#[derive(Debug)]
pub(crate) struct Basis {
    file: File,
    pub(crate) size_bytes: u64,
    indexed_bytes: u64,
    chunk_offsets: BTreeMap<ChunkKey, u64>,
}

impl Basis {
    pub(crate) fn new(file: File) -> io::Result<Self> {
        Ok(Self { size_bytes: file.metadata()?.len(), file, indexed_bytes: 0, chunk_offsets: BTreeMap::new() })
    }

    /// Extends the index until it covers the first `end` bytes.
    pub(crate) fn index_up_to(&mut self, end: u64) -> io::Result<()> {
        while self.indexed_bytes < end.min(self.size_bytes) {
            let range = self.indexed_bytes..self.size_bytes.min(self.indexed_bytes + MAX_SIGNATURE_RANGE_BYTES);
            let keys: Vec<ChunkKey> = chunk_keys(&self.read(range.clone())?).collect();
            for key in without_cut_chunk(&keys, range.end == self.size_bytes) {
                self.chunk_offsets.insert(*key, self.indexed_bytes);
                self.indexed_bytes += chunk_bytes(key);
            }
            if self.chunk_offsets.len() > MAX_INDEXED_CHUNKS {
                let first_offset = self.chunk_offsets.values().copied().min().unwrap_or_default();
                let middle = first_offset.midpoint(self.indexed_bytes);
                self.chunk_offsets.retain(|_, offset| *offset >= middle);
            }
        }
        Ok(())
    }

    /// Returns the length of each chunk of `signature`, and its offset in the basis if the index has it.
    pub(crate) fn locate(&self, signature: &Signature<'_>) -> impl Iterator<Item = (u64, Option<u64>)> {
        signature.0.iter().map(|key| (chunk_bytes(key), self.chunk_offsets.get(key).copied()))
    }

    pub(crate) fn read(&self, range: Range<u64>) -> io::Result<Vec<u8>> {
        let mut data = vec![0; (range.end - range.start) as usize];
        self.file.read_exact_at(&mut data, range.start).map(|()| data)
    }
}
