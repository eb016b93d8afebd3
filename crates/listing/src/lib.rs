//! Formats the tasks of a batch, one row for each. A batch can have millions, so this crate is optimized for speed.
//!
//! - [`columns`]: the cells that `titan tasks` and the report show. [`table`] aligns them for a terminal.
//! - [`export`]: the rows of `titan export`, as JSON Lines or as [`csv`].
//! - [`write_rows`]: formats rows on all cores.

#![forbid(unsafe_code)]
#![expect(missing_docs, reason = "internal crate; self-explanatory items are undocumented")]

pub mod columns;
pub mod csv;
pub mod export;
pub mod table;

use std::io::{self, Write};

use rayon::ThreadPoolBuilder;
use rayon::prelude::*;
use titan_proto::id::TaskId;
use titan_store::history::{BatchHistory, TaskView};

/// Number of rows that one thread formats at a time.
const ROWS_PER_CHUNK: usize = 1 << 8;
const MAX_BUFFERED_ROWS: usize = 32 * ROWS_PER_CHUNK;

/// The format of a list of tasks.
pub trait RowFormat: Sync {
    /// Returns the text before the first row.
    fn header(&self) -> Vec<u8>;

    /// Returns one row for each task.
    fn rows(&self, tasks: &mut dyn Iterator<Item = TaskView<'_>>) -> Vec<u8>;
}

/// Writes the header and the rows of `tasks`, in order.
///
/// # Errors
/// Writing fails.
pub fn write_rows(
    history: &BatchHistory,
    tasks: &[TaskId],
    format: &dyn RowFormat,
    output: &mut dyn Write,
) -> io::Result<()> {
    let format_chunk = |chunk: &[TaskId]| format.rows(&mut chunk.iter().map(|task| history.task(*task)));
    let pool = if tasks.len() > MAX_BUFFERED_ROWS { ThreadPoolBuilder::new().build().ok() } else { None };
    let format_chunks = |tasks: &[TaskId]| match &pool {
        Some(pool) => pool.install(|| tasks.par_chunks(ROWS_PER_CHUNK).map(format_chunk).collect()),
        None => vec![format_chunk(tasks)],
    };
    output.write_all(&format.header())?;
    for rows in tasks.chunks(MAX_BUFFERED_ROWS).flat_map(format_chunks) {
        output.write_all(&rows)?;
    }
    Ok(())
}
