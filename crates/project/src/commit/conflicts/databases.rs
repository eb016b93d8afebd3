//! Extends the decision for a database or a journal to the files that belong to it.

use std::fs::Metadata;

use titan_blobs::database::is_database;
use titan_config::paths::resolve_path;
use titan_manager::journal::{CommittedContent, OutputNoteKind};
use titan_proto::files::LocalPath;

use super::{CommitDecision, ConflictResolver};
use crate::commit::backup::ReplacedFile;
use crate::commit::{OutputDeclaration, StagedFile};
use crate::files::{FileAuthor, companions};

impl ConflictResolver<'_> {
    /// Returns the decision for a file. For a database such as `a.db`, also checks its journals, such as `a.db-wal`.
    /// For a journal, also checks its database.
    pub(super) fn decide_with_db_companions(&self, file: &StagedFile) -> CommitDecision {
        // After a failover, the new manager commits all results again, possibly in another order. It must arrive at the
        // same conflicts as the old manager did.
        if let Some(OutputNoteKind::Renamed { conflicting_path, other_task, .. }) =
            self.committer.versions.lock().renamed_or_blocked_note(self.task, &file.local_path)
        {
            return self.conflict_decision(file, conflicting_path, *other_task);
        }
        let mut decision = self.decide_without_companions(file);
        let CommitDecision::MoveToDestination { stale_db_journals, replaced_file, .. } = &mut decision else {
            return decision;
        };
        if !matches!(file.content, CommittedContent::File(_)) {
            return decision;
        }
        let replaces_different_content =
            replaced_file.as_ref().is_some_and(|old_file| old_file.version != Some(file.content));
        // If `file` is named like a journal, this is the path of its database.
        let database_of_journal = companions::database_path(&file.local_path);
        let is_new_plain_output = || {
            !replaces_different_content
                && file.declaration != OutputDeclaration::Undeclared
                && !is_database(&file.temp_path)
        };
        let companion_paths = match &database_of_journal {
            Some(database) => vec![database.clone()],
            // Looking for names that do not exist is slow in a large directory.
            None if is_new_plain_output() => Vec::new(),
            None => companions::journal_paths(&file.local_path).map(LocalPath::new).into(),
        };
        for companion_path in companion_paths {
            let staged_content = self.staged_content_by_path.get(&companion_path[..]);
            // A companion that the task has changed gets a decision of its own.
            if staged_content.is_some_and(|content| !content.is_unchanged()) {
                continue;
            }
            let resolved_path = resolve_path(&self.committer.project.root, &companion_path);
            let Some(metadata) = resolved_path.symlink_metadata().ok().filter(Metadata::is_file) else { continue };
            let has_database_signature =
                is_database(if database_of_journal.is_some() { &resolved_path } else { &file.temp_path });
            let existing_file = self.inspect_existing_file(&companion_path, &resolved_path, metadata);
            if staged_content.is_some_and(|staged_content| {
                staged_content.blob() == existing_file.content.and_then(CommittedContent::blob)
                    && !existing_file.is_in_use
            }) {
                continue;
            }
            let is_unsent_journal = database_of_journal.is_none() && staged_content.is_none();
            let belongs_to_database = has_database_signature || existing_file.matches_input == Some(true);
            if !existing_file.is_replaceable() {
                // Without a database signature, the similar names may be a coincidence. A declared output then goes to
                // its destination despite the companion's conflict.
                if has_database_signature || file.declaration == OutputDeclaration::Undeclared {
                    return self.conflict_decision(file, &companion_path, existing_file.conflicting_task());
                }
            } else if is_unsent_journal && replaces_different_content && belongs_to_database {
                // The task replaces the database but did not send this journal, so it belongs to the old database.
                let may_hold_user_data = existing_file.author == FileAuthor::User;
                stale_db_journals.push(ReplacedFile {
                    local_path: companion_path,
                    resolved_path,
                    version: existing_file.content,
                    may_hold_user_data,
                });
            }
        }
        decision
    }
}
