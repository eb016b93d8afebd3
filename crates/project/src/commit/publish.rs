//! Adds commits to the version index, and describes them as journal entries.

use titan_manager::journal::entry::MAX_ENTRY_FILES;
use titan_manager::journal::{JournalEntry, OutputNote, OutputNoteKind};
use titan_proto::files::LocalPath;
use titan_proto::id::TaskId;

use super::{CommitOutcome, Committer};

/// Soft limit on the total length of the paths in one journal entry. The entry's last path may exceed it.
const MAX_ENTRY_PATH_BYTES: usize = 256 << 10;

impl Committer {
    /// Makes a commit visible to later tasks and to the batch's final report. Returns the journal entries needed to
    /// recover the commit.
    pub fn publish(&self, task: TaskId, outcome: &CommitOutcome) -> Vec<JournalEntry> {
        let mut entries = self.publish_notes(task, outcome.notes.clone());
        self.versions.lock().add_files(task, &outcome.files);
        let mut chunk = Vec::new();
        let mut chunk_bytes = 0;
        for file in &outcome.files {
            chunk_bytes += file.path.len();
            chunk.push(file.clone());
            if chunk_bytes > MAX_ENTRY_PATH_BYTES || chunk.len() >= MAX_ENTRY_FILES {
                entries.push(JournalEntry::FilesCommitted { task, files: std::mem::take(&mut chunk) });
                chunk_bytes = 0;
            }
        }
        entries.push(JournalEntry::FilesCommitted { task, files: chunk });
        entries
    }

    /// Like [`Self::publish`], for notes alone.
    pub fn publish_notes(&self, task: TaskId, notes: Vec<(LocalPath, OutputNoteKind)>) -> Vec<JournalEntry> {
        let mut versions = self.versions.lock();
        let notes = notes.into_iter().map(|(path, kind)| OutputNote { task, path, kind });
        let mut entries = Vec::new();
        for note in notes {
            let is_new = versions.add_note(&note);
            if is_new {
                entries.push(JournalEntry::Output(note));
            }
        }
        entries
    }

    /// Publishes a commit and writes it to the journal.
    pub fn publish_and_journal(&self, task: TaskId, outcome: &CommitOutcome) {
        self.journal.append_and_flush(self.publish(task, outcome), None);
    }

    /// Returns an output of a published commit that another task had already written, and that task.
    pub fn find_collision(&self, task: TaskId) -> Option<(LocalPath, TaskId)> {
        let versions = self.versions.lock();
        let notes = versions.renamed_or_blocked_notes.range((task, LocalPath::default())..);
        notes.take_while(|((author, _), _)| *author == task).find_map(|(_, note)| match note {
            OutputNoteKind::Renamed { conflicting_path, other_task: Some(other), .. } => {
                Some((conflicting_path.clone(), *other))
            }
            _ => None,
        })
    }
}
