//! Runs real sessions over a simulated link, in virtual time.
//!
//! Each direction of the link has one queue, which all connections share. A connection is modeled on ssh over TCP: a
//! send buffer that blocks the writer, and a window that starts small and grows to ssh's limit.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use titan_random::SeededRng;

use crate::frame::{FrameDecoder, FrameKind, WireItem, compress};
use crate::session::{IncomingPayload, Session};
use crate::time::Timestamp;

/// The most that ssh has in flight on one channel.
const SSH_WINDOW_BYTES: usize = 2 << 20;
const INITIAL_TCP_WINDOW_BYTES: usize = 32 << 10;
/// Writes cross the link in pieces of this size.
const SEGMENT_BYTES: usize = 8 << 10;
const COMPRESSOR_BYTES_PER_S: u64 = 20_000_000;

/// The properties of a link. Arrays are indexed by direction: up, then down.
#[derive(Debug, Clone, Copy)]
pub(super) struct Link {
    pub(super) rtt: Duration,
    pub(super) bytes_per_s: [u64; 2],
    /// The maximum random delay that is added in each direction. Data stays in order.
    pub(super) jitter: Duration,
    /// A write blocks while more than this is buffered on the sender's machine.
    pub(super) send_buffer_bytes: usize,
    /// Whether the receivers report arrival times.
    pub(super) has_arrival_times: bool,
}

impl Link {
    pub(super) const fn new(rtt_ms: u64, mbit_per_s: f64) -> Self {
        Self {
            rtt: Duration::from_millis(rtt_ms),
            bytes_per_s: [(mbit_per_s * 125e3) as u64; 2],
            jitter: Duration::ZERO,
            send_buffer_bytes: 4 << 20,
            has_arrival_times: true,
        }
    }

    /// Returns the highest total rate that this many ssh connections can reach in a direction.
    pub(super) fn max_bytes_per_s(&self, direction: usize, connection_count: usize) -> f64 {
        let ssh_bytes_per_s = (connection_count * SSH_WINDOW_BYTES) as f64 / (self.rtt + self.jitter).as_secs_f64();
        ssh_bytes_per_s.min(self.bytes_per_s[direction] as f64)
    }
}

/// What one sender has done since the last call to [`Simulation::take_stats`].
#[derive(Debug, Clone, Default)]
pub(super) struct SenderStats {
    pub(super) delivered_bytes: usize,
    pub(super) wire_bytes: usize,
    /// Number of bytes that were passed to the compressor.
    pub(super) compressor_bytes: usize,
    /// The longest time for which a write has waited behind earlier data.
    pub(super) max_queue_delay: Duration,
}

/// One side of a connection. The sides of connection `n` have the indices `2 * n` and `2 * n + 1`.
struct Endpoint {
    session: Session,
    clock_offset: Duration,
    decoder: FrameDecoder,
    /// Written data that waits for the transport's window.
    unsent: VecDeque<Segment>,
    /// Written data that has not entered the link.
    buffered_bytes: usize,
    in_flight_bytes: usize,
    window_bytes: usize,
    is_compressing: bool,
    last_arrival: Timestamp,
    /// The deadline of the session for which an event is scheduled.
    timer: Option<Timestamp>,
    stats: SenderStats,
}

struct Segment {
    data: Bytes,
    /// When the write started, if this is its first segment.
    written_at: Option<Timestamp>,
}

enum Event {
    Timer,
    Compressed(Vec<u8>),
    LeftBuffer { length: usize },
    Arrived(Bytes),
    WindowReturned { length: usize },
}

pub(super) struct Simulation {
    pub(super) link: Link,
    now: Timestamp,
    endpoints: Vec<Endpoint>,
    /// When each direction has sent all that is queued.
    link_idle_at: [Timestamp; 2],
    /// The events and their endpoints, by time and then in the order of their creation.
    events: BTreeMap<(Timestamp, u64), (usize, Event)>,
    event_count: u64,
    rng: SeededRng,
}

impl Simulation {
    pub(super) fn new(link: Link, connection_count: usize) -> Self {
        let now = Timestamp::default();
        let new_endpoint = |index: usize| {
            let clock_offset = Duration::from_secs(1_000) * index as u32;
            Endpoint {
                session: Session::new(now + clock_offset, Duration::from_secs(5)),
                clock_offset,
                decoder: FrameDecoder::default(),
                unsent: VecDeque::new(),
                buffered_bytes: 0,
                in_flight_bytes: 0,
                window_bytes: INITIAL_TCP_WINDOW_BYTES,
                is_compressing: false,
                last_arrival: now,
                timer: None,
                stats: SenderStats::default(),
            }
        };
        let endpoints = (0..2 * connection_count).map(new_endpoint).collect();
        let rng = SeededRng::new(1);
        Self { link, now, endpoints, link_idle_at: [now; 2], events: BTreeMap::new(), event_count: 0, rng }
    }

    pub(super) fn session(&mut self, endpoint: usize) -> &mut Session {
        self.schedule(self.now, endpoint, Event::Timer);
        &mut self.endpoints[endpoint].session
    }

    pub(super) fn take_stats(&mut self, endpoint: usize) -> SenderStats {
        std::mem::take(&mut self.endpoints[endpoint].stats)
    }

    pub(super) fn run_for(&mut self, duration: Duration) {
        let end = self.now + duration;
        while self.events.first_key_value().is_some_and(|((time, _), _)| *time <= end) {
            self.step();
        }
        self.now = end;
    }

