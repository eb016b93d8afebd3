//! Output of tasks on its way to the manager, as records. The number of bytes that wait here is bounded, in memory and beyond
//! that on the disk. If both are full, a task whose output nobody takes can't write more; nothing else stops. A task keeps its
//! slot until its output is passed on.

use std::collections::VecDeque;
use std::io;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use titan_platform::sync::lock;
use titan_proto::capture::{Channel, HEADER_BYTES, MAX_RECORD_BYTES, header};

use super::overflow::{DiskState, Overflow};
use crate::scratch::ScratchRoot;

/// Most output of all tasks that waits in memory to be sent or acknowledged, in bytes: enough for any link's round trip.
const MAX_WAITING_BYTES: u64 = 4 << 20;
/// Time that the manager gets to take more before output goes to the disk. With a quick manager that detour costs more than it gains.
const QUICK_SPAN: Duration = Duration::from_millis(5);
/// Time after a wait in vain during which the manager isn't waited for again.
const SLOW_SPAN: Duration = Duration::from_millis(200);
/// Maximum time between two checks whether a wait is to be given up.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Most bytes that are read at once: a piece with its header is no more than a pipe holds.
pub(crate) const PIECE_BYTES: usize = MAX_RECORD_BYTES - HEADER_BYTES;

/// Number of bytes of output that wait.
#[derive(Debug, Default)]
pub(crate) struct Budget {
    waiting: Mutex<Waiting>,
    freed: Condvar,
    /// Disk space that output takes, in bytes.
    shelf: AtomicU64,
}

#[derive(Debug, Default)]
struct Waiting {
    /// Bytes on their way to the thread that sends.
    read_bytes: u64,
    /// Bytes that wait at that thread, or were sent and aren't acknowledged.
    sent_bytes: u64,
    /// Number of threads that wait for room.
    waiters: usize,
}

impl Waiting {
    fn is_full(&self) -> bool {
        self.read_bytes + self.sent_bytes >= MAX_WAITING_BYTES
    }
}

impl Budget {
    /// Waits for room, but no longer than `patience`. True: there is some.
    pub(crate) fn wait(&self, patience: Duration) -> bool {
        let full = |waiting: &mut Waiting| waiting.is_full();
        let mut waiting = lock(&self.waiting);
        waiting.waiters += 1;
        waiting = self.freed.wait_timeout_while(waiting, patience, full).unwrap_or_else(PoisonError::into_inner).0;
        waiting.waiters -= 1;
        !waiting.is_full()
    }

    fn is_full(&self) -> bool {
        lock(&self.waiting).is_full()
    }

    fn add(&self, bytes: usize) {
        lock(&self.waiting).read_bytes += bytes as u64;
    }

    /// Notes that the thread that sends has got another piece.
    pub(crate) fn handed_over(&self, bytes: usize) {
        lock(&self.waiting).read_bytes -= bytes as u64;
    }

    /// Sets the number of bytes that wait at the thread that sends.
    pub(crate) fn set_sent(&self, bytes: u64) {
        let mut waiting = lock(&self.waiting);
        waiting.sent_bytes = bytes;
        if waiting.waiters > 0 && !waiting.is_full() {
            self.freed.notify_all();
        }
    }
}

/// Destination of one attempt's output.
pub(crate) struct Sink {
    pub(super) budget: Arc<Budget>,
    chunk: Box<dyn Fn(Vec<u8>) + Send>,
    bytes: u64,
    crc: crc32fast::Hasher,
    overflow: Overflow,
    /// Records that came last and found no room on the disk either.
    spare: VecDeque<Vec<u8>>,
    /// Time until which the manager isn't waited for, after a wait in vain.
    slow_until: Option<Instant>,
}

impl Sink {
    pub(crate) fn new(budget: Arc<Budget>, scratch: Arc<ScratchRoot>, chunk: Box<dyn Fn(Vec<u8>) + Send>) -> Self {
        let overflow = Overflow::new(scratch);
        let spare = VecDeque::new();
        Self { budget, chunk, bytes: 0, crc: crc32fast::Hasher::new(), overflow, spare, slow_until: None }
    }

    /// Returns true if a piece would be taken now, after a wait of at most `patience`.
    pub(crate) fn has_room(&mut self, patience: Duration) -> bool {
        if self.flush(Duration::ZERO) && !self.budget.is_full() {
            return true;
        }
        if self.slow_until.is_none_or(|until| Instant::now() >= until) {
            if self.budget.wait(patience.min(QUICK_SPAN)) {
                return self.flush(Duration::ZERO) && !self.budget.is_full();
            }
            self.slow_until = Some(Instant::now() + SLOW_SPAN);
        }
        if self.spare.is_empty() && self.overflow.has_room(&self.budget.shelf) {
            return true;
        }
        self.budget.wait(patience);
        self.flush(Duration::ZERO) && !self.budget.is_full()
    }

    /// Passes on what waits here, as far as there is room within that time. True: nothing is left.
    pub(crate) fn flush(&mut self, patience: Duration) -> bool {
        self.hand_on_waiting();
        if self.is_flushed() || !self.budget.wait(patience) {
            return self.is_flushed();
        }
        self.hand_on_waiting();
        self.is_flushed()
    }

    pub(crate) fn is_flushed(&self) -> bool {
        self.spare.is_empty() && self.overflow.is_empty()
    }

    /// Returns true if output that was taken is lost, because a disk has failed.
    pub(crate) fn is_lost(&self) -> bool {
        self.overflow.state == DiskState::Lost
    }

