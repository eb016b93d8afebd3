//! In-memory connections that behave like TCP: ordered, delayed, with backpressure, and subject to partitions and
//! resets.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use titan_platform::sync::lock;
use titan_random::SeededRng;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep, sleep_until};

use crate::scenario::MachineId;

/// Capacity of the socket buffers in one direction.
const BUFFER_BYTES: usize = 128 << 10;
/// Interval at which an unanswered connection request is retransmitted.
const SYN_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which [`CloseWatcher`] polls its connection.
const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A directed link between two machines: `(source, destination)`.
pub(crate) type Route = (MachineId, MachineId);

/// The network between all machines.
pub(crate) struct SimNetwork(Mutex<NetworkState>);

struct NetworkState {
    rng: SeededRng,
    max_latency_ms: u64,
    /// Number of active faults that block each route.
    blocked_routes: BTreeMap<Route, u32>,
    pipes: Vec<Weak<Mutex<SimPipe>>>,
}

/// One direction of a connection.
struct SimPipe {
    route: Route,
    rng: SeededRng,
    max_latency_ms: u64,
    /// Segments with their arrival times. An empty segment marks EOF.
    segments: VecDeque<(Instant, Bytes)>,
    buffered_bytes: usize,
    /// True while a partition blocks the route.
    is_blocked: bool,
    is_write_closed: bool,
    is_read_closed: bool,
    status: PipeStatus,
    /// The pipe for the opposite direction of the same connection.
    reverse: Weak<Mutex<SimPipe>>,
    read_waker: Option<Waker>,
    write_waker: Option<Waker>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum PipeStatus {
    Open,
    /// One machine crashed or lost power. Its peer notices this only when it writes while the route is no longer
    /// blocked.
    HalfOpen,
    Reset,
}

impl SimPipe {
    /// Queues a segment, which arrives after a random latency. Empty `bytes` mark EOF.
    fn push(&mut self, bytes: Bytes) {
        self.buffered_bytes += bytes.len();
        // Delay EOF by at least 1 ms, so that even a local peer cannot see it while a killed process is still being
        // dropped.
        let eof_delay = Duration::from_millis(bytes.is_empty().into());
        let arrival =
            Instant::now() + self.rng.millis_between(self.max_latency_ms / 2, self.max_latency_ms) + eof_delay;
        self.segments.push_back((arrival, bytes));
        if self.segments.len() == 1 {
            self.wake();
        }
    }

    fn close_for_writing(&mut self) {
        let was_closed = std::mem::replace(&mut self.is_write_closed, true);
        if !was_closed && self.status == PipeStatus::Open {
            self.push(Bytes::new());
        }
    }

    /// Sets the status and discards all data in flight. Does nothing if the pipe has already been reset.
    fn set_status(&mut self, status: PipeStatus) {
        if self.status != PipeStatus::Reset {
            self.status = status;
            self.buffered_bytes = 0;
            self.segments.clear();
            self.wake();
        }
    }

    fn wake(&mut self) {
        for waker in self.read_waker.take().into_iter().chain(self.write_waker.take()) {
            waker.wake();
        }
    }
}

impl SimNetwork {
    pub(crate) fn new(rng: SeededRng, max_latency_ms: u64) -> Self {
        Self(Mutex::new(NetworkState { rng, max_latency_ms, blocked_routes: BTreeMap::new(), pipes: Vec::new() }))
    }

    /// Waits for one round trip between two machines, retrying for as long as they are partitioned.
    pub(crate) async fn round_trip(&self, from: MachineId, to: MachineId) {
        loop {
            let latency_ms = lock(&self.0).route_max_latency_ms((from, to));
            sleep(Duration::from_millis(1 + latency_ms)).await;
            if [(from, to), (to, from)].iter().all(|route| !lock(&self.0).blocked_routes.contains_key(route)) {
                return;
            }
            sleep(SYN_INTERVAL).await;
        }
    }

    /// Creates a connection, and returns the socket on `from` and the socket on `to`.
    pub(crate) fn connect(&self, from: MachineId, to: MachineId) -> (SimSocket, SimSocket) {
        let mut state = lock(&self.0);
        state.pipes.retain(|pipe| pipe.strong_count() > 0);
        let forward = state.new_pipe((from, to));
        let backward = state.new_pipe((to, from));
        lock(&forward).reverse = Arc::downgrade(&backward);
        lock(&backward).reverse = Arc::downgrade(&forward);
        (SimSocket::new(&backward, &forward), SimSocket::new(&forward, &backward))
    }

    /// Blocks all traffic on `routes` until [`Self::unblock`] is called. No data is lost, as with TCP retransmission.
    pub(crate) fn block(&self, routes: &[Route]) {
        let mut state = lock(&self.0);
        for route in routes {
            *state.blocked_routes.entry(*route).or_default() += 1;
        }
        state.update_blocked_pipes();
    }

    pub(crate) fn unblock(&self, routes: &[Route]) {
        let mut state = lock(&self.0);
        for route in routes {
            *state.blocked_routes.entry(*route).or_default() -= 1;
        }
        state.blocked_routes.retain(|_, count| *count > 0);
        state.update_blocked_pipes();
    }

    /// Resets all connections between a machine and the others.
    pub(crate) fn reset(&self, machine: MachineId) {
        self.set_status(machine, PipeStatus::Reset);
    }

    /// Discards a machine's connections without notifying its peers.
    pub(crate) fn make_half_open(&self, machine: MachineId) {
        self.set_status(machine, PipeStatus::HalfOpen);
    }

