//! The files that capture the output of a background batch, which `titan attach` replays.
//!
//! The file names are part of the on-disk format, so they cannot change.

use std::fs::{self, File};
use std::io;
use std::path::Path;

/// File in a batch's directory that holds the stdout of the background process.
pub const STDOUT_FILE: &str = "printed";
/// File in a batch's directory that holds the stderr of the background process.
pub const STDERR_FILE: &str = "said";
/// Marker file that exists if part of the output went directly to a terminal or a program instead of [`STDOUT_FILE`].
pub const DIRECT_DELIVERY_MARKER: &str = "printed-elsewhere";

/// Records that this process delivers results directly, so that [`STDOUT_FILE`] will lack them. Does nothing if that
/// file does not exist.
pub fn mark_direct_delivery(batch_dir: &Path) -> io::Result<()> {
    if batch_dir.join(STDOUT_FILE).exists() {
        File::create(batch_dir.join(DIRECT_DELIVERY_MARKER)).map(drop)
    } else {
        Ok(())
    }
}

/// Writes `messages` as the batch's captured stderr, along with an empty stdout.
pub(crate) fn write_messages(batch_dir: &Path, messages: &[String]) -> io::Result<()> {
    fs::write(
        batch_dir.join(STDERR_FILE),
        messages.iter().map(|message| format!("titan: {message}\n")).collect::<String>(),
    )?;
    fs::write(batch_dir.join(STDOUT_FILE), "")
}
