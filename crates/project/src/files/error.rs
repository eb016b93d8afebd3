//! Errors from listing, reading or storing the inputs of tasks.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use titan_config::text::format_path_list;
use titan_config::values::split::format_range;
use titan_config::{Diagnostic, Error};
use titan_spec::glob::{ExcludeError, UnreadableDirectory};
use titan_spec::paths::{FileChanged, UnreadableInput, path_to_bytes, printable_path};

use super::project::{IGNORE_FILE, MAX_FILES};

/// An error with a task's inputs. All `String` fields are paths that have been escaped for printing.
#[derive(Debug, thiserror::Error)]
pub enum InputError {
    /// `was_discovered` is `true` if Titan found the path in a directory or through a glob, and `false` if the user
    /// named it. A discovered path existed a moment ago, so another process must have just renamed or removed it.
    #[error("input '{path}' does not exist on the local machine")]
    Missing { path: String, was_discovered: bool },
    #[error(transparent)]
    Unreadable(UnreadableInput),
    #[error(transparent)]
    UnreadableDirectory(#[from] UnreadableDirectory),
    #[error(
        "input '{0}' was neither uploaded when the batch was detached nor produced by a job; if rows name local files \
         at run time, add their directory to the job's inputs"
    )]
    NotUploaded(String),
    #[error("input '{0}' is an output that no longer exists; run the batch file again with --reuse")]
    AbsentOutput(String),
    #[error(
        "input '{0}' has been changed or removed since its task wrote it; to use your edit, resume with --retry-failed \
         --inputs new; to write the file again, delete it and resume with --retry-failed"
    )]
    EditedOutput(String),
    #[error(
        "'{0}' is left from an earlier run, and no task that this one waits for has written it; remove it, or wait for \
         a task that writes it; to use it as it is, set accumulate = true"
    )]
    OldOutput(String),
    #[error(
        "several tasks that this one waits for have changed '{0}' independently; declare the outputs that it needs from \
         them, or give each its own file"
    )]
    ContestedOutput(String),
    /// All files of a required input are hidden. This is the first of them.
    #[error("input '{}' is from an earlier run", .0.display())]
    Hidden(PathBuf),
    #[error("input '{0}' does not match any file on the local machine")]
    UnmatchedGlob(String),
    #[error(
        "input '{0}' is an optional output that its task did not write; to run without it, declare it only in inputs, \
         with optional = true; to use a local file of that name, narrow the output or set accumulate = true"
    )]
    Omitted(String),
    #[error("inputs '{first}' and '{second}' would both be '{destination}' in the task directory")]
    SameDestination { first: String, second: String, destination: String },
    #[error("input '{0}' is not a regular file, directory or symlink")]
    SpecialFile(String),
    #[error(
        "input '{link}' is a symlink to '{target}', which is outside the uploaded files; to send its target, declare the symlink by name or with a glob"
    )]
    UnsentTarget { link: String, target: String },
    #[error(
        "'{link}' is a symlink to '{target}', which --sync leaves out; name the link with --base to send its target, or \
         with --exclude (in a batch file: shared_inputs or exclude)"
    )]
    IgnoredTarget { link: String, target: String },
    #[error("input '{}' changed during the upload", printable_path(path_to_bytes(.0)))]
    ChangedDuringUpload(PathBuf),
    #[error(transparent)]
    ChangedSinceSplit(#[from] FileChanged),
    /// Titan saves its piped stdin in a temporary file, and has already deleted this byte range from that file.
    #[error("bytes {} of the input are no longer stored", format_range(.0))]
    PipedInputDiscarded(Range<u64>),
    #[error("the agent requested data past the end of an input file")]
    ReadPastEnd,
    #[error(transparent)]
    InvalidExcludePattern(#[from] ExcludeError),
    #[error("cannot read {}: {source}", path.display())]
    UnreadableProjectRoot { path: PathBuf, source: io::Error },
    #[error("cannot read '{path}': {source} (to skip the path, add it to {IGNORE_FILE})")]
    UnreadableProjectFile { path: String, source: io::Error },
    #[error("{} has more than {MAX_FILES} files: exclude some in {IGNORE_FILE}", .0.display())]
    TooManyFiles(PathBuf),
    #[error("refusing to send files that may hold credentials: {}", format_path_list(.0))]
    Credentials(Vec<Vec<u8>>),
    #[error("refusing to sync {}, because that would send your home directory to the hosts", .0.display())]
    HomeDirectory(PathBuf),
    #[error("{}", .0.problem)]
    InvalidEnvironment(#[source] Error),
    #[error("cannot store the snapshot of the inputs: {}: {source}", path.display())]
    SnapshotWriteFailed { path: PathBuf, source: io::Error },
    /// The snapshot of the batch's shared inputs could not be taken.
    #[error(transparent)]
    Snapshot(Arc<InputError>),
}

impl InputError {
    /// Rewords the error for the leader of a detached batch, which has only a copy of the project.
    #[must_use]
    pub fn on_leader(self) -> Self {
        match self {
            Self::Missing { path, .. } | Self::UnmatchedGlob(path) => Self::NotUploaded(path),
            other => other,
        }
    }

    /// Returns `true` if the task would get two files at the same path, however often it is retried.
    pub fn is_collision(&self) -> bool {
        if let Self::Snapshot(error) = self {
            error.is_collision()
        } else {
            matches!(self, Self::SameDestination { .. } | Self::ContestedOutput(_))
        }
    }

    pub fn unreadable(path: &Path, source: io::Error) -> Self {
        Self::Unreadable(UnreadableInput { path: path.to_owned(), source })
    }
}

impl Diagnostic for InputError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::InvalidEnvironment(error) => error.remedy.clone(),
            Self::Credentials(_) => Some(format!(
                "send a file with --base FILE, or leave it out with --exclude FILE or in {IGNORE_FILE}; a batch file \
                 has the keys shared_inputs and exclude"
            )),
            Self::HomeDirectory(_) => {
                Some("run the command in your project's directory, or name its files with --base instead".to_owned())
            }
            _ => None,
        }
    }
}
