//! Splits an executable or library into chunks, each of which a host acknowledges before it gets the next one.
//!
//! Pipes, ssh and TCP buffer several megabytes, so only these acknowledgements show progress. Each one also measures the
//! link, which determines the size of the next chunk. Chunks are compressed, unless the link is so fast that compression
//! would slow the upload down. The compressed data is cached and shared by all hosts.

use std::io::{self, Write};
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crc::{CRC_32_CKSUM, Crc, Table};
use flate2::Compression;
use flate2::write::GzEncoder;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::OnceCell;
use tokio::task::{JoinHandle, spawn_blocking};

/// A chunk consists of whole blocks of this size, and the first chunk of a single one.
const BLOCK_BYTES: usize = 64 << 10;
/// A chunk is at most this many times as large as its predecessor, because a short burst overstates a link's speed.
const MAX_CHUNK_GROWTH: usize = 16;
/// The number of blocks that one thread compresses.
const BLOCKS_PER_THREAD: usize = 16;
/// A link counts as fast if the host acknowledges a chunk within this time, or within this time per MiB. At that speed,
/// compression and decompression cost more time than they save.
const FAST_LINK_THRESHOLD: Duration = Duration::from_millis(50);
/// Level 2 halves the size of an agent in 0.2 s of CPU time. Higher levels save another 5% but take three times as
/// long.
const COMPRESSION_LEVEL: Compression = Compression::new(2);
/// The CRC that POSIX `cksum` uses.
const CKSUM: Crc<u32, Table<16>> = Crc::<u32, Table<16>>::new(&CRC_32_CKSUM);

/// The encoding of uploaded data. A host accepts `Gzip` only if it has `gzip` installed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum UploadEncoding {
    Gzip,
    Plain,
}

impl UploadEncoding {
    fn as_str(self) -> &'static str {
        match self {
            Self::Gzip => "gzip",
            Self::Plain => "plain",
        }
    }
}

/// The contents of a file to upload. Clones share the data and its cached compressed form and checksum.
#[derive(Debug, Clone)]
pub(crate) struct UploadPayload {
    bytes: Arc<Vec<u8>>,
    /// Each block is compressed separately, so any sequence of them forms a multi-member gzip stream.
    compressed_blocks: Arc<[OnceLock<Vec<u8>>]>,
    checksum: Arc<OnceCell<u32>>,
}

impl UploadPayload {
    pub(crate) fn new(bytes: Vec<u8>) -> Self {
        let compressed_blocks = bytes.chunks(BLOCK_BYTES).map(|_| OnceLock::new()).collect();
        Self { bytes: Arc::new(bytes), compressed_blocks, checksum: Arc::default() }
    }

    #[cfg(test)]
    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Starts an upload to a host that accepts the given encoding.
    pub(super) fn start_upload(&self, accepted_encoding: UploadEncoding) -> HostUpload<'_> {
        HostUpload {
            payload: self,
            accepted_encoding,
            last_blocks: 0..0,
            last_chunk_bytes: 0,
            next_block_count: 1,
            next_encoding: UploadEncoding::Plain,
            sent_bytes: 0,
        }
    }

    fn block_count(&self) -> usize {
        self.compressed_blocks.len()
    }

    fn plain_blocks(&self, indices: Range<usize>) -> &[u8] {
        &self.bytes[indices.start * BLOCK_BYTES..self.bytes.len().min(indices.end * BLOCK_BYTES)]
    }

    fn compressed_block(&self, index: usize) -> &[u8] {
        self.compressed_blocks[index].get_or_init(|| gzip(self.plain_blocks(index..index + 1)))
    }

    /// Compresses those of the given blocks that are not cached yet, on other threads.
    async fn compress(&self, indices: Range<usize>) {
        let missing: Vec<usize> = indices.filter(|index| self.compressed_blocks[*index].get().is_none()).collect();
        let spawn = |indices: &[usize]| {
            let (payload, indices) = (self.clone(), indices.to_vec());
            spawn_blocking(move || {
                for index in indices {
                    payload.compressed_block(index);
                }
            })
        };
        for task in missing.chunks(BLOCKS_PER_THREAD).map(spawn).collect::<Vec<_>>() {
            join_blocking(task).await;
        }
    }

    async fn checksum(&self) -> u32 {
        let bytes = Arc::clone(&self.bytes);
        *self.checksum.get_or_init(|| join_blocking(spawn_blocking(move || cksum(&bytes)))).await
    }
}

