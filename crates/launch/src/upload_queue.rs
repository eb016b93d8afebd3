//! Shares the uplink between the uploads of executables, and detects stalled uploads.
//!
//! If all uploads shared a slow link, no host would start until nearly all had. Each upload therefore measures its link
//! with one small chunk. It then continues only while it is fast, and otherwise waits for its turn.

use std::ops::ControlFlow;
use std::pin::pin;
use std::sync::OnceLock;
use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::error::Elapsed;
use tokio::time::{Instant, timeout};

use crate::upload::{HostUpload, UploadChunk};
use crate::upload_progress::UploadProgress;

/// Maximum number of first chunks in transit. Many of them would congest a slow link.
const MAX_FIRST_CHUNKS: usize = 8;
/// Maximum number of slow uploads in progress. The second one uses the link while the first waits for a reply.
const MAX_SLOW_UPLOADS: usize = 2;
/// An upload is fast if the rest of its file will take less than this.
const FAST_REMAINING_TIME: Duration = Duration::from_secs(4);
/// An upload is also fast if its last chunk took less than this, because such a chunk may have measured only latency.
const FAST_CHUNK_TIME: Duration = Duration::from_millis(500);
/// On a distant link, a chunk may take this many round trips longer, which TCP needs to speed up.
const ROUND_TRIPS_PER_CHUNK: u32 = 4;
/// A chunk is sized to take this fraction of the stall timeout, so the link may suddenly become that much slower.
const CHUNKS_PER_STALL_TIMEOUT: u32 = 30;
const KEEPALIVES_PER_STALL_TIMEOUT: u32 = 3;

/// The host's end of an upload.
pub(crate) trait ChunkReceiver: Send {
    /// Sends `chunk` and waits for the reply. Returns `true` if the host requests another chunk.
    fn deliver(&mut self, chunk: &UploadChunk<'_>) -> impl Future<Output = bool> + Send;
}

/// Decides which uploads may use the link.
#[derive(Debug)]
pub struct UploadQueue {
    first_chunks: Semaphore,
    slow_uploads: Semaphore,
    /// The first round trip that an upload has measured. Later ones would include the queue of the uploads.
    round_trip: OnceLock<Duration>,
    pub progress: UploadProgress,
}

impl Default for UploadQueue {
    fn default() -> Self {
        Self {
            first_chunks: Semaphore::new(MAX_FIRST_CHUNKS),
            slow_uploads: Semaphore::new(MAX_SLOW_UPLOADS),
            round_trip: OnceLock::new(),
            progress: UploadProgress::default(),
        }
    }
}

impl UploadQueue {
    /// Returns the sender for all files of one host. The host must acknowledge each chunk within `stall_timeout`.
    pub(crate) fn sender(&self, stall_timeout: Duration) -> UploadSender<'_> {
        UploadSender { queue: self, stall_timeout, turn: None }
    }
}

/// Uploads files to one host. Once it has its turn, it keeps it until it is dropped.
pub(crate) struct UploadSender<'q> {
    queue: &'q UploadQueue,
    stall_timeout: Duration,
    turn: Option<SemaphorePermit<'q>>,
}

impl<'q> UploadSender<'q> {
    /// Sends chunks until the file is complete or the host requests no more. Fails if the upload stalls.
    pub(crate) async fn send(
        &mut self,
        upload: &mut HostUpload<'_>,
        host: &mut impl ChunkReceiver,
    ) -> Result<(), Elapsed> {
        let mut tracked_upload = self.queue.progress.track(upload.remaining_bytes());
        let mut first_chunk_permit = None;
        if self.turn.is_none() {
            let ControlFlow::Continue(permit) = self.acquire(&self.queue.first_chunks, host).await? else {
                return Ok(());
            };
            first_chunk_permit = Some(permit);
        }
        let ControlFlow::Continue(round_trip) = self.round_trip(host).await? else { return Ok(()) };
        let latency = (round_trip * ROUND_TRIPS_PER_CHUNK).min(self.stall_timeout / 10);
        loop {
            let chunk = upload.next_chunk().await;
            let sent_at = Instant::now();
            let wants_more = timeout(self.stall_timeout, host.deliver(&chunk)).await?;
            tracked_upload.advance_to(upload.remaining_bytes());
            if !wants_more || chunk.is_last() {
                return Ok(());
            }
            drop(first_chunk_permit.take());
            let chunk_time = sent_at.elapsed();
            let remaining_time = upload.record_ack(chunk_time, self.stall_timeout / CHUNKS_PER_STALL_TIMEOUT + latency);
            let is_slow = chunk_time > FAST_CHUNK_TIME + latency && remaining_time > FAST_REMAINING_TIME + latency;
            if self.turn.is_none() && is_slow {
                self.queue.progress.mark_slow();
                let ControlFlow::Continue(permit) = self.acquire(&self.queue.slow_uploads, host).await? else {
                    return Ok(());
                };
                self.turn = Some(permit);
            }
        }
    }

