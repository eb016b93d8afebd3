//! Updates the saved output of a detached batch from a process that is not its background process.

use std::fs::File;
use std::io;
use std::path::Path;

pub use titan_store::saved_output::{DIRECT_DELIVERY_MARKER, STDERR_FILE, STDOUT_FILE};

/// Records that this process delivers results directly, so that [`STDOUT_FILE`] will lack them. Does nothing if that
/// file does not exist.
pub fn mark_direct_delivery(batch_dir: &Path) -> io::Result<()> {
    if batch_dir.join(STDOUT_FILE).exists() {
        File::create(batch_dir.join(DIRECT_DELIVERY_MARKER)).map(drop)
    } else {
        Ok(())
    }
}