/// A part of a file, in the format that `receive_chunk.sh` describes.
pub(super) struct UploadChunk<'p> {
    encoding: UploadEncoding,
    data: Vec<&'p [u8]>,
    /// The `cksum` of the entire file. Only the last chunk has it.
    checksum: Option<u32>,
}

impl UploadChunk<'_> {
    /// An empty chunk, which only restarts the host's timeout.
    pub(super) const KEEPALIVE: Self = Self { encoding: UploadEncoding::Plain, data: Vec::new(), checksum: None };

    pub(super) fn size_bytes(&self) -> usize {
        self.data.iter().map(|part| part.len()).sum()
    }

    pub(super) fn is_last(&self) -> bool {
        self.checksum.is_some()
    }

    pub(super) async fn write_to(&self, writer: &mut (impl AsyncWrite + Unpin + ?Sized)) -> io::Result<()> {
        let cksum_suffix = self.checksum.map(|checksum| format!(" {checksum}")).unwrap_or_default();
        let header = format!("{} {}{cksum_suffix}\n", self.size_bytes(), self.encoding.as_str());
        writer.write_all(header.as_bytes()).await?;
        for part in &self.data {
            writer.write_all(part).await?;
        }
        writer.flush().await
    }
}

/// The state of an upload to one host.
pub(super) struct HostUpload<'p> {
    payload: &'p UploadPayload,
    accepted_encoding: UploadEncoding,
    /// The blocks of the most recent chunk.
    last_blocks: Range<usize>,
    /// The size of the most recent chunk, after compression.
    last_chunk_bytes: usize,
    next_block_count: usize,
    next_encoding: UploadEncoding,
    /// The size of all chunks so far, after compression.
    sent_bytes: u64,
}

impl<'p> HostUpload<'p> {
    pub(super) fn sent_bytes(&self) -> u64 {
        self.sent_bytes
    }

    /// Returns the size of the part of the file that follows the most recent chunk.
    pub(super) fn remaining_bytes(&self) -> u64 {
        self.payload.bytes.len().saturating_sub(self.last_blocks.end * BLOCK_BYTES) as u64
    }

    pub(super) async fn next_chunk(&mut self) -> UploadChunk<'p> {
        let payload = self.payload;
        let blocks = self.last_blocks.end..payload.block_count().min(self.last_blocks.end + self.next_block_count);
        let data = match self.next_encoding {
            UploadEncoding::Plain => vec![payload.plain_blocks(blocks.clone())],
            UploadEncoding::Gzip => {
                payload.compress(blocks.clone()).await;
                blocks.clone().map(|index| payload.compressed_block(index)).collect()
            }
        };
        let checksum = if blocks.end == payload.block_count() { Some(payload.checksum().await) } else { None };
        let chunk = UploadChunk { encoding: self.next_encoding, data, checksum };
        self.last_blocks = blocks;
        self.last_chunk_bytes = chunk.size_bytes();
        self.sent_bytes += chunk.size_bytes() as u64;
        chunk
    }

    /// Records that the most recent chunk took `chunk_time`, and plans the next one to take `target_time`. Returns how
    /// long the rest of the file would take at this speed.
    pub(super) fn record_ack(&mut self, chunk_time: Duration, target_time: Duration) -> Duration {
        let block_count = self.last_blocks.len();
        let block_time = chunk_time / block_count as u32;
        self.next_block_count =
            (target_time.div_duration_f64(block_time) as usize).clamp(1, block_count * MAX_CHUNK_GROWTH);
        let size_mib = (self.last_chunk_bytes as f64 / f64::from(1 << 20)).max(1.0);
        let is_fast = chunk_time < FAST_LINK_THRESHOLD.mul_f64(size_mib);
        self.next_encoding = if is_fast { UploadEncoding::Plain } else { self.accepted_encoding };
        block_time * (self.payload.block_count() - self.last_blocks.end) as u32
    }
}

