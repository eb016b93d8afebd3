//! Turns host events, new tasks and the progress of the log into events for the manager.

use std::io;

use titan_agent::descriptors;
use titan_config::text::cut;
use titan_launch::LaunchErrorKind;
use titan_manager::journal::{Aside, Traffic};
use titan_manager::{Event, WorkerId};
use titan_proto::id::AttemptId;
use titan_proto::message::{MAX_REASON_CHARS, ToManager};
use titan_proto::time::Timestamp;

use super::messages::HostEvent;
use super::notification::Notification;
use super::recorder::Progress;
use super::{Connected, Driver};
use crate::sinks::{SinkEvent, is_disk_unwritable};
use crate::tasks::feed::Fed;

/// After this many consecutive results that cannot be stored, no more tasks start.
const MAX_UNSTORED: u32 = 3;
/// Likewise after this many results in total that are left to a resume.
const MAX_UNDELIVERED: u32 = 1_000;

impl Driver<'_> {
    /// Handles a group of host events with one timestamp. Those that follow the end of the batch are dropped.
    pub(super) fn on_host_events(&mut self, events: &mut Vec<HostEvent>) {
        let now = self.recorder.clock.now();
        for event in events.drain(..) {
            if !self.is_over() {
                self.on_host_event(now, event);
            }
        }
    }

    pub(super) fn on_progress(&mut self, progress: Progress) {
        if let Progress::Sink(SinkEvent::Committed { outcome: Err(error), .. } | SinkEvent::Stalled(error)) = &progress
            && self.recorder.sink.can_deliver_later
            && self.recorder.undelivered.is_none()
        {
            // The other tasks may run for a long time yet.
            self.notify(&Notification::Blocked { reason: format!("cannot write output {error}; keeping the result") });
        }
        if let Progress::Sink(SinkEvent::Stalled(_)) = progress {
            self.recorder.sink.lift_limits();
            self.recorder.push(Event::Halt);
        }
        let undelivered = match &progress {
            Progress::Sink(SinkEvent::Committed { task, outcome: Err(error) }) => {
                Some((*task, is_disk_unwritable(error) || error.kind() == io::ErrorKind::NotFound))
            }
            _ => None,
        };
        self.recorder.on_progress(progress);
        self.apply_due(self.recorder.clock.now());
        self.acknowledge_committed();
        if let Some((task, affects_others)) = undelivered {
            self.leave_for_resume(Event::Undelivered { task });
            if affects_others {
                self.count_unstored();
            }
        }
    }

    /// Lets the manager give up a task whose result this machine cannot write, unless that fails the task.
    fn leave_for_resume(&mut self, event: Event) {
        if self.recorder.sink.can_deliver_later {
            self.undelivered += 1;
            // In task order, no later task could be printed.
            if self.settings.keeps_order || self.undelivered >= MAX_UNDELIVERED {
                self.handle(Event::Halt);
            }
            self.handle(event);
        }
    }

    fn on_host_event(&mut self, now: Timestamp, event: HostEvent) {
        match event {
            HostEvent::Joined { host, worker, capacity, commands, joined, is_local, is_alone, held } => {
                self.connections.insert(
                    worker,
                    Connected { host, commands, outbox: Vec::new(), is_local, slots: capacity.slots, is_away: false },
                );
                self.reserve_descriptors();
                let slots = self.recorder.manager.controls().slots.get(&host).copied().unwrap_or(capacity.slots);
                let asides = self.timeline.join(host, slots);
                self.append_asides(asides);
                let remarks = joined.remarks.clone();
                self.notify(&Notification::Joined { host, joined });
                remarks.into_iter().for_each(|text| self.warn(Aside::Warning { host, text }));
                self.allocations.join(host, worker, &capacity);
                self.handle_at(now, Event::WorkerJoined { host, worker, capacity, is_alone, held });
            }
            HostEvent::Messages { worker, messages, traffic } => {
                self.count(worker, traffic);
                // A service's output also counts as liveness.
                self.handle_at(now, Event::Heard { worker });
                for message in messages {
                    if self.is_over() {
                        return;
                    }
                    self.notify_message(worker, false, &message);
                    match (message, self.connections.get(&worker)) {
                        (ToManager::Wrote { task, text, missing }, _) => {
                            if let Err(error) = self.service_logs.write(task, &text, missing) {
                                self.recorder.ended.unwritten.get_or_insert(error);
                            }
                        }
                        (ToManager::Left { task, names }, Some(&Connected { host, .. })) => {
                            self.warn(Aside::StrayProcesses { host, task, names: cut(&names, MAX_REASON_CHARS) });
                        }
                        (ToManager::Kept(mut files), Some(&Connected { host, .. })) => {
                            files.example = cut(&files.example, MAX_REASON_CHARS);
                            self.recorder.ended.has_kept_files = true;
                            self.append_asides(vec![Aside::KeptFiles { host, files }]);
                        }
                        (ToManager::Warning { text }, Some(&Connected { host, .. })) => {
                            self.warn(Aside::Warning { host, text: cut(&text, MAX_REASON_CHARS) });
                        }
                        (ToManager::Checkpoint { task, .. }, _) => self.notify(&Notification::CheckpointSaved { task }),
                        (message, _) => self.handle_at(now, Event::Message { worker, message }),
                    }
                }
            }
            HostEvent::Emptied { host } => self.handle_at(now, Event::HostEmptied { host }),
            HostEvent::Heard { worker, traffic } => {
                self.count(worker, traffic);
                self.handle_at(now, Event::Heard { worker });
            }
            HostEvent::Lost { host, worker, reason, is_dead } => {
                self.connections.remove(&worker);
                self.staging.forget(worker);
                let is_declared_dead = self.recorder.manager.controls().down.contains(&host);
                let reason = if is_declared_dead { "declared dead".to_owned() } else { reason };
                self.notify(&Notification::Lost { host, reason });
                self.handle_at(now, Event::SessionLost { worker, is_dead });
                if self.allocations.leave(host) {
                    self.handle_at(now, Event::HostLater { host });
                }
            }
            HostEvent::Notification(note) => {
                if let Notification::Away { host, .. } | Notification::Back { host } = note {
                    let connections = self.connections.values_mut().filter(|connected| connected.host == host);
                    connections.for_each(|connected| connected.is_away = matches!(note, Notification::Away { .. }));
                }
                self.notify(&note);
            }
            HostEvent::Trouble { host, error } => {
                self.notify(&Notification::Trouble { host, error });
                self.handle_at(now, Event::StartFailed { host });
            }
            HostEvent::Down { host, error } => {
                let is_refused = matches!(error.kind, LaunchErrorKind::Permanent | LaunchErrorKind::Rejected);
                for host in [host].into_iter().chain(self.allocations.give_up(host, is_refused)) {
                    self.notify(&Notification::Down { host, error: error.clone() });
                    self.handle_at(now, Event::HostDown { host });
                }
            }
            HostEvent::CannotKeep { attempt, error } => self.on_unstored(attempt, error),
        }
    }

    /// Each incomplete result may hold a spool file open, so titan needs enough file descriptors.
    pub(super) fn reserve_descriptors(&self) {
        let slots = self.connections.values().map(|connected| u64::from(connected.slots)).sum();
        descriptors::make_room(slots, u64::from(titan_manager::MAX_DEPTH));
    }

    /// Shows a warning once per batch, and logs it for those who attach later.
    fn warn(&mut self, warning: Aside) {
        if self.warnings.insert(&warning) {
            Notification::of_warning(&warning).iter().for_each(|notification| self.notify(notification));
            self.append_asides(vec![warning]);
        }
    }

    fn on_unstored(&mut self, attempt: AttemptId, error: io::Error) {
        if self.settings.has_single_output {
            return self.recorder.fail(error);
        }
        self.recorder.note_undelivered(error);
        self.leave_for_resume(Event::Unstored { attempt });
        self.count_unstored();
    }

    fn count_unstored(&mut self) {
        self.unstored += 1;
        if self.unstored == MAX_UNSTORED {
            self.handle(Event::Halt);
        }
    }

    fn count(&mut self, worker: WorkerId, traffic: Traffic) {
        if let Some(connected) = self.connections.get(&worker) {
            self.timeline.count(connected.host, traffic);
        }
    }

    /// Adds newly created tasks to their jobs, merging consecutive additions to one job.
    pub(super) fn on_fed(&mut self, fed: &mut Vec<Fed>) {
        let mut feds = fed.drain(..).peekable();
        while let Some(fed) = feds.next() {
            match fed {
                Fed::More { job, mut tasks } => {
                    while let Some(Fed::More { tasks: more, .. }) =
                        feds.next_if(|next| matches!(next, Fed::More { job: next, .. } if *next == job))
                    {
                        tasks += more;
                    }
                    self.handle(Event::Grow { job, tasks });
                }
                Fed::Unwanted { task } => self.handle(Event::CancelTask { task }),
                Fed::Closed { job } => self.handle(Event::Close { job }),
                Fed::Failed { job, error } => {
                    self.notify(&Notification::NoMoreTasks { reason: error.to_string() });
                    self.recorder.ended.feed_error = Some(error.to_string());
                    self.handle(Event::Close { job });
                }
            }
        }
    }

    pub(super) fn handle(&mut self, event: Event) {
        self.handle_at(self.recorder.clock.now(), event);
    }

    fn handle_at(&mut self, now: Timestamp, event: Event) {
        self.recorder.push(event);
        self.apply_due(now);
    }

    /// Lets the manager handle all queued events, and applies the effects that need not wait for the log.
    pub(super) fn apply_due(&mut self, now: Timestamp) {
        while let Some(effect) = self.recorder.next_effect(now) {
            self.apply(effect);
        }
    }
}
