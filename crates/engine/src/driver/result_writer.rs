//! Writes the results of one session to the spool, and checks them against their tasks' declared outputs.

use std::io;

use titan_collections::SortedMap;
use titan_config::paths::named;
use titan_manager::session_state::{Results, StoreError};
pub(super) use titan_project::files::check::{OutputCheck, Refused};
use titan_proto::id::{AttemptId, TaskId};
use titan_proto::message::{Fault, Outcome, ResultSummary};
use titan_store::checkpoints::{Checkpoints, Incoming};
use titan_store::journal::Journal;
use titan_store::spool::arrivals::{SpoolError, Writer};

/// Stores the results of one session.
pub(crate) struct ResultWriter {
    spool: Writer,
    journal: Journal,
    /// Log position of the last bytes that arrived, and of the last ones that were flushed.
    logged: u64,
    flushed: u64,
    /// Checks for attempts that have output files.
    checks: SortedMap<AttemptId, OutputCheck>,
    checkpoints: Checkpoints,
    incoming_checkpoints: SortedMap<AttemptId, Incoming>,
    /// Local storage error that has not been reported yet.
    storage_error: Option<(AttemptId, io::Error)>,
}

/// Returns the maximum number of results that an agent may have in flight: one for each running or queued attempt, and
/// two that cross with the message that ends them.
pub(super) fn max_results_in_flight(slots: u32) -> usize {
    (slots as usize).saturating_mul(1 + titan_manager::MAX_DEPTH as usize) + 2
}

impl ResultWriter {
    pub(crate) fn new(spool: Writer, journal: Journal, checkpoints: Checkpoints) -> Self {
        let (checks, incoming_checkpoints) = Default::default();
        Self { spool, journal, logged: 0, flushed: 0, checks, checkpoints, incoming_checkpoints, storage_error: None }
    }

    /// Accepts as many results at once as an agent with that many slots may send.
    pub(crate) fn allow_slots(&mut self, slots: u32) {
        self.spool.allow_parts(max_results_in_flight(slots));
    }

    /// Registers the check for an attempt's result.
    pub(crate) fn set_check(&mut self, attempt: AttemptId, check: OutputCheck) {
        self.checks.insert(attempt, check);
    }

    /// Adopts an attempt from an earlier epoch, of which `have` bytes are already stored.
    pub(crate) fn adopt(&mut self, attempt: AttemptId, have: u64, mut check: Option<OutputCheck>) -> io::Result<()> {
        self.spool
            .adopt(attempt, have, |bytes| {
                if let Some(check) = &mut check {
                    check.push(bytes);
                }
            })
            .inspect_err(|error| self.journal.storage_failed(error))?;
        self.checks.extend(check.map(|check| (attempt, check)));
        Ok(())
    }

    /// Writes everything that has arrived to the spool, and starts to commit it.
    pub(crate) fn settle(&mut self) {
        self.spool.settle();
        if std::mem::replace(&mut self.flushed, self.logged) != self.logged {
            self.journal.flush();
        }
    }

    /// Returns the log position that must be committed before the agent may drop what it has sent so far.
    pub(crate) fn log_position(&self) -> u64 {
        self.logged
    }

    /// Converts a spool error for the sender, and remembers it if the cause is local.
    fn convert_error(&mut self, attempt: AttemptId, error: SpoolError) -> StoreError {
        match error {
            SpoolError::TooManyResults | SpoolError::TooLarge(_) => StoreError::Sender(error.into()),
            SpoolError::Local { path, source } => {
                self.journal.storage_failed(&self.storage_error.insert((attempt, named(&path, &source))).1);
                StoreError::Local(source)
            }
        }
    }

    /// Returns the storage error since the last call, if there was one.
    pub(crate) fn take_storage_error(&mut self) -> Option<(AttemptId, io::Error)> {
        self.storage_error.take()
    }
}

impl Results for ResultWriter {
    fn append(&mut self, attempt: AttemptId, data: &[u8]) -> Result<(), StoreError> {
        if let Some(check) = self.checks.get_mut(&attempt) {
            check.push(data);
        }
        let offset = self.spool.received(attempt);
        self.spool.append(attempt, data).map_err(|error| self.convert_error(attempt, error))?;
        self.logged = self.journal.append_output(attempt, offset, data);
        Ok(())
    }

    /// Finishes an attempt's result. The attempt fails if the result is incomplete or does not match the declaration.
    fn finish(&mut self, attempt: AttemptId, outcome: Outcome, summary: ResultSummary) -> Outcome {
        let check = self.checks.remove(&attempt).map(OutputCheck::finish);
        let is_whole = match self.spool.finish(attempt, summary).map_err(|error| self.convert_error(attempt, error)) {
            Ok(is_whole) => is_whole,
            Err(error) => return Outcome::failed(error.to_string()),
        };
        match (outcome, check) {
            _ if !is_whole => Outcome::failed("the downloaded result is corrupt"),
            // The failure keeps the result, so that the task's output is still shown.
            (Outcome::Completed(_), Some(Err(error @ Refused::LimitExceeded))) => {
                Outcome::Failed { reason: error.to_string(), fault: Fault::Task, result: Some(summary) }
            }
            (Outcome::Completed(_), Some(Err(error))) => Outcome::failed_by_host(error.to_string()),
            (outcome, _) => outcome,
        }
    }

    fn abandon(&mut self, attempt: AttemptId) {
        self.spool.abandon(attempt);
        self.checks.remove(&attempt);
        self.incoming_checkpoints.remove(&attempt);
    }

    fn append_checkpoint(&mut self, attempt: AttemptId, data: &[u8]) {
        self.incoming_checkpoints.entry(attempt).or_insert_with(|| self.checkpoints.receive(attempt)).append(data);
    }

    fn finish_checkpoint(
        &mut self,
        attempt: AttemptId,
        task: TaskId,
        checksum: Option<(u64, u32)>,
    ) -> io::Result<bool> {
        let Some((incoming, (bytes, crc))) = self.incoming_checkpoints.remove(&attempt).zip(checksum) else {
            return Ok(false);
        };
        self.checkpoints.commit(incoming, task, bytes, crc)
    }
}
