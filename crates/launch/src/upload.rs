//! Uploads an executable or library to a host in chunks, each sent when the host requests it.
//!
//! The first chunk is uncompressed and measures the speed of the link. The remainder is compressed, unless the link is
//! so fast that compression would slow the upload down. The compressed data is cached and shared by all hosts.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crc::{CRC_32_CKSUM, Crc, Table};
use flate2::Compression;
use flate2::write::GzEncoder;
use titan_system::boxed;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::{OnceCell, oneshot};
use tokio::task::{JoinHandle, spawn_blocking};

/// The size of the first chunk, and of the blocks in which the remainder is compressed.
const CHUNK_BYTES: usize = 1 << 20;
/// A link counts as fast if the host acknowledges the first chunk within this time.
///
/// The host spends about 20 ms of it choosing a cache directory, so a fast link carries at least 25 MB/s. At that
/// speed, compression and decompression cost more time than they save.
const FAST_LINK_THRESHOLD: Duration = Duration::from_millis(60);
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
    /// Everything after the first chunk, as separately compressed blocks that form a multi-member gzip stream.
    compressed_tail: Arc<OnceCell<Vec<Vec<u8>>>>,
    checksum: Arc<OnceCell<u32>>,
}

impl UploadPayload {
    pub(crate) fn new(bytes: Vec<u8>) -> Self {
        Self { bytes: Arc::new(bytes), compressed_tail: Arc::default(), checksum: Arc::default() }
    }

    #[cfg(test)]
    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Starts an upload to a host that accepts the given encoding.
    pub(super) fn start_upload(&self, accepted_encoding: UploadEncoding) -> HostUpload {
        HostUpload {
            payload: self.clone(),
            accepted_encoding,
            fast_link_threshold: FAST_LINK_THRESHOLD,
            offset: 0,
            sent_bytes: 0,
            started_at: None,
            compression_guard: None,
        }
    }

    async fn compressed_tail(&self) -> &[Vec<u8>] {
        self.compressed_tail
            .get_or_init(|| async {
                let indices = 1..self.bytes.len().div_ceil(CHUNK_BYTES);
                let tasks: Vec<JoinHandle<Vec<u8>>> = indices.map(|index| self.spawn_compression(index)).collect();
                let mut blocks = Vec::new();
                for task in tasks {
                    blocks.push(join_blocking(task).await);
                }
                blocks
            })
            .await
    }

    fn spawn_compression(&self, index: usize) -> JoinHandle<Vec<u8>> {
        let bytes = Arc::clone(&self.bytes);
        spawn_blocking(move || gzip(bytes.chunks(CHUNK_BYTES).nth(index).unwrap_or_default()))
    }

    async fn checksum(&self) -> u32 {
        let bytes = Arc::clone(&self.bytes);
        *self.checksum.get_or_init(|| join_blocking(spawn_blocking(move || cksum(&bytes)))).await
    }
}

/// The state of an upload to one host.
pub(super) struct HostUpload {
    payload: UploadPayload,
    accepted_encoding: UploadEncoding,
    /// [`FAST_LINK_THRESHOLD`], unless a test overrides it.
    pub(super) fast_link_threshold: Duration,
    /// The position of the next chunk in the uncompressed payload.
    offset: usize,
    /// The number of bytes sent so far, after compression.
    sent_bytes: u64,
    /// When sending of the first chunk started. `None` before that.
    started_at: Option<Instant>,
    /// Dropping this cancels the background compression, unless it has already started.
    compression_guard: Option<oneshot::Sender<()>>,
}

impl HostUpload {
    /// Returns the number of bytes sent so far.
    pub(super) fn sent_bytes(&self) -> u64 {
        self.sent_bytes
    }

    /// Sends the next chunk, if any. The host must have acknowledged the previous chunk.
    ///
    /// A chunk consists of a header line with its length and encoding, followed by the data. The header of the last
    /// chunk also contains the `cksum` of the entire file.
    pub(super) async fn send_next_chunk(&mut self, writer: &mut (impl AsyncWrite + Unpin + ?Sized)) -> io::Result<()> {
        let payload = self.payload.clone();
        let rest = &payload.bytes[self.offset..];
        if rest.is_empty() {
            return Ok(());
        }
        // If the host accepts gzip, the first chunk only measures the link's speed. Any other chunk contains all
        // remaining data.
        let (encoding, uncompressed_len) = match (self.accepted_encoding, &self.started_at) {
            (UploadEncoding::Plain, _) => (UploadEncoding::Plain, rest.len()),
            (UploadEncoding::Gzip, None) => (UploadEncoding::Plain, rest.len().min(CHUNK_BYTES)),
            (UploadEncoding::Gzip, Some(started_at)) if started_at.elapsed() < self.fast_link_threshold => {
                (UploadEncoding::Plain, rest.len())
            }
            (UploadEncoding::Gzip, Some(_)) => (UploadEncoding::Gzip, rest.len()),
        };
        if self.started_at.is_none() {
            self.started_at = Some(Instant::now());
            self.compression_guard = (uncompressed_len < rest.len()).then(|| self.schedule_compression());
        } else if encoding == UploadEncoding::Plain {
            // The link is fast, so cancel the compression.
            self.compression_guard = None;
        }
        let blocks: Vec<&[u8]> = match encoding {
            UploadEncoding::Gzip => payload.compressed_tail().await.iter().map(Vec::as_slice).collect(),
            UploadEncoding::Plain => vec![&rest[..uncompressed_len]],
        };
        let encoded_len: usize = blocks.iter().map(|block| block.len()).sum();
        let cksum_suffix =
            if uncompressed_len == rest.len() { format!(" {}", payload.checksum().await) } else { String::new() };
        writer.write_all(format!("{encoded_len} {}{cksum_suffix}\n", encoding.as_str()).as_bytes()).await?;
        for block in blocks {
            writer.write_all(block).await?;
        }
        writer.flush().await?;
        self.offset += uncompressed_len;
        self.sent_bytes += encoded_len as u64;
        Ok(())
    }

