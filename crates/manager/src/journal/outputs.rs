//! What the journal stores about the output files of a task.

use serde::{Deserialize, Serialize};
use titan_proto::files::{BlobId, LocalPath};
use titan_proto::id::TaskId;

/// A committed output: a file, symlink or directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredFile")]
pub struct CommittedFile {
    /// The file's path, or a glob if the content is [`CommittedContent::Omitted`].
    pub path: LocalPath,
    /// Length in bytes of the local prefix of `path`. The rest is the file's path within the task's scratch directory.
    /// Since batch format 6, it is 0 for a path outside the project that the task has in its mirror directory.
    pub prefix_len: u32,
    /// The file's type and content hash.
    pub content: CommittedContent,
}

/// A [`CommittedFile`] whose path may not be normalized.
#[derive(Deserialize)]
struct StoredFile {
    path: Vec<u8>,
    prefix_len: u32,
    content: CommittedContent,
}

impl From<StoredFile> for CommittedFile {
    fn from(StoredFile { path, prefix_len, content }: StoredFile) -> Self {
        let (path, prefix_len) = LocalPath::with_prefix(&path, prefix_len as usize);
        Self { path, prefix_len: prefix_len as u32, content }
    }
}

/// The type and content hash of a committed output.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommittedContent {
    /// A regular file, with the hash of its content.
    File(BlobId),
    /// A symlink with an unknown target, as stored by batch formats up to 3.
    LegacySymlink,
    /// A directory.
    Directory,
    /// An input file that the task has not changed. A version written by another task takes precedence.
    UnchangedInput(BlobId),
    /// A symlink, with the hash of its target.
    Symlink(BlobId),
    /// Like [`Self::UnchangedInput`], for a symlink.
    UnchangedSymlink(BlobId),
    /// An input that the task has deleted. Dependent tasks do not receive it.
    Deleted,
    /// Like [`Self::UnchangedInput`], for a directory.
    UnchangedDirectory,
    /// An optional output, whose path is a glob. Dependent tasks receive only those matches that a task has written.
    Omitted,
}

impl CommittedContent {
    /// Returns the blob ID (content hash) of a file or symlink. It is zero for [`Self::LegacySymlink`].
    pub fn blob(self) -> Option<BlobId> {
        match self {
            Self::File(blob) | Self::UnchangedInput(blob) | Self::Symlink(blob) | Self::UnchangedSymlink(blob) => {
                Some(blob)
            }
            Self::LegacySymlink => Some(BlobId::default()),
            Self::Directory | Self::UnchangedDirectory | Self::Deleted | Self::Omitted => None,
        }
    }

    /// Returns true for a symlink.
    pub fn is_symlink(self) -> bool {
        matches!(self, Self::LegacySymlink | Self::Symlink(_) | Self::UnchangedSymlink(_))
    }

    /// Returns true for a directory.
    pub fn is_directory(self) -> bool {
        matches!(self, Self::Directory | Self::UnchangedDirectory)
    }

    /// Returns false if dependent tasks get no file at the path.
    pub fn exists(self) -> bool {
        !matches!(self, Self::Deleted | Self::Omitted)
    }

    /// Returns true for a path that is among the outputs although the task has not changed it.
    pub fn is_unchanged(self) -> bool {
        matches!(self, Self::UnchangedInput(_) | Self::UnchangedSymlink(_) | Self::UnchangedDirectory | Self::Omitted)
    }
}

/// An annotation on one of a task's output paths.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredNote")]
pub struct OutputNote {
    /// The task that the note applies to.
    pub task: TaskId,
    /// The local path. Some [`OutputCaveat`]s have a glob or a task path instead.
    pub path: LocalPath,
    /// The content of the note.
    pub kind: OutputNoteKind,
}

/// An [`OutputNote`] whose path may not be normalized.
#[derive(Deserialize)]
struct StoredNote {
    task: TaskId,
    path: Vec<u8>,
    kind: OutputNoteKind,
}

impl From<StoredNote> for OutputNote {
    fn from(StoredNote { task, path, mut kind }: StoredNote) -> Self {
        if let OutputNoteKind::Blocked { prefix_len, .. } = &mut kind {
            *prefix_len = LocalPath::with_prefix(&path, *prefix_len as usize).1 as u32;
        }
        Self { task, path: LocalPath::new(path), kind }
    }
}