    /// Takes a piece that was read. It is counted until it has arrived.
    pub(crate) fn take(&mut self, channel: Channel, piece: &[u8]) {
        let mut record = Vec::with_capacity(HEADER_BYTES + piece.len());
        record.extend_from_slice(&header(channel, piece.len() as u32));
        record.extend_from_slice(piece);
        self.bytes += record.len() as u64;
        self.crc.update(&record);
        if self.is_flushed() && !self.budget.is_full() {
            self.hand_on(record);
        } else if !self.spare.is_empty() || !self.overflow.put(&record, &self.budget.shelf) {
            self.spare.push_back(record);
        }
    }

    /// Waits until a piece would be taken. Returns false if `gives_up` ends the wait.
    pub(crate) fn wait_for_room(&mut self, gives_up: impl Fn() -> bool) -> bool {
        while !self.has_room(POLL_INTERVAL) {
            if gives_up() {
                return false;
            }
        }
        true
    }

    /// Waits for room and takes a piece. Fails with [`io::ErrorKind::Interrupted`] if `gives_up` ends the wait.
    pub(crate) fn take_waiting(
        &mut self,
        channel: Channel,
        piece: &[u8],
        gives_up: impl Fn() -> bool,
    ) -> io::Result<()> {
        if !self.wait_for_room(gives_up) {
            return Err(io::ErrorKind::Interrupted.into());
        }
        self.take(channel, piece);
        Ok(())
    }

    /// Waits until everything is passed on. Returns false if `gives_up` ends the wait.
    pub(crate) fn flush_waiting(&mut self, gives_up: impl Fn() -> bool) -> bool {
        while !self.flush(POLL_INTERVAL) {
            if gives_up() {
                return false;
            }
        }
        true
    }

    /// Returns the length and the CRC-32 of everything that was taken.
    pub(crate) fn total(&self) -> (u64, u32) {
        (self.bytes, self.crc.clone().finalize())
    }

    fn hand_on_waiting(&mut self) {
        while !self.budget.is_full() {
            let next = self.overflow.take(PIECE_BYTES, &self.budget.shelf).or_else(|| self.spare.pop_front());
            let Some(piece) = next else { return };
            self.hand_on(piece);
        }
    }

    fn hand_on(&self, piece: Vec<u8>) {
        self.budget.add(piece.len());
        (self.chunk)(piece);
    }
}

impl Drop for Sink {
    fn drop(&mut self) {
        self.overflow.forget(&self.budget.shelf);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;
    use std::sync::mpsc;

    use super::*;

    /// Makes a sink. Returns it with a receiver for what it passes on, and its budget.
    fn sink(word: &str) -> (Sink, mpsc::Receiver<Vec<u8>>, Arc<Budget>) {
        let budget = Arc::new(Budget::default());
        let (sender, receiver) = mpsc::channel();
        let chunk = move |bytes| sender.send(bytes).unwrap();
        let scratch = Arc::new(ScratchRoot::named(&scratch_word(word)));
        (Sink::new(Arc::clone(&budget), scratch, Box::new(chunk)), receiver, budget)
    }

    fn scratch_word(word: &str) -> String {
        format!("{word}-{}", std::process::id())
    }

    fn piece(number: u8) -> Vec<u8> {
        vec![number; PIECE_BYTES]
    }

    /// Receives the whole output as the manager would: what is sent is acknowledged.
    fn all(mut sink: Sink, receiver: &mpsc::Receiver<Vec<u8>>, budget: &Budget) -> Vec<u8> {
        let mut bytes = Vec::new();
        loop {
            let is_flushed = sink.flush(Duration::ZERO);
            for piece in receiver.try_iter() {
                budget.handed_over(piece.len());
                bytes.extend(piece);
            }
            if is_flushed {
                let (length, crc) = sink.total();
                assert_eq!((bytes.len() as u64, crc32fast::hash(&bytes)), (length, crc));
                return bytes;
            }
        }
    }

    #[test]
    fn what_nobody_takes_waits_on_the_disk_and_comes_in_order() {
        let (mut sink, receiver, budget) = sink("waits");
        for number in 0..200 {
            assert!(sink.has_room(Duration::ZERO), "piece {number}");
            sink.take(Channel::Stdout, &piece(number));
        }
        assert!(!sink.is_flushed() && budget.is_full());
        let bytes = all(sink, &receiver, &budget);
        let numbers: Vec<u8> = bytes.chunks(MAX_RECORD_BYTES).map(|record| record[HEADER_BYTES]).collect();
        assert_eq!(numbers, (0..200).collect::<Vec<_>>());
        assert_eq!(budget.shelf.load(Ordering::Relaxed), 0);
        ScratchRoot::named(&scratch_word("waits")).remove_all();
    }

    #[test]
    fn without_a_disk_a_task_waits_and_what_it_had_written_already_is_not_lost() {
        let (mut sink, receiver, budget) = sink("full");
        sink.overflow.state = DiskState::Full;
        let mut number = 0;
        while sink.has_room(Duration::ZERO) {
            sink.take(Channel::Stdout, &piece(number));
            number += 1;
        }
        assert!(u64::from(number) * (PIECE_BYTES as u64) < MAX_WAITING_BYTES + PIECE_BYTES as u64);
        // The other pipe was read at the same time.
        sink.take(Channel::Stderr, b"last");
        let begun = Instant::now();
        assert!(!sink.has_room(Duration::from_millis(50)));
        assert!(begun.elapsed() >= Duration::from_millis(50), "who asks again and again would do nothing else");
        assert!(all(sink, &receiver, &budget).ends_with(b"last"));
    }
}
