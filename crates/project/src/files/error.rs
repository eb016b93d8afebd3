//! Errors from listing, reading or storing the inputs of tasks.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use titan_config::values::split::format_range;
use titan_config::{Diagnostic, Error};
use titan_spec::glob::ExcludeError;
use titan_spec::paths::{FileChanged, UnreadableInput, path_to_bytes, printable_path};

use super::project::{IGNORE_FILE, MAX_FILES};

/// An error with a task's inputs. All `String` fields are paths that have been escaped for printing.
#[derive(Debug, thiserror::Error)]
pub enum InputError {
    /// `was_discovered` is set if the path came from a directory listing or a glob rather than from the user. The path
    /// then existed a moment ago, so another process has just renamed or removed it.
    #[error("input '{path}' does not exist on the local machine")]
    Missing { path: String, was_discovered: bool },
    #[error(transparent)]
    Unreadable(UnreadableInput),
    #[error("input '{0}' does not match any file")]
    NoMatch(String),
    #[error("input '{0}' is not a regular file, directory or symlink")]
    SpecialFile(String),
    #[error("input '{link}' is a symlink to '{target}', which is outside the uploaded files")]
    ExternalSymlink { link: String, target: String },
    #[error("input '{}' changed during the upload", printable_path(path_to_bytes(.0)))]
    Changed(PathBuf),
    #[error(transparent)]
    ChangedSinceSplit(#[from] FileChanged),
    /// A range of piped input has been freed from the file in which it was saved.
    #[error("bytes {} of the input are no longer stored", format_range(.0))]
    Discarded(Range<u64>),
    #[error("the agent requested data past the end of an input file")]
    PastEnd,
    #[error(transparent)]
    Exclude(#[from] ExcludeError),
    #[error("cannot read {}: {source}", path.display())]
    ProjectRoot { path: PathBuf, source: io::Error },
    #[error("cannot read '{path}': {source} (to skip the path, add it to {IGNORE_FILE})")]
    ProjectFile { path: String, source: io::Error },
    #[error("'{0}' is encoded in UTF-16, so its patterns have no effect: save it as UTF-8")]
    Utf16Patterns(String),
    #[error("{} has more than {MAX_FILES} files: exclude some in {IGNORE_FILE}", .0.display())]
    TooManyFiles(PathBuf),
    /// The Python dependency files cannot be read.
    #[error("{}", .0.problem)]
    Dependencies(#[source] Error),
    #[error("cannot store the snapshot of the inputs: {}: {source}", path.display())]
    Snapshot { path: PathBuf, source: io::Error },
}

impl InputError {
    pub fn unreadable(path: &Path, source: io::Error) -> Self {
        Self::Unreadable(UnreadableInput { path: path.to_owned(), source })
    }
}

impl Diagnostic for InputError {}
