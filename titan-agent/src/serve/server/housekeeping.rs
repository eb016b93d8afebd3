//! The server's periodic work: it checks timeouts, measures the host's load and capacity, and passes the lease on to the
//! watcher and the executors.

use std::time::{Duration, Instant};

use titan_platform::machine::{available_memory_bytes, load_average};
use titan_platform::tree;
use titan_proto::message::ToManager;
use titan_proto::time::Timestamp;

use super::Server;
use super::executors::Executors;
use crate::core::{Computed, Event};
use crate::executor::AttemptEvent;
use crate::serve::error::ServeError;
use crate::serve::line::Stage;

/// Time between two reports of the load.
const LOAD_SPAN: Duration = Duration::from_secs(1);
/// Time between two looks for how many tasks there is room.
const ROOM_SPAN: Duration = Duration::from_secs(1);

impl Server {
    /// Does what is due now and then, whatever happens.
    pub(super) fn look_around(&mut self) -> Result<(), ServeError> {
        crate::suspension::tick();
        tree::reap_orphans();
        if let Some(executors) = &self.executors {
            executors.look_around();
        }
        if self.now().since(self.last_room) >= ROOM_SPAN {
            self.look_for_room()?;
        }
        self.tell_lease();
        self.bound_begins();
        if rustix::process::getppid() != self.parent {
            return Err(ServeError::WatcherExited);
        }
        if self.reports_load && self.now().since(self.last_load) >= LOAD_SPAN {
            self.report_load();
        }
        let is_overdue = |stage: &Stage| matches!(stage, Stage::Greeting { by, .. } if Instant::now() > *by);
        if self.line.as_ref().is_some_and(|line| is_overdue(&line.stage)) {
            return self.refuse(ServeError::HandshakeTimeout);
        }
        if self.current.is_none() && self.line.is_none() && Instant::now() > self.alone_until {
            return Err(ServeError::ConnectTimeout);
        }
        Ok(())
    }

    /// Ends attempts for which there is no room at all. True: there were some.
    pub(super) fn give_up(&mut self) -> Result<bool, ServeError> {
        let given_up = self.executors.as_ref().map(Executors::give_up).unwrap_or_default();
        let has_some = !given_up.is_empty();
        for (attempt, outcome) in given_up {
            self.on_attempt(attempt, AttemptEvent::Ended(Computed::ended(outcome)))?;
        }
        Ok(has_some)
    }

    /// Looks for how many tasks there is room. That changes with everything that runs here.
    pub(super) fn look_for_room(&mut self) -> Result<(), ServeError> {
        self.last_room = self.now();
        let running = self.agent.running() as u32;
        let Some(executors) = &mut self.executors else { return Ok(()) };
        let (tasks, reason) = executors.look_for_room(running);
        self.decide(Event::Room { tasks, reason })
    }

    pub(super) fn tell_lease(&mut self) {
        let held = self.agent.lease();
        let now = self.now();
        if let Some(teller) = &mut self.teller
            && held != self.told
        {
            teller.tell((!held.1.is_zero()).then(|| held.1.saturating_sub(now.since(held.0))));
            self.told = held;
        }
    }

    /// Keeps attempts that wait for a slot from beginning when the lease is over, however late this thread notices that.
    pub(super) fn bound_begins(&self) {
        let (heard, lease) = self.agent.lease();
        let end = self.begun + (heard + lease).since(Timestamp::default());
        let until = (!lease.is_zero()).then_some(end);
        if let Some(executors) = &self.executors {
            executors.set_until(until);
        }
    }

    pub(super) fn report_load(&mut self) {
        self.last_load = self.now();
        let measured = load_average().and_then(|average| Ok(((average * 100.0) as u32, available_memory_bytes()?)));
        let (load_hundredths, free_memory_bytes) = measured.unwrap_or_else(|error| {
            self.reports_load = false;
            let text = format!("limits on load and free memory are not enforced: cannot measure them: {error}");
            self.send(&ToManager::Warning { text });
            (0, u64::MAX)
        });
        self.send(&ToManager::Load { load_hundredths, free_memory_bytes });
    }
}
