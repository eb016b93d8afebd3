//! Moves frames between the session and the current connection.

use titan_proto::codec;
use titan_proto::frame::Received;
use titan_proto::session::Incoming;
use titan_proto::time::Timestamp;

use super::executors::GATHERING_SPAN;
use super::{Server, ServerEvent};
use crate::core::{Event, Exit};
use crate::files::Order;
use crate::serve::error::ServeError;
use crate::serve::line::{Line, LineId, LineNews, Stage, Streams};

/// Size of the output on its way from which on nothing is held back, in bytes.
const GATHERED_BYTES: u64 = 16 << 10;

impl Server {
    /// Begins a connection. Only what arrived over the one before counts, and this side's hello says what that was.
    pub(super) fn open_line(&mut self, streams: Streams) -> Result<(), ServeError> {
        let id = LineId(self.next_line);
        self.next_line += 1;
        let poster = self.poster.clone();
        let tell = move |news| poster.post(ServerEvent::Line(id, news));
        self.line = Some(Line::open(id, streams, self.hello().encode(), tell)?);
        Ok(())
    }

    pub(super) fn on_line(&mut self, id: LineId, news: LineNews) -> Result<(), ServeError> {
        // News of a connection that was replaced counts for nothing.
        let Some(line) = self.line.as_mut().filter(|line| line.id == id) else { return Ok(()) };
        match news {
            LineNews::Bytes(more) => match &mut line.stage {
                Stage::Greeting { bytes, .. } => {
                    bytes.extend(more);
                    self.greet()
                }
                Stage::Talking(decoder) => {
                    decoder.push(&more);
                    self.receive()
                }
            },
            LineNews::Written => {
                line.is_busy = false;
                self.starts.have_left();
                Ok(())
            }
            LineNews::Ended => self.close_line(),
        }
    }

    /// Ends the connection.
    fn close_line(&mut self) -> Result<(), ServeError> {
        self.line = None;
        if !self.listens || self.current.is_none() {
            self.exit = Some(Exit::ChannelClosed);
            return Ok(());
        }
        self.decide(Event::ChannelClosed)
    }

    pub(super) fn receive(&mut self) -> Result<(), ServeError> {
        while let Some(Line { stage: Stage::Talking(decoder), .. }) = &mut self.line {
            let event = match decoder.next_frame() {
                Ok(None) => break,
                // A damaged connection is closed, since another one may do better.
                Err(_) if self.listens => return self.close_line(),
                Err(error) => return Err(error.into()),
                Ok(Some(Received::Goodbye)) => Event::Goodbye,
                Ok(Some(Received::Frame(frame))) => match self.session.on_frame(self.now(), frame)? {
                    Incoming::Control(bytes) => Event::Message(codec::decode(&bytes)?),
                    Incoming::Bulk { stream, data } => {
                        self.order(Order::Bytes { stream, data });
                        continue;
                    }
                    Incoming::Heartbeat => continue,
                },
            };
            self.decide(event)?;
        }
        if let Some(at) = self.session.last_answered().filter(|at| *at > self.agent.lease().0) {
            self.decide(Event::Heard { at })?;
        }
        // A new length of the lease is told at once, its new beginning at the next look around.
        if self.agent.lease().1 != self.told.1 {
            self.tell_lease();
        }
        self.bound_begins();
        Ok(())
    }

    /// Sends what is due. Returns when to look again, if nothing happens before. None: a write is under way, to which nothing
    /// is added, so a heartbeat that is due has to wait.
    pub(super) fn transmit(&mut self) -> Option<Timestamp> {
        let unadopted: usize = self.unadopted.values().map(Vec::len).sum();
        self.budget.set_sent(self.session.bulk_bytes() + unadopted as u64);
        if !matches!(&self.line, Some(Line { stage: Stage::Talking(_), is_busy: false, .. })) {
            return None;
        }
        let now = self.now();
        if now < self.gathers_until && self.can_gather() {
            return Some(self.gathers_until);
        }
        let bytes = self.session.poll_transmit(now);
        let (Some(bytes), Some(line)) = (bytes, &mut self.line) else { return Some(self.session.next_deadline()) };
        line.write(bytes);
        if self.session.has_sent_control() {
            self.starts.leave();
        }
        self.gathers_until = now + GATHERING_SPAN;
        None
    }

    /// Returns true if nobody waits for what there is to say: the slots are busy, and have more to do.
    fn can_gather(&self) -> bool {
        let is_little = self.session.bulk_bytes() < GATHERED_BYTES;
        !self.starts.has_unannounced() && self.agent.has_plenty() && is_little
    }
}
