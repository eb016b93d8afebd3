//! Records how a manager's run has ended, and removes the files that a finished batch no longer needs.

use std::{fs, io};

use titan_manager::journal::JournalEntry;
use titan_manager::journal::recovered::ManagerExit;
use titan_manager::{FinishReason, ManagerRecord, SavedState};

use super::{BatchDir, ENVIRONMENT_FILE, SNAPSHOT_DIR, UNFETCHED_FILE, UNPRINTED_MARKER};
use crate::checkpoints::CHECKPOINTS_DIR;
use crate::end_marker::{BatchLifecycle, EndMarker};
use crate::journal::JOURNAL_FAILED_MARKER;
use crate::progress::BatchProgress;
use crate::saved_pipe::{STDIN_FILE, SavedPipe};
use crate::shutdown;
use crate::versions::VersionStore;

impl BatchDir {
    /// Makes [`BatchDir::record_exit`] keep the files that a resume needs to print the remaining results. The journal
    /// must already contain a cancel request.
    pub fn keep_unprinted_results(&self) -> io::Result<()> {
        titan_fs::create_private_file(&self.path.join(UNPRINTED_MARKER)).map(drop)
    }

    /// Undoes [`BatchDir::keep_unprinted_results`].
    pub fn mark_results_printed(&self) {
        // Most batches have no marker.
        let _ = fs::remove_file(self.path.join(UNPRINTED_MARKER));
    }

    /// Records that the manager has stopped its tasks and starts no more, although it cannot record an exit.
    pub fn record_stop(&self) {
        let record = ManagerRecord::Saved(SavedState::Interrupted);
        self.journal.append_and_flush([JournalEntry::Manager { record, at_ms: titan_system::now_ms() }], None);
    }

    /// Records that the manager has stopped. A final exit also leaves the batch in `state`, and deletes the files that
    /// only a resume would need.
    pub fn record_exit(&self, exit: ManagerExit, state: BatchLifecycle) -> io::Result<()> {
        let ManagerExit { completion, exit_code, is_final, at_ms } = exit;
        // A signal may also have killed the pipe's writer, so EOF proves complete input only if there was no signal.
        if let Some(saved_pipe) = self.saved_pipe()
            && !shutdown::signal_received()
        {
            saved_pipe.mark_complete();
        }
        self.journal.append_and_flush([JournalEntry::ManagerExited { completion, exit_code, is_final, at_ms }], None);
        self.journal.sync()?;
        BatchProgress::remove(&self.path);
        if !is_final {
            return Ok(());
        }
        // The list exists only if an earlier run has finished, and lacks the files of this one.
        let _ = fs::remove_file(self.path.join(UNFETCHED_FILE));
        let end_marker = EndMarker::new(exit, state);
        end_marker.write(&self.path)?;
        if !self.path.join(UNPRINTED_MARKER).exists() {
            self.remove_unneeded_files(&end_marker);
        }
        Ok(())
    }

    /// Ignores errors, because most of the files need not exist, and the others only take space.
    fn remove_unneeded_files(&self, EndMarker { state, completion, .. }: &EndMarker) {
        let may_be_retried =
            *state == BatchLifecycle::Failed || completion.reason == FinishReason::DoneWithInheritedFailures;
        // A batch that `--halt` stopped can still be resumed, and then needs its input.
        let was_halted = matches!(completion.reason, FinishReason::Halted(_));
        self.spool.clean_up();
        if !may_be_retried {
            let _ = fs::remove_dir_all(self.path.join(SNAPSHOT_DIR));
        }
        if *state == BatchLifecycle::Completed {
            let _ = fs::remove_dir_all(self.path.join(CHECKPOINTS_DIR));
        }
        if !may_be_retried && !was_halted {
            let _ = fs::remove_file(self.path.join(ENVIRONMENT_FILE));
            let _ = fs::remove_file(self.path.join(STDIN_FILE));
            VersionStore::new(&self.path).trim();
        }
        let _ = fs::remove_file(self.path.join(JOURNAL_FAILED_MARKER));
        if !was_halted {
            SavedPipe::remove(&self.path);
        }
    }
}
