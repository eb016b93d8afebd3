//! Reopens the directory of a batch that an earlier process has run, and checks the results that it left.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use titan_config::Error;
use titan_fs::temp_files::remove_stale_temp_files;
use titan_manager::journal::{BootId, JournalEntry, JournalError, RecoveredState};
use titan_proto::id::{BatchId, TaskId};
use titan_spec::batch::Job;
use titan_system::System;

use super::{BatchDir, check_owned_dir};
use crate::hints::batch_command;
use crate::journal::{BatchJournal, JOURNAL_FAILED_MARKER, JOURNAL_FILE, damage};
use crate::lock::lock_batch;
use crate::mailbox;
use crate::progress::BatchProgress;
use crate::specification::{BatchSpecification, LegacyConverter};
use crate::spool::StoredResultError;

/// A batch that was opened for resuming, with the state recovered from its journal.
#[derive(Debug)]
pub struct OpenedBatch {
    pub directory: BatchDir,
    pub specification: BatchSpecification,
    pub recovered: RecoveredState,
}

impl BatchDir {
    pub(crate) fn open(
        system: &Arc<dyn System>,
        id: &BatchId,
        path: &Path,
        convert: LegacyConverter<'_>,
    ) -> Result<OpenedBatch, Error> {
        let resume_error = |cause: &dyn std::fmt::Display| {
            let message = format!("cannot resume batch {id}: {cause}");
            Error::local(message).with_hint(format!("the batch's remaining files are in {}", path.display()))
        };
        check_owned_dir(path).map_err(|error| resume_error(&error))?;
        let lock = match lock_batch(path).map_err(|error| resume_error(&error))? {
            Ok(lock) => lock,
            Err(holder) => {
                let message = format!("batch {id} is already being run by {holder}");
                let [status, cancel] = ["status", "cancel"].map(|subcommand| batch_command(path, subcommand));
                let hint = format!("monitor it with: {status}; cancel it with: {cancel}");
                return Err(Error::usage(message).with_hint(hint));
            }
        };
        mailbox::create(path).map_err(|error| resume_error(&error))?;
        let mut specification = BatchSpecification::read(path, convert).map_err(|error| {
            let hint = error.remedy.clone().or(resume_error(&error).remedy);
            error.map_message(|message| format!("cannot resume batch {id}: {message}")).with_optional_hint(hint)
        })?;
        let journal_error =
            |cause: &dyn std::fmt::Display| resume_error(&format!("{}: {cause}", path.join(JOURNAL_FILE).display()));
        if damage::is_shortened(path) {
            return Err(journal_error(&"the end of the file is missing").with_hint(damage::recovery_hint(path)));
        }
        let mut recovered = RecoveredState::default();
        let journal = BatchJournal::open(system, path, |entry, is_synced| recovered.apply(entry, is_synced));
        let journal = journal.map_err(|error| match error {
            JournalError::Corrupt(_) => journal_error(&error).with_hint(damage::recovery_hint(path)),
            _ => journal_error(&error),
        })?;
        specification.batch.apply_updates(&recovered);
        journal.append_and_flush(BatchProgress::orphaned_attempt_entries(path, &recovered.host_names), None);
        remove_stale_temp_files(path, id);
        BatchProgress::remove(path);
        let directory = Self::new(system, id.clone(), path, specification.secret, journal, lock);
        let directory = directory.map_err(|error| resume_error(&error))?;
        directory.keep_on_drop.store(true, Ordering::Relaxed);
        if specification.batch.jobs.iter().any(Job::is_command) {
            directory.spool.enable_output_retention();
        }
        // Also load the results of failures that the user retried before they were printed.
        let superseded_attempts =
            recovered.superseded_failures.iter().filter_map(|(task, outcome)| Some((*task, outcome.attempt?)));
        directory
            .spool
            .load(recovered.result_attempts().chain(superseded_attempts))
            .map_err(|error| resume_error(&error))?;
        directory.verify_results(&mut recovered).map_err(|error| resume_error(&error))?;
        if path.join(JOURNAL_FAILED_MARKER).exists() {
            // The last journal entries may be missing, so recover as if the machine had crashed.
            recovered.boot = BootId::Unknown;
        }
        Ok(OpenedBatch { directory, specification, recovered })
    }

    /// Verifies the spooled results that the resumed batch depends on.
    ///
    /// A task whose result is missing runs again. So does a task with a corrupt result, if a kernel produced the result
    /// or its journal entry may not have been synced. Any other corrupt result is an error.
    fn verify_results(&self, recovered: &mut RecoveredState) -> io::Result<()> {
        let spool = &self.spool;
        let may_have_rebooted = recovered.boot != self.boot_id() || recovered.boot == BootId::Unknown;
        if may_have_rebooted && recovered.boot != BootId::Replicated {
            // The results of unfinished attempts are not synced, so they cannot be trusted if the machine may have
            // rebooted.
            spool.remove_unassigned_files();
        }
        // Rerun the tasks for which reusing another batch's result was interrupted.
        for task in recovered.partially_reused_tasks() {
            self.reopen_task(recovered, task);
        }
        spool.remove_corrupt_content_files();
        for result in recovered.required_results() {
            match spool.verify_and_sync(result.task, result.summary) {
                Ok(())
                    if result.is_uncommitted
                        && !result.is_kernel_result
                        && spool.lacks_content_files(result.task)? =>
                {
                    spool.remove(result.task);
                    self.reopen_task(recovered, result.task);
                }
                Ok(()) => {}
                Err(StoredResultError::Missing) => self.reopen_task(recovered, result.task),
                Err(_) if !result.is_synced || result.is_kernel_result => {
                    spool.remove(result.task);
                    self.reopen_task(recovered, result.task);
                }
                Err(error) => {
                    let path = spool.path(result.task);
                    let message = format!("{}: {error}; delete the file to rerun its task", path.display());
                    return Err(io::Error::other(message));
                }
            }
        }
        Ok(())
    }

    /// Marks the tasks whose results are no longer in the spool to run again.
    ///
    /// This matters when failed tasks are retried. A task that failed only because its output files could not be moved
    /// into place does not have to run again while its result is still spooled.
    pub fn reopen_tasks_without_results(&self, recovered: &mut RecoveredState) {
        for result in recovered.required_results() {
            if !self.spool.has_result(result.task) {
                self.reopen_task(recovered, result.task);
            }
        }
    }

    /// Marks a task to run again. The change is journaled, so that later managers do not expect the old result either.
    pub fn reopen_task(&self, recovered: &mut RecoveredState, task: TaskId) {
        recovered.apply(JournalEntry::Reopened { task }, /* is_synced */ true);
        self.journal.append([JournalEntry::Reopened { task }], None);
        let (results_position, entries_position) = recovered.download_positions;
        if results_position > 0 {
            // A detached batch's results and journal entries are downloaded up to separate positions. Rewind only the
            // results, so that the next download fetches this result again if the batch is still on its hosts.
            recovered.download_positions = (0, entries_position);
            self.journal.append([JournalEntry::Downloaded { results_position: 0, entries_position }], None);
        }
        self.journal.flush();
    }
}