    /// Returns the round-trip time of the link. Breaks if the host requests no more chunks.
    async fn round_trip(&self, host: &mut impl ChunkReceiver) -> Result<ControlFlow<(), Duration>, Elapsed> {
        let sent_at = Instant::now();
        let is_measured = self.queue.round_trip.get().is_some();
        if !is_measured && !timeout(self.stall_timeout, host.deliver(&UploadChunk::KEEPALIVE)).await? {
            return Ok(ControlFlow::Break(()));
        }
        Ok(ControlFlow::Continue(*self.queue.round_trip.get_or_init(|| sent_at.elapsed())))
    }

    /// Waits for a permit, and keeps the host from timing out meanwhile. Breaks if the host requests no more chunks.
    async fn acquire(
        &self,
        semaphore: &'q Semaphore,
        host: &mut impl ChunkReceiver,
    ) -> Result<ControlFlow<(), SemaphorePermit<'q>>, Elapsed> {
        // Reusing the future keeps the position in the queue.
        let mut acquire = pin!(semaphore.acquire());
        loop {
            if let Ok(permit) = timeout(self.stall_timeout / KEEPALIVES_PER_STALL_TIMEOUT, &mut acquire).await {
                return Ok(ControlFlow::Continue(permit.expect("the semaphore is never closed")));
            }
            if !timeout(self.stall_timeout, host.deliver(&UploadChunk::KEEPALIVE)).await? {
                return Ok(ControlFlow::Break(()));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::sync::Mutex;
    use tokio::task::JoinSet;
    use tokio::time::sleep;

    use super::*;
    use crate::upload::{UploadEncoding, UploadPayload};

    const STALL_TIMEOUT: Duration = Duration::from_secs(60);
    const FILE_BYTES: usize = 5_000_000;
    const PACKET_BYTES: usize = 50_000;

    /// A link that its users share equally.
    struct Link {
        bytes_per_sec: f64,
        latency: Duration,
        wire: Mutex<()>,
    }

    fn link(bytes_per_sec: f64, latency_ms: u64) -> Arc<Link> {
        Arc::new(Link { bytes_per_sec, latency: Duration::from_millis(latency_ms), wire: Mutex::default() })
    }

    /// A host that gives up like the start script if a chunk is late.
    struct FakeHost {
        link: Arc<Link>,
        last_chunk_at: Instant,
    }

    impl ChunkReceiver for FakeHost {
        async fn deliver(&mut self, chunk: &UploadChunk<'_>) -> bool {
            for offset in (0..chunk.size_bytes()).step_by(PACKET_BYTES) {
                let packet_bytes = PACKET_BYTES.min(chunk.size_bytes() - offset);
                let _wire = self.link.wire.lock().await;
                sleep(Duration::from_secs_f64(packet_bytes as f64 / self.link.bytes_per_sec)).await;
            }
            sleep(self.link.latency).await;
            assert!(self.last_chunk_at.elapsed() < STALL_TIMEOUT, "the host has timed out");
            self.last_chunk_at = Instant::now();
            true
        }
    }

    /// Uploads the file over each link. Returns when each upload ended, in seconds and in ascending order. The time is
    /// an error if the upload stalled.
    async fn upload_over(links: Vec<Arc<Link>>) -> Vec<Result<u64, u64>> {
        let shared = Arc::new((UploadQueue::default(), UploadPayload::new(vec![0; FILE_BYTES])));
        let started_at = Instant::now();
        let mut uploads = JoinSet::new();
        for link in links {
            let shared = Arc::clone(&shared);
            uploads.spawn(async move {
                let (queue, payload) = &*shared;
                let mut upload = payload.start_upload(UploadEncoding::Plain);
                let mut host = FakeHost { link, last_chunk_at: started_at };
                let result = queue.sender(STALL_TIMEOUT).send(&mut upload, &mut host).await;
                assert!(result.is_err() || upload.sent_bytes() == FILE_BYTES as u64);
                let secs = started_at.elapsed().as_secs();
                result.map(|()| secs).map_err(|_| secs)
            });
        }
        uploads.join_all().await
    }

    #[tokio::test(start_paused = true)]
    async fn uploads_over_shared_slow_link_finish_in_turn() {
        // One file takes 20 s.
        let results = upload_over(vec![link(250e3, 20); 64]).await;
        let times: Vec<u64> = results.into_iter().map(Result::unwrap).collect();
        assert!(times[0] < 60 && times[63] < 65 * 20, "{times:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn fast_hosts_wait_neither_for_each_other_nor_for_slow_hosts() {
        // One file takes 50 s on a slow link, and about 1 s on a fast one.
        let links = (0..68).map(|index| if index < 4 { link(100e3, 20) } else { link(10e6, 150) });
        let times: Vec<u64> = upload_over(links.collect()).await.into_iter().map(Result::unwrap).collect();
        assert!(times[63] <= 3, "{times:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn distant_hosts_do_not_wait_for_each_other() {
        let results = upload_over((0..8).map(|_| link(10e6, 600)).collect()).await;
        assert!(results.iter().all(|result| result.is_ok_and(|secs| secs <= 4)), "{results:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn only_stalled_upload_times_out() {
        let results = upload_over(vec![link(1.0, 0), link(10e3, 0)]).await;
        assert!(matches!(results[..], [Err(60), Ok(500..)]), "{results:?}");
    }
}
