//! Carries out what the agent decides: begins, stops and withdraws attempts, sends messages and fetches files.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use titan_proto::id::AttemptId;
use titan_proto::message::{Configure, ToManager};

use super::executors::Executors;
use super::starts::Start;
use super::{Server, ServerEvent, encode};
use crate::core::{Computed, Effect, Event};
use crate::files::{self, Order};
use crate::process::Host;
use crate::serve::error::ServeError;

impl Server {
    pub(super) fn carry_out(&mut self, effect: Effect) -> Result<(), ServeError> {
        match effect {
            Effect::Configure(configure) => self.configure(configure)?,
            Effect::Slots(slots) => {
                self.executors.iter_mut().for_each(|executors| executors.set_slots(slots));
                self.look_for_room()?;
            }
            Effect::Prepare { job, work } => {
                if self.executors.as_mut().is_some_and(|executors| executors.prepare(job, work)) {
                    self.look_for_room()?;
                }
            }
            // The outcome of an attempt that isn't adopted yet is sent when it is adopted.
            Effect::Send(ToManager::Finished { attempt, .. }) if self.unadopted.contains_key(&attempt) => {}
            Effect::Send(message) => self.send(&message),
            Effect::SendResult { attempt, .. } if self.unadopted.contains_key(&attempt) => {}
            Effect::SendResult { attempt, result, then } => {
                self.session.send_bulk(attempt.stream(), result, encode(&then));
            }
            Effect::SayAgain { attempt, have, result, then } => self.say_again(attempt, have, result, then),
            Effect::Drop { attempt } => {
                self.unadopted.remove(&attempt);
                self.handed.remove(&attempt);
                self.scratch.take_sent(attempt).into_iter().for_each(|sent| self.order(Order::Delete(sent)));
            }
            Effect::Start { attempt, task, tried, part, waits } => {
                let staged = self.staged.remove(&attempt).unwrap_or_default();
                self.starts.add(Start { attempt, task, tried, part, staged, waits });
            }
            Effect::Withdraw { attempt } => {
                let had_waited = self.withdraw(attempt);
                self.decide(Event::Withdrawn { attempt, had_waited })?;
            }
            Effect::Stop { attempt } | Effect::Retire { attempt } if self.withdraw(attempt) => {
                self.decide(Event::Computed { attempt, end: Computed::Cancelled })?;
            }
            Effect::Stop { attempt } => self.executors.iter_mut().for_each(|executors| executors.stop(attempt)),
            Effect::Retire { attempt } => {
                self.executors.iter().for_each(|executors| executors.processes.retire(attempt));
            }
            Effect::Serving { service, endpoints } => {
                if let Some(executors) = &self.executors {
                    executors.host.services.set(service, endpoints);
                }
            }
            Effect::Files { set, entries } => self.order(Order::Files { set, entries }),
            Effect::Stage { attempt, sets } => self.order(Order::Stage { attempt, sets }),
            Effect::Piece { stream, failure } => self.order(Order::Piece { stream, failure }),
            Effect::Release { attempt } => {
                self.staged.remove(&attempt);
                self.order(Order::Release { attempt });
            }
            Effect::Exit(exit) => self.exit = Some(exit),
        }
        Ok(())
    }

    fn configure(&mut self, configure: Configure) -> Result<(), ServeError> {
        let Configure { slots, heartbeat_ms, cache_bytes, reports_load, declared_gpus, reports_gpus, .. } = configure;
        self.session.set_heartbeat(Duration::from_millis(heartbeat_ms.max(1)));
        self.reports_load = reports_load;
        if reports_load {
            // The manager waits for the first report.
            self.report_load();
        }
        let poster = self.poster.clone();
        let tell = move |told| {
            poster.post(ServerEvent::Files(told));
        };
        let scratch = [&*self.scratch.path].into_iter().chain(self.scratch.spare()).map(Path::to_owned).collect();
        let files = files::start(configure.host.clone(), cache_bytes, scratch, tell);
        self.files = Some(files.map_err(ServeError::Thread)?);
        match &mut self.executors {
            // Attempts of an earlier manager go on.
            Some(executors) => {
                executors.set_slots(slots);
                executors.host.session.fetch_add(1, Ordering::Relaxed);
                if let Some(status) = self.gpus.clone() {
                    self.send(&ToManager::Gpus(status));
                }
            }
            None => {
                let host = Host::new(configure, Arc::clone(&self.scratch));
                host.gpus().declare(declared_gpus);
                if reports_gpus {
                    let poster = self.poster.clone();
                    let report = move |status| poster.post(ServerEvent::Gpus(status));
                    host.gpus().monitor(report).map_err(ServeError::Thread)?;
                }
                let listener = Arc::new(self.poster.clone());
                self.executors = Some(Executors::new(host, slots, Arc::clone(&self.budget), listener));
            }
        }
        self.look_for_room()
    }

    /// Begins the attempts that may begin.
    pub(super) fn start_ready(&mut self) -> Result<(), ServeError> {
        let mut problem = None;
        if let Some(executors) = &mut self.executors {
            let mut rouses = false;
            while problem.is_none()
                && let Some(start) = self.starts.next()
            {
                rouses |= !start.is_command();
                let attempt = start.attempt;
                problem = executors.start(start).err().map(|outcome| (attempt, outcome));
            }
            if rouses {
                executors.pool.crew.rouse();
            }
        }
        // The failure is handled here and not put into the inbox, since this thread is the one that empties it.
        let Some((attempt, outcome)) = problem else { return Ok(()) };
        self.decide(Event::Computed { attempt, end: Computed::ended(outcome) })
    }

    /// Withdraws a command. Returns true if it had not started, so that no event of it will follow.
    fn withdraw(&mut self, attempt: AttemptId) -> bool {
        self.starts.withdraw(attempt) || self.executors.as_mut().is_some_and(|executors| executors.withdraw(attempt))
    }
}
