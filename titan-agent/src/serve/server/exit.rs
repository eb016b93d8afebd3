//! The end of the event loop: stops all attempts, and stores the results that no manager has acknowledged.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use titan_platform::tree;
use titan_proto::id::{AttemptId, TaskId};
use titan_proto::session::Session;

use super::{AgentServer, INITIAL_HEARTBEAT_INTERVAL, ServerEvent};
use crate::attempt_events::AttemptEvent;
use crate::core::{AgentEvent, AgentExitReason};
use crate::files::retained::{AttemptKey, RetainedFileStore};
use crate::results::{ResultFileWriter, ResultLocation};
use crate::scratch::ScratchDirs;
use crate::serve::connection::ManagerConnectionEvent;
use crate::serve::error::ServeError;
use crate::serve::inbox::Inbox;

/// The agent stops waiting for its attempts once none has made progress for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(3);

/// Time that the watcher allows for each step of storing, including the final sync. No task is running by then.
const STORE_STEP_LEASE: Duration = Duration::from_secs(60);

/// The slowest disk for which the watcher allows enough time.
const MIN_STORE_BYTES_PER_S: u64 = 5 << 20;

/// Maximum time to write the last messages to the manager.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The directory for the results of one batch on one host, among the batch's kept files.
struct KeptResults<'a> {
    store: &'a RetainedFileStore,
    scratch: &'a ScratchDirs,
    rendezvous_name: &'a str,
}

impl ResultLocation for KeptResults<'_> {
    fn create_dir(&self) -> io::Result<PathBuf> {
        self.store.create_results_dir(self.rendezvous_name)
    }

    fn free_space(&self, path: &Path) -> bool {
        self.scratch.evictor.evict_for_write(path, 0, &mut self.scratch.evictor.mark())
    }

    fn retain_outputs(&self, task: TaskId, attempt: AttemptId, paths: &[Vec<u8>]) -> io::Result<Vec<PathBuf>> {
        let sent_dir = self.scratch.take_sent_dir(attempt);
        self.store.retain_outputs(AttemptKey { task, attempt }, sent_dir.as_deref(), paths)
    }
}

impl AgentServer {
    /// Kills the commands. Those that had already exited still report their results.
    pub(super) fn kill_commands(&mut self) {
        if let Some(executors) = &self.executors {
            executors.set_start_deadline(Some(Duration::ZERO));
            executors.commands.interrupt_all();
        }
        // If this fails, the watcher tries again and reports the error.
        let _ = tree::kill_descendants();
    }

    /// Writes the messages that are still queued, such as the end of a drain.
    pub(super) fn flush_messages(&mut self, inbox: &Inbox<ServerEvent>) -> Vec<ServerEvent> {
        let deadline = Instant::now() + FLUSH_TIMEOUT;
        let mut attempt_events = Vec::new();
        self.delay_writes_until = self.now();
        self.transmit();
        while self.connection.as_ref().is_some_and(|connection| connection.is_writing) && Instant::now() < deadline {
            for event in inbox.recv_batch(POLL_INTERVAL, Duration::ZERO) {
                match (event, &mut self.connection) {
                    (ServerEvent::Connection(id, ManagerConnectionEvent::WriteFinished), Some(connection))
                        if id == connection.id =>
                    {
                        connection.is_writing = false;
                    }
                    (ServerEvent::Connection(_, ManagerConnectionEvent::Closed), _) => self.connection = None,
                    (event @ ServerEvent::Attempt(..), _) => attempt_events.push(event),
                    _ => {}
                }
            }
            if !self.session.is_control_flushed() {
                self.transmit();
            }
        }
        attempt_events
    }

