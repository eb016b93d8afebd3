//! Forwards task output to the manager, with backpressure. Each *chunk* of output is prefixed with a header to form a
//! *record*.
//!
//! Output is buffered in memory up to a limit, and then spills to disk up to a second limit. Once both limits are
//! reached, tasks block when they write, but the rest of the agent keeps running. A task holds its slot until all of
//! its output has been forwarded.

use std::collections::VecDeque;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use titan_platform::sync::lock;
use titan_proto::capture::{CaptureChannel, HEADER_BYTES, MAX_RECORD_BYTES, encode_header};

use super::spill::{SpillFile, SpillFileState};
use crate::scratch::ScratchDirs;

/// Maximum unsent or unacknowledged output in memory, across all tasks. This is meant to cover the bandwidth-delay
/// product of the link to the manager.
const MAX_BUFFERED_BYTES: u64 = 4 << 20;
/// How long to wait for buffer capacity before spilling to disk. If the manager is keeping up, a short wait is cheaper
/// than disk I/O.
const SPILL_DELAY: Duration = Duration::from_millis(5);
/// How long the manager is considered slow once a wait of [`SPILL_DELAY`] has freed no capacity. During this period,
/// output spills to disk immediately.
const SLOW_MANAGER_PERIOD: Duration = Duration::from_millis(200);
/// Interval at which a blocked [`OutputSink`] checks whether it should abort.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum amount of output that waits for its attempt's outcome.
const MAX_HELD_BYTES: usize = 16 << 10;
/// Maximum size of a chunk. A chunk of this size plus its record header fits in a pipe buffer.
pub(crate) const MAX_CHUNK_BYTES: usize = MAX_RECORD_BYTES - HEADER_BYTES;

/// Tracks and limits the buffered output of all tasks.
#[derive(Debug, Default)]
pub(crate) struct OutputBudget {
    usage: Mutex<OutputBufferUsage>,
    capacity_freed: Condvar,
    /// Disk space used by all spill files.
    spilled_bytes: AtomicU64,
}

#[derive(Debug, Default)]
struct OutputBufferUsage {
    /// Output that is queued for the thread that owns the manager connection.
    queued_bytes: u64,
    /// Output that the connection's thread has received and the manager has not yet acknowledged.
    unacked_bytes: u64,
    /// Number of threads that are waiting for capacity.
    waiter_count: usize,
}

impl OutputBufferUsage {
    fn is_full(&self) -> bool {
        self.queued_bytes + self.unacked_bytes >= MAX_BUFFERED_BYTES
    }
}

impl OutputBudget {
    /// Waits up to `timeout` for usage to drop below the memory limit. Returns true if there is capacity.
    pub(crate) fn wait_for_capacity(&self, timeout: Duration) -> bool {
        let is_full = |usage: &mut OutputBufferUsage| usage.is_full();
        let mut usage = lock(&self.usage);
        usage.waiter_count += 1;
        usage =
            self.capacity_freed.wait_timeout_while(usage, timeout, is_full).unwrap_or_else(PoisonError::into_inner).0;
        usage.waiter_count -= 1;
        !usage.is_full()
    }

    fn is_full(&self) -> bool {
        lock(&self.usage).is_full()
    }

    /// Returns the amount of output that is waiting on disk.
    pub(crate) fn spilled_bytes(&self) -> u64 {
        self.spilled_bytes.load(Ordering::Relaxed)
    }

    fn add_queued_bytes(&self, length: usize) {
        lock(&self.usage).queued_bytes += length as u64;
    }

    /// Updates the usage after the connection's thread has taken `length` bytes from the queue.
    pub(crate) fn subtract_queued_bytes(&self, length: usize) {
        lock(&self.usage).queued_bytes -= length as u64;
    }

    /// Updates the amount of output that the manager has not acknowledged, and wakes blocked sinks if there is capacity
    /// again.
    pub(crate) fn set_unacked_bytes(&self, unacked_bytes: u64) {
        let mut usage = lock(&self.usage);
        usage.unacked_bytes = unacked_bytes;
        if usage.waiter_count > 0 && !usage.is_full() {
            self.capacity_freed.notify_all();
        }
    }
}

/// Buffers the output of one attempt, and forwards it in order.
pub(crate) struct OutputSink {
    pub(super) budget: Arc<OutputBudget>,
    /// Queues bytes for the thread that owns the manager connection.
    send_data: Box<dyn Fn(Vec<u8>) + Send>,
    total_bytes: u64,
    crc: crc32fast::Hasher,
    spill_file: SpillFile,
    /// The newest records, which fit neither in the memory budget nor on disk. They are forwarded after the spill
    /// file's contents.
    overflow_records: VecDeque<Vec<u8>>,
    /// Until this time, the manager is assumed to be slow and output spills without a delay.
    slow_until: Option<Instant>,
    /// The records that wait for [`Self::release_held`]. `None` while records are forwarded at once.
    held: Option<Vec<u8>>,
}

