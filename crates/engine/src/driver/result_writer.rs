//! Writes the results that an agent sends during one session to the spool, their on-disk store in the batch directory.
//! Also validates the results against the declared outputs of their tasks.

use std::collections::BTreeMap;
use std::io;

use titan_fs::error_with_path;
use titan_manager::worker_session::{ResultStore, ResultStoreError};
pub(super) use titan_project::files::check::{OutputCheck, OutputCheckError};
use titan_proto::id::{AttemptId, TaskId};
use titan_proto::message::{AttemptOutcome, FailureCause, ResultSummary};
use titan_store::checkpoints::{Checkpoints, IncomingCheckpoint};
use titan_store::journal::BatchJournal;
use titan_store::spool::content_files::InlineForm;
use titan_store::spool::writer::{SpoolError, SpoolWriter};

/// Who creates the content files of a session's results.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ContentFileSource {
    /// The agent, which runs on this machine.
    Agent,
    /// The manager, from the stream of a remote agent.
    Stream,
    /// There are none, because the results go to a replicated log.
    None,
}

/// Stores the results of one session.
pub(crate) struct ResultWriter {
    content_file_source: ContentFileSource,
    spool: SpoolWriter,
    journal: BatchJournal,
    /// Journal position of the most recently received result bytes.
    appended_position: u64,
    /// The value of `appended_position` at the last flush.
    flushed_position: u64,
    /// Validators for the attempts that have output files.
    output_checks: BTreeMap<AttemptId, OutputCheck>,
    checkpoints: Checkpoints,
    incoming_checkpoints: BTreeMap<AttemptId, IncomingCheckpoint>,
    /// A local storage error that has not been reported yet.
    storage_error: Option<(AttemptId, io::Error)>,
}

/// Returns the maximum number of results that an agent may have in flight. The limit allows one for each running or
/// queued attempt. Two more are allowed, because a result may still be arriving when the manager ends its attempt.
pub(super) fn max_results_in_flight(slots: u32) -> usize {
    (slots as usize).saturating_mul(1 + titan_manager::MAX_QUEUE_DEPTH as usize) + 2
}

