//! Turns host events, new tasks, and progress of the journal and the sinks into manager events. The sinks deliver
//! results to stdout and to files.

use std::time::Duration;

use std::io;

use titan_config::text::truncate_chars;
use titan_launch::LaunchErrorKind;
use titan_manager::journal::{HostTraffic, TimelineEvent};
use titan_manager::{HostId, ManagerEvent, WorkerId};
use titan_platform::fd_limit;
use titan_proto::id::AttemptId;
use titan_proto::message::{MAX_REASON_CHARS, ToManager};
use titan_proto::time::Timestamp;

use super::batch_core::IoProgress;
use super::messages::{HostEvent, LostAgentState};
use super::notification::Notification;
use super::{BatchDriver, WorkerHandle};
use crate::sinks::{SinkEvent, is_disk_unwritable};
use crate::tasks::feed::FeedEvent;

/// The batch halts after this many consecutive failures to store a result.
const MAX_CONSECUTIVE_STORE_FAILURES: u32 = 3;
/// The batch halts once the delivery of this many results has been deferred until the batch is resumed.
const MAX_DEFERRED_RESULTS: u32 = 1_000;

impl BatchDriver<'_> {
    /// Handles several host events with a single timestamp.
    pub(super) fn on_host_events(&mut self, events: &mut Vec<HostEvent>) {
        let now = self.core.clock.now();
        for event in events.drain(..) {
            if self.is_finished() {
                self.on_late_host_event(event);
            } else {
                self.on_host_event(now, event);
            }
        }
    }

    pub(super) fn on_progress(&mut self, progress: IoProgress) {
        if let IoProgress::Sink(SinkEvent::Committed { result: Err(error), .. } | SinkEvent::Stalled(error)) = &progress
            && self.core.sinks.can_deliver_later
            && self.core.delivery_error.is_none()
        {
            // Report the error now, because the other tasks may keep the batch running for a long time.
            self.notify(&Notification::Blocked { reason: format!("cannot write output {error}; keeping the result") });
        }
        if let IoProgress::Sink(SinkEvent::Stalled(_)) = progress {
            self.core.sinks.lift_backlog_limits();
            self.core.push_event(ManagerEvent::Halt);
        }
        if let IoProgress::Sink(SinkEvent::FailureCommitted { .. }) = &progress {
            self.release_held_reads();
        }
        // The task whose output files could not be committed, and whether the cause is likely to affect other tasks.
        let failed_commit = match &progress {
            IoProgress::Sink(SinkEvent::Committed { task, result: Err(error) }) => {
                Some((*task, is_disk_unwritable(error) || error.kind() == io::ErrorKind::NotFound))
            }
            _ => None,
        };
        self.core.on_progress(progress);
        self.apply_ready_effects(self.core.clock.now());
        self.acknowledge_committed();
        if let Some((task, affects_other_tasks)) = failed_commit {
            self.defer_to_resume(ManagerEvent::CommitAborted { task });
            if affects_other_tasks {
                self.count_store_failure();
            }
        }
    }

    /// Defers a task whose result cannot be written locally until the batch is resumed, by passing `failure_event` to
    /// the manager. Does nothing if results cannot be delivered later, because the task then fails instead.
    fn defer_to_resume(&mut self, failure_event: ManagerEvent) {
        if self.core.sinks.can_deliver_later {
            self.deferred_result_count += 1;
            // With ordered output, no later task could be printed either.
            if self.settings.keeps_order || self.deferred_result_count >= MAX_DEFERRED_RESULTS {
                self.handle_event(ManagerEvent::Halt);
            }
            self.handle_event(failure_event);
        }
    }

    fn on_host_event(&mut self, now: Timestamp, event: HostEvent) {
        match event {
            HostEvent::WorkerJoined {
                host,
                worker,
                capacity,
                commands,
                info,
                is_local,
                is_host_clean,
                held_attempts,
            } => {
                self.workers.insert(
                    worker,
                    WorkerHandle {
                        host,
                        commands,
                        outbox: Vec::new(),
                        is_local,
                        slots: capacity.slots,
                        pending_stop_requests: 0,
                        is_disconnected: false,
                    },
                );
                self.raise_fd_limit();
                let slots = self.core.manager.controls().slot_overrides.get(&host).copied().unwrap_or(capacity.slots);
                let timeline_events = self.timeline.set_slots(host, slots);
                self.record_timeline_events(timeline_events);
                let warnings = info.warnings.clone();
                self.notify(&Notification::HostJoined { host, info });
                for text in warnings {
                    self.warn(TimelineEvent::Warning { host, text });
                }
                self.allocations.on_worker_joined(host, worker, &capacity);
                self.handle_event_at(
                    now,
                    ManagerEvent::WorkerJoined { host, worker, capacity, is_host_clean, held_attempts },
                );
                if let Some(event) = self.allocations.measurement(host) {
                    self.handle_event_at(now, event);
                }
            }
            HostEvent::Messages { worker, messages, traffic } => {
                self.count_traffic(worker, traffic);
                // Send an explicit heartbeat, because some messages, such as service output, never reach the manager.
                self.handle_event_at(now, ManagerEvent::Heartbeat { worker });
                for message in messages {
                    if self.is_finished() {
                        self.on_late_message(worker, message);
                        continue;
                    }
                    self.trace_message(worker, /* is_outgoing */ false, &message);
                    match (message, self.workers.get_mut(&worker)) {
                        (ToManager::WorkersStopped, Some(handle)) => handle.confirm_stop_request(),
                        (ToManager::ReplicaOutput { task, text, dropped_bytes }, _) => {
                            if let Err(error) = self.service_logs.write(task, &text, dropped_bytes) {
                                self.core.report.task_write_error.get_or_insert(error);
                            }
                        }
                        (
                            ToManager::LeftoverProcesses { task, program_names },
                            Some(&mut WorkerHandle { host, .. }),
                        ) => {
                            self.warn(TimelineEvent::StrayProcesses {
                                host,
                                task,
                                program_names: truncate_chars(&program_names, MAX_REASON_CHARS),
                            });
                        }
                        (ToManager::FilesRetained(mut files), Some(&mut WorkerHandle { host, .. })) => {
                            files.largest_path = truncate_chars(&files.largest_path, MAX_REASON_CHARS);
                            self.core.report.has_retained_files = true;
                            self.record_timeline_events(vec![TimelineEvent::FilesRetained { host, files }]);
                        }
                        (ToManager::Warning { text }, Some(&mut WorkerHandle { host, .. })) => {
                            self.warn(TimelineEvent::Warning { host, text: truncate_chars(&text, MAX_REASON_CHARS) });
                        }
                        (ToManager::ResultsLost { text }, Some(&mut WorkerHandle { host, .. })) => {
                            self.record_lost_results(host, &text);
                        }
                        (ToManager::InputCopied { path, copy_time_ms }, _) => {
                            let path = truncate_chars(&path, MAX_REASON_CHARS);
                            let copy_time = Duration::from_millis(copy_time_ms);
                            self.core.observer.on_notification(&Notification::InputCopied { path, copy_time });
                        }
                        (ToManager::Checkpoint { task, .. }, _) => self.notify(&Notification::CheckpointSaved { task }),
                        (message, _) => self.handle_event_at(now, ManagerEvent::Message { worker, message }),
                    }
                }
            }
            HostEvent::Transfers { worker, report, repeated_input_bytes } => {
                if let Some(host) = self.workers.get(&worker).map(|handle| handle.host) {
                    self.core.observer.on_notification(&Notification::Transfers { host, report, repeated_input_bytes });
                }
            }
            HostEvent::CleanedUp { host } => self.handle_event_at(now, ManagerEvent::HostCleanedUp { host }),
            HostEvent::Heartbeat { worker, traffic } => {
                self.count_traffic(worker, traffic);
                self.handle_event_at(now, ManagerEvent::Heartbeat { worker });
            }
            HostEvent::RoundTripMeasured { worker, round_trip } => {
                self.handle_event_at(now, ManagerEvent::RoundTripMeasured { worker, round_trip });
            }
            HostEvent::SessionLost { host, worker, reason, agent_state } => {
                self.workers.remove(&worker);
                self.staging.withdraw_worker(worker);
                let is_declared_dead = self.core.manager.controls().dead_hosts.contains(&host);
                let reason = if is_declared_dead { "declared dead".to_owned() } else { reason };
                self.notify(&Notification::SessionLost { host, reason });
                let event = match agent_state {
                    LostAgentState::Replaced => ManagerEvent::AgentReplaced { worker },
                    state => ManagerEvent::SessionLost { worker, is_dead: state == LostAgentState::Dead },
                };
                self.handle_event_at(now, event);
                // A host that is allocated on demand goes back to waiting for an allocation.
                if self.allocations.on_worker_lost(host) {
                    self.handle_event_at(now, ManagerEvent::HostOnDemand { host });
                }
            }
            HostEvent::Notification(notification) => {
                if let Notification::Disconnected { host, .. } | Notification::Reconnected { host } = notification {
                    let host_workers = self.workers.values_mut().filter(|handle| handle.host == host);
                    for handle in host_workers {
                        handle.is_disconnected = matches!(notification, Notification::Disconnected { .. });
                    }
                }
                self.notify(&notification);
            }
            HostEvent::LaunchFailed { host, error } => {
                self.notify(&Notification::LaunchFailed { host, error });
                self.handle_event_at(now, ManagerEvent::LaunchFailed { host });
            }
            HostEvent::HostDown { host, error } => {
                let is_rejected = matches!(error.kind, LaunchErrorKind::Permanent | LaunchErrorKind::Rejected);
                for host in [host].into_iter().chain(self.allocations.remove_failed_host(host, is_rejected)) {
                    self.notify(&Notification::HostDown { host, error: error.clone() });
                    self.handle_event_at(now, ManagerEvent::HostDown { host });
                }
            }
            HostEvent::StoreFailed { attempt, error } => self.on_store_failed(attempt, error),
        }
    }

    /// Raises the file descriptor limit to match the number of slots, because each result that is being received may
    /// hold a file open.
    pub(super) fn raise_fd_limit(&self) {
        let slots = self.workers.values().map(|handle| u64::from(handle.slots)).sum();
        fd_limit::raise_for_tasks(slots, u64::from(titan_manager::MAX_QUEUE_DEPTH));
    }

    /// Shows a warning once per batch, and journals it for clients that attach later.
    pub(super) fn warn(&mut self, warning: TimelineEvent) {
        if self.recorded_warnings.insert(&warning) {
            if let Some(notification) = &Notification::from_warning(&warning) {
                self.notify(notification);
            }
            self.record_timeline_events(vec![warning]);
        }
    }

    /// Makes the batch fail at its end.
    pub(super) fn record_lost_results(&mut self, host: HostId, text: &str) {
        let text = truncate_chars(text, MAX_REASON_CHARS);
        self.core.report.lost_results.get_or_insert((host, text.clone()));
        self.warn(TimelineEvent::ResultsLost { host, text });
    }

    fn on_store_failed(&mut self, attempt: AttemptId, error: io::Error) {
        if self.settings.has_single_output {
            return self.core.stop_with_write_error(error);
        }
        self.core.record_delivery_error(error);
        self.defer_to_resume(ManagerEvent::StoreFailed { attempt });
        self.count_store_failure();
    }

    fn count_store_failure(&mut self) {
        self.consecutive_store_failures += 1;
        if self.consecutive_store_failures == MAX_CONSECUTIVE_STORE_FAILURES {
            self.handle_event(ManagerEvent::Halt);
        }
    }

    fn count_traffic(&mut self, worker: WorkerId, traffic: HostTraffic) {
        if let Some(handle) = self.workers.get(&worker) {
            self.timeline.count_traffic(handle.host, traffic);
        }
    }

    /// Passes events from the task feeds, which create tasks from input values, to the manager. Consecutive additions
    /// to the same job are merged.
    pub(super) fn on_feed_events(&mut self, events: &mut Vec<FeedEvent>) {
        let mut events = events.drain(..).peekable();
        while let Some(event) = events.next() {
            match event {
                FeedEvent::TasksAdded { job, count: mut new_task_count } => {
                    while let Some(FeedEvent::TasksAdded { count: extra_count, .. }) = events
                        .next_if(|next| matches!(next, FeedEvent::TasksAdded { job: next_job, .. } if *next_job == job))
                    {
                        new_task_count += extra_count;
                    }
                    self.handle_event(ManagerEvent::Grow { job, new_task_count });
                }
                FeedEvent::Counted { task_count } => {
                    self.counted_task_count = Some(task_count);
                    self.publish_task_count();
                }
                FeedEvent::TaskCancelled { task } => self.handle_event(ManagerEvent::CancelTask { task }),
                FeedEvent::RowsRead { job, rows } => self.on_rows_read(job, rows),
                FeedEvent::Closed { job } => self.handle_event(ManagerEvent::Close { job }),
                FeedEvent::Failed { job, error } => {
                    self.notify(&Notification::FeedFailed { reason: error.to_string() });
                    self.core.report.feed_error = Some(error.to_string());
                    self.handle_event(ManagerEvent::Close { job });
                }
            }
        }
    }

    pub(super) fn handle_event(&mut self, event: ManagerEvent) {
        self.handle_event_at(self.core.clock.now(), event);
    }

    fn handle_event_at(&mut self, now: Timestamp, event: ManagerEvent) {
        self.core.push_event(event);
        self.apply_ready_effects(now);
    }

    /// Runs the manager on all queued events, and applies the effects that are not waiting for the journal.
    pub(super) fn apply_ready_effects(&mut self, now: Timestamp) {
        while let Some(effect) = self.core.next_effect(now) {
            self.apply_effect(effect);
        }
    }
}
