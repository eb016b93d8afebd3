//! What a batch's tasks did with files: their signatures, their outputs, and the files that remain on hosts.

use std::collections::{BTreeMap, BTreeSet};

use titan_manager::HostId;
use titan_manager::journal::{
    CommittedFile, NamedFilesCheck, OutputNote, ResultOrigin, StoredSignature, TaskFingerprint, TaskIdentity,
};
use titan_proto::id::{AttemptId, TaskId};
use titan_proto::message::RetainedFiles;

/// The outputs of a task's current result.
#[derive(Debug, Default)]
pub(super) struct TaskOutputs {
    pub(super) files: Vec<CommittedFile>,
    pub(super) notes: Vec<OutputNote>,
}

#[derive(Debug, Default)]
pub(super) struct FileTable {
    pub(super) signatures: BTreeMap<TaskId, Box<StoredSignature>>,
    pub(super) named_files: BTreeMap<TaskId, NamedFilesCheck>,
    /// Where the results of the reused tasks come from.
    pub(super) origins: BTreeMap<TaskId, Box<ResultOrigin>>,
    /// What batch formats up to 5 have instead of signatures.
    pub(super) identities: BTreeMap<TaskId, TaskIdentity>,
    /// Each task's fingerprint, and when its result was made if it was reused.
    pub(super) fingerprints: BTreeMap<TaskId, (TaskFingerprint, Option<u64>)>,
    pub(super) outputs: BTreeMap<TaskId, TaskOutputs>,
    /// The reports of retained files, at most one per attempt.
    pub(super) retained: Vec<(HostId, RetainedFiles)>,
    reported_attempts: BTreeSet<AttemptId>,
}

impl FileTable {
    pub(super) fn set_signature(&mut self, task: TaskId, signature: Box<StoredSignature>) {
        self.signatures.insert(task, signature);
        self.named_files.remove(&task);
        self.origins.remove(&task);
    }

    pub(super) fn add_committed(&mut self, task: TaskId, files: Vec<CommittedFile>) {
        let committed = &mut self.outputs.entry(task).or_default().files;
        // Most tasks have one entry with one file, for which `extend` would reserve four.
        if committed.is_empty() { *committed = files } else { committed.extend(files) }
    }

    pub(super) fn add_note(&mut self, note: OutputNote) {
        self.outputs.entry(note.task).or_default().notes.push(note);
    }

    /// Forgets the outputs of a task that runs again or has a new result.
    pub(super) fn withdraw_outputs(&mut self, task: TaskId) {
        self.outputs.remove(&task);
    }

    pub(super) fn add_retained(&mut self, host: HostId, files: RetainedFiles) {
        // An agent resends its recent reports to a new manager.
        if self.reported_attempts.insert(files.attempt) {
            self.retained.push((host, files));
        }
    }
}
