//! Writes the results of one session to the spool, and validates them against the declared outputs of their tasks.

use std::io;

use titan_collections::SortedMap;
use titan_config::paths::error_with_path;
use titan_manager::worker_session::{ResultStore, ResultStoreError};
pub(super) use titan_project::files::check::{OutputCheck, OutputCheckError};
use titan_proto::id::{AttemptId, TaskId};
use titan_proto::message::{AttemptOutcome, FailureCause, ResultSummary};
use titan_store::checkpoints::{Checkpoints, IncomingCheckpoint};
use titan_store::journal::BatchJournal;
use titan_store::spool::writer::{SpoolError, SpoolWriter};

/// Stores the results of one session.
pub(crate) struct ResultWriter {
    spool: SpoolWriter,
    journal: BatchJournal,
    /// Journal position of the most recently received result bytes.
    appended_position: u64,
    flushed_position: u64,
    /// Validators for the attempts that have output files.
    checks: SortedMap<AttemptId, OutputCheck>,
    checkpoints: Checkpoints,
    incoming_checkpoints: SortedMap<AttemptId, IncomingCheckpoint>,
    /// A local storage error that has not been reported yet.
    storage_error: Option<(AttemptId, io::Error)>,
}

/// Returns the maximum number of results that an agent may have in flight. The limit allows one for each running or
/// queued attempt, plus two that race with the message that ends their attempts.
pub(super) fn max_results_in_flight(slots: u32) -> usize {
    (slots as usize).saturating_mul(1 + titan_manager::MAX_QUEUE_DEPTH as usize) + 2
}

impl ResultWriter {
    pub(crate) fn new(spool: SpoolWriter, journal: BatchJournal, checkpoints: Checkpoints) -> Self {
        let (checks, incoming_checkpoints) = Default::default();
        Self {
            spool,
            journal,
            appended_position: 0,
            flushed_position: 0,
            checks,
            checkpoints,
            incoming_checkpoints,
            storage_error: None,
        }
    }

    /// Raises the limit on results in flight to match an agent with `slots` slots.
    pub(crate) fn raise_limit_for_slots(&mut self, slots: u32) {
        self.spool.raise_partial_limit(max_results_in_flight(slots));
    }

    /// Registers the validator for an attempt's output files.
    pub(crate) fn set_check(&mut self, attempt: AttemptId, check: OutputCheck) {
        self.checks.insert(attempt, check);
    }

    /// Adopts an attempt from an earlier epoch. The first `stored_bytes` of its result are already in the spool.
    pub(crate) fn adopt(
        &mut self,
        attempt: AttemptId,
        stored_bytes: u64,
        mut check: Option<OutputCheck>,
    ) -> io::Result<()> {
        self.spool
            .adopt(attempt, stored_bytes, |bytes| {
                if let Some(check) = &mut check {
                    check.push(bytes);
                }
            })
            .inspect_err(|error| self.journal.report_storage_failure(error))?;
        self.checks.extend(check.map(|check| (attempt, check)));
        Ok(())
    }

    /// Writes all received data to the spool, and starts committing it to the journal.
    pub(crate) fn flush(&mut self) {
        self.spool.flush();
        if std::mem::replace(&mut self.flushed_position, self.appended_position) != self.appended_position {
            self.journal.flush();
        }
    }

    /// Returns the journal position that must be committed before the agent may discard the data that it has sent so
    /// far.
    pub(crate) fn journal_position(&self) -> u64 {
        self.appended_position
    }

    /// Converts a spool error for the session. A local I/O error is also saved for
    /// [`ResultWriter::take_storage_error`].
    fn convert_error(&mut self, attempt: AttemptId, error: SpoolError) -> ResultStoreError {
        match error {
            SpoolError::TooManyResults | SpoolError::TooLarge(_) => ResultStoreError::Protocol(error.into()),
            SpoolError::Local { path, source } => {
                self.journal
                    .report_storage_failure(&self.storage_error.insert((attempt, error_with_path(&path, &source))).1);
                ResultStoreError::Local(source)
            }
        }
    }

    /// Returns the storage error that occurred since the last call, if any.
    pub(crate) fn take_storage_error(&mut self) -> Option<(AttemptId, io::Error)> {
        self.storage_error.take()
    }
}

impl ResultStore for ResultWriter {
    fn append(&mut self, attempt: AttemptId, data: &[u8]) -> Result<(), ResultStoreError> {
        if let Some(check) = self.checks.get_mut(&attempt) {
            check.push(data);
        }
        let offset = self.spool.received_bytes(attempt);
        self.spool.append(attempt, data).map_err(|error| self.convert_error(attempt, error))?;
        self.appended_position = self.journal.append_output(attempt, offset, data);
        Ok(())
    }

    /// Finishes an attempt's result. The attempt fails if the result is corrupt or does not match the declared outputs.
    fn finish(&mut self, attempt: AttemptId, outcome: AttemptOutcome, summary: ResultSummary) -> AttemptOutcome {
        let check = self.checks.remove(&attempt).map(OutputCheck::finish);
        let is_intact = match self.spool.finish(attempt, summary).map_err(|error| self.convert_error(attempt, error)) {
            Ok(is_intact) => is_intact,
            Err(error) => return AttemptOutcome::failed(error.to_string()),
        };
        match (outcome, check) {
            _ if !is_intact => AttemptOutcome::failed("the downloaded result is corrupt"),
            // Attach the result to the failure, so that the task's output is still printed.
            (AttemptOutcome::Completed(_), Some(Err(error @ OutputCheckError::LimitExceeded))) => {
                AttemptOutcome::Failed { reason: error.to_string(), cause: FailureCause::Task, result: Some(summary) }
            }
            (AttemptOutcome::Completed(_), Some(Err(error))) => AttemptOutcome::host_unsuitable(error.to_string()),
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