/// The kinds of [`OutputNote`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum OutputNoteKind {
    /// The file was saved under another name, because of a conflict.
    Renamed {
        /// The path under which the file was saved.
        saved_as: LocalPath,
        /// The path that was already in use: the file's own, or that of a related file.
        conflicting_path: LocalPath,
        /// The task that wrote the conflicting path first, or `None` if the file there is the user's.
        other_task: Option<TaskId>,
    },
    /// The file could not be written to the project, because something else is in the way of its path.
    Blocked {
        /// See [`CommittedFile::prefix_len`].
        prefix_len: u32,
        /// The file's type and content hash.
        content: CommittedContent,
        /// A description of the obstruction.
        reason: String,
    },
    /// A caveat about the path. Other tasks of the job may omit the same caveat.
    Caveat(OutputCaveat),
    /// The path is in a cache directory, which is passed to dependent tasks but not written to the project.
    Cached(CommittedContent),
    /// The attributes with which the task wrote the file or directory. They are journaled if the batch has
    /// dependencies: dependent tasks receive files from a store that holds one copy per content, and therefore cannot
    /// preserve the attributes of each version.
    Attributes(FileAttributes),
    /// The output has been removed from the project, or is temporary and was never written there.
    Absent,
    /// The task has deleted this version of a file. Since batch format 7.
    DeletedInput(InputVersion),
    /// The directory was created in the project for the task's outputs. Since batch format 7.
    CreatedDirectory,
}

/// The version of a file that a task received.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct InputVersion {
    /// `None` if an agent on this machine copied the input without hashing it.
    pub content: Option<CommittedContent>,
    /// `None` unless this is a regular file.
    pub size_and_mtime: Option<(u64, i64)>,
}

/// The metadata of a file version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileAttributes {
    /// The permission bits.
    pub mode: u32,
    /// The modification time, since the Unix epoch.
    pub mtime_ns: i64,
}

/// A way in which an output path may differ from the result of a local run.
///
/// The variants are stored by position. Only batch formats up to 6 have those that are marked as old.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum OutputCaveat {
    /// Several independent tasks wrote the path, and the modes or symlink targets of their versions differ.
    MultipleWriters,
    /// The task deleted the path.
    Deleted,
    /// Old: the path is a declared output that the task did not write.
    NotWritten,
    /// Old: the path is the glob of a declared output that may also match older files.
    MayMatchOldFiles,
    /// Old: the user edited this output of a predecessor before the task received it.
    Edited,
    /// Old: the path is a cache directory in which independent predecessors have changed the same files.
    ContestedCache,
    /// The output replaced an executable file that was not an input of the task. The new file is not executable,
    /// locally or in dependent tasks.
    NotExecutable,
    /// The task set the file's mode, and a local run might have produced a different mode.
    UncertainMode,
    /// Old: the task got this file, which matches a declared output, but no predecessor had produced it.
    OldInput,
    /// Old: the task got this file, which a job without declared outputs could have produced.
    PossiblyOldInput,
    /// Old: several directories or globs among the task's inputs have different files for this task path.
    ContestedInput,
    /// The task and an independent one have appended the same bytes to their copies, so the file has them only once.
    LostAppend,
}

impl OutputNoteKind {
    /// Returns true if the note is about a file that the task received. Only the manager that started it knows those.
    pub fn is_about_input(&self) -> bool {
        use OutputCaveat::{ContestedCache, ContestedInput, Edited, OldInput, PossiblyOldInput};
        matches!(self, Self::Caveat(Edited | ContestedCache | ContestedInput | OldInput | PossiblyOldInput))
    }
}

#[cfg(test)]
mod tests {
    use titan_proto::codec;
    use titan_proto::id::JobId;

    use super::*;

    #[test]
    fn paths_of_older_formats_are_normalized_when_they_are_read() {
        let (task, content) = (TaskId { job: JobId(0), index: 0 }, CommittedContent::Directory);
        let stored_path = b"./out/a".to_vec();
        let file = codec::decode(&codec::encode(&(&stored_path, 6_u32, content)).unwrap()).ok();
        assert_eq!(file, Some(CommittedFile { path: "out/a".into(), prefix_len: 4, content }));
        let blocked = |prefix_len| OutputNoteKind::Blocked { prefix_len, content, reason: String::new() };
        let note = codec::decode(&codec::encode(&(task, &stored_path, blocked(6))).unwrap()).ok();
        assert_eq!(note, Some(OutputNote { task, path: "out/a".into(), kind: blocked(4) }));
    }
}
