//! Why the inputs of tasks cannot be listed, read or stored.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use titan_config::values::split::shown_range;
use titan_config::{Diagnostic, Error};
use titan_spec::glob::ExcludeError;
use titan_spec::paths::{FileChanged, UnreadableInput, bytes_of, shown};

use super::project::{IGNORE_FILE, MAX_FILES};

/// A `String` is the printable text of a path.
#[derive(Debug, thiserror::Error)]
pub enum InputError {
    /// `was_found`: a directory or a pattern led to the path, so another process has just renamed or removed it.
    #[error("input '{path}' does not exist on the local machine")]
    Missing { path: String, was_found: bool },
    #[error(transparent)]
    Unreadable(UnreadableInput),
    #[error("input '{0}' does not match any file")]
    NoMatch(String),
    #[error("input '{0}' is not a regular file, directory or symlink")]
    SpecialFile(String),
    #[error("input '{link}' is a symlink to '{target}', which is outside the uploaded files")]
    OuterLink { link: String, target: String },
    #[error("input '{}' changed during the upload", shown(bytes_of(.0)))]
    Changed(PathBuf),
    #[error(transparent)]
    ChangedSinceSplit(#[from] FileChanged),
    #[error("bytes {} of the input are no longer stored", shown_range(.0))]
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
