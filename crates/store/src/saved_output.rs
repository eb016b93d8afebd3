//! The files that capture the output of a detached batch, and the record of whether `titan attach` has printed them.
//!
//! The file names are part of the on-disk format, so they cannot change.

use std::io::Write;
use std::path::Path;
use std::{fs, io};

use rustix::process::Pid;
use titan_platform::process_ids::session_of;

use super::lock::LockHolder;

/// File in a batch's directory that holds the stdout of the background process.
pub const STDOUT_FILE: &str = "printed";
/// File in a batch's directory that holds the stderr of the background process.
pub const STDERR_FILE: &str = "said";
/// Marker file that exists if part of the output went directly to a terminal or a program instead of [`STDOUT_FILE`].
pub const DIRECT_DELIVERY_MARKER: &str = "printed-elsewhere";
/// File that holds the number of bytes of stdout and of stderr that have been read. A resumed batch may append more.
const READ_BYTES_FILE: &str = "output-read.json";

/// Records that the user has received stdout and stderr up to these offsets, which may lie beyond their ends.
pub fn mark_read(batch_dir: &Path, [stdout_offset, stderr_offset]: [u64; 2]) -> io::Result<()> {
    let [stdout_bytes, stderr_bytes] = saved_bytes(batch_dir);
    let read_bytes = [stdout_offset.min(stdout_bytes), stderr_offset.min(stderr_bytes)];
    titan_fs::replace_shared_file(&batch_dir.join(READ_BYTES_FILE), &serde_json::to_vec(&read_bytes)?)
}

/// Appends text that the user has already seen to the saved stderr, so that it does not count as unread output. Creates
/// both files if they do not exist.
pub fn append_seen_messages(batch_dir: &Path, text: &str) -> io::Result<()> {
    let had_unread_output = has_unread_output(batch_dir);
    let open = |name| fs_err::OpenOptions::new().create(true).append(true).open(batch_dir.join(name));
    open(STDERR_FILE)?.write_all(text.as_bytes())?;
    open(STDOUT_FILE)?;
    if had_unread_output { Ok(()) } else { mark_read(batch_dir, [u64::MAX; 2]) }
}

pub(crate) fn has_unread_output(batch_dir: &Path) -> bool {
    saved_bytes(batch_dir) != super::read_json::<[u64; 2]>(&batch_dir.join(READ_BYTES_FILE)).unwrap_or_default()
}

pub(crate) fn unread_bytes(batch_dir: &Path) -> u64 {
    let read_bytes = super::read_json::<[u64; 2]>(&batch_dir.join(READ_BYTES_FILE)).unwrap_or_default();
    saved_bytes(batch_dir).into_iter().zip(read_bytes).map(|(saved, read)| saved.saturating_sub(read)).sum()
}

fn saved_bytes(batch_dir: &Path) -> [u64; 2] {
    [STDOUT_FILE, STDERR_FILE].map(|name| fs::metadata(batch_dir.join(name)).map_or(0, |metadata| metadata.len()))
}

/// Returns `true` if `owner`, the process that runs the batch, is in the background and saves its output.
pub fn is_written_by(batch_dir: &Path, owner: &LockHolder) -> bool {
    // If the batch has run both ways, the files do not show which came last. A background process leads its session.
    let pid = i32::try_from(owner.pid).ok().and_then(Pid::from_raw);
    let is_session_leader = pid.is_some_and(|pid| session_of(pid) == Some(pid));
    batch_dir.join(STDOUT_FILE).exists() && (is_session_leader || !batch_dir.join(DIRECT_DELIVERY_MARKER).exists())
}
