//! Turns the hosts' news and newly made tasks into events, and lets the manager decide about them.

use std::io;

use titan_agent::descriptors;
use titan_manager::journal::{Entry, Traffic};
use titan_manager::{End, Event, Kept, Record, Report, TaskEnd, WorkerId};
use titan_proto::message::ToManager;
use titan_proto::time::Timestamp;

use super::messages::HostEvent;
use super::notification::Notification;
use super::{Connected, Driver};
use crate::deputy::home::Fetched;
use crate::tasks::feed::Fed;

/// Number of results, one after another, that can't be kept here before no more tasks begin: they would run in vain.
const MOST_UNKEPT: u32 = 3;

impl Driver<'_> {
    /// Handles all news that has come from hosts, with one timestamp.
    pub(super) fn on_all_news(&mut self) {
        let now = self.clock.now();
        let mut unheard = std::mem::take(&mut self.unheard_news);
        for event in unheard.drain(..) {
            // News that comes after the batch's end is dropped.
            if !self.is_over() {
                self.on_host_event(now, event);
            }
        }
        self.unheard_news = unheard;
    }

    fn on_host_event(&mut self, now: Timestamp, event: HostEvent) {
        match event {
            HostEvent::Joined { host, worker, capacity, commands, joined, is_local, is_alone, held } => {
                self.connections
                    .insert(worker, Connected { host, commands, outbox: Vec::new(), is_local, slots: capacity.slots });
                // Each attempt's result may be an open file of the spool until it is whole, so titan needs enough file
                // descriptors.
                let slots = self.connections.values().map(|connected| u64::from(connected.slots)).sum();
                descriptors::make_room(slots, u64::from(titan_manager::MAX_DEPTH));
                let asides = self.timeline.as_mut().map(|timeline| timeline.join(host, capacity.slots));
                self.note_asides(asides.unwrap_or_default());
                let remarks = joined.remarks.clone();
                self.notify(&Notification::Joined { host, joined });
                remarks.into_iter().for_each(|remark| self.notify(&Notification::Remark { host, remark }));
                self.allocations.join(host, worker, &capacity);
                self.handle_at(now, Event::WorkerJoined { host, worker, capacity, is_alone, held });
            }
            HostEvent::Messages { worker, messages, traffic } => {
                self.count(worker, traffic);
                // What a service writes is a sign of life too.
                self.handle_at(now, Event::Heard { worker });
                for message in messages {
                    if self.is_over() {
                        return;
                    }
                    self.tell_said(worker, false, &message);
                    match (message, self.connections.get(&worker)) {
                        (ToManager::Wrote { task, text, missing }, _) => {
                            if let Err(error) = self.logs.write(task, &text, missing) {
                                self.ended.unwritten.get_or_insert(error);
                            }
                        }
                        (ToManager::Left { task, names }, Some(connected)) => {
                            let host = connected.host;
                            self.notify(&Notification::Left { host, task, names });
                        }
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
                self.notify(&Notification::Lost { host, reason });
                self.handle_at(now, Event::SessionLost { worker, is_dead });
                if self.allocations.leave(host) {
                    self.handle_at(now, Event::HostLater { host });
                }
            }
            HostEvent::Notification(note) => self.notify(&note),
            HostEvent::Trouble { host, error } => {
                self.notify(&Notification::Trouble { host, error });
                self.handle_at(now, Event::StartFailed { host });
            }
            HostEvent::Down { host, error } => {
                self.notify(&Notification::Down { host, error });
                self.allocations.give_up(host);
                self.handle_at(now, Event::HostDown { host });
            }
            HostEvent::CannotKeep { error } => self.on_unkept(error),
        }
    }

    fn on_unkept(&mut self, error: io::Error) {
        if self.is_one {
            self.ended.write_error = Some(error);
            return;
        }
        self.ended.unwritten.get_or_insert(error);
        self.count_unkept();
    }

    pub(super) fn count_unkept(&mut self) {
        self.unkept += 1;
        if self.unkept == MOST_UNKEPT {
            self.handle(Event::Halt);
        }
    }

    fn count(&mut self, worker: WorkerId, traffic: Traffic) {
        if let (Some(timeline), Some(connected)) = (&mut self.timeline, self.connections.get(&worker)) {
            timeline.count(connected.host, traffic);
        }
    }

    /// Takes over what another titan has noted of the batch.
    pub(super) fn on_fetched(&mut self, fetched: Fetched) {
        match fetched {
            Fetched::Entries { entries, brought } => {
                for entry in entries {
                    match entry {
                        Entry::Manager { record, at_ms } => {
                            if let Record::Kept(Kept { task, .. }) | Record::Ended { end: TaskEnd { task, .. }, .. } =
                                &record
                            {
                                self.times.ended.insert(*task, at_ms);
                            }
                            self.times.of_record = Some(at_ms);
                            self.handle(Event::Noted(record));
                            self.times.of_record = None;
                        }
                        Entry::Ended { verdict, .. } => {
                            self.ended.is_cancelled |= verdict.end == End::Cancelled;
                            self.handle(Event::Followed(verdict.end));
                        }
                        Entry::Began { .. } | Entry::Jobs(_) | Entry::Changed { .. } | Entry::Aside { .. } => {
                            self.journal.note_soon([entry], None);
                        }
                        // Files are put in their places here, and people are told here.
                        _ => {}
                    }
                }
                self.journal.note_soon([Entry::Brought { from: brought.from, until: brought.until }], None);
            }
            Fetched::Note(note) => {
                if let Notification::Manager(
                    Report::Started { task, attempt, .. } | Report::Adopted { task, attempt, .. },
                ) = &note
                {
                    self.sink.begun(*attempt, *task);
                }
                // Ends are told when they are handled here.
                if !matches!(note, Notification::Missed(_) | Notification::Manager(Report::Completed { .. })) {
                    self.notify(&note);
                }
            }
            Fetched::Unreached(problem) => self.notify(&Notification::DeputiesAway { problem }),
            Fetched::UpToDate => self.notify(&Notification::UpToDate),
            Fetched::Lost => self.ended.is_lost = true,
        }
    }

    /// Adds newly made tasks to their jobs. Successive additions to one job are made together.
    pub(super) fn on_fed(&mut self) {
        let mut feds = std::mem::take(&mut self.unheard_fed).into_iter().peekable();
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
                Fed::Failed { job, reason } => {
                    self.notify(&Notification::NoMoreTasks { reason: reason.clone() });
                    self.ended.feed_error = Some(reason);
                    self.handle(Event::Close { job });
                }
            }
        }
    }

    pub(super) fn handle(&mut self, event: Event) {
        self.handle_at(self.clock.now(), event);
    }

    fn handle_at(&mut self, now: Timestamp, event: Event) {
        self.events.push_back(event);
        self.handle_all(now);
    }

    /// Lets the manager decide about all waiting events, and carries out the effects that needn't wait for the journal.
    pub(super) fn handle_all(&mut self, now: Timestamp) {
        let mut effects = std::mem::take(&mut self.effects);
        while let Some(event) = self.events.pop_front() {
            self.manager.handle(now, event, &mut effects);
            for effect in effects.drain(..) {
                if let Some(effect) = self.gate.pass(self.noted, effect) {
                    self.carry_out(effect);
                }
            }
        }
        self.effects = effects;
    }
}
