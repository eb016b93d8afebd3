//! Reads the inputs that the agent's fetcher has staged, as a command would find them.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;

use titan_agent::files::{Staged, blob_path};
use titan_proto::files::{Content, Entry, EntryKind};

use crate::project::Tree;

/// Returns the files in the task's directory, and its stdin.
pub(super) fn read(staged: &Staged) -> io::Result<(Tree, Vec<u8>)> {
    let mut files = Tree::new();
    let mut stdin = Vec::new();
    for entry in staged.shared.iter().chain([&staged.own]).flat_map(|entries| entries.iter()) {
        files.extend(content(staged, entry)?.map(|bytes| (String::from_utf8_lossy(&entry.place).into_owned(), bytes)));
    }
    for entry in &staged.chunk {
        stdin.extend(content(staged, entry)?.unwrap_or_default());
    }
    Ok((files, stdin))
}

fn content(staged: &Staged, entry: &Entry) -> io::Result<Option<Vec<u8>>> {
    let EntryKind::File { bytes, content } = &entry.kind else { return Ok(None) };
    let mut buffer = vec![0; *bytes as usize];
    let (path, offset) = match content {
        _ if buffer.is_empty() => return Ok(Some(buffer)),
        Content::Blob(blob) => (blob_path(&staged.stores[0], *blob), 0),
        Content::Here(path) => (OsStr::from_bytes(path).into(), 0),
        Content::LocalBlob { path, offset, .. } | Content::LocalRange { path, offset } => {
            (OsStr::from_bytes(path).into(), *offset)
        }
        Content::Follows | Content::FollowsUnchanged => unreachable!("only outputs follow their entries"),
    };
    File::open(path)?.read_exact_at(&mut buffer, offset)?;
    Ok(Some(buffer))
}