impl ResultWriter {
    pub(crate) fn new(
        spool: SpoolWriter,
        journal: BatchJournal,
        checkpoints: Checkpoints,
        content_file_source: ContentFileSource,
    ) -> Self {
        let (output_checks, incoming_checkpoints) = Default::default();
        Self {
            content_file_source,
            spool,
            journal,
            appended_position: 0,
            flushed_position: 0,
            output_checks,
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
    pub(crate) fn set_output_check(&mut self, attempt: AttemptId, output_check: OutputCheck) {
        self.output_checks.insert(attempt, output_check);
        if self.content_file_source == ContentFileSource::Stream {
            self.spool.extract_content_files(attempt);
        }
    }

    /// Returns how much of an attempt's stream an earlier manager has stored.
    pub(crate) fn prepare_adoption(&self, attempt: AttemptId) -> u64 {
        let spool = self.spool.spool();
        if self.content_file_source == ContentFileSource::Stream && spool.restore_inline_form(attempt).is_err() {
            spool.discard(attempt);
        }
        spool.attempt_result_bytes(attempt)
    }

    /// Makes a local agent's outcome describe the inline form of its result, as the journal requires.
    fn describe_inline_form(&self, attempt: AttemptId, outcome: &mut AttemptOutcome) -> io::Result<()> {
        let spool = self.spool.spool();
        if let (Some(summary), Some(result)) = (outcome.result(), spool.open_attempt_result(attempt)?) {
            match spool.measure_inline_form(result)? {
                // A power failure has destroyed a file before the attempt was adopted, so the task must run again.
                InlineForm { is_complete: false, .. } => *outcome = AttemptOutcome::Cancelled,
                InlineForm { size_bytes, crc, .. } => outcome.set_result(ResultSummary { size_bytes, crc, ..summary }),
            }
        }
        Ok(())
    }

    /// Takes over an attempt that an earlier manager started. The first `stored_bytes` of its result are already in the
    /// spool, and are fed to `output_check`.
    pub(crate) fn adopt(
        &mut self,
        attempt: AttemptId,
        stored_bytes: u64,
        mut output_check: Option<OutputCheck>,
    ) -> io::Result<()> {
        self.spool
            .adopt(attempt, stored_bytes, |bytes| {
                if let Some(output_check) = &mut output_check {
                    output_check.push(bytes);
                }
            })
            .inspect_err(|error| self.journal.report_storage_failure(error))?;
        self.output_checks.extend(output_check.map(|output_check| (attempt, output_check)));
        Ok(())
    }

    /// Writes all received data to the spool, and starts committing it to the journal.
    pub(crate) fn flush(&mut self) {
        self.spool.flush();
        if std::mem::replace(&mut self.flushed_position, self.appended_position) != self.appended_position {
            self.journal.flush();
        }
    }

    /// Leaves the partial results in the spool, because the next agent on the host may offer the rest.
    pub(crate) fn keep_partial_results(&mut self) {
        // A result that could not be written has a gap, which makes its task run again.
        let _ = self.spool.persist();
    }

    /// Returns the journal position that must be committed before the agent may discard the data that it has sent so
    /// far.
    pub(crate) fn journal_position(&self) -> u64 {
        self.appended_position
    }

    /// Converts a spool error to the error type of [`ResultStore`]. A local I/O error is also reported to the journal,
    /// and saved for [`ResultWriter::take_storage_error`].
    fn handle_spool_error(&mut self, attempt: AttemptId, error: SpoolError) -> ResultStoreError {
        match error {
            SpoolError::TooManyResults | SpoolError::TooLarge(_) | SpoolError::Malformed(_) => {
                ResultStoreError::Protocol(error.into())
            }
            SpoolError::Storage { path, source } => {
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
        if let Some(output_check) = self.output_checks.get_mut(&attempt) {
            output_check.push(data);
        }
        let offset = self.spool.received_bytes(attempt);
        self.spool.append(attempt, data).map_err(|error| self.handle_spool_error(attempt, error))?;
        self.appended_position = self.journal.append_output(attempt, offset, data);
        Ok(())
    }

    /// Finishes an attempt's result. The attempt fails if the result is corrupt or does not match the declared outputs.
    fn finish(&mut self, attempt: AttemptId, outcome: AttemptOutcome, summary: ResultSummary) -> AttemptOutcome {
        let output_check = self.output_checks.remove(&attempt);
        let has_content_files = output_check.as_ref().is_some_and(OutputCheck::has_content_files);
        let check_result = output_check.map(OutputCheck::finish);
        let is_intact =
            match self.spool.finish(attempt, summary).map_err(|error| self.handle_spool_error(attempt, error)) {
                Ok(is_intact) => is_intact,
                Err(error) => return AttemptOutcome::failed(error.to_string()),
            };
        if !is_intact || (has_content_files && self.content_file_source != ContentFileSource::Agent) {
            return AttemptOutcome::failed("the downloaded result is corrupt");
        }
        let mut outcome = match (outcome, check_result) {
            // Attach the result to the failure, so that the task's output is still printed.
            (AttemptOutcome::Completed(_), Some(Err(error @ OutputCheckError::LimitExceeded))) => {
                AttemptOutcome::Failed {
                    reason: error.to_string().into(),
                    cause: FailureCause::Task,
                    result: Some(summary),
                }
            }
            (AttemptOutcome::Completed(_), Some(Err(error))) => AttemptOutcome::host_unsuitable(error.to_string()),
            (outcome, _) => outcome,
        };
        if has_content_files && let Err(error) = self.describe_inline_form(attempt, &mut outcome) {
            return AttemptOutcome::failed(error.to_string());
        }
        outcome
    }

    fn abandon(&mut self, attempt: AttemptId) {
        self.spool.abandon(attempt);
        self.output_checks.remove(&attempt);
        self.incoming_checkpoints.remove(&attempt);
    }

    fn append_checkpoint(&mut self, attempt: AttemptId, data: &[u8]) {
        self.incoming_checkpoints.entry(attempt).or_insert_with(|| self.checkpoints.receive(attempt)).append(data);
    }

    fn finish_checkpoint(
        &mut self,
        attempt: AttemptId,
        task: TaskId,
        length_and_crc: Option<(u64, u32)>,
    ) -> io::Result<bool> {
        let Some((incoming, (length_bytes, crc))) = self.incoming_checkpoints.remove(&attempt).zip(length_and_crc)
        else {
            return Ok(false);
        };
        self.checkpoints.commit(incoming, task, length_bytes, crc)
    }
}
