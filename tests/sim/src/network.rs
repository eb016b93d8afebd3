//! In-memory connections that behave like TCP: ordered, delayed, with backpressure, and subject to partitions and resets.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use titan_platform::sync::lock;
use titan_random::Random;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep, sleep_until};

use crate::scenario::MachineId;

/// Capacity of the socket buffers in one direction.
const BUFFER_BYTES: usize = 128 << 10;
/// Interval at which an unanswered connection request is retransmitted.
const SYN_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which [`CloseWatch`] checks its connection.
const CLOSE_INTERVAL: Duration = Duration::from_millis(20);

/// One direction between two machines: source and destination.
pub(crate) type Route = (MachineId, MachineId);

/// The network between all machines.
pub(crate) struct Network(Mutex<State>);

struct State {
    random: Random,
    max_latency_ms: u64,
    /// Number of faults that currently block each route.
    blocked: BTreeMap<Route, u32>,
    pipes: Vec<Weak<Mutex<Pipe>>>,
}

/// One direction of a connection.
struct Pipe {
    route: Route,
    random: Random,
    max_latency_ms: u64,
    /// Segments with their arrival times. An empty segment is the end of the stream.
    segments: VecDeque<(Instant, Bytes)>,
    buffered_bytes: usize,
    is_blocked: bool,
    is_write_closed: bool,
    is_read_closed: bool,
    health: Health,
    reverse: Weak<Mutex<Pipe>>,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Health {
    Open,
    /// One machine lost power. The other notices only when it writes after the reboot.
    HalfOpen,
    Reset,
}

impl Pipe {
    fn push(&mut self, bytes: Bytes) {
        self.buffered_bytes += bytes.len();
        // Even a local peer must not see the end of the stream while a killed process is being dropped.
        let extra = Duration::from_millis(bytes.is_empty().into());
        let arrival = Instant::now() + self.random.millis(self.max_latency_ms / 2, self.max_latency_ms) + extra;
        self.segments.push_back((arrival, bytes));
        if self.segments.len() == 1 {
            self.wake();
        }
    }

    fn close(&mut self) {
        if !std::mem::replace(&mut self.is_write_closed, true) && self.health == Health::Open {
            self.push(Bytes::new());
        }
    }

    fn set_health(&mut self, health: Health) {
        if self.health != Health::Reset {
            self.health = health;
            self.buffered_bytes = 0;
            self.segments.clear();
            self.wake();
        }
    }

    fn wake(&mut self) {
        self.reader.take().into_iter().chain(self.writer.take()).for_each(Waker::wake);
    }
}

impl Network {
    pub(crate) fn new(random: Random, max_latency_ms: u64) -> Self {
        Self(Mutex::new(State { random, max_latency_ms, blocked: BTreeMap::new(), pipes: Vec::new() }))
    }

    /// Waits for a round trip between two machines. Never returns while they are partitioned.
    pub(crate) async fn round_trip(&self, from: MachineId, to: MachineId) {
        loop {
            let latency_ms = lock(&self.0).latency_ms((from, to));
            sleep(Duration::from_millis(1 + latency_ms)).await;
            if [(from, to), (to, from)].iter().all(|route| !lock(&self.0).blocked.contains_key(route)) {
                return;
            }
            sleep(SYN_INTERVAL).await;
        }
    }

    /// Creates a connection and returns its ends on `from` and on `to`.
    pub(crate) fn pair(&self, from: MachineId, to: MachineId) -> (Socket, Socket) {
        let mut state = lock(&self.0);
        state.pipes.retain(|pipe| pipe.strong_count() > 0);
        let forward = state.pipe((from, to));
        let backward = state.pipe((to, from));
        lock(&forward).reverse = Arc::downgrade(&backward);
        lock(&backward).reverse = Arc::downgrade(&forward);
        (Socket::new(&backward, &forward), Socket::new(&forward, &backward))
    }

    /// Drops all packets on these routes until [`Self::unblock`]. Connections recover afterwards, as with retransmission.
    pub(crate) fn block(&self, routes: &[Route]) {
        let mut state = lock(&self.0);
        routes.iter().for_each(|route| *state.blocked.entry(*route).or_default() += 1);
        state.apply_blocks();
    }

    pub(crate) fn unblock(&self, routes: &[Route]) {
        let mut state = lock(&self.0);
        routes.iter().for_each(|route| *state.blocked.entry(*route).or_default() -= 1);
        state.blocked.retain(|_, count| *count > 0);
        state.apply_blocks();
    }

    /// Resets all connections between a machine and the others.
    pub(crate) fn reset(&self, machine: MachineId) {
        self.set_health(machine, Health::Reset);
    }

    /// Makes a machine forget its connections without notifying its peers.
    pub(crate) fn forget(&self, machine: MachineId) {
        self.set_health(machine, Health::HalfOpen);
    }

