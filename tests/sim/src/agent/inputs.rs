//! Reads a command's input files, after the agent has fetched them.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;

use titan_agent::files::StagedInputs;
use titan_blobs::store::blob_path;
use titan_proto::files::{ContentSource, FileEntry, FileEntryKind};

use crate::project::FileContents;

/// Returns the files that would be in the task's directory, and the bytes of the task's stdin.
pub(super) fn read(staged: &StagedInputs) -> io::Result<(FileContents, Vec<u8>)> {
    let mut files = FileContents::new();
    let mut stdin = Vec::new();
    for entry in staged.shared_inputs.iter().chain([&staged.task_inputs]).flat_map(|entries| entries.iter()) {
        files.extend(
            read_content(staged, entry)?.map(|bytes| (String::from_utf8_lossy(&entry.path).into_owned(), bytes)),
        );
    }
    for entry in &staged.stdin_segments {
        stdin.extend(read_content(staged, entry)?.unwrap_or_default());
    }
    Ok((files, stdin))
}

/// Returns the content of `entry`, or `None` if it is not a regular file.
fn read_content(staged: &StagedInputs, entry: &FileEntry) -> io::Result<Option<Vec<u8>>> {
    let FileEntryKind::File { size_bytes, content: source } = &entry.kind else { return Ok(None) };
    let mut buffer = vec![0; *size_bytes as usize];
    let (path, offset) = match source {
        _ if buffer.is_empty() => return Ok(Some(buffer)),
        ContentSource::Blob(blob) => (blob_path(&staged.store_dirs[0], *blob), 0),
        ContentSource::LocalFile(path) => (OsStr::from_bytes(path).into(), 0),
        ContentSource::LocalBlob { path, offset, .. } | ContentSource::LocalRange { path, offset } => {
            (OsStr::from_bytes(path).into(), *offset)
        }
        ContentSource::Inline | ContentSource::InlineUnchanged => unreachable!("only outputs have inline content"),
    };
    File::open(path)?.read_exact_at(&mut buffer, offset)?;
    Ok(Some(buffer))
}