impl OutputSink {
    pub(crate) fn new(
        budget: Arc<OutputBudget>,
        scratch: Arc<ScratchDirs>,
        send_data: Box<dyn Fn(Vec<u8>) + Send>,
    ) -> Self {
        Self {
            budget,
            send_data,
            total_bytes: 0,
            crc: crc32fast::Hasher::new(),
            spill_file: SpillFile::new(scratch),
            overflow_records: VecDeque::new(),
            slow_until: None,
            held: None,
        }
    }

    /// Returns true if another chunk can be buffered in memory or on disk, waiting up to `timeout` for capacity.
    pub(crate) fn poll_capacity(&mut self, timeout: Duration) -> bool {
        if self.flush(Duration::ZERO) && !self.budget.is_full() {
            return true;
        }
        if self.slow_until.is_none_or(|until| Instant::now() >= until) {
            if self.budget.wait_for_capacity(timeout.min(SPILL_DELAY)) {
                return self.flush(Duration::ZERO) && !self.budget.is_full();
            }
            self.slow_until = Some(Instant::now() + SLOW_MANAGER_PERIOD);
        }
        if self.overflow_records.is_empty() && self.spill_file.has_capacity(&self.budget.spilled_bytes) {
            return true;
        }
        self.budget.wait_for_capacity(timeout);
        self.flush(Duration::ZERO) && !self.budget.is_full()
    }

    /// Forwards buffered output, waiting up to `timeout` for capacity. Returns true if everything has been forwarded.
    pub(crate) fn flush(&mut self, timeout: Duration) -> bool {
        self.forward_backlog();
        if self.is_flushed() || !self.budget.wait_for_capacity(timeout) {
            return self.is_flushed();
        }
        self.forward_backlog();
        self.is_flushed()
    }

    pub(crate) fn is_flushed(&self) -> bool {
        self.overflow_records.is_empty() && self.spill_file.is_empty()
    }

    /// Returns true if spilled output was lost because of a disk error.
    pub(crate) fn has_lost_data(&self) -> bool {
        self.spill_file.state == SpillFileState::ReadFailed
    }

    /// Frames a chunk as a record, and forwards or buffers it. The record counts against the budget until the manager
    /// acknowledges it.
    pub(crate) fn write_record(&mut self, channel: CaptureChannel, chunk: &[u8]) {
        let mut record = Vec::with_capacity(HEADER_BYTES + chunk.len());
        record.extend_from_slice(&encode_header(channel, chunk.len() as u32));
        record.extend_from_slice(chunk);
        self.total_bytes += record.len() as u64;
        self.crc.update(&record);
        if self.is_flushed() && !self.budget.is_full() {
            self.forward(record);
        } else if !self.overflow_records.is_empty() || !self.spill_file.push(&record, &self.budget.spilled_bytes) {
            self.overflow_records.push_back(record);
        }
    }

    /// Blocks until another chunk can be buffered. Returns false if `should_abort` returns true first.
    pub(crate) fn wait_for_capacity(&mut self, should_abort: impl Fn() -> bool) -> bool {
        while !self.poll_capacity(POLL_INTERVAL) {
            if should_abort() {
                return false;
            }
        }
        true
    }

    /// Blocks until there is capacity, then writes a record. Fails with [`io::ErrorKind::Interrupted`] if
    /// `should_abort` returns true first.
    pub(crate) fn write_record_blocking(
        &mut self,
        channel: CaptureChannel,
        chunk: &[u8],
        should_abort: impl Fn() -> bool,
    ) -> io::Result<()> {
        if !self.wait_for_capacity(should_abort) {
            return Err(io::ErrorKind::Interrupted.into());
        }
        self.write_record(channel, chunk);
        Ok(())
    }

    /// Blocks until all output has been forwarded. Returns false if `should_abort` returns true first.
    pub(crate) fn flush_blocking(&mut self, should_abort: impl Fn() -> bool) -> bool {
        while !self.flush(POLL_INTERVAL) {
            if should_abort() {
                return false;
            }
        }
        true
    }

    /// Returns the total length and the CRC-32 of all records written so far.
    pub(crate) fn length_and_crc(&self) -> (u64, u32) {
        (self.total_bytes, self.crc.clone().finalize())
    }