    /// Stores the outcomes, output and checkpoints that no manager has acknowledged, for the batch's next agent on this
    /// host. `unhandled_events` were taken from the inbox earlier.
    pub(super) fn store_results(
        &mut self,
        inbox: &Inbox<ServerEvent>,
        unhandled_events: Vec<ServerEvent>,
        result: &Result<AgentExitReason, ServeError>,
    ) {
        let host_context = self.executors.as_ref().map(|executors| Arc::clone(&executors.host_context));
        let rendezvous_name = self.socket.as_ref().map(|socket| socket.name().to_owned());
        let Some((host_context, rendezvous_name)) = host_context.zip(rendezvous_name) else { return };
        let scratch = Arc::clone(&self.scratch);
        let location =
            KeptResults { store: &host_context.retained_store, scratch: &scratch, rendezvous_name: &rendezvous_name };
        let mut writer = ResultFileWriter::new(&location, &self.scratch.id);
        self.extend_lease_for_storing(0);
        self.agent.stop_scheduling();
        // The manager discards a checkpoint of which it has only a part, so the last one must be saved in full.
        host_context.manager_generation.fetch_add(1, Ordering::Relaxed);
        let new_session = Session::new(self.now(), INITIAL_HEARTBEAT_INTERVAL);
        std::mem::take(&mut self.streams).store(std::mem::replace(&mut self.session, new_session), &mut writer);
        self.output_budget.set_unacked_bytes(0);
        for attempt in self.agent.dispatched_attempts() {
            if self.withdraw(attempt) {
                self.agent.forget_unstarted(attempt);
            }
        }
        for event in unhandled_events {
            let _ = self.store_event(event, &mut writer);
        }
        let mut progressed_at = Instant::now();
        while self.agent.has_dispatched_commands() && progressed_at.elapsed() < STALL_TIMEOUT {
            let mut has_progressed = false;
            for event in inbox.recv_batch(POLL_INTERVAL, Duration::ZERO) {
                has_progressed |= self.store_event(event, &mut writer);
            }
            // Draining the queue has freed capacity, for which attempts may be waiting.
            self.output_budget.set_unacked_bytes(0);
            if has_progressed {
                progressed_at = Instant::now();
                self.extend_lease_for_storing(0);
            } else {
                // An attempt may have spawned its process just after it was interrupted.
                self.kill_commands();
            }
        }
        self.extend_lease_for_storing(writer.referenced_bytes());
        let is_orderly = !matches!(result, Err(_) | Ok(AgentExitReason::Protocol { .. }));
        for finished in self.agent.unacknowledged_attempts(is_orderly) {
            writer.write_outcome(finished);
        }
        if matches!(result, Ok(AgentExitReason::LeaseExpired)) {
            writer.mark_orderly_exit();
        }
        if let Err(error) = writer.finish() {
            eprintln!("titan-agent: cannot store all results: {error}");
        }
    }

    /// Stores an event of an attempt, and returns true. Returns false for any other event.
    fn store_event(&mut self, event: ServerEvent, writer: &mut ResultFileWriter<'_>) -> bool {
        let ServerEvent::Attempt(attempt, event) = event else { return false };
        match event {
            AttemptEvent::Output(bytes) => {
                self.output_budget.subtract_queued_bytes(bytes.len());
                writer.write_output(attempt, &bytes);
            }
            AttemptEvent::OutputFile(extent) => writer.add_output_file(attempt, extent),
            AttemptEvent::CheckpointData(bytes) => {
                self.output_budget.subtract_queued_bytes(bytes.len());
                writer.write_checkpoint_data(attempt, &bytes);
            }
            AttemptEvent::CheckpointEnd(_, length_and_crc) => writer.write_checkpoint_end(attempt, length_and_crc),
            AttemptEvent::Started => self.record(AgentEvent::AttemptStarted { attempt }),
            AttemptEvent::Notice(message) => self.record(AgentEvent::Notice { attempt, message }),
            AttemptEvent::Finished(completion) => self.record(AgentEvent::AttemptFinished { attempt, completion }),
            AttemptEvent::Progress | AttemptEvent::ReplicaReady(_) | AttemptEvent::ServiceLog(..) => {}
        }
        true
    }

    /// Passes an event to the state machine, which has exited and therefore produces no effects.
    fn record(&mut self, event: AgentEvent) {
        self.agent.handle(self.now(), event, &mut Vec::new());
    }

    /// Gets time for the next step, which may copy and sync files of `file_bytes`.
    fn extend_lease_for_storing(&mut self, file_bytes: u64) {
        if let Some(reporter) = &mut self.lease_reporter {
            reporter.report(Some(STORE_STEP_LEASE + Duration::from_secs(file_bytes / MIN_STORE_BYTES_PER_S)));
        }
    }
}
