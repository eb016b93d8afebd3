//! The files that hold the output of a batch that runs without a terminal, for `titan attach` to replay.

use std::fs::{self, File};
use std::io;
use std::path::Path;

/// File in a batch's directory that holds the stdout of the background process.
pub const PRINTED: &str = "printed";
/// File in a batch's directory that holds the stderr of the background process.
pub const SAID: &str = "said";
/// Marker file that exists if part of the output went to a terminal instead of [`PRINTED`].
pub const ELSEWHERE: &str = "printed-elsewhere";

/// Records that this process delivers results directly, if a background process has printed earlier ones.
pub fn mark_direct_delivery(batch: &Path) -> io::Result<()> {
    if batch.join(PRINTED).exists() { File::create(batch.join(ELSEWHERE)).map(drop) } else { Ok(()) }
}

/// Stores the final messages of a batch that has no output.
pub(crate) fn write_messages(batch: &Path, messages: &[String]) -> io::Result<()> {
    fs::write(batch.join(SAID), messages.iter().map(|message| format!("titan: {message}\n")).collect::<String>())?;
    fs::write(batch.join(PRINTED), "")
}
