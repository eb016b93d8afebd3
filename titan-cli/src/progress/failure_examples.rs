//! Collects one failed task per failure reason, so that the summary can show its stderr and how to reproduce it.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};

use titan_config::templates::shell::quote_for_message;
use titan_engine::sinks::record::TaskRecord;
use titan_manager::TaskLifecycle;
use titan_platform::sync::lock;
use titan_proto::capture::CaptureChannel;
use titan_proto::terminal::visible_text;
use titan_store::spool::Spool;

/// Maximum number of failure reasons for which an example is stored.
const MAX_EXAMPLES: usize = 100;
/// Maximum number of bytes that are stored from the end of a task's stderr.
const MAX_TAIL_BYTES: usize = 8_000;

/// The first task that failed for a particular reason.
#[derive(Debug, Clone)]
pub(crate) struct FailureExample {
    /// The tail of the task's stderr, as a terminal would show it.
    pub(crate) stderr: String,
    pub(crate) task_index: u32,
    pub(crate) exit_code: Option<i32>,
    /// The values that were substituted into the task's command.
    pub(crate) values: Vec<Vec<u8>>,
    /// The task's command, quoted for pasting into a shell.
    pub(crate) command: String,
    host_name: Option<String>,
}

impl FailureExample {
    /// Returns the task's command, preceded by a definition of `TITAN_HOST` if the command uses that variable.
    pub(crate) fn reproduction_command(&self) -> String {
        match &self.host_name {
            Some(name) if self.command.contains("TITAN_HOST") => {
                format!("export TITAN_HOST={}; {}", quote_for_message(name.as_bytes()), self.command)
            }
            _ => self.command.clone(),
        }
    }
}

/// Failure examples, keyed by failure reason. Clones share the same map.
#[derive(Debug, Clone, Default)]
pub(crate) struct FailureExamples(Arc<Mutex<BTreeMap<String, FailureExample>>>);

impl FailureExamples {
    /// Stores a finished task as an example if it is the first to fail for its reason. The task's stderr is read from
    /// `spool`, the on-disk storage for task results.
    pub(crate) fn insert_if_new(&self, record: &TaskRecord, spool: &Spool) -> io::Result<()> {
        let (TaskLifecycle::Failed, Some(reason)) = (record.outcome.state, &record.outcome.reason) else {
            return Ok(());
        };
        let mut examples = lock(&self.0);
        if examples.len() >= MAX_EXAMPLES || examples.contains_key(&**reason) {
            return Ok(());
        }
        let mut tail: Vec<u8> = Vec::new();
        record.for_each_output_chunk(spool, |channel, bytes| {
            if channel == CaptureChannel::Stderr {
                tail.extend_from_slice(bytes);
                let excess_bytes = tail.len().saturating_sub(MAX_TAIL_BYTES);
                tail.drain(..excess_bytes);
            }
            Ok(())
        })?;
        let stderr = visible_text(&tail);
        let task_index = record.outcome.task.index;
        let values = record.invocation.values.clone();
        let command = String::from_utf8_lossy(&record.invocation.command).into_owned();
        let host_name = record.host_name.clone();
        let exit_code = record.outcome.process.and_then(|process| process.exit_code);
        examples
            .insert(reason.to_string(), FailureExample { stderr, task_index, exit_code, values, command, host_name });
        Ok(())
    }

    pub(crate) fn get(&self, reason: &str) -> Option<FailureExample> {
        lock(&self.0).get(reason).cloned()
    }
}