/// Waits for a blocking task and propagates its panic. Never returns if the runtime is shutting down.
pub(super) async fn join_blocking<T>(task: JoinHandle<T>) -> T {
    match task.await.map_err(tokio::task::JoinError::try_into_panic) {
        Ok(output) => output,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        Err(Err(_)) => std::future::pending().await,
    }
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), COMPRESSION_LEVEL);
    encoder.write_all(bytes).and_then(|()| encoder.finish()).expect("writing to a Vec cannot fail")
}

/// Computes the POSIX `cksum`: the CRC of the data followed by its length, in as few little-endian bytes as possible.
fn cksum(bytes: &[u8]) -> u32 {
    let mut digest = CKSUM.digest();
    digest.update(bytes);
    let length_le_bytes = bytes.len().to_le_bytes();
    let significant_len = length_le_bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    digest.update(&length_le_bytes[..significant_len]);
    digest.finalize()
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use flate2::read::MultiGzDecoder;

    use super::*;

    const TARGET_TIME: Duration = Duration::from_secs(2);
    /// The times that each chunk takes.
    const FAST_LINK: Duration = Duration::from_millis(1);
    const SLOW_LINK: Duration = Duration::from_secs(1);

    fn compressible_bytes(length: usize) -> Vec<u8> {
        (0..u32::MAX).flat_map(u32::to_le_bytes).take(length).collect()
    }

    /// Uploads `bytes` to a buffer, and checks the result. Returns the encoding and the number of blocks of each chunk.
    async fn round_trip(bytes: &[u8], encoding: UploadEncoding, chunk_time: Duration) -> Vec<String> {
        let payload = UploadPayload::new(bytes.to_vec());
        let mut upload = payload.start_upload(encoding);
        let mut received = Vec::new();
        let mut chunks = Vec::new();
        while received.len() < bytes.len() {
            let mut chunk = Vec::new();
            upload.next_chunk().await.write_to(&mut chunk).await.unwrap();
            upload.record_ack(chunk_time, TARGET_TIME);
            let header_len = chunk.iter().position(|byte| *byte == b'\n').unwrap();
            let header: Vec<&str> = std::str::from_utf8(&chunk[..header_len]).unwrap().split(' ').collect();
            assert_eq!(chunk.len(), header_len + 1 + header[0].parse::<usize>().unwrap());
            let previous_len = received.len();
            match header[1] {
                "gzip" => {
                    MultiGzDecoder::new(&chunk[header_len + 1..]).read_to_end(&mut received).unwrap();
                }
                _ => received.extend(&chunk[header_len + 1..]),
            }
            let expected_cksum = (received.len() == bytes.len()).then(|| cksum(bytes).to_string());
            assert_eq!(header.get(2).copied(), expected_cksum.as_deref());
            chunks.push(format!("{} {}", header[1], (received.len() - previous_len).div_ceil(BLOCK_BYTES)));
        }
        assert!(received == bytes, "{} {encoding:?} {chunk_time:?}", bytes.len());
        chunks
    }

    #[tokio::test]
    async fn payload_round_trips_with_every_encoding() {
        for length in [1, BLOCK_BYTES, BLOCK_BYTES + 1, BLOCK_BYTES * 18 + 1] {
            for encoding in [UploadEncoding::Gzip, UploadEncoding::Plain] {
                for chunk_time in [SLOW_LINK, FAST_LINK, Duration::ZERO] {
                    round_trip(&compressible_bytes(length), encoding, chunk_time).await;
                }
            }
        }
    }

    #[tokio::test]
    async fn slow_link_gets_small_compressed_chunks() {
        let bytes = compressible_bytes(BLOCK_BYTES * 7);
        assert_eq!(round_trip(&bytes, UploadEncoding::Gzip, SLOW_LINK).await, ["plain 1", "gzip 2", "gzip 4"]);
        assert_eq!(round_trip(&bytes, UploadEncoding::Gzip, FAST_LINK).await, ["plain 1", "plain 6"]);
        assert_eq!(round_trip(&bytes, UploadEncoding::Plain, SLOW_LINK).await, ["plain 1", "plain 2", "plain 4"]);
    }

    /// The expected values come from `printf 123456789 | cksum` and `cksum </dev/null`.
    #[test]
    fn checksum_matches_posix_cksum() {
        assert_eq!((cksum(b"123456789"), cksum(b"")), (930_766_865, 4_294_967_295));
    }
}