    /// Runs until all that `endpoint` has queued is acknowledged, and returns how long that took.
    pub(super) fn run_until_idle(&mut self, endpoint: usize) -> Duration {
        let start = self.now;
        while !self.endpoints[endpoint].session.is_idle() {
            self.step();
        }
        self.now.since(start)
    }

    fn schedule(&mut self, time: Timestamp, endpoint: usize, event: Event) {
        self.event_count += 1;
        self.events.insert((time, self.event_count), (endpoint, event));
    }

    fn step(&mut self) {
        let ((now, _), (index, event)) = self.events.pop_first().expect("a heartbeat is always scheduled");
        self.now = now;
        let endpoint = &mut self.endpoints[index];
        match event {
            Event::Timer => {}
            Event::Compressed(wire) => {
                endpoint.is_compressing = false;
                endpoint.session.on_compressed(now + endpoint.clock_offset, wire.len());
                self.write(index, wire);
            }
            Event::LeftBuffer { length } => endpoint.buffered_bytes -= length,
            Event::Arrived(data) => self.receive(index, &data),
            Event::WindowReturned { length } => {
                endpoint.in_flight_bytes -= length;
                endpoint.window_bytes = (endpoint.window_bytes + length).min(SSH_WINDOW_BYTES);
                self.send_segments(index);
            }
        }
        self.poll(index);
    }

    fn receive(&mut self, index: usize, data: &[u8]) {
        let endpoint = &mut self.endpoints[index];
        endpoint.decoder.push(data);
        let mut delivered_bytes = 0;
        while let Some(WireItem::Frame(mut frame)) = endpoint.decoder.next_item().unwrap() {
            if frame.kind == FrameKind::Ack && !self.link.has_arrival_times {
                frame.payload.clear();
            }
            let payload = endpoint.session.on_frame(self.now + endpoint.clock_offset, frame).unwrap();
            if let IncomingPayload::Bulk { data, .. } = payload {
                delivered_bytes += data.len();
            }
        }
        self.endpoints[index ^ 1].stats.delivered_bytes += delivered_bytes;
    }

    /// Writes what the session has to send, until the writer is busy.
    fn poll(&mut self, index: usize) {
        loop {
            let endpoint = &mut self.endpoints[index];
            if endpoint.is_compressing || endpoint.buffered_bytes > self.link.send_buffer_bytes {
                return;
            }
            let local_now = self.now + endpoint.clock_offset;
            let Some(wire) = endpoint.session.poll_transmit(local_now) else {
                let deadline = endpoint.session.next_deadline() - endpoint.clock_offset;
                assert!(deadline > self.now, "the event loop would spin");
                if endpoint.timer.replace(deadline) != Some(deadline) {
                    self.schedule(deadline, index, Event::Timer);
                }
                return;
            };
            if endpoint.session.poll_compression(local_now) {
                endpoint.is_compressing = true;
                endpoint.stats.compressor_bytes += wire.len();
                let finished_at = self.now + transfer_time(wire.len(), COMPRESSOR_BYTES_PER_S);
                self.schedule(finished_at, index, Event::Compressed(compress(wire)));
            } else {
                self.write(index, wire);
            }
        }
    }

    fn write(&mut self, index: usize, wire: Vec<u8>) {
        let endpoint = &mut self.endpoints[index];
        endpoint.stats.wire_bytes += wire.len();
        endpoint.buffered_bytes += wire.len();
        let mut wire = Bytes::from(wire);
        let mut written_at = Some(self.now);
        while !wire.is_empty() {
            let data = wire.split_to(wire.len().min(SEGMENT_BYTES));
            endpoint.unsent.push_back(Segment { data, written_at: written_at.take() });
        }
        self.send_segments(index);
    }

    /// Queues as many segments on the link as the transport's window allows.
    fn send_segments(&mut self, index: usize) {
        let direction = index % 2;
        loop {
            let endpoint = &mut self.endpoints[index];
            let has_room = endpoint.in_flight_bytes < endpoint.window_bytes;
            let Some(Segment { data, written_at }) = endpoint.unsent.pop_front_if(|_| has_room) else { return };
            let length = data.len();
            endpoint.in_flight_bytes += length;
            let starts_at = self.link_idle_at[direction].max(self.now);
            if let Some(written_at) = written_at {
                endpoint.stats.max_queue_delay = endpoint.stats.max_queue_delay.max(starts_at.since(written_at));
            }
            let sent_at = starts_at + transfer_time(length, self.link.bytes_per_s[direction]);
            self.link_idle_at[direction] = sent_at;
            let jitter = Duration::from_micros(self.rng.between(0, self.link.jitter.as_micros() as u64));
            let arrives_at = endpoint.last_arrival.max(sent_at + self.link.rtt / 2 + jitter);
            endpoint.last_arrival = arrives_at;
            self.schedule(sent_at, index, Event::LeftBuffer { length });
            self.schedule(arrives_at, index ^ 1, Event::Arrived(data));
            self.schedule(arrives_at + self.link.rtt / 2, index, Event::WindowReturned { length });
        }
    }
}

pub(super) fn transfer_time(length: usize, bytes_per_s: u64) -> Duration {
    Duration::from_micros(length as u64 * 1_000_000 / bytes_per_s)
}