    /// Forwards the spill file's contents and then the overflow records, until the memory budget is full.
    fn forward_backlog(&mut self) {
        while !self.budget.is_full() {
            let next_data = self
                .spill_file
                .pop(MAX_CHUNK_BYTES, &self.budget.spilled_bytes)
                .or_else(|| self.overflow_records.pop_front());
            let Some(data) = next_data else { return };
            self.forward(data);
        }
    }

    /// Delays the next few records, so that a small result arrives in one piece with its outcome. The manager then needs
    /// no file for the incomplete result.
    pub(crate) fn hold(&mut self) {
        self.held.get_or_insert_default();
    }

    pub(crate) fn release_held(&mut self) {
        if let Some(held) = self.held.take().filter(|held| !held.is_empty()) {
            self.forward(held);
        }
    }

    fn forward(&mut self, data: Vec<u8>) {
        if let Some(held) = self.held.as_mut().filter(|held| held.len() + data.len() <= MAX_HELD_BYTES) {
            return held.extend(data);
        }
        self.release_held();
        self.budget.add_queued_bytes(data.len());
        (self.send_data)(data);
    }
}

impl Drop for OutputSink {
    fn drop(&mut self) {
        self.spill_file.clear(&self.budget.spilled_bytes);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;
    use std::sync::mpsc;

    use super::*;

    /// Returns a new sink, a receiver for the data that it forwards, and its budget.
    fn create_sink(test_name: &str) -> (OutputSink, mpsc::Receiver<Vec<u8>>, Arc<OutputBudget>) {
        let budget = Arc::new(OutputBudget::default());
        let (sender, receiver) = mpsc::channel();
        let send_data = move |bytes| sender.send(bytes).unwrap();
        let scratch = Arc::new(ScratchDirs::new(&scratch_id(test_name)));
        (OutputSink::new(Arc::clone(&budget), scratch, Box::new(send_data)), receiver, budget)
    }

    fn scratch_id(test_name: &str) -> String {
        format!("{test_name}-{}", std::process::id())
    }

    fn filled_chunk(chunk_index: u8) -> Vec<u8> {
        vec![chunk_index; MAX_CHUNK_BYTES]
    }

    /// Drains the sink like a manager that acknowledges everything, and verifies the length and checksum.
    fn receive_all(mut sink: OutputSink, receiver: &mpsc::Receiver<Vec<u8>>, budget: &OutputBudget) -> Vec<u8> {
        let mut bytes = Vec::new();
        loop {
            let is_flushed = sink.flush(Duration::ZERO);
            for data in receiver.try_iter() {
                budget.subtract_queued_bytes(data.len());
                bytes.extend(data);
            }
            if is_flushed {
                let (length, crc) = sink.length_and_crc();
                assert_eq!((bytes.len() as u64, crc32fast::hash(&bytes)), (length, crc));
                return bytes;
            }
        }
    }

    #[test]
    fn unacknowledged_output_spills_to_disk_in_order() {
        let (mut sink, receiver, budget) = create_sink("waits");
        for chunk_index in 0..200 {
            assert!(sink.poll_capacity(Duration::ZERO), "chunk {chunk_index}");
            sink.write_record(CaptureChannel::Stdout, &filled_chunk(chunk_index));
        }
        assert!(!sink.is_flushed() && budget.is_full());
        let bytes = receive_all(sink, &receiver, &budget);
        let chunk_indices: Vec<u8> = bytes.chunks(MAX_RECORD_BYTES).map(|record| record[HEADER_BYTES]).collect();
        assert_eq!(chunk_indices, (0..200).collect::<Vec<_>>());
        assert_eq!(budget.spilled_bytes.load(Ordering::Relaxed), 0);
        ScratchDirs::new(&scratch_id("waits")).remove_all();
    }

    #[test]
    fn full_disk_applies_backpressure_without_losing_output() {
        let (mut sink, receiver, budget) = create_sink("full");
        sink.spill_file.state = SpillFileState::Full;
        let mut chunk_index = 0;
        while sink.poll_capacity(Duration::ZERO) {
            sink.write_record(CaptureChannel::Stdout, &filled_chunk(chunk_index));
            chunk_index += 1;
        }
        assert!(u64::from(chunk_index) * (MAX_CHUNK_BYTES as u64) < MAX_BUFFERED_BYTES + MAX_CHUNK_BYTES as u64);
        // A caller checks for capacity once and then reads both stdout and stderr, so a second chunk can arrive while
        // the sink is full.
        sink.write_record(CaptureChannel::Stderr, b"last");
        let started = Instant::now();
        assert!(!sink.poll_capacity(Duration::from_millis(50)));
        assert!(started.elapsed() >= Duration::from_millis(50), "returning early would make callers busy-loop");
        assert!(receive_all(sink, &receiver, &budget).ends_with(b"last"));
    }
}
