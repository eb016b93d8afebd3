//! One example for each kind of failure: the end of what the task wrote to stderr, and how to run the task alone.

use std::io;
use std::sync::{Arc, Mutex};

use titan_collections::SortedMap;
use titan_engine::sinks::record::TaskRecord;
use titan_manager::Lifecycle;
use titan_platform::sync::lock;
use titan_proto::capture::Channel;
use titan_store::spool::Spool;

/// Most kinds of failure that have an example.
const MAX_KINDS: usize = 100;
/// Bytes at the end of a task's stderr that are kept.
const MAX_TAIL_BYTES: usize = 8_000;

/// One failed task as an example of its kind.
#[derive(Debug, Clone)]
pub(crate) struct Example {
    /// The end of its stderr, without colours.
    pub(crate) stderr: String,
    pub(crate) index: u32,
    pub(crate) values: Vec<Vec<u8>>,
    /// Command of the task, which can be pasted into sh.
    pub(crate) command: String,
}

/// Examples by the reason that is reported for their kind. A clone is the same collection.
#[derive(Debug, Clone, Default)]
pub(crate) struct Examples(Arc<Mutex<SortedMap<String, Example>>>);

impl Examples {
    /// Keeps an ended task as an example if it is the first that failed for its reason.
    pub(crate) fn look_at(&self, record: &TaskRecord, spool: &Spool) -> io::Result<()> {
        let Some(reason) = record.end.reason.as_ref().filter(|_| record.end.state == Lifecycle::Failed) else {
            return Ok(());
        };
        let mut examples = lock(&self.0);
        if examples.len() >= MAX_KINDS || examples.contains_key(reason) {
            return Ok(());
        }
        let mut tail: Vec<u8> = Vec::new();
        record.each_piece(spool, |channel, bytes| {
            if channel == Channel::Stderr {
                tail.extend_from_slice(bytes);
                let beyond = tail.len().saturating_sub(MAX_TAIL_BYTES);
                tail.drain(..beyond);
            }
            Ok(())
        })?;
        let stderr = console::strip_ansi_codes(&String::from_utf8_lossy(&tail)).into_owned();
        let index = record.end.task.index;
        let values = record.asked.values.clone();
        let command = String::from_utf8_lossy(&record.asked.command).into_owned();
        examples.insert(reason.clone(), Example { stderr, index, values, command });
        Ok(())
    }

    pub(crate) fn of(&self, reason: &str) -> Option<Example> {
        lock(&self.0).get(reason).cloned()
    }
}