    /// Starts compressing in the background after `fast_link_threshold`, unless the returned sender is dropped first.
    /// Once started, compression runs to completion, and all hosts share the result.
    fn schedule_compression(&self) -> oneshot::Sender<()> {
        let payload = self.payload.clone();
        let fast_link_threshold = self.fast_link_threshold;
        let (cancel_tx, cancel_rx) = oneshot::channel();
        tokio::spawn(boxed(async move {
            payload.checksum().await;
            if tokio::time::timeout(fast_link_threshold, cancel_rx).await.is_err() {
                payload.compressed_tail().await;
            }
        }));
        cancel_tx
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

    /// Values of `fast_link_threshold` that make the upload treat the link as fast or as slow.
    const FAST_LINK: Duration = Duration::MAX;
    const SLOW_LINK: Duration = Duration::ZERO;

    fn compressible_bytes(length: usize) -> Vec<u8> {
        (0..CHUNK_BYTES as u32).flat_map(u32::to_le_bytes).take(length).collect()
    }

    /// Uploads `bytes` to a buffer. Returns the decoded data and the encoding of each chunk.
    async fn round_trip(
        bytes: &[u8],
        encoding: UploadEncoding,
        fast_link_threshold: Duration,
    ) -> (Vec<u8>, Vec<String>) {
        let mut upload = UploadPayload::new(bytes.to_vec()).start_upload(encoding);
        upload.fast_link_threshold = fast_link_threshold;
        let mut received = Vec::new();
        let mut encodings = Vec::new();
        loop {
            let mut chunk = Vec::new();
            upload.send_next_chunk(&mut chunk).await.unwrap();
            let Some(header_len) = chunk.iter().position(|byte| *byte == b'\n') else { return (received, encodings) };
            let header: Vec<&str> = std::str::from_utf8(&chunk[..header_len]).unwrap().split(' ').collect();
            assert_eq!(chunk.len(), header_len + 1 + header[0].parse::<usize>().unwrap());
            match header[1] {
                "gzip" => drop(MultiGzDecoder::new(&chunk[header_len + 1..]).read_to_end(&mut received).unwrap()),
                _ => received.extend(&chunk[header_len + 1..]),
            }
            let expected_cksum = (received.len() == bytes.len()).then(|| cksum(bytes).to_string());
            assert_eq!(header.get(2).copied(), expected_cksum.as_deref());
            encodings.push(header[1].to_owned());
        }
    }

    #[tokio::test]
    async fn payload_round_trips_with_every_encoding() {
        for length in [1, CHUNK_BYTES, CHUNK_BYTES + 1, CHUNK_BYTES * 3 + 1] {
            let bytes = compressible_bytes(length);
            for encoding in [UploadEncoding::Gzip, UploadEncoding::Plain] {
                for fast_link_threshold in [SLOW_LINK, FAST_LINK] {
                    let received = round_trip(&bytes, encoding, fast_link_threshold).await.0;
                    assert!(received == bytes, "{length} {encoding:?} {fast_link_threshold:?}");
                }
            }
        }
    }

    #[tokio::test]
    async fn compresses_only_on_slow_links() {
        let bytes = compressible_bytes(CHUNK_BYTES * 2);
        assert_eq!(round_trip(&bytes, UploadEncoding::Gzip, SLOW_LINK).await.1, ["plain", "gzip"]);
        assert_eq!(round_trip(&bytes, UploadEncoding::Gzip, FAST_LINK).await.1, ["plain", "plain"]);
        assert_eq!(round_trip(&bytes, UploadEncoding::Plain, SLOW_LINK).await.1, ["plain"]);
    }

    /// The expected values come from `printf 123456789 | cksum` and `cksum </dev/null`.
    #[test]
    fn checksum_matches_posix_cksum() {
        assert_eq!((cksum(b"123456789"), cksum(b"")), (930_766_865, 4_294_967_295));
    }
}