    fn set_health(&self, machine: MachineId, health: Health) {
        for pipe in lock(&self.0).pipes.iter().filter_map(Weak::upgrade) {
            let mut pipe = lock(&pipe);
            if (pipe.route.0 == machine) != (pipe.route.1 == machine) {
                pipe.set_health(health);
            }
        }
    }
}

impl State {
    fn latency_ms(&self, (from, to): Route) -> u64 {
        if from == to { 0 } else { self.max_latency_ms }
    }

    fn pipe(&mut self, route: Route) -> Arc<Mutex<Pipe>> {
        let pipe = Arc::new(Mutex::new(Pipe {
            route,
            random: self.random.fork(),
            max_latency_ms: self.latency_ms(route),
            segments: VecDeque::new(),
            buffered_bytes: 0,
            is_blocked: self.blocked.contains_key(&route),
            is_write_closed: false,
            is_read_closed: false,
            health: Health::Open,
            reverse: Weak::new(),
            reader: None,
            writer: None,
        }));
        self.pipes.push(Arc::downgrade(&pipe));
        pipe
    }

    fn apply_blocks(&self) {
        for pipe in self.pipes.iter().filter_map(Weak::upgrade) {
            let mut pipe = lock(&pipe);
            pipe.is_blocked = self.blocked.contains_key(&pipe.route);
            pipe.wake();
        }
    }
}

/// One end of a connection.
pub(crate) struct Socket {
    pub(crate) reader: Reader,
    pub(crate) writer: Writer,
}

impl Socket {
    fn new(incoming: &Arc<Mutex<Pipe>>, outgoing: &Arc<Mutex<Pipe>>) -> Self {
        let reader = Reader { pipe: Arc::clone(incoming), timer: Box::pin(sleep_until(Instant::now())) };
        Self { reader, writer: Writer(Arc::clone(outgoing)) }
    }

    pub(crate) fn close_watch(&self) -> CloseWatch {
        CloseWatch(Arc::clone(&self.reader.pipe))
    }
}

/// Detects that the peer has closed a connection, without reading from it.
pub(crate) struct CloseWatch(Arc<Mutex<Pipe>>);

impl CloseWatch {
    pub(crate) async fn wait(&self) {
        let is_closed = |pipe: &Pipe| match pipe.health {
            Health::Open => pipe.is_write_closed && !pipe.is_blocked,
            Health::HalfOpen => false,
            Health::Reset => true,
        };
        while !is_closed(&lock(&self.0)) {
            sleep(CLOSE_INTERVAL).await;
        }
    }
}

pub(crate) struct Reader {
    pipe: Arc<Mutex<Pipe>>,
    timer: Pin<Box<Sleep>>,
}

impl AsyncRead for Reader {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { pipe, timer } = self.get_mut();
        let pipe = &mut *lock(pipe);
        if pipe.health == Health::Reset {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        pipe.reader = Some(context.waker().clone());
        // A half-open connection has lost bytes, so nothing that follows them arrives.
        let is_open = pipe.health == Health::Open && !pipe.is_blocked;
        let Some((arrival, bytes)) = pipe.segments.front_mut().filter(|_| is_open) else {
            return Poll::Pending;
        };
        if *arrival > Instant::now() {
            if timer.deadline() != *arrival {
                timer.as_mut().reset(*arrival);
            }
            ready!(timer.as_mut().poll(context));
        }
        let length = bytes.len().min(buffer.remaining());
        buffer.put_slice(&bytes[..length]);
        bytes.advance(length);
        if length > 0 && bytes.is_empty() {
            pipe.segments.pop_front();
        }
        pipe.buffered_bytes -= length;
        pipe.writer.take().into_iter().for_each(Waker::wake);
        Poll::Ready(Ok(()))
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        let mut pipe = lock(&self.pipe);
        pipe.is_read_closed = true;
        pipe.wake();
    }
}

pub(crate) struct Writer(Arc<Mutex<Pipe>>);

impl Writer {
    /// Writes as much as fits into the buffer, without waiting.
    pub(crate) fn write_now(&mut self, bytes: &[u8]) {
        let _ = Pin::new(self).poll_write(&mut Context::from_waker(Waker::noop()), bytes);
    }
}

impl AsyncWrite for Writer {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let mut pipe = lock(&self.0);
        if pipe.health == Health::HalfOpen && !pipe.is_blocked {
            pipe.set_health(Health::Reset);
            pipe.reverse.upgrade().inspect(|reverse| lock(reverse).set_health(Health::Reset));
        }
        if pipe.health == Health::Reset || pipe.is_write_closed || (pipe.is_read_closed && !pipe.is_blocked) {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        if pipe.buffered_bytes == BUFFER_BYTES {
            pipe.writer = Some(context.waker().clone());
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
        lock(&self.0).close();
        Poll::Ready(Ok(()))
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        lock(&self.0).close();
    }
}