    /// Sets the status of all pipes between `machine` and other machines.
    fn set_status(&self, machine: MachineId, status: PipeStatus) {
        for pipe in lock(&self.0).pipes.iter().filter_map(Weak::upgrade) {
            let mut pipe = lock(&pipe);
            if (pipe.route.0 == machine) != (pipe.route.1 == machine) {
                pipe.set_status(status);
            }
        }
    }
}

impl NetworkState {
    fn route_max_latency_ms(&self, (from, to): Route) -> u64 {
        if from == to { 0 } else { self.max_latency_ms }
    }

    fn new_pipe(&mut self, route: Route) -> Arc<Mutex<SimPipe>> {
        let pipe = Arc::new(Mutex::new(SimPipe {
            route,
            rng: self.rng.fork(),
            max_latency_ms: self.route_max_latency_ms(route),
            segments: VecDeque::new(),
            buffered_bytes: 0,
            is_blocked: self.blocked_routes.contains_key(&route),
            is_write_closed: false,
            is_read_closed: false,
            status: PipeStatus::Open,
            reverse: Weak::new(),
            read_waker: None,
            write_waker: None,
        }));
        self.pipes.push(Arc::downgrade(&pipe));
        pipe
    }

    fn update_blocked_pipes(&self) {
        for pipe in self.pipes.iter().filter_map(Weak::upgrade) {
            let mut pipe = lock(&pipe);
            pipe.is_blocked = self.blocked_routes.contains_key(&pipe.route);
            pipe.wake();
        }
    }
}

/// One end of a connection.
pub(crate) struct SimSocket {
    pub(crate) reader: SimReadHalf,
    pub(crate) writer: SimWriteHalf,
}

impl SimSocket {
    fn new(incoming: &Arc<Mutex<SimPipe>>, outgoing: &Arc<Mutex<SimPipe>>) -> Self {
        let reader = SimReadHalf { pipe: Arc::clone(incoming), arrival_timer: Box::pin(sleep_until(Instant::now())) };
        Self { reader, writer: SimWriteHalf(Arc::clone(outgoing)) }
    }

    pub(crate) fn close_watcher(&self) -> CloseWatcher {
        CloseWatcher(Arc::clone(&self.reader.pipe))
    }
}

/// Detects that the peer has closed a connection, without reading from it.
pub(crate) struct CloseWatcher(Arc<Mutex<SimPipe>>);

impl CloseWatcher {
    pub(crate) async fn wait(&self) {
        let is_closed = |pipe: &SimPipe| match pipe.status {
            PipeStatus::Open => pipe.is_write_closed && !pipe.is_blocked,
            PipeStatus::HalfOpen => false,
            PipeStatus::Reset => true,
        };
        while !is_closed(&lock(&self.0)) {
            sleep(CLOSE_POLL_INTERVAL).await;
        }
    }
}

pub(crate) struct SimReadHalf {
    pipe: Arc<Mutex<SimPipe>>,
    /// Fires when the first queued segment arrives.
    arrival_timer: Pin<Box<Sleep>>,
}

impl AsyncRead for SimReadHalf {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { pipe, arrival_timer } = self.get_mut();
        let pipe = &mut *lock(pipe);
        if pipe.status == PipeStatus::Reset {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        pipe.read_waker = Some(cx.waker().clone());
        // A half-open connection has lost bytes, so no later segment can be delivered.
        let can_deliver = pipe.status == PipeStatus::Open && !pipe.is_blocked;
        if !can_deliver {
            return Poll::Pending;
        }
        let Some((arrival, bytes)) = pipe.segments.front_mut() else { return Poll::Pending };
        if *arrival > Instant::now() {
            if arrival_timer.deadline() != *arrival {
                arrival_timer.as_mut().reset(*arrival);
            }
            ready!(arrival_timer.as_mut().poll(cx));
        }
        let length = bytes.len().min(buffer.remaining());
        buffer.put_slice(&bytes[..length]);
        bytes.advance(length);
        // The EOF segment is never removed, so every later read also returns EOF.
        if length > 0 && bytes.is_empty() {
            pipe.segments.pop_front();
        }
        pipe.buffered_bytes -= length;
        if let Some(waker) = pipe.write_waker.take() {
            waker.wake();
        }
        Poll::Ready(Ok(()))
    }
}

impl Drop for SimReadHalf {
    fn drop(&mut self) {
        let mut pipe = lock(&self.pipe);
        pipe.is_read_closed = true;
        pipe.wake();
    }
}

pub(crate) struct SimWriteHalf(Arc<Mutex<SimPipe>>);

impl SimWriteHalf {
    /// Writes as many bytes as fit into the socket buffer, and discards the rest.
    pub(crate) fn write_nonblocking(&mut self, bytes: &[u8]) {
        let _ = Pin::new(self).poll_write(&mut Context::from_waker(Waker::noop()), bytes);
    }
}

impl AsyncWrite for SimWriteHalf {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let mut pipe = lock(&self.0);
        if pipe.status == PipeStatus::HalfOpen && !pipe.is_blocked {
            pipe.set_status(PipeStatus::Reset);
            pipe.reverse.upgrade().inspect(|reverse| lock(reverse).set_status(PipeStatus::Reset));
        }
        let is_reader_known_closed = pipe.is_read_closed && !pipe.is_blocked;
        if pipe.status == PipeStatus::Reset || pipe.is_write_closed || is_reader_known_closed {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        if pipe.buffered_bytes == BUFFER_BYTES {
            pipe.write_waker = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let length = bytes.len().min(BUFFER_BYTES - pipe.buffered_bytes);
        if length > 0 {
            pipe.push(Bytes::copy_from_slice(&bytes[..length]));
        }
        Poll::Ready(Ok(length))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        lock(&self.0).close_for_writing();
        Poll::Ready(Ok(()))
    }
}

impl Drop for SimWriteHalf {
    fn drop(&mut self) {
        lock(&self.0).close_for_writing();
    }
}
